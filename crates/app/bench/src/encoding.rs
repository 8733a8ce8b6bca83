//! The suite `encoding`: the speed of the codec, and a 3+2 volume beside one with three replicas in the same run.

use super::load::{self, Direction, Shape};
use super::report::{Goal, Line};
use super::{BenchArgs, report_of, suite};
use anyhow::{Context as _, Result, ensure};
use cairn_client::LocalClient;
use cairn_command::context::{Context, stat};
use cairn_command::report::Report;
use cairn_env::BufMut;
use cairn_erasure::{Code, Kernel, Transform};
use cairn_export::{Cluster, Volume};
use cairn_stdx::Rng;
use cairn_types::VolumeId;
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::{Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::jobs::JobState;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::stripes::{Encoding, SealEffort};
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

const ENCODING: Encoding = Encoding::new(3, 2);
const SPAN_DEFAULT: u64 = 512 << 20;
/// Volumes are so much larger than their used part that no agent seals them by itself during a measurement.
const SIZE_FACTOR: u64 = 16;
const DEPTH: u32 = 32;
/// Two volumes are measured in turns, and the median of the ratios counts, so that drift hits both alike.
const ROUNDS: usize = 7;
const ROUND_TIME: Duration = Duration::from_secs(1);
/// The size of a strip in a sealed layer.
const STRIP_SIZE: usize = 256 << 10;
/// Chunk servers report their counters at least this often.
pub(super) const REPORT_TIME: Duration = Duration::from_secs(12);

/// Runs the suite, always in a quickstart cluster of its own: it kills a chunk server.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let span = args.size.unwrap_or(SPAN_DEFAULT).clamp(16 << 20, 1 << 40) >> 20 << 20;
    if !suite::is_in_own_quickstart() {
        let size = span.to_string();
        let cs_size = (6 * span + (512 << 20)).to_string();
        let options = ["--no-mount", "--cs-count", "5", "--cs-size", &cs_size];
        return suite::run_in_quickstart(context, args, &options, &["bench", "--suite", "encoding", "--size", &size]);
    }
    super::awake::hold();
    let mut lines = codec_lines()?;
    lines.extend(context.with_cluster(async |client, cluster| volume_lines(client, cluster, span).await)?);
    report_of(&lines)
}

fn codec_lines() -> Result<Vec<Line>> {
    let code = Code::new(5, 2)?;
    let line = |name: &str, transform: &Transform| {
        let note = format!("data bytes, one core, strips of 256 KiB, {}", Kernel::fastest().name());
        Line::new(name, gigabytes_per_second(transform), "GB/s", Goal::AtLeast, 10.0, note)
    };
    let decoder = code.decoder(&[2, 3, 4, 5, 6], &[0, 1])?;
    Ok(vec![line("5+2: encode", &code.encoder()), line("5+2: decode two shards", &decoder)])
}

fn gigabytes_per_second(transform: &Transform) -> f64 {
    let mut data = BufMut::zeroed(5 * STRIP_SIZE);
    let mut parity = BufMut::zeroed(2 * STRIP_SIZE);
    Rng::new(7).fill(&mut data);
    let inputs: Vec<&[u8]> = data.chunks(STRIP_SIZE).collect();
    let mut outputs: Vec<&mut [u8]> = parity.chunks_mut(STRIP_SIZE).collect();
    let begun = Instant::now();
    let mut bytes = 0;
    while begun.elapsed() < ROUND_TIME {
        transform.apply(std::hint::black_box(&inputs), &mut outputs);
        bytes += data.len();
    }
    bytes as f64 / begun.elapsed().as_secs_f64() / 1e9
}

async fn filled(cluster: &Cluster, name: &str, encoding: Option<Encoding>, span: u64) -> Result<(VolumeId, Volume)> {
    let change = VolumeChange { settings: Settings { encoding, ..Settings::default() }, ..VolumeChange::default() };
    let name = Some(name.to_owned());
    let source = VolumeSource::Empty(SIZE_FACTOR * span);
    let id = cluster.ask(ask::catalog::Create { name, source, change }).await?.volume;
    let volume = cluster.open(ChainOf::Volume(id), false).await?;
    load::fill(&volume, span).await?;
    Ok((id, volume))
}

