//! The sealing job of a volume: it freezes the head, and rewrites the frozen layers that are not in the volume's form
//! or that break the bounds on space and depth. Where space is short, it [prunes](prune) them first.

mod tiers;

use super::rewrite::{self, Sources, Weight, is_conflict};
use super::space::{Demand, FreeSpace};
use super::{Progress, ROUNDS_MAX, prune};
use crate::cluster::Backoff;
use crate::{Cluster, Error};
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, Duration, VolumeId};
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo, LayerState};
use cairn_wire::mds::stripes::{LayerRun, SealEffort, SealPlan, SealedForm, StripeRequest};
use cairn_wire::mds::{MdsError, MdsRequest};

/// A layer is merged with those above it when less than this percentage of it is live.
const LIVE_PERCENT_MIN: u64 = 67;
/// The same when an operator asks.
const LIVE_PERCENT_FULL: u64 = 98;
/// Most unnamed layers below a head.
const HEAD_DEPTH_MAX: usize = 8;
/// A snapshot may always have this many layers. It has no more when an operator asks.
const SNAPSHOT_DEPTH_MIN: usize = 3;

pub(super) async fn run(
    cluster: &Cluster,
    job: u64,
    volume: VolumeId,
    effort: SealEffort,
    progress: &Progress,
) -> Result<(), Error> {
    let mut backoff = Backoff::up_to(Duration::from_secs(1));
    let mut must_freeze = effort >= SealEffort::Head;
    let mut conflict = Error::Stale;
    let mut unfrozen = None;
    for _ in 0..ROUNDS_MAX {
        let plan = match cluster.seal_plan(volume).await {
            Err(error) if error.is_not_found() => return Ok(()),
            plan => plan?,
        };
        if let Some(obstacle) = plan.obstacle {
            // The agents queue the job again when the obstacle is gone.
            let is_awaited = effort == SealEffort::Full || plan.form.is_none();
            return if is_awaited { Err(MdsError::Refused(obstacle).into()) } else { Ok(()) };
        }
        let round = async {
            if must_freeze && (plan.form.is_some() || effort == SealEffort::Head) {
                match freeze_head(cluster, volume, &plan).await {
                    Err(error) if error.lacks_space() => unfrozen = Some(error),
                    outcome => outcome?,
                }
                must_freeze = false;
                return Ok(false);
            }
            // A run that finds no space must not hold up one that would free some.
            let mut shortage = None;
            for run in &plan.runs {
                match seal_run(cluster, job, run, &plan, effort, progress).await {
                    Err(error) if error.lacks_space() => shortage = Some(error),
                    outcome => outcome?,
                }
            }
            shortage.or(unfrozen.take()).map_or(Ok(true), Err)
        };
        match round.await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) if is_conflict(&error) => {
                conflict = error;
                backoff.pause(cluster).await;
            }
            Err(error) => return Err(error),
        }
    }
    Err(conflict)
}

async fn freeze_head(cluster: &Cluster, volume: VolumeId, plan: &SealPlan) -> Result<(), Error> {
    let chain = cluster.chain(ChainOf::Volume(volume)).await?;
    if chain.layers.get(1).is_some_and(|below| below.state == LayerState::Closing) {
        cluster.settle(volume).await?;
        return Err(Error::Stale);
    }
    if super::touched(cluster, &chain).await? == 0 {
        return Ok(());
    }
    // After the cut, overwriting its blocks needs space. So it is made only if they can be sealed, or if it frees some.
    let head = &chain.layers[..1];
    let mut refusal = Ok(());
    if plan.form.is_some() {
        let weights = Sources::new(cluster, head, chain.chunk_size).weigh().await?;
        match rewrite::check_space(cluster, head, &weights, plan.form).await {
            Ok(()) => return cluster.cut(vec![(volume, None)]).await,
            Err(error) if error.lacks_space() => refusal = Err(error),
            Err(error) => return Err(error),
        }
    }
    let below = plan.runs.iter().find(|run| run.is_below_head && Some(run.top) == head[0].parent);
    match below {
        Some(run) if prunes() && prune::gains_by_cut(cluster, &chain, run.count as usize).await? => {
            cluster.cut(vec![(volume, None)]).await
        }
        _ => refusal,
    }
}

