//! Sends file sizes and timestamps to the metadata servers, one update per file at a time (F2 in
//! [`crate::file::table`]).

use crate::Errno;
use crate::backend::Commit;
use crate::convert::FILE_SIZE_MAX;
use crate::core::{Core, Done, Later};
use crate::file::change_time::{self, Update};
use crate::file::table::{AttrAge, File};
use cairn_wire::mds::{Attr, LeaseMode, MdsError, MdsReply, SetAttr};
use std::rc::Rc;

impl Core {
    /// Runs `job` alone among the changes of this file's attributes; `job` ends with [`Core::leave_attr`].
    pub fn enter_attr(self: &Rc<Self>, file: &Rc<File>, job: Later) {
        if let Some(job) = file.attributes.begin_update(job) {
            job(self);
        }
    }

    /// Lets the next change of this file's attributes go.
    pub fn leave_attr(self: &Rc<Self>, file: &Rc<File>) {
        match file.attributes.end_update(file.inode) {
            Some(job) => job(self),
            None => self.drop_if_unused(file),
        }
    }

    /// Tells the metadata servers size and times, if they do not know them. Fails when the lease under which they were
    /// changed was lost before they knew.
    pub fn report(self: &Rc<Self>, file: &Rc<File>, done: Done<()>) {
        let done = self.then_commit(file, Commit::Report, done);
        if !file.attributes.is_dirty() && !file.attributes.is_updating() {
            self.dirty.borrow_mut().remove(&file.inode);
            done(Ok(()));
            return;
        }
        let reported = Rc::clone(file);
        let fences = file.fences.get();
        self.enter_attr(
            file,
            Box::new(move |core| {
                if reported.fences.get() != fences {
                    done(Err(Errno::EIO));
                    core.leave_attr(&reported);
                    return;
                }
                let set = core.take_dirty(&reported);
                if set == SetAttr::default() {
                    done(Ok(()));
                    core.leave_attr(&reported);
                    return;
                }
                let age = core.attr_age();
                change_time::send(core, &Rc::clone(&reported), (Update::Report, set.clone()), move |core, result| {
                    done(core.reported(&reported, fences, age, &set, result));
                    core.leave_attr(&reported);
                });
            }),
        );
    }

    /// As [`Core::report`], as far as the data cannot be read back without it when `data_only` (`fdatasync(2)`): so
    /// overwriting goes on while no metadata server answers.
    pub fn report_for_sync(self: &Rc<Self>, file: &Rc<File>, data_only: bool, done: Done<()>) {
        let done = self.then_commit(file, if data_only { Commit::Data } else { Commit::All }, done);
        let is_size_known = file.attributes.is_size_stored();
        // Nobody sends a durable write again, so its change time must outlast a stateless front end.
        if data_only && is_size_known && !self.settings.is_stateless { done(Ok(())) } else { self.report(file, done) }
    }

    fn then_commit(&self, file: &File, what: Commit, done: Done<()>) -> Done<()> {
        let backend = Rc::clone(&self.backend);
        let inode = file.inode;
        Box::new(move |result| backend.commit(inode, what, Box::new(move |committed| done(result.and(committed)))))
    }

    /// What is to be reported; from here on it counts as reported. Call inside [`Core::enter_attr`].
    pub fn take_dirty(&self, file: &File) -> SetAttr {
        self.dirty.borrow_mut().remove(&file.inode);
        file.attributes.take_dirty(file.inode)
    }

    fn reported(
        &self,
        file: &File,
        fences: u64,
        age: AttrAge,
        set: &SetAttr,
        result: Result<MdsReply, MdsError>,
    ) -> Result<(), Errno> {
        match result {
            Ok(MdsReply::Attr(attr)) => {
                file.learn(&attr, age);
                Ok(())
            }
            Ok(other) => Err(self.unexpected(&other)),
            // The file is gone: there is nothing left to report to.
            Err(MdsError::Posix(libc::ENOENT | libc::ESTALE) | MdsError::NotFound(_)) => Ok(()),
            Err(error) => {
                self.restore_dirty(file, fences, set);
                Err(self.refused(&error))
            }
        }
    }

    /// Takes back [`Core::take_dirty`] after the call failed. What was taken under a lease that is lost since, `fences`
    /// ago, is void: others may have changed the file.
    pub fn restore_dirty(&self, file: &File, fences: u64, set: &SetAttr) {
        if file.fences.get() != fences {
            return;
        }
        file.attributes.restore_dirty(set);
        self.dirty.borrow_mut().insert(file.inode);
    }

    /// Takes over a size that a truncation has set at the metadata servers.
    pub fn truncated(&self, file: &File, size: u64, attr: &Attr) {
        if size > 0 && size < file.size() && attr.allocated > 0 && file.attributes.is_sparse() {
            self.note_estimate(file);
        }
        file.attributes.note_truncated(size, attr);
        file.writes.reset_appends(size);
        if self.settings.counts_blocks && file.attributes.allocated() != attr.allocated {
            // The metadata servers still have the old count. The next report carries the new one.
            file.attributes.mark_mtime_dirty();
            self.dirty.borrow_mut().insert(file.inode);
        }
        if let Some(volume) = file.held(LeaseMode::Shared) {
            // A volume forgets its map past the end when it shrinks. The metadata servers have dropped every chunk
            // there, also those allocated ahead of writes, so it has to shrink whatever it thought its size
            // was.
            volume.set_size(FILE_SIZE_MAX);
            volume.set_size(size);
        }
    }

    /// Grows a file whose content beyond the old end reads as zeros: `fallocate` and writes of zeros past the end.
    pub fn grown(&self, file: &File, size: u64) {
        file.attributes.grow_to(size);
        self.kernel_inodes.extended(file.inode, size);
        file.touch(self.backend.wall_ns());
        self.dirty.borrow_mut().insert(file.inode);
    }
}
