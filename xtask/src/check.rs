//! `cargo xtask check`: lints and tests for the changed crates and the crates that depend on them.
//!
//! Cargo itself limits linting and compiling to those crates; this module selects their tests.

use crate::{lints, steps};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, ExitCode};

/// The package of the system tests. They run the `cairn` executable, a dependency that Cargo does not know.
const SYSTEM_TESTS: &str = "cairn-tests";
/// The system tests that run after a change to the product. The others mostly wait for timeouts; the gate runs them.
const SMOKE_TESTS: &str = "test(/^(simulator|tools)::/)";
/// A change below one of these paths can affect every crate.
const GLOBAL: [&str; 5] = ["Cargo.toml", "Cargo.lock", ".cargo", ".config", "clippy.toml"];

/// Checks what differs from the merge base with `--base REV`, which is `main` by default.
pub fn run(root: &Path, arguments: &[String]) -> ExitCode {
    let base = match arguments {
        [] => "main",
        [flag, base] if flag == "--base" => base,
        _ => return crate::usage(),
    };
    steps::finish("the check", || {
        steps::require_nextest()?;
        let changed = changed_files(root, base)?;
        lints::quick(root)?;
        let Some(filter) = test_filter(root, &changed) else {
            println!("no crate differs from {base}, so no tests run");
            return lints::of_sources(root);
        };
        println!("testing {filter}");
        steps::build(root)?;
        let affects = |is_source: fn(&str) -> bool| {
            changed.iter().any(|file| is_source(file) || file.starts_with("crates/services/mgmt/"))
        };
        let lints = || {
            let console = affects(is_console_source).then(|| crate::web::lint(root));
            let plug_ins = affects(is_plug_in_source).then(|| crate::integrations::check_types(root));
            steps::all([Some(lints::of_sources(root)), console, plug_ins].into_iter().flatten())
        };
        lints::beside(lints, || steps::gate_tests(root, &["--no-tests=warn".to_owned(), "-E".to_owned(), filter]))
    })
}

/// Committed, uncommitted and untracked changes, relative to the root.
fn changed_files(root: &Path, base: &str) -> Result<Vec<String>, String> {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).current_dir(root).output();
        let output = output.map_err(|error| format!("git could not start: {error}"))?;
        if !output.status.success() {
            return Err(format!("git {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim()));
        }
        Ok(String::from_utf8_lossy(&output.stdout).split_terminator('\0').map(str::to_owned).collect::<Vec<_>>())
    };
    let changed = git(&["diff", "--name-only", "--no-renames", "-z", "--merge-base", base, "--"])?;
    Ok([changed, git(&["ls-files", "--others", "--exclude-standard", "-z"])?].concat())
}

/// The nextest filter for a set of changed files, or `None` if they belong to no crate.
fn test_filter(root: &Path, changed: &[String]) -> Option<String> {
    let packages: BTreeSet<String> = changed.iter().filter_map(|file| package_of(root, file)).collect();
    let is_global = changed.iter().any(|file| GLOBAL.iter().any(|path| Path::new(file).starts_with(path)));
    let has_plug_in = changed.iter().any(|file| is_plug_in_source(file));
    let plug_in_tests = has_plug_in.then(|| format!("(package(={SYSTEM_TESTS}) & test(/^integrations::/))"));
    let dependants = match (is_global, packages.is_empty()) {
        (true, _) => "all()".to_owned(),
        (false, true) => return plug_in_tests,
        (false, false) => packages.iter().map(|name| format!("rdeps(={name})")).collect::<Vec<_>>().join(" | "),
    };
    let mut filter = format!("(({dependants}) - package(={SYSTEM_TESTS}))");
    if packages.contains(SYSTEM_TESTS) {
        filter += &format!(" | package(={SYSTEM_TESTS})");
    } else if is_global || changed.iter().any(|file| is_product_source(file)) {
        filter += &format!(" | (package(={SYSTEM_TESTS}) & {SMOKE_TESTS})");
    }
    if changed.iter().any(|file| is_console_source(file)) {
        filter += &format!(" | (package(={SYSTEM_TESTS}) & test(/^console::/))");
    }
    if let Some(tests) = plug_in_tests {
        filter += &format!(" | {tests}");
    }
    Some(filter)
}

fn is_plug_in_source(file: &str) -> bool {
    file.starts_with("integrations/")
}

fn is_console_source(file: &str) -> bool {
    file.starts_with("web/")
}

/// True for a file that can change the `cairn` executable.
fn is_product_source(file: &str) -> bool {
    ["bins/", "crates/", "sim/"].iter().any(|prefix| file.starts_with(prefix)) && !file.contains("/tests/")
}

/// The name in the nearest package manifest above `file`.
fn package_of(root: &Path, file: &str) -> Option<String> {
    let file = if is_console_source(file) { "crates/services/console/build.rs" } else { file };
    Path::new(file).ancestors().skip(1).find_map(|dir| {
        let manifest = std::fs::read_to_string(root.join(dir).join("Cargo.toml")).ok()?;
        crate::layers::package_name(&manifest).map(str::to_owned)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(files: &[&str]) -> Option<String> {
        test_filter(&crate::root(), &files.iter().map(|file| (*file).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn a_change_selects_its_crate_and_the_dependants() {
        let source = filter(&["crates/front/nbd/src/deleted.rs", "README.md"]).unwrap();
        assert!(source.contains("rdeps(=cairn-nbd)") && source.contains(SMOKE_TESTS), "{source}");
        let tests = filter(&["crates/server/store/tests/it/main.rs", "models/src/lib.rs"]).unwrap();
        assert_eq!(tests, "((rdeps(=cairn-models) | rdeps(=cairn-store)) - package(=cairn-tests))");
    }

    #[test]
    fn documents_select_nothing_and_workspace_files_select_every_crate() {
        assert_eq!(filter(&["README.md", "docs/testing.md"]), None);
        assert!(filter(&["Cargo.lock"]).unwrap().contains("all()"));
    }

    #[test]
    fn a_change_to_the_console_selects_the_browser_tests() {
        assert!(filter(&["web/src/main.tsx"]).unwrap().contains("test(/^console::/)"));
    }

    #[test]
    fn a_change_to_a_plug_in_selects_the_tests_of_the_plug_ins() {
        for files in [&["integrations/dev"][..], &["integrations/dev", "models/src/lib.rs"]] {
            assert!(filter(files).unwrap().contains("test(/^integrations::/)"));
        }
    }

    #[test]
    fn a_change_to_the_system_tests_selects_all_of_them() {
        assert!(filter(&["tests/src/cluster.rs"]).unwrap().ends_with(" | package(=cairn-tests)"));
    }
}