fn prunes() -> bool {
    !planted!("runs_are_not_pruned")
}

/// The layers of a run, and their weights if they were asked for.
struct Run {
    chain: Chain,
    weights: Vec<Weight>,
    /// The number of layers from the top down to the deepest that is not in the volume's form.
    unfit: usize,
}

impl Run {
    async fn load(
        cluster: &Cluster,
        run: &LayerRun,
        form: Option<SealedForm>,
        must_weigh: bool,
    ) -> Result<Self, Error> {
        let mut chain = cluster.chain(ChainOf::Layer(run.top)).await?;
        chain.layers = chain.layers.get(..run.count as usize).ok_or(Error::Stale)?.to_vec();
        let layers = &chain.layers;
        let unfit =
            layers.iter().rposition(|layer| layer.sealed.map(|sealed| sealed.form) != form).map_or(0, |last| last + 1);
        let weights = if must_weigh || (unfit < layers.len() && form.is_some()) {
            Sources::new(cluster, layers, chain.chunk_size).weigh().await?
        } else {
            Vec::new()
        };
        Ok(Self { chain, weights, unfit })
    }

    /// The weights before any stripe was pruned. Only a rewrite frees the shards and records that those leave behind.
    fn weights_as_sealed(&self) -> Vec<Weight> {
        let as_sealed = |(layer, weight): (&LayerInfo, &Weight)| {
            let packed = layer.sealed.map_or(weight.packed, |sealed| sealed.data_size());
            let stored = (u128::from(packed) * u128::from(weight.stored)).checked_div(weight.packed.into());
            Weight { stored: stored.map_or(packed, |stored| stored as u64), live: weight.live, packed }
        };
        self.chain.layers.iter().zip(&self.weights).map(as_sealed).collect()
    }

    /// True when the cluster is nearly full, or would be with a copy of the first `count` layers.
    async fn is_short_of_space(
        &self,
        cluster: &Cluster,
        form: Option<SealedForm>,
        count: usize,
    ) -> Result<bool, Error> {
        let live: u64 = self.weights[..count].iter().map(|weight| weight.live).sum();
        let demand = Demand::of(cluster, self.chain.layers[0].data, form, live.max(1 << 20)).await?;
        Ok(!FreeSpace::read(cluster).await?.has_plenty_for(demand))
    }

    /// Tells the metadata servers how much the pruned layers still store.
    async fn report_pruned(&self, cluster: &Cluster) -> Result<(), Error> {
        for (layer, weight) in self.chain.layers.iter().zip(&self.weights).skip(1) {
            if layer.sealed.is_some_and(|sealed| weight.packed < sealed.data_size()) {
                let request = StripeRequest::Pruned { data: layer.data, blocks: weight.packed / BLOCK_SIZE_U64 };
                cluster.call(MdsRequest::Stripe(request)).await?;
            }
        }
        Ok(())
    }
}

