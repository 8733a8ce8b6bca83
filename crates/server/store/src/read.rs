//! The read pipeline: reads, scrubs and change lists.

use crate::api::{
    BlockLocation, ChangedRange, Notice, REQUEST_BLOCKS_MAX, ReadData, StoreError, StoreOutput, StoreReply,
};
use crate::chunks::NOT_CACHED;
use crate::engine::{Engine, Io, Waiter};
use crate::layout::{LEAF_BLOCKS, SLOT, SLOT_U64, leaves_of, segments};
use crate::leaf::{CopiedEntries, Entry};
use crate::scrub::leaves::Sides;
use crate::tail::Mark;
use cairn_env::{Buf, Bufs, DiskError, DiskErrorKind, DiskOp};
use cairn_stdx::checksum::crc64;
use cairn_stdx::planted;
use cairn_types::{ChunkId, ChunkVersion};
use smallvec::SmallVec;

/// Blocks that one page of a change list scans.
const CHANGED_BLOCKS_MAX: u32 = 16 * LEAF_BLOCKS;
/// CRC-64/NVME of 4096 zero bytes.
pub const ZERO_BLOCK_CHECKSUM: u64 = 0x6482_d367_eb22_b64e;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadKind {
    Data { labelled: bool },
    Verify,
    Locate,
    Changed { since: ChunkVersion, limit: u32 },
}

pub(crate) struct ReadOp {
    pub token: u64,
    chunk: ChunkId,
    first: u32,
    count: u32,
    block_count: u32,
    kind: ReadKind,
    /// Leaves not in memory yet.
    waiting: u32,
    /// Leaves that are not held for this read: they did not exist when it began, or could not be read.
    unpinned: Vec<u32>,
    error: Option<StoreError>,
    entries: CopiedEntries,
    labels: Vec<Mark>,
    /// First block (from `first`) and blocks of each device read. Unmapped blocks may lie within.
    runs: SmallVec<(u32, u32), 2>,
    pieces: SmallVec<Option<Buf>, 1>,
    outstanding: u32,
    ordinal: Option<u64>,
}

impl Engine {
    /// Takes a request that reads `count` blocks from `first`.
    pub(crate) fn submit_read(
        &mut self,
        token: u64,
        chunk: ChunkId,
        first: u32,
        count: u32,
        kind: ReadKind,
        out: &mut StoreOutput,
    ) {
        let Some(owner) = self.state.chunks.get(chunk) else {
            out.done.push((token, Err(StoreError::NoChunk { chunk })));
            return;
        };
        let block_count = owner.info.block_count;
        let exact = matches!(kind, ReadKind::Data { .. });
        let available = block_count.saturating_sub(first);
        let what = if exact && (count == 0 || count > REQUEST_BLOCKS_MAX) {
            Some("a read has 1 to 256 blocks")
        } else if exact && count > available {
            Some("blocks beyond the end of the chunk")
        } else {
            None
        };
        if let Some(what) = what {
            out.done.push((token, Err(StoreError::Invalid { what })));
            return;
        }
        let most = if matches!(kind, ReadKind::Changed { .. }) { CHANGED_BLOCKS_MAX } else { REQUEST_BLOCKS_MAX };
        let count = count.min(available).min(most);
        let mut read = ReadOp {
            token,
            chunk,
            first,
            count,
            block_count,
            kind,
            waiting: 0,
            unpinned: Vec::new(),
            error: None,
            entries: CopiedEntries::new(),
            labels: Vec::new(),
            runs: SmallVec::new(),
            pieces: SmallVec::new(),
            outstanding: 0,
            ordinal: None,
        };
        let id = self.next_read;
        self.next_read += 1;
        for number in leaves_of(first, count) {
            if kind == ReadKind::Verify {
                self.check_cached_leaf(chunk, number, Sides::Both, out);
                self.load_for_scrub(chunk, number, out);
            }
            if self.acquire_leaf(chunk, number, Waiter::Read(id), true, out) {
                read.waiting += 1;
            } else if self.state.chunks.get(chunk).expect("looked up above").open().leaves[number as usize].cached
                == NOT_CACHED
            {
                // Nothing was pinned. If a write creates this leaf meanwhile, the read must not unpin it.
                read.unpinned.push(number);
            }
        }
        if read.waiting > 0 {
            self.reads.insert(id, read);
        } else {
            self.start_read(id, read, out);
        }
    }

