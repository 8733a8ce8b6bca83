//! `cairn arrival`.

use crate::confirm;
use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::thing::Thing;
use crate::verbs::volume::images::Meter;
use anyhow::Result;
use cairn_admin::Local;
use cairn_admin::arrivals::{self, Arrival, Loss, Resumption};
use cairn_admin::images::Progress;
use cairn_command::facts::{Destroys, Facts};
use cairn_types::{LayerId, format_size};

const ARRIVAL: Thing = Thing::new("arrival", "arrival").by(&["name", "id"]);

/// What is done about a volume that arrives.
#[derive(clap::Subcommand, Debug)]
pub enum ArrivalCommand {
    /// Lists the volumes and snapshots that still need their source.
    #[command(add = Facts::READS)]
    List,
    /// Shows one arrival.
    #[command(add = Facts::READS)]
    Show {
        /// Its volume or snapshot, or its id.
        #[arg(value_name = "NAME|ID")]
        name: String,
    },
    /// Waits until a volume needs no source any more.
    #[command(add = Facts::READS)]
    Wait {
        /// The volume.
        volume: String,
        /// Prints the progress every second, also when standard error is not a terminal.
        #[arg(long)]
        progress: bool,
    },
    /// Goes on with an arrival that was given up, or changes its source or its limit.
    #[command(add = Facts::changes("POST /arrivals/{id}/resume", Destroys::Nothing))]
    Resume {
        /// Its volume or snapshot, or its id.
        #[arg(value_name = "NAME|ID")]
        name: String,
        /// A read-only NBD export with the same content, in place of the source.
        #[arg(long, value_name = "URI")]
        source: Option<String>,
        /// Most bytes per second of the copy, such as 100M; 0 for no limit.
        #[arg(long, value_name = "SIZE", value_parser = crate::units::rate)]
        copy_limit: Option<u64>,
    },
    /// Stops waiting for a source. Reads of what has not arrived then fail.
    #[command(add = Facts::changes("POST /arrivals/{id}/give-up", Destroys::Named))]
    GiveUp {
        /// Its volume or snapshot, or its id.
        #[arg(value_name = "NAME|ID")]
        name: String,
        /// Gives up only the blocks that the source cannot read. They become zeros, and the copy goes on.
        #[arg(long, conflicts_with = "rest")]
        damaged: bool,
        /// Ends the arrival for good. The rest reads as zeros, or after a move as of the last pass.
        #[arg(long)]
        rest: bool,
        /// Do not ask.
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

pub fn run(context: &Context, command: &ArrivalCommand) -> Result<Report> {
    let list = || context.with_local(async |local| Ok(arrivals::list(&local.cluster).await?));
    match command {
        ArrivalCommand::List => {
            Ok(Report::table(list()?, ["ID", "NAME", "STATE", "ARRIVED", "LEFT", "SOURCE", "PROBLEM"], row))
        }
        ArrivalCommand::Show { name } => ARRIVAL.show(list()?, name),
        ArrivalCommand::Wait { volume, progress } => context.with_local(async |local| {
            let id = local.cluster.volume(volume).await?.volume;
            for info in local.cluster.arrivals().await?.iter().filter(|info| info.readers.contains(&id)) {
                wait(local, info.layer, *progress).await?;
            }
            eprintln!("volume {} needs no source any more", escape(volume));
            Ok(Report::done())
        }),
        ArrivalCommand::Resume { name, source, copy_limit } => context.with_local(async |local| {
            let info = arrivals::find(&local.cluster, name).await?;
            let change = Resumption { source: source.clone(), bandwidth_limit: *copy_limit };
            arrivals::resume(&local.cluster, &info, &change).await?;
            arrivals::wait_until_served(&local.cluster, info.layer).await?;
            eprintln!("{} arrives again", escape(&info.name));
            Ok(Report::done())
        }),
        ArrivalCommand::GiveUp { name, damaged, rest, yes } => {
            let info = context.with_local(async |local| Ok(arrivals::find(&local.cluster, name).await?))?;
            let name = escape(&info.name);
            let missing = format!("what has not arrived of {name}, from byte {} on,", info.cursor);
            let (loss, effect) = match (damaged, rest) {
                (true, _) => (Loss::Damaged, format!("the blocks of {name} that its source cannot read become zeros")),
                (_, true) => (Loss::Rest, format!("{missing} is lost for good")),
                _ => (Loss::Source, format!("{missing} cannot be read until the arrival is resumed")),
            };
            confirm::require(*yes, &effect)?;
            context.with_local(async |local| Ok(arrivals::give_up(local, &info, loss).await?))?;
            eprintln!("{effect}");
            Ok(Report::done())
        }
    }
}

/// Shows the progress of an arrival until it ends.
pub(super) async fn wait(local: &Local, layer: LayerId, has_lines: bool) -> Result<()> {
    let meter = Meter::new(has_lines);
    let mut last_error = None;
    let show = |arrival: &Arrival| {
        if let Some(error) = arrival.error.as_ref().filter(|_| arrival.error != last_error) {
            eprintln!("warning: the arrival of {} waits: {}", escape(&arrival.name), escape(error));
        }
        last_error.clone_from(&arrival.error);
        let step = if arrival.total_bytes.is_some() { "arriving" } else { "counting" };
        meter.show(Progress { step, done: arrival.done_bytes, total: arrival.total_bytes });
    };
    let store = cairn_service::Handle::attach(&local.client, &local.cluster).store();
    Ok(arrivals::wait(&local.cluster, &store, layer, show).await?)
}

fn time_left(arrival: &Arrival) -> Option<String> {
    arrival.seconds_left.map(crate::units::format_seconds)
}

/// One line for `volume show`.
pub(super) fn describe(arrival: &Arrival) -> String {
    let source = arrival.source.as_deref().unwrap_or("an unknown source");
    let outlook = match (&arrival.error, time_left(arrival)) {
        _ if arrival.state == arrivals::State::GivenUp => ", given up".to_owned(),
        (Some(error), _) => format!(", waits: {error}"),
        (None, left) => left.map(|left| format!(", {left} left")).unwrap_or_default(),
    };
    format!("{} from {source}: {}%{outlook}", arrival.name, arrival.percent)
}

fn row(arrival: &Arrival) -> [String; 7] {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    [
        arrival.id.to_string(),
        arrival.name.clone(),
        arrival.state.name().to_owned(),
        format!("{} ({}%)", format_size(arrival.done_bytes), arrival.percent),
        or_dash(time_left(arrival)),
        or_dash(arrival.source.clone()),
        or_dash(arrival.error.clone()),
    ]
}
