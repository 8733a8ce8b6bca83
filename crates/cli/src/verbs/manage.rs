//! Commands for the management service, its users and its tokens.

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;

/// Commands for the management service, its users and its tokens.
#[derive(Subcommand, Debug)]
pub enum ManageCommand {}

/// Runs one of them.
pub fn run(_: &Context, command: &ManageCommand) -> Result<()> {
    match *command {}
}
