//! The steps that the gate, the quick check and the soak have in common.

use crate::shared_cluster::SharedCluster;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::time::Instant;

/// The result of a step: why it failed, if it did.
pub type Outcome = Result<(), String>;

/// The Cargo profile of everything that is tested.
const PROFILE: &str = "tested";
/// Tests are built with the switch for planted bugs. A release never has it.
pub const FEATURES: &str = "cairn-sim/planted,cairn-nbd/planted";
/// Tests that run in addition to one per core. Most system tests spend their time waiting for timeouts and leases.
const WAITING_TESTS: usize = 6;

/// The steps that have ended, with their times.
static TIMES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// The current time, for time budgets and reports only.
#[expect(clippy::disallowed_methods, reason = "steps are timed by the wall clock")]
pub fn now() -> Instant {
    Instant::now()
}

/// The path of a file in the output directory of the tested profile, wherever Cargo's target directory is.
pub fn built(name: &str) -> PathBuf {
    let xtask = std::env::current_exe().expect("xtask knows its executable");
    xtask.ancestors().nth(2).expect("xtask is in TARGET/PROFILE").join(PROFILE).join(name)
}

/// Cargo without the variables that describe xtask's own package. The build script of `ring` watches them, so it would
/// run again, and everything above it would be recompiled, in each checkout and after each direct call of Cargo.
pub fn plain_cargo() -> Command {
    let mut command = Command::new("cargo");
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

/// A Cargo command on the whole workspace. Selecting packages with `-p` would change the features of dependencies and
/// compile them again.
pub fn cargo(root: &Path, subcommand: &str) -> Command {
    let mut command = plain_cargo();
    command.args([subcommand, "--profile", PROFILE, "--workspace"]).current_dir(root);
    command
}

/// Runs `work` under a heading and prints how long it took.
pub fn timed(name: &str, work: impl FnOnce() -> Outcome) -> Outcome {
    println!("== {name}");
    let started = now();
    let outcome = work();
    let line = format!("{name}: {:.0} s", started.elapsed().as_secs_f64());
    println!("== {line}");
    TIMES.lock().expect("no panic holds it").push(line);
    outcome.map_err(|why| format!("{name} failed: {why}"))
}

/// Joins the failures of steps that do not stop each other.
pub fn all(outcomes: impl IntoIterator<Item = Outcome>) -> Outcome {
    let failures: Vec<String> = outcomes.into_iter().filter_map(Result::err).collect();
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Runs a command, which must succeed.
pub fn run(command: &mut Command) -> Outcome {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("`{line}` ended with {status}")),
        Err(error) => Err(format!("`{line}` could not start: {error}")),
    }
}

/// Prints the time of each step and the verdict of a command, and returns its exit code.
pub fn finish(name: &str, work: impl FnOnce() -> Outcome) -> ExitCode {
    let started = now();
    let outcome = work();
    println!("== the steps");
    TIMES.lock().expect("no panic holds it").iter().for_each(|line| println!("  {line}"));
    match outcome {
        Ok(()) => {
            println!("{name} passed in {:.0} s", started.elapsed().as_secs_f64());
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

/// True when a linter is missing, which only CI treats as a failure.
pub fn is_skipped(linter: &str) -> bool {
    let skipped = Command::new(linter).arg("--version").output().is_err() && !cairn_testkit::is_ci();
    if skipped {
        println!("skipped: {linter} is not installed");
    }
    skipped
}

/// Builds the executables and the tests, installs the packages of the console's tests, and generates the Python
/// client.
pub fn build(root: &Path) -> Outcome {
    crate::web::install(root)?;
    timed("build", || run(cargo(root, "build").args(["--bins", "--tests", "--features", FEATURES, "--quiet"])))?;
    crate::integrations::generate(root)
}

/// Fails early, with advice, if nextest is missing.
pub fn require_nextest() -> Outcome {
    match Command::new("cargo").args(["nextest", "--version"]).output() {
        Ok(output) if output.status.success() => Ok(()),
        _ => Err("cargo-nextest is missing: run .ci/run, or `cargo install --locked cargo-nextest`".to_owned()),
    }
}

/// `cargo nextest run` on what [`build`] has built, with a profile of `.config/nextest.toml`.
pub fn nextest(root: &Path, profile: &str) -> Command {
    let threads = std::thread::available_parallelism().map_or(1, usize::from) + WAITING_TESTS;
    let mut command = plain_cargo();
    command.args(["nextest", "run", "--cargo-profile", PROFILE, "--workspace", "--tests", "--features", FEATURES]);
    command.args(["--profile", profile]).current_dir(root);
    if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
        command.arg(format!("--test-threads={threads}"));
    }
    command
}

/// Runs a [`nextest`] command, then lists the slowest tests and those that could not run on this machine. The
/// error names the tests that failed.
pub fn run_tests(nextest: &mut Command, profile: &str) -> Outcome {
    let log = built("skipped");
    let _ = std::fs::remove_file(&log);
    let report = crate::root().join("target/nextest").join(profile).join("junit.xml");
    let _ = std::fs::remove_file(&report);
    let outcome = run(nextest.env(cairn_testkit::SKIP_LOG, &log));
    crate::slowest::print(&report);
    std::fs::read_to_string(&log).unwrap_or_default().lines().for_each(|line| println!("skipped: {line}"));
    outcome
        .map_err(|why| crate::failures::describe(&std::fs::read_to_string(&report).unwrap_or_default()).unwrap_or(why))
}

/// Runs tests at gate size with fixed seeds. `arguments` go to nextest.
pub fn gate_tests(root: &Path, arguments: &[String]) -> Outcome {
    timed("tests", || {
        let cluster = SharedCluster::start(&built("cairn"))?;
        let mut nextest = nextest(root, "default");
        nextest.args(arguments).env_remove(cairn_testkit::SOAK_SEED).env(cairn_testkit::SHARED_CLUSTER, cluster.dir());
        // A test's own cluster would write gigabytes of zeros. The shared cluster and those of the soak still do.
        nextest.env("CAIRN_ZERO_FILL", "off");
        let outcome = run_tests(&mut nextest, "default");
        let stopped = cluster.stop(outcome.is_err());
        outcome.and(stopped)
    })
}
