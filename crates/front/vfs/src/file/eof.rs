//! Delays changes to a file's contents until truncations have finished and stale data past EOF has been zeroed (F6 in
//! [`crate::file::table`]).

use crate::Errno;
use crate::convert::FILE_SIZE_MAX;
use crate::core::Done;
use crate::file::io::FileIo;
use crate::file::leases::Leases;
use crate::file::out_of_space::SpaceWaiters;
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use crate::metadata::MetadataCalls;
use crate::snapshots::gate::Admission;
use cairn_env::block::BlockOp;
use cairn_wire::mds::{LeaseMode, MdsRequest, SetAttr};
use std::rc::Rc;

/// Orders changes of content after truncations, and keeps the bytes past EOF zero.
pub(crate) struct EofGuard {
    mds: Rc<MetadataCalls>,
    leases: Rc<Leases>,
    io: Rc<FileIo>,
    admission: Rc<Admission>,
    space_waiters: Rc<SpaceWaiters>,
}

impl EofGuard {
    pub(crate) fn new(
        mds: &Rc<MetadataCalls>,
        leases: &Rc<Leases>,
        io: &Rc<FileIo>,
        admission: &Rc<Admission>,
        space_waiters: &Rc<SpaceWaiters>,
    ) -> Rc<Self> {
        Rc::new(Self {
            mds: Rc::clone(mds),
            leases: Rc::clone(leases),
            io: Rc::clone(io),
            admission: Rc::clone(admission),
            space_waiters: Rc::clone(space_waiters),
        })
    }

    /// Runs `change` once the lease is exclusive, no truncation or snapshot is in progress, and everything past EOF is
    /// zero (F6). The lease may be lost meanwhile, so `change` must check its handle again. On failure, `done` gets the
    /// error. With a `writer`, it waits for free space if a snapshot needs some.
    pub fn begin_change<T: 'static>(
        self: &Rc<Self>,
        file: &Rc<File>,
        writer: Option<Caller>,
        done: Done<T>,
        change: impl FnOnce(Done<T>) + 'static,
    ) {
        let changed = Rc::clone(file);
        if file.writes.is_truncating() {
            // If the lease is lost meanwhile, the change fails at once instead of waiting for the next lease.
            let fences = file.fences.get();
            let this = Rc::clone(self);
            let later = move || {
                if changed.fences.get() == fences {
                    this.begin_change(&changed, writer, done, change)
                } else {
                    done(Err(Errno::EIO))
                }
            };
            file.writes.wait_for_truncations(Box::new(later));
        } else if file.held(LeaseMode::Exclusive).is_none() {
            let this = Rc::clone(self);
            self.leases.with_volume(file, LeaseMode::Exclusive, move |volume| match volume {
                Ok(_) => this.begin_change(&changed, writer, done, change),
                Err(errno) => done(Err(errno)),
            });
        } else if !self.admission.may_change(file) {
            let this = Rc::clone(self);
            let resume = move |outcome: Result<(), Errno>| match outcome {
                Ok(()) => this.begin_change(&changed, writer, done, change),
                Err(errno) => done(Err(errno)),
            };
            let waited = Rc::clone(file);
            let fences = file.fences.get();
            let this = Rc::clone(self);
            self.admission.wait_until_cleared(file, move |cleared| {
                match writer.filter(|_| cleared == Err(Errno::ENOSPC)) {
                    Some(caller) => this.space_waiters.wait(&waited, fences, caller, Box::new(resume)),
                    None => resume(cleared),
                }
            });
        } else if file.writes.has_stale_tail() {
            // Zeroing counts as a truncation, so this call only queues the change behind it, like all that follow.
            file.writes.begin_truncation();
            self.begin_change(file, writer, done, change);
            let this = Rc::clone(self);
            let zeroed = move |file: Rc<File>| {
                this.truncation_ended(&file);
                this.leases.end_attr_update(&file);
            };
            let this = Rc::clone(self);
            self.leases.begin_attr_update(file, Box::new(move || this.zero_stale_tail(changed, zeroed)));
        } else {
            change(done);
        }
    }

    /// Ends a truncation. After the last one, the changes that waited resume.
    pub fn truncation_ended(&self, file: &File) {
        for then in file.writes.end_truncation() {
            then();
        }
    }

    /// Durably zeroes stale data past EOF, once per lease. `then` also runs after a failure, and the next lease tries
    /// again (F6). Call it inside `Leases::begin_attr_update`, so that no larger size is reported meanwhile.
    pub fn zero_stale_tail(self: &Rc<Self>, file: Rc<File>, then: impl FnOnce(Rc<File>) + 'static) {
        assert!(file.attributes.is_updating(), "F6: {} could grow while its end is zeroed", file.inode);
        // Under another lease the file may end elsewhere, so this never waits for one.
        if file.held(LeaseMode::Exclusive).is_none() || !file.writes.take_stale_tail() {
            return then(file);
        }
        let offset = file.coming_end();
        let op = BlockOp::WriteZeroes { offset, len: FILE_SIZE_MAX - offset, fua: true };
        let fences = file.fences.get();
        let this = Rc::clone(self);
        self.io.run(&Rc::clone(&file), LeaseMode::Exclusive, op, move |result| {
            if result.is_ok() && file.fences.get() == fences {
                let set = SetAttr { remains_zeroed: true, ..SetAttr::default() };
                // If this fails, the next lease merely zeroes the range again.
                this.mds.call(MdsRequest::SetAttr { inode: file.inode, set }, |_| ());
            }
            then(file);
        });
    }
}
