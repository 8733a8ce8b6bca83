//! `cairn iscsi`: targets and their LUNs.

mod account;
mod gateway;
mod serve;
mod show;

use super::initiator;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::thing::Thing;
use crate::thing::with_field;
use crate::units::VolumeSize;
use anyhow::Result;
use cairn_admin::hardening::UnsafeSetting;
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_iscsi::config::{self, ChapHash, NewLun, NewTarget, SectorFormat, TargetChange};
use cairn_service::Handle;
use clap::{Args, Subcommand};

const LUN: Thing = Thing::new("iscsi lun", "LUN").by(&["volume"]).shared().listed(&[
    ("TARGET", "target"),
    ("LUN", "lun"),
    ("VOLUME", "volume"),
    ("SIZE", "size"),
    ("READ-ONLY", "read_only"),
]);

/// The target that a command is about.
#[derive(Args, Debug)]
pub struct TargetName {
    /// Name or IQN of the target.
    #[arg(short, long)]
    pub(super) target: String,
}

/// The subcommands of `cairn iscsi`.
#[derive(Subcommand, Debug)]
pub enum Iscsi {
    /// Serves all started targets until it is stopped. Run it on several hosts for multipath.
    #[command(add = Facts::DAEMON)]
    Serve {
        /// Address to listen on; may be repeated.
        #[arg(long, default_value = "127.0.0.1:3260", value_delimiter = ',')]
        listen: Vec<String>,
        /// How many threads serve the volumes.
        #[command(flatten)]
        threads: super::nbd::threads::Threads,
        #[command(flatten)]
        allow_group: super::nbd::local_users::AllowGroup,
    },
    /// Creates a stopped target, and prints its IQN and how initiators log in.
    #[command(add = Facts::changes("POST /iscsi/targets", Destroys::Nothing))]
    Create {
        /// Name of the target: a-z, 0-9, - and .
        #[arg(short, long)]
        name: String,
        /// Uses this IQN instead of a generated one.
        #[arg(long)]
        iqn: Option<String>,
        /// Offers it only on this gateway address; may be repeated. Default: on all.
        #[arg(short = 'a', long = "address", value_name = "IP")]
        portals: Vec<String>,
        /// Accepts this CHAP account; may be repeated. Default: a generated one.
        #[arg(short, long = "user", value_name = "USER")]
        users: Vec<String>,
        /// Does not require CHAP. Without an allow-list, the target is then offered only on loopback.
        #[arg(long, conflicts_with_all = ["users", "chap"])]
        no_chap: bool,
        /// With `sha256`, CHAP with MD5 is refused. Default: any.
        #[arg(long, value_name = "HASH")]
        chap: Option<ChapHash>,
        /// Admits only this initiator name, IP address or network; may be repeated.
        #[arg(long, value_name = "INITIATOR")]
        allow: Vec<String>,
        /// Offers it beyond loopback without CHAP or an allow-list: whoever reaches a gateway can read and write it.
        #[arg(long)]
        insecure_allow_any: bool,
    },
    /// Lists the targets, or shows one with its LUNs and sessions.
    #[command(add = Facts::READS)]
    List {
        /// Name or IQN of the target to show.
        #[arg(short, long)]
        target: Option<String>,
    },
    /// Shows a target with its LUNs and sessions.
    #[command(add = Facts::READS)]
    Show(TargetName),
    /// Prints the commands that log a Linux host in, with the generated secret.
    #[command(add = Facts::READS)]
    Initiator(TargetName),
    /// Changes who may use a target. Sessions that are no longer admitted are closed.
    #[command(add = Facts::changes("PATCH /iscsi/targets/{name}", Destroys::Nothing))]
    Set(Set),
    /// Makes the gateways offer a target.
    #[command(add = Facts::changes("POST /iscsi/targets/{name}/start", Destroys::Nothing))]
    Start(TargetName),
    /// Withdraws a target. Refuses while initiators are connected.
    #[command(add = Facts::changes("POST /iscsi/targets/{name}/stop", Destroys::Nothing))]
    Stop {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Disconnects the initiators, which then get I/O errors.
        #[arg(short, long)]
        force: bool,
    },
    /// Deletes a stopped target. Its volumes are kept.
    #[command(add = Facts::changes("DELETE /iscsi/targets/{name}", Destroys::Nothing))]
    Delete {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Deletes it even if it is started, and disconnects its initiators.
        #[arg(short, long)]
        force: bool,
    },
    /// Manages the LUNs of targets.
    #[command(subcommand)]
    Lun(LunCommand),
    /// Manages CHAP accounts.
    #[command(subcommand)]
    Account(account::AccountCommand),
    /// Lists the gateways, and removes retired ones.
    #[command(subcommand)]
    Gateway(gateway::GatewayCommand),
}

