//! Retries writes while the cluster is full.
//!
//! The client fails a write for which no server has space, and leaves the replicas identical, with the old contents.
//! The mount does the waiting because it knows which process waits. It retries the write every second and holds nothing
//! between attempts. The write fails with `EINTR` if its caller is being killed (see [`crate::kernel::interrupts`]).

use crate::Errno;
use crate::file::io::FileIo;
use crate::file::table::{File, Kept};
use crate::kernel::interrupts::Caller;
use crate::operation::callback;
use cairn_env::block::BlockOp;
use std::cell::RefCell;
use std::rc::Rc;

/// Resumes the writes that wait for free space.
pub(super) type SpaceWaiters = RefCell<Vec<Kept>>;

impl FileIo {
    pub fn check(&self) {
        let has_waiters = !self.space_waiters.borrow().is_empty();
        assert!(self.waits_for_space() || !has_waiters, "a write waits for space although it should have failed");
    }

    fn waits_for_space(&self) -> bool {
        !self.context.settings.fail_on_no_space && !self.files.is_closing()
    }

    /// Runs a write, and retries it while the cluster is full, unless `fail_on_no_space` is set.
    pub async fn write(self: &Rc<Self>, file: &Rc<File>, op: BlockOp, caller: Caller) -> Result<(), Errno> {
        let fences = file.fences.get();
        loop {
            match self.change(file, op.clone()).await {
                Err(Errno::ENOSPC) => self.wait_for_space(file, fences, caller).await?,
                outcome => return outcome,
            }
        }
    }

    /// Waits for the next retry. `fences` is the value of [`File::fences`] when the write began.
    pub(super) async fn wait_for_space(&self, file: &File, fences: u64, caller: Caller) -> Result<(), Errno> {
        if !self.waits_for_space() {
            return Err(Errno::ENOSPC);
        }
        if self.space_waiters.borrow().is_empty() {
            self.context.log.line(format_args!(
                "writes are waiting: there is no free space, or there are too few failure domains, for their \
                 replicas; `cairn stat` shows which"
            ));
        }
        callback(|resume| self.space_waiters.borrow_mut().push(resume)).await?;
        if self.waits.is_abandoned_by(caller) {
            return Err(Errno::EINTR);
        }
        if file.fences.get() == fences { Ok(()) } else { Err(Errno::EIO) }
    }

    /// Lets the writes that wait for space try again, or fails them with the error.
    pub fn resume_writes(&self, outcome: Result<(), Errno>) {
        for resume in self.space_waiters.take() {
            resume(outcome);
        }
    }
}
