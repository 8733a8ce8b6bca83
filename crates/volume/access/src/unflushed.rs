//! The one rule for unflushed writes: they are kept until a flush covers them, and written again after a loss.
//!
//! They may be lost with a lease, and a user that cannot reconnect would never learn of it.

use cairn_env::block::BlockOp;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// A background flush starts when the retained writes reach this many bytes.
const SIZE_MAX: usize = 32 << 20;
/// Bytes of data that are written again between two flushes.
const BATCH_SIZE: usize = 4 << 20;
/// The estimated overhead of a retained operation, in bytes.
const OPERATION_SIZE: usize = 1024;

/// The changes that no flush has covered, in the order of their completion.
#[derive(Clone, Default)]
pub(crate) struct Unflushed {
    operations: VecDeque<BlockOp>,
    /// The number of earlier operations, which were flushed.
    flushed_count: u64,
    size: usize,
}

fn size_of(operation: &BlockOp) -> usize {
    OPERATION_SIZE + if let BlockOp::Write { data, .. } = operation { data.len() } else { 0 }
}

fn range_of(change: &BlockOp) -> Range<u64> {
    use BlockOp::{Discard, Write, WriteZeroes, ZeroRest};
    match change {
        Write { offset, data, .. } => *offset..offset + data.len() as u64,
        Discard { offset, len } | WriteZeroes { offset, len, .. } | ZeroRest { offset, len } => *offset..offset + len,
        _ => unreachable!("only changes are kept"),
    }
}

fn part_of(change: &BlockOp, Range { start, end }: Range<u64>) -> BlockOp {
    match change {
        BlockOp::Write { offset, data, fua } => {
            let data = data.slice((start - offset) as usize, (end - start) as usize);
            BlockOp::Write { offset: start, data, fua: *fua }
        }
        BlockOp::WriteZeroes { fua, .. } => BlockOp::WriteZeroes { offset: start, len: end - start, fua: *fua },
        _ => BlockOp::Discard { offset: start, len: end - start },
    }
}

/// Takes the next changes to write again from the end of `parts`, which do not overlap. A large write is divided.
pub(crate) fn take_batch(parts: &mut Vec<BlockOp>) -> Vec<BlockOp> {
    let mut batch = Vec::new();
    let mut room = cairn_stdx::limit!(BATCH_SIZE, 16 << 10);
    while room > 0
        && let Some(mut part) = parts.pop()
    {
        if let BlockOp::Write { data, .. } = &part {
            let Range { start, end } = range_of(&part);
            let size = data.len().min(room);
            room -= size;
            if size < data.len() {
                parts.push(part_of(&part, start..end - size as u64));
                part = part_of(&part, end - size as u64..end);
            }
        }
        batch.push(part);
    }
    batch.reverse();
    batch
}

impl Unflushed {
    /// All of [`Unflushed::operations`] but `parts` are durable now.
    pub fn keep_only(&mut self, parts: &[BlockOp]) {
        self.forget_before(self.end());
        self.size = parts.iter().map(size_of).sum();
        self.operations = parts.iter().cloned().collect();
    }

    /// The position that a flush which begins now will cover.
    pub fn end(&self) -> u64 {
        self.flushed_count + self.operations.len() as u64
    }

    /// Notes a success. `end` is what [`Unflushed::end`] was when the operation began.
    pub fn completed(&mut self, operation: BlockOp, end: u64) {
        let change = match operation {
            BlockOp::Read { .. } | BlockOp::Extents { .. } => return,
            BlockOp::Flush => return self.forget_before(end),
            BlockOp::CompareAndWrite { offset, data, fua, .. } => BlockOp::Write { offset, data, fua },
            change => change,
        };
        // A durable change is kept only because it may cover an earlier one that is not.
        let is_durable = matches!(change, BlockOp::Write { fua: true, .. } | BlockOp::WriteZeroes { fua: true, .. });
        if is_durable && self.operations.is_empty() {
            return;
        }
        self.size += size_of(&change);
        self.operations.push_back(change);
    }

