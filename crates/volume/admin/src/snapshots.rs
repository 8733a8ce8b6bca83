//! Snapshots of block volumes.

use crate::access::Scope;
use crate::snapshot_protection::{self, Protected};
use crate::{Error, Result, volumes};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_records::mirrors::{Keys, Pair};
use cairn_service::table;
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::layers::{LayerInfo, LayerState, SnapshotInfo};
use serde::Serialize;
use utoipa::ToSchema;

/// A snapshot.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Snapshot {
    /// Its id within the cluster.
    pub id: u64,
    /// Identifies its content across clusters.
    pub global_id: String,
    /// Name of its volume.
    pub volume: String,
    /// Id of its volume.
    pub volume_id: u64,
    /// Its name, unique within its volume.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// Its creation time in nanoseconds since 1970.
    pub created_ns: u64,
    /// Id of the snapshot that it descends from.
    pub parent_id: Option<u64>,
    /// `ready`, or `creating` while its last writes are flushed.
    pub state: &'static str,
    /// Whether it is protected from deletion.
    #[schema(required = false)]
    pub protected: bool,
    /// Whether the file systems of its guest were frozen while it was taken.
    #[schema(required = false)]
    pub guest_frozen: bool,
}

/// For a new snapshot. [`Protected::describe`] also knows whether it is protected.
impl From<&SnapshotInfo> for Snapshot {
    fn from(snapshot: &SnapshotInfo) -> Self {
        Self {
            id: snapshot.layer.0,
            global_id: snapshot.label.id.to_string(),
            volume: snapshot.volume_name.clone(),
            volume_id: snapshot.volume.0,
            name: snapshot.label.name.clone(),
            size: snapshot.size,
            created_ns: snapshot.label.created_ns,
            parent_id: snapshot.parent.map(|parent| parent.0),
            state: if snapshot.frozen { "ready" } else { "creating" },
            protected: false,
            guest_frozen: false,
        }
    }
}

/// The snapshot `name` of a volume within `scope`.
#[boxed]
pub async fn find(cluster: &Cluster, scope: &Scope, volume: &str, name: &str) -> Result<SnapshotInfo> {
    Ok(cluster.snapshot_of(volumes::find(cluster, scope, volume).await?.volume, name).await?)
}

/// Finishes a snapshot whose creation was interrupted, so that it can be read.
#[boxed]
pub async fn finish(cluster: &Cluster, snapshot: &SnapshotInfo) -> Result<()> {
    if !snapshot.frozen {
        cluster.finish_closing(snapshot.volume).await?;
    }
    Ok(())
}

/// Takes a snapshot of each volume at one instant.
#[boxed]
pub async fn create(cluster: &Cluster, scope: &Scope, volumes: &[String], name: &str) -> Result<Vec<SnapshotInfo>> {
    scope.check_snapshot_name(name)?;
    crate::plans::check_room(cluster, scope).await?;
    let mut ids = Vec::new();
    let mut names = Vec::new();
    for volume in volumes {
        let info = volumes::find(cluster, scope, volume).await?;
        if info.name == cairn_metrics::HISTORY_VOLUME {
            return Err(crate::Error::Refused("the volume of the metrics history cannot have snapshots".to_owned()));
        }
        volumes::check_not_of_s3(&info)?;
        ids.push(info.volume);
        names.push(info.name);
    }
    let has_secondaries = check_secondaries(cluster, &ids).await?;
    let created = cluster.create_snapshots(&ids, name).await?;
    // A catch-up may have begun meanwhile.
    if has_secondaries && let Err(error) = check_secondaries(cluster, &ids).await {
        for snapshot in &created {
            cluster.delete_snapshot(snapshot.layer).await?;
        }
        return Err(error);
    }
    Ok(created)
}

/// Refuses mirror secondaries that are not crash-consistent. Returns true if any of the volumes is a secondary.
async fn check_secondaries(cluster: &Cluster, volumes: &[VolumeId]) -> Result<bool> {
    let read = volumes.iter().map(|volume| table::get::<Pair>(cluster, Keys::of(*volume).pair));
    let pairs = futures::future::try_join_all(read).await?;
    let secondaries = Vec::from_iter(pairs.iter().flatten().filter(|pair| !pair.side.is_primary()));
    let why = match secondaries.iter().find(|pair| pair.is_half_copied()) {
        Some(pair) => format!("volume {} is the secondary of a mirror, and is only partly copied", pair.name),
        None if secondaries.iter().filter(|pair| pair.has_common_point).count() > 1
            || (secondaries.len() > 1 && secondaries.iter().any(|pair| pair.is_apart)) =>
        {
            "these volumes are secondaries of mirrors, and one disk of their machine is behind".to_owned()
        }
        None => return Ok(!secondaries.is_empty()),
    };
    Err(Error::Refused(format!("{why}; try again when `cairn replication list` shows in-sync, or use the primary")))
}

/// Renames a snapshot. The new name may be written as `VOLUME@NAME`.
#[boxed]
pub async fn rename(cluster: &Cluster, snapshot: &SnapshotInfo, name: &str) -> Result<SnapshotInfo> {
    let name = name.strip_prefix(&format!("{}@", snapshot.volume_name)).unwrap_or(name);
    if Protected::read(cluster, Some(snapshot.volume)).await?.contains(snapshot) {
        snapshot_protection::check_name(name)?;
    }
    cluster.rename_snapshot(snapshot.layer, name).await?;
    Ok(cluster.snapshot_of(snapshot.volume, name).await?)
}

/// Snapshots of all volumes by volume id and name, from after a position, and whether they are the last.
#[boxed]
pub async fn page(
    cluster: &Cluster,
    after: Option<(VolumeId, String)>,
    limit: u32,
) -> Result<(Vec<SnapshotInfo>, bool)> {
    let page = cluster.ask(ask::layers::SnapshotList { volume: None, after, limit }).await?;
    Ok((page.items, page.is_last))
}

/// The volumes that were cloned from a snapshot, or from a deleted snapshot that followed it.
#[boxed]
pub async fn clones(cluster: &Cluster, snapshot: &SnapshotInfo) -> Result<Vec<VolumeId>> {
    let mut clones = Vec::new();
    let mut pending = vec![snapshot.layer];
    while let Some(layer) = pending.pop() {
        for child in children(cluster, layer).await? {
            if child.volume != snapshot.volume {
                clones.push(child.volume);
            } else if child.snapshot.is_none() && child.state == LayerState::Frozen {
                pending.push(child.layer);
            }
        }
    }
    clones.sort();
    clones.dedup();
    Ok(clones)
}

async fn children(cluster: &Cluster, layer: LayerId) -> Result<Vec<LayerInfo>> {
    let mut all: Vec<LayerInfo> = Vec::new();
    loop {
        let after = all.last().map_or(LayerId(0), |last| last.layer);
        match cluster.ask(ask::layers::Children { layer, after }).await {
            Ok(page) if page.is_empty() => return Ok(all),
            Ok(page) => all.extend(page),
            // A merge has just removed the layer.
            Err(error) if error.is_not_found() => return Ok(all),
            Err(error) => return Err(error.into()),
        }
    }
}
