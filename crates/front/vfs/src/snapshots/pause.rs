//! Flushes and pauses a mount for the instant of a snapshot (M2).

use super::{ask_whether, call};
use crate::backend::Commit;
use crate::core::{Core, Done};
use crate::file::table::File;
use crate::{Errno, completion};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::directory_snapshots::{
    DirectorySnapshotRequest as Request, PAUSE_MAX, Readiness, SnapshotId, SnapshotNews,
};
use cairn_wire::mds::{MdsError, MdsRequest};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

const POLL_EVERY: Duration = Duration::from_millis(3);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Files whose failed flush is remembered.
const FAILURES_MAX: usize = 65_536;

/// The attempts that this mount works on. Pushes about them repeat.
#[derive(Default)]
pub(crate) struct Attempts {
    preparing: RefCell<BTreeSet<SnapshotId>>,
    /// One that was given up stays until it has ended, so that it does not pause the mount again.
    pausing: RefCell<BTreeSet<SnapshotId>>,
    /// A loss of writes is told once, and no program has asked for these flushes.
    failures: RefCell<BTreeMap<InodeId, Errno>>,
}

impl Attempts {
    /// How a flush for a snapshot has failed since the last `fsync` of this file.
    pub fn take_failure(&self, file: InodeId) -> Option<Errno> {
        self.failures.borrow_mut().remove(&file)
    }

    fn note_failure(&self, file: InodeId, errno: Errno) {
        let mut failures = self.failures.borrow_mut();
        failures.insert(file, errno);
        if failures.len() > FAILURES_MAX {
            failures.pop_first();
        }
    }
}

/// Takes in what the metadata servers ask for.
pub(crate) fn hear(core: &Rc<Core>, news: SnapshotNews) {
    let attempts = &core.snapshots.attempts;
    match news {
        SnapshotNews::Prepare(attempt) if attempts.preparing.borrow_mut().insert(attempt) => {
            runtime::spawn(prepare(Rc::clone(core), attempt));
        }
        SnapshotNews::Pause(attempt) if attempts.pausing.borrow_mut().insert(attempt) => {
            core.snapshots.gate.close();
            runtime::spawn(pause(Rc::clone(core), attempt));
        }
        _ => {}
    }
}

async fn prepare(core: Rc<Core>, attempt: SnapshotId) {
    let flushed = flush(&core).await;
    let is_overtaken = core.snapshots.attempts.pausing.borrow().contains(&attempt);
    if let Err(reason) = flushed {
        abort(&core, attempt, reason).await;
    } else if !is_overtaken {
        // If this fails, the push comes again.
        let _ = ask_whether(&core, Request::Report { attempt, readiness: Readiness::Prepared }).await;
    }
    core.snapshots.attempts.preparing.borrow_mut().remove(&attempt);
}

/// The gate is closed already.
async fn pause(core: Rc<Core>, attempt: SnapshotId) {
    let (gate, deadline) = (&core.snapshots.gate, monotonic() + PAUSE_MAX);
    let late = |what: &str| format!("a writer {what} for {} s", PAUSE_MAX.as_secs());
    let settled = runtime::timeout(PAUSE_MAX, settle(&core)).await;
    match settled.unwrap_or_else(|_| Err(late("could not flush"))) {
        Ok(()) => {
            let ended = runtime::timeout(runtime::until(deadline), report_and_wait(&core, attempt)).await;
            match ended {
                Ok(Ok(())) => {}
                Ok(Err(error)) => abort(&core, attempt, format!("a writer could not report: {error}")).await,
                Err(_) => abort(&core, attempt, late("was paused")).await,
            }
            gate.open();
        }
        Err(reason) => {
            gate.open();
            abort(&core, attempt, reason).await;
        }
    }
    core.snapshots.attempts.pausing.borrow_mut().remove(&attempt);
}

async fn settle(core: &Rc<Core>) -> Result<(), String> {
    let losses = core.write_losses.get();
    core.snapshots.gate.drained().await;
    flush(core).await?;
    if core.write_losses.get() == losses { Ok(()) } else { Err("a writer lost a lease".to_owned()) }
}

/// Succeeds when the attempt has ended.
async fn report_and_wait(core: &Core, attempt: SnapshotId) -> Result<(), MdsError> {
    let mut is_pending = ask_whether(core, Request::Report { attempt, readiness: Readiness::Paused }).await?;
    while is_pending {
        runtime::sleep(POLL_EVERY).await;
        is_pending = ask_whether(core, Request::IsPending { attempt }).await?;
    }
    Ok(())
}

/// Returns when the attempt has ended, or this client can write no more. The end of the session is not enough, because
/// a report that was not sent in it goes on in the next one.
async fn abort(core: &Core, attempt: SnapshotId, reason: String) {
    let request = MdsRequest::DirectorySnapshot(Request::Abort { attempt, reason });
    loop {
        let answer = call(core, request.clone()).await;
        if matches!(answer, Ok(_) | Err(MdsError::NotFound(_) | MdsError::SessionRevoked(_)))
            || ask_whether(core, Request::IsPending { attempt }).await == Ok(false)
        {
            return;
        }
        runtime::sleep(RETRY_PAUSE).await;
    }
}

/// Makes all answered changes durable, and known to the metadata servers. The error is a reason to abort.
async fn flush(core: &Rc<Core>) -> Result<(), String> {
    let is_unsettled =
        |file: &File| file.writes.needs_flush() || file.attributes.is_dirty() || file.attributes.is_updating();
    let files: Vec<Rc<File>> = core.files.borrow().values().filter(|file| is_unsettled(file)).cloned().collect();
    let mut outcomes = Vec::new();
    for file in files {
        let (sender, outcome) = oneshot::channel::<Result<(), Errno>>();
        flush_file(core, &file, Box::new(move |result| _ = sender.send(result)));
        outcomes.push((file.inode, outcome));
    }
    for (inode, outcome) in outcomes {
        let flushed = outcome.await.unwrap_or(Err(Errno::EIO));
        flushed.map_err(|errno| format!("a writer could not flush {inode}: {}", errno.desc()))?;
    }
    // Its error may be of long ago. Content that is lost now loses its lease.
    let _ = completion(|done| core.backend.commit(InodeId::ROOT, Commit::Barrier, done)).await;
    Ok(())
}

/// It never asks for a lease, which a paused mount might hold (M3).
fn flush_file(core: &Rc<Core>, file: &Rc<File>, done: Done<()>) {
    if file.lease.is_leaving() {
        // That reports and flushes.
        let volume = VolumeId::of_inode(file.inode);
        let left = move |core: &Rc<Core>| done(if core.backend.is_doubtful(volume) { Err(Errno::EIO) } else { Ok(()) });
        return file.lease.wait_for_release(Box::new(left));
    }
    if !file.is_exclusive() {
        return done(Ok(()));
    }
    let (owner, failed, fences) = (Rc::clone(core), Rc::clone(file), file.fences.get());
    let done: Done<()> = Box::new(move |result: Result<(), Errno>| {
        // The loss of the lease tells of itself.
        if let Some(errno) = result.err().filter(|_| failed.fences.get() == fences) {
            owner.snapshots.attempts.note_failure(failed.inode, errno);
        }
        done(result);
    });
    let (owner, flushed) = (Rc::clone(core), Rc::clone(file));
    let report = move |result: Result<(), Errno>| match result {
        Ok(()) => owner.report(&flushed, done),
        Err(errno) => done(Err(errno)),
    };
    core.flush_data(file, Box::new(report));
}
