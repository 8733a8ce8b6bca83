//! `cs set` and `cs grow`: changes to a chunk server while it runs.

use crate::context::Context;
use crate::report::Report;
use anyhow::Result;
use cairn_hosts::server_changes::{ServerChange, ServerSettings, SettingsUpdate, StoreGrowth};
use cairn_types::{CsId, format_size};
use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::path::PathBuf;

/// The server to change.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct Target {
    /// Id of the server, as `cs list` shows it. One on another host needs the agent of that host.
    #[arg(value_parser = super::cs::server_id)]
    id: Option<u32>,
    /// Directory of a server on this host. It needs no running cluster.
    #[arg(short = 'r', value_name = "DIR")]
    repository: Option<PathBuf>,
}

impl Target {
    fn change<T: DeserializeOwned>(&self, context: &Context, change: ServerChange) -> Result<T> {
        match (self.id, &self.repository) {
            (Some(id), _) => context.with_local(async |local| {
                Ok(cairn_hosts::disk_tasks::change_server(local, CsId(id), change, true).await?)
            }),
            (None, dir) => {
                let dir = dir.as_ref().expect("the parser requires one of them");
                Ok(serde_json::from_value(change.apply(dir, &super::hosts::say)?)?)
            }
        }
    }
}

/// Options of `cs set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    #[command(flatten)]
    target: Target,
    /// Memory that the server keeps to, at least 128M. Default: 1/32 of the host's.
    #[arg(long, value_name = "SIZE", value_parser = crate::size)]
    memory: Option<u64>,
    /// Days within which all replicas are scrubbed, 1 to 365. Default: 30.
    #[arg(long, value_name = "DAYS", value_parser = days)]
    scrub_days: Option<u32>,
    /// Data that compaction may move in a day; 0 switches it off. Default: 5 % of the store, but at least 8G, and at
    /// most 480G on a hard disk and 48G behind a journal.
    #[arg(long, value_name = "SIZE", value_parser = budget)]
    compaction_budget: Option<u64>,
    /// Returns the settings that are not given to their defaults.
    #[arg(long)]
    reset: bool,
}

/// Options of `cs grow`.
#[derive(Args, Debug)]
pub struct GrowArgs {
    #[command(flatten)]
    target: Target,
    /// New size of the store. Default, and the most: 90 % of its present size and the free space together.
    #[arg(long, value_parser = new_size)]
    size: Option<u64>,
}

fn days(text: &str) -> Result<u32, &'static str> {
    text.strip_suffix('d').unwrap_or(text).parse().map_err(|_| "give a whole number of days, such as 14")
}

fn budget(text: &str) -> Result<u64, String> {
    let bytes = crate::size(text).map_err(|error| error.to_string())?;
    if (1..1 << 20).contains(&bytes) {
        return Err("give 0, or at least 1M with its unit, such as 100G".to_owned());
    }
    Ok(bytes)
}

fn new_size(text: &str) -> Result<u64, String> {
    if text.trim_start().starts_with('+') {
        return Err("give the new size of the store, not the difference".to_owned());
    }
    crate::size(text).map_err(|error| error.to_string())
}

pub fn set(context: &Context, args: &SetArgs) -> Result<Report> {
    let update = SettingsUpdate {
        memory_bytes: args.memory,
        scrub_days: args.scrub_days,
        compaction_budget_bytes: args.compaction_budget,
        reset: args.reset,
    };
    let new: ServerSettings = args.target.change(context, ServerChange::Set(update))?;
    let memory = new.memory_bytes;
    let days = new.scrub_days;
    let budget = new.compaction_budget_bytes;
    Ok(Report::new(json!({"memory_bytes": memory, "scrub_days": days, "compaction_budget_bytes": budget}), move |_| {
        let origin = |is_default: bool| if is_default { " (default)" } else { "" };
        println!("memory      {}{}", format_size(memory), origin(new.is_memory_default));
        println!("scrub days  {days}{}", origin(new.is_scrub_default));
        match budget {
            None => println!("compaction  by the kind of drive (default)"),
            Some(0) => println!("compaction  off"),
            Some(bytes) => println!("compaction  {} a day", format_size(bytes)),
        }
    }))
}

pub fn grow(context: &Context, args: &GrowArgs) -> Result<Report> {
    let StoreGrowth { old_size: old, size: new } = args.target.change(context, ServerChange::Grow(args.size))?;
    eprintln!(
        "the store has grown from {} to {}; the server uses the new space within seconds, or from its next start",
        format_size(old),
        format_size(new)
    );
    Ok(Report::json(json!({"old_size": old, "size": new})))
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
