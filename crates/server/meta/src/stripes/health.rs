//! What the rest of the state machine must know about a chunk that is a shard: where it may go, how healthy it is, and
//! whether its group can do without it.

use super::GroupId;
use crate::redundancy::placement;
use crate::state::Meta;
use crate::storage::kv::Kv;
use crate::storage::record::{Chunk, ChunkState, Standing};
use crate::storage::versioned::{DataRole, GroupHealth, Sealed, StripeGroup};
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
    /// M.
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

impl<K: Kv> Meta<K> {
    pub(super) fn load_group(&self, id: GroupId) -> Option<LoadedGroup> {
        let (sealed, record) = (self.sealed(id.0)?, self.group(id)?);
        let member = |(position, volume)| Member { position, volume, chunk: self.shard_chunk(&sealed, volume) };
        let members = record.members().map(member).collect();
        Some(LoadedGroup { sealed, record, members })
    }

    /// The group of a volume that is a shard.
    pub(crate) fn group_of(&self, volume: VolumeId, chunk: &Chunk) -> Option<GroupId> {
        match (chunk.replicas_normal == 1).then(|| self.role(volume))?? {
            DataRole::Shard(data, group) => Some((data, group)),
            _ => None,
        }
    }

    /// The group of a chunk that is a shard, and its position there.
    fn group_around(&self, chunk: &Chunk) -> Option<(LoadedGroup, u8)> {
        let place = || chunk.servers().find_map(|cs| self.place(cs, chunk.id));
        let (volume, _) = (chunk.replicas_normal == 1).then(place)??;
        let group = self.load_group(self.group_of(volume, chunk)?)?;
        let position = group.members.iter().find(|member| member.volume == volume)?.position;
        Some((group, position))
    }

    pub(super) fn is_reachable(&self, chunk: &Chunk) -> bool {
        chunk.currents().any(|cs| self.standing(cs).answers())
    }

    pub(super) fn is_intact(&self, chunk: &Chunk) -> bool {
        chunk.currents().any(|cs| self.standing(cs).answers() && !self.is_marked(chunk, cs))
    }

    /// True when too few shards of a group are intact, also with the servers that may return.
    pub(crate) fn is_group_lost(&self, id: GroupId) -> bool {
        let is_left = |chunk: &Chunk| !self.is_given_up(chunk) && chunk.currents().any(|cs| !self.is_marked(chunk, cs));
        self.load_group(id).is_some_and(|it| it.shards().iter().filter(|it| is_left(&it.chunk)).count() < it.needed())
    }

    /// True for a shard that is not expected to become intact by itself.
    fn is_beyond_waiting(&self, chunk: &Chunk) -> bool {
        chunk.currents().all(|cs| self.standing(cs) == Standing::Gone || self.is_marked(chunk, cs))
    }

    /// All servers that share a failure domain with one of `taken`.
    pub(super) fn neighbors(&self, sealed: &Sealed, taken: impl Iterator<Item = CsId>) -> Vec<CsId> {
        let (slots, level) = (self.slots(), sealed.info.form.domain as usize);
        let taken = taken.filter(|cs| self.servers.get(cs).is_some_and(|server| !server.dropped));
        let domains: Vec<u32> = taken.filter_map(|cs| placement::domain_of(slots, cs, level)).collect();
        slots.iter().filter(|slot| domains.contains(&slot.domains[level])).map(|slot| slot.cs).collect()
    }

    /// The servers that must not get the shard at `position`.
    pub(super) fn barred_in(&self, group: &LoadedGroup, position: u8) -> Vec<CsId> {
        let others = group.members.iter().filter(|member| member.position != position);
        let others = others.filter(|_| !planted!("shard_ignores_its_siblings"));
        self.neighbors(&group.sealed, others.flat_map(|member| occupied(&member.chunk)))
    }

    /// The servers that must not get a replica of a chunk, because it is a shard. Every placement asks this.
    pub(crate) fn barred_for(&self, chunk: &Chunk) -> Vec<CsId> {
        self.group_around(chunk).map_or(Vec::new(), |(group, position)| self.barred_in(&group, position))
    }

