//! Metadata trees: an array of 4 KiB pages reached through pages of checksummed pointers, all copy-on-write.
//!
//! Each checkpoint writes the pages that changed and the pointer pages above them, and the superblock points to the
//! top. The pointers of all levels stay in memory (24 bytes a page).
//!
//! The trees of format 2 are *mirrored*: each of their pages is in two slots, and its pointer names both.

use crate::deltas::logs::LOG_COUNT;
use crate::index_page::IndexPage;
use crate::layout::bytes::{Put, Take};
use crate::layout::superblock::TreeRoot;
use crate::layout::{PageKind, Pointer, SLOT, bound_checksum};
use crate::space::Space;
use std::collections::BTreeSet;

/// Pointers a pointer page holds.
pub(crate) const FANOUT: usize = 256;
pub(crate) const MIRRORED_FANOUT: usize = 170;
/// Slots that a page of a mirrored tree takes.
pub(crate) const COPIES: u64 = 2;
pub(crate) const BITMAP_TREE: usize = 0;
pub(crate) const CHUNK_TREE: usize = 1;
pub(crate) const VOLUME_TREE: usize = 2;
pub(crate) const TAIL_TREE: usize = 3;
/// Number of the tree of the bitmap's patches.
pub(crate) const PATCH_TREE: usize = 4;
/// Number of the first delta log.
pub(crate) const FIRST_LOG_TREE: usize = 5;
/// Number of the tree whose page has the roots of the delta logs. It is the last.
pub(crate) const DIRECTORY_TREE: usize = FIRST_LOG_TREE + LOG_COUNT;

/// The numbers of all trees. The directory leads to the logs, the bitmap needs its patches, and chunks their deltas.
pub(crate) fn load_order() -> impl Iterator<Item = usize> {
    std::iter::once(DIRECTORY_TREE).chain(PATCH_TREE..DIRECTORY_TREE).chain(BITMAP_TREE..=TAIL_TREE)
}

pub(crate) fn is_mirrored(tree: u64) -> bool {
    tree >= PATCH_TREE as u64
}

fn fanout(tree: u64) -> usize {
    if is_mirrored(tree) { MIRRORED_FANOUT } else { FANOUT }
}

pub(crate) fn tree_name(number: usize) -> &'static str {
    match number {
        BITMAP_TREE => "bitmap tree",
        CHUNK_TREE => "chunk tree",
        VOLUME_TREE => "volume tree",
        TAIL_TREE => "tail tree",
        PATCH_TREE => "patch tree",
        DIRECTORY_TREE => "delta directory",
        _ => "delta log",
    }
}

/// One tree. `levels[0]` points to the pages, `levels[n]` to the pointer pages of `levels[n - 1]`; the last level has
/// one pointer, or none when the tree is empty.
pub(crate) struct Tree {
    pub(crate) number: u64,
    pub(crate) levels: Vec<Vec<Pointer>>,
    /// Depth and index of the pointer pages that the running checkpoint has yet to write.
    stale: BTreeSet<(usize, usize)>,
}

/// Sizes of the levels of a tree of `pages` pages, lowest first.
fn level_sizes(tree: u64, pages: usize) -> Vec<usize> {
    let mut sizes = vec![pages];
    let mut size = pages;
    while size > 1 {
        size = size.div_ceil(fanout(tree));
        sizes.push(size);
    }
    sizes
}

impl Tree {
    /// Upper bound of the pages an update of `dirty` pages writes when the tree has `pages` pages.
    pub(crate) fn update_cost(dirty: u64, pages: u64) -> u64 {
        dirty + pages / FANOUT as u64 + pages / (FANOUT * FANOUT) as u64 + 4
    }

    /// The same for a mirrored tree, in slots.
    pub(crate) fn mirrored_update_cost(dirty: u64, pages: u64) -> u64 {
        COPIES * (dirty + pages / (MIRRORED_FANOUT as u64 - 1) + 4)
    }

    /// True if these bytes have the checksum that the tree has for page `index`.
    pub(crate) fn is_page(&self, index: usize, bytes: &[u8]) -> bool {
        bound_checksum(bytes, PageKind::Tree, self.number, page_number(0, index)) == self.levels[0][index].checksum
    }

    pub(crate) fn page(&self, depth: usize, index: usize) -> IndexPage {
        IndexPage::of_tree(self.number, page_number(depth, index), self.levels[depth][index].checksum)
    }

    pub(crate) fn root(&self) -> TreeRoot {
        let top = self.levels.last().and_then(|level| level.first()).copied().unwrap_or_default();
        TreeRoot { pages: self.levels[0].len() as u64, top }
    }

    /// Gives the tree `pages` pages. A checkpoint does this before it replaces any.
    pub(crate) fn resize(&mut self, pages: usize, space: &mut Space) {
        assert!(self.stale.is_empty(), "the last checkpoint has written all pointer pages");
        if pages == self.levels[0].len() {
            return;
        }
        let sizes = level_sizes(self.number, pages);
        let mut resize = |level: &mut Vec<Pointer>, size: usize| {
            for pointer in level.iter().skip(size) {
                release(*pointer, space);
            }
            level.resize(size, Pointer::default());
        };
        let pointer_pages = sizes.get(1).copied().unwrap_or(0);
        let mut first_stale = pointer_pages.saturating_sub(1);
        if sizes.len() != self.levels.len() {
            // A change of depth rebuilds the pointer pages; pages themselves stay.
            for level in &mut self.levels[1..] {
                resize(level, 0);
            }
            self.levels.resize(sizes.len(), Vec::new());
            first_stale = 0;
        }
        for (level, size) in self.levels.iter_mut().zip(sizes) {
            resize(level, size);
        }
        self.stale.extend((first_stale..pointer_pages).map(|index| (1, index)));
    }

