//! The steps that the gate, the quick check and the soak have in common.

use crate::shared_cluster::SharedCluster;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

/// The result of a step: why it failed, if it did.
pub type Outcome = Result<(), String>;

/// The Cargo profile of everything that is tested.
const PROFILE: &str = "tested";
/// Tests are built with the switch for planted bugs. A release never has it.
pub const FEATURES: &str = "cairn-sim/planted,cairn-nbd/planted";
/// Tests that run in addition to one per core. Most system tests spend their time waiting for timeouts and leases.
const WAITING_TESTS: usize = 6;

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
fn plain_cargo() -> Command {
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
    println!("== {name}: {:.0} s", started.elapsed().as_secs_f64());
    outcome.map_err(|why| format!("{name} failed: {why}"))
}

/// Runs a command, which must succeed.
pub fn run(command: &mut Command) -> Outcome {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{command:?} ended with {status}")),
        Err(error) => Err(format!("{command:?} could not start: {error}")),
    }
}

/// Prints the final line of a command and returns its exit code.
pub fn finish(name: &str, work: impl FnOnce() -> Outcome) -> ExitCode {
    let started = now();
    match work() {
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

/// Formatting, style, the requirements map, shellcheck, flake8, ruff, perlcritic and clippy.
pub fn lint(root: &Path) -> Outcome {
    timed("format", || run(Command::new("cargo").args(["fmt", "--all", "--check"]).current_dir(root)))?;
    timed("style and requirements", || {
        let problems = [crate::tidy::check(root), crate::requirements::check(root)].concat();
        if problems.is_empty() { Ok(()) } else { Err(format!("\n{}", problems.join("\n"))) }
    })?;
    timed("shellcheck", || shellcheck(root))?;
    timed("flake8", || flake8(root))?;
    crate::integrations::lint(root)?;
    timed("clippy", || run(cargo(root, "clippy").args(["--all-targets", "--quiet", "--", "-D", "warnings"])))
}

/// True when a linter is missing, which only CI treats as a failure.
pub fn is_skipped(linter: &str) -> bool {
    let skipped = Command::new(linter).arg("--version").output().is_err() && !cairn_testkit::is_ci();
    if skipped {
        println!("skipped: {linter} is not installed");
    }
    skipped
}

fn flake8(root: &Path) -> Outcome {
    if is_skipped("flake8") {
        return Ok(());
    }
    run(Command::new("flake8").arg("--").args(crate::tracked(root, ".py")).current_dir(root))
}

fn shellcheck(root: &Path) -> Outcome {
    if is_skipped("shellcheck") {
        return Ok(());
    }
    let scripts = crate::tracked(root, "").into_iter().filter(|path| is_shell_script(&root.join(path)));
    run(Command::new("shellcheck").arg("--").args(scripts).current_dir(root))
}

fn is_shell_script(path: &Path) -> bool {
    let mut head = Vec::new();
    let _ = std::fs::File::open(path).and_then(|file| file.take(64).read_to_end(&mut head));
    let head = String::from_utf8_lossy(&head);
    let interpreter = head.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
    interpreter.split(['/', ' ']).any(|word| word == "sh" || word == "bash")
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

/// Runs a [`nextest`] command, then lists the tests that could not run on this machine.
pub fn run_tests(nextest: &mut Command) -> Outcome {
    let log = built("skipped");
    let _ = std::fs::remove_file(&log);
    let outcome = run(nextest.env(cairn_testkit::SKIP_LOG, &log));
    std::fs::read_to_string(&log).unwrap_or_default().lines().for_each(|line| println!("skipped: {line}"));
    outcome
}

/// Runs tests at gate size with fixed seeds. `arguments` go to nextest.
pub fn gate_tests(root: &Path, arguments: &[String]) -> Outcome {
    timed("tests", || {
        let cluster = SharedCluster::start(&built("cairn"))?;
        let mut nextest = nextest(root, "default");
        nextest.args(arguments).env_remove(cairn_testkit::SOAK_SEED).env(cairn_testkit::SHARED_CLUSTER, cluster.dir());
        let outcome = run_tests(&mut nextest);
        let stopped = cluster.stop(outcome.is_err());
        outcome.and(stopped)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_scripts_are_recognized_by_their_first_line() {
        let root = crate::root();
        assert!(is_shell_script(&root.join(".ci/run")));
        assert!(is_shell_script(&root.join(".githooks/pre-commit")));
        assert!(!is_shell_script(&root.join("Cargo.toml")));
    }
}
