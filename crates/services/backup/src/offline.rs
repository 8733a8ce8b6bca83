//! Reads backups without a cluster.

mod device;

pub use crate::contents::Holes;
pub use crate::keys::KeyMaterial;
pub use device::BackupDevice;

use crate::catalog::{self, Backup, Filter, Several};
use crate::contents;
use crate::format::{Manifest, Root, Series};
use crate::objects::Objects;
use crate::omissions;
use crate::repository::{Listed, Repository};
use crate::storage::REQUESTS_MAX;
use crate::targets::BackupTarget;
use cairn_admin::images::{self, Format, OnProgress, Output, Progress};
use cairn_admin::{Error, Result};
use cairn_macros::boxed;
use futures::{Stream, StreamExt, TryStreamExt};
use std::cell::RefCell;

/// The backups on a target, oldest first. `target` has its secret key.
#[boxed]
pub async fn list(target: &BackupTarget) -> Result<Vec<Backup>> {
    let repository = Repository::new(target)?;
    let (ids, protected) = repository.ids_and_protected(None).await?;
    let describe = |it: Listed| {
        let is_protected = protected.contains(&it.0);
        catalog::describe(None, it, is_protected, None)
    };
    Ok(repository.read(ids).await?.into_iter().map(describe).collect())
}

/// The backup that a word means, and a warning if its name has a newer one.
pub(crate) async fn choose(repository: &Repository, word: &str, filter: &Filter) -> Result<(Manifest, Option<String>)> {
    let words = [word.to_owned()];
    let (all, _) =
        filter.split(catalog::candidates(repository, catalog::Wanted { words: &words, tags: &[] }).await?)?;
    let (id, manifest) = catalog::pick(&all, catalog::Wanted { words: &words, tags: &[] }, Several::Newest)?.remove(0);
    if id.series.volume == Series::METADATA {
        return Err(Error::Invalid(format!("{id} holds metadata; get it with `cairn backup fetch-metadata`")));
    }
    let manifest = manifest.map_err(Error::Refused)?;
    let warning = omissions::newer_backups(&all, &[&manifest]).pop().filter(|_| manifest.name == word);
    Ok((manifest, warning))
}

/// A backup of a volume, ready to be read.
pub struct OpenBackup {
    manifest: Manifest,
    objects: Objects,
    root: Root,
    /// Says so if the volume has a newer backup than the one that its name has led to.
    pub warning: Option<String>,
}

impl OpenBackup {
    /// Opens the backup that `word` means: an id, `VOLUME@SNAPSHOT`, or a volume for its newest.
    #[boxed]
    pub async fn open(target: &BackupTarget, word: &str, filter: &Filter, key: &KeyMaterial) -> Result<Self> {
        let repository = Repository::new(target)?;
        let (manifest, warning) = choose(&repository, word, filter).await?;
        if !manifest.id.series.kind.is_volume() {
            let id = &manifest.id;
            let kind = manifest.id.series.kind.name();
            return Err(Error::Invalid(format!(
                "{id} holds a {kind}; extract one file with --path, or one object with --key"
            )));
        }
        let objects = key.objects(&repository.storage, &manifest).await?;
        Ok(Self { root: objects.root(manifest.root).await?, objects, manifest, warning })
    }

    pub fn id(&self) -> String {
        self.manifest.id.to_string()
    }

    /// The name that its volume had.
    pub fn volume(&self) -> &str {
        &self.manifest.name
    }

    /// The size of the volume in bytes.
    pub fn size(&self) -> u64 {
        self.manifest.size
    }

    /// Writes it as an image, and returns the size of that. With `salvage`, what is damaged becomes zeros.
    #[boxed]
    pub async fn extract(
        &self,
        output: Output,
        format: Format,
        salvage: bool,
        on_progress: OnProgress<'_>,
    ) -> images::Result<(u64, Holes)> {
        let pieces = contents::reads(&self.objects, &self.root, 0).buffered(REQUESTS_MAX);
        write_image(pieces, self.size(), output, format, salvage, on_progress).await
    }
}

/// Writes content of `size` bytes, and returns the size of its image.
pub(crate) async fn write_image(
    pieces: impl Stream<Item = crate::Result<contents::Content>>,
    size: u64,
    output: Output,
    format: Format,
    salvage: bool,
    on_progress: OnProgress<'_>,
) -> images::Result<(u64, Holes)> {
    let holes = RefCell::new(Holes::default());
    let take = |content: crate::Result<contents::Content>| {
        let advise = |error| Error::Refused(format!("{error}; --salvage extracts the rest"));
        let content = content.map_err(Error::from)?.checked(salvage).map_err(advise)?;
        if content.runs.last().is_some_and(|(offset, data)| offset + data.len() as u64 > size) {
            return Err(Error::Refused("the backup has data beyond the end of its volume".to_owned()).into());
        }
        holes.borrow_mut().add(&content, size);
        on_progress(Progress { step: "extracting", done: content.end.min(size), total: Some(size) });
        images::Result::Ok(futures::stream::iter(content.runs).map(Ok))
    };
    let runs = pieces.map(take).try_flatten();
    let image_size = output.write_runs(size, format, Box::pin(runs)).await?;
    Ok((image_size, holes.take()))
}

#[cfg(test)]
mod tests;