/// The subcommands of `cairn iscsi lun`.
#[derive(Subcommand, Debug)]
pub enum LunCommand {
    /// Lists the LUNs.
    #[command(add = Facts::READS)]
    List,
    /// Shows each LUN of a volume.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the volume.
        #[arg(add = Mark::Volume)]
        volume: String,
    },
    /// Adds an existing or a new volume to a target.
    #[command(add = Facts::changes("POST /iscsi/targets/{name}/luns", Destroys::Nothing))]
    Create {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Number of the LUN, 0 to 255. Default: the next free one after the last that was added, from 1.
        #[arg(short, long)]
        lun: Option<u8>,
        /// Name or id of the volume. With --size, the name of the new volume; by default TARGET-lunN.
        #[arg(long, required_unless_present = "size", add = Mark::Volume)]
        volume: Option<String>,
        /// Creates a volume of this size, such as 100G.
        #[arg(short, long, value_parser = VolumeSize::parse)]
        size: Option<VolumeSize>,
        /// Sector size: 512, 512e (in physical sectors of 4096 bytes) or 4096. A volume that was exported before keeps
        /// its size; for others [default: 512]
        #[arg(long, value_name = "SIZE")]
        sector_size: Option<SectorFormat>,
        /// Refuses writes.
        #[arg(long)]
        read_only: bool,
    },
    /// Grows the volume of a LUN, also while it is in use.
    #[command(add = Facts::changes("PATCH /iscsi/targets/{name}/luns/{lun}", Destroys::Nothing))]
    Grow {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Number of the LUN.
        #[arg(short, long)]
        lun: u8,
        /// New size, such as 200G or +50G.
        #[arg(short, long, value_parser = VolumeSize::parse)]
        size: VolumeSize,
    },
    /// Removes a LUN from its target, also while it is in use. Its volume is kept.
    #[command(add = Facts::changes("DELETE /iscsi/targets/{name}/luns/{lun}", Destroys::Nothing))]
    Delete {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Number of the LUN.
        #[arg(short, long)]
        lun: u8,
    },
}

/// The options of `cairn iscsi set`.
#[derive(Args, Debug)]
pub struct Set {
    #[command(flatten)]
    name: TargetName,
    /// Offers it only on this gateway address; may be repeated. Replaces the earlier addresses.
    #[arg(short = 'a', long = "address", value_name = "IP")]
    portals: Vec<String>,
    /// Offers it on all gateway addresses.
    #[arg(long, conflicts_with = "portals")]
    all_addresses: bool,
    /// Requires CHAP and accepts this account too; may be repeated.
    #[arg(short = 'u', long = "user", value_name = "USER")]
    add_users: Vec<String>,
    /// No longer accepts this account. CHAP stays required.
    #[arg(long = "remove-user", value_name = "USER")]
    remove_users: Vec<String>,
    /// No longer requires CHAP.
    #[arg(long, conflicts_with = "add_users")]
    no_chap: bool,
    /// `sha256` refuses CHAP with MD5 in new logins, and `any` accepts it.
    #[arg(long, value_name = "HASH")]
    chap: Option<ChapHash>,
    /// Adds an initiator name, IP address or network to the allow-list; may be repeated.
    #[arg(long, value_name = "INITIATOR")]
    allow: Vec<String>,
    /// Removes an entry from the allow-list. An empty list admits nobody.
    #[arg(long, value_name = "INITIATOR")]
    disallow: Vec<String>,
    /// Switches the allow-list off.
    #[arg(long, conflicts_with = "allow")]
    no_allow_list: bool,
    /// Offers it beyond loopback without CHAP or an allow-list; =false takes that back.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_allow_any: Option<bool>,
}

pub fn run(context: &Context, command: &Iscsi) -> Result<Report> {
    match command {
        Iscsi::Serve { listen, threads, allow_group } => {
            serve::run(context, listen, *threads, allow_group.users()).map(Report::from)
        }
        Iscsi::Account(command) => account::run(context, command),
        Iscsi::Gateway(command) => with_handle(context, async |handle| gateway::run(handle, command).await),
        Iscsi::Lun(command) => with_handle(context, async |handle| lun(handle, command).await),
        Iscsi::Set(set) if set.change() == TargetChange::default() => {
            Err(usage("nothing to change; `cairn iscsi set --help` lists the options"))
        }
        _ => with_handle(context, async |handle| target(handle, command).await),
    }
}

