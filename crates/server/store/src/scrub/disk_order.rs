//! Verifies all blocks and leaves in the order of their slots, although nothing says who owns a slot.
//!
//! A pass *counts* all leaves into the [sums](super::sums), and then *reads* region after region. If some differ from
//! their sums, it *searches* the index for the blocks there, and verifies each of them.

use super::leaves::Sides;
use super::sums::{REGION_SLOTS, RegionSums, Walk, term};
use crate::api::{LEAF_WORK_DIVISOR, Notice, REQUEST_BLOCKS_MAX, StoreOutput, StoreReply, StoreRequest};
use crate::chunks::{ChunkTable, NOT_CACHED};
use crate::engine::{Engine, Io, Waiter};
use crate::layout::{LEAF_BLOCKS, SLOT, SLOT_U64};
use crate::leaf::CopiedEntries;
use cairn_env::{Buf, DiskError, DiskErrorKind, DiskOp};
use cairn_stdx::checksum::crc64;
use cairn_stdx::{Rng, planted};
use cairn_types::ChunkId;
use std::collections::BTreeSet;

/// A search reads the whole index, so a pass has at most this many.
const SEARCHES_MAX: u64 = 4;

struct RegionRead {
    region: u64,
    /// The sum at the start of the step, without the terms of what was read since.
    difference: u64,
    slot_count: u32,
    in_flight: usize,
    ordinal: u64,
}

#[derive(Default)]
pub(crate) struct DiskScrub {
    /// The request that waits for the current step.
    pub token: Option<u64>,
    wants_region: bool,
    read: Option<RegionRead>,
    first_region: u64,
    regions_read: u64,
    /// The first search may begin at once, and a later one when this many regions are read.
    next_search_at: u64,
    /// Regions that differ from their sums, and wait for a search.
    mismatches: BTreeSet<u64>,
    /// Those of the current search.
    searched_regions: BTreeSet<u64>,
    unsearched: Walk,
    suspect_blocks: Vec<(ChunkId, u32)>,
    has_dirtied_leaves: bool,
}

impl DiskScrub {
    fn end_step(&mut self, sums: &RegionSums, work: u32, out: &mut StoreOutput) {
        let reply = StoreReply::Scrubbed { work, has_ended: !sums.is_active() };
        out.done.extend(self.token.take().map(|token| (token, Ok(reply))));
    }

    fn walk<'a>(&'a mut self, sums: &'a mut RegionSums) -> &'a mut Walk {
        if self.regions_read == 0 { &mut sums.uncounted } else { &mut self.unsearched }
    }
}

fn walk_of(chunks: &ChunkTable) -> Walk {
    chunks.iter().map(|(chunk, _)| (chunk, 0)).collect()
}

impl Engine {
    pub(crate) fn scrub_disk(&mut self, token: u64, begins_pass: bool, out: &mut StoreOutput) {
        if self.disk_scrub.token.is_some() {
            return out.done.push((token, Err(super::STEP_IN_PROGRESS)));
        }
        if begins_pass {
            let count = self.state.slot_count.div_ceil(REGION_SLOTS);
            self.state.sums = RegionSums { sums: vec![0; count as usize], uncounted: walk_of(&self.state.chunks) };
            // A server may restart before a pass ends.
            let first_region = Rng::new(self.applied.group).below(count);
            self.disk_scrub = DiskScrub { first_region, ..DiskScrub::default() };
        }
        if let Some((chunk, from_block)) = self.disk_scrub.suspect_blocks.pop() {
            return self.submit(token, StoreRequest::Verify { chunk, from_block, limit: 1 }, out);
        }
        if let Some((&chunk, &first_leaf)) = self.disk_scrub.walk(&mut self.state.sums).first_key_value() {
            return self.load_next_leaf(token, chunk, first_leaf, out);
        }
        let region_count = self.state.sums.sums.len() as u64;
        let scrub = &mut self.disk_scrub;
        self.checkpoint_requested |= std::mem::take(&mut scrub.has_dirtied_leaves);
        scrub.token = Some(token);
        if let Some(first) = scrub.mismatches.first()
            && scrub.regions_read >= scrub.next_search_at.min(region_count)
        {
            let count = scrub.mismatches.len() as u64;
            out.notices.push(Notice::RegionsDiffer { count, offset: first * REGION_SLOTS * SLOT_U64 });
            scrub.next_search_at = scrub.regions_read + region_count.div_ceil(SEARCHES_MAX - 1);
            scrub.searched_regions = std::mem::take(&mut scrub.mismatches);
            scrub.unsearched = walk_of(&self.state.chunks);
            self.disk_scrub.end_step(&self.state.sums, 0, out);
        } else if scrub.regions_read < region_count {
            scrub.wants_region = true;
            self.resume_scrubs(out);
        } else {
            self.state.sums = RegionSums::default();
            self.disk_scrub.end_step(&self.state.sums, 0, out);
        }
    }

    fn load_next_leaf(&mut self, token: u64, chunk: ChunkId, first_leaf: u32, out: &mut StoreOutput) {
        if let Some(page) = self.state.chunks.want(chunk) {
            return self.load_page(page, Some((token, StoreRequest::ScrubDisk { begins_pass: false })), out);
        }
        self.disk_scrub.token = Some(token);
        let leaf_count = self.state.chunks.get(chunk).map_or(0, |owner| owner.open().leaves.len() as u32);
        let Some(number) = (first_leaf..leaf_count).find(|number| self.state.has_leaf(chunk, *number)) else {
            self.disk_scrub.walk(&mut self.state.sums).remove(&chunk);
            return self.disk_scrub.end_step(&self.state.sums, 0, out);
        };
        // The blank leaves before it may be written while it loads.
        self.disk_scrub.walk(&mut self.state.sums).insert(chunk, number);
        // A copy will do, because the original is read with its region.
        if self.options.index_copy_bytes == 0 {
            self.load_for_scrub(chunk, number, out);
        } else {
            self.check_cached_leaf(chunk, number, Sides::Copy, out);
        }
        if !self.acquire_leaf(chunk, number, Waiter::Scrub, true, out) {
            self.scrub_leaf_ready(chunk, number, None, out);
        }
    }

