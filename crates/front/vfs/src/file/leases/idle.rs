//! Keeps the lease of a closed file for a while, and then removes the file from the table.

use crate::file::leases::Leases;
use crate::file::state::lease::Phase;
use crate::file::table::{File, ReleaseReason};
use crate::file::turns;
use crate::operation::Guard;
use cairn_wire::mds::MdsRequest;
use std::rc::Rc;

/// Seconds a lease is kept after the last close.
const IDLE_TICKS: u64 = 10;
/// Most files that keep a lease without being open.
const IDLE_MAX: usize = 4096;

impl Leases {
    /// Counts a handle that is being opened, so that a sufficient lease is requested (F3).
    pub fn add_handle(&self, file: &File, writer: bool) {
        file.handles.add(writer);
        self.open_count.set(self.open_count.get() + 1);
    }

    /// Counts an operation as a writable handle, so that the exclusive lease stays.
    pub fn count_writer(self: &Rc<Self>, file: &Rc<File>) -> Guard {
        self.add_handle(file, true);
        let this = Rc::clone(self);
        let file = Rc::clone(file);
        Guard::new(move || this.drop_handle(&file, true))
    }

    /// Uncounts a closed handle, and releases the lease or marks it idle if it is no longer needed.
    pub fn drop_handle(self: &Rc<Self>, file: &Rc<File>, writer: bool) {
        file.handles.remove(writer);
        self.open_count.set(self.open_count.get() - 1);
        file.check();
        if file.handles.count() == 0 && file.orphan.get() {
            self.begin_release(file, ReleaseReason::Orphan);
        } else if file.lease.is_recalled() && file.handles.writers() == 0 {
            self.begin_release(file, ReleaseReason::Contended);
        } else {
            self.idle_if_closed(file);
        }
        turns::resume(&self.context, file);
    }

    /// Puts an unused file on the idle list, or drops it when it holds nothing.
    pub(super) fn idle_if_closed(self: &Rc<Self>, file: &Rc<File>) {
        if file.handles.count() > 0 {
            return;
        }
        if !file.is_held() {
            self.drop_if_unused(file);
            return;
        }
        if self.files.is_closing() || file.lease.is_unleased() {
            self.begin_release(file, ReleaseReason::Idle);
            return;
        }
        let now = self.context.now_tick();
        if !file.handles.begin_idle(now) {
            return;
        }
        self.idle.borrow_mut().push_back((file.inode, now));
        if self.idle.borrow().len() > IDLE_MAX {
            self.expire_oldest();
        }
    }

    /// Gives up the lease of a file nobody has open.
    pub fn release_if_closed(self: &Rc<Self>, file: &Rc<File>) {
        if file.handles.count() == 0 {
            self.begin_release(file, if file.orphan.get() { ReleaseReason::Orphan } else { ReleaseReason::Idle });
        }
    }

    /// Releases the leases that have been idle for [`IDLE_TICKS`].
    pub fn expire_idle(self: &Rc<Self>, now: u64) {
        while self.idle.borrow().front().is_some_and(|(_, since)| since + IDLE_TICKS <= now) {
            self.expire_oldest();
        }
    }

    fn expire_oldest(self: &Rc<Self>) {
        let oldest = self.idle.borrow_mut().pop_front();
        let Some((inode, since)) = oldest else { return };
        let Some(file) = self.files.get(inode) else { return };
        let last = file.handles.idle_since().unwrap_or(since);
        if file.handles.count() == 0 && last > since {
            // It was used again after it was listed, so its idle time starts from the later close.
            self.idle.borrow_mut().push_back((inode, last));
            return;
        }
        file.handles.end_idle();
        self.release_if_closed(&file);
    }

    /// Removes an unused file from the table, after unpinning it and invalidating its stale pages.
    pub fn drop_if_unused(self: &Rc<Self>, file: &Rc<File>) {
        let unused = file.handles.count() == 0
            && !file.lease.is_awaited()
            && !file.attributes.is_updating()
            && !file.handles.is_pin_pending()
            && file.lease.in_flight() == 0
            && file.lease.phase() == Phase::None;
        if unused && file.orphan.replace(false) {
            let gone = Rc::clone(file);
            let this = Rc::clone(self);
            self.mds.call(MdsRequest::CloseHandle { inode: file.inode }, move |_| this.drop_if_unused(&gone));
        } else if unused && !file.pages.is_valid() {
            self.invalidate_stale_pages(file);
        } else if unused {
            // The table may have a newer entry of this inode, whose changes still have to be reported.
            if self.files.get(file.inode).is_none_or(|known| Rc::ptr_eq(&known, file)) {
                self.dirty.remove(file.inode);
            }
            self.files.remove(file);
        }
    }
}
