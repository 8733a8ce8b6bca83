//! What each region of the disk should hold, as one number.
//!
//! A region's sum is the XOR of a term for each slot there that a *counted* leaf owns: its own, those of its entries,
//! and those of its deltas. A wrong sum only makes the scrub verify that region block by block.

use crate::chunks::LeafRef;
use crate::layout::{PageKind, binding, mix};
use crate::leaf::Entry;
use cairn_types::ChunkId;
use std::collections::BTreeMap;

/// A region has 4 MiB, so that reading it takes longer than the seek to it.
pub(super) const REGION_SLOTS: u64 = 1024;

/// The chunks that a walk over the index has yet to finish, each with its next leaf.
pub(super) type Walk = BTreeMap<ChunkId, u32>;

/// Not linear, so that exchanged blocks and equal errors do not cancel out.
pub(super) fn term(slot: u64, checksum: u64) -> u64 {
    mix(mix(slot) ^ checksum)
}

/// Between passes it has no regions, and changes of the index cost nothing.
#[derive(Default)]
pub(crate) struct RegionSums {
    pub(super) sums: Vec<u64>,
    pub(super) uncounted: Walk,
}

impl RegionSums {
    pub(crate) fn memory_bytes(&self) -> u64 {
        size_of_val(&self.sums[..]) as u64
    }

    /// Leaf `number` gains or loses an entry or a delta.
    #[inline]
    pub(crate) fn toggle_entry(&mut self, chunk: ChunkId, number: u32, entry: Entry) {
        if let Some(slot) = entry.slot() {
            self.toggle(chunk, number, slot, entry.checksum);
        }
    }

    /// Call this before and after a change of the pointer to leaf `number`.
    pub(crate) fn toggle_leaf(&mut self, chunk: ChunkId, number: u32, leaf: &LeafRef) {
        if leaf.slot != 0 {
            self.toggle(chunk, number, leaf.slot, leaf.checksum ^ binding(PageKind::Leaf, chunk.0, number.into()));
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.sums.is_empty()
    }

    /// A later chunk with this id is counted from its creation on.
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.uncounted.remove(&chunk);
    }

    #[inline]
    fn toggle(&mut self, chunk: ChunkId, number: u32, slot: u64, checksum: u64) {
        if let Some(sum) = self.sums.get_mut((slot / REGION_SLOTS) as usize)
            && self.uncounted.get(&chunk).is_none_or(|next| number < *next)
        {
            *sum ^= term(slot, checksum);
        }
    }
}