    pub(crate) fn read_leaf_ready(&mut self, id: u64, number: u32, error: Option<DiskError>, out: &mut StoreOutput) {
        let read = self.reads.get_mut(&id).expect("a waiting read is known");
        read.waiting -= 1;
        if let Some(error) = error {
            read.unpinned.push(number);
            read.error = Some(StoreError::Io(error));
        }
        if read.waiting == 0 {
            let read = self.reads.remove(&id).expect("looked at above");
            self.start_read(id, read, out);
        }
    }

    /// Called when all leaves are loaded: copies their entries, unpins them, and issues the device reads.
    fn start_read(&mut self, id: u64, mut read: ReadOp, out: &mut StoreOutput) {
        if read.error.is_none() {
            self.acquire_late_leaves(id, &mut read, out);
            if read.waiting > 0 {
                self.reads.insert(id, read);
                return;
            }
            self.copy_entries(&mut read);
        }
        for number in leaves_of(read.first, read.count) {
            if !read.unpinned.contains(&number) {
                self.release_leaf(read.chunk, number);
            }
        }
        if let Some(error) = read.error.take() {
            out.done.push((read.token, Err(error)));
            return;
        }
        if let ReadKind::Changed { since, limit } = read.kind {
            out.done.push((read.token, Ok(read.changed(since, limit))));
            return;
        }
        if read.kind == ReadKind::Locate {
            out.done.push((read.token, Ok(read.locations())));
            return;
        }
        read.find_runs();
        if read.runs.is_empty() {
            self.finish_read(read, out);
            return;
        }
        read.ordinal = Some(self.state.space.read_begins());
        read.outstanding = read.runs.len() as u32;
        if read.kind == ReadKind::Verify {
            self.verify_reads += read.runs.len() as u64;
        }
        read.pieces.resize(read.runs.len(), None);
        let issued = out.disk.len();
        for piece in 0..read.outstanding {
            self.issue(Io::Read { read: id, piece }, read.op_of(piece), out);
        }
        out.disk[issued..].sort_unstable_by_key(|request| match request.op {
            DiskOp::Read { offset, .. } => offset,
            _ => unreachable!("a read issues only reads"),
        });
        self.reads.insert(id, read);
    }

    /// Loads leaves that were created and evicted while the read waited for others. They must not be read as blank: the
    /// tail already names their writes, and a rebuild that copies a hole with a write's label would later ignore that
    /// write.
    fn acquire_late_leaves(&mut self, id: u64, read: &mut ReadOp, out: &mut StoreOutput) {
        let owner = self.state.chunks.get(read.chunk).expect("a chunk is not deleted while its leaves load");
        let is_late = |number: &mut u32| {
            let leaf = &owner.open().leaves[*number as usize];
            leaf.slot != 0 && leaf.cached == NOT_CACHED
        };
        let late: Vec<u32> = read.unpinned.extract_if(.., is_late).collect();
        for number in late {
            read.waiting += u32::from(self.acquire_leaf(read.chunk, number, Waiter::Read(id), true, out));
        }
    }

    /// Copies the entries and what the tail says of them together: a write that is applied later changes neither.
    fn copy_entries(&self, read: &mut ReadOp) {
        let owner = self.state.chunks.get(read.chunk).expect("a chunk is not deleted while its leaves load");
        let end = read.first + read.count;
        read.entries = CopiedEntries::with_capacity(read.count as usize);
        for (number, places) in segments(read.first, end) {
            let reference = &owner.open().leaves[number as usize];
            if self.state.is_blank(reference) {
                read.entries.extend(places.map(|_| Entry::unmapped(owner.blank_version)));
            } else {
                self.state.cache.get(reference.cached).leaf.copy_to(places.start, places.len(), &mut read.entries);
            }
        }
        self.state.deltas.overlay(read.chunk, read.first, &mut read.entries);
        if read.kind == (ReadKind::Data { labelled: true }) {
            read.labels = owner.open().tail.labels(read.first, end);
        }
    }

