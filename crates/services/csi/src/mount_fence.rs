//! Revokes the mounts that nodes still have of a file volume that is taken from them.
//!
//! A mount is a process of its own, which outlives its node's device service and enters no session in the publication.
//! One that is cut off has no session to revoke, so it checks the publication before it uses a new one.

use crate::{Result, names, presence};
use cairn_admin::projects::LIMITED_PURPOSE;
use cairn_admin::{clients, cluster};
use cairn_client::SessionGuard;
use cairn_records::csi::{Publication, key};
use cairn_service::{Store, table};
use cairn_types::ClientId;
use cairn_wire::mds::SessionInfo;
use std::path::Path;
use std::time::Duration;

/// A mount that its node has just removed gets 5 s to flush and end by itself.
const CLOSE_POLLS_MAX: u32 = 20;
const CLOSE_POLL_PERIOD: Duration = Duration::from_millis(250);

const SERVICE_PURPOSE: &str = "csi devices ";

/// The environment in which the device service tells a mount its publication.
pub(crate) const NODE_VARIABLE: &str = "CAIRN_CSI_MOUNT_NODE";
pub(crate) const VOLUME_VARIABLE: &str = "CAIRN_CSI_MOUNT_VOLUME";

/// The guard of this process, if it is the mount of a file volume.
pub fn mount_guard() -> Option<SessionGuard> {
    let node = std::env::var(NODE_VARIABLE).ok()?;
    let volume = std::env::var(VOLUME_VARIABLE).ok()?;
    Some(SessionGuard::new(key(&volume), move |entry| {
        let Ok((_, publication)) = table::decode::<Publication>(entry) else { return false };
        publication.nodes.get(&node).is_some_and(|grant| !grant.fencing)
    }))
}

/// The purpose of the session of a device service. It tells the controller where the node's mounts are.
pub fn service_purpose(state_dir: &Path) -> String {
    format!("{SERVICE_PURPOSE}{}", state_dir.display())
}

/// Where the mounts of a node run.
struct MountSite<'a> {
    host_name: &'a str,
    state_dir: Option<&'a Path>,
    /// False while its device service does not run. The name of the node then stands for that of its host.
    is_known: bool,
}

impl<'a> MountSite<'a> {
    fn new(node: &'a str, service: Option<&'a SessionInfo>) -> Self {
        match service {
            Some(service) => {
                Self { host_name: &service.host_name, state_dir: path_after(service, SERVICE_PURPOSE), is_known: true }
            }
            None => Self { host_name: node, state_dir: None, is_known: false },
        }
    }
}

fn path_after<'a>(session: &'a SessionInfo, start: &str) -> Option<&'a Path> {
    let purpose = session.purpose.strip_prefix(LIMITED_PURPOSE).unwrap_or(&session.purpose);
    purpose.strip_prefix(start).map(Path::new)
}

/// Revokes the mounts of the nodes that `publication` marks as being fenced.
pub(crate) async fn revoke_mounts(
    client: &cairn_client::LocalClient,
    store: &Store,
    volume: &str,
    publication: &Publication,
) -> Result<()> {
    let sessions = cluster::stat(client).await?.clients;
    let local = cairn_service::Local { client: client.clone(), cluster: cairn_export::attach(client) };
    let mut leaving = Vec::new();
    let mut staying = Vec::new();
    for (node, grant) in &publication.nodes {
        let service = presence::session_of(&local, store, node).await?;
        let site = MountSite::new(node, sessions.iter().find(|session| Some(session.client) == service));
        let sites = if grant.fencing { &mut leaving } else { &mut staying };
        sites.push(site);
    }
    let doomed = sessions.iter().filter(|session| is_doomed(session, volume, &leaving, &staying));
    let mut doomed: Vec<ClientId> = doomed.map(|session| session.client).collect();
    for _ in 0..CLOSE_POLLS_MAX {
        if doomed.is_empty() {
            break;
        }
        tokio::time::sleep(CLOSE_POLL_PERIOD).await;
        let left = cluster::stat(client).await?.clients;
        doomed.retain(|mount| left.iter().any(|session| session.client == *mount));
    }
    Ok(clients::revoke_writers(client, &doomed).await?)
}

/// A mount that cannot be assigned to a node is left alone only if it may belong to one that stays.
fn is_doomed(session: &SessionInfo, volume: &str, leaving: &[MountSite<'_>], staying: &[MountSite<'_>]) -> bool {
    let Some(point) = path_after(session, "mount ") else { return false };
    if !point.ends_with(Path::new("mounts").join(names::digest(&[volume]))) {
        return false;
    }
    let is_at = |site: &MountSite<'_>| {
        site.host_name == session.host_name && site.state_dir.is_none_or(|dir| point.starts_with(dir))
    };
    if staying.iter().any(is_at) {
        return false;
    }
    leaving.iter().any(is_at) || staying.iter().all(|site| site.is_known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mounts_of_nodes_that_stay_are_kept() {
        let site = |host_name, is_known| MountSite { host_name, state_dir: None, is_known };
        let judge = |host_name: &str, volume: &str, staying: MountSite<'static>| {
            let purpose = format!("mount /var/lib/csi/mounts/{}", names::digest(&[volume]));
            let session = SessionInfo { client: ClientId(1), host_name: host_name.to_owned(), purpose, leases: 0 };
            is_doomed(&session, "dir:/a", &[site("one", false)], &[staying])
        };
        assert!(judge("one", "dir:/a", site("two", false)));
        assert!(!judge("one", "dir:/b", site("two", true)), "another volume");
        assert!(!judge("two", "dir:/a", site("two", true)));
        assert!(judge("one.example.org", "dir:/a", site("two", true)), "no node that stays has it");
        assert!(!judge("two.example.org", "dir:/a", site("two", false)), "it may be the node that stays");
    }
}
