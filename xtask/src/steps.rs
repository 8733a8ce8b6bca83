//! The steps that the gate, the quick check and the soak have in common.

use crate::hangs::HangLimits;
use crate::isolation;
use crate::resources::{Needs, TEST_THREADS};
use crate::shared_cluster::SharedCluster;
use crate::target::{self, Target};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::time::Instant;

/// The result of a step: why it failed, if it did.
pub type Outcome = Result<(), String>;

/// The Cargo profile of everything that is tested.
pub const PROFILE: &str = "tested";
/// Tests are built with the switch for planted bugs. A release never has it.
pub const FEATURES: &str = "cairn-sim/planted,cairn-nbd/planted";
/// Tests that run in addition to one per core. Most system tests spend their time waiting for timeouts and leases.
const WAITING_TESTS: usize = 7;
/// The same at full size, where tests wait less, and one with several clusters takes up to 8 GiB of disk.
const WAITING_SOAK_TESTS: usize = 2;

/// Huge pages for the compiler's allocator, jemalloc. They spare it seven of eight page faults.
const COMPILER_HUGE_PAGES: (&str, &str) = ("MALLOC_CONF", "thp:always,metadata_thp:always");
/// Huge pages for glibc's heap, which must then grow in steps that hold some. The soak does without, because it
/// measures memory.
const TEST_HUGE_PAGES: (&str, &str) = ("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1:glibc.malloc.top_pad=8388608");

/// The steps that have ended, with their seconds.
static TIMES: Mutex<Vec<(String, f64)>> = Mutex::new(Vec::new());

/// A run of nextest.
pub struct Run {
    /// The error names the tests that failed.
    pub outcome: Outcome,
    /// The report is in JUnit's format.
    pub report: String,
    /// The tests that could not run on this machine, with the reasons.
    pub skipped: Vec<String>,
    /// How many tests started servers of their own.
    pub own_cluster_count: usize,
}

/// The current time, for time budgets and reports only.
#[expect(clippy::disallowed_methods, reason = "steps are timed by the wall clock")]
pub fn now() -> Instant {
    Instant::now()
}

/// The path of a file in the output directory of the tested profile.
pub fn built(name: &str) -> PathBuf {
    target::dir().join(PROFILE).join(name)
}

/// Cargo in the shared target directory.
pub fn plain_cargo() -> Command {
    let mut command = Command::new("cargo");
    command.env("CARGO_TARGET_DIR", target::dir()).env("RUSTC_WORKSPACE_WRAPPER", crate::build::compiler());
    command.env("CLIPPY_CONF_DIR", target::dir());
    remove_package_variables(&mut command);
    command
}

/// Removes the variables that describe xtask's own package. The build script of `ring` watches them, so it would run
/// again, and everything above it would be recompiled, in each checkout.
pub fn remove_package_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
}

/// A Cargo command on the whole workspace. Selecting packages with `-p` would change the features of dependencies and
/// compile them again.
pub fn cargo(root: &Path, subcommand: &str) -> Command {
    let mut command = plain_cargo();
    command.args([subcommand, "--profile", PROFILE, "--workspace"]).current_dir(root);
    command.envs([COMPILER_HUGE_PAGES]);
    command
}

/// Runs `work` under a heading and prints how long it took.
pub fn timed<T>(name: &str, work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    println!("== {name}");
    let started = now();
    let outcome = work();
    let seconds = started.elapsed().as_secs_f64();
    println!("== {name}: {seconds:.0} s");
    TIMES.lock().expect("no panic holds it").push((name.to_owned(), seconds));
    outcome.map_err(|why| format!("{name} failed: {why}"))
}

