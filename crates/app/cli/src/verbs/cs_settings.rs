//! `cs set` and `cs grow`: changes to a chunk server on this host while it runs.

use crate::context::Context;
use crate::exit::usage;
use anyhow::Result;
use cairn_cs::settings::{Settings, SettingsError, host_memory};
use cairn_types::format_size;
use clap::Args;
use serde_json::json;
use std::path::PathBuf;

/// Options of `cs set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// Directory of the server.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// Memory that the server keeps to, at least 128M. Default: 1/32 of the host's.
    #[arg(long, value_name = "SIZE", value_parser = crate::size)]
    memory: Option<u64>,
    /// Days within which all replicas are scrubbed, 1 to 365. Default: 30.
    #[arg(long, value_name = "DAYS")]
    scrub_days: Option<u32>,
    /// Returns the settings that are not given to their defaults.
    #[arg(long)]
    reset: bool,
}

/// Options of `cs grow`.
#[derive(Args, Debug)]
pub struct GrowArgs {
    /// Directory of the server.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// New size of the store. Default, and the most: 90 % of its present size and the free space together.
    #[arg(long, value_parser = crate::size)]
    size: Option<u64>,
}

/// Runs `cs set`.
pub fn set(context: &Context, args: &SetArgs) -> Result<()> {
    let dir = &args.repository;
    cairn_cs::read_identity(dir)?;
    let old = if args.reset { Settings::default() } else { Settings::read(dir)? };
    let new =
        Settings { memory_bytes: args.memory.or(old.memory_bytes), scrub_days: args.scrub_days.or(old.scrub_days) };
    if new != old || args.reset {
        new.write(dir).map_err(|error| match error {
            SettingsError::File(error) => error.into(),
            invalid => usage(invalid.to_string()),
        })?;
    }
    let (memory, days) = (new.memory(host_memory()), new.scrub_period().as_secs() / 86_400);
    if context.json() {
        println!("{:#}", json!({"memory_bytes": memory, "scrub_days": days}));
        return Ok(());
    }
    let origin = |is_set: bool| if is_set { "" } else { " (default)" };
    println!("memory      {}{}", format_size(memory), origin(new.memory_bytes.is_some()));
    println!("scrub days  {days}{}", origin(new.scrub_days.is_some()));
    Ok(())
}

/// Runs `cs grow`.
pub fn grow(args: &GrowArgs) -> Result<()> {
    let (old, new) = cairn_cs::growth::enlarge_file(&args.repository, args.size)?;
    eprintln!(
        "the store has grown from {} to {}; the server uses the new space within seconds, or from its next start",
        format_size(old),
        format_size(new)
    );
    Ok(())
}
