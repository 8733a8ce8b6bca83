//! Backup policies: what goes to a target, how often, and how many of its backups are kept.

use crate::checks::Damaged;
use crate::file_parts::ROOT;
use crate::format::Series;
use crate::requests::{self, Subject};
use crate::scheduler::{self, BackupPolicyStatus};
use crate::targets;
use crate::tasks::prune;
use cairn_admin::jobs::Job;
use cairn_admin::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_objects::catalog::check_bucket_name;
use cairn_policy::{Policy, Retention};
use cairn_service::{Batch, Record, Store};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use utoipa::ToSchema;

const POLICIES: &str = "backup/schedule/policies/";
const VERIFY_EVERY_SECONDS_DEFAULT: u64 = 30 * 86_400;

/// When volumes, directories and buckets are backed up, and how long the backups are kept. Several policies may apply
/// to each.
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
    /// It applies to all volumes, files and buckets. Each of `directories` still gets backups of its own.
    #[serde(default)]
    pub all: bool,
    /// It applies to all volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_volumes: bool,
    /// Every Nth backup of a volume is a full one, and shares no object with the earlier ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_every: Option<u32>,
    /// The first backup of a volume in each period of so many seconds is read back. The default is 30 days, and 0
    /// means never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_every_seconds: Option<u64>,
    /// It applies to these directories, each by its path from the root of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<String>,
    /// It applies to these buckets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<String>,
    /// It applies to all buckets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_buckets: bool,
    /// Freezes the file systems of each running guest while its snapshot is taken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub freeze: bool,
}

/// A policy as every release stores it. There `all` stands for the volumes, and everything is written as
/// all volumes, all buckets and the directory `/`.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct PolicyRecord(BackupPolicy);

impl Record for PolicyRecord {}

impl From<BackupPolicy> for PolicyRecord {
    fn from(mut policy: BackupPolicy) -> Self {
        if policy.all {
            policy.all_buckets = true;
            policy.directories.retain(|path| path != ROOT);
            policy.directories.insert(0, ROOT.to_owned());
        }
        Self(BackupPolicy { all: policy.all || policy.all_volumes, all_volumes: false, ..policy })
    }
}

impl From<PolicyRecord> for BackupPolicy {
    fn from(PolicyRecord(mut policy): PolicyRecord) -> Self {
        if policy.all && policy.all_buckets && policy.directories.first().is_some_and(|path| path == ROOT) {
            policy.directories.remove(0);
            return Self { all_buckets: false, ..policy };
        }
        Self { all: false, all_volumes: policy.all, ..policy }
    }
}

/// A backup policy and its last run.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct BackupPolicyInfo {
    /// The policy.
    pub policy: BackupPolicy,
    /// Its last run.
    pub status: BackupPolicyStatus,
    /// When it is due next, in nanoseconds since 1970.
    pub next_run_ns: u64,
    /// Only in the answer to a change: what that costs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impact: Option<RetentionImpact>,
}

/// The existing backups that the settings of a policy no longer keep. Each goes after the next backup of its volume.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct RetentionImpact {
    /// Their number, unless the target could not be read.
    pub expired: Option<u64>,
    /// Why it could not.
    pub error: Option<String>,
}

impl BackupPolicyInfo {
    /// That of a policy which has not run.
    pub fn new(policy: BackupPolicy) -> Self {
        Self {
            next_run_ns: policy.schedule().next_run_ns().as_nanos(),
            policy,
            status: BackupPolicyStatus::default(),
            impact: None,
        }
    }
}

impl BackupPolicy {
    /// The snapshot policy with the same schedule and volumes.
    pub fn schedule(&self) -> Policy {
        let Self { name, every_seconds, at, time_zone, keep, freeze, tags, templates, .. } = self.clone();
        let default = self.all || self.all_volumes;
        Policy { name, every_seconds, at, time_zone, keep, freeze, tags, templates, default, ..Policy::default() }
    }

    /// This policy with another [schedule](BackupPolicy::schedule).
    #[must_use]
    pub fn with_schedule(self, schedule: Policy) -> Self {
        let Policy { name, every_seconds, at, time_zone, keep, freeze, tags, templates, .. } = schedule;
        Self { name, every_seconds, at, time_zone, keep, freeze, tags, templates, ..self }
    }

    /// True when its tags, templates, `all` or `all_volumes` select a volume.
    pub fn selects(&self, volume: &cairn_wire::mds::catalog::VolumeDetails) -> bool {
        !cairn_policy::applying(&[cairn_policy::PolicyInfo::new(self.schedule(), None)], volume).is_empty()
    }

