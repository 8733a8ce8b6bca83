//! The routine tasks on hosts: `cairn disk`, `cairn service`, and `cairn node delete`, `address` and `new-id`.

pub mod disk;
mod leaving;
pub(super) mod maintenance;
pub(super) mod plan;
mod requested;
pub mod service;
pub mod supervisor;

use crate::context::Context;
use crate::report::Report;
use anyhow::Result;
use cairn_command::facts::{Destroys, Facts};
use cairn_hosts::procedures::{address, identity};
use clap::{Args, Subcommand};
use plan::DryRun;
use std::path::PathBuf;

/// The subcommands of `cairn node` that change a host.
#[derive(Subcommand, Debug)]
pub enum ChangeCommand {
    /// Removes a host that is alive or lost, with its servers, services and units.
    #[command(add = Facts::changes("DELETE /hosts/{host}", Destroys::Named))]
    Delete(leaving::RemoveArgs),
    /// Moves this host's servers and services to its new address, or to a renumbered network.
    #[command(add = Facts::changes("PUT /hosts/{host}/address", Destroys::Nothing))]
    Address(AddressArgs),
    /// Gives a cloned host an id and a key of its own, and disables its copies of servers.
    #[command(
        add = Facts::changes_without_route("the cluster cannot ask a clone apart from its original", Destroys::Nothing)
    )]
    NewId(NewIdArgs),
}

/// Options of `node address`.
#[derive(Args, Debug)]
pub struct AddressArgs {
    /// The new IP address of this host. Or OLD=NEW for each address or network that changes, such as
    /// 10.0.0.0/24=10.1.0.0/24; run the same command on every host then.
    #[arg(required = true, value_name = "NEW|OLD=NEW", value_delimiter = ',')]
    words: Vec<String>,
    /// The directory of a stopped server that has no unit; may be repeated.
    #[arg(short = 'r', value_name = "DIR")]
    directories: Vec<PathBuf>,
    #[command(flatten)]
    plan: DryRun,
}

/// Options of `node new-id`.
#[derive(Args, Debug)]
pub struct NewIdArgs {
    /// Does not ask for confirmation when the original is down.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    plan: DryRun,
}

/// Runs one of them.
pub fn change(context: &Context, command: &ChangeCommand) -> Result<Report> {
    match command {
        ChangeCommand::Delete(args) => leaving::remove_host(&context.patient(), args),
        ChangeCommand::Address(args) => {
            let change = address::Change::examine(context, &args.words, &args.directories)?;
            plan::run(context, args.plan.dry_run, true, change.plan(context)?)
        }
        ChangeCommand::NewId(args) => plan::run(context, args.plan.dry_run, args.yes, identity::plan(context)?),
    }
}

/// Prints the progress of an operation.
pub(super) fn say(line: &str) {
    eprintln!("{line}");
}
