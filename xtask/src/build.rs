//! The build of the executables and the tests, which is also clippy's run: see the script `xtask/rustc`.

use crate::steps::{self, FEATURES, Outcome};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Output;

const COMPILER: &str = include_str!("../rustc");

/// What Cargo has said of a build. It repeats that of the crates that it did not have to compile.
pub struct Built {
    pub test_executable_count: usize,
    /// Those of the compiler and of clippy.
    pub warnings: Outcome,
}

/// Builds the executables and the tests, installs the packages of the console's tests, and generates the Python
/// client.
pub fn all(root: &Path) -> Result<Built, String> {
    let built = std::thread::scope(|scope| {
        // It mostly waits for the network.
        let installed = scope.spawn(|| crate::web::install(root));
        let built = compile(root);
        installed.join().expect("the step does not panic").and(built)
    })?;
    crate::integrations::generate(root).map(|()| built)
}

/// Builds the executables, the examples and the tests.
pub fn compile(root: &Path) -> Result<Built, String> {
    steps::timed("build", || {
        let mut build = steps::cargo(root, "build");
        build.args(["--all-targets", "--features", FEATURES, "--quiet"]);
        build.args(["--color=never", "--message-format=json-render-diagnostics"]);
        let Output { status, stdout, stderr } = build.output().map_err(|error| format!("start cargo: {error}"))?;
        let diagnostics = String::from_utf8_lossy(&stderr);
        eprint!("{diagnostics}");
        if !status.success() {
            return Err(format!("cargo ended with {status}"));
        }
        Ok(Built::from_output(&String::from_utf8_lossy(&stdout), &diagnostics))
    })
}

/// Where [`install_compiler`] puts the script. Cargo keeps a separate build for each such path, so the path is the same
/// for all checkouts, and changes with the script.
pub fn compiler() -> PathBuf {
    let mut hasher = DefaultHasher::new();
    COMPILER.hash(&mut hasher);
    crate::target::dir().join(format!("rustc-{:016x}", hasher.finish()))
}

/// Copies `xtask/rustc` and `clippy.toml` to the target directory. In a checkout, Cargo would go on watching the
/// `clippy.toml` of the one that compiled a crate last.
pub fn install_compiler(root: &Path) -> Outcome {
    let rules = std::fs::read(root.join("clippy.toml")).map_err(|error| format!("read clippy.toml: {error}"))?;
    install(&crate::target::dir().join("clippy.toml"), &rules, 0o644)?;
    install(&compiler(), COMPILER.as_bytes(), 0o755)
}

/// A file that has this content already keeps its time.
fn install(path: &Path, content: &[u8], mode: u32) -> Outcome {
    if std::fs::read(path).is_ok_and(|present| present == content) {
        return Ok(());
    }
    let written = std::fs::write(path, content);
    let written = written.and_then(|()| std::fs::set_permissions(path, PermissionsExt::from_mode(mode)));
    written.map_err(|error| format!("write {}: {error}", path.display()))
}

impl Built {
    fn from_output(messages: &str, diagnostics: &str) -> Self {
        // Each line is an object, in which `test` is the last field of `profile`.
        let test_executable_count = messages.lines().filter(|it| it.contains(r#""test":true},"features""#)).count();
        // Cargo's own warnings, such as those about the network, point at no source.
        let places = diagnostics.lines().filter_map(|line| line.trim_start().strip_prefix("--> "));
        let places: Vec<&str> = places.collect();
        let warnings =
            if places.is_empty() { Ok(()) } else { Err(format!("the build has warnings at {}", places.join(", "))) };
        Self { test_executable_count, warnings }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_about_a_source_counts_and_one_about_the_network_does_not() {
        let warnings = |diagnostics: &str| Built::from_output("", diagnostics).warnings;
        assert_eq!(warnings("warning: spurious network error (3 tries remaining)\n"), Ok(()));
        let lint = "warning: unneeded `return` statement\n  --> sim/src/a.rs:12:5\n   |\n";
        assert_eq!(warnings(lint), Err("the build has warnings at sim/src/a.rs:12:5".to_owned()));
    }

    /// Else the gate would pass without any lint.
    #[test]
    fn clippy_compiles_tests_examples_and_build_scripts() {
        if !std::process::Command::new("clippy-driver").arg("--version").output().is_ok_and(|it| it.status.success()) {
            return cairn_testkit::skip("clippy is not installed");
        }
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("a/examples")).unwrap();
        for (source, kind, is_linted) in [
            ("a/lib.rs", ["--cap-lints=warn", "--test"], true),
            ("a/bench.rs", ["--cfg", "test"], true),
            ("a/examples/b.rs", ["--crate-type", "bin"], true),
            ("a/build.rs", ["--crate-type", "bin"], true),
            ("a/lib.rs", ["--crate-type", "lib"], false),
        ] {
            std::fs::write(dir.path().join(source), "pub fn main() { return; }").unwrap();
            let mut script = std::process::Command::new(crate::root().join("xtask/rustc"));
            script.env_remove("CAIRN_INCREMENTAL");
            let output =
                script.args(["rustc", source, "--emit=metadata"]).args(kind).current_dir(&dir).output().unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() && said.contains("needless_return") == is_linted, "{source}: {said}");
        }
    }
}
