//! `cargo xtask schema`: adds new types and variants to the schema lock. It refuses every other change.

use std::path::Path;
use std::process::{Command, ExitCode};

/// Runs the tests of the lock, and lets them write the additions.
pub fn update(root: &Path) -> ExitCode {
    let mut cargo = Command::new("cargo");
    cargo.args(["test", "--package", "cairn-tests", "--test", "it", "compat::schema::"]).current_dir(root);
    match cargo.env("CAIRN_UPDATE_SCHEMA", "1").status() {
        Ok(status) if status.success() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("cannot run cargo: {error}");
            ExitCode::FAILURE
        }
    }
}
