//! The order of the tests: those that failed when they last ran start first.

use crate::hangs::HangLimits;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// In the target directory: a test's name on each line.
const FAILED: &str = "failed-tests";
/// For each setting the first override that matches applies, so ours goes before this line.
const OVERRIDES: &str = "[[profile.default.overrides]]\n";

/// Writes `.config/nextest.toml` with these limits and the failed tests first, and returns the path of the copy.
pub fn config(root: &Path, limits: HangLimits) -> Result<PathBuf, String> {
    let source = root.join(".config/nextest.toml");
    let text = std::fs::read_to_string(&source).map_err(|error| format!("read {}: {error}", source.display()))?;
    let copy = crate::target::dir().join("nextest.toml");
    std::fs::write(&copy, with_first(&limits.apply(&text), &failed()))
        .map_err(|error| format!("write {}: {error}", copy.display()))?;
    Ok(copy)
}

/// Remembers the failures of a JUnit report, and forgets those of the tests that it has passed.
pub fn remember(report: &str) {
    let lines: String = updated(failed(), report).iter().map(|name| format!("{name}\n")).collect();
    if let Err(error) = std::fs::write(crate::target::dir().join(FAILED), lines) {
        eprintln!("warning: cannot remember the failed tests: {error}");
    }
}

fn failed() -> BTreeSet<String> {
    std::fs::read_to_string(crate::target::dir().join(FAILED)).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn updated(mut failed: BTreeSet<String>, report: &str) -> BTreeSet<String> {
    let cases = crate::report::cases(report);
    failed.retain(|name| cases.iter().all(|case| case.name != name));
    failed.extend(cases.iter().filter(|case| case.has_failed).map(|case| case.name.to_owned()));
    failed
}

fn with_first(config: &str, tests: &BTreeSet<String>) -> String {
    let filter: String = tests.iter().map(|name| format!(" | test(={name})")).collect();
    config.replacen(OVERRIDES, &format!("{OVERRIDES}filter = \"none(){filter}\"\npriority = 100\n\n{OVERRIDES}"), 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_test_starts_first_until_it_has_passed() {
        let report = r#"<testcase name="a::fixed" classname="x" time="1"/>
            <testcase name="b::new" classname="x" time="1"><failure type="test failure"/></testcase>"#;
        let failed = updated(["a::fixed", "c::not_run"].map(str::to_owned).into(), report);
        let config = with_first(&std::fs::read_to_string(crate::root().join(".config/nextest.toml")).unwrap(), &failed);
        let first = config.split(OVERRIDES).nth(1).unwrap();
        assert_eq!(first, "filter = \"none() | test(=b::new) | test(=c::not_run)\"\npriority = 100\n\n");
    }
}
