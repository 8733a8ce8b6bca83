//! Whether each target has the present configuration, for alerts, metrics and the coverage.

use super::file::ConfigurationId;
use crate::targets;
use cairn_admin::Result;
use cairn_macros::boxed;
use cairn_service::{Batch, Record, Store};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const STATUSES: &str = "backup/configuration/";
pub(super) const CLAIMS: &str = "backup-log/configuration-claims/";
/// Another agent may have the key or the mount that one lacks, so a failure is not reported at once.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(5 * 60);
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(120 * 60);

/// The state of the backups of the configuration to one target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The id of the newest backup.
    pub backup: Option<String>,
    /// When the target was last found to have the present configuration.
    pub confirmed_ns: Option<Timestamp>,
    /// Set while no attempt succeeds.
    pub failure: Option<Failure>,
}

impl Record for Status {}

/// Consecutive attempts that have failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The time of the first.
    pub since_ns: Timestamp,
    /// The error of the last.
    pub error: String,
}

impl Status {
    fn deadline(&self) -> Option<(Timestamp, &str)> {
        match &self.failure {
            Some(failure) => Some((failure.since_ns + FAILURE_AGE_MAX, &failure.error)),
            None => Some((self.confirmed_ns? + CONFIRMATION_AGE_MAX, "it has not run; is an agent running?")),
        }
    }
}

fn key(target: &str) -> String {
    format!("{STATUSES}{target}")
}

pub(super) async fn read(store: &Store, target: &str) -> Result<Status> {
    Ok(store.get(&key(target)).await?.map(|stored| stored.value).unwrap_or_default())
}

/// The names of the targets that take the configuration, each with its status.
#[boxed]
pub async fn statuses(store: &Store) -> Result<Vec<(String, Status)>> {
    let mut all = Vec::new();
    for target in targets::list(store).await?.into_iter().filter(|target| target.takes_configuration()) {
        let status = read(store, &target.name).await?;
        all.push((target.name, status));
    }
    Ok(all)
}

/// When the backup to each target is overdue, and what to say then.
pub(crate) async fn deadlines(store: &Store) -> Result<Vec<(Timestamp, String)>> {
    let describe = |(target, status): &(String, Status)| {
        let (late_at, why) = status.deadline()?;
        Some((late_at, format!("the backup of the configuration to {target}: {why}")))
    };
    Ok(statuses(store).await?.iter().filter_map(describe).collect())
}

pub(super) async fn record_success(store: &Store, target: &str, id: &ConfigurationId, now: Timestamp) -> Result<()> {
    let status = Status { backup: Some(id.to_string()), confirmed_ns: Some(now), failure: None };
    store.commit(Batch::new().put(key(target), &status)).await?;
    Ok(())
}

pub(crate) async fn record_failure(store: &Store, target: &str, error: String, now: Timestamp) -> Result<()> {
    let mut status = read(store, target).await?;
    let since = status.failure.map_or(now, |failure| failure.since_ns);
    status.failure = Some(Failure { since_ns: since, error });
    store.commit(Batch::new().put(key(target), &status)).await?;
    Ok(())
}

/// Adds to a batch that a target is changed or removed.
pub(crate) fn forget(batch: Batch, target: &str) -> Batch {
    batch.delete(key(target)).delete(format!("{CLAIMS}{target}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_overdue_sooner_than_a_missing_confirmation() {
        let stored = r#"{"backup":"a","confirmed_ns":1,"failure":{"since_ns":2,"error":"down"}}"#;
        let mut status: Status = serde_json::from_str(stored).unwrap();
        assert_eq!(status.deadline(), Some((Timestamp::from_nanos(2) + FAILURE_AGE_MAX, "down")));
        status.failure = None;
        assert_eq!(status.deadline().unwrap().0, Timestamp::from_nanos(1) + CONFIRMATION_AGE_MAX);
    }
}
