//! The repair queue: one list per priority, ordered by the time at which each chunk is due.
//!
//! A chunk that cannot be repaired yet, because space is short or all servers are busy, is retried repeatedly. Tens of
//! thousands of such chunks could starve all other work. So each priority has its own share of a tick's budget, and the
//! retry delay grows with the number of waiting chunks.

use crate::handlers::RedundancyHandler;
use crate::nodes::fleet::Fleet;
use crate::redundancy::repair::{PRIORITY_DEGRADED, PRIORITY_MOVE, PRIORITY_TIDY, PRIORITY_URGENT, RETRY_NO_TARGET};
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{background, placement, repair};
use crate::storage::keys;
use crate::storage::record::{Server, Standing};
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{ChunkId, CsId, Duration, Instant, VolumeId, saturating_nanos};
use cairn_wire::mds::{PRIORITY_BLOCKED, ReplicaRole};
use std::cell::Cell;

/// The part of a tick's budget that is reserved for each lower priority.
fn reserved_budget(budget: usize) -> usize {
    budget.div_ceil(16)
}

/// Chunks of one priority that a tick plans while no server can start another rebuild.
const SATURATED_PLANS_MAX: usize = 16;
/// Chunks of one priority that are searched for a server's next resync.
const RESYNC_SCAN_MAX: usize = 32;
/// Chunks of one priority that an idle tick plans before they are due.
const EARLY_PLANS_MAX: usize = 256;
/// Chunks of one priority that are searched for one that no server can take.
const STUCK_SCAN_MAX: usize = 16;
/// The limit on the retries of all waiting chunks together.
const RETRIES_PER_SECOND: u64 = 1000;

/// Added to a time to make it the exclusive end of a range.
const NANOSECOND: Duration = Duration::from_nanos(1);
const NEVER: Instant = Instant(u64::MAX);

/// A position in the list of one priority: due time, volume and index.
type Position = (Instant, u64, u64);

/// For each priority, a position before which its list is empty. Scans start there, to avoid the tombstones in the
/// memtable. This is a local cache and does not affect results.
#[derive(Debug, Default)]
pub(crate) struct QueueHeads([Cell<Position>; PRIORITY_TIDY as usize + 1]);

impl QueueHeads {
    /// Notes that a chunk was queued at `position`.
    pub fn joined(&self, priority: u8, position: Position) {
        let head = &self.0[usize::from(priority)];
        head.set(position.min(head.get()));
    }
}

impl RedundancyHandler<'_> {
    /// Examines up to `budget` chunks that are due.
    pub(crate) fn run_queue(&mut self, mut budget: usize) {
        if !is_queue_due(self.tx, &self.upkeep) {
            return self.plan_early();
        }
        let share = reserved_budget(budget);
        for priority in PRIORITY_BLOCKED..=PRIORITY_TIDY {
            let reserved = share * usize::from(PRIORITY_TIDY - priority);
            let due = due_chunks(
                self.tx,
                &self.upkeep,
                priority,
                self.tx.globals.clock_ns + NANOSECOND,
                budget.saturating_sub(reserved),
            );
            for (planned, (volume, index)) in due.into_iter().enumerate() {
                // While all servers are at their rebuild limit, the rest of the list keeps its position for the next
                // free one. Deleting stale replicas is not limited.
                if planned >= SATURATED_PLANS_MAX
                    && priority != PRIORITY_TIDY
                    && !background::can_start_rebuild(self.tx, self.fleet, priority)
                {
                    break;
                }
                self.plan(volume, index);
                budget -= 1;
            }
        }
    }

    /// As [`RedundancyHandler::run_queue`], only for the chunks for which writes wait.
    pub(crate) fn run_blocked(&mut self, budget: usize) {
        for (volume, index) in
            due_chunks(self.tx, &self.upkeep, PRIORITY_BLOCKED, self.tx.globals.clock_ns + NANOSECOND, budget)
        {
            self.plan(volume, index);
        }
    }

    /// Uses an idle tick for the chunks that were delayed only because the backlog was long.
    fn plan_early(&mut self) {
        for priority in PRIORITY_BLOCKED..=PRIORITY_MOVE {
            if !background::can_start_rebuild(self.tx, self.fleet, priority) {
                return;
            }
            for (volume, index) in long_waiting(self.tx, priority) {
                self.plan(volume, index);
            }
        }
    }

    /// Starts the next resync on a server that has finished one, before it is due. A server that was down may have
    /// thousands, and most are quick.
    pub(crate) fn next_for(&mut self, cs: CsId) {
        // A degraded chunk has no stale replica, or it would be urgent.
        for priority in [PRIORITY_BLOCKED, PRIORITY_URGENT, PRIORITY_MOVE] {
            for (volume, index) in due_chunks(self.tx, &self.upkeep, priority, NEVER, RESYNC_SCAN_MAX) {
                let chunk = chunks::chunk(self.tx, volume, index).expect("the queue names chunks that exist");
                if chunk.has_stale(cs) && chunk.replicas.iter().all(|replica| replica.role == ReplicaRole::Current) {
                    return self.plan(volume, index);
                }
            }
        }
    }
}

