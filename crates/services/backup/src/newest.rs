//! Notices that backups have vanished together with their manifests, as when a bucket is emptied.
//!
//! Nothing on the target then tells of them, so the cluster remembers the last backup that it has made of each volume.

use crate::format::{BackupId, Manifest, Series};
use crate::tasks::Attempt;
use crate::{Result, health, survey};
use cairn_records::backups::NEWEST;
use cairn_service::{Batch, Record, Store};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Newest {
    time_ns: Timestamp,
}

impl Record for Newest {}

fn key(attempt: &Attempt) -> String {
    format!("{NEWEST}{}/{}", attempt.job.series, attempt.job.target)
}

async fn read(attempt: &Attempt) -> Result<Option<Timestamp>> {
    Ok(attempt.store.get::<Newest>(&key(attempt)).await?.map(|it| it.value.time_ns))
}

/// Call it once the manifest of a backup is stored.
pub(crate) async fn record(attempt: &Attempt, backup: &Manifest) -> Result<()> {
    let batch = attempt.batch().put(key(attempt), &Newest { time_ns: backup.id.time_ns });
    Ok(attempt.store.commit(survey::note_backup(batch, &attempt.job, backup)).await.map(drop)?)
}

/// Call it before these backups of the job's series are deleted.
pub(crate) async fn release(attempt: &Attempt, doomed: &[&BackupId]) -> Result<()> {
    if read(attempt).await?.is_some_and(|time| doomed.iter().any(|id| id.time_ns >= time)) {
        attempt.store.commit(attempt.batch().delete(key(attempt))).await?;
    }
    Ok(())
}

/// Raises an alert if `listed` lacks the last backup. After a recovery of the metadata it may have later ones.
pub(crate) async fn check(attempt: &Attempt, series: &Series, listed: &[BackupId]) -> Result<()> {
    let is_gone = |time: &Timestamp| listed.last().is_none_or(|last| last.time_ns < *time);
    let Some(id) = read(attempt).await?.filter(is_gone).map(|time| series.backup(time)) else { return Ok(()) };
    let Attempt { store, job, .. } = attempt;
    let why = "it is gone from the target, and this cluster has not deleted it; check the earlier backups too";
    tracing::warn!("backup {id} on {}: {why}", job.target);
    let batch = health::record_finding(store, attempt.batch().delete(key(attempt)), job, &id, why).await?;
    Ok(store.commit(batch).await.map(drop)?)
}

pub(crate) async fn forget_target(store: &Store, target: &str) -> cairn_admin::Result<()> {
    let suffix = format!("/{target}");
    for stored in store.list::<Newest>(NEWEST).await?.into_iter().filter(|it| it.key.ends_with(&suffix)) {
        store.commit(Batch::new().delete(stored.key)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cairn_types::Timestamp;

    #[test]
    fn a_stored_time_is_read() {
        assert_eq!(
            serde_json::from_str::<super::Newest>(r#"{"time_ns":5}"#).unwrap().time_ns,
            Timestamp::from_nanos(5)
        );
    }
}
