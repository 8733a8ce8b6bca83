//! A set of the 256 blocks of a segment.

use std::ops::Range;

const COUNT: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Blocks(pub [u64; 4]);

impl Blocks {
    pub fn insert(&mut self, blocks: Range<usize>) {
        blocks.for_each(|block| self.0[block / 64] |= 1 << (block % 64));
    }

    pub fn contains(self, block: usize) -> bool {
        (self.0[block / 64] >> (block % 64)) & 1 == 1
    }

    pub fn count(self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    pub fn union(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index] | other.0[index]))
    }

    pub fn without(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index] & !other.0[index]))
    }

    /// How many of them come before `block`.
    pub fn rank(self, block: usize) -> usize {
        (0..block).filter(|other| self.contains(*other)).count()
    }

    /// The runs of consecutive blocks, ascending.
    pub fn runs(self) -> impl Iterator<Item = Range<usize>> {
        let mut end = 0;
        std::iter::from_fn(move || {
            let start = (end..COUNT).find(|block| self.contains(*block))?;
            end = (start..COUNT).find(|block| !self.contains(*block)).unwrap_or(COUNT);
            Some(start..end)
        })
    }
}