/// The first `limit` chunks of a priority that are due before `until`.
fn due_chunks(tx: &Tx, upkeep: &Upkeep, priority: u8, until: Instant, limit: usize) -> Vec<(VolumeId, u64)> {
    let head = &upkeep.queue_heads.0[usize::from(priority)];
    let (due, volume, index) = head.get();
    let from = keys::queue(priority, due, VolumeId(volume), index);
    let rows = tx.kv().scan(&from, &keys::queue(priority, until, VolumeId(0), 0), limit);
    let position = |key: &[u8]| (Instant(keys::number(key, 2)), keys::number(key, 10), keys::number(key, 18));
    match rows.first() {
        Some((first, _)) => head.set(position(first)),
        None if limit > 0 => head.set(head.get().max((until, 0, 0))),
        None => {}
    }
    rows.iter().map(|(key, _)| position(key)).map(|(_, volume, index)| (VolumeId(volume), index)).collect()
}

/// True when a chunk is to be examined now.
pub(crate) fn is_queue_due(tx: &Tx, upkeep: &Upkeep) -> bool {
    let until = tx.globals.clock_ns + NANOSECOND;
    (PRIORITY_BLOCKED..=PRIORITY_TIDY).any(|priority| !due_chunks(tx, upkeep, priority, until, 1).is_empty())
}

/// The first chunks of a priority that are due later than [`RETRY_NO_TARGET`] from now.
fn long_waiting(tx: &Tx, priority: u8) -> Vec<(VolumeId, u64)> {
    let usual_end = tx.globals.clock_ns + RETRY_NO_TARGET + NANOSECOND;
    let [from, to] = [usual_end, NEVER].map(|due| keys::queue(priority, due, VolumeId(0), 0));
    let waiting = tx.kv().scan(&from, &to, EARLY_PLANS_MAX);
    waiting.iter().map(|(key, _)| (VolumeId(keys::number(key, 10)), keys::number(key, 18))).collect()
}

/// Why degraded chunks are not repaired, if only an operator can change that. It samples the first chunks of each
/// priority.
pub(crate) fn stuck(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep) -> Option<String> {
    let counts = &tx.globals.counts;
    if counts.blocked + counts.urgent + counts.degraded == 0 {
        return None;
    }
    if let Some(brake) = &tx.globals.brake {
        return Some(format!("automatic repair is suspended: {brake}"));
    }
    // An inactive server may be the missing target, and may return.
    let is_silent = |server: &Server| matches!(server.standing(), Standing::Silent | Standing::SilentLeaving);
    if fleet.servers.values().any(is_silent) {
        return None;
    }
    (PRIORITY_BLOCKED..=PRIORITY_DEGRADED).find_map(|priority| {
        let waiting = due_chunks(tx, upkeep, priority, NEVER, STUCK_SCAN_MAX);
        waiting.into_iter().find_map(|(volume, index)| repair::why_no_rebuild(tx, fleet, upkeep, volume, index))
    })
}

