//! Queues the backups of policies, and those of the metadata, when they are due.
//!
//! Every agent looks at the clock. The one that first writes the status of a schedule does its run.

use crate::format::Series;
use crate::health::{self, Outcome};
use crate::policies::{self, BackupPolicy, BackupPolicyInfo};
use crate::requests::Order;
use crate::targets::{self, BackupTarget};
use crate::tasks::Task;
use cairn_admin::backup_jobs::{self, Kind};
use cairn_admin::jobs::Job;
use cairn_admin::{Local, Result};
use cairn_env_real::clock;
use cairn_policy::Policy;
use cairn_service::schedule::{self, Entry};
use cairn_service::{AgreedClock, Backoff, Batch, Duty, Handle, Record, Store, Stored};
use cairn_types::Timestamp;
use cairn_wire::mds::VolumeInfo;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use utoipa::ToSchema;

const PREFIX: &str = "backup/schedule/";
const STATUSES: &str = "backup/schedule/status/";
const BACKOFF: Backoff = Backoff::fixed(Duration::from_secs(1));
/// Two policies of one volume would give their snapshots the same name if they ran in the same millisecond.
const RUNS_MAX: usize = 1;
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// How far apart the times of two agents can be: each is within the tolerance of the agreed one.
const CLOCK_SPREAD: Duration = Duration::from_secs(2 * cairn_wire::mds::clocks::TOLERANCE.as_secs());
const METADATA_EVERY_SECONDS: u64 = 3600;
/// A backup is overdue after one period, within these bounds.
const GRACE_SECONDS: (u64, u64) = (30, 86_400);

/// The last run of a backup policy. A run queues jobs, which have their own results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupPolicyStatus {
    /// When it began, in nanoseconds since 1970. Absent until the policy has run with its present settings.
    pub run_ns: Option<u64>,
    /// The same, or else when the policy was changed.
    pub checked_ns: u64,
    /// The run has not ended.
    pub running: bool,
    /// Number of volumes to which the policy applied.
    pub volumes: u64,
    /// Why a volume got no job.
    pub error: Option<String>,
    /// Why a guest was not frozen for the last backups. It is also in `error`, unless something else failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze_error: Option<String>,
}

impl Record for BackupPolicyStatus {}

pub(crate) fn policy_key(policy: &str) -> String {
    format!("{STATUSES}policy/{policy}")
}

pub(crate) fn metadata_key(target: &str) -> String {
    format!("{STATUSES}metadata/{target}")
}

/// Adds to a batch that a schedule is new, or is gone.
pub(crate) fn reset(batch: Batch, key: &str, exists: bool) -> Batch {
    if exists {
        batch.put(key, &BackupPolicyStatus { checked_ns: clock::wall().as_nanos(), ..Default::default() })
    } else {
        batch.delete(key)
    }
}

#[derive(Clone)]
pub(crate) enum Schedule {
    Policy(BackupPolicy),
    Metadata(BackupTarget),
}

impl Schedule {
    fn timing(&self) -> Policy {
        match self {
            Self::Policy(policy) => policy.schedule(),
            Self::Metadata(_) => Policy { every_seconds: Some(METADATA_EVERY_SECONDS), ..Policy::default() },
        }
    }

    pub fn period_seconds(&self) -> u64 {
        self.timing().period_seconds()
    }

    pub fn deadline(&self, due_at: Timestamp) -> Timestamp {
        deadline(self.period_seconds(), due_at)
    }

    pub fn describe(&self) -> String {
        match self {
            Self::Policy(policy) => format!("policy {}", policy.name),
            Self::Metadata(target) => format!("the backup of the metadata to {}", target.name),
        }
    }

    fn is_due(&self, status: &BackupPolicyStatus, now: Timestamp) -> bool {
        let Some(run_at) = status.run_ns.map(Timestamp::from_nanos) else { return true };
        // An agent whose clock is a little behind must not run it again, but a clock that was wrong must not stop it.
        let is_in_future = run_at > now + Duration::from_secs(self.period_seconds()) + CLOCK_SPREAD;
        let is_retried = status.running || status.error.is_some() || is_in_future;
        let timing = self.timing();
        timing.period_of(now) > timing.period_of(run_at) || (is_retried && now.abs_diff(run_at) > RETRY_AFTER)
    }
}

fn deadline(period_seconds: u64, due_at: Timestamp) -> Timestamp {
    due_at + Duration::from_secs(period_seconds.clamp(GRACE_SECONDS.0, GRACE_SECONDS.1))
}

