//! The backups of directories and buckets, apart from any cluster: a catalogue of rows, and the contents of those.
//!
//! [`builder`] makes one from that of its base, and [`sending`] adds the contents. [`reading`] takes them out again,
//! in the batches that [`files`] or [`versions`] select.

pub(crate) mod builder;
pub(crate) mod catalogue;
pub(crate) mod files;
pub(crate) mod left_out;
pub(crate) mod reading;
pub(crate) mod sending;
#[cfg(test)]
mod tests;
pub(crate) mod versions;

use crate::format::rows::HEADER;
use crate::format::{Manifest, SourceKind};
use crate::objects::Objects;
use crate::{Error, Result};
use catalogue::Catalogue;
use futures::future::LocalBoxFuture;
use futures::stream::TryStreamExt;
use reading::{Checkpoint, Destination, Feed, Item, Reading};
use serde::de::DeserializeOwned;
use std::iter::Peekable;
use std::time::Duration;
use tokio::time::Instant;

/// Content of this size is moved alone, with checkpoints within it.
const ALONE_SIZE: u64 = 16 << 20;
/// Segments in flight of other content that has an index.
const SHARED_WIDTH: usize = 2;
/// Small files or objects that are moved as one group.
const GROUP_ITEMS_MAX: usize = 2048;
/// Groups in flight. Each takes several MiB of memory.
const GROUPS_MAX: usize = 8;
/// Groups are begun for so long. Then they are awaited, and a checkpoint can follow.
const ROUND_TIME: Duration = Duration::from_secs(1);

/// Keeps the progress of a job for its next attempt.
pub(crate) trait Journal {
    fn is_due(&self) -> bool;
    /// `progress` is the bytes that are done, and those of the whole job.
    fn record(&self, progress: (u64, u64), checkpoint: serde_json::Value) -> LocalBoxFuture<'_, Result<()>>;
}

/// For a look at a catalogue that is never resumed.
pub(crate) struct NoJournal;

impl Journal for NoJournal {
    fn is_due(&self) -> bool {
        false
    }

    fn record(&self, _progress: (u64, u64), _checkpoint: serde_json::Value) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// The groups of one round. It ends before one that is to be moved alone.
fn round<I: Iterator>(groups: &mut Peekable<I>, is_alone: impl Fn(&I::Item) -> bool) -> impl Iterator<Item = I::Item> {
    let until = Instant::now() + ROUND_TIME;
    std::iter::from_fn(move || groups.next_if(|group| !is_alone(group) && Instant::now() < until))
}

/// The error for a row that its table cannot have.
pub(crate) fn malformed(key: &[u8]) -> Error {
    Error::Damaged(format!("the row \"{:.200}\" of the catalogue is damaged", key.escape_ascii().to_string()))
}

/// The header of a directory or a bucket.
pub(crate) async fn header<T: DeserializeOwned>(catalogue: &Catalogue<'_>) -> Result<T> {
    let row = catalogue.get(HEADER.to_vec()).await?;
    row.and_then(|row| serde_json::from_slice(&row.bytes).ok()).ok_or_else(|| malformed(HEADER))
}

/// Takes all content, and keeps none.
struct Nowhere;

impl Destination for Nowhere {
    async fn write_small(&self, _items: &[(&Item, &[u8])]) -> Result<()> {
        Ok(())
    }

    async fn write_large(&self, _item: &Item, feed: &Feed<'_>) -> Result<()> {
        let mut pieces = feed.pieces(feed.start, true);
        while let Some(piece) = pieces.try_next().await? {
            if feed.is_checkpoint_due() {
                feed.save(piece.end).await?;
            }
        }
        Ok(())
    }
}

/// Reads all of a backup as a restore would. Fails with [`Error::Damaged`] if that would lose anything.
pub(crate) async fn verify(
    journal: &dyn Journal,
    objects: &Objects,
    manifest: &Manifest,
    checkpoint: Checkpoint,
) -> Result<()> {
    let catalogue = Catalogue::new(objects, Some(manifest.root));
    let reading = Reading::new(objects, journal, checkpoint, true, manifest.size);
    if manifest.id.series.kind == SourceKind::Directory {
        let top = files::find(&catalogue, &[]).await?;
        let tree = files::Tree::read(&reading, &catalogue, &top, &manifest.name).await?;
        reading.copy(&mut files::Files::new(&tree), &Nowhere).await?;
    } else {
        header::<cairn_objects::catalog::Bucket>(&catalogue).await?;
        let selection = versions::Selection::default();
        reading.copy(&mut versions::Versions::new(&catalogue, &selection, false), &Nowhere).await?;
    }
    match reading.losses() {
        Some(losses) => Err(Error::Damaged(format!("parts of backup {} are bad: {losses}", manifest.id))),
        None => Ok(()),
    }
}
