//! The part of the [census](crate::monitor::census) that covers shards, whose state depends on their whole group.
//!
//! It has three bytes for each shard of a *plain* group: one with all its shards, undamaged, each on one server in a
//! failure domain of its own. Other groups are only listed, and are read when they are counted.

use super::health::{LoadedGroup, Member};
use super::{GroupId, group_id, group_key};
use crate::monitor::census::{ONLINE, SILENT, Tally, step_records};
use crate::nodes::fleet::Fleet;
use crate::nodes::servers;
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{damaged, placement, repair};
use crate::storage::keys;
use crate::storage::record::ChunkState;
use crate::storage::versioned::GroupHealth;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{CsId, VolumeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// With more groups that are not plain, the counts wait for the sweeps.
const LISTED_MAX: usize = 4096;
/// Groups with a higher number are listed, since rows are indexed by it.
const NUMBER_MAX: u64 = 1 << 24;

/// What the records of groups and shards will change by, once the sweeps have reached them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Correction {
    /// Differences, indexed by [`ChunkState`].
    chunks: [i64; 7],
    /// Differences, indexed by [`GroupHealth`].
    groups: [i64; 3],
}

impl Correction {
    /// Corrects counts of chunks that were taken from the records.
    pub fn apply(&self, tally: &mut Tally) {
        tally.iter_mut().zip(self.chunks).for_each(|(count, by)| *count = count.saturating_add_signed(by));
    }

    /// Corrects a count of the groups of some health.
    pub(super) fn groups(&self, health: GroupHealth, recorded: u64) -> u64 {
        recorded.saturating_add_signed(self.groups[health as usize])
    }

    fn shard(&mut self, recorded: ChunkState, actual: ChunkState, sign: i64) {
        self.chunks[recorded as usize] -= sign;
        self.chunks[actual as usize] += sign;
    }

    fn group(&mut self, recorded: GroupHealth, actual: GroupHealth, sign: i64) {
        self.groups[recorded as usize] -= sign;
        self.groups[actual as usize] += sign;
    }
}

/// The plain groups of one sealed layer, a row for each number.
#[derive(Debug)]
struct Rows {
    width: usize,
    needed: usize,
    used: usize,
    /// As recorded. None for a row that is not in use.
    health: Vec<Option<GroupHealth>>,
    servers: Vec<u16>,
    /// The recorded state of each shard.
    states: Vec<ChunkState>,
}

impl Rows {
    fn servers(&self, row: usize) -> &[u16] {
        &self.servers[row * self.width..][..self.width]
    }

    fn correct(&self, row: usize, weights: &[u32], correction: &mut Correction, sign: i64) {
        let Some(health) = self.health[row] else { return };
        let weight = |cs: &u16| weights.get(usize::from(*cs)).copied().unwrap_or(0);
        let reachable = self.servers(row).iter().filter(|cs| weight(cs) == ONLINE).count();
        for (cs, recorded) in self.servers(row).iter().zip(&self.states[row * self.width..]) {
            let actual = match weight(cs) {
                ONLINE => ChunkState::Healthy,
                _ if reachable < self.needed => ChunkState::Offline,
                SILENT => ChunkState::Standby,
                _ => ChunkState::Degraded,
            };
            correction.shard(*recorded, actual, sign);
        }
        let actual = match reachable {
            all if all == self.width => GroupHealth::Healthy,
            enough if enough >= self.needed => GroupHealth::Degraded,
            _ => GroupHealth::Unreadable,
        };
        correction.group(health, actual, sign);
    }
}

#[derive(Debug, Default)]
pub(crate) struct GroupCensus {
    layers: BTreeMap<VolumeId, Rows>,
    /// The shards in rows, by server.
    shards_on: BTreeMap<CsId, u64>,
    /// The groups without a row.
    listed: BTreeSet<GroupId>,
    /// Those of them that have changed since they were last read.
    changed: BTreeSet<GroupId>,
    /// The weights of the servers at the last count, and the correction of all rows since.
    counted: RefCell<Option<(Vec<u32>, Correction)>>,
}

impl GroupCensus {
    /// The record of a group or of one of its shards is being changed.
    pub fn forget(&mut self, id: GroupId) {
        self.listed.insert(id);
        self.changed.insert(id);
        let Some(row) = self.row(id) else { return };
        self.tally(id.0, row, -1);
        let rows = self.layers.get_mut(&id.0).expect("it has the row");
        rows.health[row] = None;
        rows.used -= 1;
        if rows.used == 0 {
            self.layers.remove(&id.0);
        }
    }

    fn row(&self, id: GroupId) -> Option<usize> {
        let (data, number) = id;
        let row = usize::try_from(number).ok()?;
        self.layers.get(&data)?.health.get(row)?.map(|_| row)
    }

