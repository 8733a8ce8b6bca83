//! What a shard does: tests at full size, or a search for a given time.

use super::shards::{self, Shard, Work};
use crate::hangs::HangLimits;
use crate::steps::{self, Outcome, Run};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Narrows the table of front ends.
pub const TABLE: &str = "CAIRN_TEST_TABLE";

/// What all shards of a run have in common.
pub struct Soak<'a> {
    pub root: &'a Path,
    pub seed: u64,
    /// The length of each search.
    pub time: Duration,
}

impl Soak<'_> {
    /// Runs a shard. It has not passed if one of its tests could not run on this machine.
    pub fn run(&self, shard: &Shard) -> Outcome {
        let mut nextest = match shard.work {
            Work::Simulator => return self.simulator(),
            Work::Planted => return self.planted(),
            Work::Fuzz => return self.fuzz(),
            Work::Chaos | Work::Table(_) | Work::Tests(_) => self.nextest(&shards::filter(shard))?,
        };
        match shard.work {
            Work::Chaos => nextest.env("CAIRN_CHAOS_SECONDS", self.time.as_secs().max(90).to_string()),
            Work::Table(fronts) if std::env::var_os(TABLE).is_none() => nextest.env(TABLE, fronts),
            _ => &mut nextest,
        };
        let Run { outcome, skipped, .. } = steps::run_tests(&mut nextest, "soak");
        outcome?;
        if skipped.is_empty() { Ok(()) } else { Err(format!("these tests could not run:\n{}", skipped.join("\n"))) }
    }

    /// Nextest at full size, with the soak-only tests included.
    fn nextest(&self, filter: &str) -> Result<Command, String> {
        let mut filter = format!("({filter})");
        for path in crate::tracked(self.root, ".rs") {
            let source = std::fs::read_to_string(self.root.join(path)).unwrap_or_default();
            manual_tests(&source).iter().for_each(|name| filter += &format!(" - test(/(^|::){name}$/)"));
        }
        let mut command = steps::nextest(self.root, "soak", HangLimits::UNSCALED)?;
        command.args(["--run-ignored", "all", "-E", &filter]);
        command.env(cairn_testkit::SOAK_SEED, self.seed.to_string()).env("PROPTEST_RNG_SEED", self.seed.to_string());
        Ok(command)
    }

    fn simulator(&self) -> Outcome {
        let minutes = ((self.time.as_secs() / 5 + 30) / 60).max(1).to_string();
        // It draws its own first seed and prints how to replay each seed that fails.
        let kinds = [None, Some("--processes"), Some("--small-files"), Some("--overload"), Some("--damage")];
        steps::all(
            kinds.map(|kind| steps::run(cairn_sim().args(["--minutes", &minutes]).args(kind).current_dir(self.root))),
        )
    }

    /// Searches for planted bugs without their remembered seeds, starting at a different bug in each run.
    fn planted(&self) -> Outcome {
        let known = std::fs::read_to_string(self.root.join("sim/planted-seeds.txt"));
        let known = known.map_err(|error| format!("read sim/planted-seeds.txt: {error}"))?;
        let names: Vec<&str> = known.lines().filter_map(|line| line.split(' ').next()).collect();
        let first = self.seed as usize % names.len().max(1);
        let started = steps::now();
        let mut names = names[first..].iter().chain(&names[..first]).take_while(|_| started.elapsed() < self.time);
        names.try_for_each(|name| steps::run(cairn_sim().args(["--planted", name])))
    }

    fn fuzz(&self) -> Outcome {
        let arguments = ["--total", &self.time.as_secs().to_string(), "--seed", &self.seed.to_string()];
        steps::run(Command::new(steps::built("cairn-fuzz")).args(arguments))
    }
}

fn cairn_sim() -> Command {
    let mut command = Command::new(steps::built("cairn"));
    command.arg("sim").envs(steps::ALLOCATOR);
    command
}

/// The tests in `source` that are ignored for a reason other than the soak, such as measurements. Nextest cannot select
/// by the reason.
fn manual_tests(source: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_manual = false;
    for line in source.lines().map(str::trim_start) {
        if line.starts_with("#[ignore") {
            is_manual = !line.starts_with("#[ignore = \"soak");
        } else if let Some((_, signature)) = line.split_once("fn ").filter(|_| is_manual && !line.starts_with("//")) {
            names.extend(signature.split('(').next());
            is_manual = false;
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tests_ignored_for_the_soak_run_in_it() {
        let source = [
            "#[test]\n#[ignore = \"soak\"]\nfn long() {}",
            "#[test]\n#[ignore = \"a measurement\"]\n#[cfg(unix)]\nfn bench() {}",
            "#[test]\nfn short() {}",
            "#[tokio::test]\n#[ignore]\nasync fn bare() {}",
        ];
        assert_eq!(manual_tests(&source.join("\n")), ["bench", "bare"]);
    }
}
