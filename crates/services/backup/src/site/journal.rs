//! Records which backup a cluster is recovered from, and which settings are back.

use super::NewRecovery;
use super::plan::Step;
use crate::configuration::file::ConfigurationId;
use crate::tasks::archive::buckets;
use cairn_admin::{Error, Local, Result, files, volumes};
use cairn_service::{Batch, Record, Store};
use cairn_stdx::checksum::crc64;
use serde::{Deserialize, Serialize};

const RECOVERY: &str = "backup-log/site";
/// Exists from the first run of a recovery until one takes over. Alerts follow its prefix.
const PAUSED: &str = "backup/site-paused";

#[derive(Serialize, Deserialize)]
struct Source {
    backup: String,
    /// The LUNs or namespaces that an export still lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    missing: Vec<u32>,
}

impl Record for Source {}

async fn read(local: &Local, key: &str) -> Result<Option<Source>> {
    Ok(crate::store(local).get::<Source>(key).await?.map(|stored| stored.value))
}

async fn write(local: &Local, key: &str, id: &ConfigurationId) -> Result<()> {
    crate::store(local).commit(Batch::new().put(key, &Source { backup: id.to_string(), missing: Vec::new() })).await?;
    Ok(())
}

/// The id of the backup of an earlier run.
pub(super) async fn begun(local: &Local) -> Result<Option<String>> {
    Ok(read(local, RECOVERY).await?.map(|source| source.backup))
}

/// Refuses a cluster that is in use, because a recovery replaces its settings.
pub(super) async fn begin(local: &Local, id: &ConfigurationId, request: &NewRecovery) -> Result<()> {
    let force = request.force;
    match begun(local).await? {
        Some(earlier) if earlier == id.to_string() => return Ok(()),
        Some(earlier) if !force => {
            return Err(Error::Refused(format!(
                "{}; use a new cluster, or give --force",
                describe_leftovers(&earlier)
            )));
        }
        _ => {}
    }
    if !force && let Some(example) = some_data(local).await? {
        return Err(Error::Refused(format!(
            "this cluster holds data, such as {example}; a recovery replaces users and settings that have the same \
             names, so use a new cluster, or give --force"
        )));
    }
    if !request.take_over {
        write(local, PAUSED, id).await?;
    }
    write(local, RECOVERY, id).await
}

/// True in a cluster that was recovered, and does not act for the original yet.
pub(crate) async fn is_paused(store: &Store) -> Result<bool> {
    Ok(store.get::<Source>(PAUSED).await?.is_some())
}

pub(super) async fn end_pause(store: &Store) -> Result<()> {
    Ok(store.commit(Batch::new().delete(PAUSED)).await.map(drop)?)
}

pub(super) fn describe_leftovers(earlier: &str) -> String {
    format!("this cluster was recovered from {earlier}, and keeps the users, tokens and settings that only that had")
}

async fn some_data(local: &Local) -> Result<Option<String>> {
    if let Some(bucket) = buckets(local).refresh().await?.buckets().await?.first() {
        return Ok(Some(format!("bucket {}", bucket.name)));
    }
    if let Some(entry) = files::list(local, "/", 0, 1).await?.0.first() {
        return Ok(Some(format!("/{}", entry.name)));
    }
    let volumes = volumes::infos(&local.cluster).await?;
    let written = volumes.iter().find(|info| info.chunks > 0 && volumes::is_listed(info));
    Ok(written.map(|info| format!("volume {}", info.name)))
}

/// The key of a record may be as long as a key can be, so this has only a checksum of it.
fn step_key(step: &Step) -> String {
    format!("{RECOVERY}/{:016x}", crc64(format!("{} {}", step.name, step.key).as_bytes()))
}

pub(super) async fn is_done(local: &Local, id: &ConfigurationId, step: &Step) -> Result<bool> {
    Ok(missing_units(local, id, step).await?.is_some_and(|missing| missing.is_empty()))
}

/// None if no run has stored the setting.
pub(super) async fn missing_units(local: &Local, id: &ConfigurationId, step: &Step) -> Result<Option<Vec<u32>>> {
    let source = read(local, &step_key(step)).await?;
    Ok(source.filter(|source| source.backup == id.to_string()).map(|source| source.missing))
}

pub(super) fn with_missing_units(batch: Batch, id: &ConfigurationId, step: &Step, missing: Vec<u32>) -> Batch {
    batch.put(step_key(step), &Source { backup: id.to_string(), missing })
}

pub(super) async fn mark_done(local: &Local, id: &ConfigurationId, step: &Step) -> Result<()> {
    write(local, &step_key(step), id).await
}
