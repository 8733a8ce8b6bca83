//! Arithmetic on ranges and buffers of blocks, without any state.

use cairn_env::block::Extent;
use cairn_env::{Buf, BufMut, Bufs};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};

/// The blocks `first..end` that cover a byte range.
pub(super) fn cover(offset: u64, len: u64) -> (u64, u64) {
    (offset / BLOCK_SIZE_U64, (offset + len).div_ceil(BLOCK_SIZE_U64))
}

/// A run of blocks within the chunk `index`.
#[derive(Clone, Copy)]
pub(super) struct ChunkSpan {
    pub index: u64,
    pub first: u32,
    pub count: u32,
}

/// Splits the blocks `first..end` at chunk boundaries, into spans of at most `longest` blocks.
pub(super) fn split_at_chunks(
    chunk_blocks: u64,
    first: u64,
    end: u64,
    longest: u32,
) -> impl Iterator<Item = ChunkSpan> {
    let mut at = first;
    std::iter::from_fn(move || {
        let within = at % chunk_blocks;
        let count = end.saturating_sub(at).min(chunk_blocks - within).min(u64::from(longest));
        let span = ChunkSpan { index: at / chunk_blocks, first: within as u32, count: count as u32 };
        at += count;
        (count > 0).then_some(span)
    })
}

/// Takes whole blocks from the front of a list of buffers, which is `reversed`.
pub(super) fn take_blocks(reversed: &mut Bufs, count: u32) -> Bufs {
    let mut wanted = count as usize * BLOCK_SIZE;
    let mut taken = Bufs::new();
    while wanted > 0 {
        let piece = reversed.pop().expect("the pieces cover the range");
        if piece.len() <= wanted {
            wanted -= piece.len();
            taken.push(piece);
        } else {
            reversed.push(piece.slice(wanted, piece.len() - wanted));
            taken.push(piece.slice(0, wanted));
            wanted = 0;
        }
    }
    taken
}

/// All bytes of the pieces, in order.
pub(super) fn gather(pieces: &[Option<Buf>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    pieces.iter().for_each(|piece| bytes.extend_from_slice(piece.as_ref().expect("every piece was read")));
    bytes
}

/// The whole blocks to write for an unaligned range: partial blocks at the ends merged with what was read, the middle
/// as is.
pub(super) fn merge_edges(offset: u64, data: &Buf, edges: &[Option<Buf>]) -> Bufs {
    let start = (offset % BLOCK_SIZE_U64) as usize;
    let tail = (start + data.len()) % BLOCK_SIZE;
    if start == 0 && tail == 0 {
        return Bufs::from([data.clone()]);
    }
    let edge = |at: usize| BufMut::copy_from(edges[at].as_ref().expect("every piece was read"));
    if start + data.len() <= BLOCK_SIZE {
        let mut block = edge(0);
        block[start..start + data.len()].copy_from_slice(data);
        return Bufs::from([block.freeze()]);
    }
    let mut blocks = Bufs::with_capacity(3);
    let mut at = 0;
    if start > 0 {
        let mut block = edge(0);
        at = BLOCK_SIZE - start;
        block[start..].copy_from_slice(&data[..at]);
        blocks.push(block.freeze());
    }
    let middle = data.len() - at - tail;
    if middle > 0 {
        blocks.push(data.slice(at, middle));
    }
    if tail > 0 {
        let mut block = edge(edges.len() - 1);
        block[..tail].copy_from_slice(&data[data.len() - tail..]);
        blocks.push(block.freeze());
    }
    blocks
}

/// Sorts, joins and clips runs so that they cover a range of bytes without gap or overlap.
pub(super) fn clip_extents(mut runs: Vec<Extent>, offset: u64, len: u64) -> Vec<Extent> {
    runs.sort_unstable_by_key(|run| run.offset);
    let mut out: Vec<Extent> = Vec::new();
    for run in runs {
        let from = run.offset.max(offset);
        let to = (run.offset + run.len).min(offset + len);
        if from >= to {
            continue;
        }
        match out.last_mut() {
            Some(last) if last.data == run.data && last.offset + last.len == from => last.len += to - from,
            _ => out.push(Extent { offset: from, len: to - from, data: run.data }),
        }
    }
    out
}

/// Splits blocks into runs of zeros and runs of data. Each has its first block, its count, and its data unless it is
/// zeros.
pub(super) fn split_zero_runs(first: u64, pieces: &[Buf]) -> Vec<(u64, u64, Option<Vec<Buf>>)> {
    let mut runs: Vec<(u64, u64, Option<Vec<Buf>>)> = Vec::new();
    let blocks = pieces.iter().flat_map(|piece| (0..piece.len() / BLOCK_SIZE).map(move |at| (piece, at * BLOCK_SIZE)));
    for (number, (piece, at)) in blocks.enumerate() {
        let block = piece.slice(at, BLOCK_SIZE);
        let zero = block.iter().all(|byte| *byte == 0);
        match runs.last_mut() {
            Some((_, count, None)) if zero => *count += 1,
            Some((_, count, Some(data))) if !zero => {
                *count += 1;
                data.push(block);
            }
            _ => runs.push((first + number as u64, 1, (!zero).then(|| vec![block]))),
        }
    }
    runs
}

/// The blocks at the ends of a byte range that it covers only in part, in order.
pub(super) fn partial_blocks(offset: u64, len: u64) -> impl Iterator<Item = u64> {
    let (first, end) = cover(offset, len);
    let has_head = !offset.is_multiple_of(BLOCK_SIZE_U64);
    let is_head_last = has_head && end == first + 1;
    let has_tail = !(offset + len).is_multiple_of(BLOCK_SIZE_U64) && !is_head_last;
    has_head.then_some(first).into_iter().chain(has_tail.then(|| end - 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn merged_blocks_hold_the_old_ends_and_the_new_middle(offset in 0u64..9000, len in 1usize..20_000) {
            let data = Buf::copy_from(&(0..len).map(|i| (i % 251) as u8 + 1).collect::<Vec<_>>());
            let (first, end) = cover(offset, len as u64);
            let old: Vec<u8> = vec![255; BLOCK_SIZE];
            let mut edges = Vec::new();
            if !offset.is_multiple_of(BLOCK_SIZE_U64) {
                edges.push(Some(Buf::copy_from(&old)));
            }
            if !((offset + len as u64).is_multiple_of(BLOCK_SIZE_U64) || edges.len() == 1 && end == first + 1) {
                edges.push(Some(Buf::copy_from(&old)));
            }
            let merged: Vec<u8> = merge_edges(offset, &data, &edges).iter().flat_map(|b| b.to_vec()).collect();
            prop_assert_eq!(merged.len() as u64, (end - first) * BLOCK_SIZE_U64);
            let start = (offset - first * BLOCK_SIZE_U64) as usize;
            prop_assert_eq!(&merged[start..start + len], &data[..]);
            prop_assert!(merged[..start].iter().chain(&merged[start + len..]).all(|b| *b == 255));
        }
    }
}
