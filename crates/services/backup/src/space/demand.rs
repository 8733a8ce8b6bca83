//! How much a restore writes. A backup keeps holes, but nothing that clones had shared.

use crate::archive::catalogue::Catalogue;
use crate::archive::files::{self, Files, Tree};
use crate::archive::reading::{Batches, Item, Reading};
use crate::archive::versions::{Selection, Versions};
use crate::format::{Content, Manifest, Node, VolumeSettings};
use crate::objects::Objects;
use crate::storage::REQUESTS_MAX;
use crate::tasks::archive::{buckets, restore_bucket, restore_directory};
use crate::tasks::{Task, restore};
use crate::{Error, Result};
use cairn_admin::Local;
use cairn_admin::backup_jobs::BackupJob;
use cairn_admin::directory_snapshots::names_within;
use cairn_admin::protection::Protection;
use cairn_types::{FailureDomain, InodeId};
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The field among the arguments of any restore.
const FIELD: &str = "demand";

/// Where some data goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Spread {
    pub domain: FailureDomain,
    pub tier: Option<u8>,
    /// The number of replicas or shards.
    pub copies: usize,
}

/// The bytes of one replica or shard, for each placement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Demand(pub(super) Vec<(Spread, u64)>);

impl Demand {
    /// None until it is measured.
    pub fn of_job(job: &BackupJob) -> Option<Self> {
        Self::deserialize(job.task.as_object()?.values().next()?.get(FIELD)?).ok()
    }

    pub fn attach(&self, job: &mut BackupJob) {
        if let Some(arguments) = job.task.as_object_mut().and_then(|task| task.values_mut().next()) {
            arguments[FIELD] = serde_json::to_value(self).expect("a demand is JSON");
        }
    }

    pub(super) fn add(&mut self, spread: Spread, size: u64) {
        match self.0.iter_mut().find(|(other, _)| *other == spread) {
            Some((_, sum)) => *sum = sum.saturating_add(size),
            None => self.0.push((spread, size)),
        }
    }

    pub(super) fn add_data(&mut self, protection: Protection, tier: Option<u8>, size: u64) {
        let (copies, size) = match protection.encoding {
            Some(encoding) => (encoding.shards(), size.div_ceil(encoding.data.into())),
            None => (protection.redundancy.replicas().into(), size),
        };
        self.add(Spread { domain: protection.domain, tier, copies }, size);
    }

    /// Bytes on the chunk servers.
    pub(super) fn raw_size(&self) -> u64 {
        self.0.iter().map(|(spread, size)| size.saturating_mul(spread.copies as u64)).fold(0, u64::saturating_add)
    }

    /// That of so much data with these settings, and otherwise those of the root directory.
    pub async fn uniform(local: &Local, settings: &VolumeSettings, size: u64) -> Result<Self> {
        let root = Protection::of_inode(&local.client, InodeId::ROOT).await?;
        let mut demand = Self::default();
        demand.add_data(root.with(&restore::placement(settings)?), settings.tier, size);
        Ok(demand)
    }

    /// None if that takes the catalogue, and there are no `objects` to read it from.
    pub async fn measure(
        local: &Local,
        task: &Task,
        backup: &Manifest,
        objects: Option<&Objects>,
    ) -> Result<Option<Self>> {
        let objects_size = match (task, objects) {
            (Task::Restore(task), _) => return Self::uniform(local, &task.settings, backup.data_size).await.map(Some),
            (Task::RestoreInto(task), _) => {
                let mut demand = Self::default();
                demand.add_data(
                    Protection::of_inode(&local.client, InodeId(task.volume)).await?,
                    None,
                    backup.data_size,
                );
                return Ok(Some(demand));
            }
            (Task::RestoreDirectory(task), Some(objects)) => {
                let root = Protection::of_inode(&local.client, InodeId::ROOT).await?;
                return Box::pin(Self::of_files(task, backup, objects, root)).await.map(Some);
            }
            (Task::RestoreBucket(task), _) if task.selection == Selection::default() && !adds_to_bucket(task) => {
                backup.size
            }
            (Task::RestoreBucket(task), Some(objects)) => {
                let selected = Box::pin(selected_size(task, backup, objects)).await?;
                selected.saturating_sub(spared_size_max(local, task).await?)
            }
            _ => return Ok(None),
        };
        let mut demand = Self::default();
        demand.add_data(buckets(local).protection(local).await?, None, objects_size);
        Ok(Some(demand))
    }

    async fn of_files(
        task: &restore_directory::Restore,
        backup: &Manifest,
        objects: &Objects,
        root: Protection,
    ) -> Result<Self> {
        let overrides = restore::placement(&task.overrides)?;
        let catalogue = Catalogue::new(objects, Some(backup.root));
        let reading = Reading::survey(objects, task.salvage);
        let top = files::find(&catalogue, &names_within(&task.within)?).await?;
        let tree = Tree::read_without(&reading, &catalogue, &top, &backup.name, &task.nesting.omitted).await?;
        let mut files = Files::new(&tree);
        let mut linked = BTreeSet::new();
        let mut demand = Self::default();
        while let Some(items) = files.next(&reading).await? {
            let sizes = stream::iter(&items).map(|item| data_size(objects, item));
            let sizes: Vec<u64> = sizes.buffered(REQUESTS_MAX).try_collect().await?;
            for (item, size) in items.into_iter().zip(sizes).filter(|(_, size)| *size > 0) {
                let Some(node) = Node::decode(&item.value.bytes) else { continue };
                // Its other names may come in another batch.
                if node.nlink as usize > item.names.len() && !linked.insert(item.key) {
                    continue;
                }
                let former = node.storage.map_or(root, |storage| Protection {
                    redundancy: storage.redundancy,
                    encoding: storage.encoding,
                    domain: storage.domain,
                });
                let tier = overrides.tier.or(node.storage.map(|storage| storage.tier));
                demand.add_data(former.with(&overrides), tier, size);
            }
        }
        Ok(demand)
    }
}

fn adds_to_bucket(task: &restore_bucket::Restore) -> bool {
    matches!(task.place, restore_bucket::Place::Existing { .. })
}

/// The bytes that may exist already, and are then not written.
async fn spared_size_max(local: &Local, task: &restore_bucket::Restore) -> Result<u64> {
    match task.place {
        restore_bucket::Place::Existing { id } if !task.overwrite => {
            Ok(buckets(local).usage().await?.get(&id).map_or(0, |usage| usage.bytes))
        }
        _ => Ok(0),
    }
}

/// The size of a file without its holes.
async fn data_size(objects: &Objects, item: &Item) -> Result<u64> {
    let Content::Indexed { root, .. } = item.value.content else { return Ok(item.value.content.size()) };
    match objects.root(root).await {
        Err(Error::Damaged(_)) => Ok(0),
        root => Ok(root?.data_size()),
    }
}

async fn selected_size(task: &restore_bucket::Restore, backup: &Manifest, objects: &Objects) -> Result<u64> {
    let catalogue = Catalogue::new(objects, Some(backup.root));
    let reading = Reading::survey(objects, task.salvage);
    let mut versions = Versions::new(&catalogue, &task.selection, adds_to_bucket(task));
    let mut size = 0;
    while let Some(items) = versions.next(&reading).await? {
        size = items.iter().map(|item| item.value.content.size()).fold(size, u64::saturating_add);
    }
    Ok(size)
}
