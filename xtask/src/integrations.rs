//! The steps for the plug-ins in `integrations/`. Its script `dev` does the work, and installs its Python tools.

use crate::steps::{self, Outcome};
use std::path::Path;
use std::process::Command;

/// Runs ruff and perlcritic.
pub fn lint(root: &Path) -> Outcome {
    dev(root, "python3", "ruff")?;
    dev(root, "perlcritic", "perlcritic")
}

/// Generates the Python client from the API of the executable that has been built.
pub fn generate(root: &Path) -> Outcome {
    dev(root, "python3", "generate")
}

/// Checks the Python sources against the generated client.
pub fn check_types(root: &Path) -> Outcome {
    dev(root, "python3", "mypy")
}

fn dev(root: &Path, needed: &str, task: &str) -> Outcome {
    if steps::is_skipped(needed) {
        return Ok(());
    }
    let mut command = Command::new(root.join("integrations/dev"));
    steps::timed(&format!("integrations: {task}"), || {
        steps::run(command.arg(task).env("CAIRN_BIN", steps::built("cairn")))
    })
}
