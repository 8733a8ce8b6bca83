//! Deltas: index entries that are newer than those in their leaves. See `docs/design/store-deltas.md`.
//!
//! A delta always names a data slot. The slot that it hides in the leaf stays live until the two are merged. Every
//! change of the deltas is appended to a log in the same step, so replaying the logs gives exactly these deltas.

mod apply;
pub(crate) mod logs;
mod policy;
pub(crate) mod sweep;

use crate::layout::LEAF_BLOCKS;
use crate::leaf::Entry;
use cairn_stdx::{FixedMap, planted};
use cairn_types::ChunkId;
use logs::{LOG_COUNT, LogRecord, Logs, log_of};
use std::collections::BTreeSet;

/// Memory of a delta: 18 bytes, the room to grow, and what the allocator wastes.
const DELTA_BYTES: u64 = 24;
/// A chunk with deltas, and a page of a log, each count as this many records.
const OVERHEAD_RECORDS: u64 = 8;
/// A chunk with this many deltas is merged at once, because searches are linear.
const CROWDED_DELTAS: usize = 1024;
const GROWTH_DELTAS_MIN: usize = 4;

/// The deltas of one chunk, in no order.
#[derive(Default)]
struct ChunkDeltas {
    blocks: Vec<u16>,
    entries: Vec<Entry>,
}

impl ChunkDeltas {
    fn position(&self, block: u32) -> Option<usize> {
        let block = u16::try_from(block).ok()?;
        // `contains` is vectorized, and most searches find nothing.
        if !self.blocks.contains(&block) {
            return None;
        }
        self.blocks.iter().position(|known| *known == block)
    }

    fn iter(&self) -> impl Iterator<Item = (u32, Entry)> + '_ {
        self.blocks.iter().zip(&self.entries).map(|(block, entry)| (u32::from(*block), *entry))
    }

    fn push(&mut self, block: u32, entry: Entry) {
        if self.blocks.len() == self.blocks.capacity() {
            let growth = GROWTH_DELTAS_MIN.max(self.blocks.len() / 4);
            self.blocks.reserve_exact(growth);
            self.entries.reserve_exact(growth);
        }
        self.blocks.push(block as u16);
        self.entries.push(entry);
    }

    fn remove_leaf(&mut self, number: u32) -> Vec<(u32, Entry)> {
        let mut removed = Vec::new();
        for index in (0..self.blocks.len()).rev() {
            if u32::from(self.blocks[index]) / LEAF_BLOCKS == number {
                removed.push((u32::from(self.blocks.swap_remove(index)), self.entries.swap_remove(index)));
            }
        }
        if self.blocks.len() < self.blocks.capacity() / 2 {
            self.blocks.shrink_to_fit();
            self.entries.shrink_to_fit();
        }
        removed
    }
}

pub(crate) struct Deltas {
    /// For each log, its chunks that have deltas.
    chunks: Vec<FixedMap<ChunkId, ChunkDeltas>>,
    chunk_count: u64,
    count: u64,
    /// It may also list chunks that were merged since.
    crowded: BTreeSet<ChunkId>,
    pub logs: Logs,
}

impl Deltas {
    pub(crate) fn new() -> Self {
        let chunks = (0..LOG_COUNT).map(|_| FixedMap::default()).collect();
        Self { chunks, chunk_count: 0, count: 0, crowded: BTreeSet::new(), logs: Logs::new() }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        (self.count + OVERHEAD_RECORDS * self.chunk_count) * DELTA_BYTES
    }

    /// What the limit applies to, in records. It bounds both the memory and the pages of the logs.
    fn weight(&self) -> u64 {
        self.logs.record_count() + OVERHEAD_RECORDS * (self.chunk_count + self.logs.page_count())
    }

    #[inline]
    fn find(&self, chunk: ChunkId) -> Option<&ChunkDeltas> {
        if self.count == 0 {
            return None;
        }
        self.chunks[log_of(chunk)].get(&chunk)
    }

    #[inline]
    pub(crate) fn count_of(&self, chunk: ChunkId) -> usize {
        self.find(chunk).map_or(0, |deltas| deltas.blocks.len())
    }

