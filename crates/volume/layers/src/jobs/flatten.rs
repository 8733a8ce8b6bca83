//! Flattening: what a clone reads from its origin is copied into the clone's lowest layer, which then has no parent.

use super::space::{Demand, FreeSpace};
use super::{Progress, ROUNDS_MAX};
use crate::blocks::{self, Stored, marker_block};
use crate::cluster::Backoff;
use crate::open_layer::{OpenLayer, WriteMode};
use crate::read::{Cancel, FrozenLayer, FrozenStack, View, Windows};
use crate::{Cluster, Error};
use cairn_env::block::BlockOp;
use cairn_types::{BLOCK_SIZE, Duration, VolumeId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo, LayerRequest, LayerState};
use cairn_wire::mds::{LeaseMode, MdsError};
use std::rc::Rc;

pub(super) async fn run(cluster: &Cluster, job: u64, volume: VolumeId, progress: &Progress) -> Result<(), Error> {
    let mut backoff = Backoff::up_to(Duration::from_secs(1));
    let mut was_stale = false;
    for _ in 0..ROUNDS_MAX {
        let chain = match cluster.chain(ChainOf::Volume(volume)).await {
            Err(error) if error.is_not_found() => return Ok(()),
            chain => chain?,
        };
        let Some(origin) = chain.layers.iter().position(|info| info.volume != volume) else { return Ok(()) };
        let step = match chain.layers[origin - 1].state {
            LayerState::Head => cluster.cut(vec![(volume, None)]).await,
            LayerState::Frozen if chain.encoding.is_some() || chain.layers[origin - 1].sealed.is_some() => {
                let plan = cluster.seal_plan(volume).await?;
                let mut top = origin - 1;
                // After an interrupted pruning, a run can be read only from its top.
                if was_stale {
                    let is_top = |info: &LayerInfo| plan.runs.iter().any(|run| run.top == info.layer);
                    top = chain.layers[..origin].iter().rposition(is_top).unwrap_or(top);
                }
                let rewrite = super::rewrite::run(cluster, job, &chain, plan.form, &chain.layers[top..], progress);
                Box::pin(rewrite).await.inspect_err(|error| was_stale |= matches!(error, Error::Stale))
            }
            LayerState::Frozen => flatten(cluster, job, &chain, origin - 1, progress).await,
            LayerState::Closing | LayerState::Receiving => cluster.settle(volume).await,
            LayerState::Arriving { .. } => Err(Error::Failed("the volume is still arriving".to_owned())),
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
    let root = &chain.layers[position];
    let marker = chain.marker.ok_or(Error::Stale)?;
    let cancel = Cancel::default();
    let origin = FrozenStack::empty().updated(cluster, &chain.layers[position + 1..], chain.chunk_size, &cancel);
    let before = FrozenLayer::new(cluster, root.clone(), chain.chunk_size, &cancel);
    let mut total = 0;
    let mut added = 0;
    let mut windows = Windows::up_to(root.span);
    while let Some(window) = windows.next(origin.layers()).await? {
        let own = before.footprint(window.clone()).await?;
        let shown = blocks::without(origin.allocated(window).await?, &own.whiteouts);
        total += blocks::bytes_in(&shown);
        added += blocks::bytes_in(&blocks::without(shown, &own.data));
    }
    FreeSpace::read(cluster).await?.require(Demand::of(cluster, root.data, None, added).await?, 0)?;
    progress.begin(total);

    let target = Rc::new(OpenLayer::open(cluster, root.data, LeaseMode::Exclusive).await?);
    let marker_block = marker_block(&marker);
    target.join_chain(Some(&marker_block));
    let view = View { open: vec![Rc::clone(&target)], frozen: Rc::clone(&origin), marker: Some(marker_block) };
    let mut windows = Windows::up_to(root.span);
    while let Some(window) = windows.next(origin.layers()).await? {
        let whiteouts = target.whiteouts(window.start).await?.covered(window.clone());
        // What is read through the layer is written back to it, so it reads the same at every moment.
        let copy = async |piece: blocks::Blocks| {
            let content = blocks::concat(&view.read(piece.clone()).await?).freeze();
            for (_, run, data) in blocks::runs(piece.start, &content, None).filter(|(kind, ..)| *kind == Stored::Data) {
                target.write(run.start, data, WriteMode::COPY).await?;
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

/// Frees what a flatten has copied: the blocks of the clone's lowest layer that its origin has too.
pub(super) async fn undo(cluster: &Cluster, volume: VolumeId) -> Result<(), Error> {
    let chain = cluster.chain(ChainOf::Volume(volume)).await?;
    let Some(position) = chain.layers.iter().position(|info| info.volume != volume) else { return Ok(()) };
    let root = &chain.layers[position - 1];
    let marker = chain.marker.ok_or(Error::Stale)?;
    // After an interrupted merge, the replicas of the origin may differ in blocks that the clone hides.
    let is_settled = chain.layers[position..].iter().all(|info| info.clean && !info.held);
    // Blocks that the clone hides may have been pruned from an origin without a name.
    let origin = &chain.layers[position..];
    let is_settled = is_settled && (origin[0].snapshot.is_some() || origin.iter().all(|info| info.sealed.is_none()));
    if root.state != LayerState::Frozen || root.sealed.is_some() || chain.encoding.is_some() || !is_settled {
        return Ok(());
    }
    let frozen = FrozenStack::empty().updated(cluster, &chain.layers[position..], chain.chunk_size, &Cancel::default());
    let origin = View { open: Vec::new(), frozen, marker: Some(marker_block(&marker)) };
    let target = OpenLayer::open(cluster, root.data, LeaseMode::Exclusive).await?;
    target.join_chain(origin.marker.as_ref());
    // The flatten may have told a recovery already that the layer has no parent.
    target.write_header(LayerHeader::of(root, marker)).await?;
    let mut windows = Windows::up_to(root.span);
    while let Some(window) = windows.next(origin.frozen.layers()).await? {
        let own = target.footprint(window.clone()).await?;
        let both = &blocks::without(own.data, &own.whiteouts) & &origin.allocated(window).await?;
        for piece in blocks::pieces(&both) {
            let (ours, theirs) = futures::try_join!(target.read(piece.clone()), origin.read(piece.clone()))?;
            let theirs = blocks::concat(&theirs);
            let within = |block: u64| {
                (block - piece.start) as usize * BLOCK_SIZE..(block + 1 - piece.start) as usize * BLOCK_SIZE
            };
            let runs = blocks::runs_by(piece.clone(), 1, |block| ours[within(block)] == theirs[within(block)]);
            for (_, run) in runs.filter(|(is_same, _)| *is_same) {
                target.unmap(run, false, false).await?;
            }
        }
    }
    target.run(BlockOp::Flush).await?;
    target.release().await;
    Ok(())
}
