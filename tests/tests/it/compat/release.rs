//! The real binary of release 0.1.0.

use cairn_tests::process::{self, HANGS};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

const COMMIT: &str = "9f413fbc48cea6ef05a555f085749a418c534f07";
/// Names a binary of the release, so that none is built.
const VARIABLE: &str = "CAIRN_BIN_0_1_0";

/// Returns the binary that `CAIRN_BIN_0_1_0` names, or the one in the user's cache, which is built on first use.
pub fn binary() -> PathBuf {
    let path = std::env::var_os(VARIABLE).map_or_else(cached, PathBuf::from);
    let path = path.canonicalize().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert_is_released(&path);
    path
}

/// Checks the version that a binary reports.
pub fn assert_is_released(binary: &Path) {
    let version = process::run(Command::new(binary).arg("--version"), HANGS).must_succeed("--version");
    assert_eq!(version.trim(), "cairn 0.1.0", "{} is another release", binary.display());
}

fn cached() -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").expect("HOME or XDG_CACHE_HOME is set")).join(".cache");
    let cache = std::env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()).map_or_else(home, PathBuf::from);
    let dir = cache.join("cairn/release-0.1.0");
    std::fs::create_dir_all(&dir).expect("create the cache directory");
    let lock = File::create(dir.join("lock")).expect("create the lock file");
    lock.lock().expect("lock the cache directory");
    let binary = dir.join("cairn");
    if !binary.exists() {
        build(&dir.join("source"), &binary);
    }
    binary
}

/// Builds the release from the history of this repository.
fn build(source: &Path, binary: &Path) {
    std::fs::create_dir_all(source).expect("create the source directory");
    let archive = source.join("source.tar");
    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*", "archive", COMMIT, "-o"]).arg(&archive).current_dir(super::workspace());
    let what = format!("git archive (in a shallow clone, run `git fetch --unshallow` or set {VARIABLE})");
    process::run(&mut git, HANGS).must_succeed(&what);
    process::run(Command::new("tar").arg("-xf").arg(&archive).current_dir(source), HANGS).must_succeed("tar");
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--bin", "cairn", "--target-dir", "target"]).current_dir(source);
    process::run(&mut cargo, 5 * HANGS).must_succeed("the build of release 0.1.0");
    std::fs::rename(source.join("target/debug/cairn"), binary).expect("keep the binary");
    std::fs::remove_dir_all(source).expect("remove the build directory");
}