    /// Gives page `index` new content, and returns where to write that to.
    pub(crate) fn replace_page(&mut self, index: usize, bytes: &[u8], space: &mut Space) -> (Pointer, IndexPage) {
        self.replace(0, index, bytes, space)
    }

    /// Puts the next pointer page into `out`, from the bottom up, and returns its place. Call it after the last
    /// [`replace_page`](Self::replace_page).
    pub(crate) fn next_pointer_page(&mut self, out: &mut [u8], space: &mut Space) -> Option<(Pointer, IndexPage)> {
        let (depth, index) = self.stale.pop_first()?;
        out.copy_from_slice(&pointer_page(self.number, &self.levels[depth - 1], index));
        Some(self.replace(depth, index, out, space))
    }

    fn replace(&mut self, depth: usize, index: usize, bytes: &[u8], space: &mut Space) -> (Pointer, IndexPage) {
        let slot = space.allocate(1)[0];
        let checksum = bound_checksum(bytes, PageKind::Tree, self.number, page_number(depth, index));
        let mirror = if is_mirrored(self.number) { space.allocate_mirror() } else { 0 };
        let pointer = Pointer { slot, checksum, mirror };
        release(std::mem::replace(&mut self.levels[depth][index], pointer), space);
        if depth + 1 < self.levels.len() {
            self.stale.insert((depth + 1, index / fanout(self.number)));
        }
        (pointer, self.page(depth, index))
    }
}

fn release(pointer: Pointer, space: &mut Space) {
    for slot in [pointer.slot, pointer.mirror].into_iter().take_while(|slot| *slot != 0) {
        space.release_replaced(slot);
    }
}

/// The page's number in its checksum. It includes the depth, so that pages of different levels cannot be confused.
pub(crate) fn page_number(depth: usize, index: usize) -> u64 {
    ((depth as u64) << 56) | index as u64
}

pub(crate) fn pointer_page(tree: u64, below: &[Pointer], index: usize) -> Vec<u8> {
    let mut bytes = vec![0; SLOT];
    let mut put = Put::new(&mut bytes);
    for pointer in below.iter().skip(index * fanout(tree)).take(fanout(tree)) {
        put.u64(pointer.slot);
        put.u64(pointer.checksum);
        if is_mirrored(tree) {
            put.u64(pointer.mirror);
        }
    }
    bytes
}

/// Loads a tree level by level from the top; the caller reads the pages it asks for.
pub(crate) struct TreeLoad {
    pub(crate) number: u64,
    sizes: Vec<usize>,
    levels: Vec<Vec<Pointer>>,
    /// The level whose pointed-to pages are to be read next.
    depth: usize,
    slot_count: u64,
}

impl TreeLoad {
    pub(crate) fn new(number: u64, root: TreeRoot, slot_count: u64) -> Self {
        let sizes = level_sizes(number, root.pages as usize);
        let mut levels: Vec<Vec<Pointer>> = vec![Vec::new(); sizes.len()];
        let depth = sizes.len() - 1;
        if root.pages > 0 {
            levels[depth] = vec![root.top];
        }
        Self { number, sizes, levels, depth, slot_count }
    }

    /// Pages to read now, in order; absent pages (slot 0) are skipped by the caller.
    pub(crate) fn wanted(&self) -> &[Pointer] {
        &self.levels[self.depth]
    }

    /// True when [`wanted`](Self::wanted) are the pages themselves.
    pub(crate) fn at_pages(&self) -> bool {
        self.depth == 0
    }

    /// The page at `index` of the current level.
    pub(crate) fn page(&self, index: usize) -> IndexPage {
        IndexPage::of_tree(self.number, page_number(self.depth, index), self.wanted()[index].checksum)
    }

    /// The slots that hold the page at `index` of the current level.
    pub(crate) fn slots(&self, index: usize) -> impl Iterator<Item = u64> + use<> {
        let Pointer { slot, mirror, .. } = self.wanted()[index];
        let count = if slot == 0 { 0 } else { 1 + usize::from(is_mirrored(self.number)) };
        [slot, mirror].into_iter().take(count)
    }

    /// Checks the page at `index` of the current level.
    pub(crate) fn check(&self, index: usize, bytes: &[u8]) -> bool {
        let pointer = self.levels[self.depth][index];
        bound_checksum(bytes, PageKind::Tree, self.number, page_number(self.depth, index)) == pointer.checksum
    }

    /// Takes the pointer pages of the current level, in order (none for an absent page), and goes one level down; false
    /// when a pointer leads outside the disk.
    #[must_use]
    pub(crate) fn descend(&mut self, pages: &mut dyn FnMut(usize) -> Option<cairn_env::Buf>) -> bool {
        let below = self.sizes[self.depth - 1];
        let mut pointers = Vec::with_capacity(below);
        for index in 0..self.levels[self.depth].len() {
            let bytes = pages(index);
            let mut take = Take::new(bytes.as_deref().unwrap_or(&[]));
            for _ in 0..fanout(self.number).min(below - pointers.len()) {
                let slot = take.u64().unwrap_or(0);
                let checksum = take.u64().unwrap_or(0);
                let mirror = if is_mirrored(self.number) { take.u64().unwrap_or(0) } else { 0 };
                if slot.max(mirror) >= self.slot_count {
                    return false;
                }
                pointers.push(Pointer { slot, checksum, mirror });
            }
        }
        self.depth -= 1;
        self.levels[self.depth] = pointers;
        true
    }

    pub(crate) fn finish(self) -> Tree {
        Tree { number: self.number, levels: self.levels, stale: BTreeSet::new() }
    }
}
