//! The part of an agent that claims jobs from the queue and runs them.
//!
//! A claim is an ephemeral key, so the job of an agent that dies is taken over when its session has expired. A job that
//! cannot go on is put back, and this agent leaves it alone for a while.

use crate::access::Access;
use crate::requests::is_below;
use crate::tasks::{Attempt, Task};
use crate::{Error, Result, checks, health};
use cairn_admin::Local;
use cairn_admin::backup_jobs::{self, BackupJob, CLAIMS, Claim, Kind, Progress, QUEUE, State};
use cairn_client::ClientConfig;
use cairn_service::{Backoff, Batch, Duty, Handle, Store, Stored};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};

/// Jobs that an agent runs at a time. Only a restore takes the last place, so that it need not wait for the others.
const JOBS_MAX: usize = 5;
/// The same for one target, which must not hold up the others when it hangs. A restore may exceed it.
const TARGET_JOBS_MAX: usize = 3;
/// Errors of the cluster that a job survives in one agent.
const FAILURES_MAX: u32 = 6;
const TICK: Duration = Duration::from_secs(1);
/// The pauses of a job that cannot go on.
const JOB_BACKOFF: Backoff = Backoff::new(TICK, Duration::from_secs(30));

struct Worker {
    duty: Duty,
    local: Local,
    store: Store,
    access: Rc<Access>,
    /// The kind and the target of each.
    running: RefCell<BTreeMap<u64, (Kind, String)>>,
    /// The ids of the keys for which backups wait.
    missing_keys: RefCell<BTreeSet<String>>,
    /// By job, or by target and kind: the failures in a row, and when to try again.
    pauses: RefCell<BTreeMap<String, (u32, Instant)>>,
    ended: Notify,
}

pub(crate) async fn run(local: &Local, config: ClientConfig) -> ! {
    let (running, missing_keys, pauses, ended) = Default::default();
    let duty = Duty::new("backup-jobs", "could not run the backup jobs", Backoff::fixed(TICK)).uninterruptible();
    let store = crate::store(local);
    let access = Rc::new(Access::new(config));
    let worker = Worker { duty, local: local.clone(), store, access, running, missing_keys, pauses, ended };
    let (sender, mut claimed) = mpsc::unbounded_channel();
    let dispatch = worker.duty.run(|| worker.follow(&sender));
    let execute = async {
        let mut attempts = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(attempt) = claimed.recv() => attempts.push(worker.execute(attempt)),
                Some(()) = attempts.next() => worker.ended.notify_one(),
            }
        }
    };
    tokio::select! {
        never = dispatch => never,
        never = execute => never,
    }
}

fn target_pause(job: &BackupJob) -> String {
    format!("{}/{}", job.target, job.kind.name())
}

fn has_room(running: &BTreeMap<u64, (Kind, String)>, kind: Kind, target: &str) -> bool {
    let kinds = Vec::from_iter(running.values().filter(|it| it.1 == target).map(|it| it.0));
    let same = kinds.iter().filter(|other| **other == kind).count();
    match kind {
        Kind::Restore => running.len() < JOBS_MAX && same < TARGET_JOBS_MAX,
        // Verifications are long, and a policy queues one for each of its volumes.
        Kind::Verify if same > 0 => false,
        _ => running.len() < JOBS_MAX - 1 && kinds.len() < TARGET_JOBS_MAX && same < TARGET_JOBS_MAX - 1,
    }
}

impl Worker {
    async fn follow(&self, claimed: &mpsc::UnboundedSender<Attempt>) -> Result<!> {
        let handle = Handle::attach(&self.local.client, &self.local.cluster);
        let mut changes = handle.subscribe_keys(&[backup_jobs::PREFIX]).await?;
        loop {
            let now = Instant::now();
            self.duty.step(self.dispatch(claimed)).await?;
            let wake = self.pauses.borrow().values().map(|(_, until)| *until).filter(|until| *until > now).min();
            tokio::select! {
                changed = changes.key_changed(backup_jobs::PREFIX) => changed?,
                () = self.ended.notified() => {}
                () = tokio::time::sleep_until(wake.unwrap_or(now)), if wake.is_some() => {}
            }
        }
    }

    fn can_start(&self, job: &BackupJob) -> bool {
        let running = self.running.borrow();
        let pauses = self.pauses.borrow();
        let is_paused = |key: String| pauses.get(&key).is_some_and(|(_, until)| *until > Instant::now());
        let has_room = has_room(&running, job.kind, &job.target);
        let can_work = has_room && !is_paused(job.id.to_string()) && !is_paused(target_pause(job));
        !running.contains_key(&job.id) && (can_work || (job.state == State::Cancelling && running.len() < 2 * JOBS_MAX))
    }

