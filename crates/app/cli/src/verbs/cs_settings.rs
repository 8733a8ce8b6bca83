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
    #[arg(long, value_name = "DAYS", value_parser = days)]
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
    #[arg(long, value_parser = new_size)]
    size: Option<u64>,
}

fn days(text: &str) -> Result<u32, &'static str> {
    text.strip_suffix('d').unwrap_or(text).parse().map_err(|_| "give a whole number of days, such as 14")
}

fn new_size(text: &str) -> Result<u64, String> {
    if text.trim_start().starts_with('+') {
        return Err("give the new size of the store, not the difference".to_owned());
    }
    crate::size(text)
}

/// Runs `cs set`.
pub fn set(context: &Context, args: &SetArgs) -> Result<()> {
    let dir = &args.repository;
    cairn_cs::read_identity(dir)?;
    let old = if args.reset { Settings::default() } else { Settings::read(dir)? };
    let new =
        Settings { memory_bytes: args.memory.or(old.memory_bytes), scrub_days: args.scrub_days.or(old.scrub_days) };
    if args.memory.is_some_and(|memory| (1..memory).contains(&host_memory())) {
        return Err(usage(format!("--memory exceeds the {} of this host", format_size(host_memory()))));
    }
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
pub fn grow(context: &Context, args: &GrowArgs) -> Result<()> {
    let (old, new) = cairn_cs::growth::enlarge_file(&args.repository, args.size)?;
    eprintln!(
        "the store has grown from {} to {}; the server uses the new space within seconds, or from its next start",
        format_size(old),
        format_size(new)
    );
    super::print_if_json(context, json!({"old_size": old, "size": new}));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_may_have_their_unit_and_a_size_is_no_difference() {
        assert_eq!([days("14"), days("14d")], [Ok(14), Ok(14)]);
        assert!(days("1.5").unwrap_err().contains("whole number"));
        assert_eq!(new_size("1G"), Ok(1 << 30));
        assert!(new_size("+1G").unwrap_err().contains("not the difference"));
    }
}
