//! What holds the space of a cluster.
//!
//! The metadata servers only count chunks, which are thinly provisioned. So the chunk servers are asked about each
//! volume, the largest first, until the time limit. The remaining space is attributed to files.

use crate::placement::{Layout, Placement};
use crate::{Local, Result, cluster, trash, volumes};
use cairn_layers::admin::Held;
use cairn_macros::boxed;
use cairn_types::{Duration, InodeId, VolumeId, format_size};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::layers::LayerInfo;
use futures::StreamExt;
use serde::Serialize;
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// The time limit of the count in a status report.
pub const BRIEF: Duration = Duration::from_secs(1);
/// The time limit of a count that the user has asked for.
pub const THOROUGH: Duration = Duration::from_secs(20);
const VOLUMES_IN_FLIGHT_MAX: usize = 8;
const LARGEST_MAX: usize = 20;

/// A kind of data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SpaceKind {
    /// What block volumes read now.
    Volumes,
    /// What only their snapshots read, and deleted snapshots that are not merged yet.
    Snapshots,
    /// Volumes and Kubernetes claims in the trash, with their snapshots.
    Trash,
    /// Files with the snapshots of their directories, and the overhead of the chunk servers.
    Files,
    /// The S3 store.
    Buckets,
}

impl SpaceKind {
    /// Its name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Volumes => "volumes",
            Self::Snapshots => "snapshots",
            Self::Trash => "trash",
            Self::Files => "files",
            Self::Buckets => "buckets",
        }
    }
}

/// Space that is held by one kind of data, or by one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SpaceHolder {
    /// The kind of data.
    pub kind: SpaceKind,
    /// The volume; null for the sum of a kind.
    pub volume: Option<String>,
    /// Bytes on the chunk servers, with replicas and parity.
    pub raw_bytes: u64,
}

/// The data that is compressed, without replicas and parity.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct Compressed {
    /// Bytes as they were written.
    pub before_bytes: u64,
    /// Bytes as they are stored.
    pub after_bytes: u64,
}

impl std::fmt::Display for Compressed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ratio = self.before_bytes as f64 / self.after_bytes as f64;
        write!(f, "{} to {} ({ratio:.2} times)", format_size(self.before_bytes), format_size(self.after_bytes))
    }
}

/// The compressed data of a volume and its snapshots, or of the cluster; none if there is none.
#[boxed]
pub async fn compressed(cluster: &cairn_export::Cluster, volume: Option<VolumeId>) -> Result<Option<Compressed>> {
    let bytes = cluster.compressed(volume).await?;
    Ok((bytes.after > 0).then_some(Compressed { before_bytes: bytes.before, after_bytes: bytes.after }))
}

/// What holds the space of the cluster.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct SpaceReport {
    /// Bytes that all chunk servers can store.
    pub capacity_bytes: u64,
    /// Bytes that they store.
    pub used_bytes: u64,
    /// The sum of each kind of data.
    pub kinds: Vec<SpaceHolder>,
    /// The 20 largest volumes, snapshots of a volume, and volumes in the trash.
    pub largest: Vec<SpaceHolder>,
    /// True when some volumes could not be counted in time, and their figures come from their numbers of chunks.
    pub is_estimate: bool,
    /// Set when the cluster lacks the space to repair the loss of a failure domain.
    pub repair_warning: Option<String>,
    /// What compression has made of volumes, files and objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub compressed: Option<Compressed>,
}

impl SpaceReport {
    /// The kinds that hold any space, the largest first, as in `volumes 1.2 TiB, snapshots 300 GiB`.
    pub fn summary(&self) -> String {
        let mut kinds: Vec<&SpaceHolder> = self.kinds.iter().filter(|holder| holder.raw_bytes > 0).collect();
        kinds.sort_by_key(|holder| Reverse(holder.raw_bytes));
        let parts: Vec<String> =
            kinds.iter().map(|holder| format!("{} {}", holder.kind.name(), format_size(holder.raw_bytes))).collect();
        parts.join(", ") + if self.is_estimate { " (estimated)" } else { "" }
    }

    /// Moves the space of deleted directories from the files to the trash.
    fn count_as_trash(&mut self, raw_bytes: u64) {
        let of_files = self.kinds.iter().find(|holder| holder.kind == SpaceKind::Files).map_or(0, |it| it.raw_bytes);
        for holder in &mut self.kinds {
            match holder.kind {
                SpaceKind::Files => holder.raw_bytes -= raw_bytes.min(of_files),
                SpaceKind::Trash => holder.raw_bytes += raw_bytes.min(of_files),
                _ => {}
            }
        }
    }

