//! Whole processes in the simulator: guests, gateways, mounts, bridges and the witness, in one cluster or two. They
//! are the shipped code, down to the client's shell and TLS. Design: `docs/design/simulator.md`, "Whole processes".

mod arrivals;
mod claims;
mod disks;
mod faults;
mod ledger;
mod limited;
mod log;
mod log_archive;
mod machine;
mod migration;
mod mirror_sizes;
mod mounts;
mod nfs;
mod operator;
mod recovery;
mod servers;
mod small_files;
mod stale_guests;
mod streams;
mod users;

use crate::checkers::shadow::{Broken, Invariant};
use crate::run::{Options, Outcome, broken_by};
use crate::world::{MS, SECOND, World};
use cairn_access::OnLoss;
use cairn_bridge::Site;
use cairn_bridge::manager::{ManagerKey, Registration};
use cairn_client::{ClientConfig, LocalClient};
use cairn_env_real::runtime::{sleep, timeout};
use cairn_env_real::simulated::{self, Host};
use cairn_service::Local;
use cairn_stdx::Rng;
use cairn_types::Duration;
use faults::Repair;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use ledger::Ledger;
use machine::Machine;
use servers::Servers;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use users::{Guest, Portal};

pub use small_files::promises::{PROMISES, Promise};

/// Seeds from here on run whole processes. The remainder by the number of [`KINDS`] picks the kind.
pub const SEEDS_FROM: u64 = 6 << 56;
/// Seeds from here to those of [`crate::overload`] are all of [`Kind::SmallFiles`].
pub const SEEDS_SMALL_FILES_FROM: u64 = 7 << 56;
/// From here on, the mounts are limited hosts. Of four seeds, the third takes snapshots and the fourth counts.
pub const SEEDS_PROJECT_FILES_FROM: u64 = SEEDS_SMALL_FILES_FROM + (1 << 54);
/// From here on, their mounts count under locks.
pub const SEEDS_COUNTERS_FROM: u64 = SEEDS_SMALL_FILES_FROM + (1 << 55);
/// From here on, each seed tries one [`Promise`] of a default mount.
pub const SEEDS_PROMISES_FROM: u64 = SEEDS_COUNTERS_FROM + (1 << 53);
/// From here on, the cluster is filled to its last block and then emptied.
pub const SEEDS_BRIM_FROM: u64 = SEEDS_COUNTERS_FROM + (1 << 54);
/// From here on, snapshots are taken of a directory whose files are being written.
pub const SEEDS_SNAPSHOTS_FROM: u64 = SEEDS_BRIM_FROM + (1 << 53);
/// From here on, NFS clients and mounts count under locks. Every fourth seed has no faults.
pub const SEEDS_NFS_FROM: u64 = SEEDS_SNAPSHOTS_FROM + (1 << 52);
/// From here on, the metadata is recovered from a backup that is older than snapshots, packs and merges.
pub const SEEDS_RECOVERY_FROM: u64 = SEEDS_NFS_FROM + (1 << 51);
/// From here on, agents keep the log archive. Of four seeds, the second changes secrets and the third fills the disk.
pub const SEEDS_LOG_ARCHIVE_FROM: u64 = SEEDS_RECOVERY_FROM + (1 << 49);
/// From here on, a mirrored volume is shrunk and grown, and one side is recovered.
pub const SEEDS_MIRROR_SIZES_FROM: u64 = SEEDS_RECOVERY_FROM + (1 << 50);
/// From here on, a guest with a write cache migrates between two hosts. Every eighth seed has no faults.
pub const SEEDS_MIGRATION_FROM: u64 = SEEDS_MIRROR_SIZES_FROM + (1 << 49);
/// From here on, the host of such a guest is away, and the guest may be started elsewhere.
pub const SEEDS_STALE_GUESTS_FROM: u64 = SEEDS_MIGRATION_FROM + (1 << 47);
/// From here on, limited hosts forward. Even seeds try their rights, and in odd ones a guest migrates amid faults.
pub const SEEDS_LIMITED_FROM: u64 = SEEDS_MIGRATION_FROM + (1 << 48);
/// From here on, guests reconnect to servers that keep claims. Every eighth seed has no faults.
pub const SEEDS_CLAIMS_FROM: u64 = SEEDS_LIMITED_FROM + (1 << 47);
/// From here on, a replicated machine gains and loses disks during outages, and then fails over by force.
pub const SEEDS_DISKS_FROM: u64 = SEEDS_CLAIMS_FROM + (1 << 46) + (1 << 45);
/// From here on, a volume is used while it arrives: in three of four seeds from a source, and else in a move.
pub const SEEDS_ARRIVALS_FROM: u64 = SEEDS_DISKS_FROM + (1 << 44) + (1 << 43);
/// The kinds of the seeds below those.
pub const KINDS: [Kind; 6] = [Kind::Reopen, Kind::Multipath, Kind::Replication, Kind::Move, Kind::Mirror, Kind::Locks];

