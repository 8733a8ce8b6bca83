//! Finds the newest whole backup of each series on a target.
//!
//! Commands read the target. The agents also store what they find, for the alerts and the metrics.
//! Format: `docs/formats/backup.md`.

use crate::checks;
use crate::format::{BackupId, Manifest, Series};
use crate::repository::Repository;
use crate::{Error, Result, configuration, health, presence, targets};
use cairn_admin::Local;
use cairn_admin::backup_jobs::{BackupJob, FINISHED};
use cairn_records::backups::TARGETS;
use cairn_service::{Backoff, Batch, Duty, Handle, Record, Store};
use cairn_types::Timestamp;
use futures::{FutureExt, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const STATUSES: &str = "backup-log/surveys/";
const WHOLE: &str = "backup-log/whole/";
/// What others delete on a target is found within this time.
const PERIOD: Duration = Duration::from_secs(300);
/// A stored survey counts for so long. That leaves time for an agent that can reach the target.
const AGE_MAX: Duration = Duration::from_secs(1800);
const AGENT_TIME_MAX: Duration = Duration::from_secs(600);
const COMMAND_TIME_MAX: Duration = Duration::from_secs(10);
/// After a survey an agent rests so many times as long as that took, within these bounds.
const REST_FACTOR: u32 = 20;
const REST_MIN: Duration = Duration::from_secs(1);

/// A backup that lacks nothing, and is not known to be damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Whole {
    /// That of its id.
    pub time_ns: Timestamp,
    /// The moment whose data it holds.
    pub point_ns: Timestamp,
}

impl Record for Whole {}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Status {
    /// When the last survey that succeeded was begun.
    surveyed_ns: Option<Timestamp>,
    /// Why an attempt has failed since.
    error: Option<String>,
}

impl Record for Status {}

/// What a target holds of this cluster.
#[derive(Default)]
pub(crate) struct Survey {
    /// By the label of the series.
    pub whole: BTreeMap<String, Whole>,
    /// The backup of the configuration that the cluster has last confirmed is gone.
    pub lacks_configuration: bool,
}

/// What is known of a target.
pub(crate) enum Knowledge {
    Surveyed(Survey),
    /// No agent has tried it since it got its place.
    NotYet,
    Unreadable(String),
}

impl Whole {
    fn of(backup: &Manifest) -> Option<Self> {
        (backup.lacking() == 0).then(|| Self { time_ns: backup.id.time_ns, point_ns: backup.point_in_time() })
    }
}

fn prefix(target: &str) -> String {
    format!("{WHOLE}{target}/")
}

fn status_key(target: &str) -> String {
    format!("{STATUSES}{target}")
}

/// Adds a new backup to a batch, so that it counts before the next survey.
pub(crate) fn note_backup(batch: Batch, job: &BackupJob, backup: &Manifest) -> Batch {
    match Whole::of(backup).filter(|_| backup.id.series.volume != Series::METADATA) {
        Some(whole) => batch.put(prefix(&job.target) + &job.series, &whole),
        None => batch,
    }
}

pub(crate) async fn forget_target(store: &Store, target: &str) -> cairn_admin::Result<()> {
    store.commit(Batch::new().delete(status_key(target))).await?;
    let ids = Vec::from_iter(read_stored(store, target).await?.into_keys());
    for some in ids.chunks(crate::checks::DELETIONS_MAX) {
        store.commit(some.iter().fold(Batch::new(), |batch, series| batch.delete(prefix(target) + series))).await?;
    }
    Ok(())
}

/// By the label of the series, each with the revision of its record.
async fn read_stored(store: &Store, target: &str) -> cairn_admin::Result<BTreeMap<String, (Whole, u64)>> {
    let prefix = prefix(target);
    let all = store.list::<Whole>(&prefix).await?;
    Ok(all.into_iter().map(|stored| (stored.key[prefix.len()..].to_owned(), (stored.value, stored.revision))).collect())
}

