//! The daemon: opens the directory, listens, and drives a [`CsCore`] with the real reactor.

use crate::core::{CsConfig, CsCore, SCRUB_RATE_DEFAULT, UpkeepConfig};
use crate::growth;
use crate::journal::{self, JournalFileError};
use crate::repository::{Repository, RepositoryError};
use crate::server::CsServer;
use crate::settings::{PROGRAM_BYTES, Settings};
use cairn_env_real::metrics::Reporter;
use cairn_env_real::{
    Disk, DiskOptions, Identity, InBackground, OpenDiskError, Reactor, ReactorConfig, ReactorOptions, Stopped,
};
use cairn_journal::Journal;
use cairn_metrics::{Counter, Source, gauge};
use cairn_stdx::Rng;
use cairn_store::{Store, StoreOptions};
use cairn_types::{CsId, Duration, HostId, NodeId, format_size};
use cairn_wire::DiskIndex;
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::Location;
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

/// As long as a metadata server gives it, which may be overloaded.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(20);
/// How long a planned stop may take to leave a fresh checkpoint behind. That of a large SSD has gigabytes.
const LAST_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it may take to drain the journal.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the lock on the store file, once the directory is locked.
const RING_TIMEOUT: Duration = Duration::from_secs(10);
const RING_POLL: Duration = Duration::from_millis(5);
/// How long a killed server may keep its directory locked.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_POLL: Duration = Duration::from_millis(50);
/// How often to check whether `cs set-journal` asks for a pause, and whether it has ended.
const PAUSE_POLL: Duration = Duration::from_millis(500);
const RESUME_POLL: Duration = Duration::from_millis(20);
/// How long the server continues serving while it empties its journal before a pause.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to check whether the settings have changed or the disk has grown.
const SETTINGS_POLL: Duration = Duration::from_secs(2);
const UPKEEP_PASS_PAUSE: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct CsRunConfig {
    pub dir: PathBuf,
    pub cluster_name: String,
    pub key: ClusterKey,
    pub mds: Vec<SocketAddr>,
    /// Address to listen on; port 0 takes a free one and keeps it, none any address.
    pub listen: Option<SocketAddr>,
    /// Name of this host, for people.
    pub host_name: String,
    /// The id of this machine. Without it, the server keeps the host of its last run.
    pub machine: Option<HostId>,
    /// Rack, row, room, site; empty where none is given.
    pub place: [String; 4],
    /// Every write is durable before its answer.
    pub durable_always: bool,
    /// The store's disk does not seek, so a long replay after a crash is cheap.
    pub is_solid_state: bool,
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
            is_solid_state: false,
        }
    }
}

