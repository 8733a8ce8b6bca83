//! Tests of the two promises of `docs/compatibility.md`: stored data keeps opening, and programs keep working.

mod client_example;
mod commands;
mod fixtures;
mod flags;
mod install;
pub mod release;
mod schema;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The root of the workspace.
fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests are in the workspace")
}

/// A file of release 0.1.0 in `tests/fixtures`.
fn released(name: &str) -> PathBuf {
    workspace().join("tests/fixtures/0.1.0").join(name)
}

/// The lines of a snapshot or lock file, without comments.
fn read_lines(path: &Path) -> BTreeSet<String> {
    let text = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}

fn write_lines<'a>(path: &Path, comment: &str, lines: impl IntoIterator<Item = &'a String>) {
    let text = lines.into_iter().fold(format!("# {comment}\n"), |text, line| text + line + "\n");
    std::fs::write(path, text).unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
}

/// Reads a snapshot of release 0.1.0. With `CAIRN_RECORD_SNAPSHOT` set, `found` is first recorded as that snapshot,
/// provided that the binary under test is that release.
fn snapshot(name: &str, found: &BTreeSet<String>) -> BTreeSet<String> {
    if std::env::var_os("CAIRN_RECORD_SNAPSHOT").is_some() {
        release::assert_is_released(&cairn_tests::process::binary());
        write_lines(&released(name), "Recorded from the binary of release 0.1.0. Do not edit.", found);
    }
    let lines = read_lines(&released(name));
    assert!(!lines.is_empty(), "{name} is empty");
    lines
}

/// Fails with all of `problems`, one on each line.
#[track_caller]
fn assert_none(what: &str, problems: impl IntoIterator<Item = impl AsRef<str>>) {
    let list: String = problems.into_iter().map(|problem| format!("\n  {}", problem.as_ref())).collect();
    assert!(list.is_empty(), "{what}:{list}");
}
