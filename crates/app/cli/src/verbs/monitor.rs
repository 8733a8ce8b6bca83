//! Commands for live figures and their history.

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::units::{self, format_seconds, format_time};
use anyhow::{Context as _, Result, bail};
use cairn_admin::destruction::Consent;
use cairn_command::facts::{Api, Destroys, Facts, Mark};
use cairn_service::Handle;
use cairn_telemetry::Scope;
use cairn_telemetry::history::{History, POINTS_MAX, Query, Settings};
use cairn_top::format;
use cairn_top::tables::Table;
use cairn_types::{Timestamp, format_size};
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use std::io::IsTerminal;

const CHANGES_RETENTION: Mark = Mark::Changes(Api::Route("PATCH /metrics/retention"), Destroys::More);

/// The subcommands of `metrics`.
#[derive(Subcommand, Debug)]
pub enum MetricsCommand {
    /// Shows the history that `cairn mgmt` has stored.
    #[command(add = Facts::READS)]
    History(HistoryArgs),
    /// Shows how much history is kept, or changes it.
    #[command(add = Facts::READS)]
    Retention(RetentionArgs),
    /// Lists the metrics of /metrics as a Markdown table.
    #[command(add = Facts::READS)]
    Catalogue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Cluster,
    Host,
    Disk,
    Volume,
    Client,
    Mds,
}

/// Options of `metrics history`.
#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// The kind of thing.
    #[arg(value_enum, default_value = "cluster")]
    scope: Kind,
    /// The name of a host or volume, or the id of a chunk server, client or metadata server.
    id: Option<String>,
    /// How far to look back, such as 10m or 30d.
    #[arg(long, default_value = "10m", value_parser = units::seconds)]
    last: u64,
    /// The approximate number of rows.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=POINTS_MAX))]
    points: u64,
}

/// Options of `metrics retention`.
#[derive(Args, Debug)]
pub struct RetentionArgs {
    /// Space for the history, before replication; it overrides the retention times. 0 stops the recording.
    #[arg(long, value_parser = units::quota, add = CHANGES_RETENTION)]
    space: Option<u64>,
    /// How long samples of a second are kept. Default: 7d.
    #[arg(long, value_name = "DURATION", value_parser = units::retention, add = CHANGES_RETENTION)]
    per_second: Option<u64>,
    /// How long samples of a minute are kept. Default: 731d.
    #[arg(long, value_name = "DURATION", value_parser = units::retention, add = CHANGES_RETENTION)]
    per_minute: Option<u64>,
    /// Returns to the defaults for whatever is not given. The default space is 2 % of the allocatable capacity.
    #[arg(long, add = CHANGES_RETENTION)]
    reset: bool,
    /// Confirms the deletion of the samples beyond a lower limit.
    #[arg(short, long)]
    yes: bool,
}

/// Runs a `metrics` command.
pub fn run(context: &Context, command: &MetricsCommand) -> Result<Report> {
    match command {
        MetricsCommand::History(args) => history(context, args),
        MetricsCommand::Retention(args) => retention(context, args),
        MetricsCommand::Catalogue => {
            let all = cairn_mgmt::metric_catalogue();
            Ok(Report::text(json!(all.describe()), all.catalogue().trim_end()))
        }
    }
}

pub fn top(context: &Context) -> Result<()> {
    if context.json() || !std::io::stdout().is_terminal() || !std::io::stdin().is_terminal() {
        return Err(usage("`top` needs a terminal; `cairn stat` prints the same figures once, also as JSON"));
    }
    context.with_cluster(async |client, cluster| {
        cairn_top::run(&Handle::attach(client, cluster)).await.context("use the terminal")
    })
}

