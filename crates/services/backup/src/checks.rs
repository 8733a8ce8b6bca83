//! What this cluster has found when it read a backup. A result belongs to one backup on one target.

use crate::format::BackupId;
use crate::tasks::{Attempt, Task};
use crate::{Result, health};
use cairn_admin::backup_jobs::{self, Kind, State};
use cairn_service::{Batch, Record, Store};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const PREFIX: &str = "backup-log/checks/";
/// Records that one commit deletes.
pub(crate) const DELETIONS_MAX: usize = 128;

/// The last result for a backup.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Check {
    pub checked_ns: Timestamp,
    /// What is wrong with it. None after a complete verification.
    pub damage: Option<String>,
}

impl Record for Check {}

/// The ids of the backups on one target that are known to be damaged.
#[derive(Default)]
pub(crate) struct Damaged(pub BTreeSet<String>);

impl Damaged {
    pub async fn read(store: &Store, target: &str) -> cairn_admin::Result<Self> {
        let checks = of_target(store, target).await?;
        Ok(Self(checks.into_iter().filter(|(_, check)| check.damage.is_some()).map(|(id, _)| id).collect()))
    }

    pub fn contains(&self, id: &BackupId) -> bool {
        !self.0.is_empty() && self.0.contains(&id.to_string())
    }
}

fn prefix(target: &str) -> String {
    format!("{PREFIX}{target}/")
}

/// The key of the record that a target has if all results for its present place are stored here.
fn complete_key(target: &str) -> String {
    format!("{PREFIX}{target}")
}

/// Adds to a batch that a target has a new place, of which no earlier job says anything.
pub(crate) fn begin(batch: Batch, target: &str) -> Batch {
    batch.put(complete_key(target), &Check { checked_ns: cairn_env_real::clock::wall(), damage: None })
}

/// The results by the id of the backup. Release 0.3.0 has left its own only in the list of jobs.
pub(crate) async fn of_target(store: &Store, target: &str) -> cairn_admin::Result<BTreeMap<String, Check>> {
    const DAMAGE: [&str; 3] = ["is damaged", "is missing", "are bad"];
    let mut all = BTreeMap::new();
    if store.get::<Check>(&complete_key(target)).await?.is_none() {
        let jobs = backup_jobs::finished(store).await?.into_iter().map(|it| it.value);
        for job in jobs.filter(|job| job.kind == Kind::Verify && job.target == target) {
            let damage = match &job.state {
                State::Done(_) => None,
                State::Failed(why) if DAMAGE.iter().any(|words| why.contains(*words)) => Some(why.clone()),
                _ => continue,
            };
            if let Some(id) = Task::of(&job).ok().and_then(Task::into_read) {
                all.insert(id.to_string(), Check { checked_ns: job.created_ns, damage });
            }
        }
    }
    all.extend(stored(store, target).await?);
    Ok(all)
}

async fn stored(store: &Store, target: &str) -> cairn_admin::Result<BTreeMap<String, Check>> {
    let prefix = prefix(target);
    Ok(store
        .list::<Check>(&prefix)
        .await?
        .into_iter()
        .map(|it| (it.key[prefix.len()..].to_owned(), it.value))
        .collect())
}

pub(crate) async fn is_damaged(attempt: &Attempt, id: &BackupId) -> Result<bool> {
    let check = attempt.store.get::<Check>(&format!("{}{id}", prefix(&attempt.job.target))).await?;
    Ok(check.is_some_and(|it| it.value.damage.is_some()))
}

/// Stores the result for a backup of the job's series. Damage raises an alert.
pub(crate) async fn record(attempt: &Attempt, id: &BackupId, damage: Option<&str>) -> Result<()> {
    let Attempt { store, job, .. } = attempt;
    let damage = damage.map(|why| job.error_without_names(why));
    let check = Check { checked_ns: cairn_env_real::clock::wall(), damage };
    let mut batch = attempt.batch().put(format!("{}{id}", prefix(&job.target)), &check);
    if let Some(why) = &check.damage {
        batch = health::record_finding(store, batch, job, id, why).await?;
    }
    Ok(store.commit(batch).await.map(drop)?)
}

/// As [`record`], for damage that a job has come across. What is known already raises no alert again.
pub(crate) async fn note_damage(attempt: &Attempt, id: &BackupId, why: &str) -> Result<()> {
    if is_damaged(attempt, id).await? {
        return Ok(());
    }
    tracing::warn!("backup {id} on {} cannot be restored: {why}", attempt.job.target);
    record(attempt, id, Some(why)).await
}

pub(crate) async fn forget(store: &Store, target: &str, ids: &[impl std::fmt::Display]) -> cairn_admin::Result<()> {
    for some in ids.chunks(DELETIONS_MAX) {
        store
            .commit(some.iter().fold(Batch::new(), |batch, id| batch.delete(format!("{}{id}", prefix(target)))))
            .await?;
    }
    Ok(())
}

pub(crate) async fn forget_target(store: &Store, target: &str) -> cairn_admin::Result<()> {
    crate::newest::forget_target(store, target).await?;
    crate::survey::forget_target(store, target).await?;
    forget(store, target, &Vec::from_iter(stored(store, target).await?.into_keys())).await
}

#[cfg(test)]
mod tests {
    use cairn_types::Timestamp;

    #[test]
    fn a_stored_result_is_read() {
        let check: super::Check = serde_json::from_str(r#"{"checked_ns":5,"damage":"object x is missing"}"#).unwrap();
        assert_eq!(
            (check.checked_ns, check.damage.as_deref()),
            (Timestamp::from_nanos(5), Some("object x is missing"))
        );
    }
}
