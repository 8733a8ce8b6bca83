//! Delays changes to a file's contents until truncations have finished and stale data past EOF has been zeroed (F6 in
//! [`crate::file::table`]).

use crate::Errno;
use crate::convert::FILE_SIZE_MAX;
use crate::core::{Core, Done};
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use crate::snapshots::gate;
use cairn_env::block::BlockOp;
use cairn_wire::mds::{LeaseMode, MdsRequest, SetAttr};
use std::rc::Rc;

impl Core {
    /// Runs `change` as soon as content may change: the lease is exclusive, no truncation is under way, no snapshot
    /// stands in the way, and F6 holds. Meanwhile a lease may be lost, so `change` has to look at its handle again.
    /// Otherwise `done` is told why. With a `writer`, it waits for the space of a snapshot's cut as a write does.
    pub fn begin_change<T: 'static>(
        self: &Rc<Self>,
        file: &Rc<File>,
        writer: Option<Caller>,
        done: Done<T>,
        change: impl FnOnce(&Rc<Self>, Done<T>) + 'static,
    ) {
        let changed = Rc::clone(file);
        if file.writes.is_truncating() {
            // One whose lease is lost meanwhile is refused anyway: it must not wait for the next lease first.
            let fences = file.fences.get();
            let later = move |core: &Rc<Self>| {
                if changed.fences.get() == fences {
                    core.begin_change(&changed, writer, done, change)
                } else {
                    done(Err(Errno::EIO))
                }
            };
            file.writes.wait_for_truncations(Box::new(later));
        } else if file.held(LeaseMode::Exclusive).is_none() {
            self.with_volume(file, LeaseMode::Exclusive, move |core, volume| match volume {
                Ok(_) => core.begin_change(&changed, writer, done, change),
                Err(errno) => done(Err(errno)),
            });
        } else if !gate::may_change(self, file) {
            let resume = move |core: &Rc<Self>, outcome: Result<(), Errno>| match outcome {
                Ok(()) => core.begin_change(&changed, writer, done, change),
                Err(errno) => done(Err(errno)),
            };
            let waited = Rc::clone(file);
            let fences = file.fences.get();
            gate::wait(self, file, move |core, cleared| match writer.filter(|_| cleared == Err(Errno::ENOSPC)) {
                Some(caller) => core.wait_for_room(&waited, (fences, caller), Box::new(resume)),
                None => resume(core, cleared),
            });
        } else if file.writes.has_stale_tail() {
            // Zeroing counts as a truncation, so this call only queues the change behind it, like all that follow.
            file.writes.begin_truncation();
            self.begin_change(file, writer, done, change);
            let zeroed = |core: &Rc<Self>, file: Rc<File>| {
                core.truncation_ended(&file);
                core.leave_attr(&file);
            };
            self.enter_attr(file, Box::new(move |core| core.zero_remains(changed, zeroed)));
        } else {
            change(self, done);
        }
    }

    /// Lets the changes go on that have waited for truncations, if this was the last.
    pub fn truncation_ended(self: &Rc<Self>, file: &File) {
        for then in file.writes.end_truncation() {
            then(self);
        }
    }

    /// Zeroes the remains, durably, once per lease. `then` runs also when that fails: the next lease tries again (F6).
    /// Call inside [`Core::enter_attr`], so that no greater size is told meanwhile.
    pub fn zero_remains(self: &Rc<Self>, file: Rc<File>, then: impl FnOnce(&Rc<Self>, Rc<File>) + 'static) {
        assert!(file.attributes.is_updating(), "F6: {} could grow while its end is zeroed", file.inode);
        // Under another lease the file may end elsewhere, so this never waits for one.
        if file.held(LeaseMode::Exclusive).is_none() || !file.writes.take_stale_tail() {
            return then(self, file);
        }
        let offset = file.coming_end();
        let op = BlockOp::WriteZeroes { offset, len: FILE_SIZE_MAX - offset, fua: true };
        let fences = file.fences.get();
        self.io(&Rc::clone(&file), LeaseMode::Exclusive, op, move |core, result| {
            if result.is_ok() && file.fences.get() == fences {
                let set = SetAttr { remains_zeroed: true, ..SetAttr::default() };
                // If this fails, it is only done once more.
                core.call(MdsRequest::SetAttr { inode: file.inode, set }, |_, _| ());
            }
            then(core, file);
        });
    }
}
