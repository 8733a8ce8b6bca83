//! Records which backup a cluster is recovered from, and which settings are back.

use super::plan::Step;
use crate::configuration::file::ConfigurationId;
use crate::tasks::archive::buckets;
use cairn_admin::{Error, Local, Result, files, volumes};
use cairn_service::{Batch, Record};
use cairn_stdx::checksum::crc64;
use serde::{Deserialize, Serialize};

const RECOVERY: &str = "backup-log/site";

#[derive(Serialize, Deserialize)]
struct Source {
    backup: String,
}

impl Record for Source {}

async fn read(local: &Local, key: &str) -> Result<Option<String>> {
    Ok(crate::store(local).get::<Source>(key).await?.map(|stored| stored.value.backup))
}

async fn write(local: &Local, key: &str, id: &ConfigurationId) -> Result<()> {
    crate::store(local).commit(Batch::new().put(key, &Source { backup: id.to_string() })).await?;
    Ok(())
}

/// The id of the backup of an earlier run.
pub(super) async fn begun(local: &Local) -> Result<Option<String>> {
    read(local, RECOVERY).await
}

/// Refuses a cluster that is in use, because a recovery replaces its settings.
pub(super) async fn begin(local: &Local, id: &ConfigurationId, force: bool) -> Result<()> {
    if begun(local).await? == Some(id.to_string()) {
        return Ok(());
    }
    if !force && let Some(example) = some_data(local).await? {
        return Err(Error::Refused(format!(
            "this cluster holds data, such as {example}; a recovery replaces users and settings that have the same \
             names, so use a new cluster, or give --force"
        )));
    }
    write(local, RECOVERY, id).await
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
    Ok(read(local, &step_key(step)).await? == Some(id.to_string()))
}

pub(super) async fn mark_done(local: &Local, id: &ConfigurationId, step: &Step) -> Result<()> {
    write(local, &step_key(step), id).await
}