const VOLUME: &str = "disk";
/// How long faults go on, and how long anything may take without them.
const FAULTS_TIME: u64 = 120 * SECOND;
const STEP_MAX: u64 = 300 * SECOND;

/// What a seed is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A guest resumes after outages, while others take snapshots and write.
    Reopen,
    /// An initiator uses three gateways.
    Multipath,
    /// Planned failovers of a replicated volume.
    Replication,
    /// Moves between two clusters, which guests follow.
    Move,
    /// A mirror and its witness.
    Mirror,
    /// Three mounts lock a file, and forward to the one that holds it.
    Locks,
    /// Three mounts work on small files in shared directories.
    SmallFiles,
}

impl Kind {
    /// The first seed of this kind, and how far apart they are.
    pub const fn seeds(self) -> (u64, u64) {
        match self {
            Self::SmallFiles => (SEEDS_SMALL_FILES_FROM, 1),
            _ => (SEEDS_FROM + self as u64, KINDS.len() as u64),
        }
    }
}

/// Where a run of fresh seeds begins, by a random number.
pub fn first_fresh_seed(random: u64) -> u64 {
    SEEDS_FROM + random % (1 << 48)
}

/// As [`first_fresh_seed`], for [`Kind::SmallFiles`].
pub fn first_fresh_small_files_seed(random: u64) -> u64 {
    SEEDS_SMALL_FILES_FROM + random % (1 << 48)
}

/// What the simulator knows, and processes note.
struct Shared {
    ledger: Ledger,
    workspace: small_files::Workspace,
    /// True time in nanoseconds.
    time: Cell<u64>,
    /// Most milliseconds between two operations of a user.
    think_ms: u64,
    /// Users move on to new blocks, so that later writes do not cover up what a fault has left behind.
    does_window_move: bool,
    /// The witness has just let a secondary take over.
    has_promoted: Cell<bool>,
    /// Only a foreign writer may end the attachment of a guest.
    must_resume: bool,
    /// Guests that have asked for the volume, and those that are done with it.
    arrivals: Cell<u64>,
    departures: Cell<u64>,
    /// Commands of operators that have succeeded.
    commands: Cell<u64>,
    /// Bytes per second of a move; 0 for no limit.
    move_limit: Cell<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// It holds the volume, so faults prefer it. It is stopped for the final checks.
    Holder,
    /// It is stopped for them too.
    Operator,
    Service,
    /// No fault hits it.
    Spared,
}

struct Process {
    machine: Rc<Machine>,
    /// None outside the sites.
    site: Option<usize>,
    role: Role,
    main: Box<dyn Fn(Rc<Machine>) -> LocalBoxFuture<'static, ()>>,
    has_exited: Rc<Cell<bool>>,
    is_held_down: bool,
}

struct Sites {
    world: World,
    kind: Kind,
    /// Of each machine.
    node_count: usize,
    rng: Rng,
    shared: Rc<Shared>,
    servers: Vec<Servers>,
    processes: Vec<Process>,
    /// Each with its true time.
    repairs: Vec<(u64, Repair)>,
    log: log::Log,
    /// The clients of the checks, one for each site, on the first machine.
    clients: Rc<RefCell<Vec<Site>>>,
    /// The process that has last begun or ended an operation.
    last_user: Option<usize>,
    /// The states of the first metadata server, in the scene that needs them.
    history: Option<log_archive::History>,
}

