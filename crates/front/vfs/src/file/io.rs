//! Submits data operations on open files, and handles the loss of their lease.

use crate::Errno;
use crate::backend::Volume;
use crate::convert::block_errno;
use crate::core::{Core, Done};
use crate::file::change_time;
use crate::file::table::File;
use crate::sharing::FORWARD;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_types::VolumeId;
use cairn_wire::mds::LeaseMode;
use std::rc::Rc;

/// Files remembered whose lease was lost before all was flushed.
const DOUBTFUL_MAX: usize = 65_536;

impl Core {
    /// One data operation. `done` gets the answer before the operation counts as ended, so a lease never goes with an
    /// answer outstanding.
    pub fn io(
        self: &Rc<Self>,
        file: &Rc<File>,
        need: LeaseMode,
        op: BlockOp,
        done: impl FnOnce(&Rc<Self>, Result<BlockReply, Errno>) + 'static,
    ) {
        if let Some(volume) = file.held(need) {
            self.submit(file, &volume, op, done);
            return;
        }
        let used = Rc::clone(file);
        self.with_volume(file, need, move |core, volume| match volume {
            Ok(volume) => core.submit(&used, &volume, op, done),
            Err(errno) => done(core, Err(errno)),
        });
    }

    fn submit(
        self: &Rc<Self>,
        file: &Rc<File>,
        volume: &Rc<dyn Volume>,
        op: BlockOp,
        done: impl FnOnce(&Rc<Self>, Result<BlockReply, Errno>) + 'static,
    ) {
        let is_read = matches!(op, BlockOp::Read { .. });
        let changes = !matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. } | BlockOp::Flush);
        if changes && self.locks.forbids_changes() {
            return done(self, Err(Errno::EROFS));
        }
        file.lease.begin_io();
        assert!(file.is_held(), "F1: {} is used without a lease", file.inode);
        assert!(!changes || file.is_exclusive(), "F3: {} is changed under a shared lease", file.inode);
        let written = match &op {
            BlockOp::Write { offset, data, .. } => Some((*offset, data.len() as u64)),
            _ => None,
        };
        if let Some(write) = written {
            file.writes.begin(write);
        }
        file.pages.begin_io(is_read);
        if changes {
            self.snapshots.gate.enter(file);
        }
        let losses = file.writes.losses();
        let core = Rc::clone(self);
        let file = Rc::clone(file);
        let used = Rc::clone(volume);
        let complete = move |result: Result<BlockReply, BlockError>| {
            if let Some(write) = written {
                file.writes.end(write);
            }
            let result = match result {
                Ok(reply) => {
                    if let Some((offset, len)) = written {
                        // Before the first write under a lease, the stored number may not have been read.
                        if (offset < file.size() || !file.attributes.is_owned()) && file.attributes.is_sparse() {
                            core.note_estimate(&file);
                        }
                        file.attributes.note_written(offset, len);
                        file.touch(core.backend.wall_ns());
                        core.kernel_inodes.extended(file.inode, offset + len);
                        core.dirty.borrow_mut().insert(file.inode);
                    }
                    if changes {
                        file.writes.note_answered();
                    }
                    Ok(reply)
                }
                Err(error) => {
                    if error == BlockError::LostWrites {
                        core.count_write_loss();
                        file.writes.note_loss(losses);
                    }
                    Err(core.failed(&file, &used, &error, written))
                }
            };
            done(&core, result);
            if changes {
                core.snapshots.gate.leave(&file);
            }
            file.pages.end_io(is_read);
            file.lease.end_io();
            file.check();
            if file.lease.in_flight() == 0 {
                file.writes.reset_appends(file.size());
                core.leave_when_drained(&file);
                core.drop_if_unused(&file);
            }
        };
        volume.submit(op, Box::new(complete));
    }

    fn failed(
        self: &Rc<Self>,
        file: &Rc<File>,
        volume: &Rc<dyn Volume>,
        error: &BlockError,
        written: Option<(u64, u64)>,
    ) -> Errno {
        if !matches!(error, BlockError::NoSpace) {
            self.log.line(format_args!("{}: {error}", file.inode));
        }
        if matches!(error, BlockError::Fenced | BlockError::Closed) {
            self.fenced(file, volume);
        } else if let Some(write) = written {
            // Part of it may have arrived: past the end nothing but zeros may lie, or a later growth would show it.
            for (offset, len) in file.writes.left_past_end(file.size(), write) {
                volume.submit(BlockOp::Discard { offset, len }, Box::new(|_| ()));
            }
        }
        block_errno(error)
    }

    /// The lease was lost. What this mount knew of the file is void; writers learn it by `EIO`. The next use of the
    /// file asks for the lease anew.
    pub(crate) fn fenced(self: &Rc<Self>, file: &Rc<File>, lost: &Rc<dyn Volume>) {
        self.count_write_loss();
        if !file.lease.is_of(lost) {
            return;
        }
        if file.lease.is_leaving() {
            // It ends as it would have; what it had yet to flush may be gone.
            return self.doubt(file);
        }
        file.lease.clear();
        file.fences.set(file.fences.get() + 1);
        file.handles.note_lease_lost();
        file.pages.mark_stale();
        self.doubt(file);
        self.disown(file);
        self.notify(file.inode, true, Box::new(|_| ()));
        if file.lease.is_awaited() {
            self.start_open(file);
        } else {
            self.drop_if_unused(file);
        }
    }

    /// Without the lease this mount's word of size and times counts no more (F2).
    pub(crate) fn disown(self: &Rc<Self>, file: &Rc<File>) {
        self.withdraw(file);
        file.attributes.note_lease_gone();
        self.dirty.borrow_mut().remove(&file.inode);
        change_time::settle(self, file);
    }

    /// Remembers, where something was not flushed, that its lease is lost: the next flush asks what became of it.
    fn doubt(&self, file: &File) {
        if file.writes.needs_flush() {
            let mut doubtful = self.doubtful.borrow_mut();
            doubtful.insert(file.inode);
            if doubtful.len() > DOUBTFUL_MAX {
                doubtful.pop_first();
            }
        }
    }

    /// Makes every answered write durable; costs nothing when nothing was written since the last time. What was written
    /// through any handle counts, also one that is closed by now and whose lease was lost, or went back after its chunk
    /// was given up.
    pub fn flush_data(self: &Rc<Self>, file: &Rc<File>, done: Done<()>) {
        let upto = file.writes.answered();
        let inode = file.inode;
        let volume = VolumeId::of_inode(file.inode);
        let doubtful = self.backend.is_doubtful(volume) || self.doubtful.borrow().contains(&inode);
        let flushed = Rc::clone(file);
        if !doubtful && file.writes.needs_flush() && file.lease.is_leaving() {
            // That flushes; how it went is known when the lease is gone.
            file.lease.wait_for_release(Box::new(move |core| core.flush_data(&flushed, done)));
            return;
        }
        if !doubtful && (!file.writes.needs_flush() || !file.is_held()) {
            done(Ok(()));
            return;
        }
        let need = if doubtful { LeaseMode::Shared } else { LeaseMode::Exclusive };
        self.io(file, need, BlockOp::Flush, move |core, result| {
            if result.is_ok() {
                core.doubtful.borrow_mut().remove(&flushed.inode);
                flushed.writes.note_flushed(upto);
            }
            // Only the lease would tell what became of the writes in doubt.
            match result {
                Err(FORWARD) if core.settings.is_stateless => {
                    // Its clients then send them again, and forwarded writes are durable.
                    if flushed.sharing.count_doubt() {
                        core.count_write_loss();
                    }
                    done(Ok(()));
                }
                Err(FORWARD) => done(Err(Errno::EIO)),
                result => done(result.map(|_| ())),
            }
        });
    }
}
