//! `cairn bench`: drives a volume through the client library and, in the same run, measures what the machine could do.
//!
//! Every figure stands beside its baseline, because machines are noisy: the raw disk through io_uring with O_DIRECT and
//! the loopback round trip. `--suite core` runs every line of the performance targets in `docs/performance.md`.

#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

#[macro_use]
extern crate cairn_command;

mod aged;
mod awake;
pub mod backup;
mod baseline;
mod bridge;
mod clients;
mod comparison;
mod congestion;
pub mod cpu;
mod encoding;
mod files;
mod fleet;
mod growth;
mod history;
mod interrupt;
mod journal;
pub mod load;
mod management;
mod overhead;
mod paths;
mod pauses;
mod projects;
mod recovery;
pub mod report;
mod s3;
mod scale;
mod security;
mod snapshots;
mod sockets;
mod suite;
mod targets;
mod temporary;
mod tools;
mod topology;
mod wakeups;

use anyhow::{Context, Result};
use baseline::RawFile;
use cairn_admin::dependents::{self, Operation};
use cairn_command::context::Context as Cluster;
use cairn_command::exit::usage;
use cairn_command::facts::{Api, Destroys, Mark};
use cairn_command::report::Report;
use cairn_env::block::BlockDevice;
use cairn_wire::mds::layers::ChainOf;
use clap::Args;
use cpu::Meter;
use interrupt::SignalDelay;
use load::{Direction, Shape};
use report::{Figures, print_table};
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// Roles whose CPU counts as that of the servers.
pub const SERVER_ROLES: [&str; 2] = ["mds", "cs"];

const SUITES: &str = "core, paths, pauses, recovery, congestion, files, snapshots, encoding, management, overhead, \
    targets, bridge, security, projects, journal, aged, scale, fleet, s3, tools or backup";

/// Part of a volume that is used.
const SIZE_DEFAULT: u64 = 1 << 30;

/// Options of `cairn bench`.
#[derive(Args, Debug)]
pub struct BenchArgs {
    /// Volume to benchmark. A pattern that writes destroys its content, and needs --yes. Default: a temporary volume.
    #[arg(conflicts_with = "suite")]
    #[arg(
        long, add = Mark::Changes(Api::Lacks("it measures the disks and the network as this host sees them"),
            Destroys::More)
    )]
    volume: Option<String>,
    /// Confirms that the content of --volume is overwritten.
    #[arg(short, long)]
    yes: bool,
    /// I/O pattern: randread, randwrite, randrw, read, write or rw.
    #[arg(long, default_value = "randwrite")]
    rw: String,
    /// Percentage of reads in randrw and rw.
    #[arg(long, default_value_t = 70)]
    rwmixread: u8,
    /// Bytes per operation.
    #[arg(long, default_value = "4K", value_parser = cairn_command::units::size)]
    bs: u64,
    /// Operations in flight per job.
    #[arg(long, default_value_t = 1)]
    iodepth: u32,
    /// Number of jobs. Each uses its own part of the volume, through the same client.
    #[arg(long, default_value_t = 1)]
    jobs: u32,
    /// The way to the volume.
    #[arg(long, value_enum, default_value = "library", conflicts_with = "suite")]
    path: paths::Path,
    /// Number of threads. Each runs the jobs on a temporary volume of its own, through a client of its own.
    #[arg(long, default_value_t = 1, conflicts_with = "suite", value_parser = clap::value_parser!(u8).range(1..=64))]
    threads: u8,
    /// Part of the volume to use (default 1G). With `--suite recovery`: data on the lost chunk server (default 2G).
    /// With `--suite targets` and `paths`: size of each volume (default 256M). With `--suite encoding`: data in each
    /// (default 512M).
    #[arg(long, value_parser = cairn_command::units::size)]
    size: Option<u64>,
    /// Run time, such as 30 or 5m (default 5 s). With `--suite core`: length of the memory growth test (default 600 s).
    /// With `--suite recovery`: how long a chunk server is down (default 60 s). With `--suite paths`: time for each
    /// measurement (default 3 s). With `--suite scale`: how long each scene is watched (default 30 s).
    #[arg(long, value_name = "DURATION", value_parser = cairn_command::units::seconds)]
    runtime: Option<u64>,
    /// Flushes after this many writes; 0 never flushes.
    #[arg(long, default_value_t = 0)]
    fsync: u32,
    /// Runs a suite: `core` or `paths` (in a temporary quickstart cluster unless a cluster is named), `recovery`,
    /// `pauses`, `congestion`, `files`, `snapshots`, `encoding`, `management`, `overhead`, `targets`, `bridge`,
    /// `security`, `projects`, `fleet`, `s3`, `tools` or `backup` (always in a temporary one). `congestion` needs
    /// `unshare` and `tc` on the PATH, `s3` needs `minio`, and `backup` needs `rclone` for volumes, and uses `restic`
    /// for files. `journal`, `aged` and `scale` need no cluster, and work in `--raw-dir`.
    #[arg(long)]
    suite: Option<String>,
    /// With `--suite management`: percentage of the hosts, volumes and subscribers to use. With `--suite files`,
    /// `backup` or `targets`: of the files. With `--suite scale`: of the hosts, replicas and writers. With
    /// `--suite s3`: of the keys. With `--suite aged`: of the disks and the requests. With `--suite fleet`: of the
    /// clones. With `--suite tools`: of the data.
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u8).range(1..=100))]
    scale: u8,
    /// With `--suite s3`: keys in the large bucket. Default: a million, or fewer with a smaller `--size`.
    #[arg(long, value_name = "N", requires = "suite")]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(s3::KEYS_MIN)..=2_000_000))]
    keys: Option<u32>,
    /// With `--suite paths` in a temporary cluster: where the replicas are. Default: hyperconverged,remote.
    #[arg(long, value_enum, value_name = "LIST", value_delimiter = ',', requires = "suite")]
    topology: Vec<topology::Topology>,
    /// With `--suite paths` in a temporary cluster: what has happened to the volume before. Default: fresh.
    #[arg(long, value_enum, requires = "suite")]
    history: Option<history::History>,
    /// With `--suite pauses`: the events to measure. Default: all.
    #[arg(long, value_enum, value_name = "LIST", value_delimiter = ',', requires = "suite")]
    events: Vec<pauses::Event>,
    /// With `--suite pauses`: another `cairn` that runs the servers and front ends, to compare releases.
    #[arg(long, value_name = "FILE", requires = "suite")]
    executable: Option<PathBuf>,
    /// With `--suite files` or `tools`: a directory on another file system to compare with.
    #[arg(long, value_name = "DIR", requires = "suite")]
    peer_dir: Option<PathBuf>,
    /// With `--suite files`: also measures a mount with these options, such as `async-metadata`.
    #[arg(long, value_name = "LIST", requires = "suite")]
    mount_options: Option<String>,
    /// With `--suite files` or `backup`: repeats Cairn's measurements with ten times the files.
    #[arg(long, requires = "suite")]
    tenfold: bool,
    /// With `--suite files`, `backup` or `targets`: runs only this part. Default: both.
    #[arg(long, value_enum, requires = "suite")]
    part: Option<Part>,
    /// Directory for the file of the raw disk baseline. It should be on the disk of the stores. A suite keeps its
    /// temporary cluster there, which may be on tmpfs.
    #[arg(long)]
    raw_dir: Option<PathBuf>,
}