type Verdict<T = ()> = Result<T, Box<Broken>>;

/// A random number of the calling process.
fn below(bound: u64) -> u64 {
    u64::from_le_bytes(cairn_env_real::random_bytes()) % bound.max(1)
}

async fn pause(ms_max: u64) {
    sleep(Duration::from_millis(below(ms_max))).await;
}

async fn connect(config: &ClientConfig) -> Local {
    loop {
        match LocalClient::connect(config.clone()).await {
            Ok(client) => return Local { cluster: cairn_export::attach(&client), client },
            Err(_) => sleep(Duration::from_secs(1)).await,
        }
    }
}

impl Sites {
    fn new(seed: u64, kind: Kind) -> Self {
        let mut world = World::new(seed);
        let mut rng = Rng::new(seed).split(37);
        let (count, invariant) = match kind {
            Kind::Reopen => (1, Invariant::Continuity),
            Kind::Multipath => (1, Invariant::Multipath),
            Kind::Locks => (1, Invariant::Locks),
            Kind::SmallFiles => (1, Invariant::Files),
            Kind::Replication | Kind::Move | Kind::Mirror => (2, Invariant::I14),
        };
        let disk_size = match seed {
            SEEDS_BRIM_FROM..SEEDS_SNAPSHOTS_FROM => small_files::brim::DISK_SIZE,
            SEEDS_LOG_ARCHIVE_FROM..SEEDS_MIRROR_SIZES_FROM => log_archive::DISK_SIZE,
            _ => servers::CS_DISK,
        };
        let servers =
            (0..count).map(|index| Servers::new(&mut world, index, disk_size, Rng::new(rng.next_u64()))).collect();
        let shared = Rc::new(Shared {
            ledger: Ledger::new(invariant),
            workspace: small_files::Workspace::default(),
            time: Cell::new(0),
            think_ms: [400, 1500, 5000][rng.below(3) as usize],
            does_window_move: kind != Kind::Multipath && rng.chance(3, 4),
            has_promoted: Cell::new(false),
            must_resume: kind == Kind::Reopen,
            arrivals: Cell::new(0),
            departures: Cell::new(0),
            commands: Cell::new(0),
            move_limit: Cell::new(0),
        });
        let processes = Vec::new();
        let repairs = Vec::new();
        let log = log::Log::default();
        let clients = Rc::default();
        let has_arrivals = kind == Kind::Move || seed >= SEEDS_ARRIVALS_FROM;
        let node_count = if has_arrivals { machine::NODES_WITH_ARRIVALS } else { machine::NODES };
        Self {
            world,
            kind,
            node_count,
            rng,
            shared,
            servers,
            processes,
            repairs,
            log,
            clients,
            last_user: None,
            history: None,
        }
    }

