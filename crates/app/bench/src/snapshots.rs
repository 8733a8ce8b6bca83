//! The suite `snapshots`: what layers cost, each figure beside that of a plain volume in the same run.

use super::load::{self, Direction, Shape};
use super::report::{Goal, Line};
use super::{BenchArgs, report_of, suite};
use anyhow::{Result, ensure};
use cairn_client::LocalClient;
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_env::block::{BlockDevice, BlockOp};
use cairn_env::{Buf, BufMut};
use cairn_export::{Cluster, Volume};
use cairn_stdx::Rng;
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::layers::{CUT_MEMBERS_MAX, ChainOf};
use cairn_wire::mds::{MdsRequest, SessionKind, ask};
use futures::{StreamExt, TryStreamExt};
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Part of each volume that is used.
const SPAN: u64 = 512 << 20;
const DEPTH: u32 = 32;
/// Two devices are measured in turns, and the median of the ratios counts, so that drift hits both alike.
const ROUNDS: usize = 7;
const ROUND_TIME: Duration = Duration::from_secs(1);
const LAYERS: usize = 100;
const CUTS: usize = 20;
const LISTED: usize = 100_000;
/// Of these, volumes that get a snapshot.
const LISTED_SNAPSHOTS: usize = 5_000;

/// Runs the suite, always in a quickstart cluster of its own: it leaves 100,000 volumes behind.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    if !suite::is_in_own_quickstart() {
        let options = ["--no-mount", "--cs-size", "6G"];
        return suite::run_in_quickstart(context, args, &options, &["bench", "--suite", "snapshots"]);
    }
    super::awake::hold();
    let mut lines = context.with_cluster(async |client, cluster| {
        let mut lines = plain_lines(client, cluster).await?;
        lines.extend(layered_lines(cluster).await?);
        for (size, direction, name) in [
            (SPAN, Direction::Write, "512 MiB: longest write"),
            (1 << 44, Direction::Write, "16 TiB: longest write"),
            (SPAN, Direction::Read, "512 MiB: longest read"),
        ] {
            lines.push(stall_line(context, cluster, size, direction, name).await?);
        }
        lines.extend(limit_lines(cluster).await?);
        populate(cluster).await?;
        Ok(lines)
    })?;
    lines.push(listing_line()?);
    report_of(&lines)
}

async fn create(cluster: &Cluster, name: &str, source: VolumeSource) -> Result<VolumeId> {
    let request = ask::catalog::Create { name: Some(name.to_owned()), source, change: Default::default() };
    Ok(cluster.ask(request).await?.volume)
}

async fn filled(cluster: &Cluster, name: &str, size: u64) -> Result<(VolumeId, Volume)> {
    let id = create(cluster, name, VolumeSource::Empty(size)).await?;
    let volume = cluster.open(ChainOf::Volume(id), false).await?;
    load::fill(&volume, SPAN).await?;
    Ok((id, volume))
}