/// Why the daemon did not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum CsRunError {
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error(transparent)]
    Disk(#[from] OpenDiskError),
    #[error(transparent)]
    Journal(#[from] JournalFileError),
    #[error("no metadata server of cluster {0} is known on this host; run `cairn -c {0} node auth` first")]
    NoMds(String),
    #[error("listen on {addr}{}", if .source.kind() == io::ErrorKind::AddrInUse { " (another process uses this address: choose another port with -a)" } else if .source.kind() == io::ErrorKind::AddrNotAvailable { " (if this host has a new address, run `cairn node address NEW_ADDRESS`)" } else { "" })]
    Listen {
        addr: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("start the reactor")]
    Reactor(#[source] io::Error),
    /// The server cannot continue.
    #[error("{0}")]
    Fatal(String),
}

/// A chunk server running on this thread.
pub struct RunningCs {
    pub reactor: Reactor<CsServer>,
    /// Where it listens, as told to the cluster.
    pub addr: SocketAddr,
    /// The file or device of the store, whatever it is called later.
    store: Arc<File>,
    /// The memory limit of the process.
    memory_bytes: Rc<Cell<u64>>,
    discards: bool,
}

/// Starts the server of a directory on this thread, inside a `LocalSet`.
///
/// # Errors
/// [`CsRunError`] saying what is wrong and what to do.
pub async fn start(config: &CsRunConfig) -> Result<RunningCs, CsRunError> {
    let mut repository = open_repository(config).await?;
    if let Some(machine) = config.machine {
        update_host(&mut repository, machine);
    }
    let identity = repository.identity().clone();
    let mds_known = repository.mds_list()?;
    if config.mds.is_empty() && mds_known.is_empty() {
        return Err(CsRunError::NoMds(config.cluster_name.clone()));
    }
    let disk = open_disk(&repository.store_path()).await?;
    let path = repository.store_path();
    let store_file = Arc::new(File::open(&path).map_err(crate::repository::system("open", &path))?);
    let log = match identity.journal {
        Some(_) => match open_disk(&config.dir.join(journal::LINK)).await {
            Ok(log) => Some(log),
            Err(error @ OpenDiskError::InUse { .. }) => return Err(error.into()),
            Err(error) => return Err(JournalFileError::lost(&config.dir, journal::cause(&error)).into()),
        },
        None => None,
    };
    let journal = identity.journal.zip(log.as_ref()).map(|(id, log)| journal::config(id, log.size(), disk.size()));
    let wanted = config.listen.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
    cairn_env_real::networks::load(config.key.dir());
    let listener = crate::port::listen(&config.dir, wanted).await;
    let listener = listener.map_err(|source| CsRunError::Listen { addr: wanted, source })?;
    let some_mds = *config.mds.first().or(mds_known.first()).expect("looked at above");
    let addr = announced_address(&listener, some_mds).map_err(|source| CsRunError::Listen { addr: wanted, source })?;
    let options =
        StoreOptions { cluster: Some(identity.cluster), store_uuid: Some(identity.store), ..StoreOptions::default() };
    let options = if config.is_solid_state {
        options.for_solid_state(disk.size())
    } else {
        StoreOptions { keeps_homes: true, ..options }
    };
    let index_copy = log.as_ref().and_then(|_| crate::index_copy::open(&config.dir));
    let index_copy_bytes = index_copy.as_ref().map_or(0, Disk::size);
    let store = Store::new(disk.size(), StoreOptions { index_copy_bytes, ..options });
    let discard = crate::discard::handle(&disk).map_err(crate::repository::system("open", &path))?;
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
        scrub_chunks_per_minute: SCRUB_RATE_DEFAULT,
    };
    let seed = u64::from_le_bytes(cairn_env_real::random_bytes());
    let core = CsServer::new(CsCore::new(core, store, Rng::new(seed)), journal);
    let reactor_config = ReactorConfig {
        identity: Identity {
            key: config.key.clone(),
            cluster_name: config.cluster_name.clone(),
            cluster: Some(identity.cluster),
            node: NodeId::Cs(identity.cs.unwrap_or(CsId(0))),
        },
        listen: vec![listener],
        disks: [disk].into_iter().chain(log).chain(index_copy).collect(),
        options: ReactorOptions {
            output_max: crate::OUTPUT_MAX,
            handshake_deadline: HANDSHAKE_TIME_MAX,
            ..ReactorOptions::default()
        },
    };
    let reactor = Reactor::start(reactor_config, core).map_err(CsRunError::Reactor)?;
    save_cluster_state(&reactor, repository);
    let running =
        RunningCs { reactor, addr, store: store_file, memory_bytes: Rc::default(), discards: discard.is_some() };
    if let Some(handle) = discard {
        crate::discard::serve(&running.reactor, handle);
    }
    // What is wrong with the file is logged when it is read again.
    running.apply(Settings::read(&config.dir).unwrap_or_default());
    report_metrics(&running.reactor, is_direct, Rc::clone(&running.memory_bytes));
    Ok(running)
}

fn report_metrics(reactor: &Reactor<CsServer>, is_direct: bool, memory_bytes: Rc<Cell<u64>>) {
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
            let journal_bytes = reactor.peek(|server| server.journal().map(Journal::used_bytes));
            report.gauges.extend(journal_bytes.map(|bytes| (gauge::JOURNAL_BYTES.to_owned(), bytes)));
            report.gauges.insert(gauge::MEMORY_LIMIT_BYTES.to_owned(), memory_bytes.get());
            let stats = reactor.peek(|server| server.store().stats());
            report.gauges.insert(gauge::INDEX_HITS.to_owned(), stats.leaf_hits);
            report.gauges.insert(gauge::INDEX_MISSES.to_owned(), stats.leaf_misses);
            let layout = [
                (gauge::COMPACTED_BYTES, Some(stats.compacted_bytes)),
                (gauge::COMPACTION_BUDGET_BYTES, Some(reactor.peek(|core| core.compaction_budget()))),
                (gauge::COMPACTION_PERCENT, stats.compaction_percent.map(u64::from)),
                (gauge::FREE_FRAGMENTED_PERCENT, Some(stats.free_fragmented_percent.into())),
                (gauge::DISCARDED_BYTES, Some(stats.discarded_bytes)),
                (gauge::REBUILD_SECONDS, Some(reactor.peek(|server| server.store().rebuild_time().as_secs()))),
                (gauge::INDEX_COPY_BYTES, Some(stats.index_copy_bytes)),
            ];
            for (name, value) in layout {
                report.gauges.extend(value.map(|value| (name.to_owned(), value)));
            }
            let scrub = reactor.peek(|core| [core.scrub_period(), core.scrub_pass(cairn_env_real::clock::monotonic())]);
            for (name, time) in [gauge::SCRUB_PERIOD_SECONDS, gauge::SCRUB_PASS_SECONDS].into_iter().zip(scrub) {
                report.gauges.extend(time.map(|time| (name.to_owned(), time.as_secs())));
            }
            let source = Source::Cs(cs).to_string();
            let body = report.encode();
            reactor.with(|server, now, out| {
                server.with_core(now, out, |core, out| core.send_metrics(now, source, body, out))
            });
        }
    });
}

