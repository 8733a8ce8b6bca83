//! The HA groups of this cluster, and where their volumes are writable.

use super::hook::{self, Step};
use super::planned::{HOLDS, Hold};
use crate::mirror::records::{PAIRS, Pair};
use crate::replication::{Outgoing, outgoing};
use crate::site::Site;
use crate::tracked::{self, Role};
use cairn_admin::dependents::{HA_RESOURCE_TAG, VM_TAG};
use cairn_admin::{Result, volumes};
use cairn_ha::model::Group;
use cairn_ha::recovery::{Definition, Groups, Origin};
use cairn_types::GlobalId;
use std::collections::{BTreeMap, BTreeSet};

/// Where a volume is writable. Volumes together are at the last of their places.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Here,
    /// A planned failover has begun.
    Leaving,
    /// Here by a backup of the metadata, and locked until the peers confirm that.
    Unconfirmed,
    /// Here, but a peer has taken over by force.
    Superseded,
    Away,
}

pub(super) struct Volume {
    pub name: String,
    pub global_id: String,
    pub machine: Option<String>,
    resource: Option<String>,
    /// It belongs here or in an accepted peer.
    pub is_trusted: bool,
    pub place: Place,
    /// The fingerprints of the peers that it is sent to, or of the one that it comes from.
    pub peers: BTreeSet<String>,
    /// The fingerprint of the peer in which it belongs.
    pub home: Option<String>,
    /// The peer to which it belongs, unless that is accepted.
    stranger: Option<String>,
}

pub(super) struct Survey {
    pub groups: Groups,
    /// What the hook was last told about each volume.
    pub told: BTreeMap<u64, Step>,
    /// Empty in a cluster that protects nothing.
    pub volumes: BTreeMap<u64, Volume>,
}

impl Survey {
    /// A planned failover takes a hold, stops groups, changes roles and drops the hold. The order of the reads
    /// ensures that a group which it has stopped is seen with the hold, or with the new roles.
    pub(super) async fn read(site: &Site) -> Result<Self> {
        let store = &site.store;
        let groups = Groups::read(store).await?;
        let told = hook::told(store).await?;
        let holds = store.list::<Hold>(HOLDS).await?;
        let outgoing = outgoing(store, None).await?;
        let pairs = store.list::<Pair>(PAIRS).await?;
        let mut tracked = BTreeMap::from_iter(tracked::all(store).await?.into_iter().map(|it| (it.volume, it)));
        let mut volumes = BTreeMap::new();
        if tracked.is_empty() && outgoing.is_empty() && groups.all().values().all(|it| it.recovery.volumes.is_empty()) {
            return Ok(Self { groups, told, volumes });
        }
        let accepted = super::consent::fingerprints(site).await?;
        let (infos, details) = volumes::list(&site.cluster).await?;
        for (info, mut details) in infos.into_iter().zip(details) {
            let id = info.volume.0;
            let record = tracked.remove(&info.volume.0);
            let sent = || outgoing.iter().filter(|it| it.volume == id);
            let targets = || sent().map(|it| it.peer.clone()).collect::<BTreeSet<_>>();
            let home = record.as_ref().and_then(|it| it.home.clone());
            let is_trusted = home.as_ref().is_none_or(|it| accepted.contains(it));
            // Where the generations do not tell, a forced failover here counts until the peer has got a later point.
            let fork = record.as_ref().and_then(|it| it.forked_at.clone());
            let has_forced =
                |out: &Outgoing| fork.as_ref().is_some_and(|fork| out.newest.as_ref().is_none_or(|it| it.id == *fork));
            let (mut place, peers): (Place, BTreeSet<String>) = match record.as_ref().map(|it| &it.role) {
                Some(Role::Replica { peer }) => (Place::Away, [peer.clone()].into()),
                Some(Role::Mirrored) => match pairs.iter().map(|it| &it.value).find(|it| it.volume == id) {
                    Some(pair) if !pair.side.is_primary() => (Place::Away, [pair.peer.clone()].into()),
                    Some(pair) if pair.side.is_recovered => (Place::Unconfirmed, [pair.peer.clone()].into()),
                    Some(pair) if pair.is_switching => (Place::Leaving, [pair.peer.clone()].into()),
                    Some(pair) => (Place::Here, [pair.peer.clone()].into()),
                    None => (Place::Leaving, BTreeSet::new()),
                },
                _ if record.as_ref().is_some_and(|it| it.is_recovered) => (Place::Unconfirmed, targets()),
                _ if sent().any(|it| it.is_diverged && it.is_outranked.unwrap_or(!has_forced(it))) => {
                    (Place::Superseded, targets())
                }
                Some(Role::Switching { is_move: false }) => (Place::Leaving, targets()),
                _ => (Place::Here, targets()),
            };
            if holds.iter().any(|it| it.value.volumes.contains(&id)) {
                place = place.max(Place::Leaving);
            }
            let stranger = home.clone().filter(|it| peers.contains(it) && !accepted.contains(it));
            let global_id = record.map_or_else(|| GlobalId { cluster: site.id(), id }.to_string(), |it| it.global_id);
            let machine = details.tags.remove(VM_TAG);
            let resource = details.tags.remove(HA_RESOURCE_TAG);
            volumes.insert(
                id,
                Volume { name: info.name, global_id, machine, resource, is_trusted, place, peers, home, stranger },
            );
        }
        Ok(Self { groups, told, volumes })
    }

