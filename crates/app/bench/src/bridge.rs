//! The suite `bridge`: exports, moves, replication and failover between two clusters on this machine.

use super::load::{self, Direction, Shape};
use super::report::{Goal, Line};
use super::{BenchArgs, report_of, suite};
use anyhow::{Context as _, Result, ensure};
use cairn_access::Attachment as Volume;
use cairn_admin::{Local, volumes};
use cairn_bridge::exports::{self, NewPeerExport};
use cairn_bridge::mirror::{self, NewMirror};
use cairn_bridge::moves::{self, MoveState, NewMove};
use cairn_bridge::replication::{self, Failover, NewReplication};
use cairn_bridge::{Site, peers};
use cairn_client::LocalClient;
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_export::Cluster;
use cairn_types::VolumeId;
use cairn_wire::mds::SessionKind;
use cairn_wire::mds::layers::ChainOf;
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

const SPAN: u64 = 256 << 20;
const ROUNDS: usize = 5;
const ROUND_TIME: Duration = Duration::from_secs(1);
/// One block in so many is changed between two recovery points.
const CHANGE_STRIDE: usize = 17;
/// The smallest region of a mirror's log.
const REGION_SIZE: usize = 4 << 20;
const FAILOVER_VOLUMES: usize = 100;

struct Bench {
    site: Site,
    cluster: Cluster,
    /// The two clusters as front ends see them.
    here: cairn_access::Site,
    there: cairn_access::Site,
    peer: String,
    span: u64,
}

/// Runs the suite, always in two quickstart clusters of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    if !suite::is_in_own_quickstart() {
        let size = args.size.unwrap_or(SPAN).to_string();
        let words = ["bench", "--suite", "bridge", "--size", &size];
        return suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", "2G", "--clusters", "2"], &words);
    }
    super::awake::hold();
    let peer = std::env::var("CAIRN_PEER").context("find the second cluster")?;
    let other = Context::of(&peer, &cairn_client::cluster::config_dir()).client_config(SessionKind::Client, "bench")?;
    let own = context.client_config(SessionKind::Client, "bench")?;
    let lines = context.with_local(async |local: &Local| {
        let own = LocalClient::connect(own).await?;
        let other = LocalClient::connect(other).await?;
        let here = front_end(&own);
        let there = front_end(&other);
        let site = Site::new(local);
        let cluster = local.cluster.clone();
        let span = args.size.unwrap_or(SPAN);
        let bench = Bench { site, cluster, here, there, peer, span };
        let mut lines = vec![bench.export().await?, bench.stall().await?, bench.increment().await?];
        lines.extend(bench.mirror().await?);
        lines.push(bench.failover().await?);
        own.close().await?;
        other.close().await?;
        Ok(lines)
    })?;
    report_of(&lines)
}

fn front_end(client: &cairn_client::LocalClient) -> cairn_access::Site {
    cairn_access::Site::new(&cairn_admin::Local { client: client.clone(), cluster: cairn_export::attach(client) })
}

