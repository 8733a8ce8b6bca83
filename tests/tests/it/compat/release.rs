//! The published releases, and the real binary of the last one.

use super::workspace;
use cairn_tests::process::{self, HANGS};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub const V0_1_0: Release = Release { version: "0.1.0", level: 2, commit: "9f413fbc48cea6ef05a555f085749a418c534f07" };
pub const V0_2_0: Release = Release { version: "0.2.0", level: 3, commit: "6231cd45c6749c3501c2dc7f36ba727bede09af0" };
pub const V0_3_0: Release = Release { version: "0.3.0", level: 4, commit: "052c90d639c877856c5abc30dcb7b9b74f55de1f" };
pub const V0_4_0: Release = Release { version: "0.4.0", level: 5, commit: "d8511f031b05d04fc68cbf0b23a2d23f804a8ed1" };
pub const V0_5_0: Release = Release { version: "0.5.0", level: 6, commit: "6ab1bba0c9eddc7f101a7587cda64c3068dd8da3" };
pub const V0_6_0: Release = Release { version: "0.6.0", level: 7, commit: "f9111826e8bd7342e0dcacf3d7f6dc99291c8167" };
/// Ordered from oldest to newest. The data of each must open.
pub const ALL: [Release; 6] = [V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0];
/// The release whose programs must keep working, and whose processes run beside those of this one.
pub const LAST: Release = V0_6_0;

/// A build that takes longer than this hangs.
const BUILD_TIME_MAX: Duration = Duration::from_secs(50 * 60);

#[derive(Clone, Copy)]
pub struct Release {
    pub version: &'static str,
    pub level: u32,
    pub commit: &'static str,
}

impl Release {
    /// The release that a binary reports as its version, if that is a published one.
    pub fn of(binary: &Path) -> Option<Self> {
        let version = process::run(Command::new(binary).arg("--version"), HANGS).must_succeed("--version");
        ALL.into_iter().find(|release| version.trim() == format!("cairn {}", release.version))
    }

    /// A file of this release in `tests/fixtures`.
    pub fn file(self, name: &str) -> PathBuf {
        workspace().join("tests/fixtures").join(self.version).join(name)
    }

    /// Returns the binary that a variable such as `CAIRN_BIN_0_6_0` names, or the one in the user's cache, which is
    /// built on first use.
    pub fn binary(self) -> PathBuf {
        assert_eq!(self.version, LAST.version, "of an earlier release, only the data is tested");
        let path = std::env::var_os(self.variable()).map_or_else(|| self.cached(), PathBuf::from);
        let path = path.canonicalize().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let found = Self::of(&path).map(|release| release.version);
        assert_eq!(found, Some(self.version), "{} is another release", path.display());
        path
    }

    /// Checks that the working tree has these paths as this release had them.
    pub fn assert_has_sources(self, paths: &[&str]) {
        let what = format!("comparing {paths:?} with release {}", self.version);
        process::run(git().args(["diff", "--stat", "--exit-code", self.commit, "--"]).args(paths), HANGS)
            .must_succeed(&what);
    }

    fn variable(self) -> String {
        format!("CAIRN_BIN_{}", self.version.replace('.', "_"))
    }

    fn cached(self) -> PathBuf {
        let home = || PathBuf::from(std::env::var_os("HOME").expect("HOME or XDG_CACHE_HOME is set")).join(".cache");
        let cache = std::env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()).map_or_else(home, PathBuf::from);
        let dir = cache.join(format!("cairn/release-{}", self.version));
        std::fs::create_dir_all(&dir).expect("create the cache directory");
        let lock = File::create(dir.join("lock")).expect("create the lock file");
        lock.lock().expect("lock the cache directory");
        let binary = dir.join("cairn");
        if !binary.exists() {
            self.build(&dir.join("source"), &binary);
        }
        binary
    }

    /// Builds the release from the history of this repository, in the profile of its own gate, which is tuned for
    /// compile time.
    fn build(self, source: &Path, binary: &Path) {
        std::fs::create_dir_all(source).expect("create the source directory");
        let archive = source.join("source.tar");
        let what = format!("git archive (in a shallow clone, run `git fetch --unshallow` or set {})", self.variable());
        process::run(git().args(["archive", self.commit, "-o"]).arg(&archive), HANGS).must_succeed(&what);
        process::run(Command::new("tar").arg("-xf").arg(&archive).current_dir(source), HANGS).must_succeed("tar");
        let mut cargo = Command::new("cargo");
        cargo.args(["build", "--locked", "--profile", "tested", "--bin", "cairn", "--target-dir", "target"]);
        // The compiler script of `cargo xtask` is for the present sources.
        cargo.env_remove("RUSTC_WORKSPACE_WRAPPER").current_dir(source);
        process::run(&mut cargo, BUILD_TIME_MAX).must_succeed(&format!("the build of release {}", self.version));
        std::fs::rename(source.join("target/tested/cairn"), binary).expect("keep the binary");
        std::fs::remove_dir_all(source).expect("remove the build directory");
    }
}

fn git() -> Command {
    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*"]).current_dir(workspace());
    git
}
