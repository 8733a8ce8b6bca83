//! `cairn disk`: lists, adds, replaces and removes disks.

use super::plan::{Consent, DryRun, Plan};
use super::site::{Job, REPLACED, Site, StoreOptions};
use super::{inventory, leaving, list};
use crate::context::Context;
use crate::exit::usage;
use crate::verbs::{cs, diagnose::print_table, waits};
use anyhow::{Result, bail};
use cairn_admin::cluster::Server;
use cairn_hosts::disks::{self, Content, Disk, Use};
use cairn_hosts::inventory::Inventory;
use cairn_types::format_size;
use cairn_wire::mds::{CsInfo, CsState};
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
            let mut site = Site::new(context, &new.store, new.ip)?;
            let (disks, mut plan) = (site.examine(disks)?, Plan::default());
            site.plan_disks(&mut plan, disks, *tier, (&inventory_of_member(context)?, &[]))?;
            plan.run(context, new.plan.dry_run, new.store.yes)
        }
        DiskCommand::Replace { old, disk, lose_data, new } => {
            let path = match disk {
                None if cs::server_id(old).is_ok() => return Err(usage("name the new disk after the id")),
                disk => disk.clone().unwrap_or_else(|| old.into()),
            };
            let mut site = Site::new(context, &new.store, new.ip)?;
            let (disk, mut plan) = (site.examine(&[path])?.remove(0), Plan::default());
            plan_replacement(&site, &mut plan, (old, disk), *lose_data, new.plan.dry_run)?;
            plan.run(context, new.plan.dry_run, new.store.yes)
        }
        DiskCommand::Remove { old, how } => {
            let (inventory, mut plan) = (inventory(context)?, Plan::default());
            let (server, is_working) = condition(context, find(context, &inventory, old)?, how.plan.dry_run)?;
            match server.state {
                CsState::Dropped => plan.note(format!("{} is removed already", server.cs)),
                _ if is_working && !server.draining => crate::verbs::removal::check_drain(context, server.cs)?,
                _ => {}
            }
            leaving::plan_removal(context, &mut plan, &inventory, &server, is_working, how.lose_data)?;
            plan.run(context, how.plan.dry_run, how.yes)
        }
    }
}

/// Refuses a host that was removed, whose agent would disable a new server.
pub(super) fn inventory_of_member(context: &Context) -> Result<Inventory> {
    let inventory = inventory(context)?;
    if inventory.get(&context.host()?.to_string()).is_some_and(|host| host.is_removed) {
        bail!("this host was removed from the cluster; `cairn node join --disk DEV|DIR` brings it back");
    }
    Ok(inventory)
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
        [it.id.to_string(), it.host, it.state.to_owned(), it.tier.to_string(), used, size, device, it.repository]
    });
    print_table(["ID", "HOST", "STATE", "TIER", "USED", "SIZE", "DEVICE", "DIRECTORY"], cells);
    Ok(())
}

/// The server with this id, or on this disk of this host.
fn find(context: &Context, inventory: &Inventory, word: &str) -> Result<CsInfo> {
    let (all, own) = (&inventory.stat.cs, context.host()?);
    let found: Vec<&CsInfo> = match cs::server_id(word) {
        Ok(id) => all.iter().filter(|cs| cs.cs.0 == id).collect(),
        Err(_) => {
            let local = all.iter().filter(|cs| cs.location.host == own);
            let (dropped, members): (Vec<&CsInfo>, Vec<&CsInfo>) = local.partition(|cs| cs.state == CsState::Dropped);
            let found = disks::servers_at(word.as_ref(), &members);
            let last_dropped = || disks::servers_at(word.as_ref(), &dropped).pop().into_iter().collect();
            if found.is_empty() { last_dropped() } else { found }
        }
    };
    match found[..] {
        [server] => Ok(server.clone()),
        [] => bail!("`{word}` is neither the id of a chunk server nor its disk on this host; see `cairn disk list`"),
        _ => Err(usage(format!("{word} has the servers {}; give an id", list(found.iter().map(|cs| cs.cs.0))))),
    }
}

