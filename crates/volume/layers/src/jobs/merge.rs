//! Merging: the only child of an unnamed layer is copied down into it, and takes its place.
//!
//! The cost is that of the child, not of the parent, which is usually the larger. Readers of the child see no change
//! meanwhile, because every block that is written in the parent is hidden by the child. Where space is short, the child
//! is [drained](drain) first. A head in use is merged [by its holder](head).

mod drain;
pub(super) mod head;

use super::space::{Demand, FreeSpace};
use super::{Progress, ROUNDS_MAX};
use crate::blocks::{self, BlockSet, Blocks, Stored, marker_block};
use crate::cluster::Backoff;
use crate::open_layer::{OpenLayer, WriteMode};
use crate::read::{Cancel, FrozenLayer, Windows};
use crate::{Cluster, Error};
use cairn_env::block::BlockOp;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, Duration, LayerId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo, LayerRequest, LayerState, LiveMerge, Marker};
use cairn_wire::mds::{LeaseMode, MdsError};

/// A merge that frees so many bytes is worth freezing a head of any size.
const WORTH_A_CUT_SIZE: u64 = 256 << 20;

pub(super) async fn run(
    cluster: &Cluster,
    job: u64,
    layer: LayerId,
    mut may_freeze: bool,
    progress: &Progress,
) -> Result<(), Error> {
    let mut backoff = Backoff::up_to(Duration::from_secs(1));
    let mut has_run_out = false;
    for _ in 0..ROUNDS_MAX {
        let chain = match cluster.chain(ChainOf::Layer(layer)).await {
            Err(error) if error.is_not_found() => return Ok(()),
            chain => chain?,
        };
        let children = cluster.first_children(layer).await?;
        let is_only = children.len() == 1 || planted!("merge_ignores_second_child");
        let Some(child) = children.first().filter(|child| is_only && child.state != LayerState::Receiving) else {
            return Ok(());
        };
        if child.state.cursor().is_some() {
            // It is queued again when the child has arrived.
            return Ok(());
        }
        if chain.layers[0].sealed.or(child.sealed).is_some() {
            // The sealing job merges these.
            return Ok(());
        }
        let is_head = child.state == LayerState::Head;
        let is_closing = [&chain.layers[0], child].iter().any(|info| info.state == LayerState::Closing);
        let merge = Merge::new(cluster, &chain, &chain.layers[0], child, progress)?;
        let step = async {
            if is_closing || (is_head && !child.held && !child.clean) {
                cluster.settle(child.volume).await.map(|()| Step::Again)
            } else if !is_head || !child.held {
                merge.run(job, has_run_out).await
            } else if may_freeze && merge.needs_a_cut().await? {
                may_freeze = false;
                cluster.cut(vec![(child.volume, None)]).await.map(|()| Step::Again)
            } else {
                // It is queued again when the volume is closed, or its holder asks.
                Ok(Step::Done)
            }
        };
        match Box::pin(step).await {
            Ok(Step::Done) => return Ok(()),
            Ok(Step::Again) | Err(Error::Stale | Error::Mds(MdsError::Refused(_))) => backoff.pause(cluster).await,
            Err(error) if error.is_not_found() => backoff.pause(cluster).await,
            Err(error) if error.lacks_space() && !has_run_out => has_run_out = true,
            Err(error) => return Err(error),
        }
    }
    Err(Error::Stale)
}

enum Step {
    Done,
    /// The layers have changed, and are looked at again.
    Again,
}

/// The bytes of data in the child, those that the parent lacks, and those of the parent that it hides.
#[derive(Clone, Copy, Default)]
struct Overlap {
    stored: u64,
    added: u64,
    hidden: u64,
    /// The runs of data and of whiteouts in the child.
    runs: u64,
}

/// A child layer and the parent that it is merged into.
struct Merge<'a> {
    cluster: &'a Cluster,
    parent: LayerInfo,
    child: FrozenLayer,
    marker: Marker,
    chunk_size: u64,
    progress: &'a Progress,
}

impl<'a> Merge<'a> {
    fn new(
        cluster: &'a Cluster,
        chain: &Chain,
        parent: &LayerInfo,
        child: &LayerInfo,
        progress: &'a Progress,
    ) -> Result<Self, Error> {
        let marker = chain.marker.ok_or(Error::Stale)?;
        let chunk_size = chain.chunk_size;
        let child = FrozenLayer::new(cluster, child.clone(), chunk_size, &Cancel::default());
        Ok(Self { cluster, parent: parent.clone(), child, marker, chunk_size, progress })
    }

    async fn overlap(&self) -> Result<Overlap, Error> {
        let parent = FrozenLayer::new(self.cluster, self.parent.clone(), self.chunk_size, &Cancel::default());
        let mut sums = Overlap::default();
        let mut windows = Windows::up_to(self.child.info.span);
        while let Some(window) = windows.next([&self.child]).await? {
            let child = self.child.footprint(window.clone()).await?;
            let touched = child.touched();
            if !touched.is_empty() {
                let below = parent.mapped(window).await?;
                sums.runs += (child.data.len() + child.whiteouts.len()) as u64;
                sums.stored += blocks::bytes_in(&child.data);
                sums.hidden += blocks::bytes_in(&(&touched & &below));
                sums.added += blocks::bytes_in(&blocks::without(child.data, &below));
            }
        }
        Ok(sums)
    }

