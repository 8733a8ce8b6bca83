//! The suite `scale`: three metadata servers in front of 63 hosts, through failures and restarts.
//!
//! The metadata servers are real processes. The chunk servers and the writing clients run their real cores on one
//! thread of this process ([`fleet`]). The disks are stubs ([`disk`]), and the replicas hold no data.

mod disk;
mod fleet;
mod metadata;
mod observer;
mod population;
mod scenes;
mod writer;

use super::{BenchArgs, raw_dir, report_of};
use anyhow::{Context as _, Result, anyhow};
use cairn_client::LocalClient;
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_env_real::{Identity, Reactor, ReactorConfig, ReactorOptions, block_on_local};
use cairn_types::{CsId, NodeId};
use cairn_wire::Effects;
use cairn_wire::mds::SessionKind;
use fleet::Fleet;
use metadata::Group;
use population::{CHUNK_SIZE, CLUSTER_NAME, Population};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

const HOSTS: usize = 63;
/// Three replicas need three racks after a host is lost.
const HOSTS_MIN: usize = 4;
const RACKS: usize = 7;
const SERVERS_PER_HOST: usize = 12;
const REPLICAS: usize = 10_000_000;
const WRITERS: usize = 200;
const RUNTIME_SECONDS: u64 = 30;

/// The size of the cluster.
#[derive(Clone, Copy)]
struct Size {
    hosts: usize,
    replicas: u64,
    writers: usize,
}

impl Size {
    fn scaled(percent: u8) -> Self {
        let scaled = |full: usize| (full * usize::from(percent)).div_ceil(100);
        Self { hosts: scaled(HOSTS).max(HOSTS_MIN), replicas: scaled(REPLICAS) as u64, writers: scaled(WRITERS) }
    }

    fn servers(self) -> usize {
        self.hosts * SERVERS_PER_HOST
    }

    /// The size of a disk: it starts half full.
    fn capacity(self) -> u64 {
        2 * self.replicas / self.servers() as u64 * CHUNK_SIZE
    }

    fn host_of(server: usize) -> usize {
        server / SERVERS_PER_HOST
    }

    fn rack_of(server: usize) -> usize {
        Self::host_of(server) % RACKS
    }
}

type Task = Box<dyn FnOnce(&mut Fleet, &mut Effects) + Send>;

/// Reaches the fleet on its thread, which ends when this is dropped.
struct FleetHandle(mpsc::Sender<Task>);

impl FleetHandle {
    fn start(group: &Group, capacity: u64) -> Result<Self> {
        let (sender, mut tasks) = mpsc::channel::<Task>(1);
        let key = group.context.key()?;
        let cluster = Some(group.cluster);
        let mds = group.addrs.clone();
        let identity = Identity { key, cluster_name: CLUSTER_NAME.to_owned(), cluster, node: NodeId::Cs(CsId(0)) };
        let serve = async move || {
            let config =
                ReactorConfig { identity, listen: Vec::new(), disks: Vec::new(), options: ReactorOptions::default() };
            let reactor = Reactor::start(config, Fleet::new(mds, capacity))?;
            while let Some(task) = tasks.recv().await {
                reactor.with(|fleet, _, out| task(fleet, out));
            }
            Ok(())
        };
        std::thread::Builder::new().name("fleet".into()).spawn(move || {
            if let Err(error) = block_on_local(serve()).and_then(|served| served) {
                eprintln!("start the chunk servers: {error}");
            }
        })?;
        Ok(Self(sender))
    }

    async fn with<R: Send + 'static>(
        &self,
        task: impl FnOnce(&mut Fleet, &mut Effects) -> R + Send + 'static,
    ) -> Result<R> {
        let (sender, result) = oneshot::channel();
        let _ = self.0.send(Box::new(move |fleet, out| drop(sender.send(task(fleet, out))))).await;
        result.await.map_err(|_| anyhow!("the thread of the chunk servers has ended"))
    }

    /// Waits until every running chunk server has read its store.
    async fn until_open(&self) -> Result<()> {
        while !self.with(|fleet, _| fleet.running().iter().all(|server| server.is_open)).await? {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }
}

/// Runs the suite, in a cluster of its own below `--raw-dir`.
pub fn run(_: &Context, args: &BenchArgs) -> Result<Report> {
    let size = Size::scaled(args.scale);
    let runtime = Duration::from_secs(args.runtime.unwrap_or(RUNTIME_SECONDS).max(1));
    let parent = std::path::absolute(raw_dir(args))?;
    let dir = tempfile::Builder::new().prefix("cairn-bench-").tempdir_in(&parent);
    let dir = dir.with_context(|| format!("create a directory in {}", parent.display()))?;
    let mut group = Group::new(dir.path())?;
    let servers = size.servers();
    let level = cairn_env_real::release_level();
    eprintln!(
        "placing {} replicas on {servers} chunk servers, for {} writers, at {level}",
        size.replicas, size.writers
    );
    let Population { meta, servers, volumes } = population::build(size, group.cluster, &group.addrs)?;
    group.create(&meta)?;
    drop(meta);
    let fleet = FleetHandle::start(&group, size.capacity())?;
    let lines = block_on_local(async {
        fleet.with(|fleet, _| servers.into_iter().for_each(|server| fleet.add_server(server))).await?;
        fleet.until_open().await?;
        metadata::SERVERS.into_iter().try_for_each(|mds| group.start(mds))?;
        let client = LocalClient::connect(group.context.client_config(SessionKind::Client, "bench")?).await?;
        fleet.with(|fleet, _| volumes.into_iter().for_each(|volume| fleet.add_writer(volume))).await?;
        let observer = observer::Observer::start(client);
        let lines = Vec::new();
        let killed = Default::default();
        scenes::Scenes {
            size,
            runtime,
            group: &mut group,
            fleet,
            observer,
            lines,
            killed,
            written: 0,
            elections_due: 1.0,
        }
        .play()
        .await
    });
    report_of(&lines??)
}
