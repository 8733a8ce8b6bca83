//! Serves targets on TCP listeners.
//!
//! One task per connection reads what the socket has, submits every complete command and sends the responses that are
//! ready, all in one turn. Reads and writes get no task of their own: their completion appends to the output.

mod access;
mod connection;
mod execute;
mod login;
mod lun;
mod management;
mod port_groups;
mod socket;

pub use access::{Allowed, Rules};
pub use lun::{LunSpec, SectorFormat};

use access::Ends;
use cairn_iscsi_proto::{Advertised, Budget};
use cairn_listen::LocalUsers;
use connection::{Connection, Ending};
use lun::Lun;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Pause after a failed accept, whose usual cause is a lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Warnings that an initiator can cause are limited to this many in each period.
const WARNINGS_MAX: u32 = 20;
const WARNING_PERIOD: Duration = Duration::from_secs(10);

/// The limits of a server.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Discovery sessions do not count towards this limit.
    pub sessions_max: usize,
    /// Most logins in progress and discovery sessions. One more closes the oldest of the address that has the most.
    pub pending_max: usize,
    /// Time for a login. A discovery session gets four times as much.
    pub login_timeout: Duration,
    /// Bytes of data that all sessions may hold before each is limited to one command.
    pub memory_size: usize,
    /// Who may use a target without CHAP from this host.
    pub local_users: LocalUsers,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            sessions_max: 4096,
            pending_max: 2048,
            login_timeout: Duration::from_secs(15),
            memory_size: 1 << 30,
            local_users: LocalUsers::default(),
        }
    }
}

/// A gateway, as discovery and ALUA report it.
#[derive(Clone, Debug)]
pub struct PortSpec {
    /// Its portal group tag, relative target port and target port group.
    pub id: u16,
    /// The addresses that it listens on.
    pub portals: Vec<SocketAddr>,
    pub is_up: bool,
}

/// A target to serve.
#[derive(Clone, Default)]
pub struct TargetSpec {
    /// Who may use it.
    pub rules: Rules,
    /// Its logical units; `None` for one whose volume is not open.
    pub luns: BTreeMap<u8, Option<LunSpec>>,
}

/// A session of an initiator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = IscsiSession)]
pub struct SessionInfo {
    /// The iSCSI name of the target.
    pub target: String,
    /// The iSCSI name of the initiator.
    pub initiator: String,
    /// The address of the initiator.
    pub address: String,
    /// The gateway that it is connected to.
    pub gateway: u16,
    /// The CHAP user.
    pub user: Option<String>,
}

struct Target {
    rules: Rules,
    luns: BTreeMap<u8, Option<Rc<Lun>>>,
}

struct Shared {
    limits: Limits,
    port: u16,
    ports: Box<dyn Fn() -> Vec<PortSpec>>,
    budget: Budget,
    targets: RefCell<BTreeMap<String, Target>>,
    /// Normal sessions, until their last command has ended.
    sessions: RefCell<BTreeMap<u64, Rc<Connection>>>,
    /// The other connections, each with the signal that closes it.
    pending: RefCell<BTreeMap<u64, (IpAddr, Rc<Notify>)>>,
    connection_count: Cell<u64>,
    is_stopping: Cell<bool>,
    /// Wakes those in [`Shared::wait_until`].
    progress: Notify,
    sessions_changed: Notify,
    warnings: Cell<(Instant, u32)>,
}

/// An iSCSI server. Clones are the same server.
#[derive(Clone)]
pub struct Server(Rc<Shared>);

impl Server {
    /// A server without targets. It is the gateway `port` among those that `ports` lists.
    pub fn new(port: u16, ports: impl Fn() -> Vec<PortSpec> + 'static, limits: Limits) -> Self {
        Self(Rc::new(Shared {
            limits,
            port,
            ports: Box::new(ports),
            budget: Budget::new(limits.memory_size),
            targets: RefCell::default(),
            sessions: RefCell::default(),
            pending: RefCell::default(),
            connection_count: Cell::new(0),
            is_stopping: Cell::new(false),
            progress: Notify::new(),
            sessions_changed: Notify::new(),
            warnings: Cell::new((Instant::now(), 0)),
        }))
    }

