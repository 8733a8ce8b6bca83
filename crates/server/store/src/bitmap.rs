//! [`LiveMap`] says which slots the index refers to. Checkpoints persist it.

use crate::layout::SLOT;
use crate::patches::Patches;
use cairn_stdx::planted;
use std::collections::BTreeMap;

pub(crate) const WORDS_PER_PAGE: usize = SLOT / 8;
/// Slots one page of the live map describes: 128 MiB of disk.
pub(crate) const SLOTS_PER_PAGE: u64 = SLOT as u64 * 8;

/// A set of pages of the live map.
struct PageSet(Vec<u64>);

impl PageSet {
    fn new(page_count: usize) -> Self {
        Self(vec![0; page_count.div_ceil(64)])
    }

    fn insert(&mut self, page: usize) {
        self.0[page / 64] |= 1 << (page % 64);
    }

    fn contains(&self, page: usize) -> bool {
        self.0[page / 64] & (1 << (page % 64)) != 0
    }

    /// Removes the lowest page. The caller knows that there is none below `from`.
    fn pop_first(&mut self, from: usize) -> Option<usize> {
        let index = (from / 64..self.0.len()).find(|index| self.0[*index] != 0)?;
        let bit = self.0[index].trailing_zeros() as usize;
        self.0[index] &= !(1 << bit);
        Some(index * 64 + bit)
    }
}

/// The live map as a checkpoint writes it. It copies no pages: on a large disk, nearly every write changes another.
struct MapSnapshot {
    dirty: PageSet,
    /// The pages below this one have been taken.
    next_page: usize,
    /// The bits that have flipped since the snapshot, by the index of their word.
    flipped: BTreeMap<usize, u64>,
}

/// Slots that hold data blocks or index leaves as of the last applied group.
pub(crate) struct LiveMap {
    words: Vec<u64>,
    dirty: PageSet,
    snapshot: Option<MapSnapshot>,
    pub patches: Patches,
    ones: u64,
    slot_count: u64,
}

impl LiveMap {
    pub(crate) fn new(slot_count: u64) -> Self {
        let count = slot_count.div_ceil(SLOTS_PER_PAGE) as usize;
        Self {
            words: vec![0; count * WORDS_PER_PAGE],
            dirty: PageSet::new(count),
            snapshot: None,
            patches: Patches::default(),
            ones: 0,
            slot_count,
        }
    }

    pub(crate) fn enable_patches(&mut self) {
        assert!(self.snapshot.is_none(), "the format changes between checkpoints");
        let count = self.page_count() as usize;
        self.patches.grow(count);
        for page in (0..count).filter(|page| self.dirty.contains(*page)) {
            if !planted!("store_upgrade_forgets_flips") {
                self.patches.overflow(page);
            }
        }
    }

    pub(crate) fn grow(&mut self, slot_count: u64) {
        let count = slot_count.div_ceil(SLOTS_PER_PAGE) as usize;
        self.words.reserve_exact(count * WORDS_PER_PAGE - self.words.len());
        self.words.resize(count * WORDS_PER_PAGE, 0);
        self.dirty.0.resize(count.div_ceil(64), 0);
        if self.patches.is_enabled() {
            self.patches.grow(count);
        }
        self.slot_count = slot_count;
    }

    pub(crate) fn ones(&self) -> u64 {
        self.ones
    }

    pub(crate) fn page_count(&self) -> u64 {
        (self.words.len() / WORDS_PER_PAGE) as u64
    }

    pub(crate) fn get(&self, slot: u64) -> bool {
        slot < self.slot_count && self.words[(slot / 64) as usize] & (1 << (slot % 64)) != 0
    }

    /// Sets the bit of `slot`; false when it was set before.
    #[must_use]
    pub(crate) fn set(&mut self, slot: u64) -> bool {
        self.change(slot, true)
    }

    /// Clears the bit of `slot`; false when it was clear before.
    #[must_use]
    pub(crate) fn clear(&mut self, slot: u64) -> bool {
        self.change(slot, false)
    }

    fn change(&mut self, slot: u64, value: bool) -> bool {
        let Some(page) = self.flip_to(slot, value) else { return false };
        self.dirty.insert(page);
        self.patches.flip(slot);
        if let Some(snapshot) = &mut self.snapshot
            && page >= snapshot.next_page
            && !planted!("store_snapshot_has_later_bits")
        {
            *snapshot.flipped.entry((slot / 64) as usize).or_default() ^= 1 << (slot % 64);
        }
        true
    }

    /// Changes a bit both here and in the snapshot, as the move of a leaf does; false when it had that value.
    #[must_use]
    pub(crate) fn change_with_snapshot(&mut self, slot: u64, value: bool) -> bool {
        let Some(page) = self.flip_to(slot, value) else { return false };
        let snapshot = self.snapshot.as_mut().expect("leaves move during a snapshot");
        assert_eq!(snapshot.next_page, 0, "leaves move before the bitmap is written");
        snapshot.dirty.insert(page);
        self.patches.flip_in_snapshot(slot);
        true
    }

