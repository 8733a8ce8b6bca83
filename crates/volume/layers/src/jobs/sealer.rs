//! Decides when the head of an erasure-coded or compressed volume is sealed. Only the chunk servers know how much a
//! head holds, so the agents look, and queue the job.
//!
//! An agent looks at a volume when the change feed names it, and then until its head has stopped growing. Writes into
//! chunks that exist are not in the feed, so each round also looks at one other volume that is held, and at one of all.
//! The cost of a round in an idle cluster therefore does not depend on the number of volumes.

use super::rewrite::Sources;
use super::{Observer, Round};
use crate::{Cluster, Error};
use cairn_types::{Duration, Epoch, Instant, VolumeId};
use cairn_wire::mds::ask::services;
use cairn_wire::mds::compression::COMPRESSED_FILE_SIZE_MIN;
use cairn_wire::mds::jobs::JobState;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::services::{Change, Filter};
use cairn_wire::mds::stripes::SealEffort;
use futures::future::LocalBoxFuture;
use std::collections::{BTreeMap, BTreeSet};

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
    /// The shortest time between two checks of a volume.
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

/// When a volume is to be checked again.
enum Next {
    At(Instant),
    /// When it changes, or in its turn.
    Quiet {
        is_held: bool,
    },
    /// It has no encoding, or is gone.
    Never,
}

/// Volumes that are checked in round-robin order.
#[derive(Default)]
struct RoundRobin {
    volumes: BTreeSet<VolumeId>,
    last: VolumeId,
}

impl RoundRobin {
    fn take_turn(&mut self) -> Option<VolumeId> {
        let later = self.volumes.range(VolumeId(self.last.0 + 1)..).next();
        self.last = *later.or(self.volumes.first())?;
        Some(self.last)
    }

    fn set(&mut self, volume: VolumeId, takes_part: bool) {
        if takes_part {
            self.volumes.insert(volume)
        } else {
            self.volumes.remove(&volume)
        };
    }
}

struct Sealer {
    cluster: Cluster,
    policy: SealPolicy,
    seen: BTreeMap<VolumeId, Seen>,
    due: BTreeMap<VolumeId, Instant>,
    held: RoundRobin,
    quiet: RoundRobin,
    /// Changes up to here are in `due`; none while all volumes have to be listed.
    position: Option<u64>,
}

impl Sealer {
    /// Makes the volumes due that have changed.
    async fn catch_up(&mut self) -> Result<(), Error> {
        let end = self.cluster.ask(services::Changes { after: None }).await?.position;
        while let Some(after) = self.position.filter(|position| *position != end) {
            let filter = Filter { encoded: true, ..Filter::default() };
            let services::FeedPage { position, changes, missed } =
                self.cluster.ask(services::Watch { after, filter }).await?;
            for (_, change) in changes {
                if let Change::Encoded(volume) = change {
                    self.due.insert(volume, Instant(0));
                }
            }
            self.position = (!missed).then_some(position);
            if position >= end {
                break;
            }
        }
        if self.position.is_none() {
            self.due.extend(self.cluster.encoded_volumes().await?.into_iter().map(|volume| (volume, Instant(0))));
            self.position = Some(end);
        }
        Ok(())
    }

    async fn look_at_due(&mut self) {
        let now = self.cluster.backend().now();
        let due = self.due.iter().filter(|(_, at)| **at <= now).map(|(volume, _)| *volume);
        let volumes: BTreeSet<VolumeId> = due.chain(self.held.take_turn()).chain(self.quiet.take_turn()).collect();
        for volume in volumes {
            let looked = look(&self.cluster, volume, self.policy, self.seen.entry(volume).or_default());
            // What fails now is tried in the next round.
            let next = self.cluster.within(LOOK_DEADLINE, looked).await.and_then(Result::ok).unwrap_or(Next::At(now));
            self.held.set(volume, matches!(next, Next::Quiet { is_held: true }));
            self.quiet.set(volume, matches!(next, Next::Quiet { .. }));
            self.due.remove(&volume);
            match next {
                Next::At(at) => drop(self.due.insert(volume, at)),
                Next::Quiet { .. } => {}
                Next::Never => drop(self.seen.remove(&volume)),
            }
        }
    }
}

