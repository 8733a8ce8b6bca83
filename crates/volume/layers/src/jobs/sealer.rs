//! Decides when the head of an erasure-coded volume is sealed. Only the chunk servers know how much a head holds, so
//! the agents look, and queue the job.

use super::rewrite::Sources;
use crate::{Cluster, Error};
use cairn_types::{Duration, Epoch, Instant, VolumeId};
use cairn_wire::mds::jobs::JobState;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::stripes::SealEffort;
use futures::future::LocalBoxFuture;
use std::collections::BTreeMap;

/// A head is sealed when it holds this fraction of the volume's size.
const HEAD_FRACTION: u64 = 8;
const HEAD_SIZE_MAX: u64 = 64 << 30;
/// A volume whose chunk servers do not answer holds the others up for this long.
const LOOK_DEADLINE: Duration = Duration::from_secs(30);
/// The pause after a round is at least this many times as long as the round.
const PAUSE_FACTOR: u32 = 4;

/// When heads are sealed.
#[derive(Clone, Copy, Debug)]
pub struct SealPolicy {
    /// The shortest time between two looks at a volume.
    pub look_every: Duration,
    /// A head that has not grown for this long is sealed. A failed or cancelled job is queued again after this time.
    pub idle: Duration,
    /// A head with fewer bytes is left as it is.
    pub head_size_min: u64,
}

impl Default for SealPolicy {
    fn default() -> Self {
        Self { look_every: Duration::from_secs(5), idle: Duration::from_secs(300), head_size_min: 4 << 20 }
    }
}

/// What an agent remembers of a volume.
#[derive(Default)]
struct Seen {
    /// The head, the bytes in it, and since when it has had as many.
    head: Option<(VolumeId, u64, Instant)>,
    /// The epoch of the head, if nobody held it when it was measured.
    closed_at: Option<Epoch>,
    /// The last job that this agent queued, and when it was last seen unfinished.
    job: Option<(u64, Instant)>,
}

/// Queues sealing jobs for as long as it is polled.
pub fn run_sealer(cluster: Cluster, policy: SealPolicy) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let mut seen: BTreeMap<VolumeId, Seen> = BTreeMap::new();
        loop {
            let begun = cluster.backend().now();
            if let Ok(volumes) = cluster.encoded_volumes().await {
                seen.retain(|volume, _| volumes.binary_search(volume).is_ok());
                for volume in volumes {
                    // What fails now is tried in the next round.
                    cluster
                        .within(LOOK_DEADLINE, look(&cluster, volume, policy, seen.entry(volume).or_default()))
                        .await;
                }
            }
            let took = cluster.backend().now().saturating_since(begun);
            cluster.backend().sleep(policy.look_every.max(took.min(LOOK_DEADLINE) * PAUSE_FACTOR)).await;
        }
    })
}

async fn look(cluster: &Cluster, volume: VolumeId, policy: SealPolicy, seen: &mut Seen) -> Result<(), Error> {
    let now = cluster.backend().now();
    if let Some((job, since)) = &mut seen.job {
        match cluster.job(*job).await.map(|job| job.state) {
            Ok(JobState::Failed | JobState::Cancelled) if now.saturating_since(*since) < policy.idle => return Ok(()),
            Ok(state) if !state.is_final() => {
                *since = now;
                return Ok(());
            }
            _ => seen.job = None,
        }
    }
    let plan = cluster.seal_plan(volume).await?;
    if plan.obstacle.is_some() {
        return Ok(());
    }
    let chain = cluster.chain(ChainOf::Volume(volume)).await?;
    let (head, closed_at) = (&chain.layers[0], Some(chain.layers[0].epoch).filter(|_| !chain.layers[0].held));
    let before = seen.head.filter(|(data, ..)| *data == head.data);
    let bytes = match before {
        Some((_, bytes, _)) if closed_at.is_some() && closed_at == seen.closed_at => bytes,
        _ => Sources::new(cluster, &chain.layers[..1], chain.chunk_size).touched().await?,
    };
    let since = before.filter(|(_, old, _)| *old == bytes).map_or(now, |(.., since)| since);
    (seen.head, seen.closed_at) = (Some((head.data, bytes, since)), closed_at);
    let is_large = bytes >= (head.size / HEAD_FRACTION).min(HEAD_SIZE_MAX);
    let effort = match bytes >= policy.head_size_min && (is_large || now.saturating_since(since) >= policy.idle) {
        true => SealEffort::Head,
        false if plan.runs.iter().any(|run| !run.is_in_form) => SealEffort::Frozen,
        false => return Ok(()),
    };
    seen.job = Some((cluster.seal(volume, effort).await?, now));
    Ok(())
}
