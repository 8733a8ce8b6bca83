//! Carries out the steps that fence another node from the storage.

use crate::cores::fencer::{FenceAction, FenceOutcome, FenceStep};
use crate::model::{State, WatchdogAction};
use crate::{Error, Result, operations, records};
use cairn_admin::dependents::{self, Dependent, HA_RESOURCE_TAG, VM_TAG};
use cairn_admin::{attachments, clients, cluster, volumes};
use cairn_macros::boxed;
use cairn_service::{Handle, Local};
use cairn_types::ClientId;
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use cairn_wire::mds::{SessionInfo, VolumeInfo};
use std::cell::RefCell;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

const STEP_TIME_MAX: Duration = Duration::from_secs(60);
const RAISE_TIME_MAX: Duration = Duration::from_secs(3);
/// The first words of the purposes of sessions that serve programs on their own host.
const LOCAL_FRONT_ENDS: [&str; 6] = ["attach", "csi", "device", "mount", "nbd", "vhost"];

/// Runs the steps beside the agent's rounds, which must go on renewing its lease.
#[derive(Default)]
pub struct Fencing {
    waiting: RefCell<Vec<FenceStep>>,
    has_waiting: Notify,
    ended: RefCell<Vec<(FenceStep, FenceOutcome)>>,
}

impl Fencing {
    pub fn begin(&self, step: FenceStep) {
        self.waiting.borrow_mut().push(step);
        self.has_waiting.notify_one();
    }

    pub fn take_ended(&self) -> Vec<(FenceStep, FenceOutcome)> {
        self.ended.take()
    }

    /// Never returns. It notifies `wake` when a step has ended.
    pub async fn run(&self, local: &Local, wake: &Notify) {
        let mut running = JoinSet::new();
        loop {
            for step in self.waiting.take() {
                running.spawn_local(attempt(local.clone(), step));
            }
            tokio::select! {
                biased;
                () = self.has_waiting.notified() => {}
                Some(ended) = running.join_next() => {
                    self.ended.borrow_mut().push(ended.expect("a step does not panic"));
                    wake.notify_one();
                }
            }
        }
    }
}

async fn attempt(local: Local, step: FenceStep) -> (FenceStep, FenceOutcome) {
    let outcome = match timeout(STEP_TIME_MAX, carry_out(&local, &step)).await {
        Ok(outcome) => outcome.map_err(|error| error.to_string()),
        Err(_) => Err("the cluster did not answer in time".to_owned()),
    };
    (step, outcome)
}

#[boxed]
async fn carry_out(local: &Local, step: &FenceStep) -> Result<Vec<u64>> {
    let state = records::load(&Handle::attach(&local.client, &local.cluster).store()).await?.state;
    let node = &step.node;
    let FenceAction::Revoke(sessions) = &step.action else {
        if !has_watchdog(&state, node)? {
            refuse_targets(local, &state, node).await?;
        }
        return sessions_of(&state, node, &cluster::stat(&local.client).await?.clients);
    };
    let revoked: Vec<ClientId> = sessions.iter().copied().map(ClientId).collect();
    clients::revoke_writers(&local.client, &revoked).await?;
    let owned = volumes_of(local, &state, node).await?;
    let member = operations::member(&state, node)?;
    for info in &owned {
        if let Err(error) = attachments::claims::mark_lost(local, &member.host_id, info.volume).await {
            tracing::warn!("volume {} still counts as in use on {}: {error}", info.name, member.host_name);
        }
    }
    let raise_all = async {
        for info in &owned {
            if let Err(error) = attachments::raise_epoch(&local.cluster, info.volume).await {
                tracing::warn!("could not raise the epoch of volume {}: {error}", info.name);
            }
        }
    };
    // The successor's first open raises an epoch too, so a volume that is unavailable need not hold up other groups.
    if timeout(RAISE_TIME_MAX, raise_all).await.is_err() {
        tracing::warn!("the epochs of the volumes of node {node} were not all raised in time");
    }
    Ok(sessions.clone())
}

