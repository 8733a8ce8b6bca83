//! A merge that frees as it goes: each batch of the frozen child is copied to the parent, and then removed from the
//! child. The child reads the same throughout, because what it lacks is looked for in the parent.
//!
//! Readers cache what each layer has, until its epoch changes. Hence two rules:
//! - M1: The parent gets a new epoch after a batch is durable in it, and before the child gets one and loses the batch.
//! - M2: The child loses blocks only under an epoch that began without whiteouts, which would hide the parent's copies.

use super::Merge;
use crate::Error;
use crate::blocks::{self, BlockSet, PIECE, WHITEOUT_BLOCK, WINDOW};
use crate::open_layer::OpenLayer;
use crate::read::{Cancel, FrozenLayer, Windows};
use cairn_env::block::BlockOp;
use cairn_stdx::planted;
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::LeaseMode;
use cairn_wire::mds::layers::{ChainOf, LayerState};
use futures::{StreamExt, TryStreamExt};

/// Blocks that the parent has too need no space, so their batches may be larger, in bytes.
const OVERLAP_BATCH_SIZE_MIN: u64 = 64 << 20;
/// Runs in one batch.
const RUNS_MAX: usize = 65_536;
const UNMAPS_IN_FLIGHT_MAX: usize = 16;

impl Merge<'_> {
    /// Moves all but the last batch. The blocks that both layers have come first, because they free space.
    pub(super) async fn drain(&mut self, target: OpenLayer, batch_size: u64) -> Result<OpenLayer, Error> {
        assert_eq!(self.child.info.state, LayerState::Frozen, "only a frozen layer is drained");
        let mut target = self.move_whiteouts(target).await?;
        let mut batch = BlockSet::new();
        let mut size = 0;
        let mut windows = Windows::up_to(self.child.info.span);
        while let Some(window) = windows.next([&self.child]).await? {
            let data = self.child.footprint(window.clone()).await?.data;
            let both = if data.is_empty() { data } else { &data & &target.footprint(window).await?.data };
            for piece in blocks::pieces(&both) {
                size += blocks::bytes(&piece);
                batch.insert(piece);
                if size >= batch_size.max(OVERLAP_BATCH_SIZE_MIN) || batch.len() >= RUNS_MAX {
                    self.copy(&target, &batch).await?;
                    target = self.remove(target, &std::mem::take(&mut batch)).await?;
                    size = 0;
                }
            }
        }
        if !batch.is_empty() {
            self.copy(&target, &batch).await?;
            target = self.remove(target, &std::mem::take(&mut batch)).await?;
            size = 0;
        }
        let chunk_blocks = self.chunk_size / BLOCK_SIZE_U64;
        let mut start = 0;
        // A write finds space as a whole or not at all.
        let unit = (batch_size / 4 / BLOCK_SIZE_U64).clamp(1, PIECE);
        let mut windows = Windows::up_to(self.child.info.span);
        while let Some(window) = windows.next([&self.child]).await? {
            let data = self.child.footprint(window).await?.data;
            for piece in data.iter().flat_map(|run| blocks::split(run.clone(), unit)) {
                size += blocks::bytes(&piece);
                batch.insert(piece.clone());
                if size >= batch_size || batch.len() >= RUNS_MAX {
                    self.copy(&target, &std::mem::take(&mut batch)).await?;
                    // From the start of a chunk, so that whole ones are dropped.
                    target = self.remove(target, &std::iter::once(start..piece.end).collect()).await?;
                    size = 0;
                    start = piece.end / chunk_blocks * chunk_blocks;
                }
            }
        }
        Ok(target)
    }

    /// An agent that died may have removed the whiteouts from only some replicas.
    async fn move_whiteouts(&mut self, target: OpenLayer) -> Result<OpenLayer, Error> {
        let mut is_due = !self.child.info.clean || self.child.info.held;
        let mut windows = Windows::up_to(self.child.info.span);
        while let Some(window) = windows.next([&self.child]).await? {
            let whiteouts = self.child.whiteouts(window.start).await?.covered(window);
            is_due |= !whiteouts.is_empty();
            self.copy_whiteouts(&target, &whiteouts).await?;
        }
        if !is_due || planted!("merge_frees_under_whiteouts") {
            return Ok(target);
        }
        let pages = (self.child.info.span / BLOCK_SIZE_U64).div_ceil(WINDOW);
        self.remove(target, &std::iter::once(WHITEOUT_BLOCK..WHITEOUT_BLOCK + pages).collect()).await
    }

    /// Removes from the child what has been copied, and returns the parent under its new lease.
    async fn remove(&mut self, mut target: OpenLayer, copied: &BlockSet) -> Result<OpenLayer, Error> {
        target.run(BlockOp::Flush).await?;
        if !planted!("merge_frees_before_readers_know") {
            let before = target.lease.epoch();
            target.release().await;
            target = self.open_parent().await?;
            if target.lease.epoch().0 != before.0 + 2 {
                return Err(Error::Stale);
            }
        }
        let source = OpenLayer::open(self.cluster, self.child.info.data, LeaseMode::Exclusive).await?;
        let epoch = source.lease.epoch();
        if epoch.0 != self.child.info.epoch.0 + 2 {
            return Err(Error::Stale);
        }
        source.join_chain(None);
        let unmaps = futures::stream::iter(copied.iter().cloned()).map(|run| source.unmap(run, false, false));
        unmaps.buffer_unordered(UNMAPS_IN_FLIGHT_MAX).try_collect::<()>().await?;
        source.run(BlockOp::Flush).await?;
        source.release().await;
        let child = self.cluster.chain(ChainOf::Layer(self.child.info.layer)).await?.layers.swap_remove(0);
        if (child.data, child.epoch, child.clean, child.held) != (source.data, epoch, true, false) {
            return Err(Error::Stale);
        }
        self.child = FrozenLayer::new(self.cluster, child, self.chunk_size, &Cancel::default());
        Ok(target)
    }
}