async fn seal_run(
    cluster: &Cluster,
    job: u64,
    planned: &LayerRun,
    plan: &SealPlan,
    effort: SealEffort,
    progress: &Progress,
) -> Result<(), Error> {
    let form = plan.form;
    // Replicated layers are merged in place, by other jobs.
    if planned.is_in_form && (planned.count == 1 || form.is_none()) {
        return Ok(());
    }
    let count_of = |run: &Run, weights: &[Weight]| {
        if run.unfit == run.chain.layers.len() || form.is_none() {
            return run.chain.layers.len();
        }
        if effort == SealEffort::Full {
            let depth_max = if planned.is_below_head { HEAD_DEPTH_MAX } else { SNAPSHOT_DEPTH_MIN };
            return choose(weights, run.unfit, LIVE_PERCENT_FULL, depth_max);
        }
        if planned.is_below_head {
            return choose(weights, run.unfit, LIVE_PERCENT_MIN, HEAD_DEPTH_MAX);
        }
        let deep_count = plan.runs.iter().filter(|run| run.count > 1).count();
        tiers::choose(weights, run.unfit, tiers::depth_max(plan.runs.len() - deep_count, deep_count))
    };
    let may_prune = planned.count > 1 && prunes();
    let mut run = Run::load(cluster, planned, form, may_prune).await?;
    let mut count = count_of(&run, &run.weights_as_sealed());
    if may_prune && run.is_short_of_space(cluster, form, count).await? {
        let pruned = match Box::pin(prune::run(cluster, &run.chain.layers, progress)).await {
            Err(error) if !error.lacks_space() => return Err(error),
            outcome => outcome,
        };
        run = Run::load(cluster, planned, form, true).await?;
        run.report_pruned(cluster).await?;
        // Once the top is sealed, it cannot take the live blocks of the stripes that are left.
        pruned?;
        count = count_of(&run, &run.weights);
    }
    if count == 0 {
        return Ok(());
    }
    let Run { chain, unfit, .. } = run;
    let outcome = rewrite::run(cluster, job, &chain, form, &chain.layers[..count], progress).await;
    if matches!(outcome, Err(Error::Mds(MdsError::NoSpace(_)))) && form.is_some() && (1..count).contains(&unfit) {
        // Sealing without the merge needs less space, and frees some. The job still reports that it could not merge.
        Box::pin(rewrite::run(cluster, job, &chain, form, &chain.layers[..unfit], progress)).await?;
    }
    outcome
}

/// How many layers from the top are rewritten as one. The first `unfit` have to be.
fn choose(weights: &[Weight], unfit: usize, live_percent_min: u64, depth_max: usize) -> usize {
    let is_wasteful = |weight: &Weight| weight.live * 100 < weight.stored * live_percent_min;
    let mut count = weights.iter().rposition(is_wasteful).map_or(0, |last| last + 1).max(unfit);
    if weights.len() + 1 - count.max(1) > depth_max {
        // Going on until a larger layer is met keeps a block from being rewritten by every later merge.
        count = weights.len() + 1 - depth_max;
        while weights
            .get(count)
            .is_some_and(|next| next.live <= weights[..count].iter().map(|weight| weight.live).sum())
        {
            count += 1;
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;
    use std::collections::BTreeSet;

    const BLOCKS: u64 = 2048;

    /// Seals `rounds` heads into a model of the layers, and checks the bounds after each. Returns the blocks written.
    fn seal_heads(rounds: u64, mut head: impl FnMut(u64) -> BTreeSet<u64>) -> u64 {
        let mut layers: Vec<BTreeSet<u64>> = Vec::new();
        let mut written: u64 = 0;
        for round in 0..rounds {
            layers.insert(0, head(round));
            let mut live = BTreeSet::<u64>::new();
            let weigh = |layer: &BTreeSet<u64>| Weight {
                stored: layer.len() as u64,
                packed: layer.len() as u64,
                live: layer.iter().filter(|block| live.insert(**block)).count() as u64,
            };
            let count = choose(&layers.iter().map(weigh).collect::<Vec<_>>(), 1, LIVE_PERCENT_MIN, HEAD_DEPTH_MAX);
            let merged: BTreeSet<u64> = layers.drain(..count).flatten().collect();
            written += merged.len() as u64;
            layers.insert(0, merged);
            let stored: usize = layers.iter().map(BTreeSet::len).sum();
            assert!(layers.len() <= 8 && 2 * stored <= 3 * live.len(), "{} layers, {stored} blocks", layers.len());
        }
        written
    }

    #[test]
    fn a_sequential_fill_is_sealed_once() {
        assert_eq!(seal_heads(8, |round| (round * BLOCKS / 8..(round + 1) * BLOCKS / 8).collect()), BLOCKS);
    }

    #[test]
    fn random_overwrites_keep_space_and_depth_within_the_bounds() {
        let mut rng = Rng::new(1);
        for size in [4, 32, BLOCKS / 8, BLOCKS] {
            let random = |round| match round {
                0 => (0..BLOCKS).collect(),
                _ => (0..size).map(|_| rng.below(BLOCKS)).collect(),
            };
            let written = seal_heads(100, random) - BLOCKS;
            assert!(written < 6 * 100 * size, "{written} blocks were written for heads of {size}");
        }
    }
}