/// What the agents have found.
pub(crate) async fn recorded(local: &Local, target: &str) -> cairn_admin::Result<Knowledge> {
    let store = crate::store(local);
    let Some(status) = store.get::<Status>(&status_key(target)).await? else { return Ok(Knowledge::NotYet) };
    let now = local.clock().await?.present_time();
    if status.value.surveyed_ns.is_none_or(|time| now.abs_diff(time) > AGE_MAX) {
        return Ok(Knowledge::Unreadable(
            status.value.error.unwrap_or_else(|| "no agent has read it lately".to_owned()),
        ));
    }
    let whole = read_stored(&store, target).await?.into_iter().map(|(series, (whole, _))| (series, whole));
    Ok(Knowledge::Surveyed(Survey { whole: whole.collect(), lacks_configuration: false }))
}

/// What the target has now. For one that is too large to wait for, the agents' survey stands in.
pub(crate) async fn present(local: &Local, target: &str) -> cairn_admin::Result<Knowledge> {
    let store = crate::store(local);
    if let Ok(outcome) = timeout(COMMAND_TIME_MAX, Box::pin(read_target(local, target))).await {
        return Ok(outcome.map_or_else(|error| Knowledge::Unreadable(error.to_string()), Knowledge::Surveyed));
    }
    if store.get::<Status>(&status_key(target)).await?.is_none_or(|status| status.value.error.is_some()) {
        return Ok(Knowledge::Unreadable(too_slow(COMMAND_TIME_MAX).to_string()));
    }
    recorded(local, target).await
}

fn too_slow(limit: Duration) -> Error {
    Error::Unreachable(format!("it was not read within {} s", limit.as_secs()))
}

async fn read_target(local: &Local, target: &str) -> Result<Survey> {
    let store = crate::store(local);
    let repository = targets::open(&store, target).await?;
    targets::check_is_outside(local, &repository.storage).await?;
    let checks = checks::of_target(&store, target).await?;
    let damaged_until = health::damaged_until_by_series(&store, target).await?;
    let lacks_configuration = configuration::is_gone(&store, &repository.storage, target).await?;
    let mut by_series = BTreeMap::<String, Vec<BackupId>>::new();
    for id in repository.ids_of_cluster(&configuration::own_cluster(local)).await? {
        let series = id.series.label(local);
        let until = damaged_until.get(&series).copied();
        if id.series.volume != Series::METADATA && is_trusted(id.time_ns, checks.get(&id.to_string()), until) {
            by_series.entry(series).or_default().push(id);
        }
    }
    let find = async |(series, ids): (String, Vec<BackupId>)| {
        let whole = newest_whole(&repository, &ids).await?;
        Ok::<_, Error>(whole.map(|whole| (series, whole)))
    };
    let found = futures::stream::iter(by_series).map(&find).buffered(crate::storage::REQUESTS_MAX);
    let whole = found.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
    Ok(Survey { whole, lacks_configuration })
}

/// A backup from before damage was found in its series may share the damaged object, unless it was verified since.
fn is_trusted(time: Timestamp, check: Option<&checks::Check>, damaged_until: Option<Timestamp>) -> bool {
    let is_cleared = Some(time) > damaged_until || check.map(|check| check.checked_ns) > damaged_until;
    is_cleared && check.is_none_or(|check| check.damage.is_none())
}

/// `ids` are those of one series, oldest first.
async fn newest_whole(repository: &Repository, ids: &[BackupId]) -> Result<Option<Whole>> {
    let examine = async |id: &BackupId| match repository.find(id).await? {
        Some(backup) if presence::has_root(&repository.storage, &backup).await? => Ok(Whole::of(&backup)),
        _ => Ok(None),
    };
    for id in ids.iter().rev() {
        match examine(id).await {
            Ok(None) | Err(Error::Damaged(_)) => {}
            found => return found,
        }
    }
    Ok(None)
}

/// The part of an agent that keeps the stored surveys current.
pub(crate) async fn run(local: &Local) -> ! {
    let duty = Duty::new("backup-survey", "could not survey the backup targets", Backoff::fixed(REST_MIN));
    duty.run(|| follow_targets(local, &duty)).await
}

/// Returns when a target has changed. Each has a loop of its own, so one that hangs holds up no other.
async fn follow_targets(local: &Local, duty: &Duty) -> Result<()> {
    let handle = Handle::attach(&local.client, &local.cluster);
    let mut changes = handle.subscribe_keys(&[TARGETS]).await?;
    let targets = duty.step(targets::list(&handle.store())).await?;
    let loops = futures::future::try_join_all(targets.iter().map(|it| Box::pin(follow(local, &handle, &it.name))));
    tokio::select! {
        changed = changes.key_changed(TARGETS) => Ok(changed?),
        Err(error) = loops => Err(error),
    }
}

