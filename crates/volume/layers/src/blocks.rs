//! What the blocks of a layer mean: data, markers, absence and whiteouts. Layout: `docs/formats/layers.md`.
//!
//! Every range in this crate counts 4 KiB blocks unless its name says bytes.

use cairn_env::{Buf, BufMut};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use cairn_wire::data::DATA_BLOCKS_MAX;
use cairn_wire::mds::layers::{LAYER_HEADER_OFFSET, Marker};
use rangemap::RangeSet;
use std::ops::Range;

/// A run of blocks.
pub(crate) type Blocks = Range<u64>;
/// A set of blocks.
pub(crate) type BlockSet = RangeSet<u64>;

/// The header block of a layer.
pub(crate) const HEADER_BLOCK: u64 = LAYER_HEADER_OFFSET / BLOCK_SIZE_U64;
/// The first page of the whiteout bitmap.
pub(crate) const WHITEOUT_BLOCK: u64 = HEADER_BLOCK + 1;
/// Blocks that one bit of the bitmap stands for: 64 KiB.
pub(crate) const GRANULE: u64 = 16;
/// Blocks that one page of the bitmap covers: 2 GiB. Scans of whole layers go by such windows.
pub(crate) const WINDOW: u64 = GRANULE * 8 * BLOCK_SIZE_U64;
/// Blocks in one read or write. The smallest chunk has as many, so an aligned piece never spans two chunks.
pub(crate) const PIECE: u64 = DATA_BLOCKS_MAX as u64;
/// Blocks whose locations are looked up and cached together: 16 MiB.
pub(crate) const REGION: u64 = 4096;

static ZEROS: [u8; BLOCK_SIZE] = [0; BLOCK_SIZE];

/// Cuts a run at multiples of `unit`.
pub(crate) fn split(blocks: Blocks, unit: u64) -> impl Iterator<Item = Blocks> + Clone {
    let ends = (blocks.start / unit + 1..).map(move |next| next * unit);
    let pieces = ends.map(move |end| (end - unit).max(blocks.start)..end.min(blocks.end));
    pieces.take_while(|piece| !piece.is_empty())
}

/// The whole granules of a run, and what is left at its ends.
pub(crate) fn granules(blocks: &Blocks) -> (Blocks, impl Iterator<Item = Blocks> + use<>) {
    let start = blocks.start.next_multiple_of(GRANULE).min(blocks.end);
    let end = (blocks.end / GRANULE * GRANULE).max(start);
    (start..end, [blocks.start..start, end..blocks.end].into_iter().filter(|edge| !edge.is_empty()))
}

/// The runs of a set, cut into aligned pieces.
pub(crate) fn pieces(set: &BlockSet) -> impl Iterator<Item = Blocks> + '_ {
    set.iter().flat_map(|run| split(run.clone(), PIECE))
}

pub(crate) fn bytes(blocks: &Blocks) -> u64 {
    (blocks.end - blocks.start) * BLOCK_SIZE_U64
}

pub(crate) fn bytes_in(set: &BlockSet) -> u64 {
    set.iter().map(bytes).sum()
}

pub(crate) fn without(mut set: BlockSet, removed: &BlockSet) -> BlockSet {
    removed.iter().for_each(|blocks| set.remove(blocks.clone()));
    set
}

/// At most [`PIECE`] blocks of zeros.
pub(crate) fn zeros(blocks: &Blocks) -> Buf {
    thread_local!(static PIECE_OF_ZEROS: Buf = Buf::zeroed(PIECE as usize * BLOCK_SIZE));
    PIECE_OF_ZEROS.with(|zeros| zeros.slice(0, bytes(blocks) as usize))
}

pub(crate) fn concat(pieces: &[Buf]) -> BufMut {
    let mut whole = BufMut::recycled(pieces.iter().map(|piece| piece.len()).sum());
    let mut at = 0;
    for piece in pieces {
        whole[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    }
    whole
}

/// A block that stands for written zeros.
pub(crate) fn marker_block(marker: &Marker) -> Buf {
    Buf::copy_from(&marker.repeat(BLOCK_SIZE / marker.len()))
}

/// Blocks as a layer with a parent stores them: with the marker in place of zeros.
pub(crate) fn mark_zeros(data: Buf, marker: &Buf) -> Buf {
    if !data.chunks_exact(BLOCK_SIZE).any(|block| block == ZEROS) {
        return data;
    }
    let mut copy = BufMut::copy_from(&data);
    copy.chunks_exact_mut(BLOCK_SIZE).filter(|block| **block == ZEROS).for_each(|block| block.copy_from_slice(marker));
    copy.freeze()
}

/// What a stored block is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stored {
    /// Zeros: the layer has nothing here.
    Absent,
    /// The marker: zeros were written.
    Zeroed,
    Data,
}

pub(crate) fn classify(block: &[u8], marker: Option<&Buf>) -> Stored {
    match marker {
        _ if block == ZEROS => Stored::Absent,
        Some(marker) if block == &marker[..] => Stored::Zeroed,
        _ => Stored::Data,
    }
}

