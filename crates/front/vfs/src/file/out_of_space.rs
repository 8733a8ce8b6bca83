//! Retries writes while the cluster is full.
//!
//! The client fails a write for which no server has space, and leaves the replicas identical, with the old contents.
//! The mount does the waiting because it knows which process waits. It retries the write every second and holds nothing
//! between attempts. The write fails with `EINTR` if its caller is being killed (see [`crate::kernel::interrupts`]).

use crate::Errno;
use crate::core::Core;
use crate::file::table::{File, Kept};
use crate::kernel::interrupts::Caller;
use crate::snapshots::gate;
use cairn_env::block::{BlockOp, BlockReply};
use std::rc::Rc;

/// Called with the outcome of a data operation.
type IoDone = Box<dyn FnOnce(&Rc<Core>, Result<BlockReply, Errno>)>;

/// A write for which there was no room.
pub struct Waiting {
    file: Rc<File>,
    fences: u64,
    caller: Caller,
    /// Tries it again, or fails it.
    resume: Kept,
}

impl Core {
    /// As [`Core::io`] for writes, but waits while the cluster is full, unless the mount is to fail then.
    pub fn io_with_room(
        self: &Rc<Self>,
        file: &Rc<File>,
        op: BlockOp,
        caller: Caller,
        done: impl FnOnce(&Rc<Self>, Result<BlockReply, Errno>) + 'static,
    ) {
        if self.fail_on_no_space {
            return gate::io(self, file, op, done);
        }
        self.try_io(file, (file.fences.get(), caller), op, Box::new(done));
    }

    fn try_io(self: &Rc<Self>, file: &Rc<File>, (fences, caller): (u64, Caller), op: BlockOp, done: IoDone) {
        let written = Rc::clone(file);
        gate::io(self, file, op.clone(), move |core, result| match result {
            Err(Errno::ENOSPC) => {
                let file = Rc::clone(&written);
                let resume = move |core: &Rc<Self>, outcome: Result<(), Errno>| match outcome {
                    Ok(()) => core.try_io(&file, (fences, caller), op, done),
                    Err(errno) => done(core, Err(errno)),
                };
                core.wait_for_room(&written, (fences, caller), Box::new(resume));
            }
            result => done(core, result),
        });
    }

    /// Keeps a write that has found no room, and began after so many `fences`, for its next attempt. It fails at once
    /// if the mount does not wait.
    pub fn wait_for_room(self: &Rc<Self>, file: &Rc<File>, (fences, caller): (u64, Caller), resume: Kept) {
        if self.fail_on_no_space || self.is_closing() {
            return resume(self, Err(Errno::ENOSPC));
        }
        let mut all = self.no_room.borrow_mut();
        if all.is_empty() {
            self.log.line(format_args!(
                "writes are waiting: there is no free space, or there are too few failure domains, for their \
                 replicas; `cairn stat` shows which"
            ));
        }
        all.push(Waiting { file: Rc::clone(file), fences, caller, resume });
    }

    /// Tries the writes again that found no room, except those nobody waits for any more.
    pub fn try_for_room(self: &Rc<Self>) {
        let all = std::mem::take(&mut *self.no_room.borrow_mut());
        for waiting in all {
            if self.has_left(waiting.caller) {
                (waiting.resume)(self, Err(Errno::EINTR));
            } else if waiting.fences != waiting.file.fences.get() {
                (waiting.resume)(self, Err(Errno::EIO));
            } else {
                (waiting.resume)(self, Ok(()));
            }
        }
    }

    /// The mount ends: nobody waits any more.
    pub fn give_up_on_room(self: &Rc<Self>) {
        let all = std::mem::take(&mut *self.no_room.borrow_mut());
        all.into_iter().for_each(|waiting| (waiting.resume)(self, Err(Errno::ENOSPC)));
    }
}