    /// Replaces the targets, given by iSCSI name. Sessions that are no longer allowed are closed; the others learn of
    /// new and removed LUNs.
    pub fn configure(&self, specs: BTreeMap<String, TargetSpec>) {
        let old = self.0.targets.take();
        let targets = specs.into_iter().map(|(name, TargetSpec { rules, luns })| {
            let luns = luns.into_iter().map(|(number, spec)| {
                let known = old.get(&name).and_then(|target| target.luns.get(&number)?.clone());
                (number, spec.map(|spec| known.filter(|lun| lun.is(&spec)).unwrap_or_else(|| Lun::new(&self.0, spec))))
            });
            let luns = luns.collect();
            (name, Target { rules, luns })
        });
        self.0.targets.replace(targets.collect());
        self.0.sessions().iter().for_each(Connection::reconfigure);
    }

    /// Accepts initiators until [`Server::shutdown`]. A server may have several listeners.
    pub async fn serve(&self, listener: TcpListener) {
        let accept = async {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => login::start(&self.0, stream),
                    Err(error) => {
                        self.0.warn(format_args!("accept a connection: {error}"));
                        tokio::time::sleep(ACCEPT_RETRY).await;
                    }
                }
            }
        };
        tokio::select! {
            () = self.0.wait_until(|| self.0.is_stopping.get()) => {}
            () = accept => {}
        }
    }

    /// Discovery sessions are not listed.
    pub fn sessions(&self) -> Vec<SessionInfo> {
        self.0.sessions().iter().filter(|it| !it.is_closing()).map(|it| it.info()).collect()
    }

    /// Waits until [`Server::sessions`] may have changed. It is meant for one caller.
    pub async fn sessions_changed(&self) {
        self.0.sessions_changed.notified().await;
    }

    /// Bytes of data that the sessions hold.
    pub fn memory_used(&self) -> usize {
        self.0.budget.used()
    }

    /// Closes the listeners and all connections, and waits until their commands have ended.
    pub async fn shutdown(&self) {
        self.0.is_stopping.set(true);
        self.0.progress.notify_waiters();
        self.0.pending.take().values().for_each(|(_, close)| close.notify_one());
        self.0.sessions().iter().for_each(|session| session.close(Ending::Closed("the gateway is stopping")));
        self.0.wait_until(|| self.0.sessions.borrow().is_empty()).await;
        self.0.targets.take();
    }
}

impl Shared {
    fn sessions(&self) -> Vec<Rc<Connection>> {
        self.sessions.borrow().values().cloned().collect()
    }

    /// Checks `condition` again whenever an aborted command or a session has ended.
    async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            let progress = self.progress.notified();
            if condition() {
                return;
            }
            progress.await;
        }
    }

    fn warn(&self, text: std::fmt::Arguments<'_>) {
        let (since, count) = self.warnings.get();
        let (since, count) = if since.elapsed() > WARNING_PERIOD { (Instant::now(), 0) } else { (since, count) };
        self.warnings.set((since, count.saturating_add(1)));
        match count {
            ..WARNINGS_MAX => tracing::warn!("{text}"),
            WARNINGS_MAX => tracing::warn!("further warnings are suppressed for up to {} s", WARNING_PERIOD.as_secs()),
            _ => {}
        }
    }

    /// The targets that an initiator may use, with the addresses that it can be expected to reach.
    fn advertise(&self, initiator: &str, ends: Ends) -> Vec<Advertised> {
        let mut portals = vec![(ends.local, self.port)];
        for port in (self.ports)().into_iter().filter(|port| port.is_up) {
            let is_usable = |it: &SocketAddr| {
                *it != ends.local && !it.ip().is_unspecified() && (ends.is_loopback() || !it.ip().is_loopback())
            };
            portals.extend(port.portals.into_iter().filter(is_usable).map(|address| (address, port.id)));
        }
        let targets = self.targets.borrow();
        let visible = targets.iter().filter(|(_, target)| target.rules.admit(initiator, ends).is_ok());
        let advertise = |(name, Target { rules, .. }): (&String, &Target)| {
            let admits = |local: SocketAddr| rules.admit(initiator, Ends { local, ..ends }).is_ok();
            Advertised { name: name.clone(), portals: portals.iter().copied().filter(|it| admits(it.0)).collect() }
        };
        visible.map(advertise).collect()
    }
}
