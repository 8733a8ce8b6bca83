//! What the kernel may have cached of one file, and whether F1 holds for it.

use super::lease::Lease;
use crate::core::Later;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Validity {
    /// Also the state of a new entry, because a file leaves the table only without stale pages.
    #[default]
    Valid,
    Stale,
    Invalidating,
    /// Pages became stale during the invalidation, so it has to be repeated.
    StaleAgain,
}

/// Whether the next write through the cache may have lost its page to an invalidation (F4).
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum RefillState {
    #[default]
    None,
    Dropped,
    /// Pages were dropped, and some in this range of bytes were read again.
    Refilled {
        start: u64,
        end: u64,
    },
}

#[derive(Default)]
pub(crate) struct PageCache {
    validity: Cell<Validity>,
    waiters: RefCell<Vec<Later>>,
    /// Replies after which the kernel may have a new page.
    fills: Cell<u64>,
    /// The value of `fills` up to which the kernel has dropped all pages.
    fills_dropped: Cell<u64>,
    /// Reads that were submitted to the volume.
    reads_in_flight: Cell<u32>,
    /// Unanswered reads through the page cache, including those that wait for the lease.
    cached_reads: Cell<u32>,
    /// Reads through the page cache that began without a lease, until the kernel has their answer.
    guest_reads: Cell<u32>,
    last_cached_read_tick: Cell<Option<u64>>,
    /// Invalidations in progress that began while the file was open for writing.
    live_invalidations: Cell<u32>,
    refill: Cell<RefillState>,
    /// Handles through which the kernel can make pages dirty, by a map or by its writeback cache.
    dirtying_handles: RefCell<BTreeSet<u64>>,
    /// Unlocks that have left pages for the next guest to write back, and how many of them are settled.
    deferred: Cell<u64>,
    deferred_settled: Cell<u64>,
}

impl PageCache {
    pub fn check(&self, inode: InodeId, lease: &Lease) {
        assert!(self.reads_in_flight.get() <= lease.in_flight(), "F1: a read of {inode} could outlast its lease");
        assert!(self.fills_dropped.get() <= self.fills(), "F1: {inode} counts pages as dropped before they are read");
        assert!(!self.is_valid() || self.waiters.borrow().is_empty(), "F1: an open of {inode} waits for valid pages");
        let is_watched = self.refill.get() != RefillState::None;
        assert!(is_watched || self.live_invalidations.get() == 0, "F4: {inode} could keep a page from before a write");
    }

    pub fn is_valid(&self) -> bool {
        self.validity.get() == Validity::Valid
    }

    /// True when a guest's kernel has pages from the holder, or is about to get some.
    pub fn may_lag(&self) -> bool {
        !self.is_valid() || self.guest_reads.get() > 0
    }

    pub fn begin_guest_read(&self) {
        self.guest_reads.update(|count| count + 1);
    }

    pub fn end_guest_read(&self) {
        self.guest_reads.update(|count| count - 1);
    }

    pub fn mark_stale(&self) {
        self.validity.update(|validity| match validity {
            Validity::Valid | Validity::Stale => Validity::Stale,
            Validity::Invalidating | Validity::StaleAgain => Validity::StaleAgain,
        });
    }

    pub fn wait_until_valid(&self, then: Later) {
        self.waiters.borrow_mut().push(then);
    }

    /// Returns true if the caller has to notify the kernel.
    pub fn begin_invalidation(&self) -> bool {
        let is_needed = self.validity.get() == Validity::Stale;
        if is_needed {
            self.validity.set(Validity::Invalidating);
        }
        is_needed
    }

    /// Returns the waiters, or `None` if the pages are stale again.
    pub fn end_invalidation(&self) -> Option<Vec<Later>> {
        match self.validity.get() {
            Validity::Invalidating => {
                self.validity.set(Validity::Valid);
                Some(self.waiters.take())
            }
            Validity::StaleAgain => {
                self.validity.set(Validity::Stale);
                None
            }
            Validity::Valid | Validity::Stale => unreachable!("F1: an invalidation ends twice"),
        }
    }

    /// True when the kernel may have pages of the present lease.
    pub fn may_remain(&self) -> bool {
        self.fills() != self.fills_dropped.get()
    }