async fn open(site: &cairn_access::Site, name: &str) -> Result<Volume> {
    let of = ChainOf::Volume(site.cluster.volume(name).await?.volume);
    Ok(cairn_access::open(site, of, cairn_access::Options::default()).await?)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

impl Bench {
    async fn filled(&self, name: &str, span: u64) -> Result<(VolumeId, Volume)> {
        let id = volumes::create(&self.cluster, Some(name.to_owned()), span, Default::default()).await?;
        let volume = open(&self.here, name).await?;
        load::fill(&volume, span).await?;
        Ok((id, volume))
    }

    async fn replicate(&self, name: &str) -> Result<()> {
        let volume = Some(name.to_owned());
        let to = self.peer.clone();
        let new =
            NewReplication { volume, tag: None, to, every_seconds: Some(86_400), keep: None, bandwidth_limit: None };
        Ok(replication::create(&self.site, new).await.map(drop)?)
    }

    async fn export(&self) -> Result<Line> {
        let (_, local) = self.filled("local", self.span).await?;
        self.filled("exported", self.span).await?.1.close().await?;
        exports::create(&self.site, NewPeerExport { name: "exported".into(), to: self.peer.clone(), read_only: false })
            .await?;
        let remote = open(&self.there, "exported").await?;
        let shape = Shape { duration: ROUND_TIME, ..Shape::random(Direction::Read, 1) };
        let mut added = Vec::new();
        let mut trips = Vec::new();
        for _ in 0..ROUNDS {
            let baseline = load::drive(&local, &shape, self.span).await?.p50_us;
            added.push(load::drive(&remote, &shape, self.span).await?.p50_us - baseline);
            let trip = peers::list(&self.site).await?.first().and_then(|peer| peer.round_trip_us);
            trips.push(trip.context("the peer does not answer")? as f64);
        }
        local.close().await?;
        remote.close().await?;
        let added = median(added);
        let trip = median(trips);
        let note = format!("{added:.0} us more for a 4 KiB read; a round trip takes {trip:.0} us");
        Ok(Line::new("export: round trips added", added / trip, "x", Goal::AtMost, 1.5, note))
    }

    async fn stall(&self) -> Result<Line> {
        let (id, volume) = self.filled("moved", self.span).await?;
        let shape = Shape { duration: Duration::from_secs(3600), ..Shape::random(Direction::Write, 1) };
        let over = Rc::new(Cell::new(false));
        let begun = Instant::now();
        let moved = async {
            let ended = async {
                moves::start(&self.site, NewMove { volume: "moved".into(), to: self.peer.clone(), bandwidth_limit: 0 })
                    .await?;
                moves::wait(&self.site, id, |_| ()).await
            };
            let ended = ended.await;
            over.set(true);
            ended
        };
        let (figures, moved) = tokio::join!(load::drive_until(&volume, &shape, self.span, &over), moved);
        ensure!(moved?.state == MoveState::Done, "the volume has not moved");
        volume.close().await?;
        let note = format!("the move took {:.1} s under 4 KiB writes", begun.elapsed().as_secs_f64());
        Ok(Line::new("move: longest write", figures?.max_us / 1000.0, "ms", Goal::AtMost, 1000.0, note))
    }

    async fn increment(&self) -> Result<Line> {
        let (_, volume) = self.filled("replicated", self.span).await?;
        self.replicate("replicated").await?;
        let total = async || -> Result<u64> {
            let synced = replication::sync(&self.site, vec!["replicated".to_owned()]).await?;
            Ok(synced.first().context("it is not replicated")?.total_bytes)
        };
        let before = total().await?;
        let data = Buf::copy_from(&[7; 4096]);
        let mut changed = 0;
        for offset in (0..self.span).step_by(CHANGE_STRIDE * data.len()) {
            volume.run(BlockOp::Write { offset, data: data.clone(), fua: false }).await?;
            changed += data.len();
        }
        let sent = total().await? - before;
        volume.close().await?;
        let note = format!("{sent} bytes for {changed} in scattered 4 KiB blocks, without TLS and TCP");
        Ok(Line::new(
            "increment: bytes sent per byte changed",
            sent as f64 / changed as f64,
            "x",
            Goal::AtMost,
            1.1,
            note,
        ))
    }

    /// Compares a mirror with the plain and the exported volume of [`Bench::export`].
    async fn mirror(&self) -> Result<Vec<Line>> {
        self.filled("mirrored", self.span).await?.1.close().await?;
        mirror::create(&self.site, NewMirror { volume: "mirrored".into(), to: self.peer.clone() }).await?;
        while mirror::list(self.site.store()).await?.iter().any(|it| it.state != "in-sync") {
            tokio::time::sleep(ROUND_TIME / 10).await;
        }
        let local = open(&self.here, "local").await?;
        let remote = open(&self.there, "exported").await?;
        let mirrored = open(&self.here, "mirrored").await?;
        let mut cold = Vec::new();
        for offset in (0..self.span).step_by(REGION_SIZE) {
            let begun = Instant::now();
            mirrored.run(BlockOp::Write { offset, data: Buf::copy_from(&[7; 4096]), fua: false }).await?;
            cold.push(begun.elapsed().as_secs_f64() * 1e6);
        }
        let p50 = async |volume: &Volume, direction| -> Result<f64> {
            Ok(load::drive(volume, &Shape { duration: ROUND_TIME, ..Shape::random(direction, 1) }, self.span)
                .await?
                .p50_us)
        };
        let mut rounds: [Vec<f64>; 4] = Default::default();
        for _ in 0..ROUNDS {
            rounds[0].push(p50(&mirrored, Direction::Write).await?);
            rounds[1].push(p50(&remote, Direction::Write).await?);
            rounds[2].push(p50(&mirrored, Direction::Read).await?);
            rounds[3].push(p50(&local, Direction::Read).await?);
        }
        for volume in [local, remote, mirrored] {
            volume.close().await?;
        }
        mirror::delete(&self.site, "mirrored").await?;
        let [write, remote, read, plain] = rounds.map(median);
        let cold = median(cold);
        let writes = format!("{write:.0} us against {remote:.0} us; {cold:.0} us in a region that is not dirty yet");
        let reads = format!("{read:.0} us against {plain:.0} us");
        Ok(vec![
            Line::new("mirror: write / remote write", write / remote, "x", Goal::AtMost, 1.2, writes),
            Line::new("mirror: read / plain read", read / plain, "x", Goal::AtMost, 1.1, reads),
        ])
    }

    async fn failover(&self) -> Result<Line> {
        let volumes: Vec<String> = (0..FAILOVER_VOLUMES).map(|number| format!("vm{number}")).collect();
        for name in &volumes {
            self.filled(name, 1 << 20).await?.1.close().await?;
            self.replicate(name).await?;
        }
        replication::sync(&self.site, volumes.clone()).await?;
        let begun = Instant::now();
        let switched = replication::failover(&self.site, Failover { volumes, ..Failover::default() }).await?;
        let took = begun.elapsed().as_secs_f64();
        ensure!(switched.iter().filter(|it| it.error.is_none()).count() == FAILOVER_VOLUMES, "{switched:?}");
        Ok(Line::new("planned failover of 100 volumes", took, "s", Goal::AtMost, 10.0, String::new()))
    }
}
