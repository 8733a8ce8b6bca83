//! Counts the users of one file, which decide what lease it needs and for how long.

use crate::core::Handle;
use crate::file::table::Kept;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};

#[derive(Default)]
pub(crate) struct Handles {
    /// Includes opens in progress, and operations that pin the lease.
    count: Cell<u32>,
    writers: Cell<u32>,
    new_writers: Cell<u32>,
    direct_writers: Cell<u32>,
    /// The tick of the last close, while the file is on the idle list.
    idle_since: Cell<Option<u64>>,
    /// Callers of `Leases::pin`, who share one request.
    pin_waiters: RefCell<Vec<Kept>>,
}

impl Handles {
    pub fn check(&self, inode: InodeId) {
        assert!(self.writers() <= self.count(), "F3: {inode} has a writer without a handle");
        assert!(self.new_writers() <= self.writers(), "F5: {inode} counts a closed writer");
        assert!(self.direct_writers() <= self.writers(), "{inode} counts a closed direct writer");
    }

    pub fn count(&self) -> u32 {
        self.count.get()
    }

    pub fn writers(&self) -> u32 {
        self.writers.get()
    }

    /// Writable handles that were opened after the last loss of a lease (F5).
    pub fn new_writers(&self) -> u32 {
        self.new_writers.get()
    }

    pub fn direct_writers(&self) -> u32 {
        self.direct_writers.get()
    }

    pub fn add(&self, is_writer: bool) {
        self.count.update(|count| count + 1);
        self.writers.update(|count| count + u32::from(is_writer));
    }

    pub fn remove(&self, is_writer: bool) {
        self.count.update(|count| count - 1);
        self.writers.update(|count| count - u32::from(is_writer));
    }

    pub fn note_opened(&self, handle: &Handle) {
        if handle.writer {
            self.new_writers.update(|count| count + 1);
            self.direct_writers.update(|count| count + u32::from(handle.direct));
        }
    }

    pub fn note_released(&self, handle: &Handle) {
        if handle.writer {
            let is_new = handle.opened_after == handle.file.fences.get();
            self.new_writers.update(|count| count - u32::from(is_new));
            self.direct_writers.update(|count| count - u32::from(handle.direct));
        }
    }

    pub fn note_lease_lost(&self) {
        self.new_writers.set(0);
    }

    pub fn idle_since(&self) -> Option<u64> {
        self.idle_since.get()
    }

    /// Returns true if the file has to be added to the idle list.
    pub fn begin_idle(&self, now_tick: u64) -> bool {
        self.idle_since.replace(Some(now_tick)).is_none()
    }

    pub fn end_idle(&self) {
        self.idle_since.set(None);
    }

    pub fn is_pin_pending(&self) -> bool {
        !self.pin_waiters.borrow().is_empty()
    }

    /// Returns true for the first caller, who sends the request.
    pub fn wait_until_pinned(&self, then: Kept) -> bool {
        let mut pin_waiters = self.pin_waiters.borrow_mut();
        pin_waiters.push(then);
        pin_waiters.len() == 1
    }

    #[must_use]
    pub fn take_pin_waiters(&self) -> Vec<Kept> {
        self.pin_waiters.take()
    }
}
