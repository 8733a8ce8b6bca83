//! Moves blocks of one leaf: reads them, and writes them again with their checksums and versions.
//!
//! The writes are ordinary ones with sequence zero, so they leave the tails alone, and the old slots go through the
//! quarantine. No other request waits for a relocation. Instead, a block stays where it is if any change of it was in
//! progress between the start of the relocation and the submission of its writes. Later changes follow those.

use crate::api::{BlockLocation, Placement, ReadData, StoreRequest};
use crate::engine::Engine;
use crate::layout::{LEAF_BLOCKS, SLOT};
use cairn_env::{Buf, BufMut, Checksums};
use cairn_stdx::planted;
use cairn_types::{ChunkId, Epoch, Sequence};
use std::ops::Range;

const ALL_BLOCKS: Range<u32> = 0..u32::MAX;
/// Marks the writes of a relocation in the log. With sequence zero, the epoch has no other meaning.
const EPOCH: Epoch = Epoch(u64::MAX);

struct Block {
    location: BlockLocation,
    home: Option<u64>,
    /// Its bytes and their checksum, once read and verified.
    content: Option<(Buf, u64)>,
}

pub(crate) struct Relocation {
    chunk: ChunkId,
    first_block: u32,
    is_changed: [bool; LEAF_BLOCKS as usize],
    blocks: Vec<Block>,
    /// Runs of `blocks` that one read covers. The one with the lowest slot is last.
    unread: Vec<Range<usize>>,
    placement: Placement,
}

/// The blocks whose entries a request may change.
pub(crate) fn changed_blocks(request: &StoreRequest) -> Range<u32> {
    use StoreRequest as R;
    match request {
        R::Write { first_block, checksums, .. } => *first_block..first_block.saturating_add(checksums.len() as u32),
        R::Unmap { first_block, block_count, .. } => *first_block..first_block.saturating_add(*block_count),
        R::GiveUp { block, .. } => *block..block.saturating_add(1),
        R::SetVersion { .. } if planted!("store_relocation_undoes_version") => 0..0,
        R::Reserved(_, request) | R::Placed(_, request) => changed_blocks(request),
        R::Read { .. } | R::ReadLabelled { .. } | R::ChangedSince { .. } | R::Verify { .. } | R::Locate { .. } => 0..0,
        R::SetTag { .. } | R::ForgetTail { .. } => 0..0,
        _ => ALL_BLOCKS,
    }
}

impl Relocation {
    /// Begins to watch the leaf that starts at `first_block`.
    pub(crate) fn new(chunk: ChunkId, first_block: u32, engine: &Engine) -> Self {
        let mut relocation = Self {
            chunk,
            first_block,
            is_changed: [false; LEAF_BLOCKS as usize],
            blocks: Vec::new(),
            unread: Vec::new(),
            placement: Placement::Extents,
        };
        if !planted!("store_relocation_ignores_earlier_write") {
            relocation.observe_unapplied(engine);
        }
        relocation
    }

    fn observe_unapplied(&mut self, engine: &Engine) {
        let chunk = self.chunk;
        for (_, request) in engine.page_loads.values().flat_map(|load| &load.waiting) {
            self.observe(request);
        }
        // A deletion may wait outside the queues below.
        if engine.state.chunks.get(chunk).and_then(|owner| owner.if_open()).is_some_and(|open| open.exclusive) {
            self.mark_changed(ALL_BLOCKS);
        }
        let staged = engine.staged.get(&chunk).into_iter().flatten();
        let in_groups = engine.groups.iter().flat_map(|group| &group.finished);
        for mutation in staged.chain(&engine.fifo).chain(in_groups).filter(|mutation| mutation.chunk == chunk) {
            let blocks = mutation.first..mutation.first.saturating_add(mutation.count);
            self.mark_changed(if mutation.is_exclusive() { ALL_BLOCKS } else { blocks });
        }
    }

    /// Records somebody else's request.
    pub(crate) fn observe(&mut self, request: &StoreRequest) {
        if request.chunk() == Some(self.chunk) && !planted!("store_relocation_ignores_later_write") {
            self.mark_changed(changed_blocks(request));
        }
    }

