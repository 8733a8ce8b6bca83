//! Listeners, the table of subsystems, and the life of a server.

use crate::connection::{Connection, Ending};
use crate::input::SpareBuffer;
use crate::subsystem::{Access, HostSecrets, NamespaceSettings, Subsystem};
use cairn_listen::LocalUsers;
use cairn_nvme_proto::{DISCOVERY_NQN, Event, MemoryPool};
use cairn_target::Unit;
use socket2::{SockRef, TcpKeepalive};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

/// The highest port id. It is the high byte of controller ids.
pub const PORT_ID_MAX: u16 = 255;

/// Whatever its keep-alive timeout, a host that is cut off loses its connections before it repeats its writes on
/// another path, which Linux does after 30 s. A late reply can start this time over once.
const SILENCE_MAX: Duration = Duration::from_secs(12);
const KEEPALIVE_IDLE: Duration = Duration::from_secs(6);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a failed accept: the usual cause is a lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// How a server behaves.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// From 1 to [`PORT_ID_MAX`], and different on each gateway.
    pub port: u16,
    /// Beyond this, a new connection displaces the oldest one that has no queue yet, or else is closed.
    pub connections_max: usize,
    /// A connection that has no queue by then is closed.
    pub connect_timeout: Duration,
    /// Bytes of data that all connections may hold together, apart from the small reserve of each.
    pub memory_size: usize,
    /// Who may use a subsystem without secrets from this host.
    pub local_users: LocalUsers,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            port: 1,
            connections_max: crate::capacity::connections_max(),
            connect_timeout: Duration::from_secs(30),
            memory_size: 256 << 20,
            local_users: LocalUsers::default(),
        }
    }
}

/// An NVMe/TCP server. Clones are the same server; it needs a `tokio::task::LocalSet` around it.
#[derive(Clone)]
pub struct Server(Rc<Shared>);

pub(crate) struct Shared {
    pub config: ServerConfig,
    pub memory: MemoryPool,
    pub subsystems: RefCell<BTreeMap<String, Rc<Subsystem>>>,
    pub discovery: Rc<Subsystem>,
    pub discovery_generation: Cell<u64>,
    /// Port id and address of every gateway's listeners.
    pub portals: RefCell<Vec<(u16, SocketAddr)>>,
    /// By age. A connection stays here until its operations have completed.
    pub connections: RefCell<BTreeMap<u64, Rc<Connection>>>,
    pub controller_count: Cell<usize>,
    /// Operations in progress whose connection has ended.
    pub draining_operations: Cell<usize>,
    pub spare_buffer: SpareBuffer,
    connection_next: Cell<u64>,
    is_stopping: Cell<bool>,
    /// Signals that a connection ended or is gone, or that an aborted operation completed.
    pub progress: Notify,
}

impl Shared {
    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.progress.notified().await;
        }
    }

    fn all_connections(&self) -> Vec<Rc<Connection>> {
        self.connections.borrow().values().cloned().collect()
    }

    fn discovery_changed(&self) {
        self.discovery_generation.set(self.discovery_generation.get() + 1);
        self.discovery.notify(Event::DiscoveryChanged);
    }
}

impl Server {
    /// A server without subsystems.
    ///
    /// # Panics
    /// When the port id is out of range.
    pub fn new(config: ServerConfig) -> Self {
        assert!((1..=PORT_ID_MAX).contains(&config.port), "port id {}", config.port);
        let discovery = Subsystem::new(DISCOVERY_NQN, "discovery", Access::Anyone);
        discovery.is_online.set(true);
        Self(Rc::new(Shared {
            memory: MemoryPool::new(config.memory_size),
            config,
            subsystems: RefCell::default(),
            discovery,
            discovery_generation: Cell::new(0),
            portals: RefCell::default(),
            connections: RefCell::default(),
            controller_count: Cell::new(0),
            draining_operations: Cell::new(0),
            spare_buffer: SpareBuffer::default(),
            connection_next: Cell::new(0),
            is_stopping: Cell::new(false),
            progress: Notify::new(),
        }))
    }

    fn subsystem(&self, nqn: &str) -> Option<Rc<Subsystem>> {
        self.0.subsystems.borrow().get(nqn).cloned()
    }

    /// Adds a subsystem, which is offline at first, or changes who may use it. Hosts that lose access are disconnected.
    pub fn set_subsystem(&self, nqn: &str, serial: &str, access: &Access) {
        if self.subsystem(nqn).is_some_and(|old| old.serial != serial) {
            self.remove_subsystem(nqn);
        }
        let Some(subsystem) = self.subsystem(nqn) else {
            self.0.subsystems.borrow_mut().insert(nqn.to_owned(), Subsystem::new(nqn, serial, access.clone()));
            return;
        };
        if subsystem.access.replace(access.clone()) != *access {
            subsystem.disconnect_unadmitted();
            self.0.discovery_changed();
        }
    }

