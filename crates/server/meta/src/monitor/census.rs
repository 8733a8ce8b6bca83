//! Counts the chunks by state at once when servers come or go, while the sweeps over their records take minutes.
//!
//! The state of a chunk follows from its redundancy and from the servers of its current replicas. Each metadata server
//! keeps just that in memory, about two bytes for each replica after the second, and collects it in steps after it has
//! opened a large state. The census is not replicated, so only `stat` may use it.

use crate::damage::witness;
use crate::nodes::fleet::Fleet;
use crate::redundancy::repair::{self, state_of};
use crate::redundancy::upkeep::Upkeep;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::record::{Chunk, ChunkState, Standing};
use crate::stripes::GroupId;
use crate::stripes::census::{self as groups, Correction, GroupCensus};
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_stdx::limit;
use cairn_types::{ChunkId, CsId, VolumeId};
use cairn_wire::mds::ChunkCounts;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// Records that are read in one step. With fewer chunks than that, sweeps end at once and no census is kept.
pub(crate) fn step_records() -> usize {
    limit!(8192, 3)
}

/// Damaged replicas are examined one by one. With more than this many, the counts wait for the sweeps.
const DAMAGED_MAX: usize = 4096;
/// What a replica adds to the weight of its chunk, if its server is active or inactive.
pub(crate) const ONLINE: u32 = 1;
pub(crate) const SILENT: u32 = 1 << 16;

/// Chunk counts, indexed by [`ChunkState`].
pub(crate) type Tally = [u64; 7];

/// The key under which similar chunks are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    /// The first two servers. Zero stands for none.
    first: [u16; 2],
    current: u8,
    normal: u8,
    minimum: u8,
    has_stale: bool,
}

impl Class {
    /// The class of a chunk and its remaining servers. None if a server id does not fit into 16 bits.
    fn of(chunk: &Chunk) -> Option<(Self, Vec<u16>)> {
        let mut servers: Vec<u16> = chunk.currents().map(|cs| u16::try_from(cs.0).ok()).collect::<Option<_>>()?;
        servers.sort_unstable();
        let class = Self {
            first: [0, 1].map(|at| servers.get(at).copied().unwrap_or(0)),
            current: u8::try_from(servers.len()).ok()?,
            normal: chunk.replicas_normal,
            minimum: chunk.minimum,
            has_stale: chunk.stale.iter().any(|stale| !stale.deleting),
        };
        Some((class, servers.into_iter().skip(2).collect()))
    }

    fn state(self, rest: &[u16], weights: &[u32]) -> ChunkState {
        let weight: u32 = self.first.iter().chain(rest).filter_map(|cs| weights.get(usize::from(*cs))).sum();
        let [online, silent] = [weight % SILENT, weight / SILENT].map(|count| count as usize);
        let wanted = [self.normal, self.minimum].map(usize::from);
        state_of([self.current.into(), online, silent], wanted, false, self.has_stale)
    }
}

#[derive(Debug, Default)]
struct Members {
    count: u64,
    /// The servers after the first two, concatenated for all chunks of the class.
    rests: Vec<u16>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Progress {
    /// The chunks before this place are counted.
    Before(VolumeId, u64),
    /// All chunks are counted, and the stripe groups before this one.
    BeforeGroup(GroupId),
    #[default]
    NotBegun,
    Complete,
    GivenUp,
}

#[derive(Debug, Default)]
pub(crate) struct Census {
    progress: Progress,
    classes: BTreeMap<Class, Members>,
    /// Chunks with one replica count as their records say, and `groups` corrects that for the shards among them.
    singles: Tally,
    singles_on: BTreeMap<CsId, u64>,
    pub groups: GroupCensus,
    /// The weights of the servers at the last count, by id, and its result since.
    counted: RefCell<Option<(Vec<u32>, Tally)>>,
}

impl Census {
    /// The record of a chunk was replaced.
    pub fn replaced(&mut self, place: (VolumeId, u64), old: Option<&Chunk>, new: Option<&Chunk>) {
        let is_counted = match self.progress {
            Progress::Before(volume, index) => place < (volume, index),
            progress => matches!(progress, Progress::BeforeGroup(_) | Progress::Complete),
        };
        if is_counted {
            if let Some(old) = old {
                self.tally(old, -1);
            }
            if let Some(new) = new {
                self.tally(new, 1);
            }
        }
    }

    /// The record of a stripe group, or of one of its shards, was replaced.
    pub fn group_changed(&mut self, id: GroupId) {
        if matches!(self.progress, Progress::BeforeGroup(_) | Progress::Complete) {
            self.groups.forget(id);
        }
    }

    fn tally(&mut self, chunk: &Chunk, sign: i64) {
        let add = |count: &mut u64| *count = count.saturating_add_signed(sign);
        if chunk.replicas_normal == 1 {
            add(&mut self.singles[chunk.state as usize]);
            return chunk.servers().for_each(|cs| add(self.singles_on.entry(cs).or_default()));
        }
        let Some((class, rest)) = Class::of(chunk) else {
            *self = Self { progress: Progress::GivenUp, ..Self::default() };
            return;
        };
        if let Some((weights, tally)) = self.counted.get_mut() {
            add(&mut tally[class.state(&rest, weights) as usize]);
        }
        let members = self.classes.entry(class).or_default();
        add(&mut members.count);
        if sign > 0 {
            members.rests.extend(rest);
        } else if members.count == 0 {
            self.classes.remove(&class);
        } else if !rest.is_empty()
            && let Some(at) = members.rests.chunks_exact(rest.len()).rposition(|other| *other == rest)
        {
            let last = members.rests.len() - rest.len();
            members.rests.copy_within(last.., at * rest.len());
            members.rests.truncate(last);
        }
    }