/// Updates the server's host, since placement separates replicas by host. The disk may have been moved, or the machine
/// reinstalled.
fn update_host(repository: &mut Repository, machine: HostId) {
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

/// Waits for the end of a server that was killed, but not for one that runs.
async fn open_repository(config: &CsRunConfig) -> Result<Repository, RepositoryError> {
    let began = cairn_env_real::clock::monotonic();
    loop {
        match Repository::open(&config.dir, &config.cluster_name) {
            Err(RepositoryError::InUse { .. })
                if cairn_env_real::clock::monotonic().saturating_since(began) < LOCK_TIMEOUT
                    && !cairn_env_real::is_locked_by_live_process(&config.dir.join("lock")) =>
            {
                tokio::time::sleep(LOCK_POLL).await;
            }
            other => return other,
        }
    }
}

/// Opens the store file or device. The directory is locked already, so a lock on the file means that the kernel is
/// still closing the io_uring of the previous process. A device may also be in use by another program.
async fn open_disk(path: &Path) -> Result<Disk, OpenDiskError> {
    let began = cairn_env_real::clock::monotonic();
    loop {
        match Disk::open_file(path, DiskOptions::from_environment()) {
            Err(OpenDiskError::InUse { .. } | OpenDiskError::DeviceInUse { .. })
                if cairn_env_real::clock::monotonic().saturating_since(began) < RING_TIMEOUT =>
            {
                tokio::time::sleep(RING_POLL).await;
            }
            other => return other,
        }
    }
}

/// Writes something into the directory.
type Save = Box<dyn FnOnce(&mut Repository) -> Result<(), RepositoryError> + Send>;

/// Saves the id and the lists that the cluster sends, and keeps the directory locked while the reactor lives. A failed
/// write is not retried, so that a full disk is not written in every turn. The cluster sends the values again after a
/// restart.
fn save_cluster_state(reactor: &Reactor<CsServer>, repository: Repository) {
    let mut servers = reactor.peek(|core| core.mds_servers().to_vec());
    // What cannot be read is written again.
    let mut disks = repository.disks().unwrap_or_default();
    let mut archive_needs = repository.archive_needs().unwrap_or_default();
    let mut id = repository.identity().cs;
    let repository = Arc::new(Mutex::new(repository));
    let mut background = InBackground::default();
    let mut save = move |what: &'static str, save: Save| {
        let repository = Arc::clone(&repository);
        let log = move |error: &dyn std::fmt::Display| {
            cairn_env_real::log::write_line(&format!("save {what}: {error}"));
        };
        let write = move || {
            let mut repository = repository.lock().unwrap_or_else(PoisonError::into_inner);
            save(&mut repository).unwrap_or_else(|error| log(&error));
        };
        background.run(write).unwrap_or_else(|error| log(&error));
    };
    reactor.after_turn(move |reactor| {
        // Cheap after every turn: a few words are compared.
        if reactor.peek(|core| core.mds_servers() != servers) {
            servers = reactor.peek(|core| core.mds_servers().to_vec());
            let servers = servers.clone();
            save("the addresses of the metadata servers", Box::new(move |kept| kept.set_mds_list(&servers)));
        }
        let told = |core: &CsServer| core.replaced_disks().filter(|told| *told != disks).map(<[_]>::to_vec);
        if let Some(told) = reactor.peek(told) {
            disks.clone_from(&told);
            save("the numbers of replaced disks", Box::new(move |kept| kept.set_disks(&told)));
        }
        let needed = reactor.peek(|core| core.archive_needs());
        if needed > archive_needs {
            archive_needs = needed;
            save("the lag of the log archive", Box::new(move |kept| kept.set_archive_needs(needed)));
        }
        let Some(cs) = reactor.peek(|core| core.id()).filter(|cs| id != Some(*cs)) else { return };
        id = Some(cs);
        reactor.set_identity_node(NodeId::Cs(cs));
        // The cluster knows the store by its uuid, so not to know the id after a restart is harmless.
        save("the id", Box::new(move |kept| kept.set_cs(cs)));
    });
}

