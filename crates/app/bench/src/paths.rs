//! `cairn bench --path` and `--threads`: a volume for each thread, through the library or a server of its own.
//! The suite `paths` compares the three paths in the shapes of the core suite.

use super::clients::{self, Client, DEPTH_MAX, Nbd, Vhost};
use super::cpu::Meter;
use super::load::{self, Samples, Shape};
use super::report::{Figures, Goal, Line};
use super::{BenchArgs, SERVER_ROLES, print_lines, suite};
use anyhow::{Context, Result, ensure};
use cairn_client::LocalClient;
use cairn_command::context::Context as Cluster;
use cairn_command::exit::usage;
use cairn_env::block::BlockDevice;
use cairn_export::Volume;
use cairn_wire::mds::layers::ChainOf;
use clap::ValueEnum;
use serde::Serialize;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Child, ChildStderr, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

const WARM_UP: Duration = Duration::from_millis(500);
/// What a server takes from one connection at a time.
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;
const BLOCK_SIZE_MAX: usize = 16 << 20;
const SUITE_SIZE_DEFAULT: u64 = 256 << 20;
const SUITE_SECONDS_DEFAULT: u64 = 3;

/// The way from the benchmark to the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Path {
    /// The client library, in this process.
    Library,
    /// `cairn vhost serve`, driven by libblkio.
    Vhost,
    /// `cairn nbd serve`, over a Unix socket.
    Nbd,
}

/// Refuses what the path cannot do.
pub fn check(args: &BenchArgs, shape: &Shape) -> Result<()> {
    if args.threads > 1 && args.volume.is_some() {
        return Err(usage("--threads makes a temporary volume for each thread; leave out --volume"));
    }
    let bytes = shape.depth as usize * shape.block_size;
    let fits = shape.depth <= DEPTH_MAX && shape.block_size <= BLOCK_SIZE_MAX && bytes <= BYTES_IN_FLIGHT_MAX;
    if args.path != Path::Library && !fits {
        return Err(usage("--path vhost and nbd take up to 256 operations in flight, of 16M each and 64M together"));
    }
    Ok(())
}

/// Runs the suite, in a quickstart cluster of its own when no cluster is named.
pub fn run_suite(cluster: &Cluster, args: &BenchArgs) -> Result<()> {
    let (size, seconds) = (args.size.unwrap_or(SUITE_SIZE_DEFAULT), args.runtime.unwrap_or(SUITE_SECONDS_DEFAULT));
    if size < 1 << 20 {
        return Err(usage("--suite paths needs a --size of 1M or more"));
    }
    if !cluster.is_named() {
        let (size, seconds) = (size.to_string(), seconds.to_string());
        let words = ["bench", "--suite", "paths", "--size", &size, "--runtime", &seconds];
        return suite::run_in_quickstart(cluster, args, &["--no-mount"], &words);
    }
    if suite::is_in_own_quickstart() {
        suite::wait_until_settled();
    }
    super::awake::hold();
    let lines = with_volumes(cluster, args, size, |names, span| {
        let compare = |(name, shape): (&str, Shape)| {
            let shape = Shape { duration: Duration::from_secs(seconds.max(1)), ..shape };
            eprintln!("{name}");
            let rate = |path: Path, label: &str| {
                let figures =
                    measure(cluster, path, names, &shape, span).with_context(|| format!("{name}: {label}"))?;
                eprintln!("  {label:<8}{figures}");
                anyhow::Ok(figures.iops)
            };
            let (library, vhost) = (rate(Path::Library, "library")?, rate(Path::Vhost, "vhost")?);
            let note = format!("op/s: library {library:.0}, vhost {vhost:.0}, NBD {:.0}", rate(Path::Nbd, "NBD")?);
            anyhow::Ok(Line::new(&format!("{name}: vhost"), 100.0 * vhost / library, "%", Goal::AtLeast, 85.0, note))
        };
        suite::shapes().into_iter().map(compare).collect::<Result<Vec<Line>>>()
    })?;
    print_lines(cluster, &lines)
}

/// Measures all threads together.
pub fn run(cluster: &Cluster, args: &BenchArgs, shape: &Shape, size: u64) -> Result<Figures> {
    with_volumes(cluster, args, size, |names, span| measure(cluster, args.path, names, shape, span))
}

/// Runs `work` with the names of a filled volume for each thread, and the bytes to use of each.
fn with_volumes<T>(
    cluster: &Cluster,
    args: &BenchArgs,
    size: u64,
    work: impl FnOnce(&[String], u64) -> Result<T>,
) -> Result<T> {
    let mut made = Vec::new();
    let prepared = cluster.block_on(async |client| {
        let (mut names, mut span) = (Vec::new(), size);
        for index in 0..args.threads {
            let name = args.volume.clone().unwrap_or_else(|| format!("bench-{}-{index}", std::process::id()));
            if args.volume.is_none() {
                suite::create_volume(&client, &name, size).await?;
                made.push(name.clone());
            }
            let volume = open(&client, &name).await?;
            span = span.min(volume.size());
            let filled = load::fill(&volume, span & !((1 << 20) - 1)).await.context("fill the volume");
            filled.and(volume.close().await.map_err(Into::into))?;
            names.push(name);
        }
        Ok((names, span))
    });
    let outcome = prepared.and_then(|(names, span)| work(&names, span));
    let deleted = cluster.block_on(async |client| {
        for name in &made {
            suite::delete_volume(&client, name).await?;
        }
        Ok(())
    });
    outcome.and_then(|outcome| deleted.map(|()| outcome))
}

