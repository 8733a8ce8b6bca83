//! How the backups of each volume have gone, for alerts and metrics.

use crate::format::BackupId;
use crate::scheduler;
use crate::tasks::Task;
use cairn_admin::Result;
use cairn_admin::backup_jobs::{self, BackupJob, Kind, PROGRESS, Progress, State};
use cairn_admin::keys::WrappedKey;
use cairn_env_real::clock;
use cairn_macros::boxed;
use cairn_records::backups::{DAMAGE, OUTCOMES};
use cairn_service::{Batch, Record, Store};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a job without a schedule may wait for its target.
const WAIT_MAX: Duration = Duration::from_secs(3600);
/// How long a failure is reported if nothing succeeds after it.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

/// The last results of one kind of job, for one volume and one target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The kind of job.
    pub kind: Kind,
    /// Name of the target.
    pub target: String,
    /// Name of the volume.
    pub volume: String,
    /// When the last job that succeeded was queued.
    pub success_ns: Option<Timestamp>,
    /// The same for the backups of each policy.
    pub policies: BTreeMap<String, Timestamp>,
    /// When the last job failed and why, unless one has succeeded since.
    pub failure: Option<(Timestamp, String)>,
    /// The time of the newest backup that was found damaged. Only a verification of that one or a later one counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_ns: Option<Timestamp>,
    /// The files or versions that the newest backup lacks.
    #[serde(default)]
    pub left_out: u64,
}

impl Record for Outcome {}

/// What the alerts see of backups. It holds times, so it stays true while nothing is written.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// When each expected backup is overdue, and what to say then.
    pub deadlines: Vec<(Timestamp, String)>,
    /// Until when each failure is reported, and what to say.
    pub failures: Vec<(Timestamp, String)>,
}

pub(crate) fn key(series: &str, target: &str, kind: Kind) -> String {
    format!("{OUTCOMES}{series}/{target}/{}", kind.name())
}

pub(crate) fn outcome_key(job: &BackupJob) -> String {
    key(&job.series, &job.target, job.kind)
}

/// The outcomes of all volumes.
#[boxed]
pub async fn outcomes(store: &Store) -> Result<Vec<Outcome>> {
    Ok(store.list(OUTCOMES).await?.into_iter().map(|it| it.value).collect())
}

async fn outcome_of(store: &Store, job: &BackupJob, kind: Kind) -> Result<(String, Outcome)> {
    outcome_of_series(store, &job.series, &job.target, &job.volume, kind).await
}

async fn outcome_of_series(
    store: &Store,
    series: &str,
    target: &str,
    volume: &str,
    kind: Kind,
) -> Result<(String, Outcome)> {
    let key = key(series, target, kind);
    let target = target.to_owned();
    let volume = volume.to_owned();
    let old = store.get::<Outcome>(&key).await?.map(|stored| stored.value);
    let old = old.map(|old| (old.success_ns, old.policies, old.damaged_ns, old.left_out));
    let (succeeded_at, policies, damaged_at, left_out) = old.unwrap_or_default();
    Ok((
        key,
        Outcome {
            kind,
            target,
            volume,
            success_ns: succeeded_at,
            policies,
            failure: None,
            damaged_ns: damaged_at,
            left_out,
        },
    ))
}

/// When the last backup that a policy has made of the job's volume was queued.
pub(crate) async fn last_of_policy(store: &Store, job: &BackupJob, policy: &str) -> Result<Option<Timestamp>> {
    Ok(outcome_of(store, job, Kind::Backup).await?.1.policies.get(policy).copied())
}

/// Adds the outcome of a job that has ended to a batch. A backup that has `left_out` items is stored, but has failed.
pub(crate) async fn record(store: &Store, batch: Batch, job: &BackupJob, left_out: u64) -> Result<Batch> {
    let (key, mut outcome) = outcome_of(store, job, job.kind).await?;
    if job.kind == Kind::Backup && (left_out > 0 || matches!(job.state, State::Done(_))) {
        outcome.left_out = left_out;
        let policy = Task::of(job).ok().and_then(Task::into_policy);
        outcome.policies.extend(policy.map(|policy| (policy, job.created_ns)));
    }
    match (&job.state, job.kind) {
        (State::Done(_), Kind::Backup) => outcome.success_ns = Some(job.created_ns),
        (State::Done(_), Kind::Verify | Kind::Prune) => {
            let verified_at = Task::of(job).ok().and_then(Task::into_read).map(|backup| backup.time_ns);
            return Ok(if verified_at < outcome.damaged_ns { batch } else { batch.delete(key) });
        }
        (State::Failed(error), Kind::Backup | Kind::Verify | Kind::Prune) => {
            outcome.failure = Some((clock::wall(), job.error_without_names(error)));
        }
        _ => return Ok(batch),
    }
    Ok(batch.put(key, &outcome))
}