fn has_watchdog(state: &State, node: &str) -> Result<bool> {
    let kind = &operations::member(state, node)?.watchdog;
    let has_action = state.cluster.config.watchdog_action.first().is_some_and(|first| *first != WatchdogAction::None);
    Ok(kind == "device" || (kind != "none" && has_action))
}

fn is_local_front_end(session: &SessionInfo) -> bool {
    session.purpose.split(' ').next().is_some_and(|word| LOCAL_FRONT_ENDS.contains(&word))
}

/// A front end without a lease may forward to the holder, or take a lease at its next write.
fn sessions_of(state: &State, node: &str, all: &[SessionInfo]) -> Result<Vec<u64>> {
    let host_name = &operations::member(state, node)?.host_name;
    let may_write = |session: &&SessionInfo| {
        is_local_front_end(session) || (session.leases > 0 && session.purpose != AGENT_PURPOSE)
    };
    let found: Vec<&SessionInfo> = all.iter().filter(|it| it.host_name == *host_name).filter(may_write).collect();
    // Sessions are known only by their host's name.
    let Some((namesake, _)) = state.members.iter().find(|(name, it)| *name != node && it.host_name == *host_name)
    else {
        return Ok(found.iter().map(|session| session.client.0).collect());
    };
    if !has_watchdog(state, node)? && found.into_iter().any(is_local_front_end) {
        return Err(Error::Refused(format!(
            "it has no watchdog, and its clients cannot be told from those of {namesake}, which has the same host name"
        )));
    }
    Ok(Vec::new())
}

/// A target cannot tell which of its initiators run on the node.
async fn refuse_targets(local: &Local, state: &State, node: &str) -> Result<()> {
    let is_served = |dependent: &Dependent| {
        matches!(dependent, Dependent::Lun { is_started: true, .. } | Dependent::Namespace { is_started: true, .. })
    };
    for info in volumes_of(local, state, node).await? {
        if dependents::of(&local.cluster, &info).await?.iter().any(is_served) {
            let name = &info.name;
            return Err(Error::Refused(format!("it has no watchdog, and may reach volume {name} through a target")));
        }
    }
    Ok(())
}

/// The volumes whose tags name a resource of the node.
async fn volumes_of(local: &Local, state: &State, node: &str) -> Result<Vec<VolumeInfo>> {
    let (infos, details) = volumes::list(&local.cluster).await?;
    let mut found = Vec::new();
    for (info, details) in infos.into_iter().zip(details) {
        let resource = details.tags.get(HA_RESOURCE_TAG);
        let machine = details.tags.get(VM_TAG);
        let is_used = state.owned_by(node).filter(|(_, group)| group.may_write()).any(|(_, group)| {
            group.resources.iter().any(|it| Some(&it.name) == resource) || group.domains().any(|it| Some(it) == machine)
        });
        if is_used {
            found.push(info);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Member;

    fn found(members: [(&str, &str); 2]) -> Result<Vec<u64>> {
        let mut state = State::default();
        for (node, (host_name, watchdog)) in ["a", "b"].into_iter().zip(members) {
            let member = Member { host_name: host_name.to_owned(), watchdog: watchdog.to_owned(), ..Member::default() };
            state.members.insert(node.to_owned(), member);
        }
        let session = |id, host_name: &str, purpose: &str, leases| SessionInfo {
            client: ClientId(id),
            host_name: host_name.to_owned(),
            purpose: purpose.to_owned(),
            leases,
        };
        let all = [
            session(1, "one", "nbd vm", 0),
            session(2, "one", "iscsi", 1),
            session(3, "one", "mgmt https://one", 0),
            session(4, "one", AGENT_PURPOSE, 1),
            session(5, "two", "nbd vm", 1),
        ];
        sessions_of(&state, "a", &all)
    }

    #[test]
    fn forwarders_and_holders_are_revoked_and_a_shared_host_name_needs_a_watchdog() {
        assert_eq!(found([("one", "none"), ("two", "none")]).unwrap(), [1, 2]);
        assert!(found([("one", "software"), ("one", "none")]).unwrap().is_empty());
        assert!(found([("one", "none"), ("one", "none")]).unwrap_err().to_string().contains("the same host name"));
    }
}
