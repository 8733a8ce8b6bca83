//! `cairn node drain` and `cairn node resume`.

use super::{LOOK_PERIOD, show};
use crate::context::Context;
use crate::quote::escape;
use crate::units::{self, format_seconds};
use crate::verbs::{hosts, join, nodes};
use anyhow::{Result, bail};
use cairn_ha::maintenance;
use cairn_service::Handle;
use clap::Subcommand;

/// The subcommands of `cairn node`.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// Commands that add hosts.
    #[command(flatten)]
    Join(join::JoinCommand),
    /// Commands that change or remove a host.
    #[command(flatten)]
    Change(hosts::ChangeCommand),
    /// Commands that decide who may connect.
    #[command(flatten)]
    Trust(nodes::TrustCommand),
    /// Commands for maintenance.
    #[command(flatten)]
    Maintenance(MaintenanceCommand),
}

/// The subcommands of `cairn node` for maintenance.
#[derive(Subcommand, Debug)]
pub enum MaintenanceCommand {
    /// Says whether a host can be stopped safely, moves its resources away, and holds rebuilds back.
    Drain {
        /// Name of an HA node, or host name of a chunk server.
        node: String,
        /// Holds rebuilds back in the whole cluster for this time, at most a day.
        #[arg(long = "for", value_name = "DURATION", default_value = "30m", value_parser = units::seconds)]
        seconds: u64,
        /// Only says whether it is safe, and exits with 1 if it is not.
        #[arg(long)]
        dry_run: bool,
        /// Drains it even if it cannot be stopped safely.
        #[arg(short, long, conflicts_with = "dry_run")]
        force: bool,
    },
    /// Ends the maintenance of a host.
    Resume {
        /// The host.
        node: String,
    },
}

pub fn run(context: &Context, command: &NodeCommand) -> Result<()> {
    match command {
        NodeCommand::Join(command) => join::run(context, command),
        NodeCommand::Change(command) => hosts::change(context, command),
        NodeCommand::Trust(command) => nodes::run(context, command),
        NodeCommand::Maintenance(command) => maintain(context, command),
    }
}

fn maintain(context: &Context, command: &MaintenanceCommand) -> Result<()> {
    context.with_local(async |local| {
        let store = Handle::attach(&local.client, &local.cluster).store();
        let (MaintenanceCommand::Resume { node } | MaintenanceCommand::Drain { node, .. }) = command;
        let node = &cairn_ha::hosts::node_called(&store, node).await?;
        let (seconds, dry_run, force) = match command {
            MaintenanceCommand::Resume { .. } => return Ok(maintenance::resume(local, node).await?),
            MaintenanceCommand::Drain { seconds, dry_run, force, .. } => (*seconds, *dry_run, *force),
        };
        let (plan, name) = (maintenance::plan_drain(local, node).await?, escape(node));
        if context.json() {
            show::json(&plan)?;
        } else {
            println!("{name} {} be stopped safely.", if plan.safe { "can" } else { "cannot" });
            plan.problems.iter().for_each(|problem| println!("  problem: {}", escape(problem)));
            plan.notes.iter().for_each(|note| println!("  {}", escape(note)));
        }
        if !plan.safe && !force {
            bail!("nothing was changed; --force drains {name} anyway");
        }
        if dry_run {
            return Ok(());
        }
        maintenance::drain(local, node, seconds, force).await?;
        while !maintenance::evacuation(&store, node).await?.is_empty() {
            tokio::time::sleep(LOOK_PERIOD).await;
        }
        let time = format_seconds(seconds);
        eprintln!(
            "{name} is drained, and rebuilds are held back for {time}; afterwards run `cairn node resume {name}`"
        );
        Ok(())
    })
}