    fn add<F: Future<Output = ()> + 'static>(
        &mut self,
        (name, site, role): (&str, Option<usize>, Role),
        main: impl Fn(Rc<Machine>, ClientConfig) -> F + 'static,
    ) -> Rc<Machine> {
        let name = format!("{name}{}", site.map(|site| format!("-{site}")).unwrap_or_default());
        let config = self.servers[site.unwrap_or(0)].client_config(&name);
        let machine = Machine::new(&mut self.world, name, self.node_count, Rng::new(self.rng.next_u64()));
        small_files::projects::limit(self, &machine);
        let main = Box::new(move |machine| main(machine, config.clone()).boxed_local());
        self.processes.push(Process {
            machine: Rc::clone(&machine),
            site,
            role,
            main,
            has_exited: Rc::default(),
            is_held_down: false,
        });
        machine
    }

    /// Lets the next thing happen, and the processes react to it. One that has ended is started again.
    fn step(&mut self) {
        let world = &mut self.world;
        let now = self.shared.time.get();
        loop {
            let mut has_run = false;
            for (index, Process { machine, main, has_exited, is_held_down, .. }) in self.processes.iter().enumerate() {
                if has_exited.take() {
                    machine.kill(world);
                }
                if !machine.is_running() && !is_held_down {
                    let main = main(Rc::clone(machine));
                    let has_exited = Rc::clone(has_exited);
                    machine.start(Box::pin(
                        main.then(async move |()| (sleep(Duration::from_secs(1)).await, has_exited.set(true)).1),
                    ));
                }
                let tick = self.shared.ledger.last_tick.get();
                if machine.run(world) {
                    if self.shared.ledger.last_tick.get() != tick {
                        self.last_user = Some(index);
                    }
                    self.log.take().iter().for_each(|line| world.note(format_args!("{}: {line}", machine.name)));
                    has_run = true;
                }
            }
            if !has_run {
                break;
            }
        }
        let next = world.next_time().unwrap_or(now);
        self.processes.iter().for_each(|process| process.machine.set_time(next));
        self.shared.time.set(next);
        world.step();
        if let Some(history) = &mut self.history {
            let [mds, _] = self.servers[0].nodes;
            world.inspect(mds, |core: &mut cairn_mds::MdsCore| history.observe(next, core));
            self.servers[0].save_archive_needs(world);
        }
        world.fatal.retain(|(node, _)| self.servers.iter().any(|servers| servers.nodes.contains(node)));
        if let Some((node, why)) = world.fatal.pop() {
            self.shared.ledger.fail_as(Invariant::Assertion, format!("{node:?} has given up: {why}"));
        }
        while let Some(due) = self.repairs.iter().position(|(at, _)| *at <= next) {
            let (_, repair) = self.repairs.remove(due);
            self.repair(repair);
        }
    }

    fn run_for(&mut self, length: u64) {
        self.run_until(length, |_| false);
    }

    /// Runs for at most `length`.
    fn run_until(&mut self, length: u64, is_due: impl Fn(&Self) -> bool) {
        let end = self.world.now() + length;
        self.world.wake_driver(length, 0);
        while self.world.now() < end && !is_due(self) && self.shared.ledger.broken.borrow().is_none() {
            self.step();
        }
    }

    fn verdict(&self) -> Verdict {
        self.shared.ledger.broken.borrow().clone().map_or(Ok(()), |broken| Err(Box::new(broken)))
    }

    /// Runs `work` with the clients of the checks. It must succeed.
    fn check<T: 'static>(
        &mut self,
        what: &str,
        work: impl AsyncFnOnce(Vec<Site>) -> cairn_admin::Result<T> + 'static,
    ) -> Verdict<T> {
        let outcome = Rc::new(RefCell::new(None));
        let clients = self.clients.borrow().clone();
        let end = self.world.now() + STEP_MAX;
        let set = Rc::clone(&outcome);
        self.processes[0].machine.spawn(Box::pin(async move { drop(set.replace(Some(work(clients).await))) }));
        while outcome.borrow().is_none() && self.world.now() < end {
            self.run_for(10 * MS);
            self.verdict()?;
        }
        let outcome = outcome.take().unwrap_or_else(|| Err(cairn_admin::Error::Refused("it does not end".to_owned())));
        outcome.map_err(|error| Box::new(Broken { invariant: Invariant::I17, detail: format!("{what}: {error}") }))
    }

    /// Starts the clusters and their services. A message to the witness or back takes `witness_delay`.
    fn set_up(&mut self, witness_delay: Duration) -> Verdict {
        let checker = self.add(("checker", None, Role::Spared), |_, _| std::future::pending());
        while !self.servers.iter_mut().all(|servers| servers.has_registered(&mut self.world)) {
            self.step();
        }
        self.connect_checker()?;
        for site in (0..2).filter(|_| self.servers.len() == 2).collect::<Vec<_>>() {
            self.add(("bridge", Some(site), Role::Service), operator::serve_bridge);
        }
        let key = Rc::new(
            ManagerKey::parse(&simulated::enter(checker, ManagerKey::generate)).expect("it was just generated"),
        );
        let kind = self.kind;
        let fingerprint = key.fingerprint();
        let mut address = String::new();
        if kind == Kind::Mirror {
            let shared = Rc::clone(&self.shared);
            let serve =
                move |machine, _| operator::serve_witness(Rc::clone(&shared), machine, Rc::clone(&key), witness_delay);
            address = self.add(("witness", None, Role::Service), serve).addrs[0].to_string();
        }
        let witness = Registration { address, fingerprint, group: "sim".to_owned(), is_witness_enabled: true };
        self.check("the setup", async move |sites| operator::set_up(kind, &sites, witness).await)
    }

    fn connect_checker(&mut self) -> Verdict {
        let configs: Vec<ClientConfig> = self.servers.iter().map(|servers| servers.client_config("checker")).collect();
        let clients = self.check("connect", async move |_| {
            Ok(futures::future::join_all(configs.iter().map(async |config| Site::new(&connect(config).await))).await)
        })?;
        self.clients.replace(clients);
        Ok(())
    }

    fn add_guest(&mut self, name: &str, site: usize, guest: Guest) {
        let shared = Rc::clone(&self.shared);
        self.add((name, Some(site), Role::Holder), move |_, config| guest.run(Rc::clone(&shared), config));
    }

    fn add_users(&mut self) {
        let kind = self.kind;
        let resumes = |busy_ms, idle_ms| Guest { on_loss: OnLoss::Resume, busy_ms, idle_ms };
        for site in 0..self.servers.len() {
            let shared = Rc::clone(&self.shared);
            let on_loss = if self.rng.chance(1, 2) { OnLoss::Resume } else { OnLoss::Disconnect };
            self.add(("operator", Some(site), Role::Operator), move |_, config| {
                operator::administer(Rc::clone(&shared), kind, config, 1 - site)
            });
            match kind {
                Kind::Reopen => {
                    let idle_ms = [20_000, 1_000_000][self.rng.below(2) as usize];
                    self.add_guest("guest", site, resumes(300_000, 500));
                    self.add_guest("visitor", site, resumes(3_000, idle_ms));
                }
                Kind::Multipath => self.add_gateways(),
                Kind::Locks => {
                    for (index, name) in mounts::NAMES.into_iter().enumerate() {
                        let shared = Rc::clone(&self.shared);
                        self.add((name, Some(site), Role::Holder), move |machine, config| {
                            mounts::run(Rc::clone(&shared), machine, config, index)
                        });
                    }
                }
                Kind::SmallFiles => unreachable!("those seeds have a script of their own"),
                Kind::Replication => self.add_guest("guest", site, resumes(8_000, 15_000)),
                Kind::Move => self.add_guest("guest", site, resumes(60_000, 10_000)),
                // One that resumes would wait at a secondary for the whole seed.
                Kind::Mirror => self.add_guest("guest", site, Guest { on_loss, busy_ms: 100_000, idle_ms: 2_000 }),
            }
        }
    }

    fn add_gateways(&mut self) {
        let mut portals = Vec::new();
        for name in ["first", "second", "third"] {
            let slot = Rc::new(std::cell::OnceCell::new());
            let theirs = Rc::clone(&slot);
            let serve =
                move |_, config| users::serve_gateway(Rc::clone(theirs.get().expect("it is set below")), config);
            let machine = self.add((name, Some(0), Role::Holder), serve);
            portals.push(Rc::clone(slot.get_or_init(|| Rc::new(Portal { machine, commands: RefCell::default() }))));
        }
        // With a single gateway, writes are cached.
        self.run_for(3 * SECOND);
        let shared = Rc::clone(&self.shared);
        self.add(("initiator", None, Role::Spared), move |_, _| {
            users::run_initiator(Rc::clone(&shared), portals.clone())
        });
    }

    fn run(&mut self, has_faults: bool) -> Verdict {
        let delay_ms = [1, 50, 400][self.rng.below(3) as usize];
        self.set_up(Duration::from_millis(delay_ms))?;
        self.add_users();
        self.run_users(has_faults, Self::inject_fault)
    }

    fn run_users(&mut self, has_faults: bool, inject_fault: impl Fn(&mut Self)) -> Verdict {
        self.disturb_users(has_faults, inject_fault)?;
        self.finish()
    }

    /// Lets them work amid faults, heals those, and stops the users.
    fn disturb_users(&mut self, has_faults: bool, inject_fault: impl Fn(&mut Self)) -> Verdict {
        let end = self.world.now() + FAULTS_TIME;
        let calm_max = [10, 20, 35][self.rng.below(3) as usize] * SECOND;
        while self.world.now() < end {
            let calm = self.rng.range(MS, calm_max);
            self.run_for(calm);
            self.verdict()?;
            if has_faults {
                inject_fault(self);
            }
        }
        let healed = self.repairs.iter().map(|(at, _)| *at).max().unwrap_or(0).saturating_sub(self.world.now());
        self.run_for(healed + 15 * SECOND);
        for index in 1..self.processes.len() {
            if self.processes[index].role != Role::Service {
                self.kill(index);
            }
        }
        self.verdict()
    }

    /// The volume is writable somewhere and whole, and both sides of a mirror come to have the same data.
    fn finish(&mut self) -> Verdict {
        let shared = Rc::clone(&self.shared);
        let is_mirror = self.kind == Kind::Mirror;
        if self.kind == Kind::Locks {
            let verified =
                mounts::verify(shared, Rc::clone(&self.processes[0].machine), self.servers[0].client_config("last"));
            return self.check("the final read", async |_| {
                verified.await.map_err(|it| cairn_admin::Error::Refused(it.to_string()))
            });
        }
        self.check("the final read", async move |sites| {
            let verify = async |candidates: &[Site]| loop {
                for site in candidates {
                    match timeout(Duration::from_secs(70), users::verify(&shared.ledger, site)).await {
                        Ok(Ok(versions)) => return versions,
                        failed => tracing::info!("the final read: {failed:?}"),
                    }
                }
                sleep(Duration::from_secs(2)).await;
            };
            let versions = verify(&sites).await;
            if !is_mirror {
                return Ok(());
            }
            let primary = operator::await_sync(&sites).await?;
            cairn_bridge::mirror::switchover(&sites[primary], VOLUME).await?;
            let theirs = verify(&sites[1 - primary..][..1]).await;
            if theirs != versions {
                shared.ledger.fail(format!("the sides differ where no log says so: {versions:?} and {theirs:?}"));
            }
            Ok(())
        })?;
        self.verdict()
    }

    /// Runs `script`, and ends all processes.
    fn play<T>(
        seed: u64,
        kind: Kind,
        options: &Options,
        script: impl FnOnce(&mut Self) -> Verdict<T>,
    ) -> (Outcome, Option<T>) {
        let mut sites = Self::new(seed, kind);
        let mut output = None;
        sites.world.verbose = options.verbose;
        sites.world.frames = options.frames;
        let begun = sites.world.now();
        let log = sites.log.clone();
        let play = || script(&mut sites).map(|it| output = Some(it));
        let broken = broken_by(tracing::subscriber::with_default(log.clone(), || cairn_stdx::panics::catch(play)));
        let outcome = Outcome {
            seed,
            virtual_ns: sites.world.now() - begun,
            steps: sites.world.steps,
            trace: sites.world.trace_hash(),
            work: sites.shared.ledger.work.get(),
            plan: format!("{kind:?} with whole processes, {} commands", sites.shared.commands.get()),
            recent: if broken.is_some() { sites.world.recent.iter().cloned().collect() } else { Vec::new() },
            broken,
            ..Outcome::default()
        };
        if outcome.broken.as_ref().is_some_and(|it| it.invariant == Invariant::Assertion) {
            // The destructors of a process that has panicked may panic too.
            std::mem::forget(sites);
        } else {
            sites.world.verbose = false;
            tracing::subscriber::with_default(log, || (0..sites.processes.len()).for_each(|index| sites.kill(index)));
        }
        (outcome, output)
    }
}

