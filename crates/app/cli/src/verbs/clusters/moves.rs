//! `cairn volume move`.

use super::{print_notes, show, with_site};
use crate::context::Context;
use crate::units::format_time;
use anyhow::{Result, bail};
use cairn_bridge::moves::{self, Move, MoveState, NewMove};
use cairn_types::{VolumeId, format_size};
use clap::Args;

/// Options of `volume move`.
#[derive(Args, Debug)]
pub struct MoveArgs {
    /// Name or id of the volume.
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
    [it.volume.clone(), it.to.clone(), state, format_size(it.sent_bytes).to_string(), format_time(it.started_ns)]
}

fn note(it: &Move) -> Option<String> {
    it.error.as_ref().map(|error| format!("volume {}: {error}", it.volume))
}

pub(crate) fn run(context: &Context, args: &MoveArgs) -> Result<()> {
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
    show(context, (&outcome, std::slice::from_ref(&outcome)), HEADER, row)?;
    print_notes(note(&outcome));
    if args.wait && outcome.state == MoveState::Cancelled {
        bail!("the move was cancelled");
    }
    Ok(())
}

pub(crate) fn list(context: &Context) -> Result<()> {
    let all = with_site(context, async |site| moves::list(site.store()).await)?;
    show(context, (&all, &all), HEADER, row)?;
    print_notes(all.iter().filter_map(note));
    Ok(())
}
