//! Allocatable space: how much user data fits, given replicas and failure domains.

use cairn_export::{Cluster, Error};
use cairn_macros::boxed;
use cairn_types::{InodeId, Redundancy};
use cairn_wire::mds::ask;
use cairn_wire::mds::compression::CompressedBytes;
use cairn_wire::mds::stripes::StripeCounts;

/// Space for user data with the attributes of the root directory, which new files and volumes inherit. Replicas need
/// separate failure domains, so a domain that is much larger than the others counts only in part. The fill margin of
/// each chunk server does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allocatable {
    /// Bytes that would fit into an empty cluster.
    pub capacity: u64,
    /// Bytes that still fit.
    pub free: u64,
    /// The redundancy of the root directory.
    pub redundancy: Redundancy,
    /// The space and health of what is erasure-coded.
    pub stripes: StripeCounts,
    /// What is compressed.
    pub compressed: CompressedBytes,
    /// The volumes and snapshots that are arriving.
    pub arrivals: u64,
    /// The bytes that they will still take, as far as those are counted.
    pub arriving_size: u64,
}

/// Asks the metadata servers, so that the figures are those of `df` on a mount.
///
/// # Errors
/// [`Error::Mds`].
#[boxed]
pub async fn allocatable(cluster: &Cluster) -> Result<Allocatable, Error> {
    let space = allocatable_without_arrivals(cluster).await?;
    let progress = Vec::from_iter(cluster.arrivals().await?.iter().map(|info| info.arrival.progress));
    let arriving_size = progress.iter().map(|it| it.total.unwrap_or(0).saturating_sub(it.done)).sum();
    Ok(Allocatable { arrivals: progress.len() as u64, arriving_size, ..space })
}

/// The part of [`allocatable`] that a limited host may know. The arrivals name the volumes of other projects.
///
/// # Errors
/// [`Error::Mds`].
#[boxed]
pub async fn allocatable_without_arrivals(cluster: &Cluster) -> Result<Allocatable, Error> {
    let attributes = cluster.ask(ask::AttributesGet { inode: InodeId::ROOT });
    let (space, pairs, stripes, compressed) =
        futures::try_join!(cluster.ask(ask::StatFs), attributes, cluster.stripe_counts(), cluster.compressed(None))?;
    let replicas = pairs.iter().find(|(key, _)| key == "replicas").and_then(|(_, value)| value.parse().ok());
    let redundancy =
        replicas.ok_or_else(|| Error::Failed("the redundancy of the cluster cannot be read".to_owned()))?;
    Ok(Allocatable {
        capacity: space.capacity,
        free: space.free,
        redundancy,
        stripes,
        compressed,
        arrivals: 0,
        arriving_size: 0,
    })
}