    /// Whether a head in use is frozen, after which overwriting its blocks needs space. Where that is short, the cut
    /// must free enough, or leave a head that its holder can merge. Otherwise the job has to wait.
    async fn needs_a_cut(&self) -> Result<bool, Error> {
        let overlap @ Overlap { stored, hidden, .. } = self.overlap().await?;
        if hidden > (stored / 8).min(WORTH_A_CUT_SIZE) {
            return Ok(true);
        }
        let demand = Demand::of(self.cluster, self.child.info.data, None, stored.max(BLOCK_SIZE_U64)).await?;
        if FreeSpace::read(self.cluster).await?.has_plenty_for(demand) {
            return Ok(true);
        }
        let reason = match self.cluster.live_merge(self.child.info.volume).await? {
            LiveMerge::Impossible => "it is in use, and space is short; close it, delete data, or add space",
            _ if overlap.is_small() => "space is short, so the client that has the volume open must merge it",
            _ => return Ok(true),
        };
        Err(MdsError::NoSpace(reason.to_owned()).into())
    }

    /// The child is frozen, or is a head that nobody holds: whoever opens that meanwhile makes this fail as stale.
    async fn run(mut self, job: u64, has_run_out: bool) -> Result<Step, Error> {
        let Overlap { stored, added, .. } = self.overlap().await?;
        self.progress.begin(stored);
        let batch_size = self.batch_size(added, has_run_out).await?;
        if batch_size.is_some() && self.child.info.state == LayerState::Head {
            // Its user must not have to wait for the job to give the lease back.
            return self.cluster.cut(vec![(self.child.info.volume, None)]).await.map(|()| Step::Again);
        }
        let mut target = self.open_parent().await?;
        target.write_header(self.unmerged_header()).await?;
        if let Some(batch_size) = batch_size {
            target = Box::pin(self.drain(target, batch_size)).await?;
        }
        self.copy_all(&target).await?;
        target.write_header(self.merged_header()).await?;
        let child = &self.child.info;
        let epoch = target.lease.epoch();
        target.release().await;
        self.cluster.change(LayerRequest::MergeCommit { job, child: (child.data, child.epoch), epoch }).await?;
        Ok(Step::Done)
    }

    /// The parent's header from the first write on: it is not the deleted snapshot any more, also for a recovery.
    fn unmerged_header(&self) -> LayerHeader {
        LayerHeader { span: self.parent.span.max(self.child.info.span), ..LayerHeader::of(&self.parent, self.marker) }
    }

    /// Its header once it has all of the child.
    fn merged_header(&self) -> LayerHeader {
        let child = &self.child.info;
        let parent = &self.parent;
        let merged_from = Some((child.data, child.epoch, parent.layer));
        LayerHeader { parent: parent.parent, merged_from, ..LayerHeader::of(child, self.marker) }
    }

    /// Makes all of the child durable in the parent.
    async fn copy_all(&self, target: &OpenLayer) -> Result<(), Error> {
        let mut windows = Windows::up_to(self.child.info.span);
        while let Some(window) = windows.next([&self.child]).await? {
            let footprint = self.child.footprint(window).await?;
            self.copy_whiteouts(target, &footprint.whiteouts).await?;
            self.copy(target, &footprint.data).await?;
        }
        target.run(BlockOp::Flush).await.map(drop)
    }

    /// The bytes to copy before they are freed in the child; none if there is space for all that the parent lacks.
    async fn batch_size(&self, added: u64, has_run_out: bool) -> Result<Option<u64>, Error> {
        if (added == 0 && !has_run_out) || planted!("merge_copies_all_first") {
            return Ok(None);
        }
        let space = FreeSpace::read(self.cluster).await?;
        // Other jobs see the same free space.
        let demand = Demand::of(self.cluster, self.parent.data, None, added.saturating_mul(2)).await?;
        if !has_run_out && (added <= space.batch_size() || space.has_plenty_for(demand)) {
            return Ok(None);
        }
        Ok(Some(space.batch_size()))
    }

    async fn open_parent(&self) -> Result<OpenLayer, Error> {
        let target = OpenLayer::open(self.cluster, self.parent.data, LeaseMode::Exclusive).await?;
        target.join_chain(self.parent.parent.and(Some(&marker_block(&self.marker))));
        Ok(target)
    }

    async fn copy_whiteouts(&self, target: &OpenLayer, whiteouts: &BlockSet) -> Result<(), Error> {
        for run in whiteouts.iter().filter(|_| !planted!("merge_drops_whiteouts")) {
            target.zero(run.clone()).await?;
        }
        Ok(())
    }

    async fn copy(&self, target: &OpenLayer, set: &BlockSet) -> Result<(), Error> {
        let marker_block = marker_block(&self.marker);
        let copy = async |piece: Blocks| {
            for (kind, run, data) in blocks::runs(piece.start, &self.child.read(piece).await?, Some(&marker_block)) {
                match kind {
                    Stored::Absent => {}
                    Stored::Zeroed => target.zero(run).await?,
                    Stored::Data => target.write(run.start, data, WriteMode::MOVE).await?,
                }
            }
            Ok(())
        };
        self.progress.copy(set, copy).await
    }
}
