//! Finds the machines whose disks are writable in different clusters.

use super::Replication;
use crate::mirror::Mirror;
use crate::tracked;
use cairn_admin::Result;
use cairn_macros::boxed;
use cairn_service::Store;
use std::collections::{BTreeMap, BTreeSet};

/// A machine with some of its primaries in this cluster, and some in another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SplitMachine {
    /// The value of its tag `vm`.
    pub name: String,
    /// The disks that are writable here.
    pub here: BTreeSet<String>,
    /// The other disks, each with the cluster in which it is writable.
    pub elsewhere: BTreeMap<String, String>,
    /// The replicated disks that have left the machine's own cluster. A failback returns them.
    pub failed_over: BTreeSet<String>,
    /// The mirrored disks that have left it. They fail back apart from those.
    pub switched_over: BTreeSet<String>,
}

/// The split machines among the disks that [`super::list`] and [`crate::mirror::list`] have returned.
#[boxed]
pub async fn split_machines(
    store: &Store,
    replicated: &[Replication],
    mirrored: &[Mirror],
) -> Result<Vec<SplitMachine>> {
    if replicated.len() + mirrored.len() < 2 {
        return Ok(Vec::new());
    }
    let homes = tracked::all(store).await?.into_iter().filter_map(|it| Some((it.volume, it.home?))).collect();
    Ok(find(replicated, mirrored, &homes))
}

/// Two clusters may each have a machine of one name, so only disks that belong in the same cluster are compared.
fn find(replicated: &[Replication], mirrored: &[Mirror], homes: &BTreeMap<u64, String>) -> Vec<SplitMachine> {
    // A stopped replica has left its machine, and a diverged disk is writable on both sides.
    let replicated = replicated.iter().filter(|it| !matches!(it.state, "stopped" | "diverged"));
    let replicated = replicated.map(|it| (&it.group, it.volume_id, &it.volume, it.role, &it.peer, false));
    let mirrored = mirrored.iter().map(|it| (&it.group, it.volume_id, &it.volume, it.role, &it.peer, true));
    let mut machines = BTreeMap::<_, SplitMachine>::new();
    for (group, id, volume, role, peer, is_mirrored) in replicated.chain(mirrored) {
        let (Some(name), home, is_here) = (group, homes.get(&id), role == "primary") else { continue };
        let new = || SplitMachine { name: name.clone(), ..SplitMachine::default() };
        let machine = machines.entry((name, home)).or_insert_with(new);
        if is_here {
            machine.here.insert(volume.clone());
        } else {
            machine.elsewhere.insert(volume.clone(), peer.clone());
        }
        if is_here != home.is_none() {
            let left = if is_mirrored { &mut machine.switched_over } else { &mut machine.failed_over };
            left.insert(volume.clone());
        }
    }
    machines.into_values().filter(|it| !it.here.is_empty() && !it.elsewhere.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each disk has its role, its state, and whether it belongs in the peer. Returns the disks that must fail back.
    fn check(disks: [(&'static str, &'static str, bool); 2]) -> Vec<String> {
        let mut all = Vec::new();
        let mut homes = BTreeMap::new();
        for (volume_id, (role, state, is_theirs)) in (0..).zip(disks) {
            let volume = format!("disk{volume_id}");
            let group = Some("web".to_owned());
            all.push(Replication { volume, volume_id, group, role, state, ..Replication::default() });
            homes.extend(is_theirs.then(|| (volume_id, "peer".to_owned())));
        }
        find(&all, &[], &homes).into_iter().flat_map(|it| it.failed_over).collect()
    }

    #[test]
    fn both_sides_name_the_disk_that_has_left_its_cluster() {
        assert_eq!(check([("primary", "ok", false), ("replica", "late", false)]), ["disk1"]);
        assert_eq!(check([("replica", "ok", true), ("primary", "ok", true)]), ["disk1"]);
    }

    #[test]
    fn whole_machines_namesakes_and_stopped_or_diverged_disks_are_no_split() {
        for disks in [
            [("primary", "ok", true), ("primary", "ok", true)],
            [("replica", "ok", false), ("replica", "ok", false)],
            [("primary", "ok", false), ("replica", "ok", true)],
            [("primary", "ok", true), ("replica", "stopped", true)],
            [("primary", "diverged", true), ("replica", "ok", true)],
        ] {
            assert!(check(disks).is_empty(), "{disks:?}");
        }
    }
}
