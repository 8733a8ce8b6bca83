//! `cairn disk`: lists, adds, replaces and removes disks.

use super::leaving;
use super::plan::{self, DryRun};
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::thing::Thing;
use crate::verbs::cs;
use anyhow::Result;
use cairn_admin::cluster::Server;
use cairn_command::facts::{Destroys, Facts};
use cairn_hosts::planner::{Options, ServerName};
use cairn_hosts::procedures::plan::Plan;
use cairn_hosts::procedures::site::{self, STATE_DIR, Site};
use cairn_hosts::procedures::{inventory, inventory_of_member};
use cairn_types::format_size;
use cairn_wire::mds::CsInfo;
use clap::{Args, Subcommand};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

const DISK: Thing = Thing::new("disk", "disk").by(&["id", "device", "repository"]);
const HEADER: [&str; 8] = ["ID", "HOST", "STATE", "TIER", "USED", "SIZE", "DEVICE", "DIRECTORY"];

/// The subcommands of `cairn disk`.
#[derive(Subcommand, Debug)]
pub enum DiskCommand {
    /// Lists the disks of all hosts. For those of this host, it shows the present device.
    #[command(add = Facts::READS)]
    List,
    /// Shows one disk.
    #[command(add = Facts::READS)]
    Show {
        /// The id of its chunk server, its device or its directory.
        #[arg(value_name = "ID|DEV|DIR")]
        disk: String,
    },
    /// Puts disks of this host into service. A disk that has a chunk server of this cluster keeps it.
    #[command(add = Facts::changes("POST /hosts/{host}/disks", Destroys::Named))]
    Create {
        /// Block devices, whose content is lost, or the mount points of disks.
        #[arg(required = true, value_name = "DEV|DIR")]
        disks: Vec<PathBuf>,
        /// Tier of the chunk servers, 0 to 3.
        #[arg(short = 't', default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=3))]
        tier: u8,
        /// How the disk is set up.
        #[command(flatten)]
        new: NewArgs,
    },
    /// Puts a new disk of this host in the place of one that works or is lost.
    #[command(add = Facts::changes("POST /hosts/{host}/disks", Destroys::Named))]
    Replace {
        /// The id of the chunk server, or its device or mount point on this host.
        #[arg(value_name = "ID|DEV|DIR")]
        old: String,
        /// The new block device or mount point. Default: the same name as the old one.
        #[arg(value_name = "DEV|DIR")]
        disk: Option<PathBuf>,
        /// Goes on even if the old disk is down and has the only replica of some data, which is then declared lost.
        #[arg(long)]
        lose_data: bool,
        /// How the disk is set up.
        #[command(flatten)]
        new: NewArgs,
    },
    /// Moves the data off a disk, or drops a lost one, and disables its unit.
    #[command(add = Facts::changes("POST /servers/{id}/drain", Destroys::Named))]
    Delete {
        /// The id of the chunk server, or its device or mount point on this host.
        #[arg(value_name = "ID|DEV|DIR")]
        old: String,
        /// How it is removed.
        #[command(flatten)]
        how: leaving::LeaveOptions,
    },
    /// Lists and adds the disks of this host for the API. The unit cairn-disks@ runs it.
    #[command(hide = true, add = Facts::READS)]
    Serve,
}

