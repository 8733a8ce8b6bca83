//! `cargo xtask ci`, the gate: lints, then every test that is not soak-only, at small sizes and with fixed seeds.

use crate::steps;
use std::path::Path;
use std::process::ExitCode;

/// Runs the gate; stops at the first step that fails.
pub fn run(root: &Path) -> ExitCode {
    steps::finish("the gate", || {
        steps::require_nextest()?;
        steps::lint(root)?;
        steps::build(root)?;
        crate::web::lint(root)?;
        crate::integrations::check_types(root)?;
        steps::gate_tests(root, &[])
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
