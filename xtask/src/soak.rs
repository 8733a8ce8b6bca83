//! `cargo xtask soak`: every test at full size with a fresh seed, then open-ended searches for the rest of the time.

use crate::steps::{self, Outcome};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

const MINUTES_DEFAULT: u64 = 20;
/// No search is shorter than this, however long the tests took.
const SEARCH_MIN: Duration = Duration::from_secs(60);
/// The test that runs rounds of faults for as long as it is told to.
const CHAOS_TEST: &str = "test(=chaos::whatever_happens_to_six_hosts_nothing_is_lost_and_nothing_stays_stuck)";

/// One part of the soak.
struct Part {
    name: &'static str,
    /// Its share of the time that is left. Zero: it runs to its end.
    weight: u32,
    run: fn(&Soak<'_>, Duration) -> Outcome,
}

const PARTS: [Part; 5] = [
    Part { name: "tests", weight: 0, run: tests },
    Part { name: "simulator", weight: 3, run: simulator },
    Part { name: "planted", weight: 1, run: planted },
    Part { name: "fuzz", weight: 1, run: fuzz },
    Part { name: "chaos", weight: 2, run: chaos },
];

struct Soak<'a> {
    root: &'a Path,
    minutes: u64,
    seed: u64,
    /// Names of the parts to run; empty for all.
    only: Vec<String>,
}

/// Runs the soak. A part that fails does not stop the others.
pub fn run(root: &Path, arguments: &[String]) -> ExitCode {
    let soak = match parse(root, arguments) {
        Ok(soak) => soak,
        Err(why) => {
            eprintln!("{why}");
            return crate::usage();
        }
    };
    steps::finish("the soak", || {
        steps::require_nextest()?;
        steps::build(root)?;
        println!("seed {0}; repeat this run with `cargo xtask soak --seed {0}`", soak.seed);
        let parts: Vec<&Part> = PARTS
            .iter()
            .filter(|part| soak.only.is_empty() || soak.only.iter().any(|name| name == part.name))
            .collect();
        let started = steps::now();
        let mut failures = Vec::new();
        for (index, part) in parts.iter().enumerate() {
            let left = Duration::from_secs(soak.minutes * 60).saturating_sub(started.elapsed());
            let weights: u32 = parts[index..].iter().map(|part| part.weight).sum();
            let time = (left * part.weight / weights.max(1)).max(SEARCH_MIN);
            failures.extend(steps::timed(part.name, || (part.run)(&soak, time)).err());
        }
        if failures.is_empty() { Ok(()) } else { Err(format!("{}\nseed {}", failures.join("\n"), soak.seed)) }
    })
}

fn parse<'a>(root: &'a Path, arguments: &[String]) -> Result<Soak<'a>, String> {
    // The standard library keys its hashers from the operating system's random source.
    let seed = RandomState::new().build_hasher().finish() >> 16;
    let mut soak = Soak { root, minutes: MINUTES_DEFAULT, seed, only: Vec::new() };
    for pair in arguments.chunks(2) {
        let [flag, value] = pair else { return Err(format!("{} needs a value", pair[0])) };
        let invalid = |_| format!("{flag} takes a number, not {value:?}");
        match flag.as_str() {
            "--minutes" => soak.minutes = value.parse::<u32>().map_err(invalid)?.into(),
            "--seed" => soak.seed = value.parse().map_err(invalid)?,
            "--only" if PARTS.iter().any(|part| part.name == value) => soak.only.push(value.clone()),
            "--only" => return Err(format!("the parts are {}", PARTS.map(|part| part.name).join(", "))),
            _ => return Err(format!("unknown option {flag}")),
        }
    }
    Ok(soak)
}

/// Nextest at full size, with the soak-only tests included.
fn nextest(soak: &Soak<'_>, filter: &str) -> Command {
    let mut command = steps::nextest(soak.root, "soak");
    command.args(["--run-ignored", "all", "-E", filter]);
    command.env(cairn_testkit::SOAK_SEED, soak.seed.to_string()).env("PROPTEST_RNG_SEED", soak.seed.to_string());
    command
}

fn tests(soak: &Soak<'_>, _: Duration) -> Outcome {
    let mut filter = format!("all() - {CHAOS_TEST}");
    for path in crate::tracked(soak.root, ".rs") {
        let source = std::fs::read_to_string(soak.root.join(path)).unwrap_or_default();
        manual_tests(&source).iter().for_each(|name| filter += &format!(" - test(/(^|::){name}$/)"));
    }
    steps::run_tests(&mut nextest(soak, &filter), "soak")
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

fn simulator(soak: &Soak<'_>, time: Duration) -> Outcome {
    let minutes = ((time.as_secs() / 3 + 30) / 60).to_string();
    // It draws its own first seed and prints how to replay each seed that fails.
    steps::all([None, Some("--processes"), Some("--small-files")].map(|kind| {
        let mut cairn = Command::new(steps::built("cairn"));
        steps::run(cairn.args(["sim", "--minutes", &minutes]).args(kind).current_dir(soak.root))
    }))
}

/// Searches for planted bugs without their known seeds, starting at a different bug in each run.
fn planted(soak: &Soak<'_>, time: Duration) -> Outcome {
    let known = std::fs::read_to_string(soak.root.join("sim/planted-seeds.txt"));
    let known = known.map_err(|error| format!("read sim/planted-seeds.txt: {error}"))?;
    let names: Vec<&str> = known.lines().filter_map(|line| line.split(' ').next()).collect();
    let first = soak.seed as usize % names.len().max(1);
    let started = steps::now();
    let mut names = names[first..].iter().chain(&names[..first]).take_while(|_| started.elapsed() < time);
    names.try_for_each(|name| steps::run(Command::new(steps::built("cairn")).args(["sim", "--planted", name])))
}

fn fuzz(soak: &Soak<'_>, time: Duration) -> Outcome {
    let arguments = ["--total", &time.as_secs().to_string(), "--seed", &soak.seed.to_string()];
    steps::run(Command::new(steps::built("cairn-fuzz")).args(arguments))
}

fn chaos(soak: &Soak<'_>, time: Duration) -> Outcome {
    steps::run_tests(nextest(soak, CHAOS_TEST).env("CAIRN_CHAOS_SECONDS", time.as_secs().max(90).to_string()), "soak")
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

    #[test]
    fn bad_options_are_refused_with_the_cause() {
        let parse = |line: &str| parse(Path::new("."), &line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        let soak = parse("--minutes 5 --seed 7 --only fuzz").unwrap();
        assert_eq!((soak.minutes, soak.seed, soak.only), (5, 7, vec!["fuzz".to_owned()]));
        for (line, cause) in [("--minutes", "needs a value"), ("--minutes x", "a number"), ("--only x", "chaos")] {
            assert!(parse(line).err().unwrap().contains(cause), "{line}");
        }
    }
}