    fn mark_changed(&mut self, blocks: Range<u32>) {
        for block in blocks.start.max(self.first_block)..blocks.end.min(self.first_block + LEAF_BLOCKS) {
            self.is_changed[(block - self.first_block) as usize] = true;
        }
    }

    /// Says which blocks are to move, in ascending order, and where.
    pub(crate) fn select(&mut self, locations: &[BlockLocation], placement: Placement) {
        self.placement = placement;
        for run in locations.chunk_by(|a, b| b.block == a.block + 1 && b.slot == a.slot + 1) {
            self.unread.push(self.blocks.len()..self.blocks.len() + run.len());
            self.blocks.extend(run.iter().map(|location| Block { location: *location, home: None, content: None }));
        }
        self.unread.sort_unstable_by_key(|run| u64::MAX - self.blocks[run.start].location.slot);
    }

    /// As [`select`](Self::select), with a slot for each block.
    pub(crate) fn select_homes(&mut self, moves: &[(BlockLocation, u64)]) {
        let locations: Vec<BlockLocation> = moves.iter().map(|(location, _)| *location).collect();
        self.select(&locations, Placement::Log);
        for (block, (_, home)) in self.blocks.iter_mut().zip(moves) {
            block.home = Some(*home);
        }
    }

    /// The chunk and the number of the leaf.
    pub(crate) fn leaf(&self) -> (ChunkId, u32) {
        (self.chunk, self.first_block / LEAF_BLOCKS)
    }

    /// Where the read with this index begins.
    pub(crate) fn slot_of(&self, index: usize) -> u64 {
        self.blocks[index].location.slot
    }

    /// The next read in the disk's order, and the index to give to [`take_data`](Self::take_data).
    pub(crate) fn next_read(&mut self) -> Option<(usize, StoreRequest)> {
        let run = self.unread.pop()?;
        let first_block = self.blocks[run.start].location.block;
        Some((run.start, StoreRequest::Read { chunk: self.chunk, first_block, block_count: run.len() as u32 }))
    }

    pub(crate) fn take_data(&mut self, index: usize, read: &ReadData) {
        let slices = read.data.iter().flat_map(|buf| (0..buf.len()).step_by(SLOT).map(|at| buf.slice(at, SLOT)));
        for (block, content) in self.blocks[index..].iter_mut().zip(slices.zip(read.checksums.iter().copied())) {
            block.content = Some(content);
        }
    }

    /// The writes, each with its number of blocks. They must be submitted before any other request.
    pub(crate) fn into_writes(mut self) -> Vec<(usize, StoreRequest)> {
        self.blocks.retain(|block| {
            block.content.is_some() && !self.is_changed[(block.location.block - self.first_block) as usize]
        });
        let is_same_write = |a: &Block, b: &Block| {
            b.location.block == a.location.block + 1
                && b.location.version == a.location.version
                && b.home == a.home.map(|home| home + 1)
        };
        self.blocks.chunk_by(is_same_write).map(|run| (run.len(), self.write_of(run))).collect()
    }

    fn write_of(&self, run: &[Block]) -> StoreRequest {
        let mut data = BufMut::recycled(run.len() * SLOT);
        let mut checksums = Checksums::with_capacity(run.len());
        for (block, out) in run.iter().zip(data.chunks_exact_mut(SLOT)) {
            let (bytes, checksum) = block.content.as_ref().expect("blocks that were not read stay");
            out.copy_from_slice(bytes);
            checksums.push(*checksum);
        }
        let write = StoreRequest::Write {
            chunk: self.chunk,
            version: run[0].location.version,
            epoch: EPOCH,
            sequence: Sequence(0),
            first_block: run[0].location.block,
            checksums,
            data: data.freeze(),
            // Otherwise a power cut would tear the log of an idle store.
            durable: true,
            copied: true,
        };
        StoreRequest::Placed(run[0].home.map_or(self.placement, Placement::Home), Box::new(write))
    }
}
