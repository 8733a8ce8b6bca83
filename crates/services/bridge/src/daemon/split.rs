//! Finds the volumes of a virtual machine that a failover or a failback would leave behind.

use super::Bridge;
use crate::mirror;
use crate::peers::Peer;
use crate::replication::{Switched, outgoing, refuse_to_split};
use crate::tracked::{self, Role, Tracked};
use cairn_admin::{Error, Result, locks, volumes};
use cairn_peer::recovery::Scope;
use cairn_policy::GROUP_TAG;
use cairn_types::VolumeId;
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::catalog::VolumeDetails;
use std::collections::{BTreeMap, BTreeSet};

/// Most volumes that a record or a message names.
const NAMED_MAX: usize = 6;

/// The ids and names of the volumes that are writable in this cluster, by their tag `vm`.
#[derive(Default)]
pub(super) struct Machines(BTreeMap<String, BTreeMap<u64, String>>);

/// A peer that is no member learns only the number of volumes that are not shared with it.
fn summarize(mut names: Vec<String>, may_name: bool) -> Vec<String> {
    let hidden = names.split_off(if may_name { names.len().min(NAMED_MAX) } else { 0 }).len();
    names.extend((hidden > 0).then(|| format!("{hidden} other volume{}", if hidden == 1 { "" } else { "s" })));
    names
}

/// Turns the refusal to split a group into a warning, unless the whole group was asked for.
pub(super) fn tolerate(checked: Result<()>, scope: Scope) -> Result<Option<String>> {
    match checked {
        Err(Error::WouldSplit(split)) if scope != Scope::Whole => {
            Ok(Some(format!("a part of the virtual machine stays behind: {}", split.volumes.join(", "))))
        }
        other => other.map(|()| None),
    }
}

pub(super) fn with_warning(mut report: Vec<Switched>, warning: Option<String>) -> Vec<Switched> {
    if let Some(first) = report.first_mut() {
        first.warning = warning
            .into_iter()
            .chain(first.warning.take())
            .reduce(|one, other| if one == other { one } else { format!("{one}; {other}") });
    }
    report
}

impl Machines {
    /// The volumes that share a machine with one of `moving`, and are not among them.
    fn left_by(&self, moving: &[Tracked]) -> BTreeMap<u64, String> {
        let moving: BTreeSet<u64> = moving.iter().map(|it| it.volume).collect();
        let touched = self.0.values().filter(|disks| disks.keys().any(|id| moving.contains(id)));
        touched.flatten().filter(|(id, _)| !moving.contains(*id)).map(|(id, name)| (*id, name.clone())).collect()
    }
}

impl Bridge {
    pub(super) async fn machines_of(&self, infos: &[VolumeInfo], details: &[VolumeDetails]) -> Result<Machines> {
        let mut elsewhere = locks::locked(&self.site.store).await?;
        let mut machines = Machines::default();
        for primary in mirror::list(&self.site.store).await?.iter().filter(|it| it.role == "primary") {
            elsewhere.remove(&VolumeId(primary.volume_id));
        }
        for (info, details) in infos.iter().zip(details).filter(|(it, _)| !elsewhere.contains(&it.volume)) {
            if let Some(machine) = details.tags.get(GROUP_TAG) {
                machines.0.entry(machine.clone()).or_default().insert(info.volume.0, info.name.clone());
            }
        }
        Ok(machines)
    }

    async fn left_by(&self, moving: &[Tracked]) -> Result<BTreeMap<u64, String>> {
        let (infos, details) = volumes::list(&self.site.cluster).await?;
        Ok(self.machines_of(&infos, &details).await?.left_by(moving))
    }

    /// Records what each peer lacks of each group. The peer needs to know that when this cluster is lost.
    pub(super) async fn note_unsent(&self, machines: &Machines, peers: &[Peer]) -> Result<()> {
        let all = outgoing(&self.site.store, None).await?;
        let sent: BTreeSet<(u64, &str)> = all.iter().map(|out| (out.volume, out.peer.as_str())).collect();
        for out in &all {
            let disks = out.group.as_ref().and_then(|group| machines.0.get(group)).into_iter().flatten();
            let names = disks.filter(|(id, _)| !sent.contains(&(**id, out.peer.as_str()))).map(|it| it.1.clone());
            let unsent = summarize(names.collect(), peers.iter().any(|it| it.fingerprint == out.peer && it.is_member));
            if unsent != out.unsent {
                self.update(&out.key(), |out| out.unsent.clone_from(&unsent)).await?;
            }
        }
        Ok(())
    }

    /// Refuses to give primaries away without the rest of their machines.
    pub(super) async fn check_leaving(&self, moving: &[Tracked]) -> Result<()> {
        self.check_following(moving, &[]).await
    }

    /// As [`Self::check_leaving`], where the replicas `gone` are writable at the destination already.
    pub(super) async fn check_following(&self, moving: &[Tracked], gone: &[Tracked]) -> Result<()> {
        let (infos, details) = volumes::list(&self.site.cluster).await?;
        let machines = self.machines_of(&infos, &details).await?;
        let mut left = machines.left_by(moving);
        let disks = gone.iter().filter_map(|replica| machines.0.get(replica.group.as_ref()?)).flatten();
        left.extend(
            disks.filter(|(id, _)| moving.iter().all(|it| it.volume != **id)).map(|(id, name)| (*id, name.clone())),
        );
        refuse_to_split(&summarize(left.into_values().collect(), true))
    }

    /// Refuses to force replicas if their source has last reported disks that are not here.
    pub(super) async fn check_forced(&self, moving: &[Tracked]) -> Result<()> {
        let mut left: BTreeSet<String> =
            moving.iter().flat_map(|it| &it.succession).flat_map(|it| it.unsent.clone()).collect();
        for arrived in mirror::list(&self.site.store).await?.iter().filter(|it| it.role == "primary") {
            left.remove(&arrived.volume);
        }
        // In a mesh, the disks of one machine can come from different sources.
        for other in tracked::all(&self.site.store).await?.into_iter().filter(|it| !it.is_stopped()) {
            let is_kin = |it: &Tracked| it.group.is_some() && it.group == other.group && it.home == other.home;
            if matches!(other.role, Role::Replica { .. })
                && moving.iter().all(|it| it.volume != other.volume)
                && moving.iter().any(|it| is_kin(it) && it.source().is_some() && !it.is_stopped())
            {
                left.insert(other.name);
            }
        }
        refuse_to_split(&summarize(left.into_iter().collect(), true))
    }

    /// Adds the disks that the peer did not know of when it asked for a group. Returns those that cannot go there.
    pub(super) async fn complete_group(&self, peer: &Peer, group: &mut Vec<Tracked>) -> Result<Vec<String>> {
        self.catch_up().await;
        let mut left = Vec::new();
        for (id, name) in self.left_by(group).await? {
            let tracked = self.site.tracked_by_id(VolumeId(id)).await?;
            let may_ask = peer.is_member || tracked.home.as_ref() == Some(&peer.fingerprint);
            if may_ask && self.sends(tracked.id(), peer).await? {
                group.push(tracked);
            } else {
                left.push(name);
            }
        }
        Ok(summarize(left, peer.is_member))
    }
}