    /// The volumes that decide where a group runs. A peer chooses the tags of a replica, so those tie nothing to it.
    /// After a failover they count if that peer is accepted, or has other volumes of the group anyway.
    pub(super) fn volumes_of(&self, group: &Group) -> BTreeSet<u64> {
        let own = self.tied_to(group, &BTreeSet::new());
        let sites: BTreeSet<String> = own.iter().flat_map(|id| self.volumes[id].peers.clone()).collect();
        self.tied_to(group, &sites)
    }

    /// The volumes of another machine with the name of this group. They stay that after they have failed over to here.
    pub(super) fn namesakes_of(&self, group: &Group) -> BTreeSet<u64> {
        let recovery = &group.recovery;
        let is_own = !recovery.is_copy && recovery.standby.is_none();
        let is_foreign = |id: &u64, it: &Volume| it.home.is_some() && !recovery.volumes.contains(id);
        let is_seen = |id: &u64, it: &Volume| (is_own && it.place == Place::Away) || recovery.namesakes.contains(id);
        let mut found = self.tagged_for(group, |id, it| !it.peers.is_empty() || recovery.namesakes.contains(id));
        found.retain(|id| is_foreign(id, &self.volumes[id]) && is_seen(id, &self.volumes[id]));
        found
    }

    /// The candidates whose tags name a resource or a domain of the group, and the other disks of their machines.
    fn tagged_for(&self, group: &Group, is_candidate: impl Fn(&u64, &Volume) -> bool) -> BTreeSet<u64> {
        let candidates: Vec<(&u64, &Volume)> = self.volumes.iter().filter(|(id, it)| is_candidate(id, it)).collect();
        let protected = || candidates.iter().copied();
        let is_named = |volume: &Volume| group.resources.iter().any(|it| Some(&it.name) == volume.resource.as_ref());
        let named = protected().filter(|(_, it)| is_named(it)).filter_map(|(_, it)| it.machine.as_ref());
        let machines: BTreeSet<&String> = named.chain(group.domains()).collect();
        let tagged =
            protected().filter(|(_, it)| is_named(it) || it.machine.as_ref().is_some_and(|it| machines.contains(it)));
        tagged.map(|(id, _)| *id).collect()
    }

    fn tied_to(&self, group: &Group, sites: &BTreeSet<String>) -> BTreeSet<u64> {
        let tagged = self.tagged_for(group, |id, it| {
            let is_trusted = it.stranger.as_ref().is_none_or(|peer| sites.contains(peer));
            is_trusted && it.place != Place::Away && !it.peers.is_empty() && !group.recovery.namesakes.contains(id)
        });
        let keeps_all = group.recovery.is_copy || group.recovery.standby.is_some();
        let stays = |id: &&u64| self.volumes.get(*id).is_some_and(|it| keeps_all || it.place != Place::Here);
        tagged.iter().chain(group.recovery.volumes.iter().filter(stays)).copied().collect()
    }

    pub(super) fn place(&self, volumes: &BTreeSet<u64>) -> Option<Place> {
        volumes.iter().filter_map(|id| Some(self.volumes.get(id)?.place)).max()
    }

    /// True when this peer has the primary of the volume.
    pub(super) fn comes_from(&self, volume: u64, peer: &str) -> bool {
        self.volumes.get(&volume).is_some_and(|it| it.place == Place::Away && it.peers.contains(peer))
    }

    /// The definitions of the domains of a group, with those of its volumes that are their disks.
    pub(super) async fn definitions(&self, site: &Site, group: &Group) -> Result<BTreeMap<String, Definition>> {
        let volumes = self.volumes_of(group);
        let mut found = BTreeMap::new();
        for domain in group.domains() {
            let mut definition = Definition::read(&site.store, Origin::Own, domain).await?;
            if group.recovery.is_copy && (definition.is_none() || group.recovery.standby.is_some()) {
                definition = Definition::read(&site.store, Origin::Copied, domain).await?;
            } else if let Some(own) = &mut definition {
                let id_of = |name: String| {
                    volumes.iter().copied().find(|id| {
                        let volume = &self.volumes[id];
                        [&volume.name, &volume.global_id, &id.to_string()].contains(&&name)
                    })
                };
                own.volumes = own.disks().into_iter().filter_map(|it| Some((it.target, id_of(it.volume?)?))).collect();
            }
            found.extend(definition.map(|it| (domain.clone(), it)));
        }
        Ok(found)
    }
}
