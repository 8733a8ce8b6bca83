//! `cairn get-event`: shows and follows the event log.

use super::cluster::utc;
use crate::context::{Context, unexpected};
use crate::quote::escape;
use anyhow::Result;
use cairn_client::LocalClient;
use cairn_wire::mds::{ClusterEvent, MdsReply, MdsRequest, Severity};
use clap::Args;
use serde_json::json;
use std::collections::VecDeque;

/// Options of `get-event`.
#[derive(Args, Debug)]
pub struct GetEventArgs {
    /// Shows only events after this event number.
    #[arg(long, default_value_t = 0)]
    after: u64,
    /// Shows at most this many of the newest events.
    #[arg(short = 'n', long, default_value_t = 100)]
    count: u32,
    /// Shows only events with this code. MDS-3005, for example, is the history of space usage.
    #[arg(long)]
    code: Option<String>,
}

/// Runs `get-event`.
pub fn get_event(context: &Context, args: &GetEventArgs) -> Result<()> {
    let events = context.block_on(async |client| newest_events(&client, args).await)?;
    if !context.json() {
        println!("{:<19} {:<3} {:<7} {:<8} MESSAGE", "TIME", "SYS", "SEV", "CODE");
    }
    for event in events {
        let sys = event.code.split('-').next().unwrap_or_default();
        let severity = match event.severity {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        if context.json() {
            let line = json!({"number": event.number, "wall_ns": event.wall_ns, "sys": sys, "severity": severity, "code": event.code, "text": event.text});
            println!("{line}");
        } else {
            println!("{} {sys:<3} {severity:<7} {:<8} {}", utc(event.wall_ns), event.code, escape(&event.text));
        }
    }
    Ok(())
}

/// The newest of the events asked for.
async fn newest_events(client: &LocalClient, args: &GetEventArgs) -> Result<VecDeque<ClusterEvent>> {
    let is_wanted =
        |event: &ClusterEvent| args.code.as_deref().is_none_or(|code| event.code.eq_ignore_ascii_case(code));
    let (mut after, mut newest) = (args.after, VecDeque::new());
    loop {
        let page = match client.call(MdsRequest::Events { after, limit: 1000 }).await? {
            MdsReply::Events(page) => page,
            other => return Err(unexpected(&other)),
        };
        let Some(last) = page.last() else { return Ok(newest) };
        after = last.number;
        newest.extend(page.into_iter().filter(is_wanted));
        newest.drain(..newest.len().saturating_sub(args.count as usize));
    }
}
