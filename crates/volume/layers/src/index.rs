//! The index of a sealed layer. It is a stored format: `docs/formats/erasure-coding.md`.
//!
//! The blocks that the layer has are stored in the order of their addresses, each under a *packed* number. Those of a
//! compressed unit share fewer such numbers.

#[cfg(test)]
mod tests;

use crate::blocks::{self, BlockSet, Blocks};
use crate::geometry::{has_bit, set_bit};
use crate::units::{self, UNIT};
use cairn_client::Workers;
use cairn_env::{Buf, BufMut};
use cairn_stdx::planted;
use cairn_types::BLOCK_SIZE;
use rangemap::RangeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

/// Blocks that one page of the index covers: 64 MiB.
pub(crate) const PAGE_SPAN: u64 = 64 * WORDS as u64;
const _: () = assert!(PAGE_SPAN == cairn_wire::mds::layers::INDEX_PAGE_SPAN);
const WORDS: usize = 256;
/// The kind of a page. Its format version follows.
const MAGIC: [u8; 7] = *b"CAIRNIX";
const PLAIN_VERSION: u8 = 1;
/// From this version on, a page has a bit for each of its stripes. A stripe has at least 8 blocks.
const PRUNED_VERSION: u8 = 2;
const PRUNED_BYTES: Range<usize> = 16..16 + PAGE_SPAN as usize / 64 + 1;
/// From this version on, it has four bits for each unit.
const COMPRESSED_VERSION: u8 = 3;
const LENGTH_BYTES: Range<usize> = BITMAP_OFFSET - (PAGE_SPAN / UNIT / 2) as usize..BITMAP_OFFSET;
const BITMAP_OFFSET: usize = BLOCK_SIZE - 8 * WORDS;

/// One page of the index: which blocks of its span the layer has, and their packed numbers.
pub struct IndexPage {
    first: u64,
    bits: [u64; WORDS],
    /// The number of stored blocks before each word.
    ranks: [u16; WORDS],
    /// A bit for each stripe from that of `first` on, which is set if it is pruned. Empty if none is.
    pruned: Vec<u8>,
    /// Four bits for each unit: its stored blocks if it is compressed, else zero. Empty if none is.
    lengths: Vec<u8>,
}

/// Present blocks that need a stripe which is not pruned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Kept {
    pub stripe: u64,
    /// Empty for the remains of a compressed unit whose other stripe is pruned.
    pub blocks: Blocks,
    /// The blocks of the stripe that they take. The last run of a compressed unit has those of the whole unit.
    pub packed_count: u64,
}

fn unit_of(block: u64) -> Blocks {
    let start = block / UNIT * UNIT;
    start..start + UNIT
}

/// The byte and the shift of the length of a block's unit.
fn length_place(block: u64) -> (usize, u64) {
    let unit = block % PAGE_SPAN / UNIT;
    (unit as usize / 2, unit % 2 * 4)
}

impl IndexPage {
    /// The page in which `present`, all within one span, have the packed numbers from `first` on. `compressed` has a
    /// block of each compressed unit, with the number of its stored blocks.
    pub(crate) fn encode(first: u64, present: &BlockSet, compressed: &[(u64, u8)]) -> Buf {
        let mut page = BufMut::zeroed(BLOCK_SIZE);
        page[..7].copy_from_slice(&MAGIC);
        page[7] = if compressed.is_empty() { PLAIN_VERSION } else { COMPRESSED_VERSION };
        page[8..16].copy_from_slice(&first.to_le_bytes());
        for block in present.iter().flat_map(Clone::clone) {
            set_bit(&mut page[BITMAP_OFFSET..], block % PAGE_SPAN);
        }
        for (block, length) in compressed {
            let (byte, shift) = length_place(*block);
            page[LENGTH_BYTES][byte] |= length << shift;
        }
        page.freeze()
    }

