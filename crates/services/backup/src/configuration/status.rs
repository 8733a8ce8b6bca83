//! Whether each target has the present configuration, for alerts, metrics and the coverage.

use super::file::ConfigurationId;
use crate::targets;
use cairn_admin::Result;
use cairn_service::{Batch, Record, Store};
use serde::{Deserialize, Serialize};

const STATUSES: &str = "backup/configuration/";
pub(super) const CLAIMS: &str = "backup-log/configuration-claims/";
const MINUTE_NS: u64 = 60_000_000_000;
/// Another agent may have the key or the mount that one lacks, so a failure is not reported at once.
const FAILURE_AGE_MAX_NS: u64 = 5 * MINUTE_NS;
const CONFIRMATION_AGE_MAX_NS: u64 = 120 * MINUTE_NS;

/// The state of the backups of the configuration to one target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The id of the newest backup.
    pub backup: Option<String>,
    /// When the target was last found to have the present configuration, in nanoseconds since 1970.
    pub confirmed_ns: Option<u64>,
    /// Set while no attempt succeeds.
    pub failure: Option<Failure>,
}

impl Record for Status {}

/// Consecutive attempts that have failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The time of the first.
    pub since_ns: u64,
    /// The error of the last.
    pub error: String,
}

impl Status {
    fn deadline(&self) -> Option<(u64, &str)> {
        match &self.failure {
            Some(failure) => Some((failure.since_ns + FAILURE_AGE_MAX_NS, &failure.error)),
            None => Some((self.confirmed_ns? + CONFIRMATION_AGE_MAX_NS, "it has not run; is an agent running?")),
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
pub async fn statuses(store: &Store) -> Result<Vec<(String, Status)>> {
    let mut all = Vec::new();
    for target in targets::list(store).await?.into_iter().filter(|target| target.takes_configuration()) {
        let status = read(store, &target.name).await?;
        all.push((target.name, status));
    }
    Ok(all)
}

/// When the backup to each target is overdue, and what to say then.
pub(crate) async fn deadlines(store: &Store) -> Result<Vec<(u64, String)>> {
    let describe = |(target, status): &(String, Status)| {
        let (late_ns, why) = status.deadline()?;
        Some((late_ns, format!("the backup of the configuration to {target}: {why}")))
    };
    Ok(statuses(store).await?.iter().filter_map(describe).collect())
}

pub(super) async fn record_success(store: &Store, target: &str, id: &ConfigurationId, now_ns: u64) -> Result<()> {
    let status = Status { backup: Some(id.to_string()), confirmed_ns: Some(now_ns), failure: None };
    store.commit(Batch::new().put(key(target), &status)).await?;
    Ok(())
}

pub(super) async fn record_failure(store: &Store, target: &str, error: String, now_ns: u64) -> Result<()> {
    let mut status = read(store, target).await?;
    let since_ns = status.failure.map_or(now_ns, |failure| failure.since_ns);
    status.failure = Some(Failure { since_ns, error });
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
        assert_eq!(status.deadline(), Some((2 + FAILURE_AGE_MAX_NS, "down")));
        status.failure = None;
        assert_eq!(status.deadline().unwrap().0, 1 + CONFIRMATION_AGE_MAX_NS);
    }
}