/// The runs of like blocks in a buffer that starts at block `first`.
pub(crate) fn runs<'a>(
    first: u64,
    data: &'a Buf,
    marker: Option<&'a Buf>,
) -> impl Iterator<Item = (Stored, Blocks, Buf)> + 'a {
    let mut kinds = data.chunks_exact(BLOCK_SIZE).map(move |block| classify(block, marker)).enumerate().peekable();
    std::iter::from_fn(move || {
        let (start, kind) = kinds.next()?;
        let count = 1 + std::iter::from_fn(|| kinds.next_if(|(_, next)| *next == kind)).count();
        let blocks = first + start as u64..first + (start + count) as u64;
        Some((kind, blocks, data.slice(start * BLOCK_SIZE, count * BLOCK_SIZE)))
    })
}

/// Splits `blocks` into runs with the same value of `is_set`, which is sampled once every `unit` blocks.
pub(crate) fn runs_by(blocks: Blocks, unit: u64, is_set: impl Fn(u64) -> bool) -> impl Iterator<Item = (bool, Blocks)> {
    let mut steps = split(blocks, unit).map(move |step| (is_set(step.start), step)).peekable();
    std::iter::from_fn(move || {
        let (set, mut run) = steps.next()?;
        while let Some((_, step)) = steps.next_if(|(next, _)| *next == set) {
            run.end = step.end;
        }
        Some((set, run))
    })
}

/// One page of a whiteout bitmap. A set bit makes the ancestors' blocks in its granule read as zeros.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WhiteoutPage(Option<Buf>);

impl WhiteoutPage {
    pub(crate) fn read(block: &[u8]) -> Self {
        Self((block != ZEROS).then(|| Buf::copy_from(block)))
    }

    pub(crate) fn stored(&self) -> Option<&Buf> {
        self.0.as_ref()
    }

    /// The runs of `blocks`, which lie in this page's window, and whether each is whited out.
    pub(crate) fn runs(&self, blocks: Blocks) -> impl Iterator<Item = (bool, Blocks)> + '_ {
        let unit = if self.0.is_some() { GRANULE } else { WINDOW };
        runs_by(blocks, unit, |block| {
            let bit = (block % WINDOW / GRANULE) as usize;
            self.0.as_ref().is_some_and(|page| page[bit / 8] >> (bit % 8) & 1 == 1)
        })
    }

    pub(crate) fn covered(&self, blocks: Blocks) -> BlockSet {
        self.runs(blocks).filter(|(set, _)| *set).map(|(_, run)| run).collect()
    }

    /// This page with the whole granules `blocks` whited out too.
    pub(crate) fn with(&self, blocks: Blocks) -> Self {
        let mut page = BufMut::copy_from(self.0.as_deref().unwrap_or(&ZEROS));
        for bit in blocks.step_by(GRANULE as usize).map(|block| (block % WINDOW / GRANULE) as usize) {
            page[bit / 8] |= 1 << (bit % 8);
        }
        Self(Some(page.freeze()))
    }
}

/// Where a layer differs from its parent. `data` is an upper bound, and includes markers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Footprint {
    pub data: BlockSet,
    pub whiteouts: BlockSet,
}

impl Footprint {
    pub(crate) fn touched(&self) -> BlockSet {
        &self.data | &self.whiteouts
    }

    /// The blocks that may hold data, seen through this layer over those of its parent.
    pub(crate) fn over(&self, below: BlockSet) -> BlockSet {
        &without(below, &self.whiteouts) | &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_cut_at_multiples() {
        assert_eq!(split(3..21, 8).collect::<Vec<_>>(), [3..8, 8..16, 16..21]);
        assert_eq!(split(8..16, 8).count(), 1);
        assert_eq!(split(5..5, 8).count(), 0);
    }

    #[test]
    fn stored_blocks_fall_into_runs() {
        let marker = marker_block(&[7; 32]);
        let data = Buf::copy_from(&[&ZEROS[..], &ZEROS, &marker, &[1; BLOCK_SIZE]].concat());
        let found: Vec<_> = runs(10, &data, Some(&marker)).map(|(kind, blocks, _)| (kind, blocks)).collect();
        assert_eq!(found, [(Stored::Absent, 10..12), (Stored::Zeroed, 12..13), (Stored::Data, 13..14)]);
    }

    #[test]
    fn a_whiteout_page_has_one_bit_per_granule() {
        let page = WhiteoutPage::default().with(WINDOW + 16..WINDOW + 48).with(WINDOW + 128..WINDOW + 144);
        assert_eq!(page.stored().unwrap()[..3], [0b110, 1, 0]);
        let found: Vec<_> = page.runs(WINDOW + 20..WINDOW + 50).collect();
        assert_eq!(found, [(true, WINDOW + 20..WINDOW + 48), (false, WINDOW + 48..WINDOW + 50)]);
    }
}
