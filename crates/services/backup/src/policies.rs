//! Backup policies: which volumes go to a target, how often, and how many of their backups are kept.

use crate::scheduler::{self, BackupPolicyStatus};
use crate::targets;
use cairn_admin::jobs::Job;
use cairn_admin::{Error, Local, Result};
use cairn_policy::{Policy, Retention};
use cairn_service::{Batch, Record, Store};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

const POLICIES: &str = "backup/schedule/policies/";

/// When volumes are backed up, and how long the backups are kept. Several policies may apply to one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupPolicy {
    /// Its name.
    pub name: String,
    /// Name of its target.
    pub target: String,
    /// Seconds between backups. The default is the shortest period of `keep`.
    pub every_seconds: Option<u64>,
    /// The time of day at which it runs, as `HH:MM`. Shorter intervals count from it. The default is `00:00`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "02:30")]
    pub at: Option<String>,
    /// The IANA time zone of `at`, and of the periods that `keep` counts. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "Europe/Berlin")]
    pub time_zone: Option<String>,
    /// The backups to keep of each volume. It deletes only those that it has made.
    pub keep: Retention,
    /// It applies to volumes with any of these tags, each `KEY` or `KEY=VALUE`.
    #[serde(default)]
    pub tags: Vec<String>,
    /// It applies to volumes of these templates.
    #[serde(default)]
    pub templates: Vec<String>,
    /// It applies to all volumes.
    #[serde(default)]
    pub all: bool,
}

impl Record for BackupPolicy {}

/// A backup policy and its last run.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct BackupPolicyInfo {
    /// The policy.
    pub policy: BackupPolicy,
    /// Its last run.
    pub status: BackupPolicyStatus,
    /// When it is due next, in nanoseconds since 1970.
    pub next_run_ns: u64,
}

impl BackupPolicy {
    /// The snapshot policy with the same schedule and volumes.
    pub fn schedule(&self) -> Policy {
        let Self { name, every_seconds, at, time_zone, keep, tags, templates, all, .. } = self.clone();
        Policy { name, every_seconds, at, time_zone, keep, tags, templates, default: all, copy: None }
    }

    /// The inverse of [`BackupPolicy::schedule`].
    pub fn from_schedule(schedule: Policy, target: String) -> Self {
        let Policy { name, every_seconds, at, time_zone, keep, tags, templates, default, copy: _ } = schedule;
        Self { name, target, every_seconds, at, time_zone, keep, tags, templates, all: default }
    }

    /// True when its tags, templates or `all` select a volume.
    pub fn selects(&self, volume: &cairn_wire::mds::catalog::VolumeDetails) -> bool {
        cairn_policy::choose(&[cairn_policy::PolicyInfo::new(self.schedule(), None)], volume).is_some()
    }

    fn check(&self) -> Result<()> {
        self.schedule().check_for("backups").map_err(Error::Invalid)?;
        if !self.all && self.tags.is_empty() && self.templates.is_empty() {
            return Err(Error::Invalid("the policy applies to no volume; give tags, templates or all".to_owned()));
        }
        Ok(())
    }
}

fn key(name: &str) -> String {
    format!("{POLICIES}{name}")
}

fn missing(name: &str) -> Error {
    Error::NotFound(format!("there is no backup policy `{name}`"))
}

/// All policies, by name.
pub async fn list(store: &Store) -> Result<Vec<BackupPolicyInfo>> {
    let mut all = Vec::new();
    for policy in store.list::<BackupPolicy>(POLICIES).await?.into_iter().map(|it| it.value) {
        let status = store.get(&scheduler::policy_key(&policy.name)).await?;
        let status = status.map(|it| it.value).unwrap_or_default();
        all.push(BackupPolicyInfo { next_run_ns: policy.schedule().next_run_ns(), policy, status });
    }
    Ok(all)
}

/// One policy.
pub async fn get(store: &Store, name: &str) -> Result<BackupPolicyInfo> {
    list(store).await?.into_iter().find(|it| it.policy.name == name).ok_or_else(|| missing(name))
}

async fn write(store: &Store, policy: BackupPolicy, revision: u64) -> Result<BackupPolicyInfo> {
    let (target, name) = (targets::stored(store, &policy.target).await?, &policy.name);
    let batch = Batch::new().expect(target.key, target.revision).expect(key(name), revision).put(key(name), &policy);
    store.commit(scheduler::reset(batch, &scheduler::policy_key(name), true)).await?;
    get(store, name).await
}

/// Creates a policy. It runs at once.
pub async fn create(store: &Store, policy: BackupPolicy) -> Result<BackupPolicyInfo> {
    policy.check()?;
    if store.get::<BackupPolicy>(&key(&policy.name)).await?.is_some() {
        return Err(Error::Exists(format!("backup policy `{}` exists already", policy.name)));
    }
    write(store, policy, 0).await
}

/// Replaces the settings of a policy. A shorter retention applies to a volume after its next backup.
pub async fn update(store: &Store, name: &str, policy: BackupPolicy) -> Result<BackupPolicyInfo> {
    policy.check()?;
    if policy.name != name {
        return Err(Error::Invalid("a policy cannot be renamed, because its backups carry its name".to_owned()));
    }
    let old = store.get::<BackupPolicy>(&key(name)).await?.ok_or_else(|| missing(name))?;
    write(store, policy, old.revision).await
}

/// Deletes a policy. Its backups stay.
pub async fn delete(store: &Store, name: &str) -> Result<()> {
    get(store, name).await?;
    store.commit(scheduler::reset(Batch::new().delete(key(name)), &scheduler::policy_key(name), false)).await?;
    Ok(())
}

/// Queues the backups of a policy now.
pub async fn run(local: &Local, name: &str) -> Result<Vec<Job>> {
    let policy = get(&crate::store(local), name).await?.policy;
    let run = scheduler::run_policy(local, &policy, true).await?;
    match run.error {
        Some(error) => Err(Error::Partial(Box::new(Error::Refused(error)))),
        None => Ok(run.jobs),
    }
}
