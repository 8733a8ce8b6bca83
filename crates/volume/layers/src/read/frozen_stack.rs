//! The frozen layers of a chain, read as one. A cached *plan* per region names the topmost layer that may have each
//! block, so that a warm read takes one round trip at any depth.

use super::cache::Cache;
use super::view::Gathered;
use super::{Cancel, FrozenLayer};
use crate::blocks::{self, BlockSet, Blocks, Footprint, REGION};
use crate::{Cluster, Error};
use cairn_env::Buf;
use cairn_wire::mds::layers::{LayerInfo, LayerState};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use std::rc::Rc;

/// Bytes of cached plans.
const PLAN_BYTES_MAX: usize = 32 << 20;
/// Bytes of cached sets of allocated blocks.
const ALLOCATED_BYTES_MAX: usize = 1 << 20;
/// Layers asked for their footprint at once.
const FOOTPRINTS_IN_FLIGHT_MAX: usize = 128;

/// Runs of a region: the block within it at which each ends, and the position of its layer. A position past the last
/// layer means zeros.
type Plan = Vec<(u16, u16)>;

pub(crate) struct FrozenStack {
    /// Ordered from the newest layer to the oldest.
    layers: Vec<Rc<FrozenLayer>>,
    plans: Cache<Plan>,
    /// By the first block of a region.
    allocated: Cache<BlockSet>,
}

impl FrozenStack {
    pub(crate) fn empty() -> Rc<Self> {
        Rc::new(Self { layers: Vec::new(), plans: Cache::new(0), allocated: Cache::new(0) })
    }

    /// The stack of `infos`, with whatever this one has cached of them.
    pub(crate) fn updated(
        self: &Rc<Self>,
        cluster: &Cluster,
        infos: &[LayerInfo],
        chunk_size: u64,
        cancel: &Cancel,
    ) -> Rc<Self> {
        if self.layers.len() == infos.len() && self.layers.iter().zip(infos).all(|(old, new)| old.is_same(new)) {
            return Rc::clone(self);
        }
        let layer = |info: &LayerInfo| match self.layers.iter().find(|old| old.is_same(info)) {
            Some(old) => Rc::clone(old),
            None => Rc::new(FrozenLayer::new(cluster, info.clone(), chunk_size, cancel)),
        };
        Rc::new(Self {
            layers: infos.iter().map(layer).collect(),
            plans: Cache::new(PLAN_BYTES_MAX),
            allocated: Cache::new(ALLOCATED_BYTES_MAX),
        })
    }

    pub(crate) fn layers(&self) -> impl Iterator<Item = &FrozenLayer> {
        self.layers.iter().map(Rc::as_ref)
    }

    /// False when a writer may have left blocks on only some replicas of a layer, or may still add some.
    pub(super) fn is_settled(&self) -> bool {
        self.layers().all(|layer| layer.info.clean && !layer.info.held && layer.info.state.cursor().is_none())
    }

    /// Reads a run within one aligned piece.
    pub(super) async fn read(&self, blocks: Blocks, marker: Option<&Buf>, gathered: &Gathered) -> Result<(), Error> {
        if self.layers.len() <= 1 {
            return self.read_from(0, blocks, marker, gathered).await;
        }
        let base = blocks.start / REGION * REGION;
        let plan = self.plans.get(base, async || self.plan(base).await).await?;
        let end_of = |run: &(u16, u16)| base + u64::from(run.0);
        let runs = &plan[plan.partition_point(|run| end_of(run) <= blocks.start)..];
        if blocks.end <= end_of(&runs[0]) {
            return self.read_from(runs[0].1.into(), blocks, marker, gathered).await;
        }
        let mut start = blocks.start;
        let reads = runs.iter().map_while(|run| {
            let part = std::mem::replace(&mut start, end_of(run))..end_of(run).min(blocks.end);
            (!part.is_empty()).then(|| self.read_from(run.1.into(), part, marker, gathered))
        });
        try_join_all(reads).await.map(drop)
    }

    /// Reads at one layer, and below it whatever turns out to be absent there.
    async fn read_from(
        &self,
        top: usize,
        blocks: Blocks,
        marker: Option<&Buf>,
        gathered: &Gathered,
    ) -> Result<(), Error> {
        let mut missing = vec![blocks];
        for layer in self.layers.iter().skip(top) {
            let mut absent = Vec::new();
            for run in missing {
                gathered.take_stored(run.start, &layer.read(run).await?, marker, &mut absent);
            }
            let Some(first) = absent.first() else { return Ok(()) };
            missing = gathered.take_whiteouts(&Box::pin(layer.whiteouts(first.start)).await?, absent);
        }
        missing.into_iter().for_each(|run| gathered.take_zeros(run));
        Ok(())
    }

    async fn plan(&self, base: u64) -> Result<(Plan, usize), Error> {
        let region = base..base + REGION;
        // The bottom layer gets all that is left, so it need not be asked.
        let upper = &self.layers[..self.layers.len() - 1];
        let footprint = async |layer: &Rc<FrozenLayer>| match layer.footprint(region.clone()).await {
            // Its whiteouts are unreadable: every read starts here, and fails only where it needs them.
            Err(error) if error.is_damaged() => Ok(Footprint { data: [region.clone()].into(), ..Footprint::default() }),
            other => other,
        };
        let footprints: Vec<Footprint> =
            futures::stream::iter(upper).map(footprint).buffered(FOOTPRINTS_IN_FLIGHT_MAX).try_collect().await?;
        let mut owners = vec![upper.len() as u16; REGION as usize];
        for (position, footprint) in footprints.iter().enumerate().rev() {
            for (set, owner) in [(&footprint.whiteouts, self.layers.len()), (&footprint.data, position)] {
                set.iter()
                    .for_each(|run| owners[(run.start - base) as usize..(run.end - base) as usize].fill(owner as u16));
            }
        }
        let ends = owners.chunk_by(|a, b| a == b).scan(0, |end, run| {
            *end += run.len() as u16;
            Some((*end, run[0]))
        });
        let plan: Plan = ends.collect();
        let cost = 128 + size_of_val(&plan[..]);
        Ok((plan, cost))
    }

    /// An upper bound of the blocks within one window that are not zeros.
    ///
    /// QEMU asks once for each extent, so small questions share the answer for their region.
    pub(crate) async fn allocated(&self, blocks: Blocks) -> Result<BlockSet, Error> {
        let is_final = self.is_settled() && self.layers().all(|layer| layer.info.state == LayerState::Frozen);
        if self.layers.is_empty() || !is_final || blocks.end - blocks.start > REGION {
            return self.ask_allocated(blocks).await;
        }
        let mut allocated = BlockSet::new();
        for part in blocks::split(blocks, REGION) {
            let base = part.start / REGION * REGION;
            let load = async || {
                let set = self.ask_allocated(base..base + REGION).await?;
                let cost = 128 + 2 * set.len() * size_of::<Blocks>();
                Ok((set, cost))
            };
            let region = self.allocated.get(base, load).await?;
            allocated.extend(region.overlapping(&part).map(|run| run.start.max(part.start)..run.end.min(part.end)));
        }
        Ok(allocated)
    }

    async fn ask_allocated(&self, blocks: Blocks) -> Result<BlockSet, Error> {
        let footprints = futures::stream::iter(self.layers.iter().rev()).map(|layer| layer.footprint(blocks.clone()));
        footprints.buffered(8).try_fold(BlockSet::new(), async |below, footprint| Ok(footprint.over(below))).await
    }
}
