//! The daemon: opens the directory, listens, and drives a [`CsCore`] with the real reactor.

use crate::core::{CsConfig, CsCore};
use crate::repository::{Repository, RepositoryError};
use cairn_env_real::metrics::Reporter;
use cairn_env_real::{
    Disk, DiskOptions, Identity, InBackground, OpenDiskError, Reactor, ReactorConfig, ReactorOptions, Stopped,
};
use cairn_metrics::{Counter, Source, gauge};
use cairn_stdx::Rng;
use cairn_store::{Store, StoreOptions};
use cairn_types::{CsId, Duration, HostId, NodeId};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::Location;
use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

/// How long a planned stop may take to leave a fresh checkpoint behind.
const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// How long the store file of a locked directory may stay locked, and how often to look.
const RING_PATIENCE: Duration = Duration::from_secs(10);
const RING_POLL: Duration = Duration::from_millis(5);

/// Chunks the scrub verifies a minute, until the metadata servers say otherwise.
const SCRUB_CHUNKS_PER_MINUTE: u32 = 2;

/// What the daemon is told.
#[derive(Clone, Debug)]
pub struct CsRunConfig {
    /// The repository directory.
    pub dir: PathBuf,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Its key.
    pub key: ClusterKey,
    /// Addresses of metadata servers.
    pub mds: Vec<SocketAddr>,
    /// Address to listen on; port 0 takes any free one, none any address.
    pub listen: Option<SocketAddr>,
    /// Name of this host, for people.
    pub host_name: String,
    /// Identity of this machine; without it the server counts as on the one that ran it last.
    pub machine: Option<HostId>,
    /// Rack, row, room, site; empty where none is given.
    pub place: [String; 4],
    /// Every write is durable before its answer.
    pub durable_always: bool,
}

impl CsRunConfig {
    /// The defaults for a directory of a cluster.
    pub fn new(dir: PathBuf, cluster_name: String, key: ClusterKey, mds: Vec<SocketAddr>) -> Self {
        Self {
            dir,
            cluster_name,
            key,
            mds,
            listen: None,
            host_name: String::new(),
            machine: None,
            place: Default::default(),
            durable_always: false,
        }
    }
}

