//! Handles a lease that was lost instead of released.

use crate::Errno;
use crate::backend::{OpenFailure, Volume};
use crate::core::Later;
use crate::file::leases::Leases;
use crate::file::table::File;
use crate::operation::{self, callback};
use cairn_env::block::BlockError;
use cairn_types::{ClientId, InodeId, VolumeId};
use cairn_wire::mds::{LeaseMode, MdsError, MdsRequest, SetAttr};
use std::rc::Rc;

/// The most files for which a lease loss with unflushed writes is remembered.
const DOUBTFUL_MAX: usize = 65_536;

impl Leases {
    /// The lease has gone. Writes that were never reported may have reached the file, so its stored time must rise.
    fn settle_change_time(self: &Rc<Self>, file: &Rc<File>) {
        if !self.context.settings.is_stateless || !file.change_time.is_unreported() {
            return;
        }
        let file = Rc::clone(file);
        operation::start(self, Box::new(|_| ()), async move |this| {
            let _update = this.lock_attributes(&file).await;
            let raise = MdsRequest::SetAttr { inode: file.inode, set: SetAttr::default() };
            // Raising the time cannot undo the work of another server, so it is retried in the next session.
            while let Err(MdsError::NotSent(_)) = callback(|done| this.mds.call(raise.clone(), done)).await {}
            // After any other failure, the file is gone or the next change raises the time.
            if !file.attributes.is_owned() {
                file.change_time.forget_local_change();
            }
            file.attr_changing();
            Ok(())
        });
    }

    /// Records a failed data operation. `losses` is the file's count of them when the operation began.
    pub fn note_failure(self: &Rc<Self>, file: &Rc<File>, volume: &Rc<dyn Volume>, error: &BlockError, losses: u64) {
        if *error != BlockError::NoSpace {
            self.context.log.line(format_args!("{}: {error}", file.inode));
        }
        match error {
            BlockError::LostWrites => {
                self.context.count_write_loss();
                self.context.note_unsynced_loss();
                file.writes.note_loss(losses);
                if self.context.settings.is_stateless {
                    // Its clients learn of it through their write verifier.
                    file.writes.tell_losses();
                }
            }
            BlockError::Fenced | BlockError::Closed => self.on_lost(file, volume),
            _ => {}
        }
    }

    /// Discards what this mount has cached of the file. Its writers get `EIO`, and the next use acquires a new lease.
    pub fn on_lost(self: &Rc<Self>, file: &Rc<File>, lost: &Rc<dyn Volume>) {
        self.context.count_write_loss();
        if !file.lease.is_of(lost) {
            return;
        }
        if file.lease.is_leaving() {
            // The release continues, but unflushed writes may be lost.
            return self.doubt_unflushed_writes(file);
        }
        file.lease.clear();
        file.fences.set(file.fences.get() + 1);
        file.handles.note_lease_lost();
        file.pages.mark_stale();
        self.doubt_unflushed_writes(file);
        self.drop_local_attributes(file);
        self.notifier.invalidate(file.inode, true, Box::new(|| ()));
        if file.lease.is_awaited() {
            self.acquire(file);
        } else {
            self.drop_if_unused(file);
        }
    }

    /// Asks again for a lease that a predecessor has left in `session`. If it does not come in that session, another
    /// mount may have had it, and it counts as lost (H3).
    pub fn reacquire(self: &Rc<Self>, file: &Rc<File>, session: ClientId, then: Later) {
        let mode = file.lease.needed_mode(&file.handles);
        let volume = VolumeId::of_inode(file.inode);
        file.lease.begin_open();
        let this = Rc::clone(self);
        let file = Rc::clone(file);
        let finish = move |result: Result<Rc<dyn Volume>, OpenFailure>| {
            if result.is_err() || this.context.backend.session() != Some(session) {
                this.lose_inherited(&file);
            }
            this.on_opened(file, mode, result);
            then();
        };
        self.context.backend.open_leased(volume, mode, Box::new(finish));
    }

    fn lose_inherited(&self, file: &File) {
        self.context.log.line(format_args!("{}: its lease was lost during the hand-over", file.inode));
        file.fences.set(file.fences.get() + 1);
        file.handles.note_lease_lost();
        file.pages.mark_stale();
        self.notifier.invalidate(file.inode, true, Box::new(|| ()));
        for writer in file.lease.take_waiters(&|waiter| !waiter.opens && waiter.need == LeaseMode::Exclusive) {
            (writer.then)(Err(Errno::EIO));
        }
    }

    /// Without the lease, this mount no longer owns the size and times (F2).
    pub fn drop_local_attributes(self: &Rc<Self>, file: &Rc<File>) {
        self.forwarder.withdraw(file);
        file.attributes.note_lease_gone();
        self.dirty.remove(file.inode);
        self.settle_change_time(file);
    }

    /// If the file has unflushed writes, makes the next flush check whether they have survived.
    fn doubt_unflushed_writes(&self, file: &File) {
        if file.writes.needs_flush() {
            self.context.note_unsynced_loss();
            self.add_doubt(file.inode);
        }
    }

    pub fn add_doubt(&self, inode: InodeId) {
        let mut doubtful = self.doubtful.borrow_mut();
        doubtful.insert(inode);
        if doubtful.len() > DOUBTFUL_MAX {
            doubtful.pop_first();
        }
    }

    pub fn has_doubts(&self) -> bool {
        !self.doubtful.borrow().is_empty()
    }

    pub fn is_in_doubt(&self, inode: InodeId) -> bool {
        self.doubtful.borrow().contains(&inode)
    }

    pub fn clear_doubt(&self, inode: InodeId) {
        self.doubtful.borrow_mut().remove(&inode);
    }
}
