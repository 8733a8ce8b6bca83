//! The steps for the web console: its development packages, the API's types, tsc and eslint.

use crate::steps::{self, Outcome};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Installs the linters and the browser driver in `web/node_modules`, unless this lock file is installed already.
pub fn install(root: &Path) -> Outcome {
    if steps::is_skipped("npm") {
        return Ok(());
    }
    let lock = fs::read(root.join("web/package-lock.json")).map_err(|error| format!("read the lock file: {error}"))?;
    let installed = root.join("web/node_modules/.installed");
    if fs::read(&installed).is_ok_and(|previous| previous == lock) {
        return Ok(());
    }
    steps::timed("npm ci", || {
        steps::run(npm(root).args(["ci", "--include=dev", "--prefer-offline", "--loglevel=error"]))?;
        fs::write(&installed, lock).map_err(|error| format!("write {}: {error}", installed.display()))
    })
}

/// Checks the console against the API of the executable that has been built.
pub fn lint(root: &Path) -> Outcome {
    if steps::is_skipped("npm") {
        return Ok(());
    }
    steps::timed("tsc and eslint", || {
        let script = |name| steps::run(npm(root).args(["run", "--silent", name]).env("CAIRN", steps::built("cairn")));
        script("types")?;
        std::thread::scope(|scope| {
            let eslint = scope.spawn(|| script("lint"));
            script("check").and(eslint.join().expect("the thread only waits"))
        })
    })
}

fn npm(root: &Path) -> Command {
    let mut command = Command::new("npm");
    command.current_dir(root.join("web"));
    command
}