    /// Says how much the trash holds and how to empty it, unless it holds nothing.
    pub fn trash_advice(&self) -> Option<String> {
        let trash = self.kinds.iter().find(|holder| holder.kind == SpaceKind::Trash && holder.raw_bytes > 0)?;
        Some(format!("The trash holds {}; `cairn volume purge --all` empties it", format_size(trash.raw_bytes)))
    }
}

/// Why the cluster could not repair the loss of one failure domain, if so.
pub async fn repair_warning(client: &cairn_client::LocalClient) -> Result<Option<String>> {
    let (layout, root) = futures::try_join!(Layout::fetch(client), Placement::of_inode(client, InodeId::ROOT))?;
    Ok(layout.lacks_rebuild_space(root))
}

/// Counts for at most `limit`.
#[boxed]
pub async fn report(local: &Local, limit: Duration) -> Result<SpaceReport> {
    let stat = cluster::stat(&local.client).await?;
    let mut all = local.cluster.volumes().await?;
    all.sort_by_key(|info| Reverse(info.chunks.saturating_mul(info.chunk_size)));
    let existing = all.iter().map(|info| info.volume).collect::<BTreeSet<_>>();
    let claimed = RefCell::new(BTreeSet::new());
    // The layers of a deleted origin count for one of its clones.
    let claims = |layer: &LayerInfo| !existing.contains(&layer.volume) && claimed.borrow_mut().insert(layer.data);
    let counted = RefCell::new(BTreeMap::new());
    let count = futures::stream::iter(&all).for_each_concurrent(VOLUMES_IN_FLIGHT_MAX, async |info| {
        let held = local.cluster.held(info, claims).await;
        counted.borrow_mut().extend(held.ok().map(|held| (info.volume, held)));
    });
    local.cluster.within(limit, count).await;
    let mut report = sum_up(&all, counted.take(), stat.used);
    let deleted = local.cluster.within(limit, trash::list_claims(local)).await.and_then(Result::ok);
    report.is_estimate |= deleted.is_none();
    report.count_as_trash(deleted.iter().flatten().map(|claim| claim.raw_bytes).sum());
    report.compressed = compressed(&local.cluster, None).await?;
    Ok(SpaceReport { capacity_bytes: stat.capacity, repair_warning: repair_warning(&local.client).await?, ..report })
}

fn sum_up(all: &[VolumeInfo], counted: BTreeMap<VolumeId, Held>, used: u64) -> SpaceReport {
    let at_most = |info: &VolumeInfo| {
        u128::from(info.chunks) * u128::from(info.chunk_size) * u128::from(info.redundancy.replicas())
    };
    let rest = used.saturating_sub(counted.values().map(|held| held.current + held.past).sum());
    let uncounted: u128 = all.iter().filter(|info| !counted.contains_key(&info.volume)).map(at_most).sum();
    let estimate = |info| Held {
        current: (at_most(info) * uncounted.min(rest.into()) / uncounted.max(1)) as u64,
        ..Held::default()
    };
    let mut largest = Vec::new();
    for info in all {
        let Held { current, past, .. } = counted.get(&info.volume).copied().unwrap_or_else(|| estimate(info));
        let holder = |kind, raw_bytes| SpaceHolder { kind, volume: Some(info.name.clone()), raw_bytes };
        if volumes::is_of_s3(&info.name) {
            largest.push(holder(SpaceKind::Buckets, current + past));
        } else if trash::contains(info) {
            largest.push(holder(SpaceKind::Trash, current + past));
        } else {
            largest.extend([holder(SpaceKind::Volumes, current), holder(SpaceKind::Snapshots, past)]);
        }
    }
    let in_volumes: u64 = largest.iter().map(|holder| holder.raw_bytes).sum();
    let sum = |kind| match kind {
        SpaceKind::Files => used.saturating_sub(in_volumes),
        _ => largest.iter().filter(|holder| holder.kind == kind).map(|holder| holder.raw_bytes).sum(),
    };
    let kinds = [SpaceKind::Volumes, SpaceKind::Snapshots, SpaceKind::Trash, SpaceKind::Files, SpaceKind::Buckets];
    let kinds = kinds.map(|kind| SpaceHolder { kind, volume: None, raw_bytes: sum(kind) }).into();
    largest.retain(|holder| holder.raw_bytes > 0 && holder.kind != SpaceKind::Buckets);
    largest.sort_by_key(|holder| Reverse(holder.raw_bytes));
    largest.truncate(LARGEST_MAX);
    SpaceReport {
        capacity_bytes: 0,
        used_bytes: used,
        kinds,
        largest,
        is_estimate: uncounted > 0,
        repair_warning: None,
        compressed: None,
    }
}
