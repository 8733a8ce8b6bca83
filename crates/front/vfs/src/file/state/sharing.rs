//! The role of this mount in the [sharing](crate::sharing) of one file.

use super::lease::Lease;
use crate::sharing::Holder;
use cairn_env::Buf;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

#[derive(Clone, Copy, Default, PartialEq)]
enum Role {
    #[default]
    Alone,
    /// Operations are forwarded to the mount that has the lease.
    Guest(Holder),
    /// Other mounts have been told to forward to this one.
    Announced,
}

/// A guest's write that the pages of this mount's kernel may still lack.
pub(crate) struct GuestWrite {
    offset: u64,
    data: Buf,
}

#[derive(Default)]
pub(crate) struct Sharing {
    role: Cell<Role>,
    /// A task looks for the holder. It notices a change of role only when it wakes.
    is_searching: Cell<bool>,
    /// Unflushed writes were counted as lost, because they cannot be checked without the lease.
    is_doubt_counted: Cell<bool>,
    /// How often this mount has stored more locks on the file.
    lock_count: Cell<u64>,
    /// The `lock_count` after which the holder's record was last seen.
    confirmed_lock_count: Cell<u64>,
    guest_requests: Cell<u32>,
    guest_writes: RefCell<Vec<Weak<GuestWrite>>>,
}

impl Sharing {
    pub fn check(&self, inode: InodeId, lease: &Lease) {
        let has_lease = lease.is_held() || lease.is_leaving();
        match self.role.get() {
            Role::Alone => {}
            Role::Guest(_) => assert!(!has_lease, "F2: {inode} is forwarded although its lease is here"),
            Role::Announced => assert!(has_lease, "S1: {inode} is announced without its lease"),
        }
    }

    pub fn note_new_lease(&self) {
        if let Some(holder) = self.holder() {
            self.forget_holder(holder);
        }
        self.is_doubt_counted.set(false);
    }

    pub fn holder(&self) -> Option<Holder> {
        match self.role.get() {
            Role::Guest(holder) => Some(holder),
            Role::Alone | Role::Announced => None,
        }
    }

    pub fn is_guest(&self) -> bool {
        self.holder().is_some()
    }

    pub fn become_guest(&self, holder: Holder) {
        self.role.set(Role::Guest(holder));
        // The search may have listed the record before the last lock.
        self.confirmed_lock_count.set(0);
    }

    pub fn note_stored_lock(&self) {
        self.lock_count.update(|count| count + 1);
    }

    /// The count for [`Self::confirm_holder`], unless the holder's record was seen after the last lock.
    pub fn unconfirmed_lock_count(&self) -> Option<u64> {
        let count = self.lock_count.get();
        (count != self.confirmed_lock_count.get()).then_some(count)
    }

    /// Does nothing if another holder was found since.
    pub fn confirm_holder(&self, holder: Holder, lock_count: u64) {
        if self.holder() == Some(holder) {
            self.confirmed_lock_count.set(lock_count);
        }
    }

    /// Does nothing if another holder was found since.
    pub fn forget_holder(&self, holder: Holder) {
        if self.holder() == Some(holder) {
            self.role.set(Role::Alone);
        }
    }

    /// Returns false if a search runs already.
    pub fn begin_search(&self) -> bool {
        !self.is_searching.replace(true)
    }

    pub fn end_search(&self) {
        self.is_searching.set(false);
    }

    /// Returns true once between two leases.
    pub fn count_doubt(&self) -> bool {
        !self.is_doubt_counted.replace(true)
    }

    pub fn is_announced(&self) -> bool {
        self.role.get() == Role::Announced
    }

    /// Returns false if the file is announced already.
    pub fn announce(&self) -> bool {
        self.role.replace(Role::Announced) != Role::Announced
    }

    /// Returns true if the file was announced.
    pub fn withdraw(&self) -> bool {
        let was_announced = self.is_announced();
        if was_announced {
            self.role.set(Role::Alone);
        }
        was_announced
    }

    /// Requests of other mounts in progress. Each counts as a writable handle.
    pub fn guest_requests(&self) -> u32 {
        self.guest_requests.get()
    }

    /// The write is merged into pages that are written back, until the result is dropped.
    pub fn protect_guest_write(&self, offset: u64, data: Buf) -> Rc<GuestWrite> {
        let write = Rc::new(GuestWrite { offset, data });
        let mut writes = self.guest_writes.borrow_mut();
        writes.retain(|other| other.strong_count() > 0);
        writes.push(Rc::downgrade(&write));
        write
    }

    /// A dirty page is written back as a whole, and would undo what a guest has written beside the changed bytes.
    pub fn merge_guest_writes(&self, offset: u64, mut pages: Buf) -> Buf {
        for write in self.guest_writes.borrow().iter().filter_map(Weak::upgrade) {
            let start = offset.max(write.offset);
            let end = (offset + pages.len() as u64).min(write.offset.saturating_add(write.data.len() as u64));
            if start < end {
                let source = &write.data[(start - write.offset) as usize..(end - write.offset) as usize];
                let mut merged = pages.to_vec();
                merged[(start - offset) as usize..(end - offset) as usize].copy_from_slice(source);
                pages = Buf::copy_from(&merged);
            }
        }
        pages
    }

    pub fn begin_guest_request(&self) {
        self.guest_requests.update(|count| count + 1);
    }

    pub fn end_guest_request(&self) {
        self.guest_requests.update(|count| count - 1);
    }
}
