//! A subsystem as one server has it: who may connect, its namespaces and its controllers.

use crate::connection::{Connection, Ending};
use crate::controller::Controller;
use crate::reservations;
use cairn_nvme_proto::auth::Secrets;
use cairn_nvme_proto::{Event, NamespaceInfo};
use cairn_records::nvme::ANY_HOST;
use cairn_target::{Notice, Unit};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

/// Higher controller ids are reserved.
const CONTROLLER_ID_MAX: u16 = 0xffef;

/// Which hosts may connect to a subsystem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any host that connects from a loopback address.
    Loopback,
    /// The hosts with these NQNs, from any address.
    Hosts(BTreeSet<String>),
    /// Whoever reaches the port.
    Anyone,
}

impl Access {
    pub(crate) fn admits(&self, host_nqn: &str, is_loopback: bool) -> bool {
        match self {
            Self::Loopback => is_loopback,
            Self::Hosts(hosts) => hosts.contains(host_nqn),
            Self::Anyone => true,
        }
    }
}

/// By host NQN. The entry `*` is for all hosts that have none.
pub type HostSecrets = BTreeMap<String, Secrets>;

/// How a unit is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamespaceSettings {
    pub id: u32,
    /// Either 512 or 4096 bytes.
    pub block_size: u32,
    pub read_only: bool,
}

pub(crate) struct Namespace {
    pub settings: NamespaceSettings,
    pub unit: Rc<dyn Unit>,
    identity: [u8; 16],
}

impl Namespace {
    /// What an I/O command needs, which leaves out the ANA state.
    pub fn geometry(&self) -> NamespaceInfo {
        let NamespaceSettings { id, block_size, read_only } = self.settings;
        NamespaceInfo {
            id,
            size: self.unit.size(),
            block_size,
            read_only,
            identity: self.identity,
            is_optimized: false,
        }
    }

    pub fn info(&self, port: u16) -> NamespaceInfo {
        NamespaceInfo { is_optimized: self.unit.optimized_port() == Some(port), ..self.geometry() }
    }
}

pub(crate) struct Subsystem {
    pub nqn: String,
    pub serial: String,
    pub access: RefCell<Access>,
    /// None if hosts need not authenticate.
    pub secrets: RefCell<Option<HostSecrets>>,
    /// False while it is stopped, or until its volumes are open: hosts are told to try again.
    pub is_online: Cell<bool>,
    pub namespaces: RefCell<BTreeMap<u32, Rc<Namespace>>>,
    pub controllers: RefCell<BTreeMap<u16, Weak<Controller>>>,
    controller_last: Cell<u8>,
}

impl Subsystem {
    pub fn new(nqn: &str, serial: &str, access: Access) -> Rc<Self> {
        Rc::new(Self {
            nqn: nqn.to_owned(),
            serial: serial.to_owned(),
            access: RefCell::new(access),
            secrets: RefCell::default(),
            is_online: Cell::new(false),
            namespaces: RefCell::default(),
            controllers: RefCell::default(),
            // The two clusters of a mirror have the same port ids, and a host refuses a duplicate controller id.
            controller_last: Cell::new(u8::from_le_bytes(cairn_env_real::random_bytes())),
        })
    }

    pub fn has_secrets(&self) -> bool {
        self.secrets.borrow().is_some()
    }

    pub fn secrets_of(&self, host_nqn: &str) -> Option<Secrets> {
        self.secrets.borrow().as_ref().and_then(|all| all.get(host_nqn).or(all.get(ANY_HOST)).cloned())
    }

    /// Applies every access rule except the secret. The error is the reason for the log.
    pub fn check_access(&self, host_nqn: &str, connection: &Connection) -> Result<(), String> {
        let access = self.access.borrow();
        match &connection.stranger {
            _ if !access.admits(host_nqn, connection.is_loopback()) => {
                Err("it is not an allowed host; see `cairn nvme host create`".to_owned())
            }
            Some(reason) if *access != Access::Anyone && !self.has_secrets() => Err(reason.to_string()),
            _ => Ok(()),
        }
    }

    /// A free controller id. Its high byte is the port, which makes it unique across gateways. Ids are handed out in
    /// rotation, because a host may still know an ended controller by its id.
    pub fn allocate_controller_id(&self, port: u16) -> Option<u16> {
        let last = self.controller_last.get();
        let ids = (0..=u8::MAX).map(|step| port << 8 | u16::from(last.wrapping_add(1).wrapping_add(step)));
        let ids = ids.filter(|id| *id <= CONTROLLER_ID_MAX);
        let holder = |id: u16| self.controllers.borrow().get(&id).and_then(Weak::upgrade);
        // Connections that never authenticate must not lock hosts out.
        let displace = || {
            let unproven = ids.clone().filter_map(holder).find(|controller| !controller.is_active.get())?;
            unproven.end(Ending::Displaced);
            Some(unproven.id)
        };
        let id = ids.clone().find(|id| holder(*id).is_none()).or_else(displace)?;
        self.controller_last.set(id as u8);
        Some(id)
    }

    pub fn live_controllers(&self) -> Vec<Rc<Controller>> {
        self.controllers.borrow().values().filter_map(Weak::upgrade).collect()
    }

    pub fn disconnect_unadmitted(&self) {
        self.live_controllers().iter().filter(|it| !it.is_admitted()).for_each(|it| it.end(Ending::AccessRevoked));
    }

    pub fn notify(&self, event: Event) {
        self.live_controllers().iter().for_each(|controller| controller.notify(event));
    }

    pub fn attach(self: &Rc<Self>, mut settings: NamespaceSettings, unit: Rc<dyn Unit>) {
        settings.read_only |= unit.read_only();
        let id = settings.id;
        let namespace = Rc::new(Namespace { settings, identity: unit.identity(), unit });
        let subsystem = Rc::downgrade(self);
        let attached = Rc::downgrade(&namespace);
        namespace.unit.watch(Box::new(move |notice| {
            let subsystem = subsystem.upgrade().filter(|_| attached.strong_count() > 0);
            subsystem.map(|subsystem| subsystem.pass_on(id, notice)).is_some()
        }));
        self.namespaces.borrow_mut().insert(id, namespace);
        self.notify(Event::NamespaceChanged(id));
    }

    pub fn detach(&self, id: u32) {
        let removed = self.namespaces.borrow_mut().remove(&id);
        if removed.is_some() {
            self.notify(Event::NamespaceChanged(id));
        }
    }

    fn pass_on(&self, id: u32, notice: &Notice) {
        match notice {
            Notice::Resized => self.notify(Event::NamespaceChanged(id)),
            Notice::PathsChanged => self.notify(Event::PathsChanged),
            Notice::Reservation(nexus, attention) => {
                for controller in self.live_controllers().iter().filter(|it| *it.nexus == *nexus) {
                    controller.notify(Event::Reservation(id, reservations::event(*attention)));
                }
            }
        }
    }
}
