//! `cairn node`, and its `drain` and `resume`.

use super::LOOK_PERIOD;
use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::units::{self, format_seconds};
use crate::verbs::{auth, hosts, join, nodes};
use anyhow::{Result, anyhow};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_ha::maintenance;
use cairn_service::Handle;
use clap::Subcommand;

/// The subcommands of `cairn node`.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// Commands that add hosts.
    #[command(flatten)]
    Join(join::JoinCommand),
    /// Checks the password with the cluster and stores the cluster key on this host.
    #[command(
        add = Facts::changes_without_route("it gives a key to a host that the cluster cannot ask yet",
            Destroys::Nothing)
    )]
    Auth(auth::AuthNodeArgs),
    /// Commands that change or remove a host.
    #[command(flatten)]
    Change(hosts::ChangeCommand),
    /// Commands that decide who may connect.
    #[command(flatten)]
    Trust(nodes::TrustCommand),
    /// Commands for maintenance.
    #[command(flatten)]
    Maintenance(MaintenanceCommand),
    /// Commands for a host without systemd.
    #[command(flatten)]
    Supervisor(hosts::supervisor::SupervisorCommand),
}

/// The subcommands of `cairn node` for maintenance.
#[derive(Subcommand, Debug)]
pub enum MaintenanceCommand {
    /// Says whether a host can be stopped safely, moves its resources away, and holds rebuilds back.
    #[command(add = Facts::changes("POST /ha/nodes/{name}/drain", Destroys::Nothing))]
    Drain {
        /// Name or address of a host, or name of an HA node.
        node: String,
        /// Holds rebuilds back in the whole cluster for this time, at most a day.
        #[arg(long = "for", value_name = "DURATION", default_value = "30m", value_parser = units::seconds)]
        seconds: u64,
        /// Only says whether it is safe, and exits with 1 if it is not.
        #[arg(long, add = Mark::DryRun)]
        dry_run: bool,
        /// Drains it even if it cannot be stopped safely.
        #[arg(short, long, conflicts_with = "dry_run")]
        force: bool,
    },
    /// Ends the maintenance of a host.
    #[command(add = Facts::changes("POST /ha/nodes/{name}/resume", Destroys::Nothing))]
    Resume {
        /// The host.
        node: String,
    },
}

pub fn run(context: &Context, command: &NodeCommand) -> Result<Report> {
    match command {
        NodeCommand::Join(command) => join::run(context, command),
        NodeCommand::Auth(args) => auth::run(context, args).map(Report::from),
        NodeCommand::Change(command) => hosts::change(context, command),
        NodeCommand::Trust(command) => nodes::run(context, command),
        NodeCommand::Supervisor(command) => hosts::supervisor::run(context, command).map(Report::from),
        NodeCommand::Maintenance(command) => maintain(context, command),
    }
}

fn maintain(context: &Context, command: &MaintenanceCommand) -> Result<Report> {
    context.with_local(async |local| {
        let store = Handle::attach(&local.client, &local.cluster).store();
        let (MaintenanceCommand::Resume { node } | MaintenanceCommand::Drain { node, .. }) = command;
        let (seconds, dry_run, force) = match command {
            MaintenanceCommand::Resume { .. } => return Ok(maintenance::resume(local, node).await?.into()),
            MaintenanceCommand::Drain { seconds, dry_run, force, .. } => (*seconds, *dry_run, *force),
        };
        let plan = maintenance::plan_drain(local, node).await?;
        let node = &plan.node.clone();
        let name = escape(node);
        let is_refused = !plan.safe && !force;
        let shown = name.to_string();
        let report = Report::new(plan, move |plan| {
            println!("{shown} {} be stopped safely.", if plan.safe { "can" } else { "cannot" });
            plan.problems.iter().for_each(|problem| println!("  problem: {}", escape(problem)));
            plan.notes.iter().for_each(|note| println!("  {}", escape(note)));
        });
        if is_refused {
            return Ok(report.checked(Err(anyhow!("nothing was changed; --force drains {name} anyway"))));
        }
        if dry_run {
            return Ok(report);
        }
        // The drain may take long.
        report.print(context.json())?;
        maintenance::drain(local, node, seconds, force).await?;
        while !maintenance::evacuation(&store, node).await?.is_empty() {
            tokio::time::sleep(LOOK_PERIOD).await;
        }
        let time = format_seconds(seconds);
        eprintln!(
            "{name} is drained, and rebuilds are held back for {time}; afterwards run `cairn node resume {name}`"
        );
        Ok(Report::done())
    })
}
