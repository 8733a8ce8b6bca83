//! `cairn iscsi`: targets, LUNs, CHAP accounts, and the gateway that serves them.

mod serve;
mod show;

use crate::context::Context;
use crate::exit::usage;
use crate::units::VolumeSize;
use anyhow::{Context as _, Result, bail};
use cairn_iscsi::config::{
    self, Account, AccountChange, Mutual, NewLun, NewTarget, Secret, SectorFormat, TargetChange,
};
use cairn_service::Handle;
use clap::{Args, Subcommand};
use std::io::{BufReader, IsTerminal};
use std::path::{Path, PathBuf};

/// Commands for iSCSI targets.
#[derive(Subcommand, Debug)]
pub enum IscsiCommand {
    /// Manages iSCSI targets, and serves them.
    #[command(subcommand)]
    Iscsi(Iscsi),
}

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
    Serve {
        /// Address to listen on; may be repeated.
        #[arg(long, default_value = "127.0.0.1:3260", value_delimiter = ',')]
        listen: Vec<String>,
    },
    /// Creates a stopped target and prints its IQN.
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
        /// Requires CHAP and accepts this account; may be repeated.
        #[arg(short, long = "user", value_name = "USER")]
        users: Vec<String>,
        /// Admits only this initiator name, IP address or network; may be repeated.
        #[arg(long, value_name = "INITIATOR")]
        allow: Vec<String>,
        /// Offers it beyond loopback without CHAP or an allow-list: whoever reaches a gateway can read and write it.
        #[arg(long)]
        insecure_allow_any: bool,
    },
    /// Lists the targets, or shows one with its LUNs and sessions.
    List {
        /// Name or IQN of the target to show.
        #[arg(short, long)]
        target: Option<String>,
    },
    /// Changes who may use a target. Sessions that are no longer admitted are closed.
    Set(Set),
    /// Makes the gateways offer a target.
    Start(TargetName),
    /// Withdraws a target. Refuses while initiators are connected.
    Stop {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Disconnects the initiators, which then get I/O errors.
        #[arg(short, long)]
        force: bool,
    },
    /// Deletes a stopped target. Its volumes are kept.
    Delete {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Deletes it even if it is started, and disconnects its initiators.
        #[arg(short, long)]
        force: bool,
    },
    /// Adds an existing or a new volume to a target.
    LunAdd {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Number of the LUN, 0 to 255. Default: the next free one after the last that was added, from 1.
        #[arg(short, long)]
        lun: Option<u8>,
        /// Name or id of the volume. With --size, the name of the new volume; by default TARGET-lunN.
        #[arg(long, required_unless_present = "size")]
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
    LunGrow {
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
    LunDelete {
        /// The target.
        #[command(flatten)]
        name: TargetName,
        /// Number of the LUN.
        #[arg(short, long)]
        lun: u8,
    },
    /// Creates a CHAP account. Secrets come from the terminal, standard input or files.
    AccountCreate(Secrets),
    /// Changes the secret of a CHAP account, or with --mutual-user its mutual credentials. Sessions go on.
    AccountSet {
        /// The account and its secrets.
        #[command(flatten)]
        secrets: Secrets,
        /// Removes the credentials for mutual CHAP.
        #[arg(long, conflicts_with = "mutual_user")]
        no_mutual: bool,
    },
    /// Lists the CHAP accounts and the targets that accept them.
    AccountList {
        /// Shows only this account.
        #[arg(short, long)]
        user: Option<String>,
    },
    /// Deletes a CHAP account.
    AccountDelete {
        /// Name of the account.
        #[arg(short, long)]
        user: String,
        /// Also removes it from the targets that accept it, and closes its sessions.
        #[arg(short, long)]
        force: bool,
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

/// A CHAP account and where its secrets come from.
#[derive(Args, Debug)]
pub struct Secrets {
    /// Name that the initiator gives.
    #[arg(short, long)]
    user: String,
    /// File whose first line is the initiator's secret: 12 to 255 bytes, at most 16 for Windows.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Name that the target gives in mutual CHAP. Its secret is read after the initiator's.
    #[arg(long, value_name = "USER")]
    mutual_user: Option<String>,
    /// File whose first line is the target's secret.
    #[arg(long, value_name = "FILE", requires = "mutual_user")]
    mutual_secret_file: Option<PathBuf>,
}

/// Runs one of them.
pub fn run(context: &Context, IscsiCommand::Iscsi(command): &IscsiCommand) -> Result<()> {
    match command {
        Iscsi::Serve { listen } => serve::run(context, listen),
        Iscsi::AccountCreate(secrets) => {
            let account = Account { user: secrets.user.clone(), secret: secrets.secret()?, mutual: secrets.mutual()? };
            show::account(context, &with_handle(context, async |it| Ok(config::create_account(it, &account).await?))?)
        }
        Iscsi::AccountSet { secrets, no_mutual } => {
            let has_secret = secrets.secret_file.is_some() || (secrets.mutual_user.is_none() && !no_mutual);
            let secret = has_secret.then(|| secrets.secret()).transpose()?;
            let (user, edit) =
                (&secrets.user, AccountChange { secret, mutual: secrets.mutual()?, no_mutual: *no_mutual });
            show::account(context, &with_handle(context, async |it| Ok(config::set_account(it, user, &edit).await?))?)
        }
        Iscsi::Set(set) if set.change() == TargetChange::default() => {
            Err(usage("nothing to change; `cairn iscsi set --help` lists the options"))
        }
        _ => with_handle(context, async |handle| manage(context, handle, command).await),
    }
}

fn with_handle<T>(context: &Context, work: impl AsyncFnOnce(&Handle) -> Result<T>) -> Result<T> {
    context.with_cluster(async |client, cluster| work(&Handle::attach(client, cluster)).await)
}

async fn manage(context: &Context, handle: &Handle, command: &Iscsi) -> Result<()> {
    let name = match command {
        Iscsi::List { target: None } => return show::targets(context, &config::targets(handle).await?),
        Iscsi::List { target: Some(name) } => return show::target(context, &config::target(handle, name, true).await?),
        Iscsi::AccountList { user } => {
            return show::accounts(context, &config::accounts(handle, user.as_deref()).await?);
        }
        Iscsi::AccountDelete { user, force } => return Ok(config::delete_account(handle, user, *force).await?),
        Iscsi::Delete { name: TargetName { target }, force } => {
            let luns = config::target(handle, target, false).await?.luns;
            config::delete_target(handle, target, *force).await?;
            luns.iter().for_each(show::kept);
            return Ok(());
        }
        Iscsi::Create { name, iqn, portals, users, allow, insecure_allow_any } => {
            let (portals, users, allow, iqn) = (portals.clone(), users.clone(), allow.clone(), iqn.clone());
            let new =
                NewTarget { name: name.clone(), iqn, portals, users, allow, insecure_allow_any: *insecure_allow_any };
            let iqn = config::create_target(handle, &new).await?;
            if !context.json() {
                println!("{iqn}");
                return Ok(());
            }
            name
        }
        Iscsi::Set(set) => {
            config::set_target(handle, &set.name.target, &set.change()).await.map(|()| &set.name.target)?
        }
        Iscsi::Start(TargetName { target }) => config::start_target(handle, target).await.map(|()| target)?,
        Iscsi::Stop { name: TargetName { target }, force } => {
            config::stop_target(handle, target, *force).await.map(|()| target)?
        }
        Iscsi::LunAdd { name: TargetName { target }, lun, volume, size, sector_size, read_only } => {
            let size = size.map(|size| bytes(size, 0)).transpose()?;
            let new =
                NewLun { lun: *lun, volume: volume.clone(), size, sector_size: *sector_size, read_only: *read_only };
            config::add_lun(handle, target, &new).await?;
            if let Some(volume) = new.volume {
                super::volume::warn_of_export(handle, volume).await;
            }
            target
        }
        Iscsi::LunGrow { name: TargetName { target }, lun, size } => {
            let current = config::lun(handle, target, *lun).await?.size.unwrap_or(0);
            config::grow_lun(handle, target, *lun, bytes(*size, current)?).await.map(|()| target)?
        }
        Iscsi::LunDelete { name: TargetName { target }, lun } => {
            let removed = config::lun(handle, target, *lun).await?;
            config::delete_lun(handle, target, *lun).await?;
            show::kept(&removed);
            target
        }
        Iscsi::Serve { .. } | Iscsi::AccountCreate(_) | Iscsi::AccountSet { .. } => unreachable!("`run` does these"),
    };
    show::target(context, &config::target(handle, name, false).await?)
}

fn bytes(size: VolumeSize, current: u64) -> Result<u64> {
    size.resolve(current).map(|(bytes, _)| bytes).map_err(usage)
}

impl Set {
    fn change(&self) -> TargetChange {
        TargetChange {
            portals: (self.all_addresses || !self.portals.is_empty()).then(|| self.portals.clone()),
            add_users: self.add_users.clone(),
            remove_users: self.remove_users.clone(),
            no_chap: self.no_chap,
            add_allowed: self.allow.clone(),
            remove_allowed: self.disallow.clone(),
            no_allow_list: self.no_allow_list,
            insecure_allow_any: self.insecure_allow_any,
        }
    }
}

impl Secrets {
    fn secret(&self) -> Result<Secret> {
        read_secret(&self.user, self.secret_file.as_deref())
    }

    fn mutual(&self) -> Result<Option<Mutual>> {
        let Some(user) = self.mutual_user.clone() else { return Ok(None) };
        Ok(Some(Mutual { secret: read_secret(&user, self.mutual_secret_file.as_deref())?, user }))
    }
}

/// From a file, the next line of standard input, or a terminal, which asks twice.
fn read_secret(user: &str, file: Option<&Path>) -> Result<Secret> {
    use crate::password::first_line;
    let user = cairn_types::text::escape(user);
    let line = if let Some(path) = file {
        let read = || first_line(BufReader::new(std::fs::File::open(path)?));
        read().with_context(|| format!("read the secret from {}", path.display()))?
    } else if std::io::stdin().is_terminal() {
        let prompt = |text: &str| rpassword::prompt_password(text).context("read the secret");
        let secret = prompt(&format!("CHAP secret of {user}: "))?;
        if prompt("Repeat the secret: ")? != secret {
            bail!("the two secrets differ");
        }
        Some(secret)
    } else {
        first_line(std::io::stdin().lock()).context("read the secret from standard input")?
    };
    let line =
        line.ok_or_else(|| usage(format!("no secret for {user}: give it as a line of standard input or a file")))?;
    Ok(Secret(line.trim_start_matches('\u{feff}').to_owned()))
}
