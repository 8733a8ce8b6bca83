//! The state as of one group, serialized page by page while later groups are applied.
//!
//! Taking a snapshot does not visit the changed leaves, chunks or pages of the bitmap. A sweep *captures* the changed
//! chunks: it gives their changed leaves new slots, and keeps a reference to each. A group that changes a chunk before
//! the sweep has come captures it first. Pages go from the bottom up, since a pointer has its target's checksum:
//! the leaves, and then for each tree its pages and its pointer pages.

use crate::chunks::NOT_CACHED;
use crate::deltas::logs::directory_of;
use crate::index_page::IndexPage;
use crate::layout::{PageKind, Pointer, SLOT, bound_checksum};
use crate::leaf::Leaf;
use crate::state::State;
use crate::tree::{BITMAP_TREE, CHUNK_TREE, DIRECTORY_TREE, FIRST_LOG_TREE, PATCH_TREE, TAIL_TREE, Tree, VOLUME_TREE};
use cairn_env::{Buf, BufMut};
use cairn_stdx::planted;
use cairn_types::ChunkId;
use std::collections::VecDeque;

/// Chunks that the sweep visits in one slice.
const SLICE_CHUNKS_MAX: usize = 512;
/// Second copies that are collected, so that neighbors share a write.
const MIRROR_BATCH_PAGES: usize = 32;

/// A captured leaf. It is shared with the cache until either changes or drops it.
pub(crate) struct SnapshotLeaf {
    chunk: ChunkId,
    number: u32,
    leaf: Leaf,
}

/// One slot that a checkpoint has to write.
pub(crate) struct PageWrite {
    pub slot: u64,
    pub name: IndexPage,
    pub bytes: Buf,
    /// The chunk and the number, if it is a leaf.
    pub leaf: Option<(ChunkId, u32)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Leaves,
    Pages { tree: usize },
    Pointers { tree: usize },
    Serialized,
}

/// A tree whose changed pages are serialized already.
#[derive(Default)]
pub(crate) struct EncodedTree {
    pub page_count: u64,
    pub changed: std::vec::IntoIter<(u64, Vec<u8>)>,
}

impl EncodedTree {
    fn next_page(&mut self, out: &mut [u8]) -> Option<usize> {
        let (number, bytes) = self.changed.next()?;
        out.copy_from_slice(&bytes);
        Some(number as usize)
    }
}

pub(crate) struct Snapshot {
    stage: Stage,
    slice_chunks_left: usize,
    bitmap_page_count: u64,
    volumes: EncodedTree,
    tails: EncodedTree,
    /// Empty if no delta log has changed.
    logs: Vec<EncodedTree>,
    directory: EncodedTree,
    collected_mirrors: VecDeque<PageWrite>,
    due_mirrors: VecDeque<PageWrite>,
}

impl Snapshot {
    pub(crate) fn take(state: &mut State) -> Self {
        state.live.begin_snapshot();
        state.chunks.begin_snapshot();
        state.frozen_leaf_count = std::mem::take(&mut state.dirty_leaf_count);
        state.captured_leaves.reserve(state.frozen_leaf_count as usize);
        state.replay_leaves = 0;
        let volumes = &mut state.volumes;
        Self {
            stage: Stage::Leaves,
            slice_chunks_left: 0,
            bitmap_page_count: state.live.page_count(),
            volumes: EncodedTree { page_count: volumes.page_count(), changed: volumes.snapshot().into_iter() },
            tails: EncodedTree {
                page_count: volumes.tail_page_count(),
                changed: volumes.tail_snapshot().unwrap_or_default().into_iter(),
            },
            logs: state.deltas.logs.snapshot(),
            directory: EncodedTree::default(),
            collected_mirrors: VecDeque::new(),
            due_mirrors: VecDeque::new(),
        }
    }

    pub(crate) fn begin_slice(&mut self) {
        self.slice_chunks_left = SLICE_CHUNKS_MAX;
    }

    pub(crate) fn is_serialized(&self) -> bool {
        self.stage == Stage::Serialized && self.collected_mirrors.is_empty() && self.due_mirrors.is_empty()
    }

    /// None after the last page, and when the sweep has used up this slice.
    pub(crate) fn next_page(&mut self, state: &mut State, trees: &mut [Tree]) -> Option<PageWrite> {
        while self.stage == Stage::Leaves {
            if let Some(leaf) = state.captured_leaves.pop_front() {
                return Some(state.serialize(leaf));
            }
            self.slice_chunks_left = self.slice_chunks_left.checked_sub(1)?;
            if let Some(chunk) = state.chunks.next_frozen() {
                state.capture(chunk);
                continue;
            }
            assert_eq!(state.frozen_leaf_count, 0, "the count of dirty leaves is exact");
            state.captured_leaves.shrink_to_fit();
            state.chunks.trim_pages();
            self.begin_tree(BITMAP_TREE, state, trees);
        }
        if self.collected_mirrors.len() >= MIRROR_BATCH_PAGES {
            self.due_mirrors.append(&mut self.collected_mirrors);
        }
        if let Some(mirror) = self.due_mirrors.pop_front() {
            return Some(mirror);
        }
        let mut bytes = BufMut::recycled(SLOT);
        let Some((pointer, name)) = self.next_tree_page(&mut bytes, state, trees) else {
            return self.collected_mirrors.pop_front();
        };
        let bytes = bytes.freeze();
        if pointer.mirror != 0 && !planted!("store_mirror_not_written") {
            self.collected_mirrors.push_back(PageWrite {
                slot: pointer.mirror,
                name,
                bytes: bytes.clone(),
                leaf: None,
            });
        }
        Some(PageWrite { slot: pointer.slot, name, bytes, leaf: None })
    }

