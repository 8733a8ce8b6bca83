//! A volume that is exported while its guest keeps it open. Afterwards the guest must overwrite its blocks again.

use super::await_jobs;
use super::disks::{BLOCKS, Disks, IN_USE, await_heartbeat, open, some_of};
use crate::sites::{below, pause};
use cairn_admin::{Error, Result};
use cairn_env::block::BlockError;
use cairn_env_real::runtime::sleep;
use cairn_layers::{Cluster, Volume};
use cairn_types::Duration;
use cairn_wire::mds::jobs::JobKind;
use cairn_wire::mds::layers::ChainOf;
use std::cell::Cell;
use std::ops::Range;

/// The blocks that are written while the snapshot exists, those that are written only afterwards, and those of which
/// some are discarded.
const DURING: Range<usize> = 0..64;
const AFTER: Range<usize> = 64..400;
const DISCARDED: Range<usize> = 400..BLOCKS / 2;

pub(super) async fn export(disks: &Disks, cluster: &Cluster) -> Result<()> {
    let id = cluster.volume(IN_USE).await?.volume;
    let volume = open(cluster, IN_USE).await?;
    let is_merged = async || Ok::<_, Error>(cluster.chain(ChainOf::Volume(id)).await?.layers.len() == 1);
    await_heartbeat().await;

    // The guest is idle, so only the job asks for the merge.
    let merges_before = count_merges(cluster).await?;
    disks.snapshot(cluster, IN_USE, "idle").await?;
    disks.delete_snapshot(cluster, "in-use@idle").await?;
    cluster.flatten(id).await?;
    await_jobs(cluster).await?;
    if !is_merged().await? || count_merges(cluster).await? != merges_before + 1 {
        return Err(Error::Refused("it did not take exactly one job to merge the volume".to_owned()));
    }

    // The job freezes a head that hides blocks below it. Any other head is merged while the guest writes to it.
    let hides_blocks = below(2) == 0;
    if !hides_blocks {
        disks.apply(&volume, IN_USE, false, DURING).await?;
    }
    disks.snapshot(cluster, IN_USE, "busy").await?;
    if hides_blocks {
        disks.apply(&volume, IN_USE, false, some_of(DISCARDED, 100)).await?;
    }
    disks.squeeze_in(cluster, &volume, IN_USE, DURING).await?;
    disks.delete_snapshot(cluster, "in-use@busy").await?;
    pause(below(2) * 1500).await;
    let is_done = Cell::new(false);
    let in_head = async {
        for block in DURING.cycle().take_while(|_| !is_done.get()) {
            // The write would hide that a merge has lost the one before.
            disks.compare(&volume, IN_USE, block..block + 1).await?;
            overwrite(disks, &volume, block..block + 1).await?;
            pause(3).await;
        }
        Ok::<_, Error>(())
    };
    let below_head = async {
        for start in AFTER.step_by(48) {
            overwrite(disks, &volume, start..start + 48).await?;
        }
        is_done.set(true);
        Ok(())
    };
    futures::try_join!(in_head, below_head)?;
    while !is_merged().await? {
        sleep(Duration::from_secs(1)).await;
    }
    disks.compare(&volume, IN_USE, 0..BLOCKS).await?;
    Ok(volume.close().await?)
}

async fn count_merges(cluster: &Cluster) -> Result<usize> {
    Ok(cluster.jobs(false).await?.iter().filter(|job| matches!(job.kind, JobKind::Merge { .. })).count())
}

/// Writes as a guest that waits for space.
async fn overwrite(disks: &Disks, volume: &Volume, run: Range<usize>) -> Result<()> {
    loop {
        match disks.apply(volume, IN_USE, true, run.clone()).await {
            Err(cairn_layers::Error::Block(BlockError::NoSpace)) => sleep(Duration::from_secs(1)).await,
            outcome => return Ok(outcome?),
        }
    }
}