    fn insert(&mut self, id: GroupId, group: &LoadedGroup, servers: &[u16]) {
        let (data, number) = id;
        let row = number as usize;
        let width = servers.len();
        let needed = group.needed();
        let empty = || Rows { width, needed, used: 0, health: Vec::new(), servers: Vec::new(), states: Vec::new() };
        let rows = self.layers.entry(data).or_insert_with(empty);
        if rows.health.len() <= row {
            rows.health.resize(row + 1, None);
            rows.servers.resize((row + 1) * width, 0);
            rows.states.resize((row + 1) * width, ChunkState::Healthy);
        }
        rows.health[row] = Some(group.record.health);
        rows.used += 1;
        for ((at, cs), shard) in (row * width..).zip(servers).zip(&group.members) {
            rows.servers[at] = *cs;
            rows.states[at] = shard.chunk.state;
        }
        self.tally(data, row, 1);
    }

    fn tally(&mut self, data: VolumeId, row: usize, sign: i64) {
        let rows = &self.layers[&data];
        for cs in rows.servers(row) {
            let count = self.shards_on.entry(CsId((*cs).into())).or_default();
            *count = count.saturating_add_signed(sign);
        }
        if let Some((weights, correction)) = self.counted.get_mut() {
            rows.correct(row, weights, correction, sign);
        }
    }

    fn correct_rows(&self, weights: &[u32]) -> Correction {
        let mut counted = self.counted.borrow_mut();
        if let Some((_, correction)) = counted.as_ref().filter(|(known, _)| known == weights) {
            return *correction;
        }
        let mut correction = Correction::default();
        for rows in self.layers.values() {
            (0..rows.health.len()).for_each(|row| rows.correct(row, weights, &mut correction, 1));
        }
        *counted = Some((weights.to_vec(), correction));
        correction
    }
}

/// Lists a step of groups, beginning at `from`, to be read by [`read_changed`]. Returns the next group.
pub(crate) fn list_from(tx: &mut Tx, upkeep: &mut Upkeep, from: GroupId) -> Option<GroupId> {
    let mut page = tx.kv().scan(&group_key(keys::GROUP, from), &[keys::GROUP + 1], step_groups() + 1);
    let next = (page.len() > step_groups()).then(|| page.pop()).flatten();
    page.iter().for_each(|(key, _)| upkeep.census.groups.forget(group_id(key)));
    next.map(|(key, _)| group_id(&key))
}

/// Reads a step of the groups that have changed. True while there are more.
pub(crate) fn read_changed(tx: &mut Tx, fleet: &Fleet, upkeep: &mut Upkeep) -> bool {
    for _ in 0..step_groups() {
        let Some(id) = upkeep.census.groups.changed.pop_first() else { break };
        if let Some(group) = super::health::load_group(tx, id) {
            let Some(servers) = plain_servers(tx, fleet, upkeep, &group).filter(|_| id.1 < NUMBER_MAX) else {
                continue;
            };
            upkeep.census.groups.insert(id, &group, &servers);
        }
        upkeep.census.groups.listed.remove(&id);
    }
    !upkeep.census.groups.changed.is_empty()
}

/// The correction for servers of these weights, and how many shards on the `swept` ones it covers.
pub(crate) fn correction(
    tx: &Tx,
    fleet: &Fleet,
    upkeep: &Upkeep,
    weights: &[u32],
    swept: &[CsId],
) -> Option<(Correction, u64)> {
    let census = &upkeep.census.groups;
    let group_of = |(id, cs): &(_, CsId)| {
        let (volume, index) = chunks::place(tx, *cs, *id)?;
        super::health::group_of(tx, volume, &chunks::chunk(tx, volume, index)?)
    };
    // Damage to a shard that was not healthy anyway changes no record, so its group may still have a row.
    if census.listed.len() > LISTED_MAX || upkeep.damaged.iter().filter_map(group_of).any(|id| census.row(id).is_some())
    {
        return None;
    }
    let mut correction = census.correct_rows(weights);
    let mut covered: u64 = swept.iter().filter_map(|cs| census.shards_on.get(cs)).sum();
    for group in census.listed.iter().filter_map(|id| super::health::load_group(tx, *id)) {
        correction.group(group.record.health, super::health::health_of(tx, fleet, upkeep, &group), 1);
        for Member { chunk, .. } in &group.members {
            correction.shard(chunk.state, repair::evaluate(tx, fleet, upkeep, chunk).0, 1);
            covered += chunk.servers().filter(|cs| swept.contains(cs)).count() as u64;
        }
    }
    Some((correction, covered))
}

/// A group takes about as long to read as four chunks. A step keeps up with a sweep.
fn step_groups() -> usize {
    step_records().div_ceil(4)
}

/// The server of each shard, if the group is plain.
fn plain_servers(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, group: &LoadedGroup) -> Option<Vec<u16>> {
    if !group.record.spares.is_empty() || group.record.shards.contains(&None) {
        return None;
    }
    let mut domains = BTreeSet::new();
    let level = group.sealed.info.form.domain as usize;
    let server = |Member { chunk, .. }: &Member| {
        let [replica] = &chunk.replicas[..] else { return None };
        let is_plain = chunk.stale.is_empty()
            && !damaged::is_marked(upkeep, chunk, replica.cs)
            && domains.insert(placement::domain_of(servers::slots(tx, fleet), replica.cs, level));
        u16::try_from(replica.cs.0).ok().filter(|_| is_plain)
    };
    group.members.iter().map(server).collect()
}
