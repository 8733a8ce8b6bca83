//! Counts of the chunks of a volume, by state and by chunk server.

use super::VolumeHealth;
use cairn_types::CsId;
use cairn_wire::mds::stripes::ShardEntry;
use cairn_wire::mds::{ChunkEntry, ReplicaRole};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// What one chunk server has of a volume and its snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct DiskShare {
    /// Number of complete replicas of chunks.
    pub replicas: u64,
    /// Number of replicas that are being rebuilt there.
    pub rebuilding: u64,
    /// Number of shards of erasure-coded data.
    pub shards: u64,
}

/// The chunks and stripe groups of a volume, or of one of its layers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// The worst state among them.
    pub health: VolumeHealth,
    pub total: u64,
    /// The number of those that are not healthy.
    pub unhealthy: u64,
    /// True when some were not examined.
    pub is_partial: bool,
    /// The chunk servers that hold them.
    pub disks: BTreeMap<CsId, DiskShare>,
}

impl Census {
    /// Counts a chunk that should have `wanted` replicas. `serving` are the chunk servers that answer.
    pub(super) fn add_chunk(&mut self, entry: &ChunkEntry, wanted: usize, serving: &BTreeSet<CsId>) {
        let mut reachable = 0;
        for replica in &entry.replicas {
            let share = self.disks.entry(replica.cs).or_default();
            match replica.role {
                ReplicaRole::Rebuilding => share.rebuilding += 1,
                ReplicaRole::Current => {
                    share.replicas += 1;
                    reachable += usize::from(serving.contains(&replica.cs));
                }
            }
        }
        self.count(match reachable {
            0 => VolumeHealth::Offline,
            _ if reachable < usize::from(entry.minimum) => VolumeHealth::Blocked,
            _ if reachable < wanted => VolumeHealth::Degraded,
            _ => VolumeHealth::Healthy,
        });
    }

    /// Counts a stripe group that any `needed` of its shards decode.
    pub(super) fn add_group(&mut self, shards: &[Option<ShardEntry>], needed: usize) {
        for replica in shards.iter().flatten().flat_map(|shard| &shard.chunk.replicas) {
            self.disks.entry(replica.cs).or_default().shards += 1;
        }
        self.count(match shards.iter().flatten().filter(|shard| shard.is_reachable).count() {
            reachable if reachable < needed => VolumeHealth::Offline,
            reachable if reachable < shards.len() => VolumeHealth::Degraded,
            _ => VolumeHealth::Healthy,
        });
    }

    /// Records that some chunks are left out. A fault among the others still counts.
    pub(super) fn mark_partial(&mut self) {
        self.is_partial = true;
        self.health = self.health.max(VolumeHealth::Unknown);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.health = self.health.max(other.health);
        self.total += other.total;
        self.unhealthy += other.unhealthy;
        self.is_partial |= other.is_partial;
        for (cs, more) in &other.disks {
            let share = self.disks.entry(*cs).or_default();
            share.replicas += more.replicas;
            share.rebuilding += more.rebuilding;
            share.shards += more.shards;
        }
    }

    fn count(&mut self, health: VolumeHealth) {
        self.total += 1;
        self.unhealthy += u64::from(health != VolumeHealth::Healthy);
        self.health = self.health.max(health);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use VolumeHealth::{Blocked, Degraded, Healthy, Offline, Unknown};
    use cairn_types::{ChunkId, ChunkVersion, Epoch, LayerId, VolumeId};
    use cairn_wire::mds::Replica;

    /// Server 3 is being rebuilt, and servers from 7 on are down.
    fn chunk(servers: &[u32]) -> ChunkEntry {
        let version = ChunkVersion::default();
        let role = |cs| if cs == 3 { ReplicaRole::Rebuilding } else { ReplicaRole::Current };
        let replicas = servers.iter().map(|cs| Replica { cs: CsId(*cs), role: role(*cs), since: version }).collect();
        ChunkEntry { index: 0, chunk: ChunkId(1), layer: LayerId(0), version, minimum: 2, replicas, disks: Vec::new() }
    }

    fn of_chunk(servers: &[u32]) -> Census {
        let mut census = Census::default();
        census.add_chunk(&chunk(servers), 3, &[1, 2, 3, 4].map(CsId).into());
        census
    }

    #[test]
    fn a_volume_is_as_healthy_as_its_worst_chunk() {
        let cases: [&[u32]; 6] = [&[1, 2, 4], &[1, 2], &[1, 2, 7], &[1, 2, 3], &[1, 3, 7], &[3, 7, 8]];
        assert_eq!(cases.map(|case| of_chunk(case).health), [Healthy, Degraded, Degraded, Degraded, Blocked, Offline]);
        let mut all = Census::default();
        cases.iter().rev().for_each(|case| all.merge(&of_chunk(case)));
        assert_eq!((all.health, all.total, all.unhealthy), (Offline, 6, 5));
        assert_eq!(all.disks[&CsId(3)], DiskShare { rebuilding: 3, ..DiskShare::default() });
    }

    #[test]
    fn a_partial_census_is_never_healthy_and_keeps_its_faults() {
        for (servers, expected) in [([1, 2, 4], Unknown), ([1, 2, 7], Degraded)] {
            let mut census = of_chunk(&servers);
            census.mark_partial();
            assert_eq!(census.health, expected);
        }
    }

    #[test]
    fn a_stripe_group_counts_by_its_reachable_shards() {
        let shard = |cs: u32| {
            (cs > 0).then(|| ShardEntry {
                volume: VolumeId(1),
                epoch: Epoch(1),
                chunk: chunk(&[cs]),
                is_reachable: cs < 7,
            })
        };
        for (servers, expected) in
            [([1, 2, 4], Healthy), ([1, 2, 7], Degraded), ([1, 2, 0], Degraded), ([1, 0, 7], Offline)]
        {
            let mut census = Census::default();
            census.add_group(&servers.map(shard), 2);
            assert_eq!((census.health, census.disks[&CsId(1)].shards), (expected, 1));
        }
    }
}
