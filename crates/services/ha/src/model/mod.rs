//! The records of high availability. Format: `docs/formats/ha.md`.

mod config;
mod resource;

pub use config::{Config, Mode, Timing, WatchdogAction};
pub use resource::{Address, Kind, Protocol, Resource, check_interface, check_name};

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// A host that has joined.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// Its host id.
    pub host_id: String,
    /// The host name that its clients give.
    pub host_name: String,
    /// Its address in the storage network, which identifies its metadata servers.
    pub address: Option<std::net::IpAddr>,
    /// The interfaces on which it takes floating addresses.
    pub interfaces: Vec<String>,
    /// Where other hosts reach its libvirt. Without it, the host takes no domains.
    pub migration_uri: Option<String>,
    /// It is kept empty for the mode `spare`.
    pub spare: bool,
    /// The kind of watchdog that it has armed, for display.
    pub watchdog: String,
    /// It is being evacuated, or is in maintenance.
    pub draining: bool,
}

/// Whether a node may be running resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaseState {
    /// It may.
    Held,
    /// Its agent has stopped them all and ended.
    Released,
    /// Another agent saw the lease expire.
    Fenced,
}

/// The record that an agent rewrites every second. It may run resources only while it succeeds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Whether it is held.
    pub state: LeaseState,
    /// Identifies the boot of the host and the agent's directory, so that a cloned host cannot share the lease.
    pub instance: String,
    /// How long others must see this revision unchanged before they fence the node.
    pub term_ms: u64,
    /// The agent is stopping, and takes no further resources.
    pub stopping: bool,
    /// What the agent last reported about its host.
    pub facts: Facts,
}

/// What an agent reports about its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// The host's time in seconds since 1970, for display.
    pub time: u64,
    /// All its memory.
    pub memory_total_bytes: u64,
    /// Its available memory.
    pub memory_available_bytes: u64,
    /// The last stage of a cluster stop or start that it has completed.
    pub stage: Option<Stage>,
    /// Why its hook failed in that stage.
    pub stage_error: Option<String>,
}

/// What the owner of a group last reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Nothing runs.
    #[default]
    Stopped,
    /// Its resources are being started.
    Starting,
    /// All its resources run.
    Running,
    /// Its domain is being migrated.
    Migrating,
    /// Its resources are being stopped.
    Stopping,
    /// A resource cannot be stopped, so the group cannot start elsewhere.
    Blocked,
}

/// Resources that run together on one node, and the state of their placement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    /// In starting order.
    pub resources: Vec<Resource>,
    /// Resources that are deleted once they have stopped.
    pub removed: Vec<String>,
    /// Groups that must run before this one starts.
    pub after: Vec<String>,
    /// The nodes that may run it; empty for all.
    pub nodes: Vec<String>,
    /// False after `ha stop`.
    pub enabled: bool,
    /// The only node that may run it.
    pub owner: Option<String>,
    /// The node that owned it before.
    pub previous: Option<String>,
    /// The node to which it is to move.
    pub target: Option<String>,
    /// The move restarts a domain instead of migrating it.
    pub restart: bool,
    /// The domain has arrived paused on its owner.
    pub migrated: bool,
    /// Only an operator moves it: an operator placed it, or its migration failed.
    pub pinned: bool,
    /// The owner gives it up once it has stopped.
    pub evicted: bool,
    /// Raised for each restart after a failure.
    pub generation: u64,
    /// What the owner last reported.
    pub phase: Phase,
    /// Recent failures on the present owner.
    pub failures: u32,
    /// The nodes that gave it up after failures.
    pub failed_on: Vec<String>,
    /// It has failed too often, and is not tried again.
    pub failed: bool,
    /// The last failure.
    pub error: Option<String>,
    /// Why no node can take it.
    pub unplaced: Option<String>,
    /// Its part in disaster recovery.
    #[serde(skip_serializing_if = "Recovery::is_unused")]
    pub recovery: Recovery,
}

/// What ties a group to volumes that a peer has too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovery {
    /// The ids of those volumes. It runs only while all are writable in this cluster.
    pub volumes: BTreeSet<u64>,
    /// It was not defined by an administrator of this cluster.
    pub is_copy: bool,
    /// The fingerprint of the peer from which a copy came.
    pub source: Option<String>,
    /// Set while it is disabled because of its volumes.
    pub standby: Option<Standby>,
    /// By the name of each peer to which it is offered, why it would not start there.
    pub peers: BTreeMap<String, Option<String>>,
    /// A peer has been ready to start it.
    pub was_accepted: bool,
    /// Volumes of a peer whose tags name it, although they were replicas while it was this cluster's own.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub namesakes: BTreeSet<u64>,
}

