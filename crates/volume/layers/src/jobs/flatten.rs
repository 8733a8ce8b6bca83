//! Flattening: what a clone reads from its origin is copied into the clone's lowest layer, which then has no parent.

use super::{Progress, ROUNDS_MAX};
use crate::blocks::{self, Stored, WINDOW, marker_block};
use crate::cluster::Backoff;
use crate::open_layer::OpenLayer;
use crate::read::{Cancel, FrozenLayer, FrozenStack, View};
use crate::{Cluster, Error};
use cairn_env::block::BlockOp;
use cairn_types::{BLOCK_SIZE_U64, Duration, VolumeId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::layers::{Chain, ChainOf, LayerRequest, LayerState};
use cairn_wire::mds::{LeaseMode, MdsError};
use std::rc::Rc;

pub(super) async fn run(cluster: &Cluster, job: u64, volume: VolumeId, progress: &Progress) -> Result<(), Error> {
    let mut backoff = Backoff::up_to(Duration::from_secs(1));
    for _ in 0..ROUNDS_MAX {
        let chain = match cluster.chain(ChainOf::Volume(volume)).await {
            Err(error) if error.is_not_found() => return Ok(()),
            chain => chain?,
        };
        let Some(origin) = chain.layers.iter().position(|info| info.volume != volume) else { return Ok(()) };
        let step = match chain.layers[origin - 1].state {
            LayerState::Head => cluster.cut(vec![(volume, None)]).await,
            LayerState::Frozen if chain.encoding.is_some() || chain.layers[origin - 1].sealed.is_some() => {
                Box::pin(super::rewrite::run(cluster, job, &chain, &chain.layers[origin - 1..], progress)).await
            }
            LayerState::Frozen => flatten(cluster, job, &chain, origin - 1, progress).await,
            LayerState::Closing | LayerState::Receiving => cluster.settle(volume).await,
        };
        match step {
            Ok(()) | Err(Error::Stale | Error::Mds(MdsError::Refused(_))) => backoff.pause(cluster).await,
            Err(error) if error.is_not_found() => backoff.pause(cluster).await,
            Err(error) => return Err(error),
        }
    }
    Err(Error::Stale)
}

async fn flatten(
    cluster: &Cluster,
    job: u64,
    chain: &Chain,
    position: usize,
    progress: &Progress,
) -> Result<(), Error> {
    let (root, marker, cancel) = (&chain.layers[position], chain.marker.ok_or(Error::Stale)?, Cancel::default());
    let origin = FrozenStack::empty().updated(cluster, &chain.layers[position + 1..], chain.chunk_size, &cancel);
    let windows = blocks::split(0..root.span / BLOCK_SIZE_U64, WINDOW);
    let (before, mut total) = (FrozenLayer::new(cluster, root.clone(), chain.chunk_size, &cancel), 0);
    for window in windows.clone() {
        let whiteouts = before.whiteouts(window.start).await?.covered(window.clone());
        total += blocks::bytes_in(&blocks::without(origin.allocated(window).await?, &whiteouts));
    }
    progress.begin(total);

    let (target, marker_block) =
        (Rc::new(OpenLayer::open(cluster, root.data, LeaseMode::Exclusive).await?), marker_block(&marker));
    target.join_chain(Some(&marker_block));
    let view = View { open: vec![Rc::clone(&target)], frozen: Rc::clone(&origin), marker: Some(marker_block) };
    for window in windows {
        let whiteouts = target.whiteouts(window.start).await?.covered(window.clone());
        // What is read through the layer is written back to it, so it reads the same at every moment.
        let copy = async |piece: blocks::Blocks| {
            let content = blocks::concat(&view.read(piece.clone()).await?).freeze();
            for (_, run, data) in blocks::runs(piece.start, &content, None).filter(|(kind, ..)| *kind == Stored::Data) {
                target.write(run.start, data, false).await?;
            }
            Ok(())
        };
        progress.copy(&blocks::without(origin.allocated(window).await?, &whiteouts), copy).await?;
    }
    target.run(BlockOp::Flush).await?;
    target.write_header(LayerHeader { parent: None, ..LayerHeader::of(root, marker) }).await?;
    let epoch = target.lease.epoch();
    target.release().await;
    cluster.change(LayerRequest::Detach { job, layer: root.layer, epoch }).await
}