async fn iops(device: &(impl BlockDevice + Clone + 'static), direction: Direction) -> Result<f64> {
    Ok(load::drive(device, &Shape { duration: ROUND_TIME, ..Shape::random(direction, DEPTH) }, SPAN).await?.iops)
}

/// The operations per second of `device` in percent of those of `baseline`.
async fn compared(
    name: &str,
    target: f64,
    direction: Direction,
    device: &Volume,
    baseline: &(impl BlockDevice + Clone + 'static),
) -> Result<Line> {
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        rounds.push((iops(baseline, direction).await?, iops(device, direction).await?));
    }
    rounds.sort_by(|a, b| (a.1 / a.0).total_cmp(&(b.1 / b.0)));
    let (plain, ours) = rounds[ROUNDS / 2];
    let range = [rounds[0], rounds[ROUNDS - 1]].map(|(plain, ours)| 100.0 * ours / plain);
    let note = format!("{ours:.0} of {plain:.0} op/s; rounds from {:.0} to {:.0} %", range[0], range[1]);
    Ok(Line::new(name, 100.0 * ours / plain, "%", Goal::AtLeast, target, note))
}

/// A volume without snapshots, through the layers and through the client alone.
async fn plain_lines(client: &LocalClient, cluster: &Cluster) -> Result<Vec<Line>> {
    let (id, volume) = filled(cluster, "plain", SPAN).await?;
    // The same volume under the same lease: only the path differs.
    volume.close().await?;
    let direct = load::open(client, "plain").await?;
    let volume = cluster.open(ChainOf::Volume(id), false).await?;
    let lines = vec![
        compared("no snapshots: 4K random reads", 97.0, Direction::Read, &volume, &direct).await?,
        compared("no snapshots: 4K random writes", 97.0, Direction::Write, &volume, &direct).await?,
    ];
    drop(volume);
    load::release(direct).await;
    Ok(lines)
}

async fn layered_lines(cluster: &Cluster) -> Result<Vec<Line>> {
    let (_, plain) = filled(cluster, "baseline", SPAN).await?;
    let (id, deep) = filled(cluster, "deep", SPAN).await?;
    let mut rng = Rng::new(5);
    let mut data = BufMut::zeroed(4096);
    rng.fill(&mut data);
    let data: Buf = data.freeze();
    let mut top = None;
    for layer in 1..LAYERS {
        top = cluster.create_snapshots(&[id], &format!("s{layer}")).await?.pop();
        // Every layer has some blocks in every region: together they cover half of the volume.
        let offsets = (0..SPAN / 4096 / 2 / LAYERS as u64).map(|_| rng.below(SPAN / 4096) * 4096);
        let writes = futures::stream::iter(offsets)
            .map(|offset| deep.run(BlockOp::Write { offset, data: data.clone(), fua: false }));
        writes.buffer_unordered(DEPTH as usize).try_for_each(async |_| Ok(())).await?;
    }
    deep.close().await?;
    let deep = cluster.open(ChainOf::Volume(id), false).await?;
    let warm = iops(&plain, Direction::Read).await?;
    let cold = iops(&deep, Direction::Read).await?;
    let note = format!("{cold:.0} of {warm:.0} op/s in the first second after opening; no target");
    let mut lines =
        vec![Line::new("100 layers, cold: 4K random reads", 100.0 * cold / warm, "%", Goal::AtLeast, 1.0, note)];
    lines.push(compared("100 layers, warm: 4K random reads", 90.0, Direction::Read, &deep, &plain).await?);
    let clone = create(cluster, "clone", VolumeSource::Clone(top.expect("there are layers").layer)).await?;
    let clone = cluster.open(ChainOf::Volume(clone), false).await?;
    lines.push(compared("clone: 4K random writes", 90.0, Direction::Write, &clone, &plain).await?);
    Ok(lines)
}

/// The longest operation while another client takes a snapshot.
async fn stall_line(context: &Context, cluster: &Cluster, size: u64, direction: Direction, name: &str) -> Result<Line> {
    let (id, volume) = filled(cluster, name, size).await?;
    let other = LocalClient::connect(context.client_config(SessionKind::Client, "benchmark")?).await?;
    let requester = cairn_export::attach(&other);
    let shape = Shape { duration: Duration::from_secs(60), ..Shape::random(direction, DEPTH) };
    let mut with = Vec::new();
    let mut without = Vec::new();
    for round in 0..2 * CUTS {
        let over = Rc::new(Cell::new(false));
        let act = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let taken = if round % 2 == 0 {
                Ok(Vec::new())
            } else {
                requester.create_snapshots(&[id], &format!("s{round}")).await
            };
            tokio::time::sleep(Duration::from_millis(100)).await;
            over.set(true);
            taken
        };
        let (figures, taken) = futures::join!(load::drive_until(&volume, &shape, SPAN, &over), act);
        if taken?.is_empty() { &mut without } else { &mut with }.push(figures?.max_us / 1000.0);
    }
    other.close().await?;
    volume.close().await?;
    with.sort_by(f64::total_cmp);
    without.sort_by(f64::total_cmp);
    let note = format!(
        "median of {CUTS}, worst {:.1} ms; without a snapshot {:.1} ms, worst {:.1} ms",
        with[CUTS - 1],
        without[CUTS / 2],
        without[CUTS - 1]
    );
    Ok(Line::new(&format!("snapshot of {name}"), with[CUTS / 2], "ms", Goal::AtMost, 20.0, note))
}

/// How far the rate of a volume is from a limit that is set while it is in use.
async fn limit_lines(cluster: &Cluster) -> Result<Vec<Line>> {
    const RATE: u64 = 5_000;
    let (id, volume) = filled(cluster, "limited", SPAN).await?;
    let mut lines = Vec::new();
    for (name, iops, bandwidth) in [("IOPS limit", RATE, 0), ("bandwidth limit", 0, RATE * 4096)] {
        let settings = Settings { iops_limit: Some(iops), bandwidth_limit: Some(bandwidth), ..Settings::default() };
        let change = VolumeChange { settings, ..VolumeChange::default() };
        cluster.call(MdsRequest::Catalog(CatalogRequest::Change { volume: id, change })).await?;
        let shape = Shape { duration: 5 * ROUND_TIME, ..Shape::random(Direction::Read, DEPTH) };
        self::iops(&volume, Direction::Read).await?;
        let reached = load::drive(&volume, &shape, SPAN).await?.iops;
        let deviation = (reached / RATE as f64 - 1.0).abs();
        let note = format!("{reached:.0} of {RATE} 4K reads per second");
        lines.push(Line::new(&format!("{name}: deviation"), 100.0 * deviation, "%", Goal::AtMost, 5.0, note));
    }
    volume.close().await?;
    Ok(lines)
}

async fn populate(cluster: &Cluster) -> Result<()> {
    eprintln!("creating {LISTED} volumes and snapshots");
    let names: Vec<String> = (0..LISTED - LISTED_SNAPSHOTS).map(|number| format!("many-{number}")).collect();
    let created = futures::stream::iter(&names).map(|name| create(cluster, name, VolumeSource::Empty(1 << 30)));
    let ids: Vec<VolumeId> = created.buffered(128).try_collect().await?;
    for group in ids[..LISTED_SNAPSHOTS].chunks(CUT_MEMBERS_MAX) {
        cluster.create_snapshots(group, "s").await?;
    }
    Ok(())
}

fn listing_line() -> Result<Line> {
    let begun = Instant::now();
    let mut count = 0;
    for noun in ["volume", "snapshot"] {
        let output = std::process::Command::new(std::env::current_exe()?).args([noun, "list"]).output()?;
        ensure!(output.status.success(), "{noun} list: {}", String::from_utf8_lossy(&output.stderr));
        count += output.stdout.split(|byte| *byte == b'\n').count() - 2;
    }
    ensure!(count >= LISTED, "only {count} volumes and snapshots were listed");
    let note = format!("`volume list` and `snapshot list`, {count} lines");
    Ok(Line::new("listing 100,000 volumes and snapshots", begun.elapsed().as_secs_f64(), "s", Goal::AtMost, 2.0, note))
}