    pub fn fills(&self) -> u64 {
        self.fills.get()
    }

    /// Records the end of an invalidation. `fills` is the value of [`Self::fills`] when it began.
    pub fn note_dropped(&self, fills: u64) {
        self.fills_dropped.set(fills);
    }

    pub fn is_being_read(&self) -> bool {
        self.reads_in_flight.get() > 0
    }

    pub fn begin_io(&self, is_read: bool) {
        self.reads_in_flight.update(|count| count + u32::from(is_read));
    }

    pub fn end_io(&self, is_read: bool) {
        self.fills.update(|count| count + 1);
        self.reads_in_flight.update(|count| count - u32::from(is_read));
    }

    pub fn add_dirtying_handle(&self, number: u64) {
        self.dirtying_handles.borrow_mut().insert(number);
    }

    pub fn remove_handle(&self, number: u64) {
        self.dirtying_handles.borrow_mut().remove(&number);
    }

    pub fn is_dirtied_by(&self, number: u64) -> bool {
        self.dirtying_handles.borrow().contains(&number)
    }

    pub fn may_refill(&self) -> bool {
        self.refill.get() != RefillState::None
    }

    /// Assumes the worst of the pages that the kernel has got from a predecessor.
    pub fn note_inherited(&self, may_refill: bool) {
        self.fills.update(|count| count + 1);
        if self.may_be_dirty() {
            self.defer_write_back();
        }
        if may_refill {
            self.refill.set(RefillState::Refilled { start: 0, end: u64::MAX });
        }
    }

    pub fn may_be_dirty(&self) -> bool {
        !self.dirtying_handles.borrow().is_empty()
    }

    pub fn defer_write_back(&self) {
        self.deferred.update(|count| count + 1);
    }

    /// The count to pass to [`Self::note_written_back`], if a write-back is due.
    pub fn deferred_write_backs(&self) -> Option<u64> {
        Some(self.deferred.get()).filter(|count| *count > self.deferred_settled.get())
    }

    pub fn note_written_back(&self, count: u64) {
        self.deferred_settled.update(|settled| settled.max(count));
    }

    pub fn begin_live_invalidation(&self) {
        self.live_invalidations.update(|count| count + 1);
        if self.refill.get() == RefillState::None {
            self.refill.set(RefillState::Dropped);
        }
    }

    pub fn end_live_invalidation(&self) {
        self.live_invalidations.update(|count| count - 1);
    }

    /// Returns true if the cache may hold what the write has replaced. The kernel sends such writes one at a time.
    pub fn end_cached_write(&self, written: Range<u64>) -> bool {
        let next = if self.live_invalidations.get() > 0 { RefillState::Dropped } else { RefillState::None };
        match self.refill.replace(next) {
            RefillState::Refilled { start, end } => start < written.end && written.start < end,
            RefillState::None | RefillState::Dropped => false,
        }
    }

    pub fn begin_cached_read(&self, read: Range<u64>) {
        self.refill.update(|refill| match refill {
            RefillState::None => RefillState::None,
            RefillState::Dropped => RefillState::Refilled { start: read.start, end: read.end },
            RefillState::Refilled { start, end } => {
                RefillState::Refilled { start: start.min(read.start), end: end.max(read.end) }
            }
        });
        self.cached_reads.update(|count| count + 1);
    }

    pub fn end_cached_read(&self, now_tick: u64) {
        self.cached_reads.update(|count| count - 1);
        self.last_cached_read_tick.set(Some(now_tick));
    }

    pub fn has_cached_read_since(&self, tick: u64) -> bool {
        self.cached_reads.get() > 0 || self.last_cached_read_tick.get().is_some_and(|last| last >= tick)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_suspect_only_if_its_page_was_dropped_and_read_since_the_previous_write() {
        let pages = PageCache::default();
        pages.begin_cached_read(0..4096);
        assert!(!pages.end_cached_write(0..10));
        pages.begin_live_invalidation();
        pages.begin_cached_read(0..4096);
        assert!(!pages.end_cached_write(4096..4100));
        pages.end_live_invalidation();
        pages.begin_cached_read(0..4096);
        assert!(pages.end_cached_write(0..10));
        pages.begin_cached_read(0..4096);
        assert!(!pages.end_cached_write(0..10));
    }
}
