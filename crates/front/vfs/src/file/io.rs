//! Submits data operations on open files, and handles the loss of their lease.

use crate::Errno;
use crate::backend::Volume;
use crate::context::Context;
use crate::convert::block_errno;
use crate::core::Done;
use crate::file::attr_updates::DirtyFiles;
use crate::file::leases::Leases;
use crate::file::table::File;
use crate::kernel::writeback::KernelInodes;
use crate::sharing::FORWARD;
use crate::snapshots::Snapshots;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_types::VolumeId;
use cairn_wire::mds::LeaseMode;
use std::rc::Rc;

/// Runs data operations under a file's lease, and records their effects in the [`File`].
pub(crate) struct FileIo {
    context: Rc<Context>,
    kernel_inodes: Rc<KernelInodes>,
    snapshots: Rc<Snapshots>,
    dirty: Rc<DirtyFiles>,
    leases: Rc<Leases>,
}

impl FileIo {
    pub(crate) fn new(
        context: &Rc<Context>,
        kernel_inodes: &Rc<KernelInodes>,
        snapshots: &Rc<Snapshots>,
        dirty: &Rc<DirtyFiles>,
        leases: &Rc<Leases>,
    ) -> Rc<Self> {
        Rc::new(Self {
            context: Rc::clone(context),
            kernel_inodes: Rc::clone(kernel_inodes),
            snapshots: Rc::clone(snapshots),
            dirty: Rc::clone(dirty),
            leases: Rc::clone(leases),
        })
    }

    /// Runs one data operation, after acquiring the lease if necessary. `done` runs before the operation counts as
    /// finished, so no lease is released with a reply outstanding.
    pub fn run(
        self: &Rc<Self>,
        file: &Rc<File>,
        need: LeaseMode,
        op: BlockOp,
        done: impl FnOnce(Result<BlockReply, Errno>) + 'static,
    ) {
        if let Some(volume) = file.held(need) {
            self.submit(file, &volume, op, done);
            return;
        }
        let used = Rc::clone(file);
        let this = Rc::clone(self);
        self.leases.with_volume(file, need, move |volume| match volume {
            Ok(volume) => this.submit(&used, &volume, op, done),
            Err(errno) => done(Err(errno)),
        });
    }

    fn submit(
        self: &Rc<Self>,
        file: &Rc<File>,
        volume: &Rc<dyn Volume>,
        op: BlockOp,
        done: impl FnOnce(Result<BlockReply, Errno>) + 'static,
    ) {
        let is_read = matches!(op, BlockOp::Read { .. });
        let changes = !matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. } | BlockOp::Flush);
        if changes && self.context.is_read_only() {
            return done(Err(Errno::EROFS));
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
        let this = Rc::clone(self);
        let file = Rc::clone(file);
        let used = Rc::clone(volume);
        let complete = move |result: Result<BlockReply, BlockError>| {
            if let Some(write) = written {
                file.writes.end(write);
            }
            let result = match result {
                Ok(reply) => {
                    if let Some((offset, len)) = written {
                        // Before the first write under a lease, the stored count of blocks may not have been read.
                        if (offset < file.size() || !file.attributes.is_owned()) && file.attributes.is_sparse() {
                            this.dirty.note_estimate(&file);
                        }
                        file.attributes.note_written(offset, len);
                        file.touch(this.context.backend.wall());
                        this.kernel_inodes.extended(file.inode, offset + len);
                        this.dirty.insert(file.inode);
                    }
                    if changes {
                        file.writes.note_answered();
                    }
                    Ok(reply)
                }
                Err(error) => {
                    if error == BlockError::LostWrites {
                        this.context.count_write_loss();
                        file.writes.note_loss(losses);
                    }
                    Err(this.handle_failure(&file, &used, &error, written))
                }
            };
            done(result);
            if changes {
                this.snapshots.gate.leave(&file);
            }
            file.pages.end_io(is_read);
            file.lease.end_io();
            file.check();
            if file.lease.in_flight() == 0 {
                file.writes.reset_appends(file.size());
                this.leases.release_if_drained(&file);
                this.leases.drop_if_unused(&file);
            }
        };
        volume.submit(op, Box::new(complete));
    }

    fn handle_failure(
        &self,
        file: &Rc<File>,
        volume: &Rc<dyn Volume>,
        error: &BlockError,
        written: Option<(u64, u64)>,
    ) -> Errno {
        if !matches!(error, BlockError::NoSpace) {
            self.context.log.line(format_args!("{}: {error}", file.inode));
        }
        if matches!(error, BlockError::Fenced | BlockError::Closed) {
            self.leases.on_lost(file, volume);
        } else if let Some((offset, len)) = written {
            // Part of the write may be stored. Past EOF it is discarded, or it would appear when the file grows.
            for (offset, len) in file.writes.stale_ranges_past_eof(file.size(), offset, len) {
                volume.submit(BlockOp::Discard { offset, len }, Box::new(|_| ()));
            }
        }
        block_errno(error)
    }

    /// Makes all acknowledged writes durable, and does nothing for a clean file. That includes writes through closed
    /// handles, and those under earlier leases.
    pub fn flush_data(self: &Rc<Self>, file: &Rc<File>, done: Done<()>) {
        let upto = file.writes.answered();
        let inode = file.inode;
        let volume = VolumeId::of_inode(file.inode);
        let doubtful = self.context.backend.is_doubtful(volume) || self.leases.is_in_doubt(inode);
        let flushed = Rc::clone(file);
        if !doubtful && file.writes.needs_flush() && file.lease.is_leaving() {
            // The release flushes, and its outcome is known when it has finished.
            file.lease.wait_for_release(Box::new({
                let this = Rc::clone(self);
                move || this.flush_data(&flushed, done)
            }));
            return;
        }
        if !doubtful && (!file.writes.needs_flush() || !file.is_held()) {
            done(Ok(()));
            return;
        }
        let need = if doubtful { LeaseMode::Shared } else { LeaseMode::Exclusive };
        let this = Rc::clone(self);
        self.run(file, need, BlockOp::Flush, move |result| {
            if result.is_ok() {
                this.leases.clear_doubt(flushed.inode);
                flushed.writes.note_flushed(upto);
            }
            // Without the lease, there is no way to check whether the writes have survived.
            match result {
                Err(FORWARD) if this.context.settings.is_stateless => {
                    // Its clients then send them again, and forwarded writes are durable.
                    if flushed.sharing.count_doubt() {
                        this.context.count_write_loss();
                    }
                    done(Ok(()));
                }
                Err(FORWARD) => done(Err(Errno::EIO)),
                result => done(result.map(|_| ())),
            }
        });
    }
}