/// The extra retry delay of a chunk, which grows with the backlog. It is random, so that chunks that were planned
/// together do not come due together.
pub(crate) fn backlog_delay(tx: &Tx, priority: u8, chunk: ChunkId) -> Duration {
    let counts = tx.globals.counts;
    let waiting = match priority {
        PRIORITY_BLOCKED => counts.blocked,
        PRIORITY_URGENT => counts.blocked + counts.urgent,
        _ => counts.blocked + counts.urgent + counts.degraded,
    };
    let mean = Duration::from_secs(waiting / RETRIES_PER_SECOND);
    let random = placement::scramble(chunk.0 ^ tx.globals.clock_ns.0);
    Duration::from_nanos(random % (2 * saturating_nanos(mean) + 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemKv;
    use crate::state::Meta;
    use crate::storage::kv::{BaseKv, Kv, Pairs};
    use std::cell::RefCell;

    #[test]
    fn the_more_chunks_wait_the_later_each_is_looked_at_again() {
        let mut meta = Meta::open(MemKv::new());
        let mean = |meta: &Meta, priority| {
            (0..1000).map(|chunk| super::backlog_delay(&meta.tx, priority, ChunkId(chunk))).sum::<Duration>().as_secs()
                / 1000
        };
        meta.tx.globals.counts.blocked = 900;
        assert_eq!(mean(&meta, PRIORITY_BLOCKED), 0);
        meta.tx.globals.counts.urgent = 50_000;
        assert_eq!(mean(&meta, PRIORITY_BLOCKED), 0, "those that are worse off do not wait for the others");
        assert!((45..55).contains(&mean(&meta, PRIORITY_URGENT)));
        assert!((45..55).contains(&mean(&meta, PRIORITY_TIDY)));
    }

    #[test]
    fn only_those_that_wait_longer_than_usual_are_looked_at_early() {
        let mut meta = Meta::open(MemKv::new());
        meta.tx.globals.clock_ns = Instant(0) + Duration::from_secs(100);
        for (index, due_s) in [90, 130, 131, 1900].into_iter().enumerate() {
            meta.tx.kv_mut().put(
                &keys::queue(PRIORITY_URGENT, Instant(0) + Duration::from_secs(due_s), VolumeId(1), index as u64),
                Vec::new(),
            );
        }
        assert_eq!(super::long_waiting(&meta.tx, PRIORITY_URGENT), [(VolumeId(1), 2), (VolumeId(1), 3)]);
        assert_eq!(super::long_waiting(&meta.tx, PRIORITY_BLOCKED), []);
    }

    /// A store that remembers where it was last read from.
    #[derive(Default)]
    struct Watched {
        kv: MemKv,
        from: RefCell<Vec<u8>>,
    }

    impl BaseKv for Watched {
        fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
            self.kv.get(key)
        }

        fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Pairs {
            *self.from.borrow_mut() = from.to_vec();
            self.kv.scan(from, to, limit)
        }
    }

    impl Kv for Watched {
        fn put(&mut self, key: &[u8], value: Vec<u8>) {
            self.kv.put(key, value);
        }

        fn delete(&mut self, key: &[u8]) {
            self.kv.delete(key);
        }
    }

    #[test]
    fn what_has_left_a_line_is_not_passed_over_again() {
        let mut kv = Watched::default();
        let key = |index| keys::queue(PRIORITY_URGENT, Instant(7), VolumeId(1), index);
        (0..100).for_each(|index| kv.put(&key(index), Vec::new()));
        let mut meta = Meta::open(kv);
        let due_chunks = |meta: &Meta| super::due_chunks(&meta.tx, &meta.upkeep, PRIORITY_URGENT, Instant(8), 2);
        assert_eq!(due_chunks(&meta), [(VolumeId(1), 0), (VolumeId(1), 1)]);
        (0..50).for_each(|index| meta.tx.kv_mut().delete(&key(index)));
        for _ in 0..2 {
            assert_eq!(due_chunks(&meta), [(VolumeId(1), 50), (VolumeId(1), 51)]);
        }
        assert_eq!(*meta.kv_as::<Watched>().from.borrow(), key(50));
        // A chunk that is queued before the head is found too.
        meta.tx.kv_mut().put(&keys::queue(PRIORITY_URGENT, Instant(6), VolumeId(9), 3), Vec::new());
        meta.upkeep.queue_heads.joined(PRIORITY_URGENT, (Instant(6), 9, 3));
        assert_eq!(due_chunks(&meta), [(VolumeId(9), 3), (VolumeId(1), 50)]);
        assert_eq!(super::due_chunks(&meta.tx, &meta.upkeep, PRIORITY_BLOCKED, Instant(8), 2), []);
    }
}