    /// Without an error, the leaf is pinned.
    pub(crate) fn scrub_leaf_ready(
        &mut self,
        chunk: ChunkId,
        number: u32,
        error: Option<&DiskError>,
        out: &mut StoreOutput,
    ) {
        self.disk_scrub.walk(&mut self.state.sums).insert(chunk, number + 1);
        let first = number * LEAF_BLOCKS;
        if let Some(error) = error {
            if error.kind == DiskErrorKind::Io {
                out.notices.push(Notice::Corrupt { chunk, blocks: vec![first] });
            }
            return self.disk_scrub.end_step(&self.state.sums, LEAF_BLOCKS, out);
        }
        let state = &mut self.state;
        let scrub = &mut self.disk_scrub;
        let owner = state.chunks.get(chunk).expect("a load keeps its chunk");
        let reference = owner.open().leaves[number as usize];
        let block_count = (owner.info.block_count - first).min(LEAF_BLOCKS) as usize;
        assert_ne!(reference.cached, NOT_CACHED, "the leaf is pinned");
        let mut entries = CopiedEntries::with_capacity(block_count);
        state.cache.get(reference.cached).leaf.copy_to(0, block_count, &mut entries);
        state.cache.unpin(reference.cached);
        let is_counting = scrub.regions_read == 0;
        if is_counting {
            state.sums.toggle_leaf(chunk, number, &reference);
            let deltas = state.deltas.of(chunk).filter(|(block, _)| block / LEAF_BLOCKS == number);
            for entry in entries.iter().copied().chain(deltas.map(|(_, entry)| entry)) {
                state.sums.toggle_entry(chunk, number, entry);
            }
        }
        state.deltas.overlay(chunk, first, &mut entries);
        let is_suspect = |slot: u64| slot != 0 && scrub.searched_regions.contains(&(slot / REGION_SLOTS));
        for (block, entry) in (first..).zip(&entries) {
            if entry.slot().is_some_and(is_suspect) || (is_counting && entry.is_damaged() && !entry.is_given_up()) {
                scrub.suspect_blocks.push((chunk, block));
            }
        }
        // It may have come from memory or from the copy, so the next checkpoint replaces the original. A lost leaf is
        // left to its repair.
        let is_lost = entries.iter().any(|entry| entry.is_damaged() && !entry.is_given_up());
        if is_suspect(reference.slot) && !is_lost && self.has_slots_to_merge(0) {
            self.disk_scrub.has_dirtied_leaves = true;
            self.state.capture(chunk);
            self.state.dirty_leaf(chunk, number);
        }
        let mapped = entries.iter().filter(|entry| entry.slot().is_some()).count() as u32;
        self.disk_scrub.end_step(&self.state.sums, mapped / LEAF_WORK_DIVISOR, out);
    }

    pub(super) fn read_region(&mut self, out: &mut StoreOutput) {
        let scrub = &mut self.disk_scrub;
        if scrub.token.is_none() || !std::mem::take(&mut scrub.wants_region) {
            return;
        }
        let sums = &self.state.sums.sums;
        let region = (scrub.first_region + scrub.regions_read) % sums.len() as u64;
        scrub.regions_read += 1;
        let slots = region * REGION_SLOTS..(region + 1) * REGION_SLOTS;
        let live: Vec<u64> = slots.filter(|slot| self.state.live.get(*slot)).collect();
        if live.is_empty() {
            return self.disk_scrub.end_step(&self.state.sums, 0, out);
        }
        let runs = || live.chunk_by(|a, b| a + 1 == *b).flat_map(|run| run.chunks(REQUEST_BLOCKS_MAX as usize));
        scrub.read = Some(RegionRead {
            region,
            difference: sums[region as usize],
            slot_count: live.len() as u32,
            in_flight: runs().count(),
            ordinal: self.state.space.read_begins(),
        });
        for run in runs() {
            let op = DiskOp::Read { offset: run[0] * SLOT_U64, len: (run.len() * SLOT) as u32 };
            self.issue(Io::Region { first_slot: run[0] }, op, out);
        }
    }

    pub(crate) fn region_run_read(&mut self, first_slot: u64, result: Result<Buf, DiskError>, out: &mut StoreOutput) {
        let read = self.disk_scrub.read.as_mut().expect("a region is being read");
        match result {
            Ok(bytes) => {
                for (slot, block) in (first_slot..).zip(bytes.chunks_exact(SLOT)) {
                    read.difference ^= term(slot, crc64(block));
                }
            }
            // Its terms stay in the difference.
            Err(error) => out.notices.push(Notice::ReadFailed(error)),
        }
        read.in_flight -= 1;
        let Some(read) = self.disk_scrub.read.take_if(|read| read.in_flight == 0) else { return };
        self.state.space.read_ends(read.ordinal);
        if read.difference != 0 && !planted!("store_scrub_ignores_sum") {
            self.disk_scrub.mismatches.insert(read.region);
        }
        self.disk_scrub.end_step(&self.state.sums, read.slot_count, out);
    }
}
