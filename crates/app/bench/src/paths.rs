//! `cairn bench --path` and `--threads`: a volume for each thread, through the library or a server of its own.

use super::clients::{self, Client, DEPTH_MAX, Nbd, Vhost};
use super::cpu::{self, Meter};
use super::load::{self, Samples, Shape};
use super::report::Figures;
use super::temporary::Temporaries;
use super::topology::Hosts;
use super::wakeups::{BusiestThread, WakeUps};
use super::{BenchArgs, SERVER_ROLES};
use anyhow::{Context, Result, ensure};
use cairn_client::LocalClient;
use cairn_command::context::Context as Cluster;
use cairn_command::exit::usage;
use cairn_env::block::BlockDevice;
use cairn_export::Volume;
use cairn_wire::mds::VolumeOptions;
use cairn_wire::mds::layers::ChainOf;
use clap::ValueEnum;
use serde::Serialize;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

const WARM_UP: Duration = Duration::from_millis(500);
/// What a server takes from one connection at a time.
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;
const BLOCK_SIZE_MAX: usize = 16 << 20;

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
    /// A migratable NBD socket of `cairn attach serve`: the plug-ins' path without the kernel's device.
    Attached,
}

/// What one run measured.
#[derive(Serialize)]
pub struct Measurement {
    #[serde(flatten)]
    pub figures: Figures,
    /// Wake-ups of the client and all servers together, per operation.
    pub wakeups: f64,
    /// Those of the client alone.
    pub wakeups_client: f64,
    /// The CPU time of the volume's thread in the front end, in microseconds per operation of that volume.
    pub cpu_thread_us: Option<f64>,
}

/// The CPU time and the wake-ups of some processes.
struct Costs(Meter, WakeUps);

impl Costs {
    fn start(pids: Vec<u32>) -> Self {
        Self(Meter::start(pids.iter().copied()), WakeUps::start(pids))
    }

    /// Returns the CPU time in microseconds and the number of wake-ups.
    fn read(&self) -> [f64; 2] {
        [self.0.used_us(), self.1.count() as f64]
    }
}

/// Refuses what the path cannot do.
pub fn check(args: &BenchArgs, shape: &Shape) -> Result<()> {
    if args.threads > 1 && args.volume.is_some() {
        return Err(usage("--threads makes a temporary volume for each thread; leave out --volume"));
    }
    if args.path != Path::Library && args.volume.is_some() && shape.direction == crate::load::Direction::Read {
        return Err(usage("this --path fills its volume first; leave out --volume, or read it with --path library"));
    }
    let bytes = shape.depth as usize * shape.block_size;
    let fits = shape.depth <= DEPTH_MAX && shape.block_size <= BLOCK_SIZE_MAX && bytes <= BYTES_IN_FLIGHT_MAX;
    if args.path != Path::Library && !fits {
        return Err(usage(
            "--path attached, vhost and nbd take up to 256 operations in flight, of 16M each and 64M together",
        ));
    }
    Ok(())
}

/// Measures all threads together.
pub fn run(cluster: &Cluster, args: &BenchArgs, shape: &Shape, size: u64) -> Result<Figures> {
    with_volumes(cluster, args, size, None, |names, span| {
        Ok(measure(cluster, args.path, names, shape, span, None)?.figures)
    })
}

/// Runs `work` with the names of a filled volume for each thread, and the bytes to use of each.
pub fn with_volumes<T>(
    cluster: &Cluster,
    args: &BenchArgs,
    size: u64,
    hosts: Option<&Hosts>,
    work: impl FnOnce(&[String], u64) -> Result<T>,
) -> Result<T> {
    Temporaries::scope(cluster, |temporaries| {
        let (names, span) = cluster.block_on(async |client| {
            let mut names = Vec::new();
            let mut span = size;
            for index in 0..args.threads {
                let name = args.volume.clone().unwrap_or_else(|| format!("bench-{}-{index}", std::process::id()));
                if args.volume.is_none() {
                    let options = hosts.map_or_else(VolumeOptions::default, Hosts::volume_options);
                    temporaries.create_volume(&client, &name, size, options).await?;
                }
                let volume = open(&client, &name).await?;
                span = span.min(volume.size());
                let filled = load::fill(&volume, span & !((1 << 20) - 1)).await.context("fill the volume");
                filled.and(volume.close().await.map_err(Into::into))?;
                names.push(name);
            }
            Ok((names, span))
        })?;
        let outcome = work(&names, span)?;
        // Afterwards, because a server that fails under the load would change it.
        if let Some(hosts) = hosts {
            names
                .iter()
                .try_for_each(|name| cluster.block_on(async |client| hosts.check_placement(&client, name).await))?;
        }
        Ok(outcome)
    })
}

pub async fn open(client: &LocalClient, name: &str) -> Result<Volume> {
    let cluster = cairn_export::attach(client);
    let opened = async { cluster.open(ChainOf::Volume(cluster.volume(name).await?.volume), false).await };
    opened.await.with_context(|| format!("open volume {name}"))
}