/// The server that a new raw disk is for: the one that an interrupted command has chosen, or the only one of this host
/// whose raw disk is gone. That disk's name in `/dev/disk/by-id` went with it, so its kernel name is unknown.
fn vacancy(inventory: &Inventory, host_id: &str, disk: &Disk) -> Option<CsInfo> {
    if let Content::Server(identity) = &disk.content
        && identity.cluster == inventory.stat.cluster
        && disk.is_unused()
    {
        return inventory.stat.cs.iter().find(|cs| Some(cs.cs) == identity.cs).cloned();
    }
    let is_vacant =
        |cs: &&CsInfo| cairn_cs::device::last_name(Path::new(&cs.repository)).is_some() && disks::is_absent(cs);
    let mut vacant = inventory.get(host_id)?.chunk_servers.iter().filter(is_vacant);
    vacant.next().filter(|_| vacant.next().is_none()).cloned()
}

/// The server once it is clear whether it works, and whether it does. One that may be restarting is waited for.
fn condition(context: &Context, server: CsInfo, dry_run: bool) -> Result<(CsInfo, bool)> {
    if server.location.host == context.host()? && disks::is_absent(&server) {
        return Ok((server, false));
    }
    let server = if dry_run { server } else { waits::until_noticed(context, server)? };
    let is_working = server.state.serves();
    Ok((server, is_working))
}

/// Plans to put `disk` in the place of the server or disk that `old` names.
pub(super) fn plan_replacement<'a>(
    site: &'a Site<'a>,
    plan: &mut Plan<'a>,
    (old, disk): (&str, Disk),
    lose_data: bool,
    dry_run: bool,
) -> Result<()> {
    let (context, inventory) = (site.context, inventory_of_member(site.context)?);
    let mut usage = site.judge(&disk, &inventory)?;
    let was_replaced = disk.directory.join(REPLACED).exists();
    let old = match (find(context, &inventory, old), &usage) {
        // The old name leads nowhere once the replacement is done.
        (Err(_), Use::Keep(Some(server))) if was_replaced && cs::server_id(old).is_err() => server.clone(),
        (Err(error), Use::Format(_)) if disk.is_raw && cairn_hosts::mounts::resolve(Path::new(old)) == disk.path => {
            vacancy(&inventory, &context.host()?.to_string(), &disk).ok_or(error)?
        }
        (found, _) => found?,
    };
    let is_same = matches!(&usage, Use::Keep(Some(it)) if it.cs == old.cs);
    if is_same && site.options.force && !old.state.serves() {
        usage = Use::Format(Some(format!("the old store of {}", old.cs)));
    } else if is_same {
        let is_sound = old.state != CsState::Failed && old.stats.flags == Default::default();
        if (disks::has_run(&disk.directory) || old.state.serves()) && !(was_replaced && is_sound) {
            bail!(
                "{} is the present disk of {}; attach the new disk beside it or in its place, and name that. To \
                 rebuild on the same disk, stop the server and give --force",
                disk.path.display(),
                old.cs
            );
        }
        return site.plan_disk(plan, Job { disk, usage, model: None, replaces: false, tier: old.tier });
    }
    let (old, is_working) = condition(context, old, dry_run)?;
    if is_same && is_working {
        bail!("{} is running again on {}, so nothing was erased; stop it first", old.cs, disk.path.display());
    }
    let is_whole =
        site.lost_with(&old)?.is_empty() && (old.state != CsState::Dropped || inventory.stat.chunks.offline == 0);
    let is_own_store = matches!(&usage, Use::Orphan(it, _) if it.cs == old.cs);
    let replaces = is_own_store || (!is_working && is_whole && matches!(usage, Use::Format(_)));
    if !replaces && !is_working {
        leaving::plan_removal(context, plan, &inventory, &old, false, lose_data)?;
    } else if replaces && old.location.host != context.host()? {
        leaving::plan_disable(context, plan, &inventory, &old)?;
    }
    site.plan_disk(plan, Job { disk, usage, model: Some(old.clone()), replaces, tier: old.tier })?;
    if is_working && !replaces {
        if site.units.is_none() && !inventory.stat.cs.iter().any(|cs| cs.state.serves() && cs.cs > old.cs) {
            plan.note("the old disk can be drained only once the new server runs; then repeat this command");
        }
        plan.mark_slow();
        leaving::plan_removal(context, plan, &inventory, &old, true, lose_data)?;
    }
    plan.ask(Consent::Needed);
    Ok(())
}
