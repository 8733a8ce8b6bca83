//! `cairn volume move`.

use super::{print_notes, with_site};
use crate::context::Context;
use crate::report::Report;
use crate::units::format_time;
use anyhow::{Result, anyhow};
use cairn_bridge::moves::{self, Move, MoveState, NewMove};
use cairn_command::facts::Mark;
use cairn_types::{Timestamp, VolumeId, format_size};
use clap::Args;

/// Options of `volume move`.
#[derive(Args, Debug)]
pub struct MoveArgs {
    /// Name or id of the volume.
    #[arg(add = Mark::Volume)]
    pub name: String,
    /// The peer that gets it.
    #[arg(long, value_name = "CLUSTER", required_unless_present = "cancel")]
    to: Option<String>,
    /// Returns when the move has ended.
    #[arg(long)]
    wait: bool,
    /// Most bytes per second, such as 100M.
    #[arg(long, value_name = "SIZE", value_parser = crate::units::rate)]
    bandwidth_limit: Option<u64>,
    /// Cancels the move of this volume instead.
    #[arg(long, conflicts_with_all = ["to", "wait", "bandwidth_limit"])]
    cancel: bool,
}

const HEADER: [&str; 5] = ["VOLUME", "TO", "STATE", "SENT", "STARTED"];

fn row(it: &Move) -> [String; 5] {
    let state = format!("{:?}", it.state).to_lowercase();
    [
        it.volume.clone(),
        it.to.clone(),
        state,
        format_size(it.sent_bytes).to_string(),
        format_time(Timestamp::from_nanos(it.started_ns)),
    ]
}

fn note(it: &Move) -> Option<String> {
    it.error.as_ref().map(|error| format!("volume {}: {error}", it.volume))
}

pub(crate) fn run(context: &Context, args: &MoveArgs) -> Result<Report> {
    let outcome = with_site(context, async |site| {
        let Some(to) = args.to.clone() else { return moves::cancel(site, &args.name).await };
        let new = NewMove { volume: args.name.clone(), to, bandwidth_limit: args.bandwidth_limit.unwrap_or(0) };
        let started = moves::start(site, new).await?;
        if args.bandwidth_limit.is_some_and(|limit| limit != started.bandwidth_limit) {
            eprintln!("warning: the move runs already and keeps its bandwidth limit; cancel it and start it again");
        }
        if !args.wait {
            return Ok(started);
        }
        moves::wait(site, VolumeId(started.volume_id), |now| print_notes(note(now))).await
    })?;
    let note = note(&outcome);
    let is_cancelled = args.wait && outcome.state == MoveState::Cancelled;
    let check = if is_cancelled { Err(anyhow!("the move was cancelled")) } else { Ok(()) };
    Ok(Report::row(outcome, HEADER, row).remarks("note", note).checked(check))
}

pub(crate) fn list(context: &Context) -> Result<Report> {
    let all = with_site(context, async |site| moves::list(site.store()).await)?;
    let notes = Vec::from_iter(all.iter().filter_map(note));
    Ok(Report::table(all, HEADER, row).remarks("note", notes))
}
