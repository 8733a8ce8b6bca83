//! The health of the cluster and of its block volumes, and the chunk servers that hold them.
//!
//! The metadata servers count chunks by state only for the whole cluster. While those counts show no fault, every
//! volume is healthy and nothing is read. Otherwise a [`Survey`] reads the chunk maps of the volumes in question.

mod census;
mod survey;
mod verdict;

pub use census::{Census, DiskShare};
pub use survey::Survey;
pub use verdict::{NextStep, Verdict, VolumeAtRisk};

use crate::volumes::{self, Volume};
use crate::{Local, Result, arrivals, cluster};
use cairn_macros::boxed;
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::ClusterStat;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The state of the worst chunk of a volume and its snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeHealth {
    /// All replicas and shards are reachable.
    #[default]
    Healthy,
    /// Not all chunks could be examined in time.
    Unknown,
    /// A part is still at its source, and is read from there. See `cairn arrival list`.
    Arriving,
    /// Some replicas or shards are missing or unreachable, or share a failure domain. I/O continues.
    Degraded,
    /// Some chunks have fewer reachable replicas than the minimum. Their writes wait.
    Blocked,
    /// A part is still at a source that fails or was given up. Its reads wait or fail. See `cairn arrival list`.
    Stranded,
    /// Some data is unreachable. Its reads and writes wait.
    Offline,
    /// It has lost data, or a snapshot that it reads has. See `cairn damage list`.
    Damaged,
}

impl VolumeHealth {
    /// Its name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Unknown => "unknown",
            Self::Arriving => "arriving",
            Self::Degraded => "degraded",
            Self::Blocked => "blocked",
            Self::Stranded => "stranded",
            Self::Offline => "offline",
            Self::Damaged => "damaged",
        }
    }
}

/// True when no chunk of the cluster lacks a replica.
pub fn is_flawless(stat: &ClusterStat) -> bool {
    let chunks = &stat.chunks;
    stat.health == cairn_wire::mds::ClusterHealth::Healthy
        && !stat.counting
        && chunks.standby + chunks.degraded + chunks.urgent + chunks.blocked + chunks.offline == 0
}

/// True for a volume that has no chunks and reads none of another volume.
pub fn is_empty(volume: &Volume) -> bool {
    volume.chunks == 0 && volume.parent.is_none()
}

/// The name and the health of each volume outside the trash, for a [`Verdict`]. It is empty while all are healthy.
#[boxed]
pub async fn of_all(local: &Local, stat: &ClusterStat, limit: Duration) -> Result<Vec<(String, VolumeHealth)>> {
    if is_flawless(stat) {
        return Ok(Vec::new());
    }
    let mut infos = volumes::infos(&local.cluster).await?;
    infos.retain(|info| !crate::trash::contains(info));
    let found = survey(local, stat, infos.iter().map(|info| info.volume).collect(), limit).await;
    let health_of = |volume: VolumeId| found.get(&volume.0).copied().unwrap_or(VolumeHealth::Unknown);
    Ok(infos.into_iter().map(|info| (info.name, health_of(info.volume))).collect())
}

/// The health of those of `ids` that are examined within `limit`.
async fn survey(local: &Local, stat: &ClusterStat, ids: Vec<VolumeId>, limit: Duration) -> BTreeMap<u64, VolumeHealth> {
    let mut found = BTreeMap::new();
    let report = |volume: VolumeId, health| found.extend([(volume.0, health)]);
    local.cluster.within(limit, Survey::new(local, stat).report_health(ids, report)).await;
    found
}

/// Sets the health of each volume. It is unknown for those that are not examined within `limit`.
#[boxed]
pub async fn fill(local: &Local, volumes: &mut [Volume], limit: Duration) -> Result<()> {
    let stat = cluster::stat(&local.client).await?;
    let is_suspect = |volume: &Volume| !is_flawless(&stat) && !is_empty(volume);
    let suspects = volumes.iter().filter(|volume| is_suspect(volume)).map(|volume| VolumeId(volume.id)).collect();
    let found = survey(local, &stat, suspects, limit).await;
    for volume in &mut *volumes {
        let default = if is_suspect(volume) { VolumeHealth::Unknown } else { VolumeHealth::Healthy };
        volume.health = Some(found.get(&volume.id).copied().unwrap_or(default));
    }
    let ids = Vec::from_iter(volumes.iter().map(|volume| VolumeId(volume.id)));
    worsen(volumes, &arrivals::health(local, &ids).await?);
    Ok(())
}

/// Gives each volume the health in `other`, if that is worse than its own.
pub fn worsen(volumes: &mut [Volume], other: &BTreeMap<VolumeId, VolumeHealth>) {
    for volume in volumes {
        volume.health = volume.health.max(other.get(&VolumeId(volume.id)).copied());
    }
}
