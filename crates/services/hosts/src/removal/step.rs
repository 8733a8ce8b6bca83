//! The steps with which a host or a disk leaves the cluster. A command waits for each; a request returns instead.

use super::NOTICE_SECONDS_MAX;
use crate::inventory::Host;
use crate::tasks::{self, Task};
use crate::{Error, Result, Say, poll, refuse};
use cairn_admin::servers::{self, Lost, Removal};
use cairn_ha::maintenance;
use cairn_macros::boxed;
use cairn_service::Local;
use cairn_types::{CsId, MdsId};
use cairn_wire::mds::{CsInfo, CsState};
use std::path::PathBuf;
use std::time::Duration;

/// How long an agent may take to stop a unit.
const STOP_PATIENCE: Duration = Duration::from_secs(180);

/// One step of a removal. Each may be repeated.
#[derive(Clone, Debug)]
pub enum Step {
    /// Moves the resources off an HA node, and removes the node.
    LeaveHa(String),
    /// Drops a chunk server that has stopped, once the cluster has noticed that.
    Drop {
        cs: CsId,
        /// Declares lost what has no other reachable replica.
        lose_data: bool,
    },
    /// Drains chunk servers together.
    Drain(Vec<CsId>),
    /// Has the agent of another host stop and disable the unit of a chunk server.
    DisableUnit {
        /// The id of that host.
        host_id: String,
        cs: CsId,
        directory: PathBuf,
    },
    /// Removes a metadata server.
    RemoveMetadataServer(MdsId),
    /// Takes the services off a host, and records that it is removed.
    Record(Box<Host>),
    /// Ends the maintenance of a removed host, an upgrade that has stopped there, and the alerts about its drives.
    Forget {
        host_id: String,
        /// Its name, unless another host has that too.
        name: Option<String>,
    },
}

/// Refuses to lose data without consent. With it, it returns a note for each loss.
pub fn check_loss(lost: &[Lost], lose_data: bool) -> Result<Vec<String>> {
    if !lost.is_empty() && !lose_data {
        return refuse(format!(
            "nothing was changed, because this data would be lost: {}. Bring its disks back if at all possible; \
             otherwise --lose-data declares it lost, and it stays unreadable until it is overwritten",
            Vec::from_iter(lost.iter().map(ToString::to_string)).join("; ")
        ));
    }
    Ok(lost.iter().map(|lost| format!("THIS DATA IS LOST: {lost}")).collect())
}

impl Step {
    /// The drop of a server that is down, with its text.
    pub fn drop_lost(server: &CsInfo, lose_data: bool) -> (String, Self) {
        let cs = server.cs;
        let host = &server.location.host_name;
        let text = format!("drop {cs} on {host}, which is down; its replicas are rebuilt where there is room");
        (text, Self::Drop { cs, lose_data })
    }

    /// Does the step, or begins it if it moves data or resources. Returns what holds that move up.
    #[boxed]
    pub async fn begin(&self, local: &Local, say: Say<'_>) -> Result<Vec<String>> {
        match self {
            Self::LeaveHa(node) => {
                maintenance::drain(local, node, 0, true).await?;
                // Once the node has left, nothing tells which host had this name.
                maintenance::end_hold(local, node).await?;
            }
            Self::Drop { cs, lose_data } => drop_server(local, *cs, *lose_data, say).await?,
            Self::Drain(all) => return servers::drain_all(&local.client, all).await,
            Self::DisableUnit { host_id, cs, directory } => {
                let store = crate::store(local);
                let task = Task::Disable { cs: cs.0, directory: directory.clone() };
                let mut replies = tasks::ask(&store, Some(host_id), task, STOP_PATIENCE, |all| !all.is_empty()).await?;
                if let Some(why) = replies.pop().map_or(Some("its agent does not answer".to_owned()), |it| it.error) {
                    return refuse(why);
                }
            }
            Self::RemoveMetadataServer(id) => cairn_admin::metadata_servers::remove(&local.client, *id).await?,
            Self::Record(host) => super::record(&crate::store(local), host, None).await?,
            Self::Forget { host_id, name } => super::forget(local, host_id, name.as_deref()).await?,
        }
        Ok(Vec::new())
    }

    /// What a step that has begun waits for. When that is nothing, the step is complete.
    #[boxed]
    pub async fn pending(&self, local: &Local) -> Result<Vec<String>> {
        match self {
            Self::LeaveHa(node) => {
                let store = crate::store(local);
                let left = maintenance::evacuation(&store, node).await?;
                if left.is_empty() {
                    cairn_ha::operations::leave(&store, node).await?;
                }
                Ok(left.iter().map(|group| format!("{group} is moving to another host")).collect())
            }
            Self::Drain(all) => {
                let (_, servers) = cairn_admin::cluster::topology(&local.client).await?;
                let left = servers.iter().filter(|it| all.contains(&it.cs) && it.state != CsState::Dropped);
                Ok(left.map(|it| format!("{} is being drained", it.cs)).collect())
            }
            _ => Ok(Vec::new()),
        }
    }
}

async fn drop_server(local: &Local, cs: CsId, lose_data: bool, say: Say<'_>) -> Result<()> {
    let client = &local.client;
    let has_stopped = async || Ok::<_, Error>(Some(servers::find(client, cs).await?.state).filter(|it| !it.serves()));
    match poll(NOTICE_SECONDS_MAX, has_stopped).await? {
        None => refuse(format!("{cs} still runs; stop it first")),
        Some(CsState::Dropped) => Ok(()),
        Some(_) => {
            let removal = Removal::examine(client, cs).await?;
            if lose_data {
                removal.declared_lost().iter().for_each(|it| say(&format!("declared lost with {cs}: {it}")))
            } else {
                removal.lost.iter().for_each(|lost| say(&lost.to_string()))
            }
            removal.drop_server(client, lose_data).await
        }
    }
}
