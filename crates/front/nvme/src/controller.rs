//! A controller: the association of one host with one subsystem, over an admin queue and its I/O queues.

use crate::connection::{Connection, Ending};
use crate::server::Shared;
use crate::subsystem::Subsystem;
use crate::{capacity, reservations};
use cairn_env::block::BlockOp;
use cairn_nvme_proto::{self as proto, Connect, ControllerInfo, DiscoveryEntry, Event, Inventory, NamespaceInfo};
use cairn_nvme_proto::{Outcome, Reply, Request, Ticket};
use cairn_target::{Abort, Nexus, UnitError};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use tokio::time::Instant;

pub(crate) struct Controller {
    pub id: u16,
    pub subsystem: Rc<Subsystem>,
    pub host_nqn: String,
    pub host_id: [u8; 16],
    pub nexus: Rc<Nexus>,
    pub state: RefCell<proto::Controller>,
    /// By queue id. A queue stays here until its operations have completed.
    pub queues: RefCell<BTreeMap<u16, Weak<Connection>>>,
    /// Operations of all queues that a unit has not completed.
    pub operations: Cell<usize>,
    /// When the keep-alive timeout expires.
    pub deadline: Cell<Instant>,
    pub has_ended: Cell<bool>,
    /// False until its host has authenticated.
    pub is_active: Cell<bool>,
    server: Rc<Shared>,
    event_requests: RefCell<Vec<Ticket>>,
}

impl Controller {
    pub fn new(server: Rc<Shared>, subsystem: Rc<Subsystem>, id: u16, connect: &Connect) -> Rc<Self> {
        let nqn = subsystem.nqn.clone();
        let serial = subsystem.serial.clone();
        let host_id = connect.host_id;
        let state = proto::Controller::new(ControllerInfo { id, nqn, serial, host_id }, connect.keep_alive_ms);
        let state = state
            .with_io_queues_max(capacity::io_queues_max(server.config.connections_max, server.controller_count.get()));
        let controller = Rc::new(Self {
            id,
            subsystem,
            host_nqn: connect.host_nqn.clone(),
            host_id,
            nexus: Rc::new(reservations::nexus(host_id)),
            state: RefCell::new(state),
            queues: RefCell::default(),
            operations: Cell::new(0),
            deadline: Cell::new(Instant::now()),
            has_ended: Cell::new(false),
            is_active: Cell::new(false),
            server,
            event_requests: RefCell::default(),
        });
        controller.subsystem.controllers.borrow_mut().insert(id, Rc::downgrade(&controller));
        controller
    }

    /// Its admin queue has joined.
    pub fn activate(&self) {
        self.is_active.set(true);
        self.server.controller_count.update(|count| count + 1);
        self.renew();
    }

    fn renew(&self) {
        self.deadline.set(Instant::now() + self.state.borrow().keep_alive());
    }

    /// Every queue calls this before it takes commands. A timer is not enough: after the process was suspended, old
    /// commands and an old Keep Alive may be read before the timer fires.
    pub fn check_keep_alive(&self) {
        if Instant::now() >= self.deadline.get() {
            self.end(Ending::KeepAliveExpired);
        }
    }

    fn queue(&self, id: u16) -> Option<Rc<Connection>> {
        self.queues.borrow().get(&id).and_then(Weak::upgrade)
    }

    fn queues_from(&self, first: u16) -> Vec<Rc<Connection>> {
        self.queues.borrow().range(first..).filter_map(|(_, queue)| queue.upgrade()).collect()
    }

    pub fn is_admitted(&self) -> bool {
        let is_admitted = |queue: &Rc<Connection>| {
            let lacks_proof = self.subsystem.has_secrets() && queue.authentication.get().is_none();
            !lacks_proof && self.subsystem.check_access(&self.host_nqn, queue).is_ok()
        };
        self.queues_from(0).iter().all(is_admitted)
    }

