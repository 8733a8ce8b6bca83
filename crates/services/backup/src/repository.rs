//! The manifests of a target.

use crate::format::{BackupId, Manifest, Series, VERSION};
use crate::storage::{Depth, MARKER, REQUESTS_MAX, Storage};
use crate::targets::BackupTarget;
use crate::{Error, Result};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;

pub(crate) const MANIFESTS: &str = "backups/";

/// A backup as a listing finds it: its manifest, or what is wrong with that.
pub(crate) type Listed = (BackupId, Result<Manifest, String>);

/// The backups of all clusters on one target.
#[derive(Clone)]
pub(crate) struct Repository {
    pub storage: Storage,
}

impl Repository {
    /// `target` has its secret key.
    pub fn new(target: &BackupTarget) -> Result<Self> {
        Ok(Self { storage: Storage::new(target)? })
    }

    /// Marks a new target. Keys without the right to write can restore, also from a bucket that has lost its mark.
    pub async fn prepare(&self) -> Result<()> {
        let marked = match self.storage.get(MARKER.to_owned(), Manifest::SIZE_MAX).await? {
            Some(_) => Ok(()),
            None => self.storage.put(MARKER.to_owned(), format!("{{\"version\":{VERSION}}}\n").into_bytes()).await,
        };
        match self.storage.list(MANIFESTS.to_owned(), Depth::Children).await {
            Ok(clusters) if !clusters.is_empty() => Ok(()),
            listed => marked.and(listed.map(drop)),
        }
    }

    /// The backups of one series or of all, oldest first.
    pub async fn ids(&self, series: Option<&Series>) -> Result<Vec<BackupId>> {
        Ok(self.ids_and_protected(series).await?.0)
    }

    /// The same, and those of them that are protected.
    pub async fn ids_and_protected(&self, series: Option<&Series>) -> Result<(Vec<BackupId>, BTreeSet<BackupId>)> {
        self.list_below(&series.map(Series::directory).unwrap_or_default()).await
    }

    /// The backups that the cluster with this id has made, oldest first.
    pub async fn ids_of_cluster(&self, cluster: &str) -> Result<Vec<BackupId>> {
        Ok(self.list_below(&format!("{cluster}/")).await?.0)
    }

    async fn list_below(&self, directory: &str) -> Result<(Vec<BackupId>, BTreeSet<BackupId>)> {
        let names = self.storage.list(format!("{MANIFESTS}{directory}"), Depth::All).await?;
        let paths = || names.iter().map(|name| format!("{directory}{name}"));
        let mut ids = Vec::from_iter(paths().filter_map(|path| BackupId::of_path(&path)));
        ids.sort();
        Ok((ids, paths().filter_map(|path| BackupId::of_protection_path(&path)).collect()))
    }

    pub async fn set_protected(&self, id: &BackupId, is_protected: bool) -> Result<()> {
        let key = format!("{MANIFESTS}{}", id.protection_path());
        if is_protected { self.storage.put(key, b"{}\n".to_vec()).await } else { self.storage.delete(key).await }
    }

    /// True also for a backup whose manifest is damaged.
    pub async fn has(&self, id: &BackupId) -> Result<bool> {
        match self.find(id).await {
            Err(Error::Damaged(_)) => Ok(true),
            found => Ok(found?.is_some()),
        }
    }

    pub async fn find(&self, id: &BackupId) -> Result<Option<Manifest>> {
        let key = format!("{MANIFESTS}{}", id.path());
        let Some(bytes) = self.storage.get(key.clone(), Manifest::SIZE_MAX).await? else { return Ok(None) };
        match Manifest::decode(&bytes) {
            Ok(manifest) if manifest.id == *id => Ok(Some(manifest)),
            Ok(_) => Err(Error::Damaged(format!("object {key} is the manifest of another backup"))),
            Err(why) => Err(Error::Damaged(format!("object {key} {why}"))),
        }
    }

    pub async fn manifest(&self, id: &BackupId) -> Result<Manifest> {
        self.find(id).await?.ok_or_else(|| cairn_admin::Error::NotFound(format!("backup {id} was deleted")).into())
    }

    /// The manifests of these backups, in their order, without those that were deleted meanwhile.
    pub async fn read(&self, ids: Vec<BackupId>) -> Result<Vec<Listed>> {
        let read = async |id: BackupId| match self.find(&id).await {
            Err(Error::Damaged(why)) => Ok(Some((id, Err(why)))),
            found => Ok::<_, Error>(found?.map(|manifest| (id, Ok(manifest)))),
        };
        let all: Vec<_> = futures::stream::iter(ids).map(&read).buffered(REQUESTS_MAX).try_collect().await?;
        Ok(all.into_iter().flatten().collect())
    }

    pub async fn publish(&self, manifest: &Manifest) -> Result<()> {
        self.storage.put(format!("{MANIFESTS}{}", manifest.id.path()), manifest.encode()).await
    }

    pub async fn retract(&self, id: &BackupId) -> Result<()> {
        self.storage.delete(format!("{MANIFESTS}{}", id.path())).await
    }
}
