//! Brings a mount to rest, and describes it (H1).

use super::Obstacle;
use super::state::{FileState, FilesState, HandleState};
use crate::core::{Core, Handle};
use crate::file::state::lease::Phase;
use crate::file::table::File;
use crate::snapshots::is_in_snapshot;
use crate::{BoxedFuture, Errno};
use cairn_client::SessionState;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const POLL_PERIOD: Duration = Duration::from_millis(3);
/// Programs are still served during this time.
const PREPARE_MAX: Duration = Duration::from_secs(3);
/// Programs wait during this time.
const REST_MAX: Duration = Duration::from_millis(1000);
/// More would take too long to pass on.
const KERNEL_INODES_MAX: usize = 200_000;

/// Flushes, and releases the leases of closed files, while requests are still served. That shortens the pause.
pub fn prepare(core: &Rc<Core>) -> BoxedFuture<'_, Result<(), Obstacle>> {
    Box::pin(async move {
        check_possible(core)?;
        let begun = monotonic();
        let pending = Rc::new(());
        let mut closing = wind_down(core, &pending);
        while (Rc::strong_count(&pending) > 1 || !closing.is_empty()) && since(begun) < PREPARE_MAX {
            sleep(POLL_PERIOD).await;
            closing.retain(|file| file.lease.is_invalidating() || file.lease.is_leaving());
        }
        Ok(())
    })
}

/// Waits until the mount is at rest, and calls `offer` as [`cairn_client::LocalClient::lend_session`] does (H2). The
/// front end must send no request meanwhile. When this returns, the mount works as before.
pub fn lend<'a>(core: &'a Rc<Core>, offer: &'a mut dyn FnMut(FilesState)) -> BoxedFuture<'a, Result<(), Obstacle>> {
    Box::pin(async move {
        let client = core.backend.local_client().ok_or(Obstacle::NoSession)?;
        let begun = monotonic();
        let flushes = Rc::new(());
        core.locks.set_paused(true);
        let outcome = loop {
            let outcome = come_to_rest(core, &flushes)
                .and_then(|()| Ok(client.lend_session(&mut |session| offer(describe(core, session)))?));
            if !outcome.is_err_and(Obstacle::is_transient) || since(begun) >= REST_MAX {
                break outcome;
            }
            sleep(POLL_PERIOD).await;
        };
        core.locks.set_paused(false);
        outcome
    })
}

/// Finds the states that a successor could not continue.
fn check_possible(core: &Core) -> Result<(), Obstacle> {
    for file in core.files.all().values() {
        // An append that is on its way between two mounts would fail (S3).
        if file.sharing.is_guest() || (file.sharing.is_announced() && file.is_open()) {
            return Err(Obstacle::Shared(file.inode));
        }
        if is_in_snapshot(file.inode) && file.is_open() {
            return Err(Obstacle::OpenSnapshot);
        }
    }
    let has_loss = core.handles.all().values().any(|handle| handle.losses.get() != handle.file.writes.losses());
    if has_loss || core.leases.has_doubts() || core.snapshots.attempts.has_failures() {
        return Err(Obstacle::UnreportedLoss);
    }
    if core.context.awaits_lost_lock() {
        return Err(Obstacle::LostLock);
    }
    if core.snapshots.has_private_numbers() {
        return Err(Obstacle::SnapshotNumbers);
    }
    if core.kernel_inodes.count() > KERNEL_INODES_MAX { Err(Obstacle::TooManyInodes) } else { Ok(()) }
}

/// Starts the releases and the flushes, each of which holds a clone of `pending`. Returns the closed files.
fn wind_down(core: &Rc<Core>, pending: &Rc<()>) -> Vec<Rc<File>> {
    let (open, closed): (Vec<_>, Vec<_>) = core.files.all().values().cloned().partition(|file| file.is_open());
    for file in &closed {
        core.leases.release_if_closed(file);
    }
    for file in open.into_iter().filter(|file| has_changes(file)) {
        flush(Rc::clone(core), file, Rc::clone(pending));
    }
    closed
}

fn has_changes(file: &File) -> bool {
    file.is_held() && (file.writes.needs_flush() || file.attributes.is_dirty())
}