    async fn dispatch(&self, claimed: &mpsc::UnboundedSender<Attempt>) -> Result<()> {
        let queue = backup_jobs::queued(&self.store).await?;
        if queue.is_empty() {
            self.pauses.borrow_mut().clear();
            self.missing_keys.borrow_mut().clear();
            return Ok(());
        }
        let mut claims = self.store.list::<Claim>(CLAIMS).await?;
        let session = self.local.client.session();
        // A claim whose commit or release had an unknown outcome.
        let is_stale =
            |it: &mut Stored<Claim>| it.owner == session && !self.running.borrow().contains_key(&it.value.job);
        for stale in Vec::from_iter(claims.extract_if(.., is_stale)) {
            self.commit(Batch::new().expect(&stale.key, stale.revision).delete(stale.key)).await?;
        }
        let claimed_jobs = queue.iter().filter(|job| claims.iter().any(|it| it.value.job == job.value.id));
        let mut lanes = BTreeSet::new();
        let mut busy = BTreeSet::from_iter(claimed_jobs.map(|it| health::outcome_key(&it.value)));
        let mut restored_directories = Vec::<String>::new();
        for Stored { key: record, value: job, revision, .. } in queue {
            // A directory is restored into the result of the one above it.
            let is_restore = job.kind == Kind::Restore;
            let awaits_outer = is_restore && restored_directories.iter().any(|outer| is_below(&job.volume, outer));
            restored_directories.extend((is_restore && job.volume.starts_with('/')).then(|| job.volume.clone()));
            // The backups of a volume are made in order, and so are its deletions. Only those that wait for a key are
            // overtaken, and even then one runs at a time.
            let is_ordered = matches!(job.kind, Kind::Backup | Kind::Prune);
            let lane = health::outcome_key(&job);
            let missing_key = job.encryption_key().filter(|id| self.missing_keys.borrow().contains(*id));
            let is_first = lanes.insert((lane.clone(), missing_key.map(str::to_owned))) && !busy.contains(&lane);
            let is_next = ((is_first || !is_ordered) && !awaits_outer) || job.state == State::Cancelling;
            // Jobs with a limit take turns, so that it holds for all of them together.
            let key = match job.bandwidth_limit {
                1.. if job.state == State::Queued => format!("{CLAIMS}{}", target_pause(&job)),
                _ => format!("{CLAIMS}{}", job.id),
            };
            if !is_next || claims.iter().any(|it| it.key == key || it.value.job == job.id) || !self.can_start(&job) {
                continue;
            }
            let batch =
                Batch::new().expect(record, revision).expect(&key, 0).put_ephemeral(&key, &Claim { job: job.id });
            if let Some(revision) = self.commit(batch).await? {
                claims.push(Stored { key: key.clone(), value: Claim { job: job.id }, revision, owner: session });
                self.running.borrow_mut().insert(job.id, (job.kind, job.target.clone()));
                busy.insert(lane);
                let _ =
                    claimed.send(Attempt::new(&self.local, &self.store, Rc::clone(&self.access), job, (key, revision)));
            }
        }
        Ok(())
    }

    /// Returns none if another agent came first.
    async fn commit(&self, batch: Batch) -> Result<Option<u64>> {
        match self.store.commit(batch).await {
            Err(cairn_service::Error::Conflict { .. }) => Ok(None),
            revision => Ok(Some(revision?)),
        }
    }

    async fn execute(&self, attempt: Attempt) {
        // After an error the job goes back to the queue.
        self.duty.note(&format!("job {}", attempt.job.id), &self.conclude(&attempt).await);
        self.running.borrow_mut().remove(&attempt.job.id);
    }

