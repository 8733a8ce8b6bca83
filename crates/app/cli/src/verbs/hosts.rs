//! The routine tasks on hosts: `cairn disk`, `cairn service`, and `cairn node remove`, `address` and `new-id`.
//!
//! Each command looks at the present state, makes a [`plan::Plan`] of what is missing, and runs it. So the same command
//! continues after an interruption.

mod address;
mod disk;
pub(super) mod identity;
pub(super) mod leaving;
pub(super) mod maintenance;
pub(super) mod plan;
pub(super) mod requested;
pub(super) mod service;
pub(super) mod site;

use crate::context::Context;
use anyhow::Result;
use cairn_hosts::inventory::Inventory;
use clap::Subcommand;

/// Commands for disks and services.
#[derive(Subcommand, Debug)]
pub enum HostsCommand {
    /// Adds, replaces and removes disks, with their chunk servers and units.
    #[command(subcommand)]
    Disk(disk::DiskCommand),
    /// Places the console, gateways and bridges on hosts.
    #[command(subcommand)]
    Service(service::ServiceCommand),
}

/// The subcommands of `cairn node` that change a host.
#[derive(Subcommand, Debug)]
pub enum ChangeCommand {
    /// Removes a host that is alive or lost, with its servers, services and units.
    Remove(leaving::RemoveArgs),
    /// Moves this host's servers and services to its new address, or to a renumbered network.
    Address(address::AddressArgs),
    /// Gives a cloned host an id and a key of its own, and disables its copies of servers.
    NewId(identity::NewIdArgs),
}

/// Runs one of them.
pub fn run(context: &Context, command: &HostsCommand) -> Result<()> {
    match command {
        HostsCommand::Disk(command) => disk::run(&context.patient(), command),
        HostsCommand::Service(command) => service::run(context, command),
    }
}

/// Runs one of them.
pub fn change(context: &Context, command: &ChangeCommand) -> Result<()> {
    match command {
        ChangeCommand::Remove(args) => leaving::remove_host(&context.patient(), args),
        ChangeCommand::Address(args) => address::run(context, args),
        ChangeCommand::NewId(args) => identity::run(context, args),
    }
}

pub(super) fn inventory(context: &Context) -> Result<Inventory> {
    context.with_local(async |local| Ok(Inventory::read(local).await?))
}

/// True when a server accepts connections now. The cluster's view lags by some seconds.
pub(super) fn answers(addr: std::net::SocketAddr) -> bool {
    cairn_command::reachability::unreachable(&[(String::new(), addr)]).is_empty()
}

/// Looks until `look` finds something, or the time is over.
pub(super) async fn poll<T>(seconds: u64, look: impl AsyncFnMut() -> Result<Option<T>>) -> Result<Option<T>> {
    cairn_hosts::poll(seconds, look).await
}

/// Prints the progress of an operation.
pub(super) fn say(line: &str) {
    eprintln!("{line}");
}

/// Names in a line.
pub(super) fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|it| it.to_string()).collect::<Vec<_>>().join(", ")
}
