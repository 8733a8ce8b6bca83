//! Two bitmaps over slots: [`LiveMap`] says what the index refers to and is persisted by checkpoints, [`BusyMap`] says
//! what must not be allocated now and lives only in memory.

use crate::layout::{Run, SLOT};
use cairn_stdx::planted;
use std::collections::BTreeMap;

const WORDS_PER_PAGE: usize = SLOT / 8;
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
    ones: u64,
    slot_count: u64,
}

impl LiveMap {
    pub(crate) fn new(slot_count: u64) -> Self {
        let count = slot_count.div_ceil(SLOTS_PER_PAGE) as usize;
        Self { words: vec![0; count * WORDS_PER_PAGE], dirty: PageSet::new(count), snapshot: None, ones: 0, slot_count }
    }

    pub(crate) fn grow(&mut self, slot_count: u64) {
        let count = slot_count.div_ceil(SLOTS_PER_PAGE) as usize;
        self.words.reserve_exact(count * WORDS_PER_PAGE - self.words.len());
        self.words.resize(count * WORDS_PER_PAGE, 0);
        self.dirty.0.resize(count.div_ceil(64), 0);
        self.slot_count = slot_count;
    }

    /// Slots set.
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
        let clean = PageSet::new(self.page_count() as usize);
        let dirty = std::mem::replace(&mut self.dirty, clean);
        self.snapshot = Some(MapSnapshot { dirty, next_page: 0, flipped: BTreeMap::new() });
    }

    /// Puts the next changed page of the snapshot into `out`, and returns its number. None ends the snapshot.
    pub(crate) fn next_snapshot_page(&mut self, out: &mut [u8]) -> Option<usize> {
        let snapshot = self.snapshot.as_mut()?;
        let Some(page) = snapshot.dirty.pop_first(snapshot.next_page) else {
            self.snapshot = None;
            return None;
        };
        snapshot.next_page = page + 1;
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

    /// Installs a page read from disk; false when it sets a bit beyond the end.
    #[must_use]
    pub(crate) fn load(&mut self, number: u64, bytes: &[u8]) -> bool {
        if bytes.len() != SLOT {
            return false;
        }
        let page = &mut self.words[number as usize * WORDS_PER_PAGE..][..WORDS_PER_PAGE];
        for (word, bytes) in page.iter_mut().zip(bytes.as_chunks::<8>().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        self.ones += count_ones(page);
        let mut beyond = self.slot_count..(number + 1) * SLOTS_PER_PAGE;
        beyond.all(|slot| self.words[(slot / 64) as usize] & (1 << (slot % 64)) == 0)
    }

    /// All set slots, as words with their first slot.
    pub(crate) fn words(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        (0..).step_by(64).zip(self.words.iter().copied())
    }
}

fn count_ones(words: &[u64]) -> u64 {
    // Wrapping, because a check for overflow would keep the loop from being vectorized.
    words.iter().fold(0, |sum, word| sum.wrapping_add(u64::from(word.count_ones())))
}

/// A run this long is worth a device write of its own: a search for a longer one ends.
const LONG_RUN: u64 = 64;
const ZONE_WORDS: usize = 64;
const ZONE_SLOTS: u64 = ZONE_WORDS as u64 * 64;

/// What the allocator must not touch.
pub(crate) struct BusyMap {
    words: Vec<u64>,
    /// Free slots in each zone of 4096 slots, so that a search passes over full zones.
    zone_free: Vec<u32>,
    slot_count: u64,
    free: u64,
}

impl BusyMap {
    pub(crate) fn new(slot_count: u64) -> Self {
        let zones = slot_count.div_ceil(ZONE_SLOTS) as usize;
        let mut map = Self {
            words: vec![0; zones * ZONE_WORDS],
            zone_free: vec![ZONE_SLOTS as u32; zones],
            slot_count,
            free: zones as u64 * ZONE_SLOTS,
        };
        for slot in slot_count..zones as u64 * ZONE_SLOTS {
            map.set(slot);
        }
        map
    }

    /// Adds free slots up to `slot_count`.
    pub(crate) fn grow(&mut self, slot_count: u64) {
        let (old_count, old_end) = (self.slot_count, self.zone_free.len() as u64 * ZONE_SLOTS);
        let zones = slot_count.div_ceil(ZONE_SLOTS) as usize;
        let end = zones as u64 * ZONE_SLOTS;
        self.words.reserve_exact(zones * ZONE_WORDS - self.words.len());
        self.words.resize(zones * ZONE_WORDS, 0);
        self.zone_free.resize(zones, ZONE_SLOTS as u32);
        self.free += end - old_end;
        self.slot_count = slot_count;
        // The last zone is padded with busy slots.
        (old_count..old_end.min(slot_count)).for_each(|slot| self.clear(slot));
        (slot_count.max(old_end)..end).for_each(|slot| assert!(self.set(slot), "new slots are free"));
    }

    pub(crate) fn free(&self) -> u64 {
        self.free
    }

    /// Marks `slot`; false when it was marked before or lies outside.
    pub(crate) fn set(&mut self, slot: u64) -> bool {
        let Some(word) = self.words.get_mut((slot / 64) as usize) else { return false };
        let mask = 1 << (slot % 64);
        if *word & mask != 0 {
            return false;
        }
        *word |= mask;
        self.zone_free[(slot / ZONE_SLOTS) as usize] -= 1;
        self.free -= 1;
        true
    }

    /// Marks the slots of one page of the live map.
    ///
    /// # Errors
    /// A slot that was marked before.
    pub(crate) fn claim(&mut self, live: &LiveMap, page: usize) -> Result<(), u64> {
        let first = page * WORDS_PER_PAGE;
        for start in (first..self.words.len().min(first + WORDS_PER_PAGE)).step_by(ZONE_WORDS) {
            let wanted = &live.words[start..start + ZONE_WORDS];
            let zone = &mut self.words[start..start + ZONE_WORDS];
            if u64::from(self.zone_free[start / ZONE_WORDS]) == ZONE_SLOTS {
                // Fresh memory that is read before it is written takes two page faults.
                zone.copy_from_slice(wanted);
            } else {
                for (index, (busy, wanted)) in zone.iter_mut().zip(wanted).enumerate() {
                    if *busy & wanted != 0 {
                        return Err((start + index) as u64 * 64 + u64::from((*busy & wanted).trailing_zeros()));
                    }
                    *busy |= wanted;
                }
            }
            let ones = count_ones(wanted);
            self.zone_free[start / ZONE_WORDS] -= ones as u32;
            self.free -= ones;
        }
        Ok(())
    }

    pub(crate) fn clear(&mut self, slot: u64) {
        assert!(slot < self.slot_count, "slot {slot} outside the disk");
        let word = &mut self.words[(slot / 64) as usize];
        let mask = 1 << (slot % 64);
        assert!(*word & mask != 0, "slot {slot} freed twice");
        *word &= !mask;
        self.zone_free[(slot / ZONE_SLOTS) as usize] += 1;
        self.free += 1;
    }

    pub(crate) fn get(&self, slot: u64) -> bool {
        slot >= self.slot_count || self.words[(slot / 64) as usize] & (1 << (slot % 64)) != 0
    }

    /// The first free run that starts in `from..limit`, cut at `len_max` slots.
    fn next_run(&self, from: u64, limit: u64, len_max: u64) -> Option<Run> {
        let mut at = from;
        let start = loop {
            if at >= limit.min(self.slot_count) {
                return None;
            }
            if at.is_multiple_of(ZONE_SLOTS) && self.zone_free[(at / ZONE_SLOTS) as usize] == 0 {
                at += ZONE_SLOTS;
                continue;
            }
            let free = !self.words[(at / 64) as usize] & (!0 << (at % 64));
            if free != 0 {
                let start = (at & !63) + u64::from(free.trailing_zeros());
                if start >= limit.min(self.slot_count) {
                    return None;
                }
                break start;
            }
            at = (at & !63) + 64;
        };
        let mut end = start;
        while end - start < len_max && end < self.slot_count {
            let busy = self.words[(end / 64) as usize] & (!0 << (end % 64));
            if busy != 0 {
                end = (end & !63) + u64::from(busy.trailing_zeros());
                break;
            }
            end = (end & !63) + 64;
        }
        Some(Run { start, end: end.min(start + len_max).min(self.slot_count) })
    }

    /// Finds a free run of at most `want` slots near `from`: the first long one that starts within `window` slots, else
    /// the longest there, else the next one anywhere. Wraps around; none only when nothing is free.
    pub(crate) fn find(&self, from: u64, window: u64, want: u64) -> Option<Run> {
        if self.free == 0 {
            return None;
        }
        let from = if from >= self.slot_count { 0 } else { from };
        let mut best: Option<Run> = None;
        let mut at = from;
        while let Some(run) = self.next_run(at, from + window, want) {
            if best.is_none_or(|b| run.len() > b.len()) {
                best = Some(run);
                if run.len() >= want.min(LONG_RUN) {
                    break;
                }
            }
            at = run.end;
        }
        best.or_else(|| self.next_run(from, self.slot_count, want)).or_else(|| self.next_run(0, self.slot_count, want))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;

    #[test]
    fn find_agrees_with_a_plain_scan() {
        let mut rng = Rng::new(3);
        for round in 0..200 {
            let slots = 64 + rng.below(9000);
            let mut map = BusyMap::new(slots);
            let mut model = vec![false; slots as usize];
            let density = rng.below(101);
            for slot in 0..slots {
                if rng.chance(density, 100) {
                    assert!(map.set(slot));
                    model[slot as usize] = true;
                }
            }
            assert_eq!(map.free(), model.iter().filter(|b| !**b).count() as u64, "round {round}");
            match map.find(rng.below(slots), 512, 16) {
                None => assert!(model.iter().all(|b| *b)),
                Some(run) => {
                    assert!(!run.is_empty() && run.len() <= 16 && run.end <= slots);
                    assert!((run.start..run.end).all(|slot| !model[slot as usize] && !map.get(slot)));
                }
            }
        }
    }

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

    #[test]
    fn claiming_a_page_counts_its_slots_and_names_one_that_is_taken() {
        let mut live = LiveMap::new(5000);
        assert!(live.set(70) && live.set(4999));
        let mut busy = BusyMap::new(5000);
        assert_eq!(busy.claim(&live, 0), Ok(()));
        assert!(busy.get(70) && busy.get(4999) && busy.free() == 4998);
        assert_eq!(busy.zone_free, [4095, 903]);
        assert_eq!(busy.claim(&live, 0), Err(70));
    }
}