/// Queues sealing jobs for as long as it is polled.
pub fn run_sealer(cluster: Cluster, policy: SealPolicy) -> LocalBoxFuture<'static, ()> {
    run_observed_sealer(cluster, policy, Box::new(|_| ()))
}

/// As [`run_sealer`], and reports each round to an observer.
pub fn run_observed_sealer(cluster: Cluster, policy: SealPolicy, mut observe: Observer) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let mut sealer = Sealer {
            cluster: cluster.clone(),
            policy,
            seen: BTreeMap::new(),
            due: BTreeMap::new(),
            held: RoundRobin::default(),
            quiet: RoundRobin::default(),
            position: None,
        };
        loop {
            let begun = cluster.backend().now();
            observe(Round::Begun);
            let caught_up = sealer.catch_up().await;
            let looking = cluster.backend().now();
            if caught_up.is_ok() {
                sealer.look_at_due().await;
            }
            observe(Round::Ended(caught_up.as_ref().err()));
            let now = cluster.backend().now();
            let rest = now.saturating_since(looking).min(LOOK_DEADLINE) * PAUSE_FACTOR;
            cluster.backend().sleep((begun + policy.look_every).saturating_since(now).max(rest)).await;
        }
    })
}

async fn look(cluster: &Cluster, volume: VolumeId, policy: SealPolicy, seen: &mut Seen) -> Result<Next, Error> {
    let now = cluster.backend().now();
    if let Some((job, since)) = &mut seen.job {
        match cluster.job(*job).await.map(|job| job.state) {
            Ok(JobState::Failed | JobState::Cancelled) if now.saturating_since(*since) < policy.idle => {
                return Ok(Next::At(now));
            }
            Ok(state) if !state.is_final() => {
                *since = now;
                return Ok(Next::At(now));
            }
            _ => seen.job = None,
        }
    }
    let plan = match cluster.seal_plan(volume).await {
        Ok(plan) if plan.form.is_some() => plan,
        Err(error) if error.is_unavailable() => return Err(error),
        Ok(_) | Err(_) => return Ok(Next::Never),
    };
    if plan.obstacle.is_some() {
        return Ok(Next::At(now));
    }
    let chain = cluster.chain(ChainOf::Volume(volume)).await?;
    let head = &chain.layers[0];
    let closed_at = Some(chain.layers[0].epoch).filter(|_| !chain.layers[0].held);
    let before = seen.head.filter(|(data, ..)| *data == head.data);
    let bytes = match before {
        Some((_, bytes, _)) if closed_at.is_some() && closed_at == seen.closed_at => bytes,
        _ => Sources::new(cluster, &chain.layers[..1], chain.chunk_size).touched().await?,
    };
    let since = before.filter(|(_, old, _)| *old == bytes).map_or(now, |(.., since)| since);
    seen.head = Some((head.data, bytes, since));
    seen.closed_at = closed_at;
    let is_large = bytes >= (head.size / HEAD_FRACTION).min(HEAD_SIZE_MAX).max(policy.head_size_min);
    // A smaller file is compressed too, but only once and when it rests.
    let is_uncompressed = chain.layers.len() == 1 && plan.form.is_some_and(|form| form.encoding.compression.is_on());
    let is_sealable = bytes >= policy.head_size_min || (is_uncompressed && bytes >= COMPRESSED_FILE_SIZE_MIN);
    let is_idle = now.saturating_since(since) >= policy.idle;
    let is_held = closed_at.is_none();
    let effort = if is_sealable && (is_large || is_idle) {
        SealEffort::Head
    } else if plan.runs.iter().any(|run| !run.is_in_form) {
        SealEffort::Frozen
    } else if is_held && (since == now || is_sealable) {
        return Ok(Next::At(now));
    } else if is_sealable {
        return Ok(Next::At(since + policy.idle));
    } else {
        return Ok(Next::Quiet { is_held });
    };
    seen.job = Some((cluster.seal(volume, effort).await?, now));
    Ok(Next::At(now))
}