    /// The positions that need a new shard: it is missing, lost or damaged, or its server was moved into the failure
    /// domain of an earlier one.
    pub(super) fn bad_positions(&self, group: &LoadedGroup) -> Vec<u8> {
        let (mut good, mut domains) = (Vec::new(), Vec::new());
        let level = group.sealed.info.form.domain as usize;
        for shard in group.shards().iter().filter(|shard| !self.is_beyond_waiting(&shard.chunk)) {
            let own: Vec<_> = shard.chunk.currents().map(|cs| placement::domain_of(self.slots(), cs, level)).collect();
            if !own.iter().any(|domain| domains.contains(domain)) {
                good.push(shard.position);
                domains.extend(own);
            }
        }
        (0..group.record.shards.len() as u8).filter(|position| !good.contains(position)).collect()
    }

    pub(super) fn health_of(&self, group: &LoadedGroup) -> GroupHealth {
        let chunks = || group.shards().iter().map(|shard| &shard.chunk);
        if chunks().filter(|chunk| self.is_reachable(chunk)).count() < group.needed() {
            GroupHealth::Unreadable
        } else if chunks().all(|chunk| self.is_intact(chunk)) && self.bad_positions(group).is_empty() {
            GroupHealth::Healthy
        } else {
            GroupHealth::Degraded
        }
    }

    /// The state of a chunk that has the state `alone` by its own replicas. A shard is offline only when its data
    /// cannot be decoded. Shards that are missing altogether show in the state of the others.
    pub(crate) fn state_in_group(&self, chunk: &Chunk, alone: ChunkState) -> ChunkState {
        let Some((group, position)) = self.group_around(chunk) else { return alone };
        let others = group.shards().iter().filter(|shard| shard.position != position);
        let can_decode = others.filter(|shard| self.is_reachable(&shard.chunk)).count() >= group.needed();
        match alone {
            _ if group.shards().len() < group.needed() => ChunkState::Offline,
            ChunkState::Offline if !can_decode => ChunkState::Offline,
            _ if self.is_beyond_waiting(chunk) || group.record.shards.contains(&None) => ChunkState::Degraded,
            ChunkState::Offline => ChunkState::Standby,
            _ => alone,
        }
    }

    /// True for a shard that M intact shards on other servers than `cs` can replace.
    pub(crate) fn is_decodable_without(&self, chunk: &Chunk, cs: CsId) -> bool {
        self.group_around(chunk).is_some_and(|(group, position)| {
            let is_source = |chunk: &Chunk| {
                chunk.currents().any(|at| at != cs && self.standing(at).answers() && !self.is_marked(chunk, at))
            };
            let others = group.shards().iter().filter(|shard| shard.position != position);
            others.filter(|shard| is_source(&shard.chunk)).count() >= group.needed()
        })
    }

    /// Evaluates a group and its shards again, after one of them or its server has changed.
    pub(crate) fn refresh_group(&mut self, id: GroupId) {
        let Some(group) = self.load_group(id) else { return };
        let health = self.health_of(&group);
        if health != group.record.health {
            self.set_group(id, Some(&StripeGroup { health, ..group.record.clone() }));
        }
        for Member { volume, chunk, .. } in &group.members {
            if health != GroupHealth::Healthy {
                self.forget_surveys(chunk);
            }
            if self.evaluate(chunk).0 != chunk.state {
                // That change calls this function again, which goes on with the other shards.
                return self.change_chunk(*volume, group.sealed.shard_index(), chunk, &mut chunk.clone());
            }
        }
    }

    /// Takes a shard out of its group if it exists only on a server that was removed, so that the server can get a new
    /// disk: there may be no other place for the replacement. Returns whether it did.
    pub(crate) fn forget_removed_shard(&mut self, volume: VolumeId, chunk: &Chunk) -> bool {
        let is_removed = occupied(chunk).all(|cs| self.servers.get(&cs).is_none_or(|server| server.dropped));
        let Some(id) = self.group_of(volume, chunk).filter(|_| is_removed) else { return false };
        let mut group = self.group(id).expect("a shard has its group");
        group.shards.iter_mut().filter(|shard| **shard == Some(volume)).for_each(|shard| *shard = None);
        group.spares.retain(|(_, spare)| *spare != volume);
        self.set_group(id, Some(&group));
        self.discard(volume);
        self.refresh_group(id);
        true
    }
}
