//! Makes a store that looks as if it had been overwritten at random for years, without writing its data.
//!
//! Four fifths of the slots are in use, at random. All chunks are full, and no two neighboring blocks have neighboring
//! slots. Every block is zeros, so it can be a hole of a sparse file. Only the leaves that the caller selects get their
//! bytes; the others read as lost. Benchmarks and tests use this to measure disks that their machine does not have.

use crate::api::StoreConfig;
use crate::bitmap::SLOTS_PER_PAGE;
use crate::chunks::{ChunkInfo, LeafRef, NOT_CACHED, begin_page, put_record};
use crate::format::empty_chain;
use crate::layout::superblock::{LABEL_BYTES, Superblock, TreeRoot};
use crate::layout::{
    FORMAT_FIRST, LEAF_BLOCKS, PageKind, Pointer, SLOT, SLOT_U64, SLOTS_MAX, SLOTS_MIN, SUPERBLOCK_SLOTS,
    bound_checksum,
};
use crate::leaf::{Entry, LEAF_ENTRIES, Leaf};
use crate::read::ZERO_BLOCK_CHECKSUM;
use crate::tree::{BITMAP_TREE, CHUNK_TREE, FANOUT, page_number, pointer_page};
use cairn_stdx::Rng;
use cairn_types::{ChunkId, ChunkVersion, LayerId, VolumeId};

/// The volume of all chunks. Their ids count from 1.
pub const VOLUME: VolumeId = VolumeId(1);
/// The version of all chunks and blocks.
pub const VERSION: ChunkVersion = ChunkVersion(1);
/// Leaves of a chunk of 64 MiB.
pub const CHUNK_LEAVES: u64 = 64;

const CHUNK_BLOCKS: u32 = CHUNK_LEAVES as u32 * LEAF_BLOCKS;
/// The size of a tag that lists three replicas.
const TAG_BYTES: usize = 76;
const CHUNKS_PER_PAGE: u64 = 4;
/// The bitmap repeats after this many words. It is a prime, so that neighboring pages differ.
const PATTERN_WORDS: u64 = 16_381;
/// Words at the start that stay free for the superblocks and the first groups.
const RESERVED_WORDS: u64 = 6;

/// The plan of an aged store.
pub struct AgedStore {
    slot_count: u64,
    pattern: Vec<u64>,
}

impl AgedStore {
    /// For a device of `size` bytes.
    ///
    /// # Panics
    /// When no store can have that size.
    pub fn new(size: u64) -> Self {
        let slot_count = size / SLOT_U64;
        assert!((SLOTS_MIN..=SLOTS_MAX).contains(&slot_count), "no store has {size} bytes");
        let mut rng = Rng::new(slot_count);
        let mut random_word = || (0..64).fold(0, |word, bit| word | u64::from(rng.chance(4, 5)) << bit);
        Self { slot_count, pattern: (0..PATTERN_WORDS).map(|_| random_word()).collect() }
    }

    /// How many chunks the used slots hold. What is left over, less than one chunk, has no owner.
    pub fn chunk_count(&self) -> u64 {
        let ones = |words: u64| -> u64 {
            let period = |end: u64| self.pattern[..end as usize].iter().map(|word| u64::from(word.count_ones())).sum();
            let whole: u64 = period(PATTERN_WORDS);
            words / PATTERN_WORDS * whole + period(words % PATTERN_WORDS)
        };
        (ones(self.slot_count / 64) - ones(RESERVED_WORDS)) / (u64::from(CHUNK_BLOCKS) + CHUNK_LEAVES)
    }

    /// Passes each slot that is not zeros to `write`, with its byte offset. `has_leaf` selects the leaves, which are
    /// numbered through all chunks from 0.
    pub fn write(&self, config: &StoreConfig, has_leaf: &dyn Fn(u64) -> bool, write: &mut dyn FnMut(u64, &[u8])) {
        let mut writer = Writer::new(self, write);
        let bitmap_pages = (0..self.slot_count.div_ceil(SLOTS_PER_PAGE)).map(|page| writer.bitmap_page(page)).collect();
        let bitmap = writer.tree(BITMAP_TREE, bitmap_pages);
        let chunk_count = self.chunk_count();
        let chunk_page = |page| writer.chunk_page(page, chunk_count, has_leaf);
        let chunk_pages = (0..chunk_count.div_ceil(CHUNKS_PER_PAGE)).map(chunk_page).collect();
        let chunks = writer.tree(CHUNK_TREE, chunk_pages);
        for (generation, slots) in (0..).zip(SUPERBLOCK_SLOTS) {
            let superblock = Superblock {
                version: FORMAT_FIRST,
                cluster: config.cluster,
                store_uuid: config.store_uuid,
                slot_count: self.slot_count,
                generation,
                chain: empty_chain(config),
                trees: [bitmap, chunks, TreeRoot::default(), TreeRoot::default()],
                label: [0; LABEL_BYTES],
                patches: TreeRoot::default(),
                delta_directory: TreeRoot::default(),
            };
            for slot in slots {
                write(slot * SLOT_U64, &superblock.encode());
            }
        }
    }

