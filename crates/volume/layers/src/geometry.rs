//! The layout of the stripe groups of a sealed layer. It is a stored format: `docs/formats/erasure-coding.md`.
//!
//! The [index](crate::index) numbers the stored blocks. That *packed* sequence is cut into
//! *strips*, M strips and their parity are a *stripe*, and consecutive stripes fill a group.

use crate::blocks::{self, Blocks};
use cairn_erasure::Code;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use cairn_wire::mds::layers::LAYER_HEADER_OFFSET;
use cairn_wire::mds::stripes::Encoding;
use rangemap::RangeSet;
use std::ops::Range;

/// The first block of a shard within its volume. It is the header, and the rest of its strip is unused.
pub(crate) const SHARD_START: u64 = LAYER_HEADER_OFFSET / BLOCK_SIZE_U64;
/// Kind and format version of the list of pruned stripes in the header block of a shard, and the place of its bits.
const MARKS_MAGIC: [u8; 8] = *b"CAIRNPR\x01";
const MARKS_BYTES: Range<usize> = 8..BLOCK_SIZE / 2;

pub(crate) fn has_bit(bits: &[u8], bit: u64) -> bool {
    bits.get(bit as usize / 8).is_some_and(|byte| byte >> (bit % 8) & 1 == 1)
}

pub(crate) fn set_bit(bits: &mut [u8], bit: u64) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_blocks_have_fixed_addresses() {
        let geometry = Geometry::new(Encoding::new(3, 2), 64 << 20);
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
    fn a_shard_marks_only_the_stripes_of_its_group() {
        let geometry = Geometry::new(Encoding::new(2, 1), 1 << 20);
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