    /// Sets the secrets that hosts must prove, or none. Hosts that have proven none are then disconnected.
    pub fn set_secrets(&self, nqn: &str, secrets: Option<HostSecrets>) {
        let Some(subsystem) = self.subsystem(nqn) else { return };
        if subsystem.secrets.replace(secrets).is_some() != subsystem.has_secrets() {
            subsystem.disconnect_unadmitted();
        }
    }

    /// Lets hosts connect to a subsystem, or disconnects them and tells them to try again later.
    pub fn set_online(&self, nqn: &str, is_online: bool) {
        let Some(subsystem) = self.subsystem(nqn) else { return };
        if subsystem.is_online.replace(is_online) != is_online {
            subsystem.live_controllers().iter().for_each(|controller| controller.end(Ending::SubsystemStopped));
            self.0.discovery_changed();
        }
    }

    /// Disconnects the hosts of a subsystem and forgets it.
    pub fn remove_subsystem(&self, nqn: &str) {
        self.set_online(nqn, false);
        let removed = self.0.subsystems.borrow_mut().remove(nqn);
        drop(removed.map(|subsystem| subsystem.namespaces.take()));
    }

    /// Adds a namespace to a subsystem and tells its hosts.
    pub fn attach(&self, nqn: &str, settings: NamespaceSettings, unit: Rc<dyn Unit>) {
        if let Some(subsystem) = self.subsystem(nqn) {
            subsystem.attach(settings, unit);
        }
    }

    /// Removes a namespace and tells the hosts. Operations in progress complete.
    pub fn detach(&self, nqn: &str, id: u32) {
        if let Some(subsystem) = self.subsystem(nqn) {
            subsystem.detach(id);
        }
    }

    /// Sets the port ids and addresses that discovery lists besides the one that a host has connected to.
    pub fn set_portals(&self, portals: Vec<(u16, SocketAddr)>) {
        if *self.0.portals.borrow() != portals {
            self.0.portals.replace(portals);
            self.0.discovery_changed();
        }
    }

    /// Connections that are open or still have operations in progress.
    pub fn connection_count(&self) -> usize {
        self.0.connections.borrow().len()
    }

    /// Accepts connections until [`Server::shutdown`]. A server may have several listeners.
    pub async fn serve(self, listener: TcpListener) {
        loop {
            let accepted = tokio::select! {
                biased;
                () = self.0.wait_until(|| self.0.is_stopping.get()) => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, peer)) => {
                    if let Err(error) = self.admit(stream, peer) {
                        tracing::warn!("refused an NVMe/TCP connection from {peer}: {error}");
                    }
                    // A displaced connection must get its turn to close.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    tracing::warn!("cannot accept an NVMe/TCP connection: {error}");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    fn admit(&self, stream: TcpStream, peer: SocketAddr) -> io::Result<()> {
        let limit = self.0.config.connections_max;
        if self.connection_count() >= limit {
            let oldest = self.0.connections.borrow().values().find(|it| it.can_be_displaced()).cloned();
            oldest.ok_or_else(|| io::Error::other(format!("{limit} connections are open")))?.kill(Ending::Displaced);
        }
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL))?;
        socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
        let shared = Rc::clone(&self.0);
        let connection = Connection::new(Rc::clone(&self.0), stream, peer)?;
        let id = shared.connection_next.replace(shared.connection_next.get() + 1);
        shared.connections.borrow_mut().insert(id, Rc::clone(&connection));
        tokio::task::spawn_local(async move {
            connection.run().await;
            shared.connections.borrow_mut().remove(&id);
            shared.progress.notify_waiters();
        });
        Ok(())
    }

    /// Stops the listeners, disconnects all hosts and releases the units. Operations in progress have `grace` to
    /// complete.
    pub async fn shutdown(&self, grace: Duration) {
        self.0.is_stopping.set(true);
        self.0.progress.notify_waiters();
        self.0.all_connections().iter().for_each(|connection| connection.end(Ending::ServerStopped));
        let all_gone = || self.0.wait_until(|| self.connection_count() == 0);
        if tokio::time::timeout(grace, all_gone()).await.is_err() {
            self.0.all_connections().iter().for_each(|connection| connection.kill(Ending::ServerStopped));
            all_gone().await;
        }
        self.0.subsystems.take().values().for_each(|subsystem| drop(subsystem.namespaces.take()));
    }
}