    pub(crate) fn read_done(&mut self, id: u64, piece: u32, result: Result<Buf, DiskError>, out: &mut StoreOutput) {
        let read = self.reads.get_mut(&id).expect("a read in flight is known");
        match result {
            Ok(buf) => read.pieces[piece as usize] = Some(buf),
            Err(error) if error.kind == DiskErrorKind::Io && read.kind == ReadKind::Verify => {
                if let Some(other) = read.halve(piece) {
                    let halves = [piece, other].map(|half| (half, read.op_of(half)));
                    read.outstanding += 1;
                    for (piece, op) in halves {
                        self.issue(Io::Read { read: id, piece }, op, out);
                    }
                    return;
                }
                out.notices.push(Notice::ReadFailed(error));
            }
            Err(error) => {
                out.notices.push(Notice::ReadFailed(error.clone()));
                read.error = Some(StoreError::Io(error));
            }
        }
        read.outstanding -= 1;
        if read.outstanding == 0 {
            let read = self.reads.remove(&id).expect("looked at above");
            self.state.space.read_ends(read.ordinal.expect("device reads have an ordinal"));
            self.finish_read(read, out);
        }
    }

    /// Everything has arrived: verifies and answers.
    fn finish_read(&mut self, mut read: ReadOp, out: &mut StoreOutput) {
        let bad = read.verify();
        let mut unreported = bad.clone();
        unreported.retain(|block| !read.entries[(block - read.first) as usize].is_given_up());
        if !unreported.is_empty() {
            out.notices.push(Notice::Corrupt { chunk: read.chunk, blocks: unreported.clone() });
        }
        let result = if let Some(error) = read.error.take() {
            Err(error)
        } else if read.kind == ReadKind::Verify {
            let end = read.first + read.count;
            Ok(StoreReply::Verified { bad: unreported, next: (end < read.block_count).then_some(end) })
        } else if let Some(first) = bad.first() {
            self.state.cache.damaged = Some((read.chunk, first / LEAF_BLOCKS));
            Err(StoreError::Corrupt { chunk: read.chunk, blocks: bad })
        } else {
            Ok(StoreReply::Data(read.take_data(&self.zeros)))
        };
        out.done.push((read.token, result));
    }
}

impl ReadOp {
    /// True when it says which blocks changed, and gives no data.
    pub(crate) fn is_list(&self) -> bool {
        matches!(self.kind, ReadKind::Changed { .. })
    }

    /// Finds runs of blocks whose slots follow one another: one device read each.
    fn find_runs(&mut self) {
        let mut next_slot = 0;
        for (index, entry) in (0..).zip(&self.entries) {
            let Some(slot) = entry.slot() else { continue };
            match self.runs.last_mut() {
                Some((first, blocks)) if slot == next_slot => *blocks = index + 1 - *first,
                _ => self.runs.push((index, 1)),
            }
            next_slot = slot + 1;
        }
    }

