//! Commands for NVMe/TCP subsystems.

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;

/// Commands for NVMe/TCP subsystems.
#[derive(Subcommand, Debug)]
pub enum NvmeCommand {}

/// Runs one of them.
pub fn run(_: &Context, command: &NvmeCommand) -> Result<()> {
    match *command {}
}
