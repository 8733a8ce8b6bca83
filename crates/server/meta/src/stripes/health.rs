//! What the rest of the state machine must know about a chunk that is a shard: where it may go, how healthy it is, and
//! whether its group can do without it.

use super::GroupId;
use crate::handlers::{ChunkHandler, StripeHandler};
use crate::layers;
use crate::nodes::fleet::Fleet;
use crate::nodes::{removal, servers};
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{damaged, placement, repair};
use crate::storage::record::{Chunk, ChunkState, Standing};
use crate::storage::versioned::{DataRole, GroupHealth, Sealed, StripeGroup};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_stdx::planted;
use cairn_types::{CsId, VolumeId};

/// A group with the chunks of its members.
pub(super) struct LoadedGroup {
    pub sealed: Sealed,
    pub record: StripeGroup,
    /// The shards by position, then the replacements.
    pub members: Vec<Member>,
}

pub(super) struct Member {
    pub position: u8,
    pub volume: VolumeId,
    pub chunk: Chunk,
}

impl LoadedGroup {
    /// M, the number of shards from which the group can be decoded.
    pub(super) fn needed(&self) -> usize {
        self.sealed.info.form.encoding.data.into()
    }

    /// The members that readers use.
    pub(super) fn shards(&self) -> &[Member] {
        &self.members[..self.members.len() - self.record.spares.len()]
    }
}

/// The servers that have a replica of a chunk, or may have one again.
pub(super) fn occupied(chunk: &Chunk) -> impl Iterator<Item = CsId> + '_ {
    chunk.servers().filter(|cs| chunk.replica(*cs).is_some() || chunk.has_stale(*cs))
}

impl ChunkHandler<'_> {
    /// Evaluates a group and its shards again, after one of them or its server has changed.
    pub(crate) fn refresh_group(&mut self, id: GroupId) {
        let Some(group) = load_group(self.tx, id) else { return };
        let health = health_of(self.tx, self.fleet, self.upkeep, &group);
        if health != group.record.health {
            self.set_group(id, Some(&StripeGroup { health, ..group.record.clone() }));
        }
        for Member { volume, chunk, .. } in &group.members {
            if health != GroupHealth::Healthy {
                removal::forget_surveys(self.tx, self.fleet, self.upkeep, chunk);
            }
            if repair::evaluate(self.tx, self.fleet, self.upkeep, chunk).0 != chunk.state {
                // That change calls this function again, which handles the other shards.
                return self.change_chunk(*volume, group.sealed.shard_index(), chunk, &mut chunk.clone());
            }
        }
    }
}

impl StripeHandler<'_> {
    /// Takes a shard out of its group if it exists only on a server that was removed, so that the server can get a new
    /// disk: there may be no other place for the replacement. Returns whether it did.
    pub(crate) fn forget_removed_shard(&mut self, volume: VolumeId, chunk: &Chunk) -> bool {
        let is_removed = occupied(chunk).all(|cs| self.fleet.servers.get(&cs).is_none_or(|server| server.dropped));
        let Some(id) = group_of(self.tx, volume, chunk).filter(|_| is_removed) else { return false };
        let mut group = stripes::group(self.tx, id).expect("a shard has its group");
        group.shards.iter_mut().filter(|shard| **shard == Some(volume)).for_each(|shard| *shard = None);
        group.spares.retain(|(_, spare)| *spare != volume);
        self.chunks().set_group(id, Some(&group));
        self.discard(volume);
        self.chunks().refresh_group(id);
        true
    }
}

pub(super) fn load_group(tx: &Tx, id: GroupId) -> Option<LoadedGroup> {
    let sealed = stripes::sealed(tx, id.0)?;
    let record = stripes::group(tx, id)?;
    let member = |(position, volume)| Member { position, volume, chunk: stripes::shard_chunk(tx, &sealed, volume) };
    let members = record.members().map(member).collect();
    Some(LoadedGroup { sealed, record, members })
}

/// The group of a volume that is a shard.
pub(crate) fn group_of(tx: &Tx, volume: VolumeId, chunk: &Chunk) -> Option<GroupId> {
    match (chunk.replicas_normal == 1).then(|| layers::role(tx, volume))?? {
        DataRole::Shard(data, group) => Some((data, group)),
        _ => None,
    }
}

/// The group of a chunk that is a shard, and its position there.
fn group_around(tx: &Tx, chunk: &Chunk) -> Option<(LoadedGroup, u8)> {
    let place = || chunk.servers().find_map(|cs| chunks::place(tx, cs, chunk.id));
    let (volume, _) = (chunk.replicas_normal == 1).then(place)??;
    let group = load_group(tx, group_of(tx, volume, chunk)?)?;
    let position = group.members.iter().find(|member| member.volume == volume)?.position;
    Some((group, position))
}

pub(super) fn is_reachable(fleet: &Fleet, chunk: &Chunk) -> bool {
    chunk.currents().any(|cs| repair::standing(fleet, cs).answers())
}