/// A part of a suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Of the suite `files`: the rates without snapshots, and reads with a dead chunk server.
    Rates,
    /// Of the suite `files`: the cost of snapshots of directories.
    Snapshots,
    /// Of the suite `files`, and only if named: SQLite beside `local-locks`. It needs python3.
    Locks,
    /// Of the suite `backup`: volumes, beside rclone.
    Volumes,
    /// Of the suite `backup`: a directory of small files, beside restic.
    Files,
    /// Of the suite `targets`: iSCSI and NVMe/TCP, beside NBD and tgt.
    Blocks,
    /// Of the suite `targets`: NFSv4.1, beside version 3 and nfs-ganesha.
    Nfs,
}

impl Part {
    /// The name of its suite, and its own.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Rates => ("files", "rates"),
            Self::Snapshots => ("files", "snapshots"),
            Self::Locks => ("files", "locks"),
            Self::Volumes => ("backup", "volumes"),
            Self::Files => ("backup", "files"),
            Self::Blocks => ("targets", "blocks"),
            Self::Nfs => ("targets", "nfs"),
        }
    }
}

/// The outcome of a plain run.
#[derive(Serialize)]
struct Outcome {
    shape: String,
    path: paths::Path,
    threads: u8,
    cairn: Figures,
    raw: Figures,
    loopback: Figures,
    /// Mean latency divided by that of the raw disk and the loopback together (depth 1) or raw IOPS divided by ours.
    latency_ratio: f64,
    iops_ratio: f64,
    /// Whether the benchmark kept idle cores out of deep sleep, for Cairn and the baselines alike.
    keep_awake: bool,
}

impl BenchArgs {
    fn has_part(&self, part: Part) -> bool {
        self.part.is_none_or(|only| only == part)
    }

    /// The words that pass `--part` and `--tenfold` on.
    fn part_words(&self) -> Vec<&str> {
        let part = self.part.into_iter().flat_map(|part| ["--part", part.names().1]);
        part.chain(self.tenfold.then_some("--tenfold")).collect()
    }