/// The policies and the targets that take the metadata, each with its status.
pub(crate) async fn schedules(store: &Store) -> Result<Vec<(Schedule, Stored<BackupPolicyStatus>)>> {
    let statuses = store.list::<BackupPolicyStatus>(STATUSES).await?;
    if statuses.is_empty() {
        return Ok(Vec::new());
    }
    let of_policy = |BackupPolicyInfo { policy, .. }| (policy_key(&policy.name), Schedule::Policy(policy));
    let of_target = |target: BackupTarget| (metadata_key(&target.name), Schedule::Metadata(target));
    let all = policies::list(store).await?.into_iter().map(of_policy);
    let all = all.chain(targets::list(store).await?.into_iter().map(of_target));
    Ok(all.filter_map(|(key, it)| Some((it, statuses.iter().find(|status| status.key == key)?.clone()))).collect())
}

/// A schedule with its status.
#[derive(Clone)]
struct Scheduled(Schedule, Stored<BackupPolicyStatus>, AgreedClock);

impl Entry for Scheduled {
    fn name(&self) -> String {
        self.0.describe()
    }

    /// By their own clocks, two agents that disagree would undo each other's status without end.
    fn is_due(&self, _: Timestamp) -> bool {
        self.0.is_due(&self.1.value, self.2.present_time())
    }
}

pub(crate) async fn run(local: &Local) -> ! {
    let duty = Duty::new("backup-schedule", "could not schedule the backups", BACKOFF).uninterruptible();
    duty.run(|| follow(local, &duty)).await
}

async fn follow(local: &Local, duty: &Duty) -> Result<!> {
    let handle = Handle::attach(&local.client, &local.cluster);
    let mut changes = handle.subscribe_keys(&[PREFIX]).await?.key_changes(PREFIX);
    let store = &handle.store();
    let read = move || async move {
        let schedules = schedules(store).await?;
        let clock = local.clock().await?;
        Ok(schedules.into_iter().map(|(schedule, status)| Scheduled(schedule, status, clock.clone())).collect())
    };
    let run = move |Scheduled(schedule, status, _)| async move {
        let _step = duty.begin_step();
        match run_once(local, store, &schedule, &status).await {
            // Another agent came first, or the policy was changed.
            Err(cairn_admin::Error::Service(cairn_service::Error::Conflict { .. })) => Ok(()),
            outcome => outcome,
        }
    };
    loop {
        schedule::follow(duty, &mut changes, RUNS_MAX, read, run).await?;
        changes.next().await.transpose()?;
    }
}

async fn run_once(local: &Local, store: &Store, schedule: &Schedule, old: &Stored<BackupPolicyStatus>) -> Result<()> {
    let key = &old.key;
    let now = local.clock().await?.present_time();
    let status = BackupPolicyStatus {
        run_ns: Some(now.as_nanos()),
        checked_ns: now.as_nanos(),
        running: true,
        ..old.value.clone()
    };
    let revision = store.commit(Batch::new().expect(key, old.revision).put(key, &status)).await?;
    let run = match schedule {
        Schedule::Policy(policy) => run_policy(local, policy, false).await,
        Schedule::Metadata(target) => run_metadata(local, target).await.map(|()| Run::default()),
    };
    let Run { volumes, error, jobs, mut freeze_error } =
        run.unwrap_or_else(|error| Run { error: Some(error.to_string()), ..Run::default() });
    // A retry finds the backups made, and must not hide how they were made.
    if jobs.is_empty() && matches!(schedule, Schedule::Policy(policy) if policy.freeze) {
        freeze_error.clone_from(&status.freeze_error);
    }
    let error = error.or_else(|| freeze_error.clone());
    let status = BackupPolicyStatus { running: false, volumes, error, freeze_error, ..status };
    store.commit(Batch::new().expect(key, revision).put(key, &status)).await?;
    Ok(())
}

/// What a run has queued, and its first failure.
#[derive(Default)]
pub(crate) struct Run {
    pub jobs: Vec<Job>,
    volumes: u64,
    freeze_error: Option<String>,
    pub error: Option<String>,
}