impl Recovery {
    fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

/// A group that waits for its volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// It starts when they are here.
    pub starts: bool,
    /// They are gone already, so its guests cannot shut down.
    pub is_abrupt: bool,
}

impl Group {
    /// True when no node runs it or is going to.
    pub fn is_down(&self) -> bool {
        !self.enabled && (self.owner.is_none() || self.phase == Phase::Stopped)
    }

    /// The names of its domains.
    pub fn domains(&self) -> impl Iterator<Item = &String> {
        self.resources.iter().filter_map(|it| if let Kind::Domain { domain } = &it.kind { Some(domain) } else { None })
    }

    /// The resources that are not being removed.
    pub fn wanted(&self) -> impl Iterator<Item = &Resource> {
        self.resources.iter().filter(|resource| !self.removed.contains(&resource.name))
    }

    /// The memory that it needs.
    pub fn memory_bytes(&self) -> u64 {
        self.wanted().fold(0, |sum, resource| sum.saturating_add(resource.memory_bytes))
    }

    /// True when it is a single domain, which can move while it runs.
    pub fn can_migrate(&self) -> bool {
        self.removed.is_empty() && matches!(self.resources[..], [Resource { kind: Kind::Domain { .. }, .. }])
    }

    /// True when it has a portal.
    pub fn has_portal(&self) -> bool {
        self.wanted().any(|resource| matches!(resource.kind, Kind::Portal { .. }))
    }

    /// True when it has a domain.
    pub fn has_domain(&self) -> bool {
        self.wanted().any(|resource| matches!(resource.kind, Kind::Domain { .. }))
    }

    /// The node on which it is or will be.
    pub(crate) fn destination(&self) -> Option<&str> {
        self.target.as_deref().or(self.owner.as_deref())
    }

    /// Passes it on. The caller knows that the present owner does not run it.
    pub(crate) fn hand_over(&mut self, owner: Option<String>) {
        self.previous = std::mem::replace(&mut self.owner, owner).or(self.previous.take());
        (self.target, self.unplaced, self.phase, self.failures) = (None, None, Phase::Stopped, 0);
        (self.restart, self.migrated, self.evicted) = (false, false, false);
    }

    /// Forgets its failures.
    pub(crate) fn forgive(&mut self) {
        (self.failures, self.failed, self.error) = (0, false, None);
        self.failed_on.clear();
    }
}

/// A stage of `cluster stop` or `cluster start`. No resource runs in any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = HaStage)]
pub enum Stage {
    /// Resources are stopped.
    StopResources,
    /// Mounts, exports and management services are stopped.
    StopClients,
    /// Chunk servers and metadata servers are stopped.
    StopServers,
    /// Mounts, exports and management services are started.
    StartClients,
}

/// A temporary increase of `mds.wd.offline_tout`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The value to restore.
    pub previous_seconds: u64,
    /// The value that was set.
    pub raised_seconds: u64,
    /// For each host, the end of its maintenance in seconds since 1970. The empty name stands for the cluster.
    pub until: BTreeMap<String, u64>,
}

/// The cluster-wide record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cluster {
    /// The settings.
    pub config: Config,
    /// Set from `cluster stop` until `cluster start` has ended.
    pub stage: Option<Stage>,
    /// Set while rebuilds are held back.
    pub hold: Option<Hold>,
}

/// All records but the leases. They change together, under one version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The cluster-wide record.
    pub cluster: Cluster,
    /// The nodes, by name.
    pub members: BTreeMap<String, Member>,
    /// The groups, by name.
    pub groups: BTreeMap<String, Group>,
}

impl State {
    /// The groups that a node owns.
    pub fn owned_by<'a>(&'a self, node: &'a str) -> impl Iterator<Item = (&'a String, &'a Group)> {
        self.groups.iter().filter(move |(_, group)| group.owner.as_deref() == Some(node))
    }
}

/// The records as they were read.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The revision of the cluster-wide record, which every change of the state rewrites.
    pub version: u64,
    /// The state.
    pub state: State,
    /// Each node's lease with its revision.
    pub leases: BTreeMap<String, (u64, Lease)>,
}

impl Snapshot {
    /// The lease of a node, if it is held.
    pub fn held(&self, node: &str) -> Option<&Lease> {
        self.leases.get(node).map(|(_, lease)| lease).filter(|lease| lease.state == LeaseState::Held)
    }

    /// The revision of a node's lease; zero without one.
    pub(crate) fn revision(&self, node: &str) -> u64 {
        self.leases.get(node).map_or(0, |(revision, _)| *revision)
    }
}