    fn word(&self, index: u64) -> u64 {
        let is_used = (RESERVED_WORDS..self.slot_count / 64).contains(&index);
        if is_used { self.pattern[(index % PATTERN_WORDS) as usize] } else { 0 }
    }

    fn is_live(&self, slot: u64) -> bool {
        self.word(slot / 64) >> (slot % 64) & 1 == 1
    }
}

struct Writer<'a> {
    plan: &'a AgedStore,
    write: &'a mut dyn FnMut(u64, &[u8]),
    /// It has no divisor in common with the number of slots, so stepping by it visits each slot once.
    stride: u64,
    live_cursor: u64,
    free_cursor: u64,
}

impl<'a> Writer<'a> {
    fn new(plan: &'a AgedStore, write: &'a mut dyn FnMut(u64, &[u8])) -> Self {
        let mut stride = plan.slot_count * 618 / 1000;
        while greatest_common_divisor(stride, plan.slot_count) != 1 {
            stride += 1;
        }
        Self { plan, write, stride, live_cursor: 0, free_cursor: plan.slot_count / 2 }
    }

    fn next_live_slot(&mut self) -> u64 {
        loop {
            self.live_cursor += self.stride;
            if self.live_cursor >= self.plan.slot_count {
                self.live_cursor -= self.plan.slot_count;
            }
            if self.plan.is_live(self.live_cursor) {
                return self.live_cursor;
            }
        }
    }

    /// Writes a page into the next hole, as a checkpoint would.
    fn page(&mut self, tree: usize, number: u64, bytes: &[u8]) -> Pointer {
        self.free_cursor += 1;
        while self.plan.is_live(self.free_cursor) {
            self.free_cursor += 1;
        }
        (self.write)(self.free_cursor * SLOT_U64, bytes);
        Pointer {
            slot: self.free_cursor,
            checksum: bound_checksum(bytes, PageKind::Tree, tree as u64, number),
            mirror: 0,
        }
    }

    fn bitmap_page(&mut self, page: u64) -> Pointer {
        let mut bytes = [0; SLOT];
        for (out, index) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(page * SLOTS_PER_PAGE / 64..) {
            *out = self.plan.word(index).to_le_bytes();
        }
        self.page(BITMAP_TREE, page, &bytes)
    }

    fn chunk_page(&mut self, page: u64, chunk_count: u64, has_leaf: &dyn Fn(u64) -> bool) -> Pointer {
        let indexes = page * CHUNKS_PER_PAGE..chunk_count.min((page + 1) * CHUNKS_PER_PAGE);
        let mut bytes = [0; SLOT];
        let mut put = begin_page(&mut bytes, (indexes.end - indexes.start) as usize);
        for index in indexes {
            let chunk = ChunkId(index + 1);
            let leaf = |number| self.leaf(chunk, number, has_leaf(index * CHUNK_LEAVES + number));
            let leaves: Vec<LeafRef> = (0..CHUNK_LEAVES).map(leaf).collect();
            let info = ChunkInfo {
                volume: VOLUME,
                layer: LayerId(1),
                index,
                version: VERSION,
                block_count: CHUNK_BLOCKS,
                mapped_blocks: CHUNK_BLOCKS,
                tag: vec![0; TAG_BYTES],
            };
            put_record(&mut put, chunk, &info, ChunkVersion(0), &leaves);
        }
        self.page(CHUNK_TREE, page, &bytes)
    }

    fn leaf(&mut self, chunk: ChunkId, number: u64, has_bytes: bool) -> LeafRef {
        let mut reference = LeafRef { slot: self.next_live_slot(), checksum: 0, cached: NOT_CACHED };
        if has_bytes {
            let mut entries = [Entry::default(); LEAF_ENTRIES];
            entries.fill_with(|| Entry::mapped(self.next_live_slot(), VERSION, ZERO_BLOCK_CHECKSUM));
            let mut bytes = [0; SLOT];
            Leaf::pack(&entries).encode(&mut bytes);
            reference.checksum = bound_checksum(&bytes, PageKind::Leaf, chunk.0, number);
            (self.write)(reference.slot * SLOT_U64, &bytes);
        }
        reference
    }

    /// Writes the pointer pages above `level`.
    fn tree(&mut self, tree: usize, mut level: Vec<Pointer>) -> TreeRoot {
        let pages = level.len() as u64;
        let mut depth = 0;
        while level.len() > 1 {
            depth += 1;
            let above = |index| self.page(tree, page_number(depth, index), &pointer_page(tree as u64, &level, index));
            level = (0..level.len().div_ceil(FANOUT)).map(above).collect();
        }
        TreeRoot { pages, top: level.first().copied().unwrap_or_default() }
    }
}

fn greatest_common_divisor(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}