async fn subject(cluster: &cairn_export::Cluster, args: &HistoryArgs) -> Result<(Scope, String)> {
    let number = |id: &str, prefix, of| super::id::<u64>(id, prefix, of).map(|id| id.to_string()).map_err(usage);
    Ok(match (args.scope, args.id.as_deref()) {
        (Kind::Cluster, None) => (Scope::Cluster, String::new()),
        (Kind::Cluster, Some(_)) => return Err(usage("the cluster takes no name or id")),
        (_, None) => return Err(usage("name one, as in `cairn metrics history disk 1025`")),
        (Kind::Host, Some(name)) => (Scope::Host, name.to_owned()),
        (Kind::Volume, Some(name)) => (Scope::Volume, cluster.volume(name).await?.volume.0.to_string()),
        (Kind::Disk, Some(id)) => (Scope::Disk, number(id, "CS#", "chunk server")?),
        (Kind::Client, Some(id)) => (Scope::Client, number(id, "CL#", "client")?),
        (Kind::Mds, Some(id)) => (Scope::Mds, number(id, "MDS#", "metadata server")?),
    })
}

fn history(context: &Context, args: &HistoryArgs) -> Result<Report> {
    let graph = context.with_cluster(async |client, cluster| {
        let (scope, id) = subject(cluster, args).await?;
        let to = cairn_env_real::clock::wall().as_secs();
        let query = Query { scope, id, from: to.saturating_sub(args.last), to, points: args.points };
        Ok(History::new(Handle::attach(client, cluster)).query(&query).await?)
    })?;
    let series = &graph.series;
    // A program gets the empty series.
    if !context.json() && series.read_iops.iter().chain(&series.used_bytes).all(Option::is_none) {
        bail!("no history was stored for this in the last {}; `cairn mgmt` records it", format_seconds(args.last));
    }
    type Format = fn(f64) -> String;
    let columns: [(&str, _, Format); 8] = [
        ("READ", &series.read_bytes_per_s, format::bytes),
        ("WRITE", &series.write_bytes_per_s, format::bytes),
        ("RD_OPS", &series.read_iops, format::count),
        ("WR_OPS", &series.write_iops, format::count),
        ("RD_LAT", &series.read_latency_us, format::millis),
        ("WR_LAT", &series.write_latency_us, format::millis),
        ("QDEPTH", &series.queue_depth, format::count),
        ("USED", &series.used_bytes, format::bytes),
    ];
    let row = |(at, time): (usize, &u64)| {
        let cells = columns.iter().map(|(_, values, show)| values[at].map_or("-".to_owned(), |it| show(it.into())));
        [format_time(Timestamp::from_secs(*time))].into_iter().chain(cells).collect()
    };
    let titles = ["TIME"].into_iter().chain(columns.map(|(title, ..)| title)).collect();
    let table = Table { titles, rows: graph.times.iter().enumerate().map(row).collect(), troubled: Vec::new() };
    Ok(Report::new(graph, |_| crate::table::print_screen_table(table)))
}

async fn change_settings(handle: &Handle, args: &RetentionArgs, consent: Consent) -> Result<Settings> {
    let store = handle.store();
    if !args.reset && args.space.or(args.per_second).or(args.per_minute).is_none() {
        return Ok(Settings::load(&store).await?);
    }
    let given =
        Settings { space_bytes: args.space, per_second_seconds: args.per_second, per_minute_seconds: args.per_minute };
    Ok(Settings::change(&store, &given, args.reset, consent).await?)
}

fn retention(context: &Context, args: &RetentionArgs) -> Result<Report> {
    let (settings, pool, tiers) = crate::confirm::with_consent(args.yes, |consent| {
        context.with_cluster(async |client, cluster| {
            let handle = Handle::attach(client, cluster);
            let settings = change_settings(&handle, args, consent).await?;
            Ok((settings, cairn_telemetry::allocatable(cluster).await?, History::new(handle).usage().await?))
        })
    })?;
    let space = settings.space(pool.capacity);
    let (seconds, minutes) = settings.retention();
    let value =
        json!({"space_bytes": space, "per_second_seconds": seconds, "per_minute_seconds": minutes, "stored": tiers});
    Ok(Report::new(value, move |_| {
        let note = if space == 0 { "; nothing is recorded" } else { ", before replication" };
        println!("Space: at most {}{note}", format_size(space));
        println!("Retention: {} per second, {} per minute", format_seconds(seconds), format_seconds(minutes));
        for tier in tiers {
            let since = tier
                .oldest
                .map(|time| format!(" since {}", format_time(Timestamp::from_secs(time))))
                .unwrap_or_default();
            println!("Stored in steps of {}: {}{since}", format_seconds(tier.step), format_size(tier.bytes));
        }
    }))
}