/// The address to tell the cluster: the one listened on, or, when that is any address, the one that reaches the
/// metadata servers.
fn announced_address(listener: &TcpListener, mds: SocketAddr) -> io::Result<SocketAddr> {
    let mut addr = listener.local_addr()?;
    if addr.ip().is_unspecified() {
        addr.set_ip(cairn_env_real::networks::own_address_toward(mds)?);
    }
    Ok(addr)
}

impl RunningCs {
    /// Stops the server, leaving a checkpoint behind so that the next start has nothing to replay.
    pub async fn stop(&self) {
        let stopped = Rc::new(tokio::sync::Notify::new());
        let signal = Rc::new(RefCell::new(Some(Rc::clone(&stopped))));
        self.reactor.with(|server, now, out| server.with_core(now, out, |core, out| core.say_goodbye(out)));
        self.reactor.with(|server, now, out| server.with_core(now, out, |core, out| core.prepare_stop(now, out)));
        self.reactor.after_turn(move |reactor| {
            if signal.borrow().is_some() && reactor.peek(|core| core.is_ready_to_stop()) {
                signal.borrow_mut().take().expect("looked at above").notify_one();
            }
        });
        if tokio::time::timeout(LAST_CHECKPOINT_TIMEOUT, stopped.notified()).await.is_err() {
            cairn_env_real::log::write_line("stopping without a last checkpoint; the next start replays the log");
        }
        self.drain_journal(STOP_TIMEOUT).await;
        self.reactor.stop();
    }

    fn apply(&self, settings: Settings) {
        let memory = settings.own_memory();
        self.memory_bytes.set(memory);
        let upkeep = UpkeepConfig {
            compaction_budget_bytes: settings.compaction_budget_bytes,
            discards: self.discards,
            pass_pause: UPKEEP_PASS_PAUSE,
        };
        self.reactor.with(|server, now, out| {
            server.with_core(now, out, |core, _| {
                core.set_store_memory(memory - PROGRAM_BYTES);
                core.set_scrub_period(Some(settings.scrub_period()));
                core.set_upkeep(now.mono, upkeep);
            });
        });
    }

    /// Applies changes of the settings in `dir`, and grows the store with its disk. It never returns.
    async fn follow(&self, dir: &Path) -> ! {
        let mut applied = None;
        let mut asked_size = 0;
        let mut warned = None;
        loop {
            cairn_env_real::runtime::poll_pause(SETTINGS_POLL).await;
            let (stats, serves) =
                self.reactor.peek(|server| (server.store().stats(), server.is_admitted() && server.failed().is_none()));
            let dir = dir.to_owned();
            let file = Arc::clone(&self.store);
            let size = stats.size_bytes.max(asked_size);
            // On another thread, because the directory may be on a disk that hangs.
            let look = move || (Settings::read(&dir), serves.then(|| growth::larger_size(&file, size)));
            let Ok((settings, larger)) = tokio::task::spawn_blocking(look).await else { continue };
            if let Some(Ok(Some(size))) = larger {
                asked_size = size;
                self.reactor.grow_disk(DiskIndex(0), size);
                self.reactor.with(|server, now, out| server.grow(now, size, out));
            }
            let needed = stats.memory_bytes_min + PROGRAM_BYTES;
            let limit = self.memory_bytes.get();
            let warning = match settings {
                Ok(settings) if applied.replace(settings) != Some(settings) => {
                    self.apply(settings);
                    None
                }
                Ok(_) => (needed > limit).then(|| {
                    format!(
                        "this store needs more memory than its limit of {}, and takes it; raise the limit with `cairn \
                         cs set --memory`",
                        format_size(limit)
                    )
                }),
                Err(error) => Some(format!("the settings stay as they are: {error}")),
            };
            if warning != warned {
                warning.iter().for_each(|line| cairn_env_real::log::write_line(line));
                warned = warning;
            }
        }
    }