    pub fn forget_before(&mut self, end: u64) {
        assert!(end <= self.end(), "A3: a flush covers writes that were not acknowledged");
        while self.flushed_count < end
            && let Some(operation) = self.operations.pop_front()
        {
            self.flushed_count += 1;
            self.size -= size_of(&operation);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.size > cairn_stdx::limit!(SIZE_MAX, 64 << 10)
    }

    /// The newest change of each byte. An older one is never repeated: a crash right after it would undo a newer write
    /// that was durable. The parts do not overlap, so they may run in any order.
    pub fn operations(&self) -> Vec<BlockOp> {
        // Each entry holds from its offset up to that of the next.
        let mut newest: BTreeMap<u64, Option<&BlockOp>> = BTreeMap::new();
        for change in &self.operations {
            let range = range_of(change);
            let after = newest.range(..=range.end).next_back().and_then(|(_, older)| *older);
            newest.extract_if(range.clone(), |_, _| true).for_each(drop);
            newest.insert(range.start, Some(change));
            newest.insert(range.end, after);
        }
        let parts = newest.iter().zip(newest.keys().skip(1));
        parts.filter_map(|((start, change), end)| Some(part_of((*change)?, *start..*end))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn discard(offset: u64) -> BlockOp {
        BlockOp::Discard { offset, len: 1 }
    }

    #[test]
    fn only_the_newest_value_of_a_byte_is_written_again() {
        let ranges = || (0..6).flat_map(|start| (start..=6).map(move |end| start..end));
        let write = |range: Range<u64>, base: u8, fua| {
            let bytes: Vec<u8> = range.clone().map(|at| base + at as u8).collect();
            BlockOp::Write { offset: range.start, data: cairn_env::Buf::copy_from(&bytes), fua }
        };
        let bytes = |change: &BlockOp| -> Vec<(u64, u8)> {
            let data = if let BlockOp::Write { data, .. } = change { data.to_vec() } else { vec![0; 6] };
            range_of(change).zip(data).collect()
        };
        for first in ranges() {
            for hole in ranges() {
                for last in ranges() {
                    let hole = BlockOp::Discard { offset: hole.start, len: hole.end - hole.start };
                    let changes = [write(first.clone(), 10, false), hole, write(last, 20, true)];
                    let mut kept = Unflushed::default();
                    let mut expected = BTreeMap::new();
                    expected.extend(changes.iter().flat_map(bytes));
                    changes.into_iter().for_each(|change| kept.completed(change, 0));
                    let repeated: Vec<_> = kept.operations().iter().flat_map(bytes).collect();
                    assert_eq!(repeated, Vec::from_iter(expected));
                }
            }
        }
    }

    #[test]
    fn a_replay_that_is_interrupted_goes_on_with_what_it_had_not_flushed() {
        let mut kept = Unflushed::default();
        kept.completed(BlockOp::Write { offset: 0, data: cairn_env::Buf::zeroed(9 << 20), fua: false }, 0);
        kept.completed(discard(20 << 20), 0);
        let mut batches = Vec::new();
        while kept.size > 0 {
            let mut parts = kept.operations();
            batches.push(take_batch(&mut parts).iter().map(|op| range_of(op).start >> 20).collect::<Vec<_>>());
            kept.keep_only(&parts);
        }
        assert_eq!(batches, [vec![5, 20], vec![1], vec![0]]);
    }

    #[test]
    fn a_flush_covers_only_what_was_acknowledged_before_it_began() {
        let mut kept = Unflushed::default();
        kept.completed(discard(1), 0);
        let begun = kept.end();
        kept.completed(discard(2), begun);
        kept.completed(BlockOp::Flush, begun);
        assert!(matches!(kept.operations()[..], [BlockOp::Discard { offset: 2, .. }]));
        (0..SIZE_MAX / OPERATION_SIZE).for_each(|_| kept.completed(discard(0), 0));
        assert!(kept.is_full());
        kept.completed(BlockOp::Flush, kept.end());
        assert_eq!(kept.size, 0);
    }
}
