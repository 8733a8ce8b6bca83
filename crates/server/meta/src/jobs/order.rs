//! Which job an agent gets next.

use super::index::Index;
use super::locks::JobLocks;
use super::{WAITING_MAX, is_indexed, job, turn_key, unfinished_jobs};
use crate::layers;
use crate::nodes::sessions::Sessions;
use crate::storage::versioned::Job;
use crate::tx::Tx;
use cairn_types::{Duration, Timestamp};
use cairn_wire::mds::jobs::{JobKind, JobState};
use cairn_wire::mds::layers::Marker;
use std::collections::BTreeSet;

/// A repair that has found no space comes first again after this time.
const REPAIR_TURN: Duration = Duration::from_secs(30);
/// Routine jobs that one request passes over because they run or must wait for others.
const PASSED_MAX: usize = 8192;

/// Repairs come first, then the oldest job whose locks are free. Jobs that wait for space take turns behind all others.
pub(super) fn next_job(tx: &Tx, sessions: &Sessions) -> Option<Job> {
    if !is_indexed(tx) {
        return next_by_family(tx, sessions);
    }
    if let Some(repair) = next_repair(tx, sessions) {
        return Some(repair);
    }
    let mut held = JobLocks::held(tx, sessions);
    let mut may_start = |job: &Job| !waits_for_parent(tx, sessions, job) && held.admit(tx, job.info.kind);
    let mut startable = |id| unowned(tx, sessions, id).filter(&mut may_start);
    let mut waiting = Vec::from_iter(Index::WaitingForSpace.numbers(tx).take(WAITING_MAX));
    let others = Index::All.numbers(tx).filter(|id| waiting.binary_search(id).is_err());
    if let Some(job) = others.take(PASSED_MAX).find_map(&mut startable) {
        return Some(job);
    }
    waiting.sort_by_cached_key(|id| last_turn(tx, *id));
    waiting.into_iter().take(PASSED_MAX).find_map(startable)
}

pub(super) fn next_repair(tx: &Tx, sessions: &Sessions) -> Option<Job> {
    let is_due = |id: &u64| last_turn(tx, *id).is_none_or(|at| tx.globals.wall_ns.abs_diff(at) >= REPAIR_TURN);
    Index::Repairs.numbers(tx).take(WAITING_MAX).filter(is_due).find_map(|id| unowned(tx, sessions, id))
}

fn unowned(tx: &Tx, sessions: &Sessions, id: u64) -> Option<Job> {
    job(tx, sessions, id).ok().filter(|job| job.info.owner.is_none())
}

fn last_turn(tx: &Tx, id: u64) -> Option<Timestamp> {
    tx.row(&turn_key(id))
}

/// A merge copies the upper layer down. From the top of a series, each would copy again what the one before has copied.
fn waits_for_parent(tx: &Tx, sessions: &Sessions, merge: &Job) -> bool {
    let JobKind::Merge { layer, .. } = merge.info.kind else { return false };
    let parent = layers::layer(tx, layer).ok().and_then(|layer| layer.parent);
    let lower = parent.and_then(|parent| layers::layer(tx, parent).ok()?.job);
    let Some(lower) = lower.and_then(|id| job(tx, sessions, id).ok()) else { return false };
    // A lower merge that lacks space may get it from this one. One far back in the queue would never be reached.
    let is_near = lower.info.id < merge.info.id + PASSED_MAX as u64;
    lower.info.state == JobState::Queued && last_turn(tx, lower.info.id).is_none() && is_near
}

/// The choice of release 0.4.0, which all metadata servers must share until the upgrade is finalized.
fn next_by_family(tx: &Tx, sessions: &Sessions) -> Option<Job> {
    let (running, free): (Vec<Job>, Vec<Job>) = unfinished_jobs(tx, sessions).partition(|job| job.info.owner.is_some());
    let busy: BTreeSet<Marker> = running.iter().map(|job| job.family).collect();
    let free = free.into_iter().filter(|job| !busy.contains(&job.family));
    free.min_by_key(|job| {
        let is_repair = matches!(job.info.kind, JobKind::Repair { .. });
        let is_behind = |at: &Timestamp| !is_repair || tx.globals.wall_ns.abs_diff(*at) < REPAIR_TURN;
        (last_turn(tx, job.info.id).filter(is_behind), !is_repair)
    })
}
