//! What the kernel may have cached of one file, and whether F1 holds for it.

use super::lease::Lease;
use crate::core::Later;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Validity {
    /// Also the state of a new entry, because a file leaves the table only without stale pages.
    #[default]
    Valid,
    Stale,
    Invalidating,
    /// Pages became stale during the invalidation, so it has to be repeated.
    Overtaken,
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
    last_cached_read_tick: Cell<Option<u64>>,
}

impl PageCache {
    pub fn check(&self, inode: InodeId, lease: &Lease) {
        assert!(self.reads_in_flight.get() <= lease.in_flight(), "F1: a read of {inode} could outlast its lease");
        assert!(self.fills_dropped.get() <= self.fills(), "F1: {inode} counts pages as dropped before they are read");
        assert!(!self.is_valid() || self.waiters.borrow().is_empty(), "F1: an open of {inode} waits for valid pages");
    }

    pub fn is_valid(&self) -> bool {
        self.validity.get() == Validity::Valid
    }

    pub fn mark_stale(&self) {
        self.validity.update(|validity| match validity {
            Validity::Valid | Validity::Stale => Validity::Stale,
            Validity::Invalidating | Validity::Overtaken => Validity::Overtaken,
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
            Validity::Overtaken => {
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

    /// An invalidation that began at so many `fills` has ended.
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

    pub fn begin_cached_read(&self) {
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