    /// Writes the journal back to the main disk, for at most `timeout`.
    async fn drain_journal(&self, timeout: Duration) {
        self.reactor.with(|server, _, _| server.write_back());
        let began = cairn_env_real::clock::monotonic();
        let goal = self.reactor.peek(|server| server.journal().map_or(0, Journal::written_position));
        while self.reactor.peek(|server| server.journal().is_some_and(|journal| journal.holds_data_before(goal)))
            && cairn_env_real::clock::monotonic().saturating_since(began) < timeout
        {
            tokio::time::sleep(RING_POLL).await;
        }
    }

    /// Ends when `cs set-journal` asks for a pause and little is left for it to copy.
    async fn asked_to_pause(&self, dir: &Path) {
        wait_for_pause(dir, true, PAUSE_POLL).await;
        self.drain_journal(DRAIN_TIMEOUT).await;
    }

    /// The error for a reactor that has stopped by itself.
    fn failure(&self, dir: &Path, reason: String) -> CsRunError {
        let unopened = |server: &CsServer| server.journal()?.failure().filter(|_| !server.is_store_open()).cloned();
        self.reactor.peek(unopened).map_or(CsRunError::Fatal(reason), |error| JournalFileError::of(dir, error).into())
    }
}

/// Restarts after a pause. A sandbox grants access to a new journal only at the start of the process, so one that
/// cannot be opened here is not lost yet.
async fn resume(config: &CsRunConfig) -> Result<RunningCs, CsRunError> {
    start(config).await.map_err(|error| match error {
        CsRunError::Journal(JournalFileError::Lost { reason, .. }) => {
            CsRunError::Fatal(format!("this process cannot open the new journal ({reason}); exiting to be restarted"))
        }
        other => other,
    })
}

async fn wait_for_pause(dir: &Path, wanted: bool, period: Duration) {
    loop {
        cairn_env_real::runtime::poll_pause(period).await;
        // On another thread, because the directory may be on a disk that hangs.
        let dir = dir.to_owned();
        if tokio::task::spawn_blocking(move || journal::is_paused(&dir)).await.is_ok_and(|found| found == wanted) {
            return;
        }
    }
}

/// Runs the daemon until it is asked to stop (SIGTERM, SIGINT) or cannot continue.
///
/// # Errors
/// [`CsRunError`] saying what is wrong and what to do.
pub fn run(config: &CsRunConfig) -> Result<(), CsRunError> {
    cairn_env_real::event_loop::enable();
    let ran = cairn_env_real::block_on_local(async {
        let mut running = start(config).await?;
        let mut terminate =
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).map_err(CsRunError::Reactor)?;
        let mut asked_to_stop = std::pin::pin!(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = tokio::signal::ctrl_c() => {}
            }
        });
        loop {
            let dir = config.dir.display();
            let log = cairn_env_real::log::write_line;
            log(&format!("chunk server in {dir} listens on {}", running.addr));
            let pauses = tokio::select! {
                biased;
                stopped = running.reactor.stopped() => match stopped {
                    Stopped::Fatal(reason) => return Err(running.failure(&config.dir, reason)),
                    Stopped::Asked => return Ok(()),
                },
                () = &mut asked_to_stop => false,
                () = running.asked_to_pause(&config.dir) => true,
                never = running.follow(&config.dir) => never,
            };
            running.stop().await;
            if !pauses {
                return Ok(());
            }
            drop(running);
            log("the store is closed while `cairn cs set-journal` changes the journal");
            tokio::select! {
                () = &mut asked_to_stop => return Ok(()),
                () = wait_for_pause(&config.dir, false, RESUME_POLL) => running = resume(config).await?,
            }
        }
    });
    ran.map_err(CsRunError::Reactor)?
}
