//! Checkpoints: the state as of one group is written to free slots, and then a new superblock points to it.
//!
//! The [`Snapshot`] is taken at one instant, but serialized a slice in each turn, a bounded number of writes at a time,
//! while groups continue. Then: flush, first superblock copy, flush, second copy. Only after the second flush may the
//! slots of the previous checkpoint be used again.
//!
//! A store grows with a checkpoint whose superblock names more slots. They are used only when that has ended, so no
//! root that recovery may choose is followed by a group outside of it.

use crate::api::{Notice, StoreOutput};
use crate::chunks::NOT_CACHED;
use crate::engine::{Engine, Io};
use crate::layout::superblock::{Superblock, TreeRoot};
use crate::layout::{FORMAT_VERSION, SLOT, SLOT_U64, SUPERBLOCK_SLOTS};
use crate::snapshot::{PageWrite, Snapshot};
use crate::tree::{COPIES, DIRECTORY_TREE, PATCH_TREE, Tree};
use cairn_env::{Buf, DiskOp};
use cairn_stdx::planted;
use cairn_types::ChunkId;
use std::collections::VecDeque;

/// Longest checkpoint write: 256 KiB.
const WRITE_SLOTS_MAX: usize = 64;
/// Leaves of deleted chunks that start a checkpoint. A replay holds them all, whatever the memory.
const REPLAY_LEAVES_MAX: u64 = 8192;
/// A changed chunk stays in memory until the next checkpoint, so more of them need room in `open_chunks_max`.
const DIRTY_CHUNKS_MAX: u64 = 8192;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Leaves and pages are being written.
    Pages,
    /// Waits for the flush that covers them.
    PagesFlush,
    /// The first superblock copy is being written.
    FirstCopy,
    /// Waits for the flush that makes it durable.
    FirstFlush,
    /// The second copy is being written.
    SecondCopy,
    Done,
}

pub(crate) struct Checkpoint {
    step: Step,
    snapshot: Snapshot,
    /// Serialized, and not written yet.
    pages: VecDeque<PageWrite>,
    in_flight: usize,
    slots_in_flight: usize,
    /// It gets its roots when all pages are written.
    superblock: Superblock,
    /// Requests to answer when done.
    pub(crate) tokens: Vec<u64>,
}

impl Checkpoint {
    pub(crate) fn wants_flush(&self) -> bool {
        matches!(self.step, Step::PagesFlush | Step::FirstFlush)
    }
}

impl Engine {
    /// Upper bound of the slots a checkpoint of the current state takes.
    pub(crate) fn checkpoint_cost(&self) -> u64 {
        let state = &self.state;
        let volumes = state.volumes.page_count();
        let tails = state.volumes.tail_page_count();
        let bitmap = state.live.page_count();
        let patches = state.live.patches.page_count();
        let patch_cost = if patches > 1 { Tree::mirrored_update_cost(patches, patches) } else { COPIES * patches };
        state.dirty_leaf_count
            + patch_cost
            + state.deltas.logs.checkpoint_cost()
            + Tree::update_cost(bitmap, bitmap)
            + Tree::update_cost(state.chunks.dirty_cost(), state.chunks.page_count())
            + Tree::update_cost(state.volumes.dirty_cost(), volumes)
            + Tree::update_cost(tails, tails)
    }

    pub(crate) fn upgrade_format(&mut self) {
        if self.format_wanted < FORMAT_VERSION {
            self.format_wanted = FORMAT_VERSION;
            // An older release would take a single new pair for damage. A running checkpoint has the old format.
            self.superblocks_bad = SUPERBLOCK_SLOTS.len() as u32 + u32::from(self.checkpoint.is_some());
        }
    }

