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
use rangemap::RangeSet;
use std::ops::Range;

/// The first block of a shard within its volume. It is the header, and the rest of its strip is unused.
pub(crate) const SHARD_START: u64 = LAYER_HEADER_OFFSET / BLOCK_SIZE_U64;
/// Blocks that one page of the index covers: 64 MiB.
pub(crate) const PAGE_SPAN: u64 = 64 * WORDS as u64;
const _: () = assert!(PAGE_SPAN == cairn_wire::mds::layers::INDEX_PAGE_SPAN);
const WORDS: usize = 256;
/// Kind and format version of a page of the index.
const MAGIC: [u8; 8] = *b"CAIRNIX\x01";
/// The same when some of its stripes are pruned.
const PRUNED_MAGIC: [u8; 8] = *b"CAIRNIX\x02";
/// Where such a page has a bit for each of its stripes. A stripe has at least 8 blocks.
const PRUNED_BYTES: Range<usize> = 16..16 + PAGE_SPAN as usize / 64 + 1;
/// Kind and format version of the list of pruned stripes in the header block of a shard, and the place of its bits.
const MARKS_MAGIC: [u8; 8] = *b"CAIRNPR\x01";
const MARKS_BYTES: Range<usize> = 8..BLOCK_SIZE / 2;
const BITMAP_OFFSET: usize = BLOCK_SIZE - 8 * WORDS;

fn has_bit(bits: &[u8], bit: u64) -> bool {
    bits.get(bit as usize / 8).is_some_and(|byte| byte >> (bit % 8) & 1 == 1)
}

fn set_bit(bits: &mut [u8], bit: u64) {
    bits[bit as usize / 8] |= 1 << (bit % 8);
}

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
        let stripe = packed / self.width();
        let within = packed % self.width();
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

    /// The numbers of the stripes that `count` blocks of a shard belong to.
    pub(crate) fn stripes_at(&self, at: Address, count: u64) -> Range<u64> {
        let stripe = |block: u64| at.group * self.stripes + block / self.strip - 1;
        stripe(at.block)..stripe(at.block + count - 1) + 1
    }

    /// The blocks that adjacent stripes of one group have in each shard.
    pub(crate) fn strips(&self, stripes: &Range<u64>) -> Blocks {
        let start = (stripes.start % self.stripes + 1) * self.strip;
        start..start + (stripes.end - stripes.start) * self.strip
    }

    /// The stripes that the header block of a shard of this group marks as pruned.
    pub(crate) fn marks(&self, group: u64, header: &[u8]) -> RangeSet<u64> {
        let bits = if header.starts_with(&MARKS_MAGIC) { &header[MARKS_BYTES] } else { &[] };
        let runs = blocks::runs_by(0..self.stripes, 1, |bit| has_bit(bits, bit)).filter(|(is_set, _)| *is_set);
        runs.map(|(_, run)| group * self.stripes + run.start..group * self.stripes + run.end).collect()
    }

    /// Adds those of `stripes` that are in its group to the marks in the header block of a shard.
    pub(crate) fn mark(&self, group: u64, header: &mut [u8], stripes: &RangeSet<u64>) {
        for bit in (0..self.stripes).filter(|bit| stripes.contains(&(group * self.stripes + bit))) {
            header[..8].copy_from_slice(&MARKS_MAGIC);
            set_bit(&mut header[MARKS_BYTES], bit);
        }
    }
}

