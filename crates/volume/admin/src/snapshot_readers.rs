//! Tells retention which snapshots are being read. Format: `docs/formats/services.md`.

use crate::attachments::claims::is_void;
use crate::locks::Mark;
use crate::{Local, Result, backup_jobs, keys, table};
use cairn_env_real::runtime;
use cairn_macros::boxed;
use cairn_records::claims::{self, Claim};
use cairn_records::exports::{self, Export};
use cairn_records::snapshot_readers::{MOUNTS, MountReads};
use cairn_service::{Batch, Store};
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::layers::SnapshotInfo;
use std::collections::BTreeSet;

const PREFIX: &str = "snapshot-readers/";

/// A snapshot of either kind.
#[derive(Clone, Copy, Debug)]
pub enum Snapshot {
    OfVolume(LayerId),
    /// By its id.
    OfDirectory(u64),
}

impl Snapshot {
    fn prefix(self) -> String {
        match self {
            Self::OfVolume(layer) => format!("{PREFIX}layer-{}/", layer.0),
            Self::OfDirectory(id) => format!("{PREFIX}directory-{id}/"),
        }
    }
}

/// Keeps snapshots from their policies until it is ended or dropped, or its session ends.
#[must_use]
pub struct Reader {
    store: Store,
    keys: Vec<String>,
}

impl Reader {
    /// It cannot fail, because data must remain readable while the metadata takes no writes.
    #[boxed]
    pub async fn begin(local: &Local, snapshots: &[Snapshot]) -> Self {
        let mut reader = Self { store: keys::store(local), keys: Vec::new() };
        let id = cairn_records::new_id();
        reader.keys.extend(snapshots.iter().map(|snapshot| snapshot.prefix() + &id));
        let batch = reader.keys.iter().fold(Batch::new(), |batch, key| batch.put_ephemeral(key, &Mark {}));
        if let Err(error) = reader.store.commit(batch).await {
            tracing::warn!("a policy may delete the snapshot while it is read: {error}");
            reader.keys.retain(|_| error.is_unavailable());
        }
        reader
    }

    #[boxed]
    pub async fn end(mut self) {
        release(self.store.clone(), std::mem::take(&mut self.keys)).await;
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if !self.keys.is_empty() {
            runtime::spawn(release(self.store.clone(), std::mem::take(&mut self.keys)));
        }
    }
}

async fn release(store: Store, keys: Vec<String>) {
    if !keys.is_empty()
        && let Err(error) = store.commit(keys.into_iter().fold(Batch::new(), Batch::delete)).await
    {
        tracing::warn!("a snapshot is kept from its policy until this process ends: {error}");
    }
}

async fn has_reader(local: &Local, snapshot: Snapshot) -> Result<bool> {
    Ok(!table::all(&local.cluster, &snapshot.prefix()).await?.is_empty())
}

/// True while the snapshot of a directory has a [`Reader`], or a mount reads its files.
#[boxed]
pub async fn is_directory_read(local: &Local, id: u64) -> Result<bool> {
    let mounts = table::list::<MountReads>(&local.cluster, MOUNTS).await?;
    Ok(mounts.iter().any(|(_, reads)| reads.snapshots.contains(&id))
        || has_reader(local, Snapshot::OfDirectory(id)).await?)
}

/// Deletes expired snapshots of one volume, and returns those that it has deleted. Those that are being read stay
/// until a later call.
#[boxed]
pub async fn delete_unread<'a>(local: &Local, expired: Vec<&'a SnapshotInfo>) -> Result<Vec<&'a SnapshotInfo>> {
    let Some(first) = expired.first() else { return Ok(expired) };
    let users = Users::read(local, first.volume).await?;
    let mut deleted = Vec::new();
    for snapshot in expired {
        if users.contains(snapshot) || has_reader(local, Snapshot::OfVolume(snapshot.layer)).await? {
            continue;
        }
        match local.cluster.delete_snapshot(snapshot.layer).await {
            Err(error) if error.is_not_found() => {}
            outcome => outcome.map(|()| deleted.push(snapshot))?,
        }
    }
    Ok(deleted)
}

/// The snapshots of one volume that are attached, served to a guest, exported to a peer, or wait for their backup.
struct Users {
    layers: BTreeSet<u64>,
    global_ids: BTreeSet<String>,
}

impl Users {
    async fn read(local: &Local, volume: VolumeId) -> Result<Self> {
        let mut layers = BTreeSet::new();
        for (_, claim) in table::list::<Claim>(&local.cluster, &claims::prefix(volume)).await? {
            if claim.snapshot.is_some() && !is_void(&local.cluster, &claim).await? {
                layers.extend(claim.snapshot);
            }
        }
        let exports = table::list::<Export>(&local.cluster, exports::PREFIX).await?;
        let jobs = backup_jobs::queued(&keys::store(local)).await?;
        layers.extend(exports.iter().filter_map(|(_, export)| export.layer));
        let global_ids = jobs.iter().filter_map(|job| job.value.snapshot()).map(str::to_owned).collect();
        Ok(Self { layers, global_ids })
    }

    fn contains(&self, snapshot: &SnapshotInfo) -> bool {
        self.layers.contains(&snapshot.layer.0) || self.global_ids.contains(&snapshot.label.id.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_record_of_a_mount_is_read() {
        let reads: MountReads = serde_json::from_str(r#"{"snapshots":[7,9]}"#).unwrap();
        assert_eq!(reads.snapshots, [7, 9].into());
    }
}