/// Why the daemon did not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum CsRunError {
    /// The directory.
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    /// The store file or device.
    #[error(transparent)]
    Disk(#[from] OpenDiskError),
    /// No metadata server is known.
    #[error("no metadata server of cluster {0} is known on this host; run `cairn -c {0} auth-node` first")]
    NoMds(String),
    /// The address cannot be listened on.
    #[error("listen on {addr}{}", if .source.kind() == io::ErrorKind::AddrInUse { " (another process uses this address: choose another port with -a)" } else { "" })]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// The reactor.
    #[error("start the reactor")]
    Reactor(#[source] io::Error),
    /// The server cannot go on.
    #[error("{0}")]
    Fatal(String),
}

/// A chunk server running on this thread.
pub struct RunningCs {
    /// Drives it.
    pub reactor: Reactor<CsCore>,
    /// Where it listens, as told to the cluster.
    pub addr: SocketAddr,
}

/// Starts the server of a directory on this thread, inside a `LocalSet`.
///
/// # Errors
/// [`CsRunError`] saying what is wrong and what to do.
pub async fn start(config: &CsRunConfig) -> Result<RunningCs, CsRunError> {
    let mut repository = Repository::open(&config.dir, &config.cluster_name)?;
    if let Some(machine) = config.machine {
        follow_machine(&mut repository, machine);
    }
    let identity = repository.identity().clone();
    let mds_known = repository.mds_list()?;
    if config.mds.is_empty() && mds_known.is_empty() {
        return Err(CsRunError::NoMds(config.cluster_name.clone()));
    }
    let disk = open_store(&repository).await?;
    let wanted = config.listen.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
    let listener = TcpListener::bind(wanted).map_err(|source| CsRunError::Listen { addr: wanted, source })?;
    let some_mds = *config.mds.first().or(mds_known.first()).expect("looked at above");
    let addr = announced_address(&listener, some_mds).map_err(|source| CsRunError::Listen { addr: wanted, source })?;
    let options =
        StoreOptions { cluster: Some(identity.cluster), store_uuid: Some(identity.store), ..StoreOptions::default() };
    let store = Store::new(disk.size(), options);
    let is_direct = disk.warning().is_none();
    let [rack, row, room, site] = config.place.clone();
    let core = CsConfig {
        cs: identity.cs,
        level: cairn_env_real::release_level(),
        cluster: identity.cluster,
        store: identity.store,
        addr,
        location: Location { host: identity.host, host_name: config.host_name.clone(), rack, row, room, site },
        tier: identity.tier,
        repository: config.dir.display().to_string(),
        mds: config.mds.clone(),
        mds_known,
        durable_always: config.durable_always,
        scrub_chunks_per_minute: SCRUB_CHUNKS_PER_MINUTE,
    };
    let seed = u64::from_le_bytes(cairn_env_real::random_bytes());
    let core = CsCore::new(core, store, Rng::new(seed));
    let reactor_config = ReactorConfig {
        identity: Identity {
            key: config.key.clone(),
            cluster_name: config.cluster_name.clone(),
            cluster: Some(identity.cluster),
            node: NodeId::Cs(identity.cs.unwrap_or(CsId(0))),
        },
        listen: vec![listener],
        disks: vec![disk],
        options: ReactorOptions::default(),
    };
    let reactor = Reactor::start(reactor_config, core).map_err(CsRunError::Reactor)?;
    keep_what_is_told(&reactor, repository);
    report_metrics(&reactor, is_direct);
    Ok(RunningCs { reactor, addr })
}

fn report_metrics(reactor: &Reactor<CsCore>, is_direct: bool) {
    let reporter = Reporter::start();
    reactor.report_each_second(move |reactor| {
        let (cs, (read, written)) = reactor.peek(|core| (core.id(), core.repair_bytes()));
        let report = reactor.with_disk_meter(|meter| {
            meter.counters_mut().set(Counter::RepairReadBytes, read);
            meter.counters_mut().set(Counter::RepairWriteBytes, written);
            reporter.report(cairn_env_real::clock::monotonic(), meter)
        });
        if let (Some(cs), Some(mut report)) = (cs, report) {
            report.gauges.insert(gauge::DIRECT_IO.to_owned(), is_direct.into());
            reactor.with(|core, now, out| core.send_metrics(now, Source::Cs(cs).to_string(), report.encode(), out));
        }
    });
}

/// The disk may have been moved here from another machine, or this one got a new identity with its system disk. Copies
/// are kept apart by where their servers are now.
fn follow_machine(repository: &mut Repository, machine: HostId) {
    let before = repository.identity().host;
    let kept = repository.set_machine(machine);
    if repository.identity().host != before {
        cairn_env_real::log::write_line(&format!(
            "this directory last ran on host {before}; it now belongs to this host, {machine}"
        ));
    }
    if let Err(error) = kept {
        cairn_env_real::log::write_line(&format!("save the host id: {error}"));
    }
}

/// Opens the store file or device. The directory is locked already, so a lock on the file is the kernel's, which is
/// still taking apart the disk ring of the process before. A device may be somebody else's.
async fn open_store(repository: &Repository) -> Result<Disk, CsRunError> {
    let began = cairn_env_real::clock::monotonic();
    loop {
        match Disk::open_file(repository.store_path(), DiskOptions::default()) {
            Err(OpenDiskError::InUse { .. } | OpenDiskError::DeviceInUse { .. })
                if cairn_env_real::clock::monotonic().saturating_since(began) < RING_PATIENCE =>
            {
                tokio::time::sleep(RING_POLL).await;
            }
            other => return Ok(other?),
        }
    }
}

/// Writes something into the directory.
type Keep = Box<dyn FnOnce(&mut Repository) -> Result<(), RepositoryError> + Send>;

/// Keeps what the cluster tells for the next start, and the directory locked for as long as the reactor lives. Each is
/// told once, whether the directory could keep it or not: a full disk is no reason to write at every turn, and what is
/// not kept is told again after the next start.
fn keep_what_is_told(reactor: &Reactor<CsCore>, repository: Repository) {
    let mut servers = reactor.peek(|core| core.mds_servers().to_vec());
    // What cannot be read is written anew.
    let mut disks = repository.disks().unwrap_or_default();
    let mut id = repository.identity().cs;
    let repository = Arc::new(Mutex::new(repository));
    let mut background = InBackground::default();
    let mut keep = move |what: &'static str, keep: Keep| {
        let repository = Arc::clone(&repository);
        let log = move |error: &dyn std::fmt::Display| {
            cairn_env_real::log::write_line(&format!("save {what}: {error}"));
        };
        let write = move || {
            let mut repository = repository.lock().unwrap_or_else(PoisonError::into_inner);
            keep(&mut repository).unwrap_or_else(|error| log(&error));
        };
        background.run(write).unwrap_or_else(|error| log(&error));
    };
    reactor.after_turn(move |reactor| {
        // Cheap after every turn: a few words are compared.
        if reactor.peek(|core| core.mds_servers() != servers) {
            servers = reactor.peek(|core| core.mds_servers().to_vec());
            let servers = servers.clone();
            keep("the addresses of the metadata servers", Box::new(move |kept| kept.set_mds_list(&servers)));
        }
        let told = |core: &CsCore| core.replaced_disks().filter(|told| *told != disks).map(<[_]>::to_vec);
        if let Some(told) = reactor.peek(told) {
            disks.clone_from(&told);
            keep("the numbers of replaced disks", Box::new(move |kept| kept.set_disks(&told)));
        }
        let Some(cs) = reactor.peek(|core| core.id()).filter(|cs| id != Some(*cs)) else { return };
        id = Some(cs);
        reactor.set_identity_node(NodeId::Cs(cs));
        // The cluster knows the store by its uuid, so not to know the id after a restart is harmless.
        keep("the id", Box::new(move |kept| kept.set_cs(cs)));
    });
}

