//! A list that grows without moving its items. Doubling a `Vec` of several MiB would take milliseconds of one turn.

use std::ops::{Index, IndexMut};

const SEGMENT_ITEMS: usize = 4096;

/// All segments but the last are full, and none is empty.
pub(crate) struct Segments<T>(Vec<Vec<T>>);

impl<T> Default for Segments<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Segments<T> {
    pub(crate) fn len(&self) -> usize {
        self.0.last().map_or(0, |last| (self.0.len() - 1) * SEGMENT_ITEMS + last.len())
    }

    pub(crate) fn push(&mut self, item: T) {
        match self.0.last_mut() {
            Some(last) if last.len() < SEGMENT_ITEMS => last.push(item),
            _ => self.0.push(vec![item]),
        }
    }

    pub(crate) fn into_segments(self) -> Vec<Vec<T>> {
        self.0
    }
}

impl<T> Index<usize> for Segments<T> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        &self.0[index / SEGMENT_ITEMS][index % SEGMENT_ITEMS]
    }
}

impl<T> IndexMut<usize> for Segments<T> {
    fn index_mut(&mut self, index: usize) -> &mut T {
        &mut self.0[index / SEGMENT_ITEMS][index % SEGMENT_ITEMS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_keep_their_indexes_across_segments() {
        let mut list = Segments::default();
        for item in 0..2 * SEGMENT_ITEMS + 1 {
            assert_eq!(list.len(), item);
            list.push(item);
        }
        assert!((0..list.len()).all(|index| list[index] == index));
        assert!(list.into_segments().into_iter().flatten().eq(0..2 * SEGMENT_ITEMS + 1));
    }
}
