//! The space that a volume uses, and the sums by tag for billing.

use crate::Result;
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::catalog::VolumeDetails;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The sums over the volumes that have one value of a tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct TagUsage {
    /// The value of the tag; null for the volumes without the tag.
    pub value: Option<String>,
    /// Number of volumes.
    pub volumes: u64,
    /// The sum of their sizes in bytes.
    pub provisioned: u64,
    /// Bytes in their allocated chunks, before replication. A chunk counts in full from its first write.
    pub allocated: u64,
    /// `allocated`, with each volume multiplied by its number of replicas.
    pub allocated_raw: u64,
}

/// The details of these volumes, each with the bytes that it and its snapshots use at most, before replication. Only
/// chunk servers know the exact figure.
#[boxed]
pub async fn with_details(cluster: &Cluster, volumes: &[VolumeInfo]) -> Result<Vec<(VolumeDetails, u64)>> {
    let all = cluster.details_and_use(&volumes.iter().map(|info| info.volume).collect::<Vec<_>>()).await?;
    let complete = |(info, (details, used)): (&VolumeInfo, (VolumeDetails, Option<u64>))| {
        let used = used.unwrap_or_else(|| estimate(info, &details));
        (details, used)
    };
    Ok(volumes.iter().zip(all).map(complete).collect())
}

/// For a cluster below [`cairn_types::Level::USED_SPACE`]. It counts the header of each layer as a chunk.
fn estimate(info: &VolumeInfo, details: &VolumeDetails) -> u64 {
    // `chunks` includes the shards, but sealed data counts with its size, without parity.
    let (shards, sealed) = details.encoding.map_or((0, 0), |encoding| {
        let groups = details.sealed_size.div_ceil(info.chunk_size.saturating_mul(encoding.data.into()).max(1));
        (groups.saturating_mul(encoding.shards() as u64), details.sealed_size)
    });
    let used = info.chunks.saturating_sub(shards).saturating_mul(info.chunk_size).saturating_add(sealed);
    if details.parent_name.is_none() { used.min(info.size) } else { used }
}

/// Sums volumes by their value of one tag. The result is sorted by value.
pub fn by_tag<'a>(volumes: impl Iterator<Item = (&'a VolumeInfo, Option<&'a str>)>) -> Vec<TagUsage> {
    let mut sums: BTreeMap<Option<&str>, TagUsage> = BTreeMap::new();
    for (info, value) in volumes {
        let sum =
            sums.entry(value).or_insert_with(|| TagUsage { value: value.map(str::to_owned), ..TagUsage::default() });
        let allocated = info.chunks.saturating_mul(info.chunk_size);
        sum.volumes += 1;
        sum.provisioned = sum.provisioned.saturating_add(info.size);
        sum.allocated = sum.allocated.saturating_add(allocated);
        sum.allocated_raw =
            sum.allocated_raw.saturating_add(allocated.saturating_mul(info.redundancy.replicas().into()));
    }
    sums.into_values().collect()
}
