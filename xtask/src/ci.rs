//! `cargo xtask ci`, the gate: lints and every test that is not soak-only, at small sizes and with fixed seeds.

use crate::{lints, steps};
use std::path::Path;
use std::process::ExitCode;

/// Runs the gate.
pub fn run(root: &Path) -> ExitCode {
    steps::finish("the gate", || {
        steps::require_nextest()?;
        lints::quick(root)?;
        steps::build(root)?;
        let lints =
            || steps::all([lints::of_sources(root), crate::web::lint(root), crate::integrations::check_types(root)]);
        lints::beside(lints, || steps::gate_tests(root, &[]))
    })
}

/// `cargo xtask test`: the tests of the gate without the lints. `arguments` go to nextest.
pub fn test(root: &Path, arguments: &[String]) -> ExitCode {
    steps::finish("the tests", || {
        steps::require_nextest()?;
        steps::build(root)?;
        steps::gate_tests(root, arguments)
    })
}

/// `cargo xtask reseed`: finds a new seed for each planted bug that its known seed no longer exposes, and updates
/// `sim/planted-seeds.txt`.
pub fn reseed(root: &Path) -> ExitCode {
    steps::finish("the search", || {
        steps::run(steps::cargo(root, "build").args(["--example", "seeds", "--features", steps::FEATURES]))?;
        steps::run(std::process::Command::new(steps::built("examples/seeds")).args(["planted", "again", "--keep"]))
    })
}
