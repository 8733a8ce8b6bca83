//! The suite `fleet`: clones of one image with rotating snapshots, and a disk that dies. Each size of fleet gets a
//! quickstart cluster of its own, so that their CPU times compare.

mod rounds;

use super::report::{Goal, Line};
use super::{BenchArgs, raw_dir, report_of, suite};
use anyhow::{Context as _, Result};
use cairn_command::context::Context;
use cairn_command::exit::usage;
use cairn_command::report::Report;
use rounds::Outcome;

const CLONES: u64 = 1000;
/// With fewer clones, the dead disk may have no shard.
const SCALE_MIN: u8 = 4;
/// Through these files in `--raw-dir`, the suite talks to its run inside the cluster.
const COUNT_FILE: &str = "clones";
const OUTCOME_FILE: &str = "outcome.json";

pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    if suite::is_in_own_quickstart() {
        let clones = std::fs::read_to_string(raw_dir(args).join(COUNT_FILE))?.parse()?;
        let outcome = context.with_cluster(async |client, cluster| rounds::run(client, cluster, clones).await)?;
        std::fs::write(raw_dir(args).join(OUTCOME_FILE), serde_json::to_vec(&outcome)?)?;
        return Ok(Report::done());
    }
    if args.scale < SCALE_MIN {
        return Err(usage(format!("--suite fleet needs a --scale of {SCALE_MIN} or more")));
    }
    let clones = CLONES * u64::from(args.scale) / 100;
    let small = run_fleet(context, args, clones / 10)?;
    let large = run_fleet(context, args, clones)?;
    report_of(&lines(&small, &large))
}

fn run_fleet(context: &Context, args: &BenchArgs, clones: u64) -> Result<Outcome> {
    let exchange = tempfile::tempdir()?;
    std::fs::write(exchange.path().join(COUNT_FILE), clones.to_string())?;
    let cs_size = format!("{}M", 512 + 15 * u64::from(args.scale));
    let options = ["--no-mount", "--cs-count", "5", "--cs-size", &cs_size];
    let words = ["bench", "--suite", "fleet", "--raw-dir", &exchange.path().to_string_lossy()];
    drop(suite::run_in_quickstart(context, args, &options, &words)?);
    let outcome = std::fs::read(exchange.path().join(OUTCOME_FILE)).ok();
    Ok(serde_json::from_slice(&outcome.with_context(|| format!("the run with {clones} clones has failed"))?)?)
}

fn lines(small: &Outcome, large: &Outcome) -> [Line; 4] {
    let rate_note = format!("merges without data; {:.0} jobs/s beside writes and snapshots", large.jobs_per_second);
    let copy_note = format!("bytes that jobs read in {} rounds, with indexes and repairs", rounds::ROUNDS);
    let wait_note = format!("from when the disk is offline; {} other jobs were queued", large.repair.queued_count);
    let cpu_note = format!(
        "{:.1} s for {} clones, {:.1} s for {}; servers, agent and management",
        large.cpu_seconds, large.clones, small.cpu_seconds, small.clones
    );
    [
        Line::new("empty jobs", large.empty_jobs_per_second, "/s", Goal::AtLeast, 50.0, rate_note),
        Line::new("bytes copied for each byte changed", large.copied_per_byte, "x", Goal::AtMost, 5.0, copy_note),
        Line::new("wait of the repair", large.repair.seconds, "s", Goal::AtMost, 2.0, wait_note),
        Line::new(
            "CPU time for ten times the clones",
            large.cpu_seconds / small.cpu_seconds,
            "x",
            Goal::AtMost,
            12.0,
            cpu_note,
        ),
    ]
}
