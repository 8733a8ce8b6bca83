//! Makes a mount's changes durable for a snapshot, each file by itself, and tells which files are left.

use crate::backend::Commit;
use crate::core::{Core, Done};
use crate::file::table::File;
use crate::{Errno, completion};
use cairn_env_real::runtime;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::directory_snapshots::Readiness;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tokio::sync::Notify;

/// The files that are being flushed for a snapshot. Later attempts wait, so that flushes do not pile up on a stuck one.
#[derive(Default)]
pub(super) struct Flushes {
    files: RefCell<BTreeSet<InodeId>>,
    ended: Notify,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a writer could not flush {inode}: {}", errno.desc())]
pub(super) struct FlushError {
    inode: InodeId,
    errno: Errno,
}

#[derive(Default)]
struct Progress {
    running: RefCell<BTreeSet<InodeId>>,
    failed: RefCell<BTreeMap<InodeId, Errno>>,
    all_ended: Notify,
    is_abandoned: Cell<bool>,
    abandoned: Notify,
}

/// The work for one stage of one attempt. Flushes that have not begun are dropped with it.
pub(super) struct Settling(Rc<Progress>);

impl Drop for Settling {
    fn drop(&mut self) {
        self.0.is_abandoned.set(true);
        self.0.abandoned.notify_waiters();
    }
}

impl Settling {
    /// For [`Readiness::Paused`] the gate is closed, and the changes in flight are awaited first.
    pub fn begin(core: &Rc<Core>, goal: Readiness) -> Self {
        let progress = Rc::new(Progress::default());
        let files: Vec<Rc<File>> = core.files.all().values().filter(|file| is_unsettled(file)).cloned().collect();
        for file in files {
            progress.running.borrow_mut().insert(file.inode);
            runtime::spawn(settle_file(Rc::clone(core), file, goal, Rc::clone(&progress)));
        }
        Self(progress)
    }

    /// Returns when nothing is left to wait for. The error is a reason to abort.
    pub async fn finished(&self, core: &Core) -> Result<(), FlushError> {
        while !self.0.running.borrow().is_empty() {
            self.0.all_ended.notified().await;
        }
        if let Some((inode, errno)) = self.0.failed.borrow().first_key_value() {
            return Err(FlushError { inode: *inode, errno: *errno });
        }
        // Its error may belong to a much earlier change. A file whose content is lost now also loses its lease.
        let _ = completion(|done| core.backend.commit(InodeId::ROOT, Commit::Barrier, done)).await;
        Ok(())
    }

    /// The inodes with changes that are in flight, not durable, or unknown to the metadata servers.
    pub fn unsettled(&self, core: &Core) -> BTreeSet<InodeId> {
        let mut inodes = self.0.running.borrow().clone();
        inodes.extend(self.0.failed.borrow().keys());
        inodes.extend(core.backend.uncommitted_inodes());
        inodes
    }
}

pub(crate) fn is_unsettled(file: &File) -> bool {
    let is_unreported = file.attributes.is_dirty() || file.attributes.is_updating();
    file.clearance.is_changing() || file.writes.needs_flush() || is_unreported
}

async fn settle_file(core: Rc<Core>, file: Rc<File>, goal: Readiness, progress: Rc<Progress>) {
    if progress.is_abandoned.get() {
        return;
    }
    let flushes = &core.snapshots.flushes;
    let turn = async {
        if goal == Readiness::Paused {
            core.snapshots.gate.drained(&file).await;
        }
        while !flushes.files.borrow_mut().insert(file.inode) {
            flushes.ended.notified().await;
        }
    };
    tokio::select! {
        biased;
        () = progress.abandoned.notified() => return,
        () = turn => {}
    }
    if let Err(errno) = completion(|done| flush_file(&core, &file, done)).await {
        progress.failed.borrow_mut().insert(file.inode, errno);
    }
    flushes.files.borrow_mut().remove(&file.inode);
    flushes.ended.notify_waiters();
    progress.running.borrow_mut().remove(&file.inode);
    if progress.running.borrow().is_empty() {
        progress.all_ended.notify_waiters();
    }
}

/// It never asks for a lease, which a paused mount might hold (M3).
pub(crate) fn flush_file(core: &Rc<Core>, file: &Rc<File>, done: Done<()>) {
    if file.lease.is_leaving() {
        // The release reports the size and flushes.
        let volume = VolumeId::of_inode(file.inode);
        let left = {
            let core = Rc::clone(core);
            move || done(if core.backend.is_doubtful(volume) { Err(Errno::EIO) } else { Ok(()) })
        };
        return file.lease.wait_for_release(Box::new(left));
    }
    if !file.is_exclusive() {
        return done(Ok(()));
    }
    let owner = Rc::clone(core);
    let failed = Rc::clone(file);
    let fences = file.fences.get();
    let done: Done<()> = Box::new(move |result: Result<(), Errno>| {
        // Writers learn of a lost lease through their handles.
        if let Some(errno) = result.err().filter(|_| failed.fences.get() == fences) {
            owner.snapshots.attempts.note_failure(failed.inode, errno);
        }
        done(result);
    });
    let owner = Rc::clone(core);
    let flushed = Rc::clone(file);
    let report = move |result: Result<(), Errno>| match result {
        Ok(()) => owner.leases.report(&flushed, done),
        Err(errno) => done(Err(errno)),
    };
    core.io.flush_data(file, Box::new(report));
}
