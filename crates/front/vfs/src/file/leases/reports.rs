//! Reports the size and times of a file to the metadata servers, one update at a time (F2) and after their data (F7).

use crate::Errno;
use crate::backend::Commit;
use crate::convert::block_errno;
use crate::core::Done;
use crate::file::change_time::Update;
use crate::file::leases::Leases;
use crate::file::table::File;
use crate::operation::{self, Guard, callback, until};
use cairn_env::block::{BlockError, BlockOp};
use cairn_stdx::planted;
use cairn_wire::mds::SetAttr;
use std::rc::Rc;

impl Leases {
    /// Waits until no other update of this file's attributes is in progress.
    pub async fn lock_attributes(self: &Rc<Self>, file: &Rc<File>) -> Guard {
        if !file.attributes.try_begin_update() {
            until(|then| file.attributes.queue_update(then)).await;
        }
        let this = Rc::clone(self);
        let file = Rc::clone(file);
        Guard::new(move || match file.attributes.end_update(file.inode) {
            Some(next) => next(),
            None => this.drop_if_unused(&file),
        })
    }

    /// Starts [`Self::store_attributes`].
    pub fn report(self: &Rc<Self>, file: &Rc<File>, done: Done<()>) {
        let file = Rc::clone(file);
        operation::start(self, done, async move |this| this.store_attributes(&file).await);
    }

    /// Sends a changed size and times to the metadata servers. Fails if the lease is lost before they are stored.
    pub async fn store_attributes(self: &Rc<Self>, file: &Rc<File>) -> Result<(), Errno> {
        let sent = self.send_report(file).await;
        sent.and(self.commit(file, Commit::Report).await)
    }

    /// Commits the size of a file that stays open. Its other changes of attributes may still be deferred afterwards.
    pub async fn store_size(self: &Rc<Self>, file: &Rc<File>) -> Result<(), Errno> {
        let sent = self.send_report(file).await;
        sent.and(self.commit(file, Commit::Data).await)
    }

    /// As [`Self::store_attributes`], and durably. With `data_only`, as for fdatasync(2), only a new size needs a
    /// report, so overwrites continue during an outage of the metadata servers.
    pub async fn sync_attributes(self: &Rc<Self>, file: &Rc<File>, data_only: bool) -> Result<(), Errno> {
        // Nobody sends a durable write again, so its change time must outlast a stateless front end.
        let is_stored = data_only && file.attributes.is_size_stored() && !self.context.settings.is_stateless;
        let stored = if is_stored { Ok(()) } else { self.store_attributes(file).await };
        stored.and(self.commit(file, if data_only { Commit::Data } else { Commit::All }).await)
    }

    async fn commit(&self, file: &File, what: Commit) -> Result<(), Errno> {
        callback(|done| self.context.backend.commit(file.inode, what, done)).await
    }

    async fn send_report(self: &Rc<Self>, file: &Rc<File>) -> Result<(), Errno> {
        if !file.attributes.is_dirty() && !file.attributes.is_updating() {
            self.dirty.remove(file.inode);
            return Ok(());
        }
        let fences = file.fences.get();
        let _update = self.lock_attributes(file).await;
        if file.fences.get() != fences {
            return Err(Errno::EIO);
        }
        let set = self.take_update(file).await?;
        if set == SetAttr::default() {
            return Ok(());
        }
        let age = self.mds.attr_age();
        let result = self.dirty.send_update(file, Update::Report, set.clone()).await;
        self.dirty.finish_report(file, fences, age, &set, result)
    }

    /// Returns the changed attributes and marks them clean, once the data below a new size is durable (F7). Call it
    /// with the attributes locked.
    pub async fn take_update(self: &Rc<Self>, file: &Rc<File>) -> Result<SetAttr, Errno> {
        let fences = file.fences.get();
        let set = self.dirty.take_update(file);
        if set.grow_to.is_some() {
            self.flush_before_size(file).await.inspect_err(|_| self.dirty.restore_update(file, fences, &set))?;
        }
        Ok(set)
    }

    /// Makes the changes so far durable (F7). Locked attributes delay a release, so it works while the lease leaves.
    pub async fn flush_before_size(self: &Rc<Self>, file: &Rc<File>) -> Result<(), Errno> {
        assert!(file.attributes.is_updating(), "F7: the lease of {} could go during the flush", file.inode);
        let fences = file.fences.get();
        let answered = file.writes.answered();
        let is_due = file.writes.needs_flush() && !planted!("size_precedes_its_data");
        let Some(volume) = file.lease.volume().filter(|_| is_due) else { return Ok(()) };
        loop {
            let losses = file.writes.losses();
            let Err(error) = callback(|done| volume.submit(BlockOp::Flush, done)).await else { break };
            self.note_failure(file, &volume, &error, losses);
            // A loss is told only once. The open handles report it, and later writes still need their size.
            if error != BlockError::LostWrites {
                return Err(block_errno(&error));
            }
        }
        if file.fences.get() != fences {
            return Err(Errno::EIO);
        }
        file.writes.note_flushed(answered);
        Ok(())
    }
}
