//! Where the blocks of a sealed layer are: its index, and the layout of its stripe groups. Both are stored formats:
//! `docs/formats/erasure-coding.md`.
//!
//! The blocks that the layer has are numbered in the order of their addresses. That *packed* sequence is cut into
//! *strips*, M strips and their parity are a *stripe*, and consecutive stripes fill a group.

use crate::blocks::{self, BlockSet, Blocks};
use cairn_env::{Buf, BufMut};
use cairn_erasure::Code;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use cairn_wire::mds::layers::LAYER_HEADER_OFFSET;
use cairn_wire::mds::stripes::Encoding;

/// The first block of a shard within its volume. It is the header, and the rest of its strip is unused.
pub(crate) const SHARD_START: u64 = LAYER_HEADER_OFFSET / BLOCK_SIZE_U64;
/// Blocks that one page of the index covers: 64 MiB.
pub(crate) const PAGE_SPAN: u64 = 64 * WORDS as u64;
const _: () = assert!(PAGE_SPAN == cairn_wire::mds::layers::INDEX_PAGE_SPAN);
const WORDS: usize = 256;
/// Kind and format version of a page of the index.
const MAGIC: [u8; 8] = *b"CAIRNIX\x01";
const BITMAP_OFFSET: usize = BLOCK_SIZE - 8 * WORDS;

/// The layout of the groups of one layer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Geometry {
    pub encoding: Encoding,
    /// Blocks in a strip: 256 KiB, or less in small chunks.
    pub strip: u64,
    /// Stripes in a full group.
    pub stripes: u64,
}

/// A block of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub group: u64,
    pub position: usize,
    /// Within the chunk of the shard.
    pub block: u64,
}

impl Geometry {
    pub(crate) fn new(encoding: Encoding, chunk_size: u64) -> Self {
        let chunk_blocks = chunk_size / BLOCK_SIZE_U64;
        let strip = (chunk_blocks / 32).min(64);
        Self { encoding, strip, stripes: chunk_blocks / strip - 1 }
    }

    pub(crate) fn code(&self) -> Code {
        Code::new(self.encoding.data.into(), self.encoding.parity.into()).expect("the metadata servers check schemes")
    }

    /// Data blocks in a stripe.
    pub(crate) fn width(&self) -> u64 {
        self.strip * u64::from(self.encoding.data)
    }

    pub(crate) fn address(&self, packed: u64) -> Address {
        let (stripe, within) = (packed / self.width(), packed % self.width());
        let block = (stripe % self.stripes + 1) * self.strip + within % self.strip;
        Address { group: stripe / self.stripes, position: (within / self.strip) as usize, block }
    }

    /// The inverse of [`Self::address`]; none for parity and for the header.
    pub(crate) fn packed(&self, Address { group, position, block }: Address) -> Option<u64> {
        let stripe = group * self.stripes + (block / self.strip).checked_sub(1)?;
        let within = position as u64 * self.strip + block % self.strip;
        (position < self.encoding.data.into()).then(|| stripe * self.width() + within)
    }

    /// The blocks of each shard of a group that are in use, in a layer that has `blocks` in all.
    pub(crate) fn used(&self, group: u64, blocks: u64) -> Blocks {
        let stripes = blocks.div_ceil(self.width()).saturating_sub(group * self.stripes).min(self.stripes);
        self.strip..(stripes + 1) * self.strip
    }
}

/// One page of the index: which blocks of its span the layer has, and their packed numbers.
pub(crate) struct IndexPage {
    first: u64,
    bits: [u64; WORDS],
    /// The number of set bits before each word.
    ranks: [u16; WORDS],
}

impl IndexPage {
    /// The page in which `present`, all within one span, have the packed numbers from `first` on.
    pub(crate) fn encode(first: u64, present: &BlockSet) -> Buf {
        let mut page = BufMut::zeroed(BLOCK_SIZE);
        page[..16].copy_from_slice([MAGIC, first.to_le_bytes()].as_flattened());
        for bit in present.iter().flat_map(Clone::clone).map(|block| (block % PAGE_SPAN) as usize) {
            page[BITMAP_OFFSET + bit / 8] |= 1 << (bit % 8);
        }
        page.freeze()
    }

    /// Reads a page of a layer that has `blocks` in all. Returns none if it cannot be one.
    pub(crate) fn decode(page: &[u8], blocks: u64) -> Option<Self> {
        let word = |at: usize| u64::from_le_bytes(page[at..at + 8].try_into().expect("eight bytes"));
        let (first, bits): (_, [u64; WORDS]) = (word(8), std::array::from_fn(|index| word(BITMAP_OFFSET + 8 * index)));
        let mut count = 0;
        let ranks = bits.map(|word| {
            count += word.count_ones() as u16;
            count - word.count_ones() as u16
        });
        let is_valid = page[..8] == MAGIC && first.checked_add(count.into()).is_some_and(|end| end <= blocks);
        is_valid.then_some(Self { first, bits, ranks })
    }

    fn has(&self, block: u64) -> bool {
        self.bits[(block % PAGE_SPAN / 64) as usize] >> (block % 64) & 1 == 1
    }

    /// The packed number of the first present block at or after `block`.
    fn rank(&self, block: u64) -> u64 {
        let word = (block % PAGE_SPAN / 64) as usize;
        self.first + u64::from(self.ranks[word]) + u64::from((self.bits[word] & ((1 << (block % 64)) - 1)).count_ones())
    }

    /// The packed numbers of the present blocks of a run.
    pub(crate) fn packed(&self, blocks: &Blocks) -> Blocks {
        self.rank(blocks.start)..self.rank(blocks.end - 1) + u64::from(self.has(blocks.end - 1))
    }

    /// The runs of present blocks.
    pub(crate) fn present(&self, blocks: Blocks) -> impl Iterator<Item = Blocks> + '_ {
        blocks::runs_by(blocks, 1, |block| self.has(block)).filter(|(is_present, _)| *is_present).map(|(_, run)| run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_blocks_have_fixed_addresses() {
        let geometry = Geometry::new(Encoding { data: 3, parity: 2 }, 64 << 20);
        for (packed, group, position, block) in
            [(0, 0, 0, 64), (65, 0, 1, 65), (192, 0, 0, 128), (255 * 192 - 1, 0, 2, 16383), (255 * 192, 1, 0, 64)]
        {
            let address = Address { group, position, block };
            assert_eq!((geometry.address(packed), geometry.packed(address)), (address, Some(packed)));
        }
        assert_eq!([0, 1].map(|group| geometry.used(group, 256 * 192 + 1)), [64..16384, 64..192]);
        assert_eq!(Geometry::new(geometry.encoding, 1 << 20).strip, 8);
    }

    #[test]
    fn a_page_gives_the_packed_numbers_of_its_blocks() {
        let at = |blocks: Blocks| PAGE_SPAN + blocks.start..PAGE_SPAN + blocks.end;
        let present: BlockSet = [at(1..3), at(60..70), at(PAGE_SPAN - 1..PAGE_SPAN)].into();
        let stored = IndexPage::encode(100, &present);
        assert_eq!((&stored[..9], stored[2048]), (&b"CAIRNIX\x01\x64"[..], 0b110));
        let page = IndexPage::decode(&stored, 113).unwrap();
        assert_eq!(page.present(at(0..PAGE_SPAN)).collect::<BlockSet>(), present);
        let packed = [0..1, 2..65, 64..PAGE_SPAN].map(|run| page.packed(&at(run)));
        assert_eq!(packed, [100..100, 101..107, 106..113]);
        assert!(IndexPage::decode(&stored, 112).is_none(), "it names more blocks than the layer has");
    }
}
