//! `cairn disk`: lists, adds, replaces and removes disks.

use super::leaving;
use super::plan::{DryRun, runner};
use crate::context::Context;
use crate::exit::usage;
use crate::verbs::{cs, diagnose::print_table};
use anyhow::Result;
use cairn_admin::cluster::Server;
use cairn_hosts::planner::Options;
use cairn_hosts::procedures::plan::Plan;
use cairn_hosts::procedures::site::{self, STATE_DIR, Site};
use cairn_hosts::procedures::{inventory, inventory_of_member};
use cairn_types::format_size;
use cairn_wire::mds::CsInfo;
use clap::{Args, Subcommand};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The subcommands of `cairn disk`.
#[derive(Subcommand, Debug)]
pub enum DiskCommand {
    /// Lists the disks of all hosts. For those of this host, it shows the present device.
    List,
    /// Puts disks of this host into service. A disk that has a chunk server of this cluster keeps it.
    Add {
        /// Block devices, whose content is lost, or the mount points of disks.
        #[arg(required = true, value_name = "DEV|DIR")]
        disks: Vec<PathBuf>,
        /// Tier of the chunk servers, 0 to 3.
        #[arg(short = 't', default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=3))]
        tier: u8,
        #[command(flatten)]
        new: NewArgs,
    },
    /// Puts a new disk of this host in the place of one that works or is lost.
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
        #[command(flatten)]
        new: NewArgs,
    },
    /// Moves the data off a disk, or drops a lost one, and disables its unit.
    Remove {
        /// The id of the chunk server, or its device or mount point on this host.
        #[arg(value_name = "ID|DEV|DIR")]
        old: String,
        #[command(flatten)]
        how: leaving::LeaveOptions,
    },
    /// Lists and adds the disks of this host for the API. The unit cairn-disks@ runs it.
    #[command(hide = true)]
    Serve,
}

/// Options for the disks of a host.
#[derive(Args, Debug)]
pub struct StoreOptions {
    /// Space to use on each disk. Default: as for `make-cs`.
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

pub fn run(context: &Context, command: &DiskCommand) -> Result<()> {
    match command {
        DiskCommand::List => show(context),
        DiskCommand::Serve => super::requested::serve(context),
        DiskCommand::Add { disks, tier, new } => {
            let mut site = Site::new(context, new.store.with_ip(new.ip))?;
            let (disks, mut plan) = (site.planner.examine(disks)?, Plan::default());
            site.plan_disks(&mut plan, disks, *tier, (&inventory_of_member(context)?, &[]))?;
            runner(context, new.plan.dry_run, new.store.yes)(plan)
        }
        DiskCommand::Replace { old, disk, lose_data, new } => {
            let path = match disk {
                None if cs::server_id(old).is_ok() => return Err(usage("name the new disk after the id")),
                disk => disk.clone().unwrap_or_else(|| old.into()),
            };
            let mut site = Site::new(context, new.store.with_ip(new.ip))?;
            let (disk, mut plan) = (site.planner.examine(&[path])?.remove(0), Plan::default());
            site.plan_replacement(&mut plan, ((old, cs::server_id(old).ok()), disk), *lose_data, new.plan.dry_run)?;
            runner(context, new.plan.dry_run, new.store.yes)(plan)
        }
        DiskCommand::Remove { old, how } => {
            let plan = site::plan_removal(context, (old, cs::server_id(old).ok()), how.lose_data, how.plan.dry_run)?;
            runner(context, how.plan.dry_run, how.yes)(plan)
        }
    }
}

fn show(context: &Context) -> Result<()> {
    let (inventory, own) = (inventory(context)?, context.host()?);
    let row = |cs: &CsInfo| {
        let dir = Path::new(&cs.repository);
        let identity = cairn_cs::read_identity(dir).ok().filter(|_| cs.location.host == own);
        let device = identity.and_then(|it| cairn_cs::device::find(dir, &it).ok()??.canonicalize().ok());
        (Server::from(cs), device.map(|path| path.display().to_string()))
    };
    let rows: Vec<_> = inventory.hosts.iter().flat_map(|host| &host.chunk_servers).map(row).collect();
    if context.json() {
        let with_device = |(server, device): &(Server, Option<String>)| {
            let mut value = serde_json::json!(server);
            value["device"] = device.clone().into();
            value
        };
        println!("{:#}", rows.iter().map(with_device).collect::<serde_json::Value>());
        return Ok(());
    }
    let cells = rows.into_iter().map(|(it, device)| {
        let [used, size] = [it.used, it.capacity].map(|bytes| format_size(bytes).to_string());
        let device = device.unwrap_or_else(|| "-".to_owned());
        let state = it.probation.map_or_else(|| it.state.to_owned(), |cause| format!("{},{cause}", it.state));
        [it.id.to_string(), it.host, state, it.tier.to_string(), used, size, device, it.repository]
    });
    print_table(["ID", "HOST", "STATE", "TIER", "USED", "SIZE", "DEVICE", "DIRECTORY"], cells);
    Ok(())
}