    /// The deltas of a chunk with their blocks, in no order.
    pub(crate) fn of(&self, chunk: ChunkId) -> impl Iterator<Item = (u32, Entry)> + '_ {
        self.find(chunk).into_iter().flat_map(ChunkDeltas::iter)
    }

    pub(crate) fn get(&self, chunk: ChunkId, block: u32) -> Option<Entry> {
        let deltas = self.find(chunk)?;
        Some(deltas.entries[deltas.position(block)?])
    }

    /// Brings entries up to date that were copied from the leaves, from block `first` on.
    pub(crate) fn overlay(&self, chunk: ChunkId, first: u32, entries: &mut [Entry]) {
        let Some(deltas) = self.find(chunk).filter(|_| !planted!("store_read_skips_deltas")) else { return };
        for (index, block) in deltas.blocks.iter().enumerate() {
            if let Some(entry) = entries.get_mut(u32::from(*block).wrapping_sub(first) as usize) {
                *entry = deltas.entries[index];
            }
        }
    }

    pub(crate) fn has_leaf(&self, chunk: ChunkId, number: u32) -> bool {
        self.of(chunk).any(|(block, _)| block / LEAF_BLOCKS == number)
    }

    /// The leaves of a chunk that have deltas, ascending.
    fn leaves_of(&self, chunk: ChunkId) -> Vec<u32> {
        let Some(deltas) = self.find(chunk) else { return Vec::new() };
        let mut has_delta = [false; (crate::CHUNK_BLOCKS_MAX / LEAF_BLOCKS) as usize];
        for block in &deltas.blocks {
            has_delta[usize::from(*block) / LEAF_BLOCKS as usize] = true;
        }
        (0..has_delta.len() as u32).filter(|number| has_delta[*number as usize]).collect()
    }

    fn chunks_of(&self, log: usize) -> BTreeSet<ChunkId> {
        self.chunks[log].keys().copied().collect()
    }

    fn pop_crowded(&mut self) -> Option<ChunkId> {
        loop {
            let chunk = self.crowded.pop_first()?;
            if self.count_of(chunk) >= CROWDED_DELTAS {
                return Some(chunk);
            }
        }
    }

    /// Returns the delta that it replaces.
    fn set(&mut self, chunk: ChunkId, block: u32, entry: Entry) -> Option<Entry> {
        self.logs.append(LogRecord::Delta { chunk, block, entry });
        self.insert(chunk, block, entry)
    }

    /// Takes out the deltas of a leaf, with their blocks.
    fn take_leaf(&mut self, chunk: ChunkId, number: u32) -> Vec<(u32, Entry)> {
        let taken = self.remove_leaf(chunk, number);
        if !taken.is_empty() && !planted!("store_merge_not_logged") {
            self.logs.append(LogRecord::Merged { chunk, number });
        }
        taken
    }

    /// Replaces a log by one that has only the current deltas.
    fn restart_log(&mut self, log: usize) {
        self.logs.clear(log);
        if planted!("store_log_restart_drops_deltas") {
            return;
        }
        for chunk in self.chunks_of(log) {
            for (block, entry) in self.chunks[log][&chunk].iter() {
                self.logs.append(LogRecord::Delta { chunk, block, entry });
            }
        }
    }

    fn restart_page_count(&self, log: usize) -> u64 {
        logs::pages_for(self.chunks[log].values().map(|deltas| deltas.blocks.len()).sum())
    }

    /// Replays the next page of a log.
    pub(crate) fn load_page(&mut self, log: usize, bytes: &[u8], slot_count: u64) -> Result<(), &'static str> {
        for record in self.logs.load_page(log, bytes)? {
            match LogRecord::decode(record, log, slot_count).ok_or("a delta out of range")? {
                LogRecord::Delta { chunk, block, entry } => _ = self.insert(chunk, block, entry),
                LogRecord::Merged { chunk, number } => _ = self.remove_leaf(chunk, number),
            }
        }
        Ok(())
    }

    fn insert(&mut self, chunk: ChunkId, block: u32, entry: Entry) -> Option<Entry> {
        let deltas = self.chunks[log_of(chunk)].entry(chunk).or_default();
        if let Some(index) = deltas.position(block) {
            return Some(std::mem::replace(&mut deltas.entries[index], entry));
        }
        self.chunk_count += u64::from(deltas.blocks.is_empty());
        self.count += 1;
        deltas.push(block, entry);
        if deltas.blocks.len() >= CROWDED_DELTAS {
            self.crowded.insert(chunk);
        }
        None
    }

    fn remove_leaf(&mut self, chunk: ChunkId, number: u32) -> Vec<(u32, Entry)> {
        let chunks = &mut self.chunks[log_of(chunk)];
        let Some(deltas) = chunks.get_mut(&chunk) else { return Vec::new() };
        let removed = deltas.remove_leaf(number);
        self.count -= removed.len() as u64;
        if deltas.blocks.is_empty() {
            chunks.remove(&chunk);
            self.chunk_count -= 1;
        }
        removed
    }
}
