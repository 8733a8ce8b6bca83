//! Reads and releases claims, and finds out whether their guests are gone. Design: `docs/design/guests.md`.

use super::hosts::NamedHost;
use crate::{Error, Local, Result, cluster};
use cairn_env_real::runtime::sleep;
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_records::claims::{CLAIMS, Claim, Guest, Server, prefix};
use cairn_records::recovery::Baseline;
use cairn_service::{Batch, Handle, Stored, table};
use cairn_types::VolumeId;
use cairn_wire::mds::{SessionInfo, ask};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// How often a server whose guests get errors looks whether its claim was released.
pub const RELEASE_CHECK_PERIOD: Duration = Duration::from_secs(1);
const SESSION_POLL_PERIOD: Duration = Duration::from_secs(1);
const SESSION_POLLS_MAX: u32 = 13;
/// The index of `starttime` among the fields that follow the command in proc_pid_stat(5).
const START_TIME_FIELD: usize = 19;

/// The kernel's id of this boot, or an empty string.
pub fn boot_id() -> String {
    if cairn_env_real::simulated::host().is_some() {
        return String::new();
    }
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

fn pid_namespace() -> Option<u64> {
    Some(std::fs::metadata("/proc/self/ns/pid").ok()?.ino())
}

/// When a process has started; none if there is no such process.
fn start_time(pid: u32) -> io::Result<Option<u64>> {
    // With `hidepid`, the processes of other users seem not to exist.
    std::fs::metadata("/proc/1/stat")?;
    let stat = match std::fs::read(format!("/proc/{pid}/stat")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => String::from_utf8_lossy(&read?).into_owned(),
    };
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    if fields.first() == Some(&"Z") {
        return Ok(None);
    }
    let started = fields.get(START_TIME_FIELD).and_then(|field| field.parse().ok());
    started.map(Some).ok_or_else(|| ErrorKind::InvalidData.into())
}

/// Identifies a process of this host.
pub fn process(pid: u32) -> Guest {
    match (pid_namespace(), start_time(pid)) {
        (Some(namespace), Ok(Some(started))) => Guest::Process { namespace, pid, started },
        _ => Guest::Unknown,
    }
}

/// True if the guest was a process of this boot of this host, and has ended.
pub fn has_ended(guest: &Guest) -> bool {
    let Guest::Process { namespace, pid, started } = *guest else { return false };
    pid_namespace() == Some(namespace) && start_time(pid).is_ok_and(|now| now != Some(started))
}

/// Removes the guests that are known to be gone from a claim of this host.
pub fn forget_ended(claim: &mut Claim) {
    let boot = boot_id();
    if claim.boot == boot {
        claim.guests.retain(|guest| !has_ended(guest));
    } else if !claim.boot.is_empty() && !boot.is_empty() {
        claim.guests.retain(|guest| matches!(guest, Guest::Address(address) if !address.is_loopback()));
    }
    claim.boot = boot;
}

/// The claims whose keys begin with `prefix`.
#[boxed]
pub async fn list(cluster: &Cluster, prefix: &str) -> Result<Vec<Stored<Claim>>> {
    let mut claims = Vec::new();
    for entry in table::all(cluster, prefix).await? {
        let revision = entry.revision;
        // The metadata servers check only the key of a client host's claim, so one that does not match it is void.
        if let Ok((key, value)) = table::decode::<Claim>(entry)
            && value.key() == key
        {
            claims.push(Stored { key, value, revision, owner: None });
        }
    }
    Ok(claims)
}

/// The claims of `nbd serve` and `vhost serve` on this host whose guests may still be there. It deletes the others.
#[boxed]
pub async fn of_this_host(local: &Local, host_id: &str) -> Result<Vec<Claim>> {
    let store = Handle::attach(&local.client, &local.cluster).store();
    let mut found = Vec::new();
    for Stored { key, value: mut claim, revision, .. } in list(&local.cluster, CLAIMS).await? {
        if claim.server == Server::Attachment || claim.host_id != host_id {
            continue;
        }
        forget_ended(&mut claim);
        if claim.guests.is_empty() {
            // After a failure the next call tries again.
            let _ = store.commit(Batch::new().expect(&key, revision).delete(key)).await;
        } else {
            found.push(claim);
        }
    }
    Ok(found)
}

/// Ends the claims of a host that was fenced, whose guests will run elsewhere. Its servers have been revoked.
#[boxed]
pub async fn mark_lost(local: &Local, host_id: &str, volume: VolumeId) -> Result<()> {
    let store = Handle::attach(&local.client, &local.cluster).store();
    let claims = list(&local.cluster, &prefix(volume)).await?.into_iter();
    for Stored { key, value, revision, .. } in claims.filter(|stored| stored.value.host_id == host_id) {
        store.commit(Batch::new().expect(&key, revision).put(&key, &Claim { is_lost: true, ..value })).await?;
    }
    Ok(())
}

/// The claims whose guests may go on using a volume.
#[boxed]
pub async fn in_force(cluster: &Cluster, volume: VolumeId) -> Result<Vec<Claim>> {
    let mut found = Vec::new();
    for Stored { value: claim, .. } in list(cluster, &prefix(volume)).await? {
        if claim.snapshot.is_none() && !is_void(cluster, &claim).await? {
            found.push(claim);
        }
    }
    Ok(found)
}

/// The claims of `nbd serve` and `vhost serve` that keep a volume in use although their server is down, each with the
/// present name of that volume.
#[boxed]
pub(super) async fn unserved(local: &Local) -> Result<Vec<(String, Claim)>> {
    let mut claims = list(&local.cluster, CLAIMS).await?;
    claims.retain(|stored| stored.value.server != Server::Attachment && stored.value.snapshot.is_none());
    if claims.is_empty() {
        return Ok(Vec::new());
    }
    let sessions = cluster::stat(&local.client).await?.clients;
    let mut found = Vec::new();
    for Stored { value: claim, .. } in claims {
        if has_server(&claim, &sessions) {
            continue;
        }
        let info = match local.cluster.volume(&claim.volume.to_string()).await {
            Err(error) if error.is_not_found() => continue,
            info => info?,
        };
        if !is_void(&local.cluster, &claim).await? {
            found.push((info.name, claim));
        }
    }
    Ok(found)
}

fn has_server(claim: &Claim, sessions: &[SessionInfo]) -> bool {
    sessions.iter().any(|info| Some(info.client.0) == claim.session)
}

pub(crate) async fn is_void(cluster: &Cluster, claim: &Claim) -> Result<bool> {
    if claim.is_lost {
        return Ok(true);
    }
    if let Some(old @ Baseline::Recorded(there, _)) = claim.baseline {
        let now = Baseline::Recorded(there, cluster.continuity(VolumeId(claim.volume)).await?);
        if old.is_continued_by(now, claim.read_only) == Some(false) {
            return Ok(true);
        }
    }
    if fence_revision(cluster, &claim.fence_keys()).await? > claim.fence_revision {
        return Ok(true);
    }
    Ok(claim.server != Server::Attachment && claim.boot == boot_id() && claim.guests.iter().all(has_ended))
}

/// The revision of the latest of these fences, or zero if there is none.
#[boxed]
pub async fn fence_revision(cluster: &Cluster, keys: &[String]) -> Result<u64> {
    let mut latest = 0;
    for key in keys {
        let fence = cluster.ask(ask::services::Get { key: key.clone() }).await?;
        latest = latest.max(fence.map_or(0, |entry| entry.revision));
    }
    Ok(latest)
}

/// Takes an operator's word that the guests of `nbd serve` and `vhost serve` on `host` have stopped using a volume.
/// Returns true if it had any.
#[boxed]
pub async fn release(local: &Local, host: &str, name: &str) -> Result<bool> {
    let of = match local.cluster.resolve(name).await {
        Ok(target) => Some(target.chain_of()),
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error.into()),
    };
    let mut claims = list(&local.cluster, CLAIMS).await?;
    claims.retain(|stored| stored.value.server != Server::Attachment);
    let named = NamedHost::find(local, host).await?;
    claims.retain(|stored| named.is(&stored.value.host, &stored.value.host_id));
    // The name may have passed to another volume, whose guests are not those that the operator means.
    if claims.iter().any(|stored| Some(stored.value.chain_of()) == of) {
        claims.retain(|stored| Some(stored.value.chain_of()) == of);
    } else {
        claims.retain(|stored| stored.value.is_lost && stored.value.names.contains(name));
    }
    if claims.is_empty() {
        return Ok(false);
    }
    let ids = BTreeSet::from_iter(claims.iter().map(|stored| stored.value.host_id.as_str()));
    if ids.len() > 1 {
        let ids = Vec::from_iter(ids).join(", ");
        return Err(Error::Invalid(format!("several hosts with guests are or were called {host}; give its id: {ids}")));
    }
    let mut sessions = cluster::stat(&local.client).await?.clients;
    // The session of a server that was killed lasts for one more term.
    for _ in 0..SESSION_POLLS_MAX {
        if claims.iter().any(|stored| stored.value.is_lost || !has_server(&stored.value, &sessions)) {
            break;
        }
        sleep(SESSION_POLL_PERIOD).await;
        sessions = cluster::stat(&local.client).await?.clients;
    }
    claims.retain(|stored| stored.value.is_lost || !has_server(&stored.value, &sessions));
    let is_watched = claims.iter().any(|stored| has_server(&stored.value, &sessions));
    if claims.is_empty() {
        return Err(Error::Used(format!(
            "a server on {host} still serves volume {name} to a guest; stop that server first"
        )));
    }
    let delete = |batch: Batch, stored: Stored<Claim>| batch.expect(&stored.key, stored.revision).delete(stored.key);
    let batch = claims.into_iter().fold(Batch::new(), delete);
    Handle::attach(&local.client, &local.cluster).store().commit(batch).await?;
    if is_watched {
        sleep(2 * RELEASE_CHECK_PERIOD).await;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ended_processes_are_forgotten_and_after_a_reboot_all_local_guests() {
        let own = process(std::process::id());
        let Guest::Process { namespace, pid, started } = own else { panic!("{own:?}") };
        let predecessor = Guest::Process { namespace, pid, started: started + 1 };
        let contained = Guest::Process { namespace: namespace + 1, pid, started: started + 1 };
        let local = Guest::Address([127, 0, 0, 1].into());
        let remote = Guest::Address([10, 0, 0, 5].into());
        let guests = [own, predecessor, contained, local, remote, Guest::Unknown].into();
        let mut claim = Claim { boot: boot_id(), guests, ..Claim::default() };
        forget_ended(&mut claim);
        assert_eq!(claim.guests, [own, contained, local, remote, Guest::Unknown].into());
        claim.boot = "earlier".to_owned();
        forget_ended(&mut claim);
        assert_eq!(claim.guests, [remote].into());
    }
}
