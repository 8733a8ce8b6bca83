//! `cairn ha`: the nodes, resources and settings of high availability.

mod accept;
mod add;
pub mod cluster;
mod join;
pub mod node;
mod show;

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::{Result, bail};
use cairn_command::facts::{Destroys, Facts};
use cairn_ha::host::Host;
use cairn_ha::operations::{self, Move};
use cairn_ha::status::{GroupStatus, Status};
use cairn_service::{Handle, Store};
use clap::{Args, Subcommand};
use std::time::Duration;

const GROUP: Thing = Thing::new("ha", "group");
const SETTING: Thing = Thing::new("ha config", "setting");

const LOOK_PERIOD: Duration = Duration::from_millis(250);

/// The group that a command is about.
#[derive(Args, Debug)]
pub struct Subject {
    /// Name of a resource or a group.
    name: String,
    /// Waits until the agents have done it, and fails if they cannot.
    #[arg(long)]
    wait: bool,
}

/// The subcommands of `cairn ha`.
#[derive(Subcommand, Debug)]
pub enum Ha {
    /// Lets this host's agent run resources. Run it again to change the options.
    #[command(add = Facts::changes("PUT /hosts/{host}/ha-node", Destroys::Nothing))]
    Join(join::JoinArgs),
    /// Takes this host, or one that is gone, out of high availability.
    #[command(add = Facts::changes("DELETE /ha/nodes/{name}", Destroys::Nothing))]
    Leave {
        /// Name of another node.
        #[arg(long)]
        node: Option<String>,
    },
    /// Shows the nodes and resources.
    #[command(add = Facts::READS)]
    Status,
    /// Lists the nodes and resources, as `status` does.
    #[command(add = Facts::READS)]
    List,
    /// Shows one group.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the group.
        name: String,
    },
    /// Shows and changes the settings.
    #[command(subcommand)]
    Config(HaConfigCommand),
    /// Adds a resource and starts it.
    #[command(add = Facts::changes("POST /ha/resources", Destroys::Nothing))]
    Create(Box<add::AddArgs>),
    /// Stops a resource or a whole group, and removes it.
    #[command(add = Facts::changes("DELETE /ha/resources/{name}", Destroys::Nothing))]
    Delete(Subject),
    /// Moves a group to another node. A domain migrates while it runs.
    #[command(add = Facts::changes("POST /ha/resources/{name}/move", Destroys::Nothing))]
    Move {
        /// The group.
        #[command(flatten)]
        subject: Subject,
        /// Its new node. Default: the one that the relocation modes choose.
        node: Option<String>,
        /// Shuts a domain down and starts it again, instead of migrating it.
        #[arg(long)]
        restart: bool,
    },
    /// Starts a group, also one that has failed too often.
    #[command(add = Facts::changes("POST /ha/resources/{name}/start", Destroys::Nothing))]
    Start(Subject),
    /// Stops a group and leaves it stopped.
    #[command(add = Facts::changes("POST /ha/resources/{name}/stop", Destroys::Nothing))]
    Stop(Subject),
    /// Lets a peer copy its resources here, to run on these hosts after a failover. Lists the accepted peers.
    #[command(add = Facts::changes("PUT /ha/peers/{name}", Destroys::Nothing))]
    Accept(accept::AcceptArgs),
    /// Runs the resources for an agent, which starts this process itself.
    #[command(hide = true, add = Facts::DAEMON.data_if(|_| true))]
    Supervisor,
}

/// The subcommands of `cairn ha config`.
#[derive(Subcommand, Debug)]
pub enum HaConfigCommand {
    /// Shows the settings.
    #[command(add = Facts::READS)]
    List,
    /// Shows one setting.
    #[command(add = Facts::READS)]
    Show {
        /// Key of the setting.
        key: String,
    },
    /// Changes settings, such as LOCK_TIMEOUT=30.
    #[command(add = Facts::changes("PATCH /ha/config", Destroys::Nothing))]
    Set {
        /// One or more KEY=value pairs.
        #[arg(required = true)]
        pairs: Vec<String>,
    },
}

/// This host's files for the cluster.
pub(super) fn host(context: &Context) -> Result<Host> {
    Ok(Host::new(&cairn_client::cluster::config_dir(), context.name()?))
}

fn with_store<T>(context: &Context, work: impl AsyncFnOnce(&Store) -> Result<T>) -> Result<T> {
    context.with_cluster(async |client, cluster| work(&Handle::attach(client, cluster).store()).await)
}