    /// Reads a page of a layer that stores `blocks` in all. Returns none if it cannot be one.
    pub fn decode(stored: &[u8], blocks: u64) -> Option<Self> {
        let version = *stored.strip_prefix(&MAGIC)?.first()?;
        if stored.len() != BLOCK_SIZE || !(PLAIN_VERSION..=COMPRESSED_VERSION).contains(&version) {
            return None;
        }
        let word = |at: usize| u64::from_le_bytes(stored[at..at + 8].try_into().expect("eight bytes"));
        let since = |first: u8, bytes: Range<usize>| if version >= first { stored[bytes].to_vec() } else { Vec::new() };
        let mut page = Self {
            first: word(8),
            bits: std::array::from_fn(|index| word(BITMAP_OFFSET + 8 * index)),
            ranks: [0; WORDS],
            pruned: since(PRUNED_VERSION, PRUNED_BYTES),
            lengths: since(COMPRESSED_VERSION, LENGTH_BYTES),
        };
        let is_too_long = |unit: u64| page.length(unit).is_some_and(|length| length >= page.count(unit_of(unit)));
        if page.has_compressed() && (0..PAGE_SPAN).step_by(UNIT as usize).any(is_too_long) {
            return None;
        }
        let mut count = 0;
        for index in 0..WORDS {
            page.ranks[index] = count as u16;
            count += page.stored(64 * index as u64..64 * (index as u64 + 1));
        }
        page.first.checked_add(count).is_some_and(|end| end <= blocks).then_some(page)
    }