/// Every agent does this, because any of them may lack the mount. It passes if another has been there since.
async fn follow(local: &Local, handle: &Handle, target: &str) -> Result<!> {
    let store = handle.store();
    let mut changes = handle.subscribe_keys(&[FINISHED]).await?;
    let mut age_max = Duration::ZERO;
    loop {
        while changes.next().now_or_never().transpose()?.is_some() {}
        let begun = Instant::now();
        let now = local.clock().await?.present_time();
        let status = store.get::<Status>(&status_key(target)).await?.map(|stored| stored.value).unwrap_or_default();
        if status.surveyed_ns.is_none_or(|time| now.abs_diff(time) >= age_max) {
            store_survey(local, target, now).await?;
        }
        sleep((begun.elapsed() * REST_FACTOR).clamp(REST_MIN, PERIOD)).await;
        age_max = match timeout(PERIOD, changes.key_changed(FINISHED)).await {
            Ok(changed) => changed.map(|()| Duration::ZERO)?,
            Err(_) => PERIOD,
        };
    }
}

async fn store_survey(local: &Local, target: &str, now: Timestamp) -> Result<()> {
    let store = crate::store(local);
    let place = targets::stored(&store, target).await?;
    let batch = || Batch::new().expect(&place.key, place.revision);
    let known = read_stored(&store, target).await?;
    let read = timeout(AGENT_TIME_MAX, Box::pin(read_target(local, target))).await;
    let status = match read.unwrap_or_else(|_| Err(too_slow(AGENT_TIME_MAX))) {
        Ok(survey) => {
            for series in BTreeSet::from_iter(known.keys().chain(survey.whole.keys())) {
                let (old, revision) = known.get(series).copied().unzip();
                let key = prefix(target) + series;
                let batch = batch().expect(&key, revision.unwrap_or(0));
                match survey.whole.get(series) {
                    new if new == old.as_ref() => {}
                    Some(new) => commit_unless_overtaken(&store, batch.put(key, new)).await?,
                    None => commit_unless_overtaken(&store, batch.delete(key)).await?,
                }
            }
            if survey.lacks_configuration {
                configuration::record_failure(&store, target, configuration::GONE.to_owned(), now).await?;
            }
            Status { surveyed_ns: Some(now), error: None }
        }
        Err(error) => {
            let old = store.get::<Status>(&status_key(target)).await?.map(|stored| stored.value).unwrap_or_default();
            Status { error: Some(error.to_string()), ..old }
        }
    };
    commit_unless_overtaken(&store, batch().put(status_key(target), &status)).await
}

/// A job or a change of the target that came between starts another survey.
async fn commit_unless_overtaken(store: &Store, batch: Batch) -> Result<()> {
    match store.commit(batch).await {
        Ok(_) | Err(cairn_service::Error::Conflict { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_discredits_the_earlier_backups_until_they_are_verified_again() {
        let at = Timestamp::from_secs;
        let passed = |second| checks::Check { checked_ns: at(second), damage: None };
        let failed = checks::Check { damage: Some("gone".into()), ..passed(9) };
        assert!(is_trusted(at(1), None, None) && is_trusted(at(6), None, Some(at(5))));
        assert!(!is_trusted(at(1), None, Some(at(5))) && !is_trusted(at(1), Some(&passed(2)), Some(at(5))));
        assert!(is_trusted(at(1), Some(&passed(6)), Some(at(5))) && !is_trusted(at(6), Some(&failed), None));
    }

    #[test]
    fn stored_records_are_read() {
        let whole: Whole = serde_json::from_str(r#"{"time_ns":6,"point_ns":5}"#).unwrap();
        assert_eq!((whole.time_ns.as_nanos(), whole.point_ns.as_nanos()), (6, 5));
        let status: Status = serde_json::from_str(r#"{"surveyed_ns":7,"error":"down"}"#).unwrap();
        assert_eq!((status.surveyed_ns, status.error.as_deref()), (Some(Timestamp::from_nanos(7)), Some("down")));
    }
}