    pub(crate) fn selects_bucket(&self, name: &String) -> bool {
        self.all || self.all_buckets || self.buckets.contains(name)
    }

    /// Its directories and buckets, or why one is not found.
    pub(crate) async fn subjects(&self, local: &Local) -> Result<Vec<Result<Subject>>> {
        let has_all_buckets = self.all || self.all_buckets;
        let buckets = if has_all_buckets { Subject::all_buckets(local).await? } else { self.buckets.clone() };
        let paths = Vec::from_iter(self.all.then(|| ROOT.to_owned()).into_iter().chain(self.directories.clone()));
        Ok(Subject::find(local, &paths, &buckets).await)
    }

    fn with_normal_paths(mut self) -> Result<Self> {
        for path in &mut self.directories {
            *path = cairn_admin::directories::normalized(path)?;
        }
        Ok(self)
    }

    /// True for a backup that is queued at `now`, after one at `last_time`.
    pub(crate) fn is_verification_due(&self, last_time: Option<Timestamp>, now: Timestamp) -> bool {
        let seconds = self.verify_every_seconds.unwrap_or(VERIFY_EVERY_SECONDS_DEFAULT);
        let period = |time: Timestamp| time.as_secs().checked_div(seconds);
        period(now).is_some() && last_time.and_then(period) != period(now)
    }

    /// The settings that decide which backups it deletes.
    fn retention(&self) -> Self {
        Self {
            every_seconds: None,
            at: None,
            freeze: false,
            full_every: None,
            verify_every_seconds: None,
            ..self.clone()
        }
    }