/// The series that have an unfinished backup to a target, made for `policy`. They get no other, so that nothing piles
/// up while the target is down. One that has an earlier key of the target may wait for ever, and does not count.
async fn pending(local: &Local, order: &Order<'_>) -> Result<BTreeSet<String>> {
    let target = order.target.name.as_str();
    let policy = order.policy;
    let key = order.key_id(local).await?;
    let jobs = backup_jobs::queued(&crate::store(local)).await?.into_iter().map(|it| it.value);
    let jobs = jobs.filter(|job| key.is_none() || job.encryption_key() == key.as_deref());
    let is_same = |job: &backup_jobs::BackupJob| match Task::of(job) {
        Ok(task @ (Task::Save(_) | Task::SaveArchive(_))) => task.into_policy().as_deref() == policy,
        _ => job.kind == Kind::Backup,
    };
    Ok(jobs.filter(|job| job.target == target && is_same(job)).map(|job| job.series).collect())
}

async fn run_metadata(local: &Local, target: &BackupTarget) -> Result<()> {
    if !pending(local, &Order::new(target)).await?.contains(&Series::METADATA.to_string()) {
        let late_at = Some(deadline(METADATA_EVERY_SECONDS, local.clock().await?.present_time()));
        Order { late_at, ..Order::new(target) }.submit_metadata(local).await?;
    }
    Ok(())
}

/// Queues a backup of all that a policy selects. Without `force`, what has a backup of this period, or one under way,
/// gets none.
pub(crate) async fn run_policy(local: &Local, policy: &BackupPolicy, force: bool) -> Result<Run> {
    let store = crate::store(local);
    let timing = policy.schedule();
    let now = local.clock().await?.present_time();
    let target = targets::get(&store, Some(&policy.target)).await?;
    let late_at = Some(deadline(timing.period_seconds(), now));
    let order = Order { policy: Some(&policy.name), late_at, freeze: policy.freeze, ..Order::new(&target) };
    let pending = if force { BTreeSet::new() } else { pending(local, &order).await? };
    let mut run = Run::default();
    let is_wanted = async |series: &[String]| {
        let mut is_due = force;
        for series in series {
            let last = store.get::<Outcome>(&health::key(series, &target.name, Kind::Backup)).await?;
            let last = last.and_then(|it| it.value.policies.get(&policy.name).copied());
            is_due |= last.is_none_or(|last| timing.period_of(last) != timing.period_of(now));
        }
        Ok::<_, cairn_admin::Error>(is_due && !series.iter().any(|series| pending.contains(series)))
    };
    for group in cairn_policy::select(local, &timing).await? {
        run.volumes += group.len() as u64;
        if is_wanted(&Vec::from_iter(group.iter().map(|it| it.volume.0.to_string()))[..]).await? {
            match order.submit(local, &group, Vec::new()).await {
                Ok(jobs) => run.jobs.extend(jobs),
                Err(error) => {
                    for VolumeInfo { volume, name, .. } in &group {
                        health::record_refusal(&store, &volume.0.to_string(), &target.name, name, error.to_string())
                            .await?;
                    }
                    run.error.get_or_insert(format!("volume {}: {error}", group[0].name));
                }
            }
        }
    }
    for subject in policy.subjects(local).await? {
        let queued = match subject {
            Ok(subject) if !is_wanted(&[subject.series.label(local)][..]).await? => continue,
            Ok(subject) => {
                let queued = order.submit_archive(local, &subject).await;
                if let Err(error) = &queued {
                    let series = subject.series.label(local);
                    health::record_refusal(&store, &series, &target.name, &subject.name, error.to_string()).await?;
                }
                queued.map_err(|error| format!("{}: {error}", subject.name))
            }
            Err(error) => Err(error.to_string()),
        };
        match queued {
            Ok(jobs) => run.jobs.extend(jobs),
            Err(why) => drop(run.error.get_or_insert(why)),
        }
    }
    if let Err(error) = order.check_freezes() {
        run.error.get_or_insert(error.to_string());
        run.freeze_error = Some(error.to_string());
    }
    Ok(run)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_by_an_agent_whose_clock_is_ahead_within_the_tolerance_is_not_repeated() {
        let schedule = Schedule::Policy(BackupPolicy { every_seconds: Some(60), ..BackupPolicy::default() });
        let status = BackupPolicyStatus {
            run_ns: Some(Timestamp::from_secs(10_000).as_nanos()),
            ..BackupPolicyStatus::default()
        };
        assert!(!schedule.is_due(&status, Timestamp::from_secs(9_700)));
        assert!(schedule.is_due(&status, Timestamp::from_secs(9_000)));
        assert!(schedule.is_due(&status, Timestamp::from_secs(10_060)));
    }
}