    /// Ends the association and all its queues.
    pub fn end(&self, ending: Ending) {
        if self.has_ended.replace(true) {
            return;
        }
        self.subsystem.controllers.borrow_mut().remove(&self.id);
        if !self.is_active.get() {
            return;
        }
        self.server.controller_count.update(|count| count - 1);
        let id = self.id;
        let host = &self.host_nqn;
        let nqn = &self.subsystem.nqn;
        match ending {
            Ending::Closed if nqn == proto::DISCOVERY_NQN => {}
            Ending::Closed | Ending::SubsystemStopped | Ending::ServerStopped => {
                tracing::info!("host {host} is disconnected from {nqn} (controller {id}): {ending}");
            }
            _ => tracing::warn!("host {host} is disconnected from {nqn} (controller {id}): {ending}"),
        }
        self.queues_from(0).iter().for_each(|queue| queue.end(ending));
    }

    pub fn notify(&self, event: Event) {
        self.state.borrow_mut().notify(event);
        self.report_events();
    }

    fn report_events(&self) {
        let Some(admin) = self.queue(0) else { return };
        loop {
            let Some(reply) = self.state.borrow_mut().take_event() else { return };
            let ticket = self.event_requests.borrow_mut().pop().expect("each awaited event has a ticket");
            admin.complete(ticket, &reply);
        }
    }

    /// Carries out a command of the admin queue.
    pub fn execute(self: &Rc<Self>, admin: &Connection, Request { ticket, command, .. }: Request) {
        let outcome = self.state.borrow_mut().execute(&command, &View { controller: self, admin });
        self.renew();
        match outcome {
            Outcome::Reply(reply) => admin.complete(ticket, &reply),
            Outcome::AwaitEvent => self.event_requests.borrow_mut().push(ticket),
            Outcome::Quiesce => {
                self.queues_from(1).iter().for_each(|queue| queue.end(Ending::Reset));
                admin.complete(ticket, &Reply::result(0));
                tokio::task::spawn_local(Rc::clone(self).quiesce());
            }
        }
        self.report_events();
    }

    async fn quiesce(self: Rc<Self>) {
        self.server.wait_until(|| self.operations.get() == 0).await;
        let namespaces: Vec<_> = self.subsystem.namespaces.borrow().values().cloned().collect();
        let mut is_flushed = true;
        for namespace in namespaces.iter().filter(|it| !it.settings.read_only) {
            match crate::execute::run(namespace, &self.nexus, BlockOp::Flush, &Abort::default()).await {
                // A host that a reservation excludes has nothing to flush.
                Ok(_) | Err(UnitError::Reservation(_)) => {}
                Err(error) => {
                    tracing::warn!(
                        "cannot flush namespace {} of {}: {error}",
                        namespace.settings.id,
                        self.subsystem.nqn
                    );
                    is_flushed = false;
                }
            }
        }
        self.report_events();
        self.state.borrow_mut().quiesced(is_flushed);
    }
}

/// The server as one host sees it.
struct View<'a> {
    controller: &'a Controller,
    admin: &'a Connection,
}

impl Inventory for View<'_> {
    fn namespace(&self, id: u32) -> Option<NamespaceInfo> {
        self.controller.subsystem.namespaces.borrow().get(&id).map(|it| it.info(self.controller.server.config.port))
    }

    fn namespaces(&self) -> Vec<NamespaceInfo> {
        let port = self.controller.server.config.port;
        self.controller.subsystem.namespaces.borrow().values().map(|it| it.info(port)).collect()
    }

    fn is_accessible(&self, id: u32) -> bool {
        self.controller.subsystem.namespaces.borrow().get(&id).is_none_or(|it| it.unit.is_reachable())
    }

    fn discovery(&self) -> (u64, Vec<DiscoveryEntry>) {
        let server = &self.controller.server;
        let host = &self.controller.host_nqn;
        let is_loopback = |address: SocketAddr| address.ip().is_loopback();
        let is_reachable = |address| address != self.admin.local && (self.admin.is_loopback() || !is_loopback(address));
        let mut portals = vec![(server.config.port, self.admin.local)];
        portals.extend(server.portals.borrow().iter().filter(|(_, address)| is_reachable(*address)));
        let mut entries = Vec::new();
        for subsystem in server.subsystems.borrow().values().filter(|it| it.is_online.get()) {
            for &(port, address) in &portals {
                if subsystem.access.borrow().admits(host, self.admin.is_loopback() && is_loopback(address)) {
                    entries.push(DiscoveryEntry { nqn: subsystem.nqn.clone(), port, address });
                }
            }
        }
        (server.discovery_generation.get(), entries)
    }
}
