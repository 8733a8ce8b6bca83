//! The sealing job of a volume: it freezes the head, and rewrites the frozen layers that are not in the volume's form
//! or that break the bounds on space and depth.

use super::rewrite::{self, Sources, Weight, is_conflict};
use super::{Progress, ROUNDS_MAX};
use crate::cluster::Backoff;
use crate::{Cluster, Error};
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::layers::{ChainOf, LayerState};
use cairn_wire::mds::stripes::{LayerRun, SealEffort, SealedForm};

/// A layer is merged with those above it when less than this percentage of it is live.
const LIVE_PERCENT_MIN: u64 = 67;
/// The same when an operator asks.
const LIVE_PERCENT_FULL: u64 = 98;
/// Most unnamed layers below a head.
const HEAD_DEPTH_MAX: usize = 8;
/// Most layers that make up one snapshot.
const SNAPSHOT_DEPTH_MAX: usize = 3;

pub(super) async fn run(
    cluster: &Cluster,
    job: u64,
    volume: VolumeId,
    effort: SealEffort,
    progress: &Progress,
) -> Result<(), Error> {
    let (mut backoff, mut must_freeze) = (Backoff::up_to(Duration::from_secs(1)), effort >= SealEffort::Head);
    let (mut conflict, mut unfrozen) = (Error::Stale, None);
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
            if must_freeze && plan.form.is_some() {
                match freeze_head(cluster, volume, plan.form).await {
                    Err(error) if error.lacks_space() => unfrozen = Some(error),
                    outcome => outcome?,
                }
                must_freeze = false;
                return Ok(false);
            }
            // A run that finds no space must not hold up one that would free some.
            let mut shortage = None;
            for run in &plan.runs {
                match seal_run(cluster, job, run, (plan.form, effort), progress).await {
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

async fn freeze_head(cluster: &Cluster, volume: VolumeId, form: Option<SealedForm>) -> Result<(), Error> {
    let chain = cluster.chain(ChainOf::Volume(volume)).await?;
    if chain.layers.get(1).is_some_and(|below| below.state == LayerState::Closing) {
        cluster.settle(volume).await?;
        return Err(Error::Stale);
    }
    if super::touched(cluster, &chain).await? > 0 {
        // After the cut, overwriting its blocks needs space. So it is made only if they can be sealed.
        let head = &chain.layers[..1];
        rewrite::check_space(cluster, (head, &Sources::new(cluster, head, chain.chunk_size).weigh().await?), form)
            .await?;
        cluster.cut(vec![(volume, None)]).await?;
    }
    Ok(())
}

async fn seal_run(
    cluster: &Cluster,
    job: u64,
    run: &LayerRun,
    (form, effort): (Option<SealedForm>, SealEffort),
    progress: &Progress,
) -> Result<(), Error> {
    // Replicated layers are merged in place, by other jobs.
    if run.is_in_form && (run.count == 1 || form.is_none()) {
        return Ok(());
    }
    let chain = cluster.chain(ChainOf::Layer(run.top)).await?;
    let layers = chain.layers.get(..run.count as usize).ok_or(Error::Stale)?;
    let unfit = layers.iter().rposition(|layer| layer.sealed.map(|it| it.form) != form).map_or(0, |last| last + 1);
    let count = match unfit == layers.len() || form.is_none() {
        true => layers.len(),
        false => choose(
            &Sources::new(cluster, layers, chain.chunk_size).weigh().await?,
            unfit,
            if effort == SealEffort::Full { LIVE_PERCENT_FULL } else { LIVE_PERCENT_MIN },
            if run.is_below_head { HEAD_DEPTH_MAX } else { SNAPSHOT_DEPTH_MAX },
        ),
    };
    if count == 0 {
        return Ok(());
    }
    let outcome = rewrite::run(cluster, job, (&chain, form), &layers[..count], progress).await;
    if matches!(outcome, Err(Error::Mds(MdsError::NoSpace(_)))) && form.is_some() && (1..count).contains(&unfit) {
        // Sealing without the merge needs less space, and frees some. The job still reports that it could not merge.
        Box::pin(rewrite::run(cluster, job, (&chain, form), &layers[..unfit], progress)).await?;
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
        while weights.get(count).is_some_and(|next| next.live <= weights[..count].iter().map(|it| it.live).sum()) {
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
        let (mut layers, mut written): (Vec<BTreeSet<u64>>, u64) = (Vec::new(), 0);
        for round in 0..rounds {
            layers.insert(0, head(round));
            let mut live = BTreeSet::<u64>::new();
            let weigh = |layer: &BTreeSet<u64>| Weight {
                stored: layer.len() as u64,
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