/// Records that a backup could not even be queued.
pub(crate) async fn record_refusal(store: &Store, series: &str, target: &str, volume: &str, why: String) -> Result<()> {
    let (key, outcome) = outcome_of_series(store, series, target, volume, Kind::Backup).await?;
    store.commit(Batch::new().put(key, &Outcome { failure: Some((clock::wall(), why)), ..outcome })).await?;
    Ok(())
}

/// Adds to a batch that a job of any kind has found a backup damaged. It counts as a failed verification.
pub(crate) async fn record_finding(
    store: &Store,
    batch: Batch,
    job: &BackupJob,
    backup: &BackupId,
    why: &str,
) -> Result<Batch> {
    let (key, old) = outcome_of(store, job, Kind::Verify).await?;
    let failure = Some((clock::wall(), format!("backup {backup} cannot be restored: {why}")));
    Ok(batch.put(key, &Outcome { failure, damaged_ns: old.damaged_ns.max(Some(backup.time_ns)), ..old }))
}

/// Lets a finding end like any failure once the damaged backup and all later ones are deleted, since no verification
/// could end it then. `newest_time` is the time of the newest backup that remains.
pub(crate) async fn release_finding(store: &Store, job: &BackupJob, newest_time: Timestamp) -> Result<()> {
    let key = key(&job.series, &job.target, Kind::Verify);
    if let Some(old) = store.get::<Outcome>(&key).await?.filter(|it| it.value.damaged_ns > Some(newest_time)) {
        store.commit(Batch::new().put(key, &Outcome { damaged_ns: None, ..old.value })).await?;
    }
    Ok(())
}

/// Records why a target lacks the present wrapping of a key, which raises an alert. Without `error`, it has it.
pub(crate) async fn record_key(store: &Store, target: &str, wrapped: &WrappedKey, error: Option<&str>) -> Result<()> {
    let record = key(&format!("key-{}", wrapped.id), target, Kind::Verify);
    if let Some(error) = error {
        let why = format!("the rotation has not reached it; make or verify a backup there with this key: {error}");
        let outcome = Outcome {
            kind: Kind::Verify,
            target: target.to_owned(),
            volume: format!("key {}", wrapped.name),
            success_ns: None,
            policies: BTreeMap::new(),
            failure: Some((clock::wall(), why)),
            damaged_ns: None,
            left_out: 0,
        };
        store.commit(Batch::new().put(record, &outcome)).await?;
    } else if store.get::<Outcome>(&record).await?.is_some() {
        store.commit(Batch::new().delete(record)).await?;
    }
    Ok(())
}

/// The failures among all outcomes, each with the time until which it is reported.
fn failures(all: &[Outcome]) -> Vec<(Timestamp, String)> {
    let backups = all.iter().filter(|it| it.kind == Kind::Backup);
    let successes = BTreeMap::from_iter(backups.filter_map(|it| Some(((&it.target, &it.volume), it.success_ns?))));
    let describe = |Outcome { kind, target, volume, failure, damaged_ns: damaged_at, .. }: &Outcome| {
        let (time, why) = failure.as_ref()?;
        // A volume whose newest backup is damaged stays unprotected, however long ago that was found. The
        // time of a backup is rounded down, and comes from another clock than that of its job.
        let is_newest = successes
            .get(&(target, volume))
            .is_some_and(|queued_at| Some(*queued_at - Duration::from_secs(1)) <= *damaged_at);
        let until = if is_newest { Timestamp::MAX } else { *time + FAILURE_AGE_MAX };
        Some((until, format!("{} of {volume} on {target}: {why}", kind.name())))
    };
    all.iter().filter_map(describe).collect()
}

