//! Reports the size and times of a file to the metadata servers, one update at a time (F2).

use crate::Errno;
use crate::backend::Commit;
use crate::core::{Done, Later};
use crate::file::change_time::Update;
use crate::file::leases::Leases;
use crate::file::table::File;
use cairn_wire::mds::SetAttr;
use std::rc::Rc;

impl Leases {
    /// Runs `job` when no other update of this file's attributes is in progress. It must call
    /// [`Self::end_attr_update`].
    pub fn begin_attr_update(&self, file: &Rc<File>, job: Later) {
        if let Some(job) = file.attributes.begin_update(job) {
            job();
        }
    }

    /// Starts the next queued update of this file's attributes.
    pub fn end_attr_update(self: &Rc<Self>, file: &Rc<File>) {
        match file.attributes.end_update(file.inode) {
            Some(job) => job(),
            None => self.drop_if_unused(file),
        }
    }

    /// Sends a changed size and times to the metadata servers. Fails if the lease is lost before they are stored.
    pub fn report(self: &Rc<Self>, file: &Rc<File>, done: Done<()>) {
        let done = self.then_commit(file, Commit::Report, done);
        if !file.attributes.is_dirty() && !file.attributes.is_updating() {
            self.dirty.remove(file.inode);
            done(Ok(()));
            return;
        }
        let reported = Rc::clone(file);
        let fences = file.fences.get();
        self.begin_attr_update(
            file,
            Box::new({
                let this = Rc::clone(self);
                move || {
                    if reported.fences.get() != fences {
                        done(Err(Errno::EIO));
                        this.end_attr_update(&reported);
                        return;
                    }
                    let set = this.dirty.take_update(&reported);
                    if set == SetAttr::default() {
                        done(Ok(()));
                        this.end_attr_update(&reported);
                        return;
                    }
                    let age = this.mds.attr_age();
                    this.dirty.send_update(&Rc::clone(&reported), Update::Report, set.clone(), {
                        let this = Rc::clone(&this);
                        move |result| {
                            done(this.dirty.finish_report(&reported, fences, age, &set, result));
                            this.end_attr_update(&reported);
                        }
                    });
                }
            }),
        );
    }

    /// As [`Self::report`]. With `data_only`, as for fdatasync(2), only a new size needs a report, so overwrites
    /// continue during an outage of the metadata servers.
    pub fn report_for_sync(self: &Rc<Self>, file: &Rc<File>, data_only: bool, done: Done<()>) {
        let done = self.then_commit(file, if data_only { Commit::Data } else { Commit::All }, done);
        let is_size_known = file.attributes.is_size_stored();
        // Nobody sends a durable write again, so its change time must outlast a stateless front end.
        if data_only && is_size_known && !self.context.settings.is_stateless {
            done(Ok(()))
        } else {
            self.report(file, done)
        }
    }

    fn then_commit(&self, file: &File, what: Commit, done: Done<()>) -> Done<()> {
        let backend = Rc::clone(&self.context.backend);
        let inode = file.inode;
        Box::new(move |result| backend.commit(inode, what, Box::new(move |committed| done(result.and(committed)))))
    }
}
