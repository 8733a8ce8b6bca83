//! The one rule for unflushed writes: they are kept until a flush covers them, and written again after a loss.
//!
//! They may be lost with a lease, and a user that cannot reconnect would never learn of it.

use cairn_env::block::BlockOp;
use std::collections::VecDeque;

/// A flush starts in the background when the kept writes take so many bytes.
const SIZE_MAX: usize = 32 << 20;
/// What a kept operation is taken to cost besides its data, in bytes.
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

impl Unflushed {
    /// The position that a flush which begins now will cover.
    pub fn end(&self) -> u64 {
        self.flushed_count + self.operations.len() as u64
    }

    /// Notes a success. `end` is what [`Unflushed::end`] was when the operation began.
    pub fn completed(&mut self, operation: BlockOp, end: u64) {
        let change = match operation {
            BlockOp::Read { .. } | BlockOp::Extents { .. } => return,
            BlockOp::Flush => return self.forget_before(end),
            // A durable write is kept only because it may cover an earlier one that is not.
            BlockOp::Write { fua: true, .. } if self.operations.is_empty() => return,
            BlockOp::CompareAndWrite { offset, data, fua, .. } => BlockOp::Write { offset, data, fua },
            change => change,
        };
        self.size += size_of(&change);
        self.operations.push_back(change);
    }

    pub fn forget_before(&mut self, end: u64) {
        while self.flushed_count < end
            && let Some(operation) = self.operations.pop_front()
        {
            self.flushed_count += 1;
            self.size -= size_of(&operation);
        }
    }

    pub fn is_full(&self) -> bool {
        self.size > cairn_stdx::limit!(SIZE_MAX, 64 << 10)
    }

    pub fn operations(&self) -> Vec<BlockOp> {
        self.operations.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn discard(offset: u64) -> BlockOp {
        BlockOp::Discard { offset, len: 1 }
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