pub fn run(context: &Context, command: &Ha) -> Result<Report> {
    let status = || with_store(context, async |store| Ok(Status::read(store).await?));
    match command {
        Ha::Supervisor => Ok(host(context)?.supervise()?.into()),
        Ha::Join(args) => join::join(context, args),
        Ha::Leave { node } => join::leave(context, node.as_deref()).map(Report::from),
        Ha::Accept(args) => accept::run(context, args),
        Ha::Create(args) => add::run(context, args),
        Ha::Status | Ha::List => Ok(Report::new(status()?, show::status)),
        Ha::Show { name } => GROUP.show(status()?.groups, name),
        Ha::Config(HaConfigCommand::List) => {
            Ok(Report::new(status()?.config, |all| all.iter().for_each(|(key, value)| println!("{key}={value}"))))
        }
        Ha::Config(HaConfigCommand::Show { key }) => SETTING.show_pair(status()?.config, key),
        Ha::Config(HaConfigCommand::Set { pairs }) => {
            let split = |pair: &String| match pair.split_once('=') {
                Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
                None => Err(usage(format!("{pair:?} is not KEY=value"))),
            };
            cairn_command::lists::refuse_repeats(pairs)?;
            let pairs = pairs.iter().map(split).collect::<Result<_>>()?;
            with_store(context, async |store| Ok(operations::set_config(store, &pairs).await?.into()))
        }
        Ha::Delete(Subject { name, wait }) => with_store(context, async |store| {
            operations::remove(store, name).await?;
            let is_removing = |group: &GroupStatus| group.resources.iter().any(|it| it.removing);
            conclude(store, name, *wait, |group| unless_blocked(group, !is_removing(group))).await
        }),
        Ha::Start(Subject { name, wait }) => with_store(context, async |store| {
            let group = operations::set_enabled(store, name, true).await?;
            if Status::read(store).await?.stage.is_some() {
                eprintln!("note: the cluster is stopped, so {group} starts only after `cairn cluster start`");
            }
            conclude(store, &group, *wait, has_started).await
        }),
        Ha::Stop(Subject { name, wait }) => with_store(context, async |store| {
            let group = operations::set_enabled(store, name, false).await?;
            conclude(store, &group, *wait, |it| unless_blocked(it, matches!(it.state, "stopped" | "standby"))).await
        }),
        Ha::Move { subject: Subject { name, wait }, node, restart } => with_store(context, async |store| {
            let to = Move { node: node.clone(), restart: *restart };
            let (group, node) = operations::move_group(store, name, &to).await?;
            let has_moved = |it: &GroupStatus| match (&it.target, &it.node) {
                (Some(_), _) => unless_blocked(it, false),
                (None, Some(owner)) if *owner == node => Ok(!it.enabled || has_started(it)?),
                _ => bail!("{group} did not move to {node}: {}", it.error.as_deref().unwrap_or("that node is gone")),
            };
            conclude(store, &group, *wait, has_moved).await
        }),
    }
}

fn trouble(group: &GroupStatus) -> anyhow::Error {
    let why = group.error.as_deref().unwrap_or("its node does not answer");
    anyhow::anyhow!("{} is {}: {}", group.name, group.state, crate::quote::escape(why))
}

fn unless_blocked(group: &GroupStatus, is_done: bool) -> Result<bool> {
    if matches!(group.state, "blocked" | "unknown") { Err(trouble(group)) } else { Ok(is_done) }
}

fn has_started(group: &GroupStatus) -> Result<bool> {
    if let Some(stray) = group.obstacle() {
        let name = &group.name;
        let why = crate::quote::escape(&stray.description);
        bail!("{name} is not started, because {why}; see `cairn explain resource:{name}`");
    }
    match group.state {
        "stopped" => bail!("{} is not started, because it or the cluster was stopped", group.name),
        "standby" => bail!("{} is not started, because its volumes are in another cluster", group.name),
        _ if group.is_troubled() => Err(trouble(group)),
        state => Ok(state == "running"),
    }
}

/// Reports a group if it still exists, and with `wait` only once `is_done`.
async fn conclude(
    store: &Store,
    name: &str,
    wait: bool,
    is_done: impl Fn(&GroupStatus) -> Result<bool>,
) -> Result<Report> {
    loop {
        match Status::read(store).await?.group(name) {
            Some(group) if wait && !is_done(group)? => tokio::time::sleep(LOOK_PERIOD).await,
            group => {
                return Ok(Report::new(group.cloned(), |group| group.into_iter().for_each(|it| show::groups(&[it]))));
            }
        }
    }
}
