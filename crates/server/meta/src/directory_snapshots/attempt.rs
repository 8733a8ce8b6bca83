//! Attempts to take a snapshot: the writers of a root prepare, then pause, and one commit makes it (N3).

use super::{name_key, reply, root_name, saved, snapshot, writers};
use crate::command::{Answer, Recipient};
use crate::directory_quotas;
use crate::layers::snapshots::check_name_syntax;
use crate::namespace::tree;
use crate::nodes::sessions::{Sessions, session_alive};
use crate::since;
use crate::state::truncated;
use crate::storage::keys;
use crate::storage::record::SessionState;
use crate::storage::versioned::{AttemptStage, decode_row};
use crate::tx::Tx;
use cairn_types::{ClientId, Duration, InodeId, Instant};
use cairn_wire::mds::directory_snapshots::{
    DirectorySnapshot, DirectorySnapshotReply as Reply, Progress, Readiness, SNAPSHOTS_MAX, SnapshotId, SnapshotNews,
    UNSETTLED_MAX, Writer,
};
use cairn_wire::mds::{MdsError, Push, Severity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An attempt that is not polled for this long is abandoned.
const UNPOLLED_MAX: Duration = Duration::from_secs(15);
const ATTEMPTS_MAX: usize = 256;
/// Most writers in one answer.
const WRITERS_LISTED_MAX: usize = 16;

/// The record of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    requester: ClientId,
    pub directory: InodeId,
    name: String,
    stage: AttemptStage,
    /// On the tick clock.
    polled_ns: Instant,
    reports: BTreeMap<ClientId, Readiness>,
}

impl Attempt {
    fn is_pending(&self) -> bool {
        !matches!(self.stage, AttemptStage::Aborted(_))
    }
}

fn key(id: SnapshotId) -> [u8; 9] {
    keys::one(keys::SNAPSHOT_ATTEMPT, id.0)
}

pub(super) fn pending(tx: &Tx, id: SnapshotId) -> Option<Attempt> {
    tx.row(&key(id)).filter(Attempt::is_pending)
}

pub(super) fn all(tx: &Tx) -> impl Iterator<Item = (SnapshotId, Attempt)> + use<> {
    let rows = crate::check::table(tx, keys::SNAPSHOT_ATTEMPT).into_iter();
    rows.map(|(key, value)| (SnapshotId(keys::number(&key, 1)), decode_row(&value)))
}

/// The root of an attempt that the next [`take`] may finish.
pub(super) fn counted_root(tx: &Tx, id: SnapshotId) -> Option<InodeId> {
    pending(tx, id).filter(|attempt| attempt.stage != AttemptStage::Counting).map(|attempt| attempt.directory)
}

pub(super) fn begin(tx: &mut Tx, requester: ClientId, directory: InodeId, path: Vec<u8>, name: String) -> Answer {
    tree::named_directory(tx, directory)?;
    check_name_syntax(&name)?;
    if name == "." || name == ".." {
        return Err(MdsError::Invalid("a snapshot of a directory cannot be named `.` or `..`".into()));
    }
    if tx.kv().contains(&name_key(directory, &name)) {
        return Err(MdsError::Exists(format!("snapshot `{name}` of {}", root_name(tx, directory))));
    }
    if tx.snapshots.of(directory).count() >= SNAPSHOTS_MAX {
        let root = root_name(tx, directory);
        return Err(MdsError::Refused(format!("{root} has {SNAPSHOTS_MAX} snapshots, the limit; delete some first")));
    }
    let others: Vec<InodeId> =
        all(tx).filter(|(_, other)| other.is_pending()).map(|(_, other)| other.directory).collect();
    if others.contains(&directory) || others.len() >= ATTEMPTS_MAX {
        return reply(Reply::Busy);
    }
    if tx.level() < since::NESTED_ROOTS && !tx.snapshots.has_snapshots(directory) {
        refuse_if_nested(tx, directory, &others)?;
    }
    directory_quotas::ensure(tx, directory, path)?;
    let id = SnapshotId(tx.globals.next_inode);
    tx.globals.next_inode += 1;
    let is_counting = directory_quotas::counted_so_far(tx, directory).is_some();
    let stage = if is_counting { AttemptStage::Counting } else { AttemptStage::Preparing };
    let attempt =
        Attempt { requester, directory, name, stage, polled_ns: tx.globals.clock_ns, reports: BTreeMap::new() };
    tx.put_row(&key(id), &attempt);
    reply(Reply::Begun(id))
}

/// `pending` are about to become roots.
fn refuse_if_nested(tx: &Tx, directory: InodeId, pending: &[InodeId]) -> Result<(), MdsError> {
    let above: Vec<InodeId> = directory_quotas::ancestry(tx, directory).collect();
    for root in tx.snapshots.live.keys().chain(pending) {
        let place = if above.contains(root) {
            "above"
        } else if directory_quotas::ancestry(tx, *root).any(|ancestor| ancestor == directory) {
            "below"
        } else {
            continue;
        };
        return Err(MdsError::Refused(format!(
            "{}, which is {place} this directory, has snapshots; they can be nested once the upgrade is finalized",
            root_name(tx, *root)
        )));
    }
    Ok(())
}

