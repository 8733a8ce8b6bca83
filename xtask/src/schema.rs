//! `cargo xtask schema`: adds new types and variants to the schema lock. It refuses every other change.

use crate::hangs::HangLimits;
use crate::resources::Needs;
use crate::steps;
use std::path::Path;
use std::process::ExitCode;

/// Runs the tests of the lock, and lets them write the additions.
pub fn update(root: &Path) -> ExitCode {
    steps::task(root, "the update of the schema lock", Needs::GATE, || {
        crate::build::compile(root)?;
        let mut nextest = steps::nextest(root, "default", HangLimits::UNSCALED)?;
        // The tests write the same file.
        nextest.args(["--no-capture", "-E", &crate::system_tests_filter(["compat::schema"])]);
        steps::run(nextest.env("CAIRN_UPDATE_SCHEMA", "1"))
    })
}