/// The steps that have ended, with their seconds.
pub fn times() -> Vec<(String, f64)> {
    TIMES.lock().expect("no panic holds it").clone()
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

/// Runs a task that builds in the shared target directory, in [namespaces of its own](isolation). Prints the time of
/// each step and the verdict, and returns the exit code.
pub fn task(root: &Path, name: &str, needs: Needs, work: impl FnOnce() -> Outcome) -> ExitCode {
    if !isolation::is_inside() {
        return isolation::run_again_inside().unwrap_or_else(|why| verdict(name, || Err(why)));
    }
    verdict(name, || {
        require_nextest()?;
        let started = now();
        let dir = target::dir();
        let files = crate::tracked(root, "");
        if files.is_empty() {
            return Err(format!("git lists no files in {}; the tasks need a git checkout", root.display()));
        }
        let claimed = Target::claim(&dir, root, &files);
        let _target = claimed.map_err(|error| format!("{}: {error}", dir.display()))?;
        needs.check_before_build()?;
        crate::build::install_compiler(root)?;
        let outcome = work();
        println!("== the steps");
        times().iter().for_each(|(step, seconds)| println!("  {step}: {seconds:.0} s"));
        outcome.inspect(|()| println!("{name} passed in {:.0} s", started.elapsed().as_secs_f64()))
    })
}

/// Prints why `work` failed, if it did, and returns the exit code.
pub fn verdict(name: &str, work: impl FnOnce() -> Outcome) -> ExitCode {
    match work() {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("== {name} failed\n{why}");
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

/// Fails early, with advice, if nextest is missing.
fn require_nextest() -> Outcome {
    match Command::new("cargo").args(["nextest", "--version"]).output() {
        Ok(output) if output.status.success() => Ok(()),
        _ => Err("cargo-nextest is missing: run .ci/run, or `cargo install --locked cargo-nextest`".to_owned()),
    }
}

/// The settings that Cairn's servers give glibc. With its defaults, the simulator spends a fifth of its time faulting
/// freed buffers in again.
pub const ALLOCATOR: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "33554432"), ("MALLOC_TRIM_THRESHOLD_", "134217728")];

/// `cargo nextest run` on what has been built, with a profile of `.config/nextest.toml`.
pub fn nextest(root: &Path, profile: &str, limits: HangLimits) -> Result<Command, String> {
    let mut command = plain_cargo();
    command.args(["nextest", "run", "--cargo-profile", PROFILE, "--workspace", "--tests", "--features", FEATURES]);
    command.arg("--config-file").arg(crate::order::config(root, limits)?);
    command.args(["--profile", profile]).current_dir(root);
    command.envs(ALLOCATOR);
    command.env(TEST_THREADS, test_threads(profile, limits)?.to_string());
    Ok(command)
}

/// How many tests run at once, by the cores and their speed, the free disk space and the memory.
fn test_threads(profile: &str, limits: HangLimits) -> Result<usize, String> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    match profile {
        "soak" => Needs::SOAK.threads(cores + WAITING_SOAK_TESTS),
        _ => Needs::GATE.threads(cores + limits.waiting_tests(WAITING_TESTS)),
    }
}

/// Runs a [`nextest`] command, then lists the slowest tests and those that could not run on this machine.
pub fn run_tests(nextest: &mut Command, profile: &str) -> Run {
    let report = crate::root().join("target/nextest").join(profile).join("junit.xml");
    let files = [report, built("skipped"), built("own-clusters")];
    files.iter().for_each(|file| drop(std::fs::remove_file(file)));
    let outcome = run(nextest.env(cairn_testkit::SKIP_LOG, &files[1]).env(cairn_testkit::CLUSTER_LOG, &files[2]));
    let [report, skipped, own_clusters] = files.map(|file| std::fs::read_to_string(file).unwrap_or_default());
    crate::order::remember(&report);
    crate::report::print_slowest(&report);
    skipped.lines().for_each(|line| println!("skipped: {line}"));
    Run {
        outcome: outcome.map_err(|why| crate::failures::describe(&report).unwrap_or(why)),
        report,
        skipped: skipped.lines().map(str::to_owned).collect(),
        own_cluster_count: own_clusters.lines().collect::<BTreeSet<_>>().len(),
    }
}

/// Runs tests at gate size with fixed seeds. `arguments` go to nextest.
pub fn gate_tests(root: &Path, arguments: &[String]) -> Result<Run, String> {
    // Soak-only tests need the soak's time limits.
    let is_long = arguments.iter().any(|word| word.starts_with("--run-ignored"));
    let profile = if is_long { "soak" } else { "default" };
    let limits = HangLimits::scaled(crate::budget::machine_slowness(root)?);
    let mut nextest = nextest(root, profile, limits)?;
    let cluster = SharedCluster::start(&built("cairn"))?;
    nextest.args(arguments).env_remove(cairn_testkit::SOAK_SEED).env(cairn_testkit::SHARED_CLUSTER, cluster.dir());
    nextest.envs((!is_long).then_some((cairn_testkit::WAIT_SECONDS, limits.wait_seconds().to_string())));
    nextest.envs((!is_long).then_some(TEST_HUGE_PAGES));
    // A test's own cluster would write gigabytes of zeros. The shared cluster and those of the soak still do.
    nextest.env("CAIRN_ZERO_FILL", "off");
    let mut run = None;
    let outcome = timed("tests", || run.insert(run_tests(&mut nextest, profile)).outcome.clone());
    let stopped = cluster.stop(outcome.is_err());
    Ok(Run { outcome: outcome.and(stopped), ..run.expect("the step has run") })
}