/// The address to tell the cluster: the one listened on, or, when that is any address, the one that reaches the
/// metadata servers.
fn announced_address(listener: &TcpListener, mds: SocketAddr) -> io::Result<SocketAddr> {
    let mut addr = listener.local_addr()?;
    if addr.ip().is_unspecified() {
        let any: IpAddr = if mds.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let probe = UdpSocket::bind((any, 0))?;
        // Connecting a datagram socket sends nothing; it only asks the routing table.
        probe.connect(mds)?;
        addr.set_ip(probe.local_addr()?.ip());
    }
    Ok(addr)
}

impl RunningCs {
    /// Stops the server, leaving a checkpoint behind so that the next start has nothing to replay.
    pub async fn stop(&self) {
        let stopped = Rc::new(tokio::sync::Notify::new());
        let signal = Rc::new(RefCell::new(Some(Rc::clone(&stopped))));
        self.reactor.with(|core, now, out| core.prepare_stop(now, out));
        self.reactor.after_turn(move |reactor| {
            if signal.borrow().is_some() && reactor.peek(|core| core.is_ready_to_stop()) {
                signal.borrow_mut().take().expect("looked at above").notify_one();
            }
        });
        let _ = tokio::time::timeout(STOP_PATIENCE, stopped.notified()).await;
        self.reactor.stop();
    }
}

/// Runs the daemon until it is asked to stop (SIGTERM, SIGINT) or cannot go on.
///
/// # Errors
/// [`CsRunError`] saying what is wrong and what to do.
pub fn run(config: &CsRunConfig) -> Result<(), CsRunError> {
    let ran = cairn_env_real::block_on_local(async {
        let running = start(config).await?;
        cairn_env_real::log::write_line(&format!(
            "chunk server in {} listens on {}",
            config.dir.display(),
            running.addr
        ));
        let mut terminate =
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).map_err(CsRunError::Reactor)?;
        tokio::select! {
            biased;
            stopped = running.reactor.stopped() => match stopped {
                Stopped::Fatal(reason) => return Err(CsRunError::Fatal(reason)),
                Stopped::Asked => return Ok(()),
            },
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
        running.stop().await;
        Ok(())
    });
    ran.map_err(CsRunError::Reactor)?
}