/// Options for the disks of a host.
#[derive(Args, Debug)]
pub struct StoreOptions {
    /// Space to use on each disk. Default: as for `cs create`.
    #[arg(long, value_parser = crate::size)]
    size: Option<u64>,
    /// Port of the first chunk server; the others follow it. Default: after the host's fixed ports, or any free ones.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    first_port: Option<u16>,
    /// Directory for the metadata server, and for the files of chunk servers on block devices.
    #[arg(long, value_name = "DIR", default_value = STATE_DIR)]
    state_dir: PathBuf,
    /// Erases a disk that holds a file system, a partition table or another store.
    #[arg(long)]
    force: bool,
    /// Keeps the store on a block device whose directory was lost, instead of rebuilding it. Only for a server that had
    /// no journal.
    #[arg(long, conflicts_with = "force")]
    keep_data: bool,
    /// Does not enable or start systemd units.
    #[arg(long)]
    no_units: bool,
    /// Does not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}

impl StoreOptions {
    /// The same for the planner.
    pub fn with_ip(&self, ip: Option<IpAddr>) -> Options {
        let Self { size, first_port, ref state_dir, force, keep_data, no_units, yes: _ } = *self;
        Options { ip, size, first_port, state_dir: state_dir.clone(), force, keep_data, has_units: !no_units }
    }
}

/// Options for a new disk.
#[derive(Args, Debug)]
pub struct NewArgs {
    /// Address of this host to listen on. Default: that of its other servers.
    #[arg(short = 'a', value_name = "IP")]
    ip: Option<IpAddr>,
    #[command(flatten)]
    store: StoreOptions,
    #[command(flatten)]
    plan: DryRun,
}

pub fn run(context: &Context, command: &DiskCommand) -> Result<Report> {
    match command {
        DiskCommand::List => Ok(Report::table(list(context)?, HEADER, row)),
        DiskCommand::Show { disk } => DISK.show(list(context)?, disk),
        DiskCommand::Serve => super::requested::serve(context).map(Report::from),
        DiskCommand::Create { disks, tier, new } => {
            let mut site = Site::new(context, new.store.with_ip(new.ip))?;
            let disks = site.planner.examine(disks)?;
            let mut plan = Plan::default();
            site.plan_disks(&mut plan, disks, *tier, &inventory_of_member(context)?, &[])?;
            plan::run(context, new.plan.dry_run, new.store.yes, plan)
        }
        DiskCommand::Replace { old, disk, lose_data, new } => {
            let path = match disk {
                None if cs::server_id(old).is_ok() => return Err(usage("name the new disk after the id")),
                disk => disk.clone().unwrap_or_else(|| old.into()),
            };
            let mut site = Site::new(context, new.store.with_ip(new.ip))?;
            let disk = site.planner.examine(&[path])?.remove(0);
            let mut plan = Plan::default();
            site.plan_replacement(&mut plan, server_name(old), disk, *lose_data, new.plan.dry_run)?;
            plan::run(context, new.plan.dry_run, new.store.yes, plan)
        }
        DiskCommand::Delete { old, how } => {
            let plan = site::plan_removal(context, server_name(old), how.lose_data, how.plan.dry_run)?;
            plan::run(context, how.plan.dry_run, how.yes, plan)
        }
    }
}

/// A chunk server, and on this host its present device.
#[derive(serde::Serialize)]
struct Disk {
    #[serde(flatten)]
    server: Server,
    device: Option<String>,
}

fn list(context: &Context) -> Result<Vec<Disk>> {
    let inventory = inventory(context)?;
    let own = context.host()?;
    let describe = |cs: &CsInfo| {
        let dir = Path::new(&cs.repository);
        let identity = cairn_cs::read_identity(dir).ok().filter(|_| cs.location.host == own);
        let device = identity.and_then(|it| cairn_cs::device::find(dir, &it).ok()??.canonicalize().ok());
        Disk { server: Server::from(cs), device: device.map(|path| path.display().to_string()) }
    };
    Ok(inventory.hosts.iter().flat_map(|host| &host.chunk_servers).map(describe).collect())
}

fn row(Disk { server: it, device }: &Disk) -> [String; 8] {
    let [used, size] = [it.used, it.capacity].map(|bytes| format_size(bytes).to_string());
    let device = device.clone().unwrap_or_else(|| "-".to_owned());
    let state = it.probation.map_or_else(|| it.state.to_owned(), |cause| format!("{},{cause}", it.state));
    [it.id.to_string(), it.host.clone(), state, it.tier.to_string(), used, size, device, it.repository.clone()]
}

fn server_name(word: &str) -> ServerName<'_> {
    ServerName { word, id: cs::server_id(word).ok() }
}