async fn seal(cluster: &Cluster, volume: VolumeId) -> Result<()> {
    let id = cluster.seal(volume, SealEffort::Full).await?;
    loop {
        let job = cluster.job(id).await?;
        if job.state.is_final() {
            ensure!(job.state == JobState::Done, "sealing failed: {}", job.error.unwrap_or_default());
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The bytes that all chunk servers have written and that they use, once they have reported.
async fn totals(client: &LocalClient) -> Result<(u64, u64)> {
    tokio::time::sleep(REPORT_TIME).await;
    let stat = stat(client).await?;
    Ok((stat.cs.iter().map(|cs| cs.stats.written_bytes).sum(), stat.used))
}

async fn volume_lines(client: &LocalClient, cluster: &Cluster, span: u64) -> Result<Vec<Line>> {
    let (_, replicated) = filled(cluster, "replicated", None, span).await?;
    let before = totals(client).await?;
    let (id, encoded) = filled(cluster, "encoded", Some(ENCODING), span).await?;
    seal(cluster, id).await?;
    let after = totals(client).await?;
    let per_byte = |after: u64, before: u64| after.saturating_sub(before) as f64 / span as f64;
    let note = "bytes written per byte: three replicas, then 5/3 for the shards; ideally 4.67".to_owned();
    let mut lines = vec![
        Line::new("3+2: write amplification of a fill", per_byte(after.0, before.0), "x", Goal::AtMost, 5.0, note),
        Line::new("3+2: raw space", per_byte(after.1, before.1), "x", Goal::AtMost, 1.75, "ideally 5/3".to_owned()),
        compared("3+2: sealed 4K random reads", 90.0, Direction::Read, [&encoded, &replicated], span).await?,
        sealing_line(cluster, &replicated, span).await?,
    ];
    let (written_id, written) = filled(cluster, "written", Some(ENCODING), span).await?;
    seal(cluster, written_id).await?;
    lines.push(compared("3+2: 4K random writes", 90.0, Direction::Write, [&written, &replicated], span).await?);
    written.close().await?;
    let healthy = iops(&replicated, Direction::Read, span).await?;
    kill_a_server_with_data(cluster, client, id).await?;
    iops(&encoded, Direction::Read, span).await?;
    let degraded = iops(&encoded, Direction::Read, span).await?;
    let note = format!("{degraded:.0} op/s with a server killed, of {healthy:.0} op/s with replicas before");
    lines.push(Line::new("3+2: degraded 4K random reads", 100.0 * degraded / healthy, "%", Goal::AtLeast, 40.0, note));
    futures::try_join!(encoded.close(), replicated.close())?;
    Ok(lines)
}

async fn iops(volume: &Volume, direction: Direction, span: u64) -> Result<f64> {
    Ok(load::drive(volume, &Shape { duration: ROUND_TIME, ..Shape::random(direction, DEPTH) }, span).await?.iops)
}

/// The operations per second of the first volume in percent of those of the second.
async fn compared(name: &str, target: f64, direction: Direction, volumes: [&Volume; 2], span: u64) -> Result<Line> {
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        rounds.push((iops(volumes[0], direction, span).await?, iops(volumes[1], direction, span).await?));
    }
    rounds.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
    let (ours, replicas) = rounds[ROUNDS / 2];
    let note = format!("{ours:.0} of {replicas:.0} op/s with replicas=3");
    Ok(Line::new(name, 100.0 * ours / replicas, "%", Goal::AtLeast, target, note))
}

/// The latency of a client while another volume on the same servers is sealed.
async fn sealing_line(cluster: &Cluster, loaded: &Volume, span: u64) -> Result<Line> {
    let (id, other) = filled(cluster, "sealing", Some(ENCODING), span).await?;
    other.close().await?;
    let shape = Shape::random(Direction::Mixed(70), DEPTH);
    let without = load::drive(loaded, &shape, span).await?.p99_us;
    let over = Rc::new(Cell::new(false));
    let shape = Shape { duration: Duration::from_secs(3600), ..shape };
    let sealing = async {
        let begun = Instant::now();
        let sealed = seal(cluster, id).await;
        over.set(true);
        sealed.map(|()| begun.elapsed())
    };
    let (with, took) = futures::join!(load::drive_until(loaded, &shape, span, &over), sealing);
    let with = with?.p99_us;
    let rate = span as f64 / took?.as_secs_f64() / f64::from(1 << 20);
    let note = format!("{with:.0} us, and {without:.0} us without; sealing at {rate:.0} MiB/s");
    Ok(Line::new("3+2: p99 latency while sealing", with / without, "x", Goal::AtMost, 2.0, note))
}

/// Kills the chunk server that has the first data shard of a volume.
#[expect(unsafe_code, reason = "kill(2)")]
pub(super) async fn kill_a_server_with_data(cluster: &Cluster, client: &LocalClient, volume: VolumeId) -> Result<()> {
    let chain = cluster.chain(ChainOf::Volume(volume)).await?;
    let data = chain.layers.iter().rfind(|layer| layer.sealed.is_some()).context("the volume is sealed")?.data;
    let shards = cluster.stripe_group(data, 0).await?;
    let cs = shards[0].as_ref().context("no shard is lost")?.chunk.replicas[0].cs;
    let info = stat(client).await?.cs.into_iter().find(|info| info.cs == cs).context("the server is listed")?;
    let repository = std::path::Path::new(&info.repository);
    let label = repository.file_name().context("a server has a directory")?.to_string_lossy();
    let pids = std::fs::read_to_string(repository.with_file_name("pids")).context("read the list of processes")?;
    let pid = pids.lines().find_map(|line| line.strip_prefix(&format!("{label} "))).context("the server runs")?;
    let pid: std::num::NonZeroU32 = pid.trim().parse().context("read a process id")?;
    // SAFETY: a plain system call; the process is a server of the suite's own cluster.
    ensure!(unsafe { libc::kill(pid.get().try_into()?, libc::SIGKILL) } == 0, "{label} could not be killed");
    Ok(())
}
