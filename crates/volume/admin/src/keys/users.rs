//! Finds what depends on a key.

use super::{EncryptionKey, Reference, WrappedKey, files, store};
use crate::access::tokens;
use crate::directory_snapshots::search::root_that_needs;
use crate::{Local, Result, backup_jobs, table, trash};
use cairn_export::keys::S3_KEY;
use cairn_macros::boxed;
use cairn_records::backups::{self, BackupTarget};
use cairn_service::secrets::{PREFIXES, WRAPPING, Wrapping};
use cairn_wire::mds::encryption::KEY_TAG;
use serde_json::Value;

/// Adds the backup targets, the tokens, a file and a directory's snapshots to the `used_by` of each key. It examines at
/// most `files_max` live files and directories.
#[boxed]
pub async fn add_users(local: &Local, keys: &mut [EncryptionKey], files_max: usize) -> Result<()> {
    let store = store(local);
    let targets = store.list::<BackupTarget>(backups::TARGETS).await?;
    let tokens = tokens::list(&store).await?;
    let found = files::search(local, &Vec::from_iter(keys.iter().map(|key| key.id.as_str())), files_max).await?;
    for EncryptionKey { id, name, used_by, may_have_files, .. } in keys {
        let targets = targets.iter().filter(|stored| stored.value.encryption_key.as_ref() == Some(&*name));
        used_by.extend(targets.map(|stored| format!("backup target {}", stored.value.name)));
        used_by.extend(
            tokens.iter().filter(|token| token.keys.contains(name)).map(|token| format!("token {}", token.name)),
        );
        used_by.extend(found.paths.get(id).map(|path| format!("files such as {path:?}")));
        used_by.extend(root_that_needs(local, id).await?.map(|path| format!("snapshots of {path:?}")));
        *may_have_files = found.is_partial && !found.paths.contains_key(id);
    }
    Ok(())
}

/// Describes the first user of the key that is found. The slow searches come last.
pub(super) async fn first(local: &Local, key: &WrappedKey) -> Result<Option<String>> {
    if let Some(user) = among_records(local, key).await? {
        return Ok(Some(user));
    }
    if let Some(user) = among_volumes(local, &key.id).await? {
        return Ok(Some(user));
    }
    // A restore moves a file from the snapshots to the live tree, and a deletion moves it back. So the snapshots are
    // searched both before and after the live tree.
    if let Some(user) = among_snapshots(local, &key.id).await? {
        return Ok(Some(user));
    }
    let found = files::search(local, &[&key.id], usize::MAX).await?.paths.remove(&key.id);
    match found {
        Some(path) => Ok(Some(format!("{path:?} in the file system is encrypted with it"))),
        None => among_snapshots(local, &key.id).await,
    }
}

async fn among_snapshots(local: &Local, id: &str) -> Result<Option<String>> {
    let root = root_that_needs(local, id).await?;
    Ok(root.map(|path| format!("snapshots of {path:?} keep files that are encrypted with it")))
}

async fn among_records(local: &Local, key: &WrappedKey) -> Result<Option<String>> {
    let store = store(local);
    if store.get::<Reference>(S3_KEY).await?.is_some_and(|stored| stored.value.0.id == key.id) {
        return Ok(Some("the S3 store is encrypted with it".to_owned()));
    }
    if store.get::<Wrapping>(WRAPPING).await?.is_some_and(|stored| stored.value.id == key.id) {
        return Ok(Some("it wraps the secrets of services; see `cairn key unwrap-secrets`".to_owned()));
    }
    let is_wrapped = |value: &[u8]| serde_json::from_slice::<Value>(value).is_ok_and(|record| record["key"] == key.id);
    for prefix in PREFIXES {
        if table::all(&local.cluster, prefix).await?.iter().any(|entry| is_wrapped(&entry.value)) {
            let advice = "repeat the `cairn key wrap-secrets` or `unwrap-secrets` that was interrupted";
            return Ok(Some(format!("it still wraps a secret below `{prefix}`; {advice}")));
        }
    }
    let targets = table::list::<BackupTarget>(&local.cluster, backups::TARGETS).await?;
    if let Some((_, target)) = targets.iter().find(|(_, target)| target.encryption_key.as_ref() == Some(&key.name)) {
        return Ok(Some(format!("backup target {} encrypts with it", target.name)));
    }
    let jobs = backup_jobs::queued(&store).await?;
    if let Some(job) = jobs.iter().find(|stored| stored.value.encryption_key() == Some(&key.id)) {
        return Ok(Some(format!("job {} encrypts a backup with it; wait for it, or cancel it", job.value.id)));
    }
    // Tokens refer to keys by name, so the grant would apply to a later key of the same name.
    let token = tokens::list(&store).await?.into_iter().find(|token| token.keys.contains(&key.name));
    Ok(token.map(|token| format!("token {} was given it; see `cairn token set`", token.name)))
}

/// Snapshots and clones are encrypted as their volume is.
async fn among_volumes(local: &Local, id: &str) -> Result<Option<String>> {
    let volumes = local.cluster.volumes().await?;
    let details = local.cluster.details(&Vec::from_iter(volumes.iter().map(|info| info.volume))).await?;
    let found =
        volumes.iter().zip(details).find(|(_, details)| details.tags.get(KEY_TAG).is_some_and(|key_id| key_id == id));
    Ok(found.map(|(info, _)| {
        if trash::contains(info) {
            format!("the volume with id {} in the trash is encrypted with it", info.volume.0)
        } else {
            format!("volume {} is encrypted with it", info.name)
        }
    }))
}
