//! `cargo xtask check`: lints and tests for the changed crates and the crates that depend on them.
//!
//! Cargo itself limits linting and compiling to those crates; this module selects their tests, and the system
//! tests of their features.

mod features;

use crate::report::SYSTEM_TESTS;
use crate::resources::Needs;
use crate::{lints, steps};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;

/// The system tests that run after a change that can affect every crate.
const SMOKE_TESTS: [&str; 2] = ["simulator", "tools"];
/// A change below one of these paths can affect every crate.
const GLOBAL: [&str; 5] = ["Cargo.toml", "Cargo.lock", ".cargo", ".config", "clippy.toml"];

/// Checks what differs from the merge base with `--base REV`, which is `main` by default.
pub fn run(root: &Path, arguments: &[String]) -> ExitCode {
    let base = match arguments {
        [] => "main",
        [flag, base] if flag == "--base" => base,
        _ => return crate::usage(),
    };
    steps::task(root, "the check", Needs::GATE, || {
        let changed = changed_files(root, base)?;
        lints::quick(root)?;
        let Some(filter) = test_filter(root, &changed) else {
            println!("no crate differs from {base}, so no tests run");
            return lints::of_sources(root);
        };
        println!("testing {filter}");
        let affects = |is_source: fn(&str) -> bool| {
            changed.iter().any(|file| is_source(file) || file.starts_with("crates/services/mgmt/"))
        };
        let lints = || {
            let console = affects(is_console_source).then(|| crate::web::lint(root));
            let plug_ins = affects(is_plug_in_source).then(|| crate::integrations::check_types(root));
            steps::all([Some(lints::of_sources(root)), console, plug_ins].into_iter().flatten())
        };
        let built = crate::build::all(root)?;
        let arguments = ["--no-tests=warn".to_owned(), "-E".to_owned(), filter];
        let (linted, run) = lints::beside(lints, || steps::gate_tests(root, &arguments));
        steps::all([built.warnings, linted, run.and_then(|run| run.outcome)])
    })
}

/// Committed, uncommitted and untracked changes, relative to the root.
fn changed_files(root: &Path, base: &str) -> Result<Vec<String>, String> {
    let changed = crate::git(root, &["diff", "--name-only", "--no-renames", "-z", "--merge-base", base, "--"])?;
    let new = crate::git(root, &["ls-files", "--others", "--exclude-standard", "-z"])?;
    Ok((changed + &new).split_terminator('\0').map(str::to_owned).collect())
}

/// The nextest filter for a set of changed files, or `None` if no test depends on them.
fn test_filter(root: &Path, changed: &[String]) -> Option<String> {
    let has_change_in =
        |paths: &[&str]| changed.iter().any(|it| paths.iter().any(|path| Path::new(it).starts_with(path)));
    let packages: BTreeSet<String> = changed.iter().filter_map(|file| package_of(root, file)).collect();
    let mut modules: BTreeSet<&str> = changed.iter().flat_map(|file| features::modules_of(file)).collect();
    let mut dependants: Vec<String> = packages.iter().map(|name| format!("rdeps(={name})")).collect();
    if has_change_in(&GLOBAL) {
        dependants = vec!["all()".to_owned()];
        modules.extend(SMOKE_TESTS);
    }
    let parts = [
        (!dependants.is_empty()).then(|| format!("(({}) - package(={SYSTEM_TESTS}))", dependants.join(" | "))),
        (!modules.is_empty()).then(|| crate::system_tests_filter(modules)),
        has_change_in(&["tests/src", "tests/Cargo.toml", "tests/tests/it/main.rs"])
            .then(|| format!("package(={SYSTEM_TESTS})")),
    ];
    parts.into_iter().flatten().reduce(|filter, part| format!("{filter} | {part}"))
}

fn is_plug_in_source(file: &str) -> bool {
    file.starts_with("integrations/")
}

fn is_console_source(file: &str) -> bool {
    file.starts_with("web/")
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
        assert!(source.contains("rdeps(=cairn-nbd)") && source.contains("(hand_over|nbd|resize|tools)::"), "{source}");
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
        assert!(filter(&["web/src/main.tsx"]).unwrap().contains("test(/^(console)::/)"));
    }

    #[test]
    fn a_change_to_a_plug_in_selects_the_tests_of_the_plug_ins() {
        for files in [&["integrations/dev"][..], &["integrations/dev", "models/src/lib.rs"]] {
            assert!(filter(files).unwrap().contains("|integrations)::/)"));
        }
    }

    #[test]
    fn a_change_to_a_service_or_to_its_system_tests_selects_those() {
        for file in ["crates/services/alerts/src/lib.rs", "tests/tests/it/alerts.rs", "tests/tests/it/alerts/sinks.rs"]
        {
            assert!(filter(&[file]).unwrap().ends_with("(package(=cairn-tests) & test(/^(alerts)::/))"), "{file}");
        }
    }

    #[test]
    fn a_change_to_the_system_tests_selects_all_of_them() {
        assert!(filter(&["tests/src/cluster.rs"]).unwrap().ends_with(" | package(=cairn-tests)"));
    }
}
