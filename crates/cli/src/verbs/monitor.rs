//! Commands for live figures and their history.

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;

/// Commands for live figures and their history.
#[derive(Subcommand, Debug)]
pub enum MonitorCommand {}

/// Runs one of them.
pub fn run(_: &Context, command: &MonitorCommand) -> Result<()> {
    match *command {}
}
