//! Merging: the only child of an unnamed layer is copied down into it, and takes its place.
//!
//! The cost is that of the child, not of the parent, which is usually the larger. Readers of the child see no change
//! meanwhile, because every block that is written in the parent is hidden by the child.

use super::{Progress, ROUNDS_MAX};
use crate::blocks::{self, Stored, WINDOW, marker_block};
use crate::cluster::Backoff;
use crate::open_layer::OpenLayer;
use crate::read::{Cancel, FrozenLayer};
use crate::{Cluster, Error};
use cairn_env::block::BlockOp;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, Duration, LayerId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo, LayerRequest, LayerState};
use cairn_wire::mds::{LeaseMode, MdsError};

pub(super) async fn run(
    cluster: &Cluster,
    job: u64,
    layer: LayerId,
    mut may_freeze: bool,
    progress: &Progress,
) -> Result<(), Error> {
    let mut backoff = Backoff::up_to(Duration::from_secs(1));
    for _ in 0..ROUNDS_MAX {
        let chain = match cluster.chain(ChainOf::Layer(layer)).await {
            Err(error) if error.is_not_found() => return Ok(()),
            chain => chain?,
        };
        let children = cluster.children(layer).await?;
        let is_only = children.len() == 1 || planted!("merge_ignores_second_child");
        let Some(child) = children.first().filter(|child| is_only && child.state != LayerState::Receiving) else {
            return Ok(());
        };
        if chain.layers[0].sealed.or(child.sealed).is_some() {
            // The sealing job merges these.
            return Ok(());
        }
        let is_head = child.state == LayerState::Head;
        let is_closing = [&chain.layers[0], child].iter().any(|info| info.state == LayerState::Closing);
        let step = if is_closing || (is_head && !child.held && !child.clean) {
            cluster.settle(child.volume).await
        } else if is_head && child.held {
            if !std::mem::take(&mut may_freeze) {
                // It is queued again when the volume is closed.
                return Ok(());
            }
            cluster.cut(vec![(child.volume, None)]).await
        } else {
            match merge(cluster, job, &chain, child, progress).await {
                Ok(()) => return Ok(()),
                Err(error) => Err(error),
            }
        };
        match step {
            Ok(()) | Err(Error::Stale | Error::Mds(MdsError::Refused(_))) => backoff.pause(cluster).await,
            Err(error) if error.is_not_found() => backoff.pause(cluster).await,
            Err(error) => return Err(error),
        }
    }
    Err(Error::Stale)
}

/// `child` is frozen, or is a head that nobody holds: whoever opens that meanwhile makes this fail as stale.
async fn merge(
    cluster: &Cluster,
    job: u64,
    chain: &Chain,
    child: &LayerInfo,
    progress: &Progress,
) -> Result<(), Error> {
    let (parent, marker) = (&chain.layers[0], chain.marker.ok_or(Error::Stale)?);
    let marker_block = marker_block(&marker);
    let source = FrozenLayer::new(cluster, child.clone(), chain.chunk_size, &Cancel::default());
    let windows = blocks::split(0..child.span / BLOCK_SIZE_U64, WINDOW);
    let mut total = 0;
    for window in windows.clone() {
        total += blocks::bytes_in(&source.footprint(window).await?.data);
    }
    progress.begin(total);

    let target = OpenLayer::open(cluster, parent.data, LeaseMode::Exclusive).await?;
    target.join_chain(parent.parent.and(Some(&marker_block)));
    // From here on it is not the deleted snapshot any more, also for a recovery.
    target.write_header(LayerHeader::of(parent, marker)).await?;
    for window in windows {
        let footprint = source.footprint(window).await?;
        for run in footprint.whiteouts.iter().filter(|_| !planted!("merge_drops_whiteouts")) {
            target.zero(run.clone(), false, false).await?;
        }
        let copy = async |piece: blocks::Blocks| {
            for (kind, run, data) in blocks::runs(piece.start, &source.read(piece).await?, Some(&marker_block)) {
                match kind {
                    Stored::Absent => {}
                    Stored::Zeroed => target.zero(run, false, false).await?,
                    Stored::Data => target.write(run.start, data, false).await?,
                }
            }
            Ok(())
        };
        progress.copy(&footprint.data, copy).await?;
    }
    target.run(BlockOp::Flush).await?;
    let merged_from = Some((child.data, child.epoch, parent.layer));
    target.write_header(LayerHeader { parent: parent.parent, merged_from, ..LayerHeader::of(child, marker) }).await?;
    let epoch = target.lease.epoch();
    target.release().await;
    cluster.change(LayerRequest::MergeCommit { job, child: (child.data, child.epoch), epoch }).await
}
