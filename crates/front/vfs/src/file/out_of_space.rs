//! Retries writes while the cluster is full.
//!
//! The client fails a write for which no server has space, and leaves the replicas identical, with the old contents.
//! The mount does the waiting because it knows which process waits. It retries the write every second and holds nothing
//! between attempts. The write fails with `EINTR` if its caller is being killed (see [`crate::kernel::interrupts`]).

use crate::Errno;
use crate::core::Core;
use crate::file::table::File;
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
    op: BlockOp,
    caller: Caller,
    done: IoDone,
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
        let waiting = Waiting { file: Rc::clone(file), fences: file.fences.get(), op, caller, done: Box::new(done) };
        self.try_waiting(waiting);
    }

    fn try_waiting(self: &Rc<Self>, waiting: Waiting) {
        let (file, op) = (Rc::clone(&waiting.file), waiting.op.clone());
        gate::io(self, &file, op, move |core, result| match result {
            Err(errno) if errno == Errno::ENOSPC && !core.is_closing() => {
                let mut all = core.no_room.borrow_mut();
                if all.is_empty() {
                    core.log.line(format_args!(
                        "writes are waiting: there is no free space, or there are too few failure domains, for their \
                         replicas; `cairn stat` shows which"
                    ));
                }
                all.push(waiting);
            }
            result => (waiting.done)(core, result),
        });
    }

    /// Tries the writes again that found no room, except those nobody waits for any more.
    pub fn try_for_room(self: &Rc<Self>) {
        let all = std::mem::take(&mut *self.no_room.borrow_mut());
        for waiting in all {
            if self.has_left(waiting.caller) {
                (waiting.done)(self, Err(Errno::EINTR));
            } else if waiting.fences != waiting.file.fences.get() {
                (waiting.done)(self, Err(Errno::EIO));
            } else {
                self.try_waiting(waiting);
            }
        }
    }

    /// The mount ends: nobody waits any more.
    pub fn give_up_on_room(self: &Rc<Self>) {
        let all = std::mem::take(&mut *self.no_room.borrow_mut());
        all.into_iter().for_each(|waiting| (waiting.done)(self, Err(Errno::ENOSPC)));
    }
}
