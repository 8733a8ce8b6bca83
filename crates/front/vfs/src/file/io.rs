//! Submits data operations on open files, and handles the loss of their lease.

use crate::backend::Volume;
use crate::context::Context;
use crate::convert::block_errno;
use crate::core::Done;
use crate::file::attr_updates::DirtyFiles;
use crate::file::leases::Leases;
use crate::file::out_of_space::SpaceWaiters;
use crate::file::table::{File, FileTable};
use crate::kernel::interrupts::Waits;
use crate::metadata::MetadataCalls;
use crate::operation::{self, Guard, callback, until};
use crate::sharing::FORWARD;
use crate::snapshots::Snapshots;
use crate::{Errno, completion};
use cairn_env::block::{BlockError, BlockOp, BlockReply, Extent};
use cairn_types::VolumeId;
use cairn_wire::mds::LeaseMode;
use std::rc::Rc;

/// Runs data operations under a file's lease, and records their effects in the [`File`].
///
/// A change first waits for truncations ([`super::eof`]), snapshots ([`crate::snapshots::gate`]) and free space
/// ([`super::out_of_space`]).
pub(crate) struct FileIo {
    pub(super) space_waiters: SpaceWaiters,

    pub context: Rc<Context>,
    pub files: Rc<FileTable>,
    pub snapshots: Rc<Snapshots>,
    pub leases: Rc<Leases>,
    pub(super) mds: Rc<MetadataCalls>,
    pub(super) waits: Rc<Waits>,
    dirty: Rc<DirtyFiles>,
}

impl FileIo {
    pub(crate) fn new(
        context: &Rc<Context>,
        files: &Rc<FileTable>,
        snapshots: &Rc<Snapshots>,
        mds: &Rc<MetadataCalls>,
        dirty: &Rc<DirtyFiles>,
        leases: &Rc<Leases>,
        waits: &Rc<Waits>,
    ) -> Rc<Self> {
        Rc::new(Self {
            space_waiters: SpaceWaiters::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
            snapshots: Rc::clone(snapshots),
            leases: Rc::clone(leases),
            mds: Rc::clone(mds),
            waits: Rc::clone(waits),
            dirty: Rc::clone(dirty),
        })
    }

    /// Runs one data operation, after acquiring the lease if necessary.
    pub async fn run(&self, file: &Rc<File>, need: LeaseMode, op: BlockOp) -> Result<BlockReply, Errno> {
        let volume = self.leases.volume(file, need).await?;
        let changes = !matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. } | BlockOp::Flush);
        if changes && self.context.is_read_only() {
            return Err(Errno::EROFS);
        }
        assert!(file.is_held(), "F1: {} is used without a lease", file.inode);
        assert!(!changes || file.is_exclusive(), "F3: {} is changed under a shared lease", file.inode);
        let _in_flight = self.count_in_flight(file, matches!(op, BlockOp::Read { .. }));
        let _changing = changes.then(|| self.count_change(file));
        let written = match &op {
            BlockOp::Write { offset, data, .. } | BlockOp::CompareAndWrite { offset, data, .. } => {
                Some((*offset, data.len() as u64))
            }
            _ => None,
        };
        let losses = file.writes.losses();

        let writing = written.map(|range| file.writes.track(range));
        let result = callback(|done| volume.submit(op, done)).await;
        drop(writing);

        let reply = result.map_err(|error| self.handle_failure(file, &volume, &error, written, losses))?;
        if let Some((offset, len)) = written {
            self.dirty.note_written(file, offset, len);
        }
        if changes {
            file.writes.note_answered();
        }
        Ok(reply)
    }

    /// Keeps the lease from being released.
    fn count_in_flight(&self, file: &Rc<File>, is_read: bool) -> Guard {
        file.lease.begin_io();
        file.pages.begin_io(is_read);
        let file = Rc::clone(file);
        let leases = Rc::clone(&self.leases);
        Guard::new(move || {
            file.pages.end_io(is_read);
            file.lease.end_io();
            file.check();
            if file.lease.in_flight() == 0 {
                file.writes.reset_appends(file.size());
                leases.release_if_drained(&file);
                leases.drop_if_unused(&file);
            }
        })
    }

    /// The extents of a range, or of its beginning. A task may call this, and may stop waiting for it.
    pub async fn list_extents(
        self: &Rc<Self>,
        file: &Rc<File>,
        need: LeaseMode,
        offset: u64,
        len: u64,
    ) -> Result<Vec<Extent>, Errno> {
        let file = Rc::clone(file);
        completion(|done| operation::start(self, done, async move |io| io.extents(&file, need, offset, len).await))
            .await
    }

    /// The same in an operation.
    pub async fn extents(&self, file: &Rc<File>, need: LeaseMode, offset: u64, len: u64) -> Result<Vec<Extent>, Errno> {
        match self.run(file, need, BlockOp::Extents { offset, len }).await? {
            BlockReply::Extents(extents) => Ok(extents),
            _ => Err(Errno::EIO),
        }
    }

    /// `losses` is the file's count of them when the operation began.
    fn handle_failure(
        &self,
        file: &Rc<File>,
        volume: &Rc<dyn Volume>,
        error: &BlockError,
        written: Option<(u64, u64)>,
        losses: u64,
    ) -> Errno {
        if matches!(error, BlockError::Miscompare { .. }) {
            return Errno::EAGAIN;
        }
        self.leases.note_failure(file, volume, error, losses);
        if let Some((offset, len)) = written.filter(|_| !matches!(error, BlockError::Fenced | BlockError::Closed)) {
            // Part of the write may be stored. Past EOF it is discarded, or it would appear when the file grows.
            for (offset, len) in file.writes.stale_ranges_past_eof(file.size(), offset, len) {
                volume.submit(BlockOp::Discard { offset, len }, Box::new(|_| ()));
            }
        }
        block_errno(error)
    }

    /// Starts [`Self::flush`].
    pub fn flush_data(self: &Rc<Self>, file: &Rc<File>, done: Done<()>) {
        let file = Rc::clone(file);
        operation::start(self, done, async move |io| io.flush(&file).await);
    }

    /// Makes all acknowledged writes durable, and does nothing for a clean file. That includes writes through closed
    /// handles, and those under earlier leases.
    pub async fn flush(&self, file: &Rc<File>) -> Result<(), Errno> {
        let inode = file.inode;
        let is_doubtful =
            || self.context.backend.is_doubtful(VolumeId::of_inode(inode)) || self.leases.is_in_doubt(inode);
        while !is_doubtful() && file.writes.needs_flush() && file.lease.is_leaving() {
            // The release flushes, and its outcome is known when it has finished.
            until(|then| file.lease.wait_for_release(then)).await;
        }
        let need = if is_doubtful() {
            LeaseMode::Shared
        } else if file.writes.needs_flush() && file.is_held() {
            LeaseMode::Exclusive
        } else {
            return Ok(());
        };
        let answered = file.writes.answered();
        match self.run(file, need, BlockOp::Flush).await {
            Ok(_) => {
                self.leases.clear_doubt(inode);
                file.writes.note_flushed(answered);
                Ok(())
            }
            // Without the lease, there is no way to check whether the writes have survived.
            Err(FORWARD) if self.context.settings.is_stateless => {
                // Its clients then send them again, and forwarded writes are durable.
                if file.sharing.count_doubt() {
                    self.context.count_write_loss();
                }
                Ok(())
            }
            Err(FORWARD) => Err(Errno::EIO),
            Err(errno) => Err(errno),
        }
    }
}