    /// Runs a job, and records its end or why it waits.
    async fn conclude(&self, attempt: &Attempt) -> Result<()> {
        let job = &attempt.job;
        attempt.load().await?;
        let outcome = tokio::select! {
            biased;
            cancelled = cancellation(attempt) => cancelled.map(|()| None)?,
            outcome = attempt.run() => Some(outcome),
        };
        // A checkpoint may have been stored although its commit was interrupted.
        attempt.load().await?;
        let is_damaged = matches!(outcome, Some(Err(Error::Damaged(_))));
        if let (Some(Err(Error::Damaged(why))), Some(backup)) = (&outcome, Task::of(job).ok().and_then(Task::into_read))
        {
            checks::record(attempt, &backup, Some(why)).await?;
        }
        let state = match outcome {
            None => State::Cancelled,
            Some(Ok(())) => State::Done(attempt.progress.borrow().total),
            Some(Err(_)) if attempt.is_volume_gone().await => State::Cancelled,
            Some(Err(error)) if self.pause(job, &error) => {
                let progress = Progress { error: Some(error.to_string()), ..attempt.progress.take() };
                self.commit(attempt.batch().put(attempt.progress_key(), &progress).delete(&attempt.claim.0)).await?;
                return Ok(());
            }
            Some(Err(error)) => State::Failed(error.to_string()),
        };
        let has_result = matches!(state, State::Done(_)) || attempt.left_out.get() > 0;
        // A restore that fails may leave a result too, such as what it has salvaged.
        let subject = if has_result { attempt.final_subject() } else { attempt.with_remarks(job.subject.clone()) };
        let ended = BackupJob { state, subject, ..job.clone() };
        let mut batch = health::record(&self.store, attempt.batch(), &ended, attempt.left_out.get()).await?;
        if !matches!(ended.state, State::Done(_)) {
            // After this commit no agent resumes the job, so what it has left can go. The failure is known by then.
            batch = if is_damaged { health::record_damage(batch, job) } else { batch };
            let stopped = BackupJob { state: State::Cancelling, ..job.clone() };
            self.store.commit(batch.put(format!("{QUEUE}{}", job.id), &stopped)).await?;
            batch = attempt.batch();
            if let Err(error) = attempt.abandon().await {
                tracing::warn!(
                    "job {} has left something behind: {}",
                    job.id,
                    job.error_without_names(&error.to_string())
                );
            }
        }
        self.pauses.borrow_mut().retain(|key, _| *key != job.id.to_string() && *key != target_pause(job));
        self.store.commit(backup_jobs::finish(batch.delete(&attempt.claim.0), &ended)).await?;
        Ok(())
    }

    /// Sets the time of the next attempt after an error. Returns false if there is to be none.
    fn pause(&self, job: &BackupJob, error: &Error) -> bool {
        let (key, failures_max) = match error {
            Error::Unreachable(_) => (target_pause(job), u32::MAX),
            Error::NoKey(_) => {
                self.missing_keys.borrow_mut().extend(job.encryption_key().map(str::to_owned));
                (job.id.to_string(), u32::MAX)
            }
            Error::Waiting(_) | Error::NoItemKey(_) => (job.id.to_string(), u32::MAX),
            Error::Other(cairn_admin::Error::Service(error)) if error.is_unavailable() => {
                (job.id.to_string(), u32::MAX)
            }
            Error::BadItem(_) | Error::Other(cairn_admin::Error::Service(_)) => {
                (format!("{}/failures", job.id), FAILURES_MAX)
            }
            Error::Damaged(_) | Error::Other(_) => return false,
        };
        let mut pauses = self.pauses.borrow_mut();
        let failures = pauses.get(&key).map_or(0, |(failures, _)| *failures).saturating_add(1);
        let until = Instant::now() + JOB_BACKOFF.pause(failures);
        pauses.insert(key, (failures, until));
        pauses.entry(job.id.to_string()).or_insert((0, until)).1 = until;
        failures < failures_max
    }
}

/// Waits until the job is cancelled. Fails when another agent may have it.
async fn cancellation(attempt: &Attempt) -> Result<()> {
    let store = &attempt.store;
    let mut state = attempt.job.state.clone();
    while state != State::Cancelling {
        sleep(TICK).await;
        let record = format!("{QUEUE}{}", attempt.job.id);
        match futures::try_join!(store.get::<BackupJob>(&record), store.get::<Claim>(&attempt.claim.0)) {
            Ok((Some(job), Some(claim))) if claim.revision == attempt.claim.1 => state = job.value.state,
            Ok(_) => return Err(Error::refused("its claim has expired")),
            Err(error) if error.is_unavailable() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_that_hangs_leaves_room_for_other_targets_and_for_a_restore() {
        let mut running = BTreeMap::new();
        for (id, kind) in (0..).zip([Kind::Backup, Kind::Verify, Kind::Prune].repeat(4)) {
            running.extend(has_room(&running, kind, "hung").then(|| (id, (kind, "hung".to_owned()))));
        }
        assert!(!has_room(&running, Kind::Backup, "hung") && has_room(&running, Kind::Backup, "good"));
        running.insert(99, (Kind::Backup, "good".to_owned()));
        assert!(!has_room(&running, Kind::Backup, "good") && has_room(&running, Kind::Restore, "good"));
    }
}