    /// The mapped blocks of a run.
    fn mapped(&self, first: u32, blocks: u32) -> impl Iterator<Item = u32> + '_ {
        (first..first + blocks).filter(|index| self.entries[*index as usize].slot().is_some())
    }

    fn locations(&self) -> StoreReply {
        let entries = self.entries.iter().zip(self.first..self.first + self.count);
        let mapped = entries
            .filter_map(|(entry, block)| Some(BlockLocation { block, slot: entry.slot()?, version: entry.version() }));
        StoreReply::Located(mapped.collect())
    }

    /// The device read of a run.
    fn op_of(&self, piece: u32) -> DiskOp {
        let (first, blocks) = self.runs[piece as usize];
        let slot = self.entries[first as usize].slot().expect("runs are mapped");
        DiskOp::Read { offset: slot * SLOT_U64, len: (self.mapped(first, blocks).count() * SLOT) as u32 }
    }

    /// Splits an unreadable run in two, to find the bad block. Returns the index of the second half, or none for a
    /// single block.
    fn halve(&mut self, piece: u32) -> Option<u32> {
        let (first, blocks) = self.runs[piece as usize];
        let half = self.mapped(first, blocks).nth(self.mapped(first, blocks).count() / 2)? - first;
        if half == 0 {
            return None;
        }
        self.runs[piece as usize] = (first, half);
        self.runs.push((first + half, blocks - half));
        self.pieces.push(None);
        Some(self.runs.len() as u32 - 1)
    }

    /// Blocks whose data does not match the index, or that the index lost.
    fn verify(&self) -> Vec<u32> {
        let damaged = self.entries.iter().enumerate().filter(|(_, entry)| entry.is_damaged());
        let mut bad: Vec<u32> = damaged.map(|(i, _)| self.first + i as u32).collect();
        for ((first, blocks), piece) in self.runs.iter().zip(&self.pieces) {
            for (i, index) in self.mapped(*first, *blocks).enumerate() {
                let expected = self.entries[index as usize].checksum;
                let good = piece.as_ref().is_some_and(|buf| {
                    crc64(&buf[i * SLOT..(i + 1) * SLOT]) == expected || planted!("store_read_unverified")
                });
                // For a scrub, a single unreadable block is damaged. For any other read, the error fails the whole
                // request.
                if !good && (piece.is_some() || (self.kind == ReadKind::Verify && self.error.is_none())) {
                    bad.push(self.first + index);
                }
            }
        }
        bad.sort_unstable();
        bad
    }

    fn take_data(&mut self, zeros: &Buf) -> ReadData {
        let mut data = Bufs::with_capacity(self.runs.len());
        let mut at = 0;
        for ((first, blocks), piece) in self.runs.iter().zip(&mut self.pieces) {
            if *first > at {
                data.push(zeros.slice(0, (*first - at) as usize * SLOT));
            }
            at = first + blocks;
            let piece = piece.take().expect("verified above");
            if piece.len() == *blocks as usize * SLOT {
                data.push(piece);
                continue;
            }
            let mut offset = 0;
            for alike in
                self.entries[*first as usize..at as usize].chunk_by(|a, b| a.slot().is_some() == b.slot().is_some())
            {
                let size = alike.len() * SLOT;
                if alike[0].slot().is_some() {
                    data.push(piece.slice(offset, size));
                    offset += size;
                } else {
                    data.push(zeros.slice(0, size));
                }
            }
        }
        if at < self.count {
            data.push(zeros.slice(0, (self.count - at) as usize * SLOT));
        }
        let mapped = self.entries.iter().map(|entry| entry.slot().is_some()).collect();
        let checksum = |entry: &Entry| if entry.slot().is_some() { entry.checksum } else { ZERO_BLOCK_CHECKSUM };
        let labels = std::mem::take(&mut self.labels);
        ReadData { data, checksums: self.entries.iter().map(checksum).collect(), mapped, labels }
    }

    fn changed(&self, since: ChunkVersion, limit: u32) -> StoreReply {
        let mut ranges: Vec<ChangedRange> = Vec::new();
        for (i, entry) in self.entries.iter().enumerate() {
            if entry.version() <= since {
                continue;
            }
            let block = self.first + i as u32;
            let mapped = entry.slot().is_some() || entry.is_damaged();
            match ranges.last_mut() {
                Some(last) if last.first_block + last.block_count == block && last.mapped == mapped => {
                    last.block_count += 1;
                }
                _ => {
                    if ranges.len() as u32 >= limit.max(1) {
                        return StoreReply::Changed { ranges, next: Some(block) };
                    }
                    ranges.push(ChangedRange { first_block: block, block_count: 1, mapped });
                }
            }
        }
        let end = self.first + self.count;
        StoreReply::Changed { ranges, next: (end < self.block_count).then_some(end) }
    }
}
