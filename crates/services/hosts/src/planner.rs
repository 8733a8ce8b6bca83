//! Plans to add, replace and remove disks: it compares the present state with the goal, and lists the missing steps.
//!
//! Planning changes nothing. The commands and the disk helper carry the [`Step`]s out, in their order.

mod addition;
mod notice;
mod replacement;

pub(crate) use notice::confirm_state;
pub use notice::until_noticed;
pub use replacement::{ServerName, plan_disk_removal};

use crate::disks::{Disk, Use};
use crate::inventory::Inventory;
use crate::units::{Role, Unit, Units};
use crate::{Error, Result, agent, mounts, network, refuse, removal};
use cairn_admin::servers::Removal;
use cairn_service::Local;
use cairn_types::{CsId, HostId, format_size};
use cairn_wire::mds::{CsInfo, CsState};
use std::cell::Cell;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// A file in the directory of a server whose store has taken the place of another.
pub const REPLACED: &str = "replaced";
/// Linux picks free ports from here on, so a lower one was chosen by somebody.
const PICKED_PORT_MIN: u16 = 32_768;

/// Whether the operator is asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consent {
    /// The operator is not asked.
    #[default]
    Given,
    /// The operator is asked only on a terminal.
    Wanted,
    /// On a terminal, and elsewhere the command fails without `--yes`.
    Needed,
}

/// A store to create.
#[derive(Clone, Debug)]
pub struct NewStore {
    /// Its disk, as it was examined.
    pub disk: Disk,
    /// The directory of its server.
    pub directory: PathBuf,
    /// The port of that server; 0 for any.
    pub port: u16,
    /// The server whose tier and location it gets.
    pub model: Option<CsInfo>,
    /// It takes the id of `model` too.
    pub replaces: bool,
    /// The tier without a model.
    pub tier: u8,
    /// The disk has a content that is known, and is erased.
    pub erases: bool,
    /// The disk has the directory of an earlier server, which is erased too.
    pub has_old_directory: bool,
}

/// One step of a plan.
#[derive(Clone, Debug)]
pub enum Step {
    /// Creates a store, if its disk is unchanged.
    Create(Box<NewStore>),
    /// Gives the raw store of a server that has lost its directory a new one.
    Adopt {
        /// The disk, with that new directory.
        disk: Box<Disk>,
        server: Box<CsInfo>,
        /// The uuid of the store.
        store: [u8; 16],
        /// The port to listen on.
        port: u16,
    },
    /// Sets the server in a directory to the present address of this host.
    Readdress(PathBuf),
    /// Drops a server, and gives its id to the store in a directory.
    Replace(CsId, PathBuf),
    /// Enables and starts the server in a directory, and waits until it is in service.
    Start(PathBuf),
    /// Stops and disables the unit of a directory of this host. With an id, not if another server has the directory.
    Disable(Units, PathBuf, Option<CsId>),
    /// A step of a removal.
    Remove(removal::Step),
}

/// What is left to do about some disks.
#[derive(Debug, Default)]
pub struct Steps {
    /// The steps, each with its text, which is an imperative.
    pub steps: Vec<(String, Step)>,
    /// What the operator should know, and the plan does not change.
    pub notes: Vec<String>,
    /// What is probably a mistake.
    pub warnings: Vec<String>,
    /// Whether the operator is asked.
    pub consent: Consent,
    /// What the steps erase, in words.
    pub erases: Option<String>,
    /// On a host without units, the command that runs the last of the servers.
    pub start_command: Option<String>,
    /// The index of the first step that may take hours.
    pub slow: Option<usize>,
}

impl Steps {
    fn step(&mut self, text: impl Into<String>, step: Step) {
        self.steps.push((text.into(), step));
    }

    fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }

    fn ask(&mut self, consent: Consent) {
        self.consent = self.consent.max(consent);
    }
}

/// What the operator has chosen for the disks of a host.
#[derive(Clone, Debug)]
pub struct Options {
    /// The address to listen on. Default: that of the host's other servers.
    pub ip: Option<IpAddr>,
    /// Bytes to use on each disk.
    pub size: Option<u64>,
    /// The port of the first new server.
    pub first_port: Option<u16>,
    /// The directory for the files of servers on block devices, below which each cluster has its own.
    pub state_dir: PathBuf,
    /// Erases a disk that holds a file system, a partition table or another store.
    pub force: bool,
    /// Keeps the store on a block device whose directory was lost.
    pub keep_data: bool,
    /// Enables and starts units.
    pub has_units: bool,
}