    fn check(&self) -> Result<()> {
        if self.full_every == Some(0) {
            return Err(Error::Invalid("`full_every` is at least 1, or absent".to_owned()));
        }
        self.schedule().check_for("backups")?;
        requests::check_counts([&self.directories, &self.buckets])?;
        self.clone().with_normal_paths()?;
        for name in &self.buckets {
            check_bucket_name(name).map_err(|rule| Error::Invalid(format!("{name:?}: {rule}")))?;
        }
        let has_archives = self.all_buckets || !self.directories.is_empty() || !self.buckets.is_empty();
        if !has_archives && !self.all && !self.all_volumes && self.tags.is_empty() && self.templates.is_empty() {
            let advice = "give tags, templates or all, or directories or buckets";
            return Err(Error::Invalid(format!("the policy applies to no volume; {advice}")));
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
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<BackupPolicyInfo>> {
    let mut all = Vec::new();
    for policy in store.list::<PolicyRecord>(POLICIES).await?.into_iter().map(|it| BackupPolicy::from(it.value)) {
        let status = store.get(&scheduler::policy_key(&policy.name)).await?;
        let status = status.map(|it| it.value).unwrap_or_default();
        all.push(BackupPolicyInfo { status, ..BackupPolicyInfo::new(policy) });
    }
    Ok(all)
}

/// All policies, with their directories in the normal form.
pub(crate) async fn normalized(local: &Local) -> Result<Vec<BackupPolicy>> {
    list(&crate::store(local)).await?.into_iter().map(|info| info.policy.with_normal_paths()).collect()
}

#[boxed]
pub async fn get(store: &Store, name: &str) -> Result<BackupPolicyInfo> {
    list(store).await?.into_iter().find(|it| it.policy.name == name).ok_or_else(|| missing(name))
}

pub(crate) async fn find(store: &Store, name: &str) -> Result<Option<BackupPolicy>> {
    Ok(store.get::<PolicyRecord>(&key(name)).await?.map(|it| it.value.into()))
}

/// Checks the settings of a policy, and counts the backups that they doom. That reads the target, so unless it is
/// `always` wanted, it is left out if the stored policy keeps the same backups.
#[boxed]
pub async fn impact(local: &Local, policy: &BackupPolicy, always: bool) -> Result<Option<RetentionImpact>> {
    policy.check()?;
    let store = crate::store(local);
    targets::stored(&store, &policy.target).await?;
    if !always && find(&store, &policy.name).await?.is_some_and(|old| old.retention() == policy.retention()) {
        return Ok(None);
    }
    let volumes = cairn_policy::select(local, &policy.schedule()).await?.concat();
    let archives = policy.subjects(local).await?.into_iter().flatten().map(|subject| subject.series);
    let all = Vec::from_iter(volumes.iter().map(|it| Series::own(local, it.volume.0)).chain(archives));
    let count = async {
        let repository = targets::open(&store, &policy.target).await?;
        let damaged = Damaged::read(&store, &policy.target).await?;
        let mut count = 0;
        let stored = BTreeSet::from_iter(repository.ids(None).await?.into_iter().map(|id| id.series));
        for series in all.iter().filter(|it| stored.contains(*it)) {
            let rules = (Some(&policy.name), policy.keep, policy.time_zone.as_deref());
            count += prune::expired(&repository, &damaged, series, rules).await?.len() as u64;
        }
        Ok::<_, crate::Error>(count)
    };
    let count = count.await.map_err(|error| error.to_string());
    Ok(Some(RetentionImpact { expired: count.clone().ok(), error: count.err() }))
}

async fn write(store: &Store, policy: BackupPolicy, revision: u64) -> Result<BackupPolicyInfo> {
    let target = targets::stored(store, &policy.target).await?;
    let name = &policy.name;
    let batch = Batch::new().expect(target.key, target.revision).expect(key(name), revision);
    let batch = batch.put(key(name), &PolicyRecord::from(policy.clone()));
    store.commit(scheduler::reset(batch, &scheduler::policy_key(name), true)).await?;
    get(store, name).await
}

/// Creates a policy. It runs at once.
#[boxed]
pub async fn create(local: &Local, policy: BackupPolicy) -> Result<BackupPolicyInfo> {
    policy.check()?;
    let store = &crate::store(local);
    if store.get::<PolicyRecord>(&key(&policy.name)).await?.is_some() {
        return Err(Error::Exists(format!("backup policy `{}` exists already", policy.name)));
    }
    write(store, policy, 0).await
}

/// Replaces the settings of a policy. A shorter retention applies to a volume after its next backup.
#[boxed]
pub async fn update(local: &Local, name: &str, policy: BackupPolicy) -> Result<BackupPolicyInfo> {
    policy.check()?;
    let store = &crate::store(local);
    if policy.name != name {
        return Err(Error::Invalid("a policy cannot be renamed, because its backups carry its name".to_owned()));
    }
    let old = store.get::<PolicyRecord>(&key(name)).await?.ok_or_else(|| missing(name))?;
    write(store, policy, old.revision).await
}

/// Deletes a policy. Its backups stay.
#[boxed]
pub async fn delete(store: &Store, name: &str) -> Result<()> {
    get(store, name).await?;
    store.commit(scheduler::reset(Batch::new().delete(key(name)), &scheduler::policy_key(name), false)).await?;
    Ok(())
}

/// Queues the backups of a policy now.
#[boxed]
pub async fn run(local: &Local, name: &str) -> Result<Vec<Job>> {
    let policy = get(&crate::store(local), name).await?.policy;
    let run = scheduler::run_policy(local, &policy, true).await?;
    match run.error {
        Some(error) => Err(Error::Partial(Box::new(Error::Refused(error)))),
        None => Ok(run.jobs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_backup_of_each_period_is_verified() {
        let due = |period: Option<u64>, last: Option<u64>, now: u64| {
            let policy = BackupPolicy { verify_every_seconds: period, ..BackupPolicy::default() };
            policy.is_verification_due(last.map(Timestamp::from_secs), Timestamp::from_secs(now))
        };
        assert!(due(Some(100), None, 150) && due(Some(100), Some(199), 200));
        assert!(!due(Some(100), Some(100), 199) && !due(Some(0), None, 150));
        assert!(due(None, None, 150) && !due(None, Some(150), 29 * 86_400) && due(None, Some(150), 30 * 86_400));
    }

    #[test]
    fn everything_is_stored_in_the_terms_of_release_0_5_0_whose_policies_keep_their_meaning() {
        let everything = BackupPolicy { all: true, directories: vec!["/home".into()], ..BackupPolicy::default() };
        let stored = serde_json::to_string(&PolicyRecord::from(everything.clone())).unwrap();
        assert!(stored.ends_with(r#""all":true,"directories":["/","/home"],"all_buckets":true}"#), "{stored}");
        let read = |text: &str| BackupPolicy::from(serde_json::from_str::<PolicyRecord>(text).unwrap());
        assert_eq!(read(&stored), everything);

        let old = stored.replace(r#""/","#, "");
        assert_eq!(read(&old), BackupPolicy { all: false, all_volumes: true, all_buckets: true, ..everything });
        assert_eq!(serde_json::to_string(&PolicyRecord::from(read(&old))).unwrap(), old);
    }

    #[test]
    fn a_policy_without_the_settings_of_level_5_is_stored_without_their_fields() {
        let stored = serde_json::to_string(&BackupPolicy::default()).unwrap();
        assert!(!stored.contains("full_every") && !stored.contains("verify"), "{stored}");
        assert!(!stored.contains("directories") && !stored.contains("buckets"), "{stored}");
    }
}