async fn target(handle: &Handle, command: &Iscsi) -> Result<Report> {
    let name = match command {
        Iscsi::List { target: None } => return Ok(show::targets(config::targets(handle).await?)),
        Iscsi::List { target: Some(target) } | Iscsi::Show(TargetName { target }) => {
            return Ok(Report::new(config::target(handle, target, true).await?, show::target));
        }
        Iscsi::Delete { name: TargetName { target }, force } => {
            let luns = config::target(handle, target, false).await?.luns;
            config::delete_target(handle, target, *force).await?;
            luns.iter().for_each(show::kept);
            return Ok(Report::done());
        }
        Iscsi::Create { name, iqn, portals, users, no_chap, chap, allow, insecure_allow_any } => {
            let new = NewTarget {
                name: name.clone(),
                iqn: iqn.clone(),
                portals: portals.clone(),
                users: users.clone(),
                no_chap: *no_chap,
                chap: *chap,
                allow: allow.clone(),
                insecure_allow_any: *insecure_allow_any,
            };
            config::create_target(handle, &new).await?;
            let script = initiator::script(&config::instructions(handle, name, true).await?);
            return Ok(Report::new(config::target(handle, name, false).await?, move |target| {
                println!("{}", target.iqn);
                initiator::show(&script);
            }));
        }
        Iscsi::Initiator(TargetName { target }) => {
            return Ok(initiator::report(config::instructions(handle, target, true).await?));
        }
        Iscsi::Set(set) => {
            config::set_target(handle, &set.name.target, &set.change()).await.map(|()| &set.name.target)?
        }
        Iscsi::Start(TargetName { target }) => config::start_target(handle, target).await.map(|()| target)?,
        Iscsi::Stop { name: TargetName { target }, force } => {
            config::stop_target(handle, target, *force).await.map(|()| target)?
        }
        Iscsi::Serve { .. } | Iscsi::Account(_) | Iscsi::Gateway(_) | Iscsi::Lun(_) => unreachable!("`run` does these"),
    };
    let target = config::target(handle, name, false).await?;
    if target.status != config::TargetStatus::Stopped && target.users.is_none() {
        super::hardening::warn(&handle.store(), UnsafeSetting::ISCSI_NO_CHAP).await;
    }
    Ok(Report::new(target, show::target))
}

async fn lun(handle: &Handle, command: &LunCommand) -> Result<Report> {
    let all = async || {
        let targets = config::targets(handle).await?;
        let luns = targets.iter().flat_map(|it| it.luns.iter().map(|lun| with_field(lun, "target", &it.name)));
        anyhow::Ok(Vec::from_iter(luns))
    };
    let name = match command {
        LunCommand::List => return Ok(LUN.list(all().await?)),
        LunCommand::Show { volume } => return LUN.show(all().await?, volume),
        LunCommand::Create { name: TargetName { target }, lun, volume, size, sector_size, read_only } => {
            let size = size.map(|size| bytes(size, 0)).transpose()?;
            let new =
                NewLun { lun: *lun, volume: volume.clone(), size, sector_size: *sector_size, read_only: *read_only };
            config::add_lun(handle, target, &new).await?;
            if let Some(volume) = new.volume {
                super::volume::warn_of_export(handle, volume).await;
            }
            target
        }
        LunCommand::Grow { name: TargetName { target }, lun, size } => {
            let current = config::lun(handle, target, *lun).await?.size.unwrap_or(0);
            config::grow_lun(handle, target, *lun, bytes(*size, current)?).await.map(|()| target)?
        }
        LunCommand::Delete { name: TargetName { target }, lun } => {
            let removed = config::lun(handle, target, *lun).await?;
            config::delete_lun(handle, target, *lun).await?;
            show::kept(&removed);
            target
        }
    };
    Ok(Report::new(config::target(handle, name, false).await?, show::target))
}

fn with_handle<T>(context: &Context, work: impl AsyncFnOnce(&Handle) -> Result<T>) -> Result<T> {
    context.with_cluster(async |client, cluster| work(&Handle::attach(client, cluster)).await)
}

fn bytes(size: VolumeSize, current: u64) -> Result<u64> {
    size.resolve(current).map(|(bytes, _)| bytes).map_err(|error| usage(error.to_string()))
}

impl Set {
    fn change(&self) -> TargetChange {
        TargetChange {
            portals: (self.all_addresses || !self.portals.is_empty()).then(|| self.portals.clone()),
            add_users: self.add_users.clone(),
            remove_users: self.remove_users.clone(),
            no_chap: self.no_chap,
            chap: self.chap,
            add_allowed: self.allow.clone(),
            remove_allowed: self.disallow.clone(),
            no_allow_list: self.no_allow_list,
            insecure_allow_any: self.insecure_allow_any,
        }
    }
}