/// When a job last found damage in a series. No earlier backup is used as a base.
#[derive(Serialize, Deserialize)]
struct Damage {
    found_ns: Timestamp,
}

impl Record for Damage {}

fn damage_key(job: &BackupJob) -> String {
    format!("{DAMAGE}{}/{}", job.series, job.target)
}

pub(crate) fn record_damage(batch: Batch, job: &BackupJob) -> Batch {
    batch.put(damage_key(job), &Damage { found_ns: clock::wall() })
}

/// The time up to which the backups of a job's series may share a damaged object.
pub(crate) async fn damaged_until(store: &Store, job: &BackupJob) -> Result<Timestamp> {
    Ok(store.get::<Damage>(&damage_key(job)).await?.map_or(Timestamp::EPOCH, |it| it.value.found_ns))
}

/// As [`damaged_until`], by the label of each series in which damage was found on a target.
pub(crate) async fn damaged_until_by_series(store: &Store, target: &str) -> Result<BTreeMap<String, Timestamp>> {
    let of_target = |stored: cairn_service::Stored<Damage>| {
        let (series, _) = stored.key[DAMAGE.len()..].split_once('/').filter(|(_, name)| *name == target)?;
        Some((series.to_owned(), stored.value.found_ns))
    };
    Ok(store.list(DAMAGE).await?.into_iter().filter_map(of_target).collect())
}

pub(crate) async fn forget(store: &Store, target: &str) -> Result<()> {
    for outcome in store.list::<Outcome>(OUTCOMES).await?.iter().filter(|it| it.value.target == target) {
        store.commit(Batch::new().delete(&outcome.key)).await?;
    }
    Ok(())
}

/// Reads the state of all backups.
#[boxed]
pub async fn read(store: &Store) -> Result<Health> {
    let mut health = Health { failures: failures(&outcomes(store).await?), deadlines: Vec::new() };
    for (schedule, status) in scheduler::schedules(store).await? {
        let name = schedule.describe();
        let late_at = schedule
            .deadline(Timestamp::from_nanos(status.value.checked_ns) + Duration::from_secs(schedule.period_seconds()));
        health.deadlines.push((late_at, format!("{name} has not run; is an agent running?")));
        health.failures.extend(status.value.error.map(|why| (Timestamp::MAX, format!("{name}: {why}"))));
    }
    health.deadlines.extend(crate::configuration::deadlines(store).await?);
    if crate::site::is_paused(store).await? && crate::policies::list(store).await?.is_empty() {
        let text = "the backups of this recovered site, which are paused until `recover-site` is run with --take-over";
        health.deadlines.push((Timestamp::EPOCH, text.to_owned()));
    }
    let queue = backup_jobs::queued(store).await?;
    let progress = if queue.is_empty() { Vec::new() } else { store.list::<Progress>(PROGRESS).await? };
    for job in queue.into_iter().map(|it| it.value).filter(|job| job.kind == Kind::Backup) {
        let key = format!("{PROGRESS}{}", job.id);
        let error = progress.iter().find(|it| it.key == key).and_then(|it| it.value.error.as_deref());
        let late_at = job.late_ns.or(error.map(|_| job.created_ns + WAIT_MAX));
        let why = job.error_without_names(error.unwrap_or("it has not finished"));
        let text = format!("{} (job {}): {why}", job.subject, job.id);
        health.deadlines.extend(late_at.map(|late_at| (late_at, text)));
    }
    Ok(health)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_reported_without_end_until_the_volume_has_a_later_backup() {
        let stored = r#"{"kind":"backup","target":"t","volume":"a","success_ns":null,"policies":{},"failure":null}"#;
        let backup: Outcome = serde_json::from_str(stored).unwrap();
        let failure = Some((Timestamp::EPOCH, "why".to_owned()));
        let damaged_at = Some(Timestamp::from_secs(10));
        let finding = Outcome { kind: Kind::Verify, failure, damaged_ns: damaged_at, ..backup.clone() };
        let until = |seconds: u64| {
            failures(&[Outcome { success_ns: Some(Timestamp::from_secs(seconds)), ..backup.clone() }, finding.clone()])
                [0]
            .0
        };
        assert_eq!((until(10), until(20)), (Timestamp::MAX, Timestamp::EPOCH + FAILURE_AGE_MAX));
    }
}
