//! `cargo xtask ci`, the gate: lints and every test that is not soak-only, at small sizes and with fixed seeds.

use crate::budget::{self, Figures};
use crate::resources::Needs;
use crate::{build, integrations, lints, steps, web};
use std::path::Path;
use std::process::ExitCode;

pub fn run(root: &Path) -> ExitCode {
    steps::task(root, "the gate", Needs::GATE, || {
        let calibration_ms = budget::calibrate_ms();
        lints::quick(root)?;
        let built = build::all(root)?;
        let lints = || steps::all([lints::of_sources(root), web::lint(root), integrations::check_types(root)]);
        let (linted, run) = lints::beside(lints, || steps::gate_tests(root, &[]));
        let run = run?;
        if run.outcome.is_ok() && crate::report::cases(&run.report).is_empty() {
            return Err("nextest has left no report, so the budget cannot be checked".to_owned());
        }
        let figures = Figures::of_run(root, calibration_ms, &built, &run);
        let kept = if run.outcome.is_ok() && run.skipped.is_empty() { budget::keep(&figures) } else { Ok(()) };
        // The failed tests come last, because CI shows only the end of the output.
        steps::all([kept, budget::judge(root, &figures), built.warnings, linted, run.outcome])
    })
}

/// `cargo xtask test`: the tests of the gate without the lints. `arguments` go to nextest.
pub fn test(root: &Path, arguments: &[String]) -> ExitCode {
    steps::task(root, "the tests", Needs::GATE, || {
        build::all(root)?;
        steps::gate_tests(root, arguments)?.outcome
    })
}

/// `cargo xtask reseed`: finds a new seed for each planted bug that its remembered seed no longer exposes, and updates
/// `sim/planted-seeds.txt`. That only saves time, since the soak would search as well.
pub fn reseed(root: &Path) -> ExitCode {
    steps::task(root, "the search", Needs::GATE, || {
        build::compile(root)?;
        steps::run(std::process::Command::new(steps::built("examples/seeds")).args(["planted", "again", "--keep"]))
    })
}
