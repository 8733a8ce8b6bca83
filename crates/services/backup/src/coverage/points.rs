//! Finds the newest recovery point that a peer has of all volumes of a machine.
//!
//! The bridge cuts the volumes together, sends their points in order, and prunes only when all have arrived. So the
//! oldest of the points that the peer has last confirmed is one that it has of all.

use super::{Coverage, CoverageKind};
use cairn_admin::{Local, Result};
use cairn_bridge::{mirror, replication};
use std::collections::{BTreeMap, BTreeSet};

/// What one peer has of one volume whose primary is here.
pub(super) struct Disk {
    /// The time of its newest point.
    point_ns: Option<u64>,
    /// What has taken that point.
    cut: Cut,
    /// Everything whose points the peer gets.
    cuts: Vec<Cut>,
}

#[derive(Clone, PartialEq, Eq)]
enum Cut {
    Mirror,
    Replication,
    /// A snapshot of this policy, which only its volumes have.
    Policy(String),
}

/// By the id of the volume, and the name of the peer.
pub(super) type Disks = BTreeMap<u64, BTreeMap<String, Disk>>;

pub(super) async fn disks(local: &Local) -> Result<Disks> {
    let store = crate::store(local);
    let mut all = Disks::new();
    for sent in replication::list(&store).await?.into_iter().filter(|sent| sent.role == "primary") {
        // A disk that joins its group has only points of its own, and a diverged peer is no replica.
        let point_ns = sent.point_ns.filter(|_| !matches!(sent.state, "initial" | "diverged"));
        let is_own = |policy: &String| sent.point.as_ref().is_some_and(|point| cairn_policy::owns(policy, point));
        let mut cuts = Vec::from_iter(sent.policy.clone().map(Cut::Policy));
        cuts.push(Cut::Replication);
        let cut = sent.policy.filter(is_own).map_or(Cut::Replication, Cut::Policy);
        all.entry(sent.volume_id).or_default().insert(sent.peer, Disk { point_ns, cut, cuts });
    }
    let now = local.clock().await?.present_time();
    for pair in mirror::list(&store).await?.into_iter().filter(|pair| pair.role == "primary") {
        let point_ns = (pair.state == "in-sync").then_some(now.as_nanos());
        let disk = Disk { point_ns, cut: Cut::Mirror, cuts: vec![Cut::Mirror] };
        all.entry(pair.volume_id).or_default().insert(pair.peer, disk);
    }
    Ok(all)
}

/// Fills in the recovery points of the volumes among `all`.
pub(super) fn add(all: &mut [Coverage], disks: &Disks) {
    let mut groups = BTreeMap::<_, Vec<&mut Coverage>>::new();
    for item in all.iter_mut().filter(|item| item.kind == CoverageKind::Volume) {
        groups.entry(item.machine.clone().ok_or(item.id)).or_default().push(item);
    }
    for group in groups.into_values() {
        let of_members = group.iter().filter_map(|item| disks.get(&item.id)).flatten();
        let peers = BTreeSet::from_iter(of_members.filter(|(_, disk)| disk.point_ns.is_some()).map(|(peer, _)| peer));
        let outcomes = Vec::from_iter(peers.into_iter().map(|peer| Ok((shared_point(&group, disks, peer)?, peer))));
        let best: Option<&(u64, &String)> = outcomes.iter().flatten().max();
        let error: Option<&String> = outcomes.iter().find_map(|outcome| outcome.as_ref().err());
        for item in group {
            item.recovery_point_ns = best.map(|(time, _)| *time);
            item.recovery_peer = best.map(|(_, peer)| (*peer).clone());
            item.recovery_error = error.filter(|_| best.is_none()).cloned();
            item.unprotected |= item.recovery_error.is_some();
        }
    }
}

/// The time of the point, or why there is none.
fn shared_point(group: &[&mut Coverage], disks: &Disks, peer: &str) -> Result<u64, String> {
    let lacking = |name: &str| format!("peer {peer} has no recovery point of {name} with the rest of its machine");
    let mut newest = Vec::new();
    for item in group {
        let disk = disks.get(&item.id).and_then(|peers| peers.get(peer));
        newest.push(disk.and_then(|disk| Some((disk.point_ns?, disk, &item.name))).ok_or_else(|| lacking(&item.name))?);
    }
    let &(time, oldest, _) = newest.iter().min_by_key(|(time, ..)| *time).expect("a group has a volume");
    match newest.iter().find(|(_, disk, _)| !disk.cuts.contains(&oldest.cut)) {
        Some((.., name)) => Err(lacking(name)),
        None => Ok(time),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The recovery point of a machine with the volumes 1 and 2, and whether it is unprotected.
    fn of_machine(sent: &[(u64, &str, Option<u64>, Cut)]) -> (Option<u64>, bool) {
        let volume = |id| Coverage { machine: Some("shop".into()), ..Coverage::new(CoverageKind::Volume, "disk", id) };
        let mut all = [volume(1), volume(2), Coverage::new(CoverageKind::Volume, "other", 3)];
        let mut disks = Disks::new();
        for (id, peer, point_ns, cut) in sent.iter().cloned() {
            disks.entry(id).or_default().insert(peer.to_owned(), Disk { point_ns, cuts: vec![cut.clone()], cut });
        }
        add(&mut all, &disks);
        let [first, second, other] = all.map(|item| (item.recovery_point_ns, item.unprotected));
        assert_eq!((first, other), (second, (None, false)));
        first
    }

    #[test]
    fn a_machine_has_the_newest_point_that_one_peer_has_of_all_its_volumes() {
        let sent = |id, peer, point| (id, peer, point, Cut::Replication);
        assert_eq!(of_machine(&[sent(1, "dr", Some(5)), sent(2, "dr", Some(4))]), (Some(4), false));
        assert_eq!(of_machine(&[sent(1, "dr", None), sent(2, "dr", None)]), (None, false));
        assert_eq!(of_machine(&[sent(1, "dr", Some(5)), sent(2, "dr", None)]), (None, true));
        assert_eq!(of_machine(&[sent(1, "dr", Some(5)), sent(2, "far", Some(5))]), (None, true));
        assert_eq!(of_machine(&[sent(1, "dr", Some(5)), (2, "dr", Some(9), Cut::Mirror)]), (None, true));
        let copied = |id, policy: &str| (id, "dr", Some(id), Cut::Policy(policy.into()));
        assert_eq!(of_machine(&[copied(1, "gold"), copied(2, "gold")]), (Some(1), false));
        assert_eq!(of_machine(&[copied(1, "gold"), copied(2, "tin")]), (None, true));
        let two_peers = [sent(1, "dr", Some(9)), sent(1, "far", Some(3)), sent(2, "far", Some(3))];
        assert_eq!(of_machine(&two_peers), (Some(3), false));
    }
}