    /// The bytes that it takes in a cache.
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>() + self.pruned.len() + self.lengths.len()
    }

    /// A valid page, with those of `stripes` pruned that it has blocks of. A stripe has `width` blocks.
    pub(crate) fn prune(&self, stored: &[u8], stripes: &RangeSet<u64>, width: u64) -> Buf {
        let mut page = BufMut::copy_from(stored);
        let packed = self.packed(&(0..PAGE_SPAN));
        let own = packed.start / width..packed.end.div_ceil(width);
        for stripe in own.clone().filter(|stripe| stripes.contains(stripe)) {
            page[7] = page[7].max(PRUNED_VERSION);
            set_bit(&mut page[PRUNED_BYTES], stripe - own.start);
        }
        page.freeze()
    }

    /// True when the stripe of one of the page's packed numbers is pruned.
    pub(crate) fn is_pruned(&self, packed: u64, width: u64) -> bool {
        has_bit(&self.pruned, packed / width - self.first / width)
    }

    /// True when a part of a compressed unit is pruned, which takes all its blocks from the layer.
    fn is_cut(&self, packed: &Blocks, width: u64) -> bool {
        self.is_pruned(packed.start, width) || self.is_pruned(packed.end - 1, width)
    }

    /// Adds the present blocks that are not pruned, by ascending stripes. A compressed unit is in each of its stripes.
    pub(crate) fn list_kept(&self, blocks: Blocks, width: u64, kept: &mut Vec<Kept>) {
        for (is_compressed, run) in blocks::runs_by(blocks, UNIT, |block| self.length(block).is_some()) {
            if is_compressed {
                blocks::split(run, UNIT).for_each(|part| self.list_compressed(part, width, kept));
            } else {
                self.present(run).for_each(|run| self.list_plain(run, width, kept));
            }
        }
    }

    fn list_plain(&self, run: Blocks, width: u64, kept: &mut Vec<Kept>) {
        let packed = self.packed(&run);
        let address = |number: u64| run.start + (number - packed.start);
        for part in blocks::split(packed.clone(), width).filter(|part| !self.is_pruned(part.start, width)) {
            let blocks = address(part.start)..address(part.end);
            kept.push(Kept { stripe: part.start / width, blocks, packed_count: part.end - part.start });
        }
    }

    fn list_compressed(&self, part: Blocks, width: u64, kept: &mut Vec<Kept>) {
        let packed = self.packed(&part);
        // A stripe must not pass for complete when only a part of its unit was seen.
        let is_whole = self.count(part.clone()) == self.count(unit_of(part.start));
        for share in blocks::split(packed.clone(), width).filter(|share| !self.is_pruned(share.start, width)) {
            let stripe = share.start / width;
            let is_forgotten = planted!("prune_forgets_unit_in_two_stripes") && share.end < packed.end;
            let listed = kept.len();
            if !self.is_cut(&packed, width) && !is_forgotten {
                kept.extend(self.present(part.clone()).map(|blocks| Kept { stripe, blocks, packed_count: 0 }));
            }
            let packed_count = if is_whole { share.end - share.start } else { 0 };
            match kept[listed..].last_mut() {
                Some(last) => last.packed_count = packed_count,
                None => kept.push(Kept { stripe, blocks: part.start..part.start, packed_count }),
            }
        }
    }

    fn has(&self, block: u64) -> bool {
        self.bits[(block % PAGE_SPAN / 64) as usize] >> (block % 64) & 1 == 1
    }

    fn has_compressed(&self) -> bool {
        !self.lengths.is_empty()
    }

    /// The stored blocks of the unit of `block`, if that is compressed.
    fn length(&self, block: u64) -> Option<u64> {
        let (byte, shift) = length_place(block);
        Some(u64::from(self.lengths.get(byte)? >> shift & 15)).filter(|length| *length > 0)
    }

    /// The number of present blocks in a run within one word.
    fn count(&self, blocks: Blocks) -> u64 {
        let mask = (1_u128 << (blocks.end - blocks.start)) - 1;
        let word = self.bits[(blocks.start % PAGE_SPAN / 64) as usize];
        (word >> (blocks.start % 64) & mask as u64).count_ones().into()
    }

    /// The number of stored blocks in a run within one word, which has no part of a compressed unit.
    fn stored(&self, blocks: Blocks) -> u64 {
        if !self.has_compressed() {
            return self.count(blocks);
        }
        blocks::split(blocks, UNIT).map(|part| self.length(part.start).unwrap_or_else(|| self.count(part))).sum()
    }

    /// The packed number of the first present block at or after `block`, or of the start of its compressed unit.
    fn rank(&self, block: u64) -> u64 {
        let end = if self.length(block).is_some() { unit_of(block).start } else { block };
        self.first + u64::from(self.ranks[(block % PAGE_SPAN / 64) as usize]) + self.stored(block / 64 * 64..end)
    }

    /// The packed numbers that a read of a run needs.
    pub fn packed(&self, blocks: &Blocks) -> Blocks {
        let last = blocks.end - 1;
        self.rank(blocks.start)..self.rank(last) + self.length(last).unwrap_or(self.has(last).into())
    }

    /// The runs of present blocks.
    pub(crate) fn present(&self, blocks: Blocks) -> impl Iterator<Item = Blocks> + '_ {
        blocks::runs_by(blocks, 1, |block| self.has(block)).filter(|(is_present, _)| *is_present).map(|(_, run)| run)
    }

    /// The content of a run, from its [packed](Self::packed) blocks, in which pruned stripes of `width` blocks are
    /// zeros. Absent blocks are zeros. Returns none if a unit is damaged.
    pub fn unpack(&self, blocks: Blocks, stored: Buf, width: u64, workers: Workers) -> Option<Buf> {
        let size = blocks::bytes(&blocks) as usize;
        let units = blocks::split(blocks.clone(), UNIT);
        let is_plain = !self.has_compressed() || units.clone().all(|part| self.length(part.start).is_none());
        if is_plain && stored.len() == size {
            return Some(stored);
        }
        let mut content = BufMut::recycled(size);
        if is_plain {
            self.spread(blocks, &stored, &mut content);
            return Some(content.freeze());
        }
        let mut rest = &mut content[..];
        let with_output = |part: Blocks| {
            let output = rest.split_off_mut(..blocks::bytes(&part) as usize).expect("the parts make up the run");
            (part, output)
        };
        let parts = Vec::from_iter(units.map(with_output));
        let first = self.rank(blocks.start);
        let stored = &stored[..];
        let is_damaged = AtomicBool::new(false);
        workers.for_each(parts.into_iter(), |(part, output)| {
            let packed = self.packed(&part);
            let input = &stored[(packed.start - first) as usize * BLOCK_SIZE..][..blocks::bytes(&packed) as usize];
            if self.length(part.start).is_none() {
                self.spread(part, input, output);
            } else if self.is_cut(&packed, width) {
                output.fill(0);
            } else if self.expand(part, input, output).is_none() {
                is_damaged.store(true, Ordering::Relaxed);
            }
        });
        (!is_damaged.into_inner()).then(|| content.freeze())
    }

    /// Fills `output` with a part of a compressed unit.
    fn expand(&self, part: Blocks, stored: &[u8], output: &mut [u8]) -> Option<()> {
        if self.count(part.clone()) == UNIT {
            return units::expand(stored, output);
        }
        let unit = unit_of(part.start);
        let mut plain = BufMut::recycled(self.count(unit.clone()) as usize * BLOCK_SIZE);
        units::expand(stored, &mut plain)?;
        let skipped =
            if planted!("unit_is_read_from_its_start") { 0 } else { self.count(unit.start..part.start) as usize };
        self.spread(part, &plain[skipped * BLOCK_SIZE..], output);
        Some(())
    }

    /// Fills `output` with a run whose present blocks follow each other in `present`.
    fn spread(&self, blocks: Blocks, mut present: &[u8], mut output: &mut [u8]) {
        for (is_present, run) in blocks::runs_by(blocks, 1, |block| self.has(block)) {
            let size = blocks::bytes(&run) as usize;
            let part = output.split_off_mut(..size).expect("the runs make up the output");
            if is_present {
                part.copy_from_slice(present.split_off(..size).expect("the page counted these blocks"));
            } else {
                part.fill(0);
            }
        }
    }
}
