//! Which writes are deferred, and how many deltas a store keeps.

use super::{CROWDED_DELTAS, DELTA_BYTES};
use crate::chunks::{LeafRef, NOT_CACHED};
use crate::engine::Engine;
use crate::layout::{LEAF_BLOCKS, leaves_of};
use crate::stage::{Change, Mutation};
use crate::tree::COPIES;

/// One record for this many slots lets a merge find about four deltas in a leaf.
const SLOTS_PER_RECORD: u64 = 128;
/// The size of a store never limits it to fewer records.
const RECORDS_MIN: u64 = 256;
/// A store with less free capacity has no deltas.
const FREE_SLOTS_MIN: u64 = 512;
/// Free slots for each record, so that merges keep up while large writes fill the store. A hard disk seeks for each.
const FREE_SLOTS_PER_RECORD: u64 = 16;
const ROTATIONAL_FREE_SLOTS_PER_RECORD: u64 = 1024;
/// A larger write is worth a write of its leaf.
const SMALL_BLOCKS_MAX: u32 = 16;
/// A change counts at least two dirty pages, and may add two pages and four pointer pages to a log.
const LOG_PAGES_PER_DIRTY_PAGE: u64 = 3 * COPIES;

impl Engine {
    /// The bound of [`Deltas::weight`](super::Deltas::weight).
    pub(super) fn delta_limit(&self) -> u64 {
        if self.sweep.is_draining() {
            return 0;
        }
        let by_size = (self.state.slot_count / SLOTS_PER_RECORD).max(RECORDS_MIN);
        let by_memory = self.state.cache.lendable_bytes() / DELTA_BYTES;
        let free = self.capacity().saturating_sub(self.state.occupied() + self.inflight_new + FREE_SLOTS_MIN);
        let per_record =
            if self.options.is_rotational { ROTATIONAL_FREE_SLOTS_PER_RECORD } else { FREE_SLOTS_PER_RECORD };
        let by_space = (free / per_record).max(RECORDS_MIN).min(free / 4);
        self.options.deltas_max.min(by_size).min(by_memory).min(by_space)
    }

    /// True when writes would rarely share a leaf within an interval, but do within a round of the sweep.
    #[inline]
    pub(crate) fn defers_to_cached_leaves(&self) -> bool {
        let leaf_count = self.state.mapped_blocks / u64::from(LEAF_BLOCKS);
        leaf_count > self.options.dirty_leaves_max / 2 && self.state.takes_deltas() && leaf_count <= self.delta_limit()
    }

    /// Makes a mutation a deferred write if it should be one, and then reserves its slots. Its blocks are in its chunk.
    pub(crate) fn try_defer(&mut self, mutation: &mut Mutation) -> bool {
        mutation.is_deferred = self.state.takes_deltas() && self.should_defer(mutation);
        if mutation.is_deferred {
            mutation.leaves = 0..0;
            self.sweep.period_writes += 1;
            self.deferred_blocks += u64::from(mutation.count);
        }
        mutation.is_deferred
    }

    fn should_defer(&self, mutation: &Mutation) -> bool {
        let Change::Write { stamp, .. } = &mutation.change else { return false };
        // A repair should also replace a lost leaf.
        if mutation.copied || stamp.sequence.0 == 0 {
            return false;
        }
        let state = &self.state;
        let owner = state.chunks.get(mutation.chunk).expect("the caller looked it up");
        let range = leaves_of(mutation.first, mutation.count);
        let leaves = &owner.open().leaves[range.start as usize..range.end as usize];
        if leaves.iter().any(|leaf| leaf.slot == 0) {
            return false;
        }
        if leaves.iter().all(|leaf| leaf.cached != NOT_CACHED) {
            let is_dirty = |leaf: &LeafRef| state.cache.get(leaf.cached).is_dirty();
            if mutation.count > SMALL_BLOCKS_MAX || leaves.iter().all(is_dirty) || !self.defers_to_cached_leaves() {
                return false;
            }
        }
        let weight = state.deltas.weight() + self.deferred_blocks + u64::from(mutation.count);
        weight <= self.delta_limit() && state.deltas.count_of(mutation.chunk) < 2 * CROWDED_DELTAS
    }

    /// Most slots that changes add to a checkpoint, if they make `dirty_pages` leaves and chunk pages dirty.
    pub(crate) fn cost_of_changes(&self, dirty_pages: u64) -> u64 {
        let changes_logs = self.state.deltas.count() > 0 || self.deferred_blocks > 0;
        if changes_logs { dirty_pages * (1 + LOG_PAGES_PER_DIRTY_PAGE) } else { dirty_pages }
    }
}
