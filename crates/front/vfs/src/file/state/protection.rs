//! The extended attributes that a write has to respect: the flags of chattr(1), and file capabilities.

use crate::file::table::Kept;
use std::cell::{Cell, RefCell};

#[derive(Default)]
pub(crate) struct Protection {
    flags: Cell<u32>,
    are_flags_current: Cell<bool>,
    /// Changes of content that wait until `security.capability` is removed.
    removal_waiters: RefCell<Vec<Kept>>,
}

impl Protection {
    /// The flags as they were last read or set.
    pub fn flags(&self) -> u32 {
        self.flags.get()
    }

    pub fn are_flags_current(&self) -> bool {
        self.are_flags_current.get()
    }

    pub fn set_flags(&self, flags: u32) {
        self.flags.set(flags);
    }

    pub fn confirm_flags(&self) {
        self.are_flags_current.set(true);
    }

    pub fn expire_flags(&self) {
        self.are_flags_current.set(false);
    }

    pub fn is_removing_capabilities(&self) -> bool {
        !self.removal_waiters.borrow().is_empty()
    }

    pub fn wait_for_removal(&self, then: Kept) {
        self.removal_waiters.borrow_mut().push(then);
    }

    #[must_use]
    pub fn end_removal(&self) -> Vec<Kept> {
        self.removal_waiters.take()
    }
}
