//! Delays changes to a file's contents until truncations have finished and stale data past EOF has been zeroed (F6 in
//! [`crate::file::table`]).

use crate::Errno;
use crate::convert::FILE_SIZE_MAX;
use crate::file::io::FileIo;
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use crate::operation::{self, Guard, until};
use cairn_env::block::BlockOp;
use cairn_wire::mds::{LeaseMode, SetAttr, ask};
use std::rc::Rc;

/// Holds the other changes of a file back.
pub(crate) fn count_truncation(file: &Rc<File>) -> Guard {
    file.writes.begin_truncation();
    let file = Rc::clone(file);
    Guard::new(move || {
        for then in file.writes.end_truncation() {
            then();
        }
    })
}

impl FileIo {
    /// Returns once the lease is exclusive, no truncation or snapshot is in progress, and the file may grow to `end`
    /// (F6). The lease may be lost meanwhile, so the caller must check its handle again. With a `writer`, it waits for
    /// free space if it needs some.
    pub async fn prepare_change(
        self: &Rc<Self>,
        file: &Rc<File>,
        end: u64,
        writer: Option<Caller>,
    ) -> Result<(), Errno> {
        loop {
            let fences = file.fences.get();
            if self.context.is_read_only() {
                return Err(Errno::EROFS);
            } else if file.writes.is_truncating() {
                until(|then| file.writes.wait_for_truncations(then)).await;
                if file.fences.get() != fences {
                    return Err(Errno::EIO);
                }
            } else if !file.is_exclusive() {
                self.leases.volume(file, LeaseMode::Exclusive).await?;
            } else if !self.may_change(file) {
                match (self.wait_until_cleared(file).await, writer) {
                    (Err(Errno::ENOSPC), Some(caller)) => self.wait_for_space(file, fences, caller).await?,
                    (cleared, _) => cleared?,
                }
            } else if file.writes.has_stale_tail() {
                // It is an operation of its own, so that this change keeps its place before those that follow.
                let file = Rc::clone(file);
                operation::start(self, Box::new(|_| ()), async move |io| {
                    let _truncation = count_truncation(&file);
                    let _update = io.leases.lock_attributes(&file).await;
                    io.zero_stale_tail(&file).await;
                    Ok(())
                });
            } else if end > file.size()
                && let Some(errno) = file.writes.take_tail_failure()
            {
                match writer {
                    Some(caller) if errno == Errno::ENOSPC => self.wait_for_space(file, fences, caller).await?,
                    _ => return Err(errno),
                }
            } else {
                return Ok(());
            }
        }
    }

    /// Durably zeroes stale data past EOF. After a failure the file cannot grow (F6). Call it with the attributes
    /// locked, so that no larger size is reported meanwhile.
    pub async fn zero_stale_tail(&self, file: &Rc<File>) {
        assert!(file.attributes.is_updating(), "F6: {} could grow while its end is zeroed", file.inode);
        // Under another lease the file may end elsewhere, so this never waits for one.
        if !file.is_exclusive() || self.context.is_read_only() || !file.writes.take_stale_tail() {
            return;
        }
        let offset = file.coming_end();
        let fences = file.fences.get();
        let op = BlockOp::WriteZeroes { offset, len: FILE_SIZE_MAX - offset, fua: true };
        let zeroed = self.run(file, LeaseMode::Exclusive, op).await;
        if file.fences.get() != fences {
            return;
        }
        if let Err(errno) = zeroed {
            if errno == Errno::EIO {
                self.context.log.line(format_args!(
                    "{}: cannot grow, because old data past its end cannot be erased; copy the file, or shorten it",
                    file.inode
                ));
            }
            return file.writes.note_unzeroed_tail(errno);
        }
        let set = SetAttr { remains_zeroed: true, ..SetAttr::default() };
        // Until this has committed, what is appended to a clone would pass for what it has inherited (F8).
        let _ = self.mds.answer(ask::SetAttr { inode: file.inode, set }).await;
    }
}
