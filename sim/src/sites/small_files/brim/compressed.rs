//! A compressed volume, of which more than half is discarded. Its units reach across the ends of its stripes.

use super::await_jobs;
use super::disks::{self, BLOCKS, CHUNK_BLOCKS, Disks};
use crate::sites::below;
use cairn_admin::Result;
use cairn_env_real::runtime::sleep;
use cairn_layers::Cluster;
use cairn_types::{BLOCK_SIZE, Duration};
use cairn_wire::mds::catalog::VolumeSource;
use cairn_wire::mds::stripes::SealEffort;

const COMPRESSED: &str = "compressed";
/// A stripe has up to 64 blocks, so this covers at least one.
const DISCARD_BLOCKS: usize = 150;

pub(super) async fn create(disks: &Disks, cluster: &Cluster) -> Result<()> {
    let source = VolumeSource::Empty((BLOCKS * BLOCK_SIZE) as u64);
    disks::create(cluster, COMPRESSED, source, CHUNK_BLOCKS * BLOCK_SIZE).await?;
    let runs: Vec<_> = (0..BLOCKS - 5).step_by(5).map(|start| (true, start..start + 4 + below(2) as usize)).collect();
    disks.change(cluster, COMPRESSED, &runs).await?;
    cluster.call(crate::layers::set_compression(cluster.volume(COMPRESSED).await?.volume, true)).await?;
    await_jobs(cluster).await
}

async fn stored(cluster: &Cluster) -> Result<u64> {
    Ok(cluster.compressed(Some(cluster.volume(COMPRESSED).await?.volume)).await?.after)
}

/// Discards in a full cluster, and returns what the volume stored before.
pub(super) async fn discard(disks: &Disks, cluster: &Cluster) -> Result<u64> {
    disks.refill(cluster, async || Ok(())).await?;
    let before = stored(cluster).await?;
    let starts = (0..BLOCKS).step_by(CHUNK_BLOCKS).map(|start| start + below(64) as usize);
    let runs = Vec::from_iter(starts.map(|start| (false, start..start + DISCARD_BLOCKS)));
    disks.change(cluster, COMPRESSED, &runs).await?;
    Ok(before)
}

/// No agent here looks for volumes to seal, so the job is queued again if a fault has ended it.
pub(super) async fn await_freed(cluster: &Cluster, before: u64) -> Result<()> {
    while stored(cluster).await? >= before {
        cluster.seal(cluster.volume(COMPRESSED).await?.volume, SealEffort::Head).await?;
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}
