//! `cairn sim`: replays a seed, runs fresh ones, proves that planted bugs are found.

use crate::exit::usage;
use crate::report::Report;
use anyhow::Result;
use cairn_sim::many::run_many;
use cairn_sim::run::{Options, Outcome};
use clap::Args;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Seeds of `--fsx` in which clients work for an hour of virtual time.
const FSX_HOUR: u64 = 12;

/// Broken seeds after which no more are begun.
const BROKEN_MAX: usize = 3;

/// Options of `sim`.
#[derive(Args, Debug)]
pub struct SimArgs {
    /// Replays one seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Prints every event of the replay.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Also prints every delivered frame, except those of Raft.
    #[arg(long)]
    frames: bool,
    /// Runs this many new seeds.
    #[arg(long)]
    seeds: Option<u64>,
    /// Runs new seeds for this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// First seed. Default: random.
    #[arg(long)]
    first: Option<u64>,
    /// Injects no faults.
    #[arg(long)]
    faultless: bool,
    /// Runs an fsx-style file workload through the mount logic, for five simulated minutes per seed. Even seeds inject
    /// faults. Without other options it simulates one hour.
    #[arg(long)]
    fsx: bool,
    /// Enables a planted bug and reports the seed that finds it; `all` tries each in turn. Needs a build with
    /// `--features planted`.
    #[arg(long)]
    planted: Option<String>,
    /// Runs the seeds of the regression list; with --fsx, those of the file workload.
    #[arg(long)]
    regressions: bool,
    /// Simulates a mirrored volume and its witness instead of one cluster. Give --seed or --seeds.
    #[arg(long, conflicts_with_all = ["trace", "frames", "minutes", "faultless", "fsx", "planted", "regressions"])]
    pair: bool,
    /// Draws new seeds that run whole processes: guests, gateways, mounts, bridges and the witness.
    #[arg(long, conflicts_with_all = ["seed", "first", "fsx", "planted", "regressions", "pair"])]
    processes: bool,
    /// Draws new seeds in which several mounts work on small files in shared directories.
    #[arg(long, conflicts_with_all = ["seed", "first", "fsx", "planted", "regressions", "pair", "processes"])]
    small_files: bool,
    /// Draws new seeds with busy links and slow servers.
    #[arg(long, conflicts_with_all = ["seed", "first", "fsx", "planted", "regressions", "pair", "processes"])]
    #[arg(conflicts_with_all = ["small_files", "faultless"])]
    overload: bool,
    /// Draws new seeds that damage data, logs, indexes and journals of several replicas.
    #[arg(long, conflicts_with_all = ["seed", "first", "fsx", "planted", "regressions", "pair", "processes"])]
    #[arg(conflicts_with_all = ["small_files", "faultless", "overload"])]
    damage: bool,
}

pub fn run(args: &SimArgs) -> Result<Report> {
    if args.pair {
        return run_pairs(args);
    }
    if let Some(name) = &args.planted {
        let proven = cairn_sim::planted::prove(name, None).map_err(anyhow::Error::msg)?;
        let found = proven.seeds.iter().map(|(name, _, seed)| json!({"name": name, "seed": seed}));
        let fields = json!({"found": Vec::from_iter(found), "missed": proven.missed});
        // The simulator has told of each bug as it went.
        return Ok(Report::verdict(proven.missed == 0, fields, String::new()));
    }
    let options = Options { faultless: args.faultless, fsx: args.fsx, ..Options::default() };
    if let Some(seed) = args.seed {
        let outcome =
            cairn_sim::run::run(seed, &Options { verbose: args.trace || args.frames, frames: args.frames, ..options });
        return Ok(Report::verdict(!outcome.is_broken(), describe(&outcome), outcome.to_string()));
    }
    if args.regressions {
        return Ok(run_all(cairn_sim::regressions(args.fsx), None, &options));
    }
    let fresh = match args {
        SimArgs { processes: true, .. } => cairn_sim::sites::first_fresh_seed,
        SimArgs { small_files: true, .. } => cairn_sim::sites::first_fresh_small_files_seed,
        SimArgs { overload: true, .. } => cairn_sim::overload::first_fresh_seed,
        SimArgs { damage: true, .. } => cairn_sim::damage::first_fresh_seed,
        _ => cairn_sim::first_fresh_seed,
    };
    let first = args.first.unwrap_or_else(|| fresh(u64::from_le_bytes(cairn_env_real::random_bytes())));
    eprintln!("first seed {first}");
    match (args.seeds, args.minutes) {
        (Some(count), None) => Ok(run_all(first..first + count, None, &options)),
        (None, Some(minutes)) => Ok(run_all(first.., Some(Duration::from_secs(60 * minutes)), &options)),
        (None, None) if args.fsx => Ok(run_all(first..first + FSX_HOUR, None, &options)),
        _ => Err(usage("give one of --seed N, --seeds K, --minutes M, --fsx, --planted NAME or --regressions")),
    }
}

fn run_pairs(args: &SimArgs) -> Result<Report> {
    let count = args.seed.map(|_| 1).or(args.seeds).ok_or_else(|| usage("give --seed N or --seeds K"))?;
    let first = args.seed.or(args.first).unwrap_or_else(|| u32::from_le_bytes(cairn_env_real::random_bytes()).into());
    let seeds = (0..count).map(|index| first.wrapping_add(index));
    let broken = seeds.filter_map(|seed| Some((seed, cairn_sim::pair::run(seed).broken?))).take(BROKEN_MAX);
    let (lines, broken): (Vec<String>, Vec<Value>) =
        broken.map(|(seed, what)| (format!("seed {seed}: {what}\n"), json!({"seed": seed, "detail": what}))).unzip();
    let text = format!("{}{count} seeds from {first}, {} broken", lines.concat(), broken.len());
    Ok(Report::verdict(broken.is_empty(), json!({"seeds": count, "first": first, "broken": broken}), text))
}

fn describe(outcome: &Outcome) -> Value {
    let broken = outcome.broken.as_ref();
    json!({
        "seed": outcome.seed, "virtual_ns": outcome.virtual_ns, "events": outcome.steps,
        "trace": format!("{:016x}", outcome.trace),
        "invariant": broken.map(|it| format!("{:?}", it.invariant)), "detail": broken.map(|it| &it.detail),
    })
}

#[expect(clippy::disallowed_methods, reason = "the speed of the simulator is wall-clock time")]
fn run_all(seeds: impl IntoIterator<Item = u64, IntoIter: Send>, limit: Option<Duration>, options: &Options) -> Report {
    let begun = Instant::now();
    let in_time = || limit.is_none_or(|limit| begun.elapsed() < limit);
    let summary = run_many(seeds, options, |so_far| so_far.broken.len() < BROKEN_MAX && in_time());
    let real = begun.elapsed().as_secs_f64();
    let simulated = summary.virtual_ns as f64 / 1e9;
    let mut lines = Vec::from_iter(summary.broken.iter().map(Outcome::to_string));
    lines.push(format!(
        "{} seeds, {} broken, {} with shared names not judged, {simulated:.0} cluster-seconds in {real:.1} s ({:.0} x), \
         traces {:016x}",
        summary.seeds,
        summary.broken.len(),
        summary.names_not_judged.len(),
        simulated / real,
        summary.traces,
    ));
    let fields = json!({
        "seeds": summary.seeds, "virtual_ns": summary.virtual_ns, "traces": format!("{:016x}", summary.traces),
        "broken": Vec::from_iter(summary.broken.iter().map(describe)),
    });
    Report::verdict(summary.broken.is_empty(), fields, lines.join("\n"))
}