    fn checkpoint_wanted(&self) -> bool {
        let options = &self.options;
        let state = &self.state;
        let is_low = || state.space.free() < self.free_mark / 2 + self.checkpoint_cost();
        self.checkpoint_requested
            || self.superblocks_bad > 0
            || !self.checkpoint_waiters.is_empty()
            || state.dirty_leaf_count >= options.dirty_leaves_max
            || state.chunks.dirty_count() > options.dirty_leaves_max.min(DIRTY_CHUNKS_MAX).max(options.open_chunks_max)
            || state.cache.is_nearly_held()
            || state.replay_leaves >= options.dirty_leaves_max.min(REPLAY_LEAVES_MAX)
            || self.chain_groups >= options.chain_groups_max
            || self.chain_blocks >= options.chain_blocks_max
            || (state.space.quarantined() > self.free_mark / 8 + 1 && is_low())
    }

    /// Starts a checkpoint when one is due, and moves the running one on; true when that has ended.
    pub(crate) fn step_checkpoint(&mut self, out: &mut StoreOutput) -> bool {
        if self.checkpoint.is_none() && self.failed.is_none() && !self.is_opening() && self.checkpoint_wanted() {
            self.begin_checkpoint();
        }
        let Some(mut checkpoint) = self.checkpoint.take() else { return false };
        if checkpoint.step == Step::Pages {
            self.write_pages(&mut checkpoint, out);
        }
        let copy = match checkpoint.step {
            Step::FirstCopy => Some(0),
            Step::SecondCopy => Some(1),
            _ => None,
        };
        if let Some(copy) = copy
            && checkpoint.in_flight == 0
            && !self.reads_superblock()
        {
            checkpoint.in_flight = 1;
            let slot = SUPERBLOCK_SLOTS[(checkpoint.superblock.generation % 2) as usize][copy];
            let bufs = vec![Buf::copy_from(&checkpoint.superblock.encode())];
            let op = DiskOp::Write { offset: slot * SLOT_U64, bufs };
            self.issue(Io::Checkpoint { slots: 0, leaves: Vec::new() }, op, out);
        }
        if checkpoint.step == Step::Done {
            self.end_checkpoint(checkpoint, out);
            return true;
        }
        self.checkpoint = Some(checkpoint);
        false
    }

    /// Serializes and writes the next slice of the snapshot.
    fn write_pages(&mut self, checkpoint: &mut Checkpoint, out: &mut StoreOutput) {
        let slots_max = self.options.checkpoint_slots_max.max(1);
        checkpoint.snapshot.begin_slice();
        while checkpoint.in_flight < self.options.checkpoint_writes_max.max(1) && checkpoint.slots_in_flight < slots_max
        {
            while checkpoint.pages.len() < WRITE_SLOTS_MAX.min(slots_max)
                && let Some(page) = checkpoint.snapshot.next_page(&mut self.state, &mut self.trees)
            {
                checkpoint.pages.push_back(page);
            }
            let Some(first) = checkpoint.pages.front().map(|page| page.slot) else { break };
            let slots = checkpoint.pages.iter().zip(first..).take_while(|(page, slot)| page.slot == *slot).count();
            let leaves = checkpoint.pages.iter().take(slots).filter_map(|page| page.leaf).collect();
            let names: Vec<_> = checkpoint.pages.iter().take(slots).map(|page| page.name).collect();
            let bufs = checkpoint.pages.drain(..slots).map(|page| page.bytes).collect();
            checkpoint.in_flight += 1;
            checkpoint.slots_in_flight += slots;
            self.issue(Io::Checkpoint { slots, leaves }, DiskOp::Write { offset: first * SLOT_U64, bufs }, out);
            self.name_pages(&names, false, out);
        }
        if checkpoint.in_flight > 0 {
            return;
        }
        if checkpoint.snapshot.is_serialized() {
            checkpoint.superblock.trees = std::array::from_fn(|number| self.trees[number].root());
            checkpoint.superblock.patches = self.trees[PATCH_TREE].root();
            checkpoint.superblock.delta_directory = self.trees[DIRECTORY_TREE].root();
            checkpoint.step = Step::PagesFlush;
        } else {
            // This slice had nothing to write. An idle store gets a turn only from a completion, so issue a dummy read.
            checkpoint.in_flight = 1;
            self.issue(Io::Resume, DiskOp::Read { offset: 0, len: SLOT as u32 }, out);
        }
    }

