//! Applies deltas to the state: deferred writes, merges, deletions, and the checks at opening.

use crate::chunks::NOT_CACHED;
use crate::layout::{FORMAT_DELTAS, LEAF_BLOCKS, leaves_of};
use crate::leaf::Entry;
use crate::state::State;
use cairn_stdx::planted;
use cairn_types::ChunkId;
use std::ops::Range;

impl State {
    pub(crate) fn takes_deltas(&self) -> bool {
        self.format_version >= FORMAT_DELTAS
    }

    /// The entry of a block, if it is in memory.
    pub(crate) fn entry(&self, chunk: ChunkId, block: u32) -> Option<Entry> {
        if let Some(delta) = self.deltas.get(chunk, block) {
            return Some(delta);
        }
        let leaf = self.chunks.get(chunk)?.if_open()?.leaves.get((block / LEAF_BLOCKS) as usize)?;
        (leaf.cached != NOT_CACHED).then(|| self.cache.get(leaf.cached).leaf.get((block % LEAF_BLOCKS) as usize))
    }

    /// Applies a deferred write. `next` gives the entry of each block.
    pub(crate) fn add_deltas(
        &mut self,
        chunk: ChunkId,
        blocks: Range<u32>,
        next: &mut dyn FnMut() -> Option<Entry>,
    ) -> Result<(), &'static str> {
        let owner = self.chunks.get(chunk).ok_or("a write to a chunk that does not exist")?;
        if blocks.end > owner.info.block_count {
            return Err("a write beyond the end of its chunk");
        }
        let mut leaves = leaves_of(blocks.start, blocks.end - blocks.start);
        if leaves.any(|number| self.is_blank(&owner.open().leaves[number as usize])) {
            return Err("a deferred write without a leaf");
        }
        if owner.open().had_lost_tail_entry {
            self.volumes.tail_recovered(owner.info.volume, chunk, blocks.clone());
        }
        for block in blocks {
            let entry = next().ok_or("fewer data slots than checksums")?;
            if !entry.slot().is_some_and(|slot| self.live.set(slot)) {
                return Err("a data slot is used twice");
            }
            self.sums.toggle_entry(chunk, block / LEAF_BLOCKS, entry);
            if let Some(old) = self.deltas.set(chunk, block, entry) {
                self.free_block(chunk, block / LEAF_BLOCKS, old)?;
            }
        }
        self.count_mapped(chunk, 0);
        Ok(())
    }

    /// Marks a leaf as changed, merges its deltas, and returns its handle.
    #[inline]
    pub(crate) fn merged_leaf(&mut self, chunk: ChunkId, number: u32) -> Result<u32, &'static str> {
        let handle = self.dirty_leaf(chunk, number).ok_or("a change of a leaf that is not loaded")?;
        if self.deltas.count() > 0 {
            self.merge(chunk, number, handle)?;
        }
        Ok(handle)
    }

    fn merge(&mut self, chunk: ChunkId, number: u32, handle: u32) -> Result<(), &'static str> {
        let mut filled_holes = 0;
        for (block, entry) in self.deltas.take_leaf(chunk, number) {
            let old = self.cache.edit(handle, 1).update((block % LEAF_BLOCKS) as usize, |_| entry);
            filled_holes += i64::from(old.slot().is_none() && !old.is_damaged());
            self.free_block(chunk, number, old)?;
        }
        self.count_mapped(chunk, filled_holes);
        Ok(())
    }

    /// Frees the blocks that a deleted chunk has in deltas.
    pub(crate) fn drop_deltas(&mut self, chunk: ChunkId) -> Result<(), &'static str> {
        for number in self.deltas.leaves_of(chunk) {
            for (_, entry) in self.deltas.take_leaf(chunk, number) {
                if !planted!("store_delete_leaks_deltas") {
                    self.free_block(chunk, number, entry)?;
                }
            }
        }
        Ok(())
    }

    fn free_block(&mut self, chunk: ChunkId, number: u32, entry: Entry) -> Result<(), &'static str> {
        let Some(slot) = entry.slot() else { return Ok(()) };
        if !self.live.clear(slot) {
            return Err("an overwritten slot was not in use");
        }
        self.sums.toggle_entry(chunk, number, entry);
        self.space.release(slot);
        Ok(())
    }

    /// Checks and counts the deltas of the chunks in a page that was just loaded.
    pub(crate) fn adopt_deltas(&mut self, page: u32) -> Result<(), &'static str> {
        for index in 0..self.chunks.members(page).len() {
            let chunk = self.chunks.members(page)[index];
            let Some(deltas) = self.deltas.find(chunk) else { continue };
            let owner = self.chunks.get_mut(chunk).expect("members exist");
            let leaves = &owner.open().leaves;
            let has_leaf = |block| block < owner.info.block_count && leaves[(block / LEAF_BLOCKS) as usize].slot != 0;
            if !deltas.blocks.iter().map(|block| u32::from(*block)).all(has_leaf) {
                return Err("a delta without a leaf");
            }
            owner.info.mapped_blocks = owner.open().leaf_blocks.max(deltas.blocks.len() as u32);
        }
        Ok(())
    }

    /// Call this when the whole chunk table is loaded.
    pub(crate) fn check_delta_owners(&self) -> Result<(), &'static str> {
        let mut owners = self.deltas.chunks.iter().flat_map(|chunks| chunks.keys());
        if owners.any(|chunk| self.chunks.get(*chunk).is_none()) {
            return Err("a delta of a chunk that does not exist");
        }
        Ok(())
    }
}
