//! Commands for iSCSI targets.

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;

/// Commands for iSCSI targets.
#[derive(Subcommand, Debug)]
pub enum IscsiCommand {}

/// Runs one of them.
pub fn run(_: &Context, command: &IscsiCommand) -> Result<()> {
    match *command {}
}
