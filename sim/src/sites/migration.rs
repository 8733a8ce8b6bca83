//! A guest with a write cache migrates between two hosts. Design: `docs/design/simulator.md`, "Migrations".

use super::users::work;
use super::{Role, Shared, Sites, VOLUME, Verdict, below, connect, pause};
use crate::checkers::shadow::Invariant;
use crate::world::SECOND;
use cairn_access::Baseline;
use cairn_client::ClientConfig;
use cairn_env::block::{BlockDevice, BlockError, BlockOp, BlockResult};
use cairn_env_real::runtime::{sleep, timeout};
use cairn_records::turns::Watch;
use cairn_target::{Gateway, GatewayOptions, Migratable, MigratableOptions, UnitDevice};
use cairn_types::Duration;
use cairn_wire::pass::HostKey;
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use tokio::sync::{RwLock, mpsc, oneshot};

const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Without faults, a host that is alone with the volume caches again within this time.
const CACHE_RETURN_TIME: u64 = 2 * SECOND;

type Request = (BlockOp, oneshot::Sender<BlockResult>);

/// What a host keeps across the restarts of its gateway.
#[derive(Default)]
pub(super) struct Hypervisor {
    pub wants_volume: Cell<bool>,
    /// False only after a clean detach.
    is_attached: Cell<bool>,
    saved: Cell<Option<Baseline>>,
    watch: Cell<Option<Watch>>,
    requests: RefCell<Option<mpsc::UnboundedSender<Request>>>,
    /// Gateways that took over unflushed writes of a killed one.
    crash_count: Cell<u64>,
}

impl Hypervisor {
    async fn serve(self: Rc<Self>, link_ip: IpAddr, config: ClientConfig) -> Result<(), cairn_service::Error> {
        self.crash_count.set(self.crash_count.get() + u64::from(self.saved.get().is_some()));
        let local = connect(&config).await;
        let volume = local.cluster.volume(VOLUME).await?.volume;
        let options = GatewayOptions { protocol: "nbd", portals: Vec::new(), link_ip };
        let gateway = Gateway::start(&local, &config, options).await?;
        loop {
            while !self.wants_volume.get() {
                self.saved.set(None);
                self.watch.set(None);
                self.is_attached.set(false);
                sleep(POLL_PERIOD).await;
            }
            self.is_attached.set(true);
            let host = Rc::clone(&self);
            let save = move |baseline| {
                host.saved.set(baseline);
                Ok(())
            };
            let migratable = Rc::new(Migratable::new(MigratableOptions {
                unflushed_since: self.saved.get(),
                watch: self.watch.get(),
                save: Some(Box::new(save)),
                guard: None,
            }));
            let unit = gateway.open_migratable(volume, false, Rc::clone(&migratable)).await?;
            let device = UnitDevice::new(unit);
            let (sender, mut requests) = mpsc::unbounded_channel::<Request>();
            self.requests.replace(Some(sender));
            while self.wants_volume.get() {
                self.watch.set(migratable.watch());
                if let Ok(Some((op, reply))) = timeout(POLL_PERIOD, requests.recv()).await {
                    let host = Rc::clone(&self);
                    let migratable = Rc::clone(&migratable);
                    let done = move |result| {
                        // A server stores the first watch before it serves a guest, and later ones when it gets to it.
                        host.watch.set(host.watch.get().or(migratable.watch()));
                        drop(reply.send(result));
                    };
                    device.submit(op, Box::new(done));
                }
            }
            drop(device);
            gateway.closed(volume).await;
        }
    }