pub(super) fn is_intact(fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> bool {
    chunk.currents().any(|cs| repair::standing(fleet, cs).answers() && !damaged::is_marked(upkeep, chunk, cs))
}

/// True when too few shards of a group are intact, also with the servers that may return.
pub(crate) fn is_group_lost(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, id: GroupId) -> bool {
    let is_left = |chunk: &Chunk| {
        !repair::is_declared_lost(fleet, chunk) && chunk.currents().any(|cs| !damaged::is_marked(upkeep, chunk, cs))
    };
    load_group(tx, id)
        .is_some_and(|group| group.shards().iter().filter(|shard| is_left(&shard.chunk)).count() < group.needed())
}

/// True for a shard that is not expected to become intact by itself.
fn needs_replacement(fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> bool {
    chunk.currents().all(|cs| repair::standing(fleet, cs) == Standing::Gone || damaged::is_marked(upkeep, chunk, cs))
}

/// All servers that share a failure domain with one of `taken`.
pub(super) fn neighbors(tx: &Tx, fleet: &Fleet, sealed: &Sealed, taken: impl Iterator<Item = CsId>) -> Vec<CsId> {
    let slots = servers::slots(tx, fleet);
    let level = sealed.info.form.domain as usize;
    let taken = taken.filter(|cs| fleet.servers.get(cs).is_some_and(|server| !server.dropped));
    let domains: Vec<u32> = taken.filter_map(|cs| placement::domain_of(slots, cs, level)).collect();
    slots.iter().filter(|slot| domains.contains(&slot.domains[level])).map(|slot| slot.cs).collect()
}

/// The servers that must not get the shard at `position`.
pub(super) fn barred_in(tx: &Tx, fleet: &Fleet, group: &LoadedGroup, position: u8) -> Vec<CsId> {
    let others = group.members.iter().filter(|member| member.position != position);
    let others = others.filter(|_| !planted!("shard_ignores_its_siblings"));
    neighbors(tx, fleet, &group.sealed, others.flat_map(|member| occupied(&member.chunk)))
}

/// The servers that must not get a replica of a chunk, because it is a shard. Every placement asks this.
pub(crate) fn barred_for(tx: &Tx, fleet: &Fleet, chunk: &Chunk) -> Vec<CsId> {
    group_around(tx, chunk).map_or(Vec::new(), |(group, position)| barred_in(tx, fleet, &group, position))
}

/// The positions that need a new shard: it is missing, lost or damaged, or its server was moved into the failure
/// domain of an earlier one.
pub(super) fn bad_positions(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, group: &LoadedGroup) -> Vec<u8> {
    let mut good = Vec::new();
    let mut domains = Vec::new();
    let level = group.sealed.info.form.domain as usize;
    for shard in group.shards().iter().filter(|shard| !needs_replacement(fleet, upkeep, &shard.chunk)) {
        let own: Vec<_> =
            shard.chunk.currents().map(|cs| placement::domain_of(servers::slots(tx, fleet), cs, level)).collect();
        if !own.iter().any(|domain| domains.contains(domain)) {
            good.push(shard.position);
            domains.extend(own);
        }
    }
    (0..group.record.shards.len() as u8).filter(|position| !good.contains(position)).collect()
}

pub(super) fn health_of(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, group: &LoadedGroup) -> GroupHealth {
    let chunks = || group.shards().iter().map(|shard| &shard.chunk);
    if chunks().filter(|chunk| is_reachable(fleet, chunk)).count() < group.needed() {
        GroupHealth::Unreadable
    } else if chunks().all(|chunk| is_intact(fleet, upkeep, chunk))
        && bad_positions(tx, fleet, upkeep, group).is_empty()
    {
        GroupHealth::Healthy
    } else {
        GroupHealth::Degraded
    }
}

/// The state of a chunk that has the state `alone` by its own replicas. A shard is offline only when its data
/// cannot be decoded. Shards that are missing altogether show in the state of the others.
pub(crate) fn state_in_group(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, alone: ChunkState) -> ChunkState {
    let Some((group, position)) = group_around(tx, chunk) else { return alone };
    let others = group.shards().iter().filter(|shard| shard.position != position);
    let can_decode = others.filter(|shard| is_reachable(fleet, &shard.chunk)).count() >= group.needed();
    match alone {
        _ if group.shards().len() < group.needed() => ChunkState::Offline,
        ChunkState::Offline if !can_decode => ChunkState::Offline,
        _ if needs_replacement(fleet, upkeep, chunk) || group.record.shards.contains(&None) => ChunkState::Degraded,
        ChunkState::Offline => ChunkState::Standby,
        _ => alone,
    }
}

/// True for a shard that M intact shards on other servers than `cs` can replace.
pub(crate) fn is_decodable_without(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> bool {
    group_around(tx, chunk).is_some_and(|(group, position)| {
        let is_source = |chunk: &Chunk| {
            chunk
                .currents()
                .any(|at| at != cs && repair::standing(fleet, at).answers() && !damaged::is_marked(upkeep, chunk, at))
        };
        let others = group.shards().iter().filter(|shard| shard.position != position);
        others.filter(|shard| is_source(&shard.chunk)).count() >= group.needed()
    })
}

/// Whether M shards of a chunk's group are usable. None for a chunk that is no shard.
pub(crate) fn has_enough_shards(tx: &Tx, chunk: &Chunk, is_usable: &dyn Fn(&Chunk) -> bool) -> Option<bool> {
    let (group, _) = group_around(tx, chunk)?;
    Some(group.shards().iter().filter(|shard| is_usable(&shard.chunk)).count() >= group.needed())
}
