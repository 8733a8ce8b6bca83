//! The suite `overhead`: what a cluster with all its services costs when idle, and what metrics cost the data path.
//!
//! Metrics are switched per process, so two clusters run side by side, each with a worker process that drives one
//! round of I/O for every line on its standard input.

use super::cpu::Meter;
use super::load::{self, Direction, Shape};
use super::report::{Goal, Line};
use super::{BenchArgs, raw_dir, report_of, suite};
use anyhow::{Context as _, Result, bail};
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_wire::mds::layers::ChainOf;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

const WORKER: &str = "CAIRN_BENCH_WORKER";
const WORDS: [&str; 3] = ["bench", "--suite", "overhead"];
const OPTIONS: [&str; 2] = ["--cs-size", "1G"];
const RESULT: &str = "iops ";
const SPAN: u64 = 256 << 20;
const IDLE_TIME: Duration = Duration::from_secs(20);
/// Many short rounds in turns, so that drift hits both clusters alike.
const ROUNDS: usize = 61;
const ROUND_TIME: Duration = Duration::from_millis(150);

/// Runs the suite, always in quickstart clusters of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    if std::env::var_os(WORKER).is_some() {
        return work(context).map(Report::from);
    }
    if !suite::is_in_own_quickstart() {
        return suite::run_in_quickstart(context, args, &OPTIONS, &WORDS);
    }
    let dir = raw_dir(args);
    let exe = std::env::current_exe()?;
    suite::wait_until_settled();
    let mut lines = vec![idle_line(&dir)?];
    super::awake::hold();
    let mut second = Command::new(&exe);
    second.arg("quickstart").args(OPTIONS).arg("--dir").arg(dir.join("off")).arg("--").arg(&exe);
    let mut without = Worker::start(second.env("CAIRN_METRICS", "off"))?;
    let mut with = Worker::start(Command::new(&exe).env_remove("CAIRN_METRICS"))?;
    for direction in ["writes", "reads"] {
        let round = |_| Ok(100.0 * with.round(direction)? / without.round(direction)?);
        let mut shares = (0..ROUNDS).map(round).collect::<Result<Vec<f64>>>()?;
        shares.sort_by(f64::total_cmp);
        let low = shares[ROUNDS / 4];
        let high = shares[ROUNDS * 3 / 4];
        let note = format!("of the rate without; half of {ROUNDS} rounds between {low:.1} and {high:.1} %");
        let name = format!("with metrics: 4K random {direction}");
        lines.push(Line::new(&name, shares[ROUNDS / 2], "%", Goal::AtLeast, 98.0, note));
    }
    report_of(&lines)
}

fn idle_line(dir: &Path) -> Result<Line> {
    let pids = std::fs::read_to_string(dir.join("pids")).context("read the processes of the quickstart cluster")?;
    let mut roles: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for (name, pid) in pids.lines().filter_map(|line| line.rsplit_once(' ')) {
        let role = super::SERVER_ROLES.into_iter().find(|role| name.starts_with(role)).unwrap_or(name);
        roles.entry(role).or_default().push(pid.parse()?);
    }
    let meters: Vec<_> = roles.into_iter().map(|(role, pids)| (role, Meter::start(pids))).collect();
    std::thread::sleep(IDLE_TIME);
    let shares: Vec<_> =
        meters.iter().map(|(role, meter)| (role, meter.used_us() / IDLE_TIME.as_secs_f64() / 1e4)).collect();
    let note = shares.iter().map(|(role, share)| format!("{role} {share:.2}")).collect::<Vec<_>>().join(", ");
    let total = shares.iter().map(|(_, share)| share).sum();
    Ok(Line::new("idle quickstart, share of one core", total, "%", Goal::AtMost, 3.0, note))
}

/// A worker process, which ends when its standard input is closed.
struct Worker {
    process: Child,
    results: std::io::Lines<BufReader<ChildStdout>>,
}

impl Worker {
    /// Returns once the worker has filled its volume.
    fn start(command: &mut Command) -> Result<Self> {
        let mut process = command.args(WORDS).env(WORKER, "1").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let results = BufReader::new(process.stdout.take().context("read from a worker")?).lines();
        let mut worker = Self { process, results };
        worker.round("writes")?;
        Ok(worker)
    }

    fn round(&mut self, direction: &str) -> Result<f64> {
        writeln!(self.process.stdin.as_mut().context("write to a worker")?, "{direction}")?;
        for line in &mut self.results {
            if let Some(iops) = line?.strip_prefix(RESULT) {
                return Ok(iops.parse()?);
            }
        }
        bail!("a worker ended early")
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.process.wait();
    }
}

fn work(context: &Context) -> Result<()> {
    context.with_cluster(async |client, cluster| {
        suite::create_volume(client, "overhead", SPAN).await?;
        let volume = cluster.open(ChainOf::Volume(cluster.volume("overhead").await?.volume), false).await?;
        load::fill(&volume, SPAN).await?;
        tokio::task::spawn_blocking(suite::wait_until_settled).await?;
        while let Some(line) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? {
            let direction = if line? == "reads" { Direction::Read } else { Direction::Write };
            let shape = Shape { duration: ROUND_TIME, ..Shape::random(direction, 32) };
            println!("{RESULT}{}", load::drive(&volume, &shape, SPAN).await?.iops);
        }
        Ok(volume.close().await?)
    })
}