fn flush(core: Rc<Core>, file: Rc<File>, pending: Rc<()>) {
    cairn_env_real::runtime::spawn(async move {
        let flushed: Result<(), Errno> = async {
            crate::completion(|done| core.io.flush_data(&file, done)).await?;
            crate::completion(|done| core.blocks.count_at_close(&file, || done(Ok(())))).await?;
            crate::completion(|done| core.leases.report(&file, done)).await
        }
        .await;
        // An error is reported only once, so it is kept for the next fsync.
        if let Err(errno) = flushed {
            core.snapshots.attempts.note_failure(file.inode, errno);
        }
        drop(pending);
    });
}

/// Takes one step towards rest, and succeeds if none was needed.
pub(super) fn come_to_rest(core: &Rc<Core>, flushes: &Rc<()>) -> Result<(), Obstacle> {
    let require = |holds: bool, otherwise| if holds { Ok(()) } else { Err(Obstacle::Busy(otherwise)) };
    check_possible(core)?;
    require(core.waits.count() == core.locks.waiting().len(), "a request has no answer yet")?;
    require(Rc::strong_count(flushes) == 1, "a file is being flushed")?;
    wind_down(core, flushes);
    core.backend.come_to_rest()?;
    require(core.locks.is_at_rest(), "a lock is changing")?;
    require(core.notifier.is_idle(), "the kernel is invalidating its cache")?;
    require(core.snapshots.attempts.is_idle(), "a snapshot is being taken")?;
    let files = core.files.all();
    require(files.values().all(|file| is_at_rest(file)), "a file is being written, or its lease is changing")?;
    let uses: usize = files.values().map(|file| file.handles.count() as usize).sum();
    let walks = core.retries.describe().iter().filter(|walk| walk.pinned.is_some()).count();
    require(uses == core.handles.all().len() + walks, "a file is being opened")
}

fn is_at_rest(file: &File) -> bool {
    let phase = file.lease.phase();
    let is_settled = phase == Phase::None || (phase == Phase::Held && file.is_open());
    let is_used = file.lease.in_flight() > 0 || file.lease.is_awaited() || file.writes.is_truncating();
    let is_calling = file.attributes.is_updating() || file.handles.is_pin_pending();
    is_settled && !is_used && !is_calling && !has_changes(file)
}

pub(super) fn describe(core: &Core, session: SessionState) -> FilesState {
    let mut files = BTreeMap::new();
    for file in core.files.all().values().filter(|file| file.is_open()) {
        files.insert(file.inode, describe_file(file));
    }
    for (number, handle) in core.handles.all().iter() {
        let file = files.get_mut(&handle.file.inode).expect("a file with a handle is in the table");
        file.handles.push(describe_handle(core, *number, handle));
    }
    FilesState {
        session,
        mount_id: core.context.id,
        root: core.root.get(),
        is_read_only: core.context.is_read_only(),
        has_quotas: core.quotas.is_in_use(),
        next_handle: core.handles.next_number(),
        files: files.into_values().collect(),
        locks: core.locks.describe(),
        waiting_locks: core.locks.waiting(),
        kernel_inodes: core.kernel_inodes.describe(),
        walks: core.retries.describe(),
        sent_attributes: core.attrs.all_sent(),
    }
}

fn describe_file(file: &File) -> FileState {
    assert!(is_at_rest(file), "H1: {} is handed over while it changes", file.inode);
    FileState {
        inode: file.inode,
        has_lease: file.is_held(),
        is_pinned: file.orphan.get(),
        fences: file.fences.get(),
        flags: file.protection.flags(),
        has_stale_pages: !file.pages.is_valid(),
        may_refill: file.pages.may_refill(),
        handles: Vec::new(),
    }
}

fn describe_handle(core: &Core, number: u64, handle: &Handle) -> HandleState {
    HandleState {
        number,
        writer: handle.writer,
        direct: handle.direct,
        fences: handle.fences.get(),
        opened_after: handle.opened_after,
        used: handle.used.get(),
        opener: handle.opener.get(),
        generation: handle.generation,
        has_lost_locks: handle.has_lost_locks.get(),
        dirties_pages: handle.file.pages.is_dirtied_by(number),
        is_lock_file: core.lock_files.has_handle(handle.file.inode, number),
    }
}
