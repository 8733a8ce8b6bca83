//! Writes the metadata of a running cluster at one moment to a file, for `metadata backup` and for a download.

use crate::metadata::StatePages;
use cairn_client::LocalClient;
use cairn_mds::backup_file::{BackupHeader, BackupWriter};
use cairn_types::ClusterId;
use cairn_wire::mds::MdsError;
use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};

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
) -> Result<(u64, u64), WriteMetadataError> {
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
) -> Result<(u64, u64), WriteMetadataError> {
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
