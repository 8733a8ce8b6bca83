//! Retries writes while the cluster is full.
//!
//! The client fails a write for which no server has space, and leaves the replicas identical, with the old contents.
//! The mount does the waiting because it knows which process waits. It retries the write every second and holds nothing
//! between attempts. The write fails with `EINTR` if its caller is being killed (see [`crate::kernel::interrupts`]).

use crate::Errno;
use crate::context::Context;
use crate::file::table::{File, FileTable, Kept};
use crate::kernel::interrupts::{Caller, Waits};
use crate::snapshots::gate::Admission;
use cairn_env::block::{BlockOp, BlockReply};
use std::cell::RefCell;
use std::rc::Rc;

/// Called with the outcome of a data operation.
type IoDone = Box<dyn FnOnce(Result<BlockReply, Errno>)>;

/// A write that failed with `ENOSPC` and will be retried.
pub struct Waiting {
    file: Rc<File>,
    fences: u64,
    caller: Caller,
    /// Tries it again, or fails it.
    resume: Kept,
}

/// The writes that wait for free space.
pub(crate) struct SpaceWaiters {
    waiting: RefCell<Vec<Waiting>>,

    context: Rc<Context>,
    files: Rc<FileTable>,
    waits: Rc<Waits>,
    admission: Rc<Admission>,
}

impl SpaceWaiters {
    pub(crate) fn new(
        context: &Rc<Context>,
        files: &Rc<FileTable>,
        waits: &Rc<Waits>,
        admission: &Rc<Admission>,
    ) -> Rc<Self> {
        Rc::new(Self {
            waiting: RefCell::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
            waits: Rc::clone(waits),
            admission: Rc::clone(admission),
        })
    }

    pub fn check(&self) {
        let may_wait = !self.context.settings.fail_on_no_space && !self.files.is_closing();
        assert!(may_wait || self.waiting.borrow().is_empty(), "a write waits for space although it should have failed");
    }

    /// Runs a write, and retries it while the cluster is full, unless `fail_on_no_space` is set.
    pub fn run_io(
        self: &Rc<Self>,
        file: &Rc<File>,
        op: BlockOp,
        caller: Caller,
        done: impl FnOnce(Result<BlockReply, Errno>) + 'static,
    ) {
        if self.context.settings.fail_on_no_space {
            return self.admission.run_io(file, op, done);
        }
        self.try_io(file, file.fences.get(), caller, op, Box::new(done));
    }

    fn try_io(self: &Rc<Self>, file: &Rc<File>, fences: u64, caller: Caller, op: BlockOp, done: IoDone) {
        let written = Rc::clone(file);
        let this = Rc::clone(self);
        self.admission.run_io(file, op.clone(), move |result| match result {
            Err(Errno::ENOSPC) => {
                let file = Rc::clone(&written);
                let resume = {
                    let this = Rc::clone(&this);
                    move |outcome: Result<(), Errno>| match outcome {
                        Ok(()) => this.try_io(&file, fences, caller, op, done),
                        Err(errno) => done(Err(errno)),
                    }
                };
                this.wait(&written, fences, caller, Box::new(resume));
            }
            result => done(result),
        });
    }

    /// Queues a write for the next retry, or fails it if the mount does not wait. `fences` is the value of
    /// [`File::fences`] when the write began.
    pub fn wait(&self, file: &Rc<File>, fences: u64, caller: Caller, resume: Kept) {
        if self.context.settings.fail_on_no_space || self.files.is_closing() {
            return resume(Err(Errno::ENOSPC));
        }
        let mut all = self.waiting.borrow_mut();
        if all.is_empty() {
            self.context.log.line(format_args!(
                "writes are waiting: there is no free space, or there are too few failure domains, for their \
                 replicas; `cairn stat` shows which"
            ));
        }
        all.push(Waiting { file: Rc::clone(file), fences, caller, resume });
    }

    /// Retries the queued writes, except those whose caller has exited or whose lease was lost.
    pub fn retry_all(&self) {
        let all = std::mem::take(&mut *self.waiting.borrow_mut());
        for waiting in all {
            if self.waits.is_abandoned_by(waiting.caller) {
                (waiting.resume)(Err(Errno::EINTR));
            } else if waiting.fences != waiting.file.fences.get() {
                (waiting.resume)(Err(Errno::EIO));
            } else {
                (waiting.resume)(Ok(()));
            }
        }
    }

    /// Fails the queued writes, because the mount shuts down.
    pub fn fail_all(&self) {
        let all = std::mem::take(&mut *self.waiting.borrow_mut());
        for waiting in all {
            (waiting.resume)(Err(Errno::ENOSPC));
        }
    }
}