async fn open(client: &LocalClient, name: &str) -> Result<Volume> {
    let cluster = cairn_export::attach(client);
    let opened = async { cluster.open(ChainOf::Volume(cluster.volume(name).await?.volume), false).await };
    opened.await.with_context(|| format!("open volume {name}"))
}

fn measure(cluster: &Cluster, path: Path, names: &[String], shape: &Shape, span: u64) -> Result<Figures> {
    let servers = Servers::start(cluster, path, names)?;
    let (warm, meters) = (Shape { duration: WARM_UP, ..shape.clone() }, OnceLock::new());
    // The client's CPU is that of this process and of the front end.
    let own = || servers.children.iter().map(|(child, _)| child.id()).chain([std::process::id()]);
    let start_meters = || {
        meters.get_or_init(|| (Meter::of_servers(&SERVER_ROLES), Meter::start(own())));
    };
    let run_thread = |index: usize| -> Result<Samples> {
        let (name, socket) = (&names[index], servers.socket(&names[index]));
        let mut client: Box<dyn Client> = match path {
            Path::Vhost => Box::new(Vhost::connect(&socket, shape)?),
            Path::Nbd => Box::new(Nbd::connect(&socket, name, shape)?),
            Path::Library => {
                return cluster.block_on(async |client| {
                    let volume = open(&client, name).await?;
                    load::drive(&volume, &warm, span).await?;
                    start_meters();
                    load::sample(&volume, shape, span, &Default::default()).await
                });
            }
        };
        clients::drive(client.as_mut(), &warm, span)?;
        start_meters();
        clients::drive(client.as_mut(), shape, span)
    };
    let all = std::thread::scope(|scope| {
        let run_thread = &run_thread;
        let threads: Vec<_> = (0..names.len()).map(|index| scope.spawn(move || run_thread(index))).collect();
        let joined = threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        joined.collect::<Result<Vec<Samples>>>()
    })?;
    let (storage_us, client_us) = meters.get().map_or((0.0, 0.0), |it| (it.0.used_us(), it.1.used_us()));
    let mut latency = super::report::histogram()?;
    all.iter().try_for_each(|samples| latency.add(&samples.latency))?;
    let operations: u64 = all.iter().map(|samples| samples.operations).sum();
    let elapsed = all.iter().map(|samples| samples.elapsed).sum::<Duration>() / all.len() as u32;
    let each = |used_us: f64| Some(used_us / operations.max(1) as f64);
    let figures = Figures::new(&latency, operations, elapsed, shape.block_size);
    Ok(Figures { cpu_us: each(storage_us + client_us), cpu_client_us: each(client_us), ..figures })
}

/// The front ends of one run. They are stopped when this is dropped.
struct Servers {
    dir: PathBuf,
    /// The pipe stays open for the few lines that a server logs later.
    children: Vec<(Child, BufReader<ChildStderr>)>,
}

impl Servers {
    fn start(cluster: &Cluster, path: Path, names: &[String]) -> Result<Self> {
        let dir = std::env::temp_dir().join(format!("cairn-bench-{}", std::process::id()));
        std::fs::DirBuilder::new().mode(0o700).create(&dir).with_context(|| format!("create {}", dir.display()))?;
        let mut servers = Self { dir, children: Vec::new() };
        let (threads, dir) = (format!("--threads={}", names.len()), format!("--unix-dir={}", servers.dir.display()));
        match path {
            Path::Library => {}
            Path::Vhost => servers.spawn(cluster, &["vhost", "serve", &threads, &dir], names)?,
            Path::Nbd => {
                for name in names {
                    let socket = format!("--unix={}", servers.socket(name).display());
                    servers.spawn(cluster, &["nbd", "serve", "--no-tcp", &socket], std::slice::from_ref(name))?;
                }
            }
        }
        Ok(servers)
    }

    fn socket(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.sock"))
    }

    /// Starts a server and waits until it serves the volumes.
    fn spawn(&mut self, cluster: &Cluster, words: &[&str], names: &[String]) -> Result<()> {
        let mut command = cluster.command()?;
        command.args(words).arg("--").args(names).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().context("start the front end")?;
        let log = BufReader::new(child.stderr.take().context("the child has a pipe")?);
        self.children.push((child, log));
        let (_, log) = self.children.last_mut().expect("pushed above");
        let (mut serving, mut last) = (0, String::new());
        while serving < names.len() {
            let mut line = String::new();
            ensure!(log.read_line(&mut line)? > 0, "the front end has ended: {}", last.trim());
            serving += usize::from(line.starts_with("serving "));
            last = line;
        }
        Ok(())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for (child, _) in &mut self.children {
            // It gives its leases back, so that the volumes can be deleted.
            cairn_command::process::signal(child.id(), libc::SIGTERM);
            let _ = child.wait();
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}