    /// Returns the page of the bit, if that has changed.
    fn flip_to(&mut self, slot: u64, value: bool) -> Option<usize> {
        if slot >= self.slot_count || self.get(slot) == value {
            return None;
        }
        self.words[(slot / 64) as usize] ^= 1 << (slot % 64);
        self.ones = if value { self.ones + 1 } else { self.ones - 1 };
        Some((slot / SLOTS_PER_PAGE) as usize)
    }

    pub(crate) fn begin_snapshot(&mut self) {
        assert!(self.snapshot.is_none(), "one snapshot is written at a time");
        self.patches.begin_snapshot();
        let clean = PageSet::new(self.page_count() as usize);
        let dirty = std::mem::replace(&mut self.dirty, clean);
        self.snapshot = Some(MapSnapshot { dirty, next_page: 0, flipped: BTreeMap::new() });
    }

    /// Puts the next changed page of the snapshot into `out`, and returns its number. None ends the snapshot.
    pub(crate) fn next_snapshot_page(&mut self, out: &mut [u8]) -> Option<usize> {
        let snapshot = self.snapshot.as_mut()?;
        let page = loop {
            let Some(page) = snapshot.dirty.pop_first(snapshot.next_page) else {
                self.snapshot = None;
                return None;
            };
            snapshot.next_page = page + 1;
            if !self.patches.absorb(page) {
                break page;
            }
        };
        let first = page * WORDS_PER_PAGE;
        let out = out.as_chunks_mut::<8>().0;
        for (word, out) in self.words[first..].iter().zip(out.iter_mut()) {
            *out = word.to_le_bytes();
        }
        while let Some(entry) = snapshot.flipped.first_entry()
            && *entry.key() < first + WORDS_PER_PAGE
        {
            let (index, flipped) = entry.remove_entry();
            if index >= first {
                out[index - first] = (self.words[index] ^ flipped).to_le_bytes();
            }
        }
        Some(page)
    }

    /// Installs a page read from disk and applies its patch; false when that sets a bit beyond the end.
    #[must_use]
    pub(crate) fn load(&mut self, number: u64, bytes: &[u8]) -> bool {
        if bytes.len() != SLOT {
            return false;
        }
        let page = &mut self.words[number as usize * WORDS_PER_PAGE..][..WORDS_PER_PAGE];
        for (word, bytes) in page.iter_mut().zip(bytes.as_chunks::<8>().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        for bit in self.patches.of(number as usize) {
            page[usize::from(bit / 64)] ^= 1 << (bit % 64);
        }
        self.ones += count_ones(page);
        let mut beyond = self.slot_count..(number + 1) * SLOTS_PER_PAGE;
        beyond.all(|slot| self.words[(slot / 64) as usize] & (1 << (slot % 64)) == 0)
    }

    pub(crate) fn page_words(&self, page: usize) -> &[u64] {
        &self.words[page * WORDS_PER_PAGE..][..WORDS_PER_PAGE]
    }

    /// All set slots, as words with their first slot.
    pub(crate) fn words(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        (0..).step_by(64).zip(self.words.iter().copied())
    }
}

pub(crate) fn count_ones(words: &[u64]) -> u64 {
    // Wrapping, because a check for overflow would keep the loop from being vectorized.
    words.iter().fold(0, |sum, word| sum.wrapping_add(u64::from(word.count_ones())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_live_page_round_trips_and_a_bit_beyond_the_end_is_refused() {
        let mut map = LiveMap::new(5000);
        assert!(map.set(7) && map.set(4999) && !map.set(7) && !map.set(5000));
        let mut bytes = vec![0; SLOT];
        map.begin_snapshot();
        assert_eq!(map.next_snapshot_page(&mut bytes), Some(0));
        assert_eq!(map.next_snapshot_page(&mut [0; SLOT]), None);
        let mut other = LiveMap::new(5000);
        assert!(other.load(0, &bytes) && other.get(7) && other.get(4999) && other.ones() == 2);
        bytes[SLOT - 1] = 1;
        assert!(!LiveMap::new(5000).load(0, &bytes));
    }

    #[test]
    fn a_snapshot_has_the_moves_of_leaves_and_no_later_change() {
        let second = SLOTS_PER_PAGE;
        let mut map = LiveMap::new(3 * SLOTS_PER_PAGE);
        assert!(map.set(7) && map.set(8));
        map.begin_snapshot();
        assert!(map.clear(7) && map.set(9) && map.set(second + 1) && map.set(2 * second));
        assert!(map.change_with_snapshot(8, false) && map.change_with_snapshot(second, true) && map.clear(second));
        let mut written = LiveMap::new(3 * SLOTS_PER_PAGE);
        let mut bytes = [0; SLOT];
        while let Some(page) = map.next_snapshot_page(&mut bytes) {
            assert!(written.load(page as u64, &bytes));
        }
        assert!(written.get(7) && written.get(second) && written.ones() == 2);
        assert!(map.get(9) && map.get(second + 1) && map.get(2 * second) && map.ones() == 3);
    }
}
