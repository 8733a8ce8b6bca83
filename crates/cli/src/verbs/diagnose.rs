//! Commands for alerts and explanations.

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;

/// Commands for alerts and explanations.
#[derive(Subcommand, Debug)]
pub enum DiagnoseCommand {}

/// Runs one of them.
pub fn run(_: &Context, command: &DiagnoseCommand) -> Result<()> {
    match *command {}
}