pub(super) fn take(tx: &mut Tx, sessions: &Sessions, id: SnapshotId) -> Progress {
    let Some(mut attempt) = tx.row::<Attempt>(&key(id)) else {
        return snapshot(tx, id).map_or_else(|_| Progress::Aborted("the attempt has ended".into()), Progress::Taken);
    };
    if attempt.is_pending() && tree::named_directory(tx, attempt.directory).is_err() {
        attempt.stage = AttemptStage::Aborted("the directory was removed".into());
    }
    let progress = match &attempt.stage {
        AttemptStage::Aborted(reason) => Progress::Aborted(reason.clone()),
        // The leader has let this call pass without recalling directory leases, so it must not take the snapshot.
        AttemptStage::Counting => {
            let counted = directory_quotas::counted_so_far(tx, attempt.directory);
            if counted.is_none() {
                attempt.stage = AttemptStage::Preparing;
            }
            Progress::Counting(counted.unwrap_or_default())
        }
        AttemptStage::Preparing | AttemptStage::Pausing => match ask_writers(tx, sessions, id, &mut attempt) {
            Some(progress) => progress,
            None => return Progress::Taken(commit(tx, id, attempt)),
        },
    };
    attempt.polled_ns = tx.globals.clock_ns;
    tx.put_row(&key(id), &attempt);
    progress
}

/// None when all writers have paused.
fn ask_writers(tx: &mut Tx, sessions: &Sessions, id: SnapshotId, attempt: &mut Attempt) -> Option<Progress> {
    loop {
        let mut waiting = late_writers(tx, sessions, attempt);
        let is_pausing = attempt.stage == AttemptStage::Pausing;
        if waiting.is_empty() && is_pausing {
            return None;
        }
        if waiting.is_empty() {
            attempt.stage = AttemptStage::Pausing;
            continue;
        }
        let news = if is_pausing { SnapshotNews::Pause(id) } else { SnapshotNews::Prepare(id) };
        waiting.iter().for_each(|writer| tx.push(Recipient::Session(writer.client), Push::DirectorySnapshot(news)));
        waiting.truncate(WRITERS_LISTED_MAX);
        return Some(if is_pausing { Progress::Pausing(waiting) } else { Progress::Preparing(waiting) });
    }
}

/// The writers that have not reported what the present stage needs.
fn late_writers(tx: &Tx, sessions: &Sessions, attempt: &Attempt) -> Vec<Writer> {
    let mut late = Vec::new();
    for (client, session) in
        sessions.iter().filter(|(_, session)| session.leases > 0 && session.state != SessionState::Freeing)
    {
        // A session that has ended may still write until its leases expire.
        let report = attempt.reports.get(client).filter(|_| session.state == SessionState::Live);
        let is_bystander = match report {
            Some(Readiness::Paused | Readiness::PausedInRoot) => continue,
            Some(Readiness::Prepared) if attempt.stage == AttemptStage::Preparing => continue,
            report => report == Some(&Readiness::Bystander),
        };
        late.extend(writers::writer(tx, attempt.directory, *client, session, is_bystander));
    }
    late
}

fn commit(tx: &mut Tx, id: SnapshotId, Attempt { directory, name, .. }: Attempt) -> DirectorySnapshot {
    assert!(tx.snapshots.newest(directory) < Some(id), "N1: the snapshots of {directory} are out of order");
    if !tx.snapshots.has_snapshots(directory) {
        super::touch_root(tx, directory);
    }
    tx.delete(&key(id));
    tx.put(&keys::two(keys::ROOT_SNAPSHOT, directory.0, id.0), Vec::new());
    tx.put_row(&name_key(directory, &name), &id.0);
    tx.snapshots.live.entry(directory).or_default().insert(id);
    tx.event(Severity::Info, "MDS-6005", format!("snapshot {name} of {} was created", root_name(tx, directory)));
    let taken = DirectorySnapshot { id, directory, name, created_ns: tx.globals.wall_ns.as_nanos(), is_inexact: false };
    tx.put_row(&super::key(id), &taken);
    taken
}

pub(super) fn abort(tx: &mut Tx, id: SnapshotId, reason: &str) {
    if let Some(attempt) = pending(tx, id) {
        tx.put_row(&key(id), &Attempt { stage: AttemptStage::Aborted(truncated(reason)), ..attempt });
    }
}

/// True while the attempt continues.
pub(super) fn report(tx: &mut Tx, id: SnapshotId, client: ClientId, readiness: Readiness) -> bool {
    let Some(mut attempt) = pending(tx, id) else { return false };
    // Reports may arrive out of order.
    if !matches!(attempt.reports.insert(client, readiness), Some(Readiness::Paused | Readiness::PausedInRoot)) {
        tx.put_row(&key(id), &attempt);
    }
    true
}

pub(super) fn report_except(
    tx: &mut Tx,
    id: SnapshotId,
    client: ClientId,
    readiness: Readiness,
    unsettled: &[InodeId],
) -> Answer {
    if unsettled.len() > UNSETTLED_MAX {
        return Err(MdsError::Invalid(format!("a report may except at most {UNSETTLED_MAX} inodes")));
    }
    let Some(attempt) = pending(tx, id) else { return reply(Reply::Is(false)) };
    if unsettled.iter().any(|inode| saved::is_member(tx, attempt.directory, *inode)) {
        return reply(Reply::Busy);
    }
    let readiness = if readiness == Readiness::Paused { Readiness::PausedInRoot } else { readiness };
    reply(Reply::Is(report(tx, id, client, readiness)))
}

/// A file of this holder has come into a root. It may be one that the holder has excepted from its pause (N3).
pub(super) fn note_arrival(tx: &mut Tx, root: InodeId, holder: ClientId) {
    for (id, attempt) in all(tx) {
        if attempt.directory == root && attempt.reports.get(&holder) == Some(&Readiness::PausedInRoot) {
            abort(tx, id, "a file that is being written was moved into the directory");
        }
    }
}

pub(super) fn clear_abandoned(tx: &mut Tx, sessions: &Sessions) {
    for (id, attempt) in all(tx) {
        if !session_alive(sessions, attempt.requester) || tx.globals.clock_ns > attempt.polled_ns + UNPOLLED_MAX {
            tx.delete(&key(id));
            directory_quotas::remove_if_unused(tx, attempt.directory);
        }
    }
}