    /// One write has ended; `leaves` can be read from their slots now.
    pub(crate) fn checkpoint_written(&mut self, slots: usize, leaves: &[(ChunkId, u32)]) {
        let checkpoint = self.checkpoint.as_mut().expect("checkpoint writes belong to a checkpoint");
        for (chunk, number) in leaves {
            // The chunk may have been deleted since, and created again with another size.
            let leaf = self.state.chunks.get(*chunk).and_then(|owner| owner.open().leaves.get(*number as usize));
            if let Some(leaf) = leaf.filter(|leaf| leaf.cached != NOT_CACHED) {
                self.state.cache.written(leaf.cached);
            }
        }
        checkpoint.in_flight -= 1;
        checkpoint.slots_in_flight -= slots;
        checkpoint.step = match checkpoint.step {
            Step::FirstCopy => Step::FirstFlush,
            Step::SecondCopy => Step::Done,
            step => step,
        };
    }

    /// The flush a checkpoint asked for is done.
    pub(crate) fn checkpoint_flushed(&mut self) {
        let checkpoint = self.checkpoint.as_mut().expect("the flush was tagged with a checkpoint");
        checkpoint.step = match checkpoint.step {
            Step::PagesFlush => Step::FirstCopy,
            Step::FirstFlush => Step::SecondCopy,
            step => unreachable!("a checkpoint in step {step:?} wants no flush"),
        };
    }

    fn begin_checkpoint(&mut self) {
        self.checkpoint_requested = false;
        if self.format_wanted > self.state.format_version {
            self.state.live.enable_patches();
        }
        let cost = self.checkpoint_cost();
        let state = &mut self.state;
        // Whatever lost its last reference up to here belongs to this checkpoint.
        state.space.snapshot(cost);
        let snapshot = Snapshot::take(state);
        let generation = self.generation + 1;
        let slot_count = state.slot_count.max(self.slots_wanted);
        if slot_count > state.slot_count && planted!("store_grows_before_checkpoint") {
            state.grow(slot_count);
        }
        let superblock = Superblock {
            version: self.format_wanted,
            cluster: self.cluster,
            store_uuid: self.store_uuid,
            slot_count,
            generation,
            chain: if planted!("store_checkpoint_drops_last") { self.formed } else { self.applied },
            trees: Default::default(),
            label: state.label,
            patches: TreeRoot::default(),
            delta_directory: TreeRoot::default(),
        };
        self.chain_groups = self.groups.len() as u64;
        self.chain_blocks = 0;
        self.checkpoint = Some(Checkpoint {
            step: Step::Pages,
            snapshot,
            pages: VecDeque::new(),
            in_flight: 0,
            slots_in_flight: 0,
            superblock,
            tokens: std::mem::take(&mut self.checkpoint_waiters),
        });
    }

    fn end_checkpoint(&mut self, checkpoint: Checkpoint, out: &mut StoreOutput) {
        let state = &mut self.state;
        self.generation = checkpoint.superblock.generation;
        state.space.checkpoint_durable();
        state.chunks.written();
        state.deltas.logs.checkpoint_durable();
        if checkpoint.superblock.version > state.format_version {
            out.notices.push(Notice::FormatChanged { version: checkpoint.superblock.version });
        }
        state.format_version = checkpoint.superblock.version;
        if checkpoint.superblock.slot_count > state.slot_count {
            state.grow(checkpoint.superblock.slot_count);
        }
        self.free_mark = state.space.free();
        out.done.extend(checkpoint.tokens.into_iter().map(|token| (token, Ok(crate::api::StoreReply::Done))));
        // Each one writes two of the four copies.
        self.superblocks_bad = self.superblocks_bad.saturating_sub(1);
        self.resume_scrubs(out);
    }
}
