//! The life of one fleet. A round stands for an hour: each machine writes, gets a snapshot, and loses its oldest.

use crate::cpu::Meter;
use crate::{encoding, load};
use anyhow::{Result, bail, ensure};
use cairn_client::LocalClient;
use cairn_command::context::{stat, topology};
use cairn_env::block::{BlockOp, BlockReply};
use cairn_env::{Buf, BufMut};
use cairn_export::{Cluster, Volume};
use cairn_stdx::Rng;
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::catalog::{Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::jobs::{JobKind, JobState};
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::stripes::Encoding;
use cairn_wire::mds::{CsState, MdsRequest, ask};
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Enough for the sealed layers of expired snapshots to be merged once.
pub(super) const ROUNDS: u64 = 20;
const SNAPSHOTS_KEPT: usize = 3;
const VOLUME_SIZE: u64 = 100 << 30;
const IMAGE_SIZE: u64 = 32 << 20;
const CHANGE_SIZE: u64 = 64 << 10;
const ENCODING: Encoding = Encoding::new(2, 1);
const MACHINES_AT_ONCE: usize = 16;
const ROLES: [&str; 4] = ["mds", "cs", "agent", "mgmt"];
const POLL_PERIOD: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(1200);

#[derive(Serialize, Deserialize)]
pub(super) struct Outcome {
    pub clones: u64,
    pub empty_jobs_per_second: f64,
    pub jobs_per_second: f64,
    pub copied_per_byte: f64,
    pub repair: RepairWait,
    pub cpu_seconds: f64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct RepairWait {
    pub seconds: f64,
    pub queued_count: usize,
}

struct Machine {
    id: VolumeId,
    disk: Volume,
    snapshots: RefCell<VecDeque<LayerId>>,
}

impl Machine {
    async fn start(cluster: &Cluster, name: String, source: VolumeSource, encoding: Option<Encoding>) -> Result<Self> {
        let change = VolumeChange { settings: Settings { encoding, ..Settings::default() }, ..VolumeChange::default() };
        let request = ask::catalog::Create { name: Some(name), source, change };
        let id = cluster.ask(request).await?.volume;
        Ok(Self { id, disk: cluster.open(ChainOf::Volume(id), false).await?, snapshots: RefCell::default() })
    }

    async fn take_snapshot(&self, cluster: &Cluster, name: &str) -> Result<()> {
        let taken = cluster.create_snapshots(&[self.id], name).await?;
        self.snapshots.borrow_mut().push_back(taken[0].layer);
        Ok(())
    }

    async fn expire(&self, cluster: &Cluster, kept: usize) -> Result<()> {
        if self.snapshots.borrow().len() <= kept {
            return Ok(());
        }
        let oldest = self.snapshots.borrow_mut().pop_front().expect("counted above");
        Ok(cluster.delete_snapshot(oldest).await?)
    }

    fn change(&self, round: u64) -> Buf {
        let mut data = BufMut::zeroed(CHANGE_SIZE as usize);
        Rng::new(self.id.0 * ROUNDS + round).fill(&mut data);
        data.freeze()
    }

    async fn live_round(&self, cluster: &Cluster, round: u64) -> Result<()> {
        self.disk.run(BlockOp::Write { offset: round * CHANGE_SIZE, data: self.change(round), fua: false }).await?;
        self.take_snapshot(cluster, &format!("hour{round}")).await?;
        self.expire(cluster, SNAPSHOTS_KEPT).await
    }

    async fn verify(&self) -> Result<()> {
        for round in 0..ROUNDS {
            let read = BlockOp::Read { offset: round * CHANGE_SIZE, len: CHANGE_SIZE as _ };
            let BlockReply::Data(pieces) = self.disk.run(read).await? else { bail!("a read has returned no data") };
            let is_same = pieces.iter().flat_map(|piece| piece.iter()).eq(self.change(round).iter());
            ensure!(is_same, "{} has lost its change of round {round}", self.id);
        }
        Ok(())
    }
}

async fn for_each(machines: &[Machine], work: impl AsyncFn(&Machine) -> Result<()>) -> Result<()> {
    futures::stream::iter(machines).map(|machine| work(machine)).buffer_unordered(MACHINES_AT_ONCE).try_collect().await
}

pub(super) async fn run(client: &LocalClient, cluster: &Cluster, clones: u64) -> Result<Outcome> {
    let pairs = vec![("mds.wd.offline_tout".to_owned(), "10".to_owned())];
    client.call(MdsRequest::ConfigSet { pairs }).await?;
    let machines = start_machines(cluster, clones).await?;
    let (encoded, replicated) = machines.split_at(machines.len() / 2);
    let empty_jobs_per_second = run_empty_jobs(cluster, replicated).await?;

    let read_before = read_bytes(client).await?;
    let first_job = await_jobs(cluster).await?;
    let meter = Meter::of_servers(&ROLES);
    let begun = Instant::now();
    live(cluster, &machines, 0..ROUNDS / 2).await?;
    // A meter does not count a process that has ended.
    let first_half_us = meter.used_us();
    let meter = Meter::of_servers(&ROLES);
    encoding::kill_a_server_with_data(cluster, client, encoded[0].id).await?;
    let round = live(cluster, &machines, ROUNDS / 2..ROUNDS / 2 + 1);
    let ((), repair) = futures::try_join!(round, watch_repair(client, cluster))?;
    let round_ended = Instant::now();
    while cluster.stripe_counts().await?.degraded > 0 {
        pause(round_ended, "the repairs to end").await?;
    }
    live(cluster, &machines, ROUNDS / 2 + 1..ROUNDS).await?;
    let job_count = await_jobs(cluster).await? - first_job;
    let cpu_seconds = (first_half_us + meter.used_us()) / 1e6;
    let jobs_per_second = job_count as f64 / begun.elapsed().as_secs_f64();

    let copied = read_bytes(client).await?.saturating_sub(read_before);
    let copied_per_byte = copied as f64 / (clones * ROUNDS * CHANGE_SIZE) as f64;
    for_each(&machines, Machine::verify).await?;
    Ok(Outcome { clones, empty_jobs_per_second, jobs_per_second, copied_per_byte, repair, cpu_seconds })
}

/// The first half is erasure-coded.
async fn start_machines(cluster: &Cluster, clones: u64) -> Result<Vec<Machine>> {
    let image = Machine::start(cluster, "image".to_owned(), VolumeSource::Empty(VOLUME_SIZE), None).await?;
    load::fill(&image.disk, IMAGE_SIZE).await?;
    image.take_snapshot(cluster, "golden").await?;
    let golden = image.snapshots.borrow()[0];
    image.disk.close().await?;
    let start = |number: u64| {
        let encoding = (number < clones / 2).then_some(ENCODING);
        Machine::start(cluster, format!("vm{number}"), VolumeSource::Clone(golden), encoding)
    };
    futures::stream::iter(0..clones).map(start).buffered(MACHINES_AT_ONCE).try_collect().await
}

/// Returns the merges a second.
async fn run_empty_jobs(cluster: &Cluster, machines: &[Machine]) -> Result<f64> {
    for name in ["first", "second"] {
        for_each(machines, async |machine| machine.take_snapshot(cluster, name).await).await?;
    }
    let first_job = await_jobs(cluster).await?;
    let begun = Instant::now();
    for_each(machines, async |machine| machine.expire(cluster, 1).await).await?;
    let job_count = await_jobs(cluster).await? - first_job;
    Ok(job_count as f64 / begun.elapsed().as_secs_f64())
}

async fn live(cluster: &Cluster, machines: &[Machine], rounds: std::ops::Range<u64>) -> Result<()> {
    for round in rounds {
        let begun = Instant::now();
        for_each(machines, async |machine| machine.live_round(cluster, round).await).await?;
        await_jobs(cluster).await?;
        eprintln!("{} clones: round {} of {ROUNDS} took {:.1?}", machines.len(), round + 1, begun.elapsed());
    }
    Ok(())
}

async fn pause(since: Instant, awaited: &str) -> Result<()> {
    ensure!(since.elapsed() < WAIT_MAX, "gave up waiting for {awaited}");
    tokio::time::sleep(POLL_PERIOD).await;
    Ok(())
}

/// Waits until the queue is empty, and returns the id of the last job.
async fn await_jobs(cluster: &Cluster) -> Result<u64> {
    let begun = Instant::now();
    // Listing a long queue again and again would count as CPU time of the cluster.
    while let Some(last) = cluster.jobs(true).await?.pop() {
        while cluster.job(last.id).await.is_ok_and(|job| !job.state.is_final()) {
            pause(begun, "the jobs").await?;
        }
    }
    let jobs = cluster.jobs(false).await?;
    if let Some(job) = jobs.iter().find(|job| job.state == JobState::Failed) {
        bail!("job {} has failed: {}", job.id, job.error.as_deref().unwrap_or_default());
    }
    Ok(jobs.last().map_or(0, |job| job.id))
}

async fn watch_repair(client: &LocalClient, cluster: &Cluster) -> Result<RepairWait> {
    let killed = Instant::now();
    while !topology(client).await?.1.iter().any(|cs| cs.state == CsState::Offline) {
        pause(killed, "the disk to be offline").await?;
    }
    let offline = Instant::now();
    loop {
        let (repairs, others): (Vec<_>, Vec<_>) =
            cluster.jobs(false).await?.into_iter().partition(|job| matches!(job.kind, JobKind::Repair { .. }));
        if repairs.iter().any(|job| job.state == JobState::Running || job.done > 0) {
            let queued_count = others.iter().filter(|job| job.state == JobState::Queued).count();
            return Ok(RepairWait { seconds: offline.elapsed().as_secs_f64(), queued_count });
        }
        pause(offline, "a repair").await?;
    }
}

/// The machines only write, so all that is read is a copy.
async fn read_bytes(client: &LocalClient) -> Result<u64> {
    tokio::time::sleep(encoding::REPORT_TIME).await;
    Ok(stat(client).await?.cs.iter().map(|cs| cs.stats.read_bytes).sum())
}
