//! Writes the metadata of a running cluster at one moment to a file, for `metadata backup`, for agents and for a
//! download.

use cairn_admin::{Error, Local, Result, hardening};
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_mds::backup_file::{self, BackupHeader, BackupWriter};
use cairn_mds::disaster::TERM_MARGIN;
use cairn_service::StatePages;
use cairn_types::ClusterId;
use cairn_wire::mds::MdsError;
use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// A change of leadership in the middle begins the backup again, at most so many times in all.
const TRIES_MAX: u32 = 3;

/// Why no backup was written.
#[derive(Debug, thiserror::Error)]
pub enum WriteMetadataError {
    /// The metadata servers refused or did not answer.
    #[error("{0}")]
    Cluster(#[from] MdsError),
    /// The file could not be written.
    #[error("write the backup: {0}")]
    File(#[from] io::Error),
}

/// Replaces the content of `file`, and does not flush it to its disk. `retrying` hears why it begins again. Returns the
/// log index of the state, and the number of its records.
///
/// # Errors
/// [`WriteMetadataError`]. The file is incomplete then.
pub async fn write(
    client: &LocalClient,
    cluster: ClusterId,
    name: &str,
    file: &File,
    retrying: impl Fn(&MdsError),
) -> std::result::Result<(u64, u64), WriteMetadataError> {
    for _ in 1..TRIES_MAX {
        match write_once(client, cluster, name, file).await {
            Err(WriteMetadataError::Cluster(error)) => retrying(&error),
            outcome => return outcome,
        }
    }
    write_once(client, cluster, name, file).await
}

async fn write_once(
    client: &LocalClient,
    cluster: ClusterId,
    name: &str,
    mut file: &File,
) -> std::result::Result<(u64, u64), WriteMetadataError> {
    file.set_len(0).and_then(|()| file.rewind())?;
    let mut pages = StatePages::new(client);
    let (index, term, mut pairs) = pages.read().await?;
    let header = BackupHeader { cluster, name: name.to_owned(), index, term, wall_ns: cairn_env_real::clock::wall() };
    let mut writer = BackupWriter::begin(BufWriter::new(file), &header)?;
    while !pairs.is_empty() {
        writer.pairs(&pairs)?;
        pairs = pages.read().await?.2;
    }
    let (mut buffer, count) = writer.end()?;
    buffer.flush()?;
    Ok((index, count))
}

/// A backup that is whole and durable.
#[derive(Clone, Copy, Debug)]
pub struct Saved {
    /// The log index of the state.
    pub index: u64,
    /// The number of its records.
    pub count: u64,
}

pub(crate) fn file_error(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let action = format!("{verb} {}", path.display());
    move |error| cairn_export::Error::Failed(format!("{action}: {error}")).into()
}

/// Writes a backup of the cluster `name`, which replaces `path` once it is complete. `say` hears of anything unusual.
#[boxed]
pub async fn save(local: &Local, name: &str, path: &Path, say: &dyn Fn(&str)) -> Result<Saved> {
    let temporary = path.with_extension(format!("new.{}", std::process::id()));
    let saved = replace(local, name, path, &temporary, say).await.inspect_err(|_| {
        let _ = std::fs::remove_file(&temporary);
    })?;
    if let Err(error) = hardening::note_backup(local).await {
        say(&format!("warning: the backup is whole, but the cluster has not recorded it: {error}"));
    }
    Ok(saved)
}

async fn replace(local: &Local, name: &str, path: &Path, temporary: &Path, say: &dyn Fn(&str)) -> Result<Saved> {
    let unknown = || cairn_export::Error::Failed("the cluster did not send its id".to_owned());
    let cluster = local.client.cluster().ok_or_else(unknown)?;
    refuse_other_cluster(path, cluster)?;
    // It holds names and attributes of everybody's files.
    let created = File::options().write(true).create(true).truncate(true).mode(0o600).open(temporary);
    let created = created.map_err(file_error("create", temporary))?;
    let retrying = |error: &MdsError| say(&format!("starting again: {error}"));
    let (index, count) =
        write(&local.client, cluster, name, &created, retrying).await.map_err(|error| match error {
            WriteMetadataError::Cluster(error) => error.into(),
            WriteMetadataError::File(error) => file_error("write", temporary)(error),
        })?;
    blocking::unblock(move || created.sync_all()).await.map_err(file_error("sync", temporary))?;
    if !local.clock().await?.allows_replacement() {
        keep_from_before_recovery(path, temporary, say)?;
    }
    let paths = (temporary.to_owned(), path.to_owned());
    let placed = blocking::unblock(move || cairn_env_real::put_in_place(&paths.0, &paths.1));
    placed.await.map_err(file_error("write", path))?;
    Ok(Saved { index, count })
}

pub(crate) fn header_of(file: &Path) -> Option<backup_file::BackupHeader> {
    backup_file::read_header(&mut File::open(file).ok()?).ok()
}

/// Hourly backups reuse their file names each day, and a recovery may have to be repeated from one of these backups.
fn keep_from_before_recovery(file: &Path, replacement: &Path, say: &dyn Fn(&str)) -> Result<()> {
    let Some((old, new)) = header_of(file).zip(header_of(replacement)) else { return Ok(()) };
    if old.term / TERM_MARGIN != new.term / TERM_MARGIN {
        let mut kept = file.as_os_str().to_owned();
        kept.push(format!(".before-recovery-{}", old.index));
        std::fs::rename(file, &kept).map_err(file_error("rename", file))?;
        say(&format!("note: the backup from before the recovery is kept as {}", kept.display()));
    }
    Ok(())
}

/// A new cluster with the name of a lost one must not replace the backups that bring that one back.
fn refuse_other_cluster(file: &Path, cluster: ClusterId) -> Result<()> {
    match header_of(file) {
        Some(older) if older.cluster != cluster => Err(Error::Refused(format!(
            "{} is a backup of another cluster that was also called {}, and may be its last one: move it elsewhere, \
             or delete it if that cluster is no longer needed",
            file.display(),
            older.name
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::Timestamp;

    #[test]
    fn only_a_backup_from_before_the_recovery_is_kept_beside_its_replacement() {
        let scratch = tempfile::tempdir().unwrap();
        let write = |name: &str, term: u64| {
            let path = scratch.path().join(name);
            let header = BackupHeader {
                cluster: ClusterId([3; 16]),
                name: "stor1".into(),
                index: 9,
                term,
                wall_ns: Timestamp::from_nanos(7),
            };
            BackupWriter::begin(File::create(&path).unwrap(), &header).unwrap().end().unwrap();
            path
        };
        let replacement = write("new", TERM_MARGIN + 4);
        for (term, is_kept) in [(TERM_MARGIN + 3, false), (5, true)] {
            keep_from_before_recovery(&write("hourly", term), &replacement, &|_| ()).unwrap();
            assert_eq!(scratch.path().join("hourly.before-recovery-9").exists(), is_kept);
        }
    }

    #[test]
    fn a_backup_of_another_cluster_is_not_replaced() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("stor1.cairn");
        let [old, new] = [3, 4].map(|id| ClusterId([id; 16]));
        refuse_other_cluster(&path, new).unwrap();
        let header =
            BackupHeader { cluster: old, name: "stor1".into(), index: 9, term: 1, wall_ns: Timestamp::from_nanos(7) };
        BackupWriter::begin(File::create(&path).unwrap(), &header).unwrap().end().unwrap();
        refuse_other_cluster(&path, old).unwrap();
        assert!(refuse_other_cluster(&path, new).unwrap_err().to_string().contains("of another cluster"));
    }
}