    fn shape(&self) -> Result<Shape> {
        let (random, direction) = match self.rw.as_str() {
            "randread" => (true, Direction::Read),
            "randwrite" => (true, Direction::Write),
            "randrw" => (true, Direction::Mixed(self.rwmixread)),
            "read" => (false, Direction::Read),
            "write" => (false, Direction::Write),
            "rw" => (false, Direction::Mixed(self.rwmixread)),
            other => return Err(usage(format!("--rw {other}: use randread, randwrite, randrw, read, write or rw"))),
        };
        if self.bs == 0 || self.bs > 64 << 20 || !self.bs.is_multiple_of(512) {
            return Err(usage(format!("--bs {}: use a multiple of 512 up to 64M", self.bs)));
        }
        if self.iodepth == 0 || self.iodepth > 1024 || self.jobs == 0 || self.jobs > 64 || self.rwmixread > 100 {
            return Err(usage("--iodepth takes 1 to 1024, --jobs 1 to 64, --rwmixread 0 to 100"));
        }
        Ok(Shape {
            direction,
            random,
            block_size: self.bs as usize,
            depth: self.iodepth * self.jobs,
            jobs: self.jobs,
            duration: Duration::from_secs(self.runtime.unwrap_or(5).max(1)),
            fsync_every: self.fsync,
        })
    }
}

/// Directory for the raw baseline: given, that of the quickstart, or the current one.
fn raw_dir(args: &BenchArgs) -> PathBuf {
    let from_quickstart = std::env::var_os("CAIRN_QUICKSTART_DIR").map(PathBuf::from);
    args.raw_dir.clone().or(from_quickstart).unwrap_or_else(|| PathBuf::from("."))
}

pub fn run(cluster: &Cluster, args: &BenchArgs) -> Result<Report> {
    cairn_command::optimization::note_if_unoptimized();
    if !args.topology.is_empty() && args.suite.as_deref() != Some("paths") {
        return Err(usage("--topology is for --suite paths"));
    }
    if args.history.is_some() && args.suite.as_deref() != Some("paths") {
        return Err(usage("--history is for --suite paths"));
    }
    if (!args.events.is_empty() || args.executable.is_some()) && args.suite.as_deref() != Some("pauses") {
        return Err(usage("--events and --executable are for --suite pauses"));
    }
    if let Some((suite, part)) = args.part.map(Part::names).filter(|(suite, _)| args.suite.as_deref() != Some(*suite)) {
        return Err(usage(format!("--part {part} is for --suite {suite}")));
    }
    if let Some(name) = &args.suite {
        return match name.as_str() {
            "core" => suite::run(cluster, args),
            "paths" => comparison::run(cluster, args),
            "pauses" => pauses::run(cluster, args),
            "recovery" => recovery::run(cluster, args),
            "congestion" => congestion::run(cluster, args),
            "files" => files::run(cluster, args),
            "fleet" => fleet::run(cluster, args),
            "s3" => s3::run(cluster, args),
            "security" => security::run(cluster, args),
            "snapshots" => snapshots::run(cluster, args),
            "encoding" => encoding::run(cluster, args),
            "management" => management::run(cluster, args),
            "scale" => scale::run(cluster, args),
            "overhead" => overhead::run(cluster, args),
            "projects" => projects::run(cluster, args),
            "targets" => targets::run(cluster, args),
            "tools" => tools::run(cluster, args),
            "journal" => journal::run(cluster, args),
            "aged" => aged::run(args),
            "backup" => backup::run(cluster, args),
            "bridge" => bridge::run(cluster, args),
            _ => Err(usage(format!("--suite {name}: use {SUITES}"))),
        };
    }
    let shape = args.shape()?;
    paths::check(args, &shape)?;
    let size = args.size.unwrap_or(SIZE_DEFAULT);
    if let Some(name) = args.volume.as_ref().filter(|_| shape.direction != Direction::Read) {
        confirm_overwrite(cluster, name, size, args.yes)?;
    }
    let keep_awake = awake::hold();
    let loopback = baseline::loopback_round_trip(Duration::from_secs(1))?;
    let raw = RawFile::create(&raw_dir(args), size.clamp(64 << 20, 1 << 30))?.run(&shape)?;
    let cairn = match (args.path, args.threads) {
        (paths::Path::Library, 1) => run_here(cluster, args, &shape, size)?,
        _ => paths::run(cluster, args, &shape, size)?,
    };
    let outcome = Outcome {
        shape: format!("{} {} bytes depth {}", args.rw, shape.block_size, shape.depth),
        path: args.path,
        threads: args.threads,
        latency_ratio: cairn.mean_us / (raw.mean_us + loopback.mean_us),
        iops_ratio: cairn.iops / raw.iops,
        cairn,
        raw,
        loopback,
        keep_awake,
    };
    Ok(Report::new(outcome, print_outcome))
}