/// One page of the index: which blocks of its span the layer has, and their packed numbers.
pub(crate) struct IndexPage {
    first: u64,
    bits: [u64; WORDS],
    /// The number of set bits before each word.
    ranks: [u16; WORDS],
    /// A bit for each stripe from that of `first` on, which is set if it is pruned. Empty if none is.
    pruned: Vec<u8>,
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
        let first = word(8);
        let bits: [u64; WORDS] = std::array::from_fn(|index| word(BITMAP_OFFSET + 8 * index));
        let mut count = 0;
        let ranks = bits.map(|word| {
            count += word.count_ones() as u16;
            count - word.count_ones() as u16
        });
        let pruned = if page[..8] == PRUNED_MAGIC { page[PRUNED_BYTES].to_vec() } else { Vec::new() };
        let is_known = page[..8] == MAGIC || page[..8] == PRUNED_MAGIC;
        let is_valid = is_known && first.checked_add(count.into()).is_some_and(|end| end <= blocks);
        is_valid.then_some(Self { first, bits, ranks, pruned })
    }

    /// A valid page, with those of `stripes` pruned that it has blocks of. A stripe has `width` blocks.
    pub(crate) fn prune(&self, stored: &[u8], stripes: &RangeSet<u64>, width: u64) -> Buf {
        let mut page = BufMut::copy_from(stored);
        let packed = self.packed(&(0..PAGE_SPAN));
        let own = packed.start / width..packed.end.div_ceil(width);
        for stripe in own.clone().filter(|stripe| stripes.contains(stripe)) {
            page[..8].copy_from_slice(&PRUNED_MAGIC);
            set_bit(&mut page[PRUNED_BYTES], stripe - own.start);
        }
        page.freeze()
    }

    /// True when the stripe of one of the page's packed numbers is pruned.
    pub(crate) fn is_pruned(&self, packed: u64, width: u64) -> bool {
        has_bit(&self.pruned, packed / width - self.first / width)
    }

    /// The runs of present blocks that are not pruned, each with the number of its stripe.
    pub(crate) fn kept(&self, blocks: Blocks, width: u64) -> impl Iterator<Item = (u64, Blocks)> + '_ {
        self.present(blocks).flat_map(move |run| {
            let packed = self.packed(&run);
            let first_block = run.start;
            let first_number = packed.start;
            let address = move |number: u64| first_block + (number - first_number);
            let parts = blocks::split(packed, width).filter(move |part| !self.is_pruned(part.start, width));
            parts.map(move |part| (part.start / width, address(part.start)..address(part.end)))
        })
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

    #[test]
    fn a_pruned_page_keeps_the_packed_numbers_of_its_other_blocks() {
        let stored = IndexPage::encode(100, &[1..3, 60..70, 80..90].into());
        let page = IndexPage::decode(&stored, 200).unwrap();
        let stripes = [(12, 1..3), (12, 60..62), (13, 62..70), (14, 80..88), (15, 88..90)];
        assert_eq!(page.kept(0..PAGE_SPAN, 8).collect::<Vec<_>>(), stripes);
        assert!(page.prune(&stored, &[0..12, 16..99].into(), 8) == stored, "they are in other pages");

        let stored = page.prune(&stored, &[3..4, 13..14].into(), 8);
        let stored = IndexPage::decode(&stored, 200).unwrap().prune(&stored, &[0..1, 15..16].into(), 8);
        assert_eq!((&stored[..8], stored[16]), (&b"CAIRNIX\x02"[..], 0b1010));
        let page = IndexPage::decode(&stored, 200).unwrap();
        assert_eq!(page.kept(61..PAGE_SPAN, 8).collect::<Vec<_>>(), [(12, 61..62), (14, 80..88)]);
        assert_eq!(page.packed(&(80..88)), 112..120);
    }

    #[test]
    fn every_stripe_of_a_full_page_can_be_pruned() {
        let stored = IndexPage::encode(7, &std::iter::once(0..PAGE_SPAN).collect());
        let page = IndexPage::decode(&stored, u64::MAX).unwrap();
        let stored = page.prune(&stored, &std::iter::once(0..u64::MAX).collect(), 8);
        assert_eq!(IndexPage::decode(&stored, u64::MAX).unwrap().kept(0..PAGE_SPAN, 8).count(), 0);
    }

    #[test]
    fn a_shard_marks_only_the_stripes_of_its_group() {
        let geometry = Geometry::new(Encoding { data: 2, parity: 1 }, 1 << 20);
        let mut header = [0; BLOCK_SIZE];
        geometry.mark(1, &mut header, &[0..31, 62..70].into());
        assert_eq!(header, [0; BLOCK_SIZE]);
        geometry.mark(1, &mut header, &[30..33, 61..70].into());
        assert_eq!(&header[..12], b"CAIRNPR\x01\x03\0\0\x40");
        assert_eq!(geometry.marks(1, &header), [31..33, 61..62].into());
        assert_eq!([geometry.strips(&(31..33)), geometry.strips(&(61..62))], [8..24, 248..256]);
        assert_eq!(geometry.stripes_at(Address { group: 1, position: 2, block: 15 }, 2), 31..33);
    }
}
