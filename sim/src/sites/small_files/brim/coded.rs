//! An erasure-coded volume, of which a quarter is discarded at a time. The rest is far larger than the reserve.

use super::await_jobs;
use super::disks::{self, BLOCKS, CHUNK_BLOCKS, Disks, await_heartbeat, open, some_of};
use crate::sites::{below, pause};
use cairn_admin::{Error, Result};
use cairn_layers::{Cluster, Volume};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use cairn_wire::mds::catalog::VolumeSource;
use cairn_wire::mds::stripes::{Encoding, SealEffort};
use cairn_wire::mds::{MdsReply, MdsRequest};
use std::ops::Range;

const CODED: &str = "coded";
/// The stripes have 8 blocks and begin here. So a discard covers one stripe, and half of two others.
const FIRST_BLOCK: usize = 4;
const DISCARD_BLOCKS: usize = 16;
/// The blocks that the head has before the first discard.
const HOT: Range<usize> = 12..28;
/// Of the 256 blocks that are discarded, whole stripes hold 128. New layers and chunks take a few.
const FREED_SIZE_MIN: u64 = 200 * BLOCK_SIZE_U64;

pub(super) async fn create(disks: &Disks, cluster: &Cluster) -> Result<()> {
    disks::create(cluster, CODED, VolumeSource::Empty((BLOCKS * BLOCK_SIZE) as u64), CHUNK_BLOCKS * BLOCK_SIZE).await?;
    let runs: Vec<_> = (FIRST_BLOCK..BLOCKS).step_by(5).map(|start| (true, start..start + 5)).collect();
    disks.change(cluster, CODED, &runs).await?;
    let volume = cluster.volume(CODED).await?.volume;
    // The cluster has one chunk server.
    cluster.call(crate::layers::set_scheme(volume, Encoding::new(1, 0), true)).await?;
    cluster.seal(volume, SealEffort::Full).await?;
    await_jobs(cluster).await
}

/// A sealing job ends if it finds no chunk server, and no agent here looks for volumes to seal.
pub(super) async fn seal_again(cluster: &Cluster) -> Result<()> {
    cluster.seal(cluster.volume(CODED).await?.volume, SealEffort::Head).await?;
    Ok(())
}

async fn used(cluster: &Cluster) -> Result<u64> {
    match cluster.call(MdsRequest::Stat).await? {
        // The total follows only large changes.
        MdsReply::Stat(stat) => Ok(stat.cs.iter().map(|cs| cs.stats.used).sum()),
        other => Err(Error::Refused(format!("{other:?}"))),
    }
}

/// True when the cluster uses as much less than `before` as one round of discards frees.
pub(super) async fn is_freed(cluster: &Cluster, before: u64) -> Result<bool> {
    Ok(used(cluster).await? + FREED_SIZE_MIN <= before)
}

async fn discard_round(disks: &Disks, volume: &Volume, round: usize) -> Result<()> {
    for start in (CHUNK_BLOCKS + round * DISCARD_BLOCKS..BLOCKS).step_by(3 * DISCARD_BLOCKS) {
        disks.apply(volume, CODED, false, start..start + DISCARD_BLOCKS).await?;
    }
    Ok(())
}

/// The guest keeps the volume open, and reads it while the job runs.
pub(super) async fn discard_held(disks: &Disks, cluster: &Cluster) -> Result<()> {
    let volume = open(cluster, CODED).await?;
    disks.squeeze_in(cluster, &volume, CODED, HOT).await?;
    let before = used(cluster).await?;
    discard_round(disks, &volume, 0).await?;
    while !is_freed(cluster, before).await? {
        let is_running = cluster.jobs(true).await?.iter().any(|job| job.owner.is_some());
        for _ in 0..if is_running { 20 } else { 1 } {
            disks.compare(&volume, CODED, some_of(if below(2) == 0 { HOT } else { 0..BLOCKS }, 8)).await?;
            pause(if is_running { 2 } else { 40 }).await;
        }
    }
    await_heartbeat().await;
    disks.compare(&volume, CODED, 0..BLOCKS).await?;
    Ok(volume.close().await?)
}

/// The guest closes the volume at once. Some of the blocks are in a layer that could not be sealed. Returns what the
/// cluster used before.
pub(super) async fn discard(disks: &Disks, cluster: &Cluster) -> Result<u64> {
    disks.refill(cluster, async || Ok(())).await?;
    let before = used(cluster).await?;
    let volume = open(cluster, CODED).await?;
    discard_round(disks, &volume, 1).await?;
    volume.close().await?;
    Ok(before)
}