/// This host as the place of chunk servers.
pub struct Planner {
    /// Its units, once disks were examined, unless they are left alone.
    pub units: Option<Units>,
    /// The directory of this cluster below [`Options::state_dir`].
    pub state_dir: PathBuf,
    cluster: String,
    options: Options,
    listed: Vec<Unit>,
    /// The number of ports that were handed out.
    port_count: Cell<u16>,
}

impl Planner {
    /// Refuses an address that this host lacks, and a state directory whose disk is not mounted.
    pub fn new(cluster: &str, options: Options) -> Result<Self> {
        if let Some(ip) = options.ip.filter(|ip| !network::is_own(*ip)) {
            return refuse(format!("-a: {}", network::lacking(ip)));
        }
        let state_dir = mounts::resolve(&options.state_dir).join(cluster);
        mounts::check_mounted(&state_dir)?;
        let cluster = cluster.to_owned();
        let port_count = Cell::new(0);
        Ok(Self { units: None, state_dir, cluster, options, listed: Vec::new(), port_count })
    }

    /// Examines the disks, and then finds the units. It blocks.
    pub fn examine(&mut self, paths: &[PathBuf]) -> Result<Vec<Disk>> {
        let units = self.options.has_units.then(|| Units::required(&self.cluster));
        self.listed = units.iter().flatten().map(Units::list).next().transpose()?.unwrap_or_default();
        let known = self.known_directories();
        let mut disks = Vec::<Disk>::new();
        for path in paths {
            let disk = Disk::examine(path, &self.state_dir, &known)?;
            if disks.iter().any(|other| other.path == disk.path) {
                return Err(Error::Invalid(format!("the disk {} is named twice", disk.path.display())));
            }
            disks.push(disk);
        }
        if self.options.first_port.is_some_and(|first| usize::from(u16::MAX - first) + 1 < paths.len()) {
            return Err(Error::Invalid("--first-port leaves no port for the last disk".to_owned()));
        }
        self.units = units.transpose()?;
        Ok(disks)
    }

    /// The directories of the chunk servers that have units.
    pub fn known_directories(&self) -> Vec<PathBuf> {
        self.listed.iter().filter(|unit| unit.role == Role::ChunkServer).map(Unit::directory).collect()
    }

    /// The address of this host's servers, if one was given or it has servers. It blocks.
    pub fn ip(&self) -> Option<IpAddr> {
        self.options.ip.or_else(|| self.units.as_ref().and_then(agent::configured_address))
    }

    /// What may be done with a disk.
    pub async fn judge(&self, local: &Local, disk: &Disk, inventory: &Inventory) -> Result<Use> {
        disk.judge(&local.client, &inventory.stat, self.options.force).await
    }

    /// The port of a new server. A host whose ports are fixed has a firewall, so new ones are fixed too.
    fn port(&self, replaced: Option<&CsInfo>) -> u16 {
        let next = |first: u16| first.saturating_add(self.port_count.replace(self.port_count.get() + 1));
        let servers = self.listed.iter().filter(|unit| unit.role == Role::ChunkServer);
        let highest = servers.filter_map(|unit| Some(unit.server()?.1.port())).max().filter(|port| *port > 0);
        match (self.options.first_port, replaced.map(|old| old.addr.port()), highest) {
            (Some(first), ..) => next(first),
            (None, Some(port), _) if port < PICKED_PORT_MIN => port,
            (None, _, Some(highest)) => next(highest.saturating_add(1)),
            (None, _, None) => 0,
        }
    }
}

/// The cluster as this host sees it, for one plan.
pub struct View<'a> {
    pub local: &'a Local,
    pub inventory: &'a Inventory,
    /// The id of this host.
    pub host: HostId,
    /// Takes what is said while planning waits.
    pub say: crate::Say<'a>,
}

impl View<'_> {
    /// What has no reachable replica but on this server.
    async fn lost_with(&self, server: &CsInfo) -> Result<Vec<String>> {
        if server.state == CsState::Dropped {
            return Ok(Vec::new());
        }
        Ok(Removal::examine(&self.local.client, server.cs).await?.lost.iter().map(ToString::to_string).collect())
    }
}

/// The warning about a store on the root file system.
pub fn root_warning(dir: &Path, size: Option<u64>) -> String {
    let share = size
        .map_or(format!("{} % of its free space", cairn_cs::FREE_SHARE_PERCENT), |size| format_size(size).to_string());
    format!("{} is on the root file system, and the store takes {share}; is the disk mounted?", dir.display())
}