/// Runs a seed from [`SEEDS_FROM`] on.
pub(crate) fn run(seed: u64, options: &Options) -> Outcome {
    if seed >= SEEDS_ARRIVALS_FROM && seed % 4 == 3 {
        return Sites::play(seed, Kind::Move, options, |sites| sites.run_slow_moves(!options.faultless)).0;
    }
    if seed >= SEEDS_ARRIVALS_FROM {
        return Sites::play(seed, Kind::Reopen, options, |sites| sites.run_arrival(!options.faultless)).0;
    }
    if seed >= SEEDS_DISKS_FROM {
        return Sites::play(seed, Kind::Replication, options, |sites| sites.run_disks(!options.faultless)).0;
    }
    if seed >= SEEDS_CLAIMS_FROM {
        let has_faults = !options.faultless && !seed.is_multiple_of(8);
        return Sites::play(seed, Kind::Reopen, options, |sites| sites.run_claims(has_faults)).0;
    }
    if seed >= SEEDS_LIMITED_FROM {
        return Sites::play(seed, Kind::Multipath, options, |sites| sites.run_limited(seed, !options.faultless)).0;
    }
    if seed >= SEEDS_STALE_GUESTS_FROM {
        return Sites::play(seed, Kind::Multipath, options, Sites::run_stale_guests).0;
    }
    if seed >= SEEDS_MIGRATION_FROM {
        let has_faults = !options.faultless && !seed.is_multiple_of(8);
        return Sites::play(seed, Kind::Multipath, options, |sites| sites.run_migrations(has_faults)).0;
    }
    if seed >= SEEDS_MIRROR_SIZES_FROM {
        return Sites::play(seed, Kind::Mirror, options, Sites::run_mirror_sizes).0;
    }
    if seed >= SEEDS_LOG_ARCHIVE_FROM {
        return Sites::play(seed, Kind::Reopen, options, |sites| sites.run_log_archive(seed, !options.faultless)).0;
    }
    if seed >= SEEDS_RECOVERY_FROM {
        return Sites::play(seed, Kind::SmallFiles, options, Sites::run_recovery).0;
    }
    if seed >= SEEDS_NFS_FROM {
        let has_faults = !options.faultless && !seed.is_multiple_of(4);
        let (mut outcome, summary) = Sites::play(seed, Kind::Locks, options, |sites| nfs::run(sites, has_faults));
        outcome.plan.extend(summary.map(|summary| format!(", {summary}")));
        return outcome;
    }
    if seed >= SEEDS_SNAPSHOTS_FROM {
        let (mut outcome, checked) =
            Sites::play(seed, Kind::SmallFiles, options, |sites| sites.run_snapshots(!options.faultless));
        outcome.plan.extend(checked.map(|checked| format!(", {checked}")));
        return outcome;
    }
    if seed >= SEEDS_BRIM_FROM {
        return Sites::play(seed, Kind::SmallFiles, options, |sites| sites.run_brim(!options.faultless)).0;
    }
    if seed >= SEEDS_PROMISES_FROM {
        return Sites::play(seed, Kind::SmallFiles, options, |sites| sites.run_promises(seed)).0;
    }
    if seed >= SEEDS_COUNTERS_FROM {
        return Sites::play(seed, Kind::SmallFiles, options, |sites| sites.run_counters(seed, !options.faultless)).0;
    }
    if seed >= SEEDS_PROJECT_FILES_FROM {
        let script = |sites: &mut Sites| small_files::projects::run(sites, seed, !options.faultless);
        return Sites::play(seed, Kind::SmallFiles, options, script).0;
    }
    if seed >= SEEDS_SMALL_FILES_FROM {
        return Sites::play(seed, Kind::SmallFiles, options, |sites| sites.run_small_files(!options.faultless)).0;
    }
    let kind = KINDS[(seed % KINDS.len() as u64) as usize];
    Sites::play(seed, kind, options, |sites| sites.run(!options.faultless)).0
}

/// The milliseconds from the death of a primary site until the other serves, with a round trip of 1 s to the witness.
pub fn failover_time_ms(seed: u64) -> (Outcome, Option<u64>) {
    Sites::play(seed, Kind::Mirror, &Options::default(), |sites| {
        sites.set_up(Duration::from_millis(500))?;
        sites.add_guest("guest", 0, Guest { on_loss: OnLoss::Disconnect, busy_ms: u64::MAX, idle_ms: 1 });
        let calm = sites.rng.range(8 * SECOND, 10 * SECOND);
        sites.run_for(calm);
        sites.cut_power_of_site(0, 3600 * SECOND);
        let begun = sites.world.now();
        sites.check("the failover", async |sites| users::first_read(&sites[1]).map(Ok).await)?;
        Ok((sites.world.now() - begun) / MS)
    })
}