    fn next_tree_page(
        &mut self,
        out: &mut [u8],
        state: &mut State,
        trees: &mut [Tree],
    ) -> Option<(Pointer, IndexPage)> {
        loop {
            match self.stage {
                Stage::Pages { tree } => {
                    let index = match tree {
                        BITMAP_TREE => state.live.next_snapshot_page(out),
                        CHUNK_TREE => state.chunks.next_snapshot_page(out),
                        VOLUME_TREE => self.volumes.next_page(out),
                        TAIL_TREE => self.tails.next_page(out),
                        PATCH_TREE => state.live.patches.next_snapshot_page(out),
                        DIRECTORY_TREE => self.directory.next_page(out),
                        log => self.logs[log - FIRST_LOG_TREE].next_page(out),
                    };
                    if let Some(index) = index {
                        return Some(trees[tree].replace_page(index, out, &mut state.space));
                    }
                    self.stage = Stage::Pointers { tree };
                }
                Stage::Pointers { tree } => {
                    if let Some(placed) = trees[tree].next_pointer_page(out, &mut state.space) {
                        return Some(placed);
                    }
                    self.begin_tree(tree + 1, state, trees);
                }
                Stage::Leaves | Stage::Serialized => return None,
            }
        }
    }

    fn begin_tree(&mut self, tree: usize, state: &mut State, trees: &mut [Tree]) {
        let page_count = match tree {
            BITMAP_TREE => self.bitmap_page_count,
            CHUNK_TREE => state.chunks.page_count(),
            VOLUME_TREE => self.volumes.page_count,
            TAIL_TREE => self.tails.page_count,
            PATCH_TREE => state.live.patches.page_count(),
            FIRST_LOG_TREE..DIRECTORY_TREE if !self.logs.is_empty() => self.logs[tree - FIRST_LOG_TREE].page_count,
            DIRECTORY_TREE => {
                self.directory = directory_of(&trees[FIRST_LOG_TREE..DIRECTORY_TREE]);
                self.directory.page_count
            }
            _ => {
                state.space.end_allocation();
                self.stage = Stage::Serialized;
                return;
            }
        };
        trees[tree].resize(page_count as usize, &mut state.space);
        self.stage = Stage::Pages { tree };
    }
}

impl State {
    /// If the chunk is frozen, gives its changed leaves new slots and keeps them for the running checkpoint.
    pub(crate) fn capture(&mut self, chunk: ChunkId) {
        let Some(owner) = self.chunks.get_frozen(chunk) else { return };
        let references = &mut owner.open_mut().leaves;
        let is_dirty = |handle: u32| handle != NOT_CACHED && self.cache.get(handle).is_dirty();
        let numbers: Vec<usize> = (0..references.len()).filter(|number| is_dirty(references[*number].cached)).collect();
        let slots = self.space.allocate(numbers.len() as u64);
        self.frozen_leaf_count -= numbers.len() as u64;
        for (number, slot) in numbers.into_iter().zip(slots) {
            let reference = &mut references[number];
            assert!(self.live.change_with_snapshot(slot, true), "a free slot is not live");
            self.sums.toggle_leaf(chunk, number as u32, reference);
            let old = std::mem::replace(&mut reference.slot, slot);
            self.sums.toggle_leaf(chunk, number as u32, reference);
            self.unplaced_leaves -= u64::from(old == 0);
            // A slot that is not live here belongs to two leaves on a forged disk: it is left alone.
            if old != 0 && !planted!("store_leaks_slots") && self.live.change_with_snapshot(old, false) {
                self.space.release_replaced(old);
            }
            let leaf = self.cache.snapshot(reference.cached);
            self.captured_leaves.push_back(SnapshotLeaf { chunk, number: number as u32, leaf });
        }
        self.chunks.mark_captured(chunk);
    }

    /// The cache holds the leaf until it is written, so nothing reads its slot before the pointer has its checksum.
    fn serialize(&mut self, SnapshotLeaf { chunk, number, leaf }: SnapshotLeaf) -> PageWrite {
        let mut bytes = BufMut::recycled(SLOT);
        leaf.encode(&mut bytes);
        self.cache.release_snapshot(leaf);
        let reference = self.chunks.snapshot_leaf(chunk, number);
        let before = *reference;
        reference.checksum = bound_checksum(&bytes, PageKind::Leaf, chunk.0, u64::from(number));
        // The chunk may have been deleted since the snapshot.
        if self.sums.is_active() && self.live.get(reference.slot) {
            self.sums.toggle_leaf(chunk, number, &before);
            self.sums.toggle_leaf(chunk, number, reference);
        }
        let name = IndexPage::leaf(chunk, number, reference.checksum);
        PageWrite { slot: reference.slot, name, bytes: bytes.freeze(), leaf: Some((chunk, number)) }
    }
}
