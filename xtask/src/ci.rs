//! `cargo xtask ci`, the gate: lints and every test that is not soak-only, at small sizes and with fixed seeds.

use crate::budget::{self, Figures};
use crate::{lints, steps};
use std::path::Path;
use std::process::ExitCode;

/// Runs the gate.
pub fn run(root: &Path) -> ExitCode {
    steps::task(root, "the gate", || {
        let calibration_ms = budget::calibrate_ms();
        lints::quick(root)?;
        let (linted, run) = lints::beside(
            || lints::of_sources(root),
            || {
                steps::build(root)?;
                let lints = || steps::all([crate::web::lint(root), crate::integrations::check_types(root)]);
                let (linted, run) = lints::beside(lints, || steps::gate_tests(root, &[]));
                run.map(|run| (linted, run))
            },
        );
        let (typed, run) = match run {
            Ok(run) => run,
            Err(why) => return steps::all([linted, Err(why)]),
        };
        let figures = Figures::of_run(root, calibration_ms, &crate::report::cases(&run.report), run.own_cluster_count);
        let kept = if run.outcome.is_ok() && run.skipped.is_empty() { budget::keep(&figures) } else { Ok(()) };
        // The failed tests come last, because CI shows only the end of the output.
        steps::all([kept, budget::judge(root, &figures), linted, typed, run.outcome])
    })
}

/// `cargo xtask test`: the tests of the gate without the lints. `arguments` go to nextest.
pub fn test(root: &Path, arguments: &[String]) -> ExitCode {
    steps::task(root, "the tests", || {
        steps::build(root)?;
        steps::gate_tests(root, arguments)?.outcome
    })
}

/// `cargo xtask reseed`: finds a new seed for each planted bug that its known seed no longer exposes, and updates
/// `sim/planted-seeds.txt`.
pub fn reseed(root: &Path) -> ExitCode {
    steps::task(root, "the search", || {
        steps::run(steps::cargo(root, "build").args(["--example", "seeds", "--features", steps::FEATURES]))?;
        steps::run(std::process::Command::new(steps::built("examples/seeds")).args(["planted", "again", "--keep"]))
    })
}
