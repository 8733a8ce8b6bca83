//! The jobs for directories and buckets. They connect [`crate::archive`] with the cluster.

mod bucket_quota;
mod bucket_source;
mod directory_source;
mod file_writer;
mod namespace;
pub(crate) mod parents;
mod placement;
pub(crate) mod restore_bucket;
pub(crate) mod restore_directory;
pub(crate) mod save;

use super::Attempt;
use crate::archive::reading::Reading;
use crate::format::{BackupId, Manifest};
use crate::objects::Objects;
use crate::{Error, Result, keys};
use cairn_admin::Local;
use cairn_objects::catalog::Catalog;
use cairn_service::Handle;

/// The users and buckets of the cluster.
pub(crate) fn buckets(local: &Local) -> Catalog {
    Catalog::new(Handle::attach(&local.client, &local.cluster))
}

/// Opens the backup of a restore.
pub(crate) async fn open(attempt: &Attempt, backup: &BackupId) -> Result<(Manifest, Objects)> {
    let repository = attempt.repository().await?;
    let manifest = repository.manifest(backup).await?;
    let objects = keys::objects_of(&attempt.local, &repository.storage, &manifest, attempt.job.bandwidth_limit).await?;
    Ok((manifest, objects))
}

/// The name that the key of a backup has in this cluster, once the backup was opened.
async fn key_name(local: &Local, manifest: &Manifest) -> Result<Option<String>> {
    let Some(id) = &manifest.key else { return Ok(None) };
    Ok(Some(cairn_admin::keys::find(local, id).await?.name))
}

/// The outcome of a restore whose result has its name.
fn outcome(attempt: &Attempt, reading: &Reading<'_>) -> Result<()> {
    let written = write_outcome(attempt, reading);
    let left_out = reading.left_out();
    if left_out.count == 0 {
        return written;
    }
    attempt.left_out.set(left_out.count);
    let gaps = format!("the backup is partial, so restore these from an earlier one: {left_out}");
    Err(match written {
        Ok(()) => Error::refused(format!("{} was restored in part; {gaps}", attempt.job.volume)),
        Err(Error::Damaged(why)) => Error::Damaged(format!("{why}; and {gaps}")),
        Err(error) => Error::refused(format!("{error}; and {gaps}")),
    })
}

fn write_outcome(attempt: &Attempt, reading: &Reading<'_>) -> Result<()> {
    let name = &attempt.job.volume;
    let spared = reading.checkpoint.borrow().spared.clone();
    let kept = format!("{} object(s) exist with other content, and stay without --overwrite: {spared}", spared.count);
    match (reading.losses(), spared.count) {
        (None, 0) => Ok(()),
        (None, _) => Err(Error::refused(format!("{name} was restored in part; {kept}"))),
        (Some(losses), 0) => Err(Error::Damaged(format!("{name} was salvaged; this is lost: {losses}"))),
        (Some(losses), _) => Err(Error::Damaged(format!("{name} was salvaged; this is lost: {losses}; and {kept}"))),
    }
}

/// Leaves an encrypted file or object out of a backup that has no key.
fn unencryptable(subject: &str) -> Error {
    Error::BadItem(needs_key(subject).to_string())
}

/// The error for encrypted data in a backup that has no key.
pub(crate) fn needs_key(subject: &str) -> cairn_admin::Error {
    let advice = "give --encrypt KEY, or a key to the target";
    cairn_admin::Error::Refused(format!("{subject} is encrypted, so its backup needs a key; {advice}"))
}
