//! The whole check, the same here and in CI: format, lints, unit and property tests, fuzz targets, simulation, system
//! tests.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Instant;

/// Fresh seeds of the simulator with faults in one run, beside those that are run twice.
const SEEDS: &str = "200";
/// Fresh seeds without faults: every one must hold.
const SEEDS_FAULTLESS: &str = "100";

/// Seconds of mutated inputs for all fuzz targets together.
const FUZZ_SECONDS: &str = "40";

/// Where the profile `tested` leaves what it builds, relative to the root.
pub const BUILT: &str = "target/tested";
/// What is tested can be told to make known mistakes, so that each run proves that they are seen, and to do little with
/// each command, so that a small cluster needs many. Nothing else differs from a release, which never has this.
const FEATURES: &str = "cairn-sim/planted,cairn-nbd/planted";

/// Runs every step; stops at the first that fails.
#[expect(clippy::disallowed_methods, reason = "how long the check takes is wall-clock time")]
pub fn run(root: &Path) -> ExitCode {
    let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<String>>();
    // One profile, and crates chosen with `--workspace`, everywhere: another choice has other features of dependencies,
    // and all that uses them would be compiled again.
    let cargo = |verb: &str, rest: &str| words(&format!("cargo {verb} --profile tested --workspace {rest}"));
    let built =
        |name: &str, line: &str| [vec![root.join(BUILT).join(name).display().to_string()], words(line)].concat();
    let sim = |line: &str| built("cairn", &format!("sim {line}"));
    let steps = [
        ("format", words("cargo fmt --all --check")),
        ("lints", cargo("clippy", "--all-targets --quiet -- -D warnings")),
        ("house style", words("cargo xtask tidy")),
        ("requirements", words("cargo xtask requirements")),
        ("build", cargo("build", &format!("--bins --tests --features {FEATURES} --quiet"))),
        // A few seconds for each parser of bytes from outside; longer, and guided by coverage, by hand.
        ("fuzz targets", built("cairn-fuzz", &format!("--total {FUZZ_SECONDS}"))),
        ("regression seeds", sim("--regressions")),
        ("regression seeds on files", sim("--regressions --fsx")),
        ("fresh seeds without faults", sim(&format!("--seeds {SEEDS_FAULTLESS} --faultless"))),
        ("fresh seeds, the same trace twice", words("cargo xtask traces")),
        ("more fresh seeds", sim(&format!("--seeds {SEEDS}"))),
        ("an hour of virtual work on files", sim("--fsx")),
        // Unit and property tests, planted bugs, and system tests with real processes.
        ("tests", cargo("test", &format!("--tests --features {FEATURES} --no-fail-fast"))),
    ];
    let _ = std::fs::remove_file(root.join(BUILT).join("skipped"));
    for (name, words) in steps {
        println!("== {name}: {}", words.join(" "));
        let begun = Instant::now();
        let status = Command::new(&words[0]).args(&words[1..]).current_dir(root).status();
        println!("== {name}: {:.0} s", begun.elapsed().as_secs_f64());
        match status {
            Ok(status) if status.success() => {}
            Ok(status) => {
                eprintln!("{name} failed: {status}");
                return ExitCode::FAILURE;
            }
            Err(error) => {
                eprintln!("{name} could not run: {error}");
                return ExitCode::FAILURE;
            }
        }
    }
    let skipped = std::fs::read_to_string(root.join(BUILT).join("skipped")).unwrap_or_default();
    skipped.lines().for_each(|line| println!("skipped: {line}"));
    println!("all checks passed");
    ExitCode::SUCCESS
}