fn confirm_overwrite(cluster: &Cluster, name: &str, span: u64, yes: bool) -> Result<()> {
    cairn_command::confirm::with_consent(yes, |consent| {
        cluster.with_local(async |local| {
            let info = local.cluster.volume(name).await.with_context(|| format!("open volume {name}"))?;
            dependents::check(local, &info, Operation::Overwrite).await?;
            let start = cairn_types::format_size(span.min(info.size));
            Ok(consent.check("a benchmark that writes", [format!("the first {start} of volume {}", info.name)])?)
        })
    })
}

fn print_outcome(outcome: Outcome) {
    println!("{}", outcome.shape);
    println!("  cairn     {}", outcome.cairn);
    println!("  raw disk  {}", outcome.raw);
    println!("  loopback  {}", outcome.loopback);
    println!(
        "  latency {:.2} x (raw + loopback), {:.0} % of raw operations per second",
        outcome.latency_ratio,
        outcome.iops_ratio * 100.0
    );
}

/// Measures one volume through the library, on this thread.
fn run_here(cluster: &Cluster, args: &BenchArgs, shape: &Shape, size: u64) -> Result<Figures> {
    let delay = SignalDelay::begin();
    let mut deleted = Ok(());
    let figures = cluster.block_on(async |client| {
        let made = args.volume.is_none();
        let name = args.volume.clone().unwrap_or_else(|| format!("bench-{}", std::process::id()));
        if made {
            suite::create_volume(&client, &name, size).await?;
        }
        let figures = run_volume(&client, &name, shape, size, !made && shape.direction == Direction::Read).await;
        if made {
            deleted = suite::delete_volume(&client, &name).await;
        }
        figures
    });
    delay.end(&deleted);
    // What went wrong first is told first.
    figures.and_then(|figures| deleted.map(|()| figures))
}

/// Fills what is to be read, unless the volume `is_kept` as it is. Then warms up, and measures with CPU.
async fn run_volume(
    client: &cairn_client::LocalClient,
    name: &str,
    shape: &Shape,
    span: u64,
    is_kept: bool,
) -> Result<Figures> {
    let cluster = cairn_export::attach(client);
    let local = cairn_admin::Local { client: client.clone(), cluster };
    let failed = || format!("open volume {name}");
    let info = local.cluster.volume(name).await.with_context(failed)?;
    if !is_kept {
        dependents::check(&local, &info, Operation::Overwrite).await?;
    }
    let volume = local.cluster.open(ChainOf::Volume(info.volume), is_kept).await.with_context(failed)?;
    let span = span.min(volume.size());
    let filled = if is_kept {
        eprintln!("volume {name} is only read; what was never written there costs no disk access");
        Ok(())
    } else {
        eprintln!("filling {} of volume {name} first; --size sets that amount", cairn_types::format_size(span));
        load::fill(&volume, span & !((1 << 20) - 1)).await.context("fill the volume")
    };
    // Released whatever comes, or nobody could delete it.
    let figures = match filled {
        Ok(()) => measure(&volume, shape, span).await,
        Err(error) => Err(error),
    };
    let closed = volume.close().await;
    figures.and_then(|figures| Ok(closed.map(|()| figures)?))
}

/// One measured run on an open volume, with the CPU of this process and all servers.
async fn measure(volume: &(impl BlockDevice + Clone + 'static), shape: &Shape, span: u64) -> Result<Figures> {
    let warm = Shape { duration: Duration::from_millis(500), ..shape.clone() };
    load::drive(volume, &warm, span).await?;
    let servers = Meter::of_servers(&SERVER_ROLES);
    let client = Meter::start([std::process::id()]);
    let mut figures = load::drive(volume, shape, span).await?;
    let client = client.used_us();
    let servers = servers.used_us();
    let operations = figures.operations.max(1) as f64;
    figures.cpu_us = Some((client + servers) / operations);
    figures.cpu_client_us = Some(client / operations);
    Ok(figures)
}

fn report_of(lines: &[report::Line]) -> Result<Report> {
    let mut all = serde_json::to_value(lines)?;
    let lines = lines.to_vec();
    let keep_awake = awake::hold();
    all.as_array_mut().into_iter().flatten().for_each(|line| line["keep_awake"] = keep_awake.into());
    Ok(Report::new(all, move |_| {
        println!("keep cores awake: {}", if keep_awake { "on" } else { "off" });
        print_table(&lines);
    }))
}