    /// The chunks with several replicas.
    fn count(&self, weights: &[u32]) -> Tally {
        let mut counted = self.counted.borrow_mut();
        if let Some((_, tally)) = counted.as_ref().filter(|(known, _)| known == weights) {
            return *tally;
        }
        let mut tally = Tally::default();
        for (class, members) in &self.classes {
            match usize::from(class.current).saturating_sub(2) {
                0 => tally[class.state(&[], weights) as usize] += members.count,
                width => {
                    members.rests.chunks_exact(width).for_each(|rest| tally[class.state(rest, weights) as usize] += 1)
                }
            }
        }
        *counted = Some((weights.to_vec(), tally));
        tally
    }
}

impl Meta {
    /// Reads the next records into the census. True while there are more.
    pub fn collect_census(&mut self) -> bool {
        let (volume, index) = match self.upkeep.census.progress {
            Progress::NotBegun if self.tx.globals.counts.total > step_records() as u64 => (VolumeId(0), 0),
            Progress::Before(volume, index) => (volume, index),
            Progress::BeforeGroup(from) => {
                self.upkeep.census.progress = groups::list_from(&mut self.tx, &mut self.upkeep, from)
                    .map_or(Progress::Complete, Progress::BeforeGroup);
                return groups::read_changed(&mut self.tx, &self.fleet, &mut self.upkeep)
                    || self.upkeep.census.progress != Progress::Complete;
            }
            Progress::Complete => return groups::read_changed(&mut self.tx, &self.fleet, &mut self.upkeep),
            _ => return false,
        };
        let mut page = self.tx.kv().scan(&keys::chunk(volume, index), &[keys::CHUNK + 1], step_records() + 1);
        self.upkeep.census.progress = match (page.len() > step_records()).then(|| page.pop()).flatten() {
            Some((next, _)) => Progress::Before(VolumeId(keys::number(&next, 1)), keys::number(&next, 9)),
            None if self.stripe_counts().groups > 0 => Progress::BeforeGroup((VolumeId(0), 0)),
            None => Progress::Complete,
        };
        page.iter().for_each(|(_, value)| self.upkeep.census.tally(&decode_record(value), 1));
        self.upkeep.census.progress != Progress::Complete
    }
}

/// The chunk counts by state, and whether they are exact. They may not be while a sweep is running.
pub(crate) fn counts(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep) -> (ChunkCounts, bool) {
    let census = &upkeep.census;
    let recorded = tx.globals.counts;
    let swept = swept(tx);
    if swept.is_empty() || !can_tell(tx, upkeep) {
        return (recorded, swept.is_empty());
    }
    let weights = weights(fleet);
    let (correction, shards) = groups::correction(tx, fleet, upkeep, &weights, &swept).unzip();
    let mut singles = census.singles;
    correction.unwrap_or_default().apply(&mut singles);
    let mut tally = census.count(&weights);
    let mut last = ChunkId(0);
    for (id, cs) in upkeep.damaged.iter().copied().filter(|(id, _)| std::mem::replace(&mut last, *id) != *id) {
        let chunk = chunks::place(tx, cs, id).and_then(|(volume, index)| chunks::chunk(tx, volume, index));
        if let Some((chunk, (class, rest))) =
            chunk.as_ref().filter(|chunk| chunk.replicas_normal > 1).and_then(|chunk| Some((chunk, Class::of(chunk)?)))
        {
            let counted = &mut tally[class.state(&rest, &weights) as usize];
            *counted = counted.saturating_sub(1);
            tally[repair::evaluate(tx, fleet, upkeep, chunk).0 as usize] += 1;
        }
    }
    let of = |state: ChunkState| tally[state as usize] + singles[state as usize];
    let counts = ChunkCounts {
        offline: of(ChunkState::Offline),
        blocked: of(ChunkState::Blocked),
        urgent: of(ChunkState::Urgent),
        degraded: of(ChunkState::Degraded),
        standby: of(ChunkState::Standby),
        overcommitted: of(ChunkState::Overcommitted),
        healthy: of(ChunkState::Healthy),
        pending: recorded.pending.min(of(ChunkState::Blocked)),
        ..recorded
    };
    let swept_singles: u64 = swept.iter().filter_map(|cs| census.singles_on.get(cs)).sum();
    (counts, swept_singles == shards.unwrap_or(0))
}

/// What the sweeps will change in the records of stripe groups, as far as that is known.
pub(crate) fn group_correction(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep) -> Correction {
    let swept = swept(tx);
    let known = (!swept.is_empty() && can_tell(tx, upkeep))
        .then(|| groups::correction(tx, fleet, upkeep, &weights(fleet), &swept));
    known.flatten().map(|(correction, _)| correction).unwrap_or_default()
}

fn can_tell(tx: &Tx, upkeep: &Upkeep) -> bool {
    upkeep.census.progress == Progress::Complete
        && upkeep.damaged.len() <= DAMAGED_MAX
        && !witness::is_any_unsure(tx, upkeep)
}

/// The servers whose chunks are being swept.
fn swept(tx: &Tx) -> Vec<CsId> {
    let sweeps = tx.kv().scan_table(keys::SWEEP, usize::MAX);
    sweeps.iter().map(|(key, _)| CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")))).collect()
}

fn weights(fleet: &Fleet) -> Vec<u32> {
    let mut weights = Vec::new();
    for (cs, server) in fleet.servers.range(..=CsId(u16::MAX.into())) {
        weights.resize(cs.0 as usize, 0);
        weights.push(match server.standing() {
            Standing::Good | Standing::Leaving => ONLINE,
            Standing::Silent | Standing::SilentLeaving => SILENT,
            Standing::Gone => 0,
        });
    }
    weights
}