/// Runs a shape on the first `span` bytes of each volume. With `hosts`, it fails unless the links are theirs.
pub fn measure(
    cluster: &Cluster,
    path: Path,
    names: &[String],
    shape: &Shape,
    span: u64,
    hosts: Option<&Hosts>,
) -> Result<Measurement> {
    let servers = Servers::start(cluster, path, names)?;
    let warm = Shape { duration: WARM_UP, ..shape.clone() };
    let meters = OnceLock::new();
    let thread = OnceLock::new();
    // The client's CPU is that of this process and of the front end.
    let own: Vec<u32> = servers.children.iter().map(|(child, _)| child.id()).chain([std::process::id()]).collect();
    let roles = if hosts.is_some() { &["mds"][..] } else { &SERVER_ROLES[..] };
    let storage = cpu::servers(roles).into_iter().map(|server| server.pid);
    let storage: Vec<u32> = storage.chain(hosts.into_iter().flat_map(Hosts::pids)).collect();
    let start_meters = || {
        hosts.map_or(Ok(()), |hosts| hosts.check_links(own[0]))?;
        meters.get_or_init(|| [Costs::start(storage.clone()), Costs::start(own.clone())]);
        thread.get_or_init(|| BusiestThread::start(servers.children.iter().map(|(child, _)| child.id()).collect()));
        anyhow::Ok(())
    };
    let run_thread = |index: usize| -> Result<Samples> {
        let name = &names[index];
        let socket = servers.socket(&names[index]);
        let mut client: Box<dyn Client> = match path {
            Path::Vhost => Box::new(Vhost::connect(&socket, shape)?),
            Path::Nbd | Path::Attached => Box::new(Nbd::connect(&socket, name, shape)?),
            Path::Library => {
                return cluster.block_on(async |client| {
                    let volume = open(&client, name).await?;
                    load::drive(&volume, &warm, span).await?;
                    start_meters()?;
                    load::sample(&volume, shape, span, &Default::default()).await
                });
            }
        };
        clients::drive(client.as_mut(), &warm, span)?;
        start_meters()?;
        clients::drive(client.as_mut(), shape, span)
    };
    let all = std::thread::scope(|scope| {
        let run_thread = &run_thread;
        let threads: Vec<_> = (0..names.len()).map(|index| scope.spawn(move || run_thread(index))).collect();
        let joined = threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        joined.collect::<Result<Vec<Samples>>>()
    })?;
    let [[storage_us, storage_wakeups], [client_us, client_wakeups]] =
        meters.get().map_or([[0.0; 2]; 2], |costs| costs.each_ref().map(Costs::read));
    let mut latency = super::report::histogram()?;
    all.iter().try_for_each(|samples| latency.add(&samples.latency))?;
    let operations: u64 = all.iter().map(|samples| samples.operations).sum();
    let elapsed = all.iter().map(|samples| samples.elapsed).sum::<Duration>() / all.len() as u32;
    let each = |total: f64| total / operations.max(1) as f64;
    let figures = Figures::new(&latency, operations, elapsed, shape.block_size);
    Ok(Measurement {
        figures: Figures {
            cpu_us: Some(each(storage_us + client_us)),
            cpu_client_us: Some(each(client_us)),
            slowest_second: all.iter().filter_map(|samples| samples.seconds.slowest_share()).reduce(f64::min),
            ..figures
        },
        wakeups: each(storage_wakeups + client_wakeups),
        wakeups_client: each(client_wakeups),
        cpu_thread_us: thread.get().and_then(BusiestThread::used_us).map(|us| each(us) * names.len() as f64),
    })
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
        let threads = format!("--threads={}", names.len());
        let dir = format!("--unix-dir={}", servers.dir.display());
        match path {
            Path::Library => {}
            Path::Vhost => servers.spawn(cluster, &["vhost", "serve", &threads, &dir], names)?,
            Path::Attached => servers.attach(cluster, &threads, names)?,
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

    /// The service has a directory and a host name of its own, so that it takes no work from the host's real one.
    fn attach(&mut self, cluster: &Cluster, threads: &str, names: &[String]) -> Result<()> {
        let host_name = format!("--host-name=bench-{}", std::process::id());
        self.spawn(cluster, &["attach", "serve", threads, &host_name], &[])?;
        for name in names {
            let words = ["--output=json", "volume", "attach", "--as=nbd", "--migratable", "--", name];
            let output = self.command(cluster)?.args(words).output().context("run `volume attach`")?;
            let answer: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let socket = answer["device"].as_str().with_context(|| format!("attach {name}: {answer}"))?;
            std::os::unix::fs::symlink(socket, self.socket(name)).context("link the socket")?;
        }
        Ok(())
    }

    fn command(&self, cluster: &Cluster) -> Result<Command> {
        let mut command = cluster.command()?;
        command.env("CAIRN_ATTACH_DIR", &self.dir);
        Ok(command)
    }

    /// Starts a server and waits until it serves the volumes.
    fn spawn(&mut self, cluster: &Cluster, words: &[&str], names: &[String]) -> Result<()> {
        let mut command = self.command(cluster)?;
        command.args(words).arg("--").args(names).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().context("start the front end")?;
        let log = BufReader::new(child.stderr.take().context("the child has a pipe")?);
        self.children.push((child, log));
        let (_, log) = self.children.last_mut().expect("pushed above");
        let mut serving = 0;
        let mut last = String::new();
        while serving < names.len().max(1) {
            let mut line = String::new();
            ensure!(log.read_line(&mut line)? > 0, "the front end has ended: {}", last.trim());
            serving += usize::from(line.starts_with("serving ") || line.contains("serving the attachments"));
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
