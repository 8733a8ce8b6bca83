//! Counts the patterns that make code hard to read. `tests/patterns.txt` has their limits, which may only fall.
//!
//! The search reads text as rustfmt lays it out, because parsing the workspace would take longer than all other lints.

mod comments;
mod methods;
mod statements;
mod types;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

const LIMITS: &str = "tests/patterns.txt";
const LARGE_TYPES: &str = "large-types";

struct Pattern {
    name: &'static str,
    /// Tests may compare messages and compute with plain numbers.
    is_allowed_in_tests: bool,
    /// Returns the byte offset of each occurrence.
    find: fn(&str) -> Vec<usize>,
}

const PATTERNS: [Pattern; 9] = [
    Pattern { name: "joined-assignments", is_allowed_in_tests: false, find: statements::joined_assignments },
    Pattern { name: "joined-lets", is_allowed_in_tests: false, find: statements::joined_lets },
    Pattern { name: "tuple-parameters", is_allowed_in_tests: false, find: statements::tuple_parameters },
    Pattern { name: "bool-matches", is_allowed_in_tests: false, find: statements::bool_matches },
    Pattern { name: "short-docs", is_allowed_in_tests: false, find: comments::short_docs },
    Pattern { name: "string-errors", is_allowed_in_tests: true, find: types::string_errors },
    Pattern { name: "public-string-errors", is_allowed_in_tests: true, find: types::public_string_errors },
    Pattern { name: "error-text-matches", is_allowed_in_tests: true, find: types::error_text_matches },
    Pattern { name: "bare-nanoseconds", is_allowed_in_tests: true, find: types::bare_nanoseconds },
];

/// For each pattern, its occurrences as `PATH:LINE: TEXT`.
type Findings = BTreeMap<&'static str, Vec<String>>;

/// Returns a line for each count that differs from its limit.
pub fn check(root: &Path) -> Vec<String> {
    match std::fs::read_to_string(root.join(LIMITS)) {
        Ok(limits) => compare(&search(root), &limits),
        Err(error) => vec![format!("{LIMITS}: {error}")],
    }
}

pub fn list(root: &Path) -> ExitCode {
    for (name, places) in search(root) {
        for place in places {
            println!("{name} {place}");
        }
    }
    ExitCode::SUCCESS
}

fn search(root: &Path) -> Findings {
    let mut findings = Findings::new();
    let mut methods = methods::Counts::default();
    for path in crate::tracked(root, ".rs") {
        // Their tests hold examples of every pattern.
        if path.starts_with("xtask/src/patterns") {
            continue;
        }
        let Ok(text) = std::fs::read_to_string(root.join(&path)) else { continue };
        let product = product_code(&path, &text);
        methods.add(&path, product);
        for pattern in &PATTERNS {
            let searched = if pattern.is_allowed_in_tests { product } else { &text };
            let places = (pattern.find)(searched).into_iter().map(|offset| describe(&path, &text, offset));
            findings.entry(pattern.name).or_default().extend(places);
        }
    }
    findings.insert(LARGE_TYPES, methods.large_types());
    findings
}

/// The text of a file below `crates/` without its tests, and nothing of other files.
fn product_code<'a>(path: &Path, text: &'a str) -> &'a str {
    let name = path.to_string_lossy();
    let is_test = name.contains("/tests/") || name.ends_with("tests.rs");
    if is_test || !name.starts_with("crates/") || !name.contains("/src/") {
        return "";
    }
    text.find("mod tests {").map_or(text, |end| &text[..end])
}

fn describe(path: &Path, text: &str, offset: usize) -> String {
    let number = text[..offset].matches('\n').count() + 1;
    format!("{}:{number}: {}", path.display(), line_at(text, offset))
}

/// The line that contains `offset`, without its indentation.
fn line_at(text: &str, offset: usize) -> &str {
    let start = text[..offset].rfind('\n').map_or(0, |newline| newline + 1);
    text[start..].lines().next().unwrap_or_default().trim_start()
}

/// The offsets of `needle`, except in lines that are comments.
fn in_code<'a>(text: &'a str, needle: &'a str) -> impl Iterator<Item = usize> + 'a {
    let offsets = text.match_indices(needle).map(|(offset, _)| offset);
    offsets.filter(|&offset| !line_at(text, offset).starts_with("//"))
}

fn compare(findings: &Findings, limits: &str) -> Vec<String> {
    let limits: BTreeMap<&str, &str> = limits.lines().filter_map(|line| line.split_once(' ')).collect();
    let mut problems = Vec::new();
    for (name, places) in findings {
        let count = places.len();
        let Some(limit) = limits.get(name).and_then(|limit| limit.trim().parse::<usize>().ok()) else {
            problems.push(format!("{LIMITS}: no limit for {name}"));
            continue;
        };
        if count > limit {
            problems.push(format!("{LIMITS}: {name} rose from {limit} to {count}; `cargo xtask patterns` lists them"));
        } else if count < limit {
            problems.push(format!("{LIMITS}: {name} fell to {count}; lower its limit"));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_must_equal_its_limit() {
        let findings = Findings::from([("short-docs", vec![String::new(); 2])]);
        assert!(compare(&findings, "# A comment.\nshort-docs 2\n").is_empty());
        assert!(compare(&findings, "short-docs 1")[0].contains("rose from 1 to 2"));
        assert!(compare(&findings, "short-docs 3")[0].contains("lower its limit"));
        assert!(compare(&findings, "short-docs many")[0].contains("no limit"));
    }
}