    /// As the kernel does, it sends the requests of a killed gateway to the next.
    pub async fn run(&self, op: BlockOp) -> BlockResult {
        loop {
            let (reply, result) = oneshot::channel();
            let requests = self.requests.borrow().clone();
            if requests.is_some_and(|requests| requests.send((op.clone(), reply)).is_ok())
                && let Ok(result) = result.await
            {
                return result;
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn detach(&self) {
        self.wants_volume.set(false);
        while self.is_attached.get() {
            sleep(POLL_PERIOD).await;
        }
    }
}

#[derive(Default)]
struct Guest {
    hosts: [Rc<Hypervisor>; 2],
    current: Cell<usize>,
    /// Operations hold it for reading, and the switch of hosts for writing.
    running: RwLock<()>,
    /// The true time since which the other host is detached.
    alone_since: Cell<Option<u64>>,
    /// The other host has asked for the volume since the guest booted.
    was_shared: Cell<bool>,
    has_faults: bool,
}

impl Guest {
    fn host(&self) -> &Hypervisor {
        &self.hosts[self.current.get()]
    }

    fn other_host(&self) -> &Hypervisor {
        &self.hosts[1 - self.current.get()]
    }

    fn attach_other_host(&self) {
        self.alone_since.set(None);
        self.was_shared.set(true);
        self.other_host().wants_volume.set(true);
    }

    fn crash_count(&self) -> u64 {
        self.hosts.iter().map(|host| host.crash_count.get()).sum()
    }

    async fn migrate_repeatedly(&self, shared: &Shared) -> Result<(), BlockError> {
        loop {
            self.other_host().detach().await;
            self.alone_since.set(Some(shared.time.get()));
            pause(30_000).await;
            self.attach_other_host();
            pause(5_000).await;
            let is_cancelled = below(4) == 0;
            if !is_cancelled {
                let _paused = self.running.write().await;
                self.host().run(BlockOp::Flush).await?;
                self.current.set(1 - self.current.get());
                shared.commands.set(shared.commands.get() + 1);
            }
            pause(2_000).await;
        }
    }

    async fn boot(&self, shared: &Shared) -> Result<(), BlockError> {
        let crash_count = self.crash_count();
        let power_cuts = shared.ledger.power_cuts();
        self.was_shared.set(false);
        self.host().wants_volume.set(true);
        let run = async |op: BlockOp| {
            let _running = self.running.read().await;
            let is_write = matches!(op, BlockOp::Write { .. });
            let result = self.host().run(op).await;
            // Nobody has the unflushed writes any more, as when a host loses power together with its disks.
            if self.crash_count() != crash_count && shared.ledger.power_cuts() != power_cuts {
                return Err(BlockError::LostWrites);
            }
            let is_alone = self.alone_since.get().is_some_and(|since| shared.time.get() > since + CACHE_RETURN_TIME);
            if !self.has_faults && is_write && is_alone && self.host().saved.get().is_none() {
                shared.ledger.fail_as(Invariant::I17, "a guest that is on one host has no write cache".to_owned());
            }
            result
        };
        futures::future::try_join(work(shared, Duration::MAX, run), self.migrate_repeatedly(shared)).await.map(drop)
    }

    async fn run(self: Rc<Self>, shared: Rc<Shared>) {
        loop {
            let outcome = self.boot(&shared).await;
            tracing::info!("the guest ends with {outcome:?}");
            match outcome {
                Err(BlockError::LostWrites) if self.has_faults => shared.ledger.note_power_cut(),
                Err(BlockError::Fenced) if self.has_faults && self.was_shared.get() => {}
                other => shared.ledger.fail_as(Invariant::I17, format!("the guest has lost its disk: {other:?}")),
            }
            for host in &self.hosts {
                host.detach().await;
            }
        }
    }
}

impl Sites {
    pub(super) fn run_migrations(&mut self, has_faults: bool) -> Verdict {
        self.set_up(Duration::ZERO)?;
        self.migrate_between([None, None], has_faults)
    }

    pub(super) fn add_hypervisor(&mut self, name: &str, host: Rc<Hypervisor>, key: Option<HostKey>) {
        let machine = self.add((name, Some(0), Role::Holder), move |machine, config| {
            let serving = Rc::clone(&host).serve(machine.addrs[0].ip(), config);
            async move { drop(serving.await) }
        });
        for node in &machine.nodes {
            self.world.nodes[node.0].limited_key = key;
        }
    }

    /// `keys` are the limited keys of the two hosts.
    pub(super) fn migrate_between(&mut self, keys: [Option<HostKey>; 2], has_faults: bool) -> Verdict {
        let guest = Rc::new(Guest { has_faults, ..Guest::default() });
        let first_host = self.processes.len();
        for (index, name) in ["first", "second"].into_iter().enumerate() {
            self.add_hypervisor(name, Rc::clone(&guest.hosts[index]), keys[index]);
        }
        let shared = Rc::clone(&self.shared);
        let running = Rc::clone(&guest);
        self.add(("guest", None, Role::Spared), move |_, _| Rc::clone(&running).run(Rc::clone(&shared)));
        self.run_users(has_faults, |sites| {
            if guest.alone_since.get().is_none() || !guest.host().wants_volume.get() || sites.rng.chance(2, 3) {
                return sites.inject_fault();
            }
            // The other host takes the volume, and the cached writes are gone.
            sites.freeze_for(first_host + guest.current.get(), 20 * SECOND);
            sites.cut_power_of_servers(0, SECOND);
            guest.attach_other_host();
        })
    }
}
