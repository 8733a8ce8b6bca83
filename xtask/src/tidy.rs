//! What a machine can check of the house style.

use std::path::Path;

const CODE_MAP: &str = "ARCHITECTURE.md";
/// Longest line, in characters.
const COLUMNS_MAX: usize = 120;

/// Gives a line per breach.
pub fn check(root: &Path) -> Vec<String> {
    let mut problems = crate::layers::check(root);
    problems.extend(crate::docs::check(root));
    for path in crate::tracked(root, ".rs") {
        let Ok(text) = std::fs::read_to_string(root.join(&path)) else { continue };
        let name = path.display();
        problems.extend(crate::layers::check_imports(&path, &text));
        // Tests and generated entry points explain themselves; every other file says what it is for.
        let is_test =
            path.components().any(|part| part.as_os_str() == "tests") || name.to_string().ends_with("tests.rs");
        if !is_test && !text.starts_with("//!") {
            problems.push(format!("{name}:1: the file does not begin with `//!` and its purpose"));
        }
        for (number, line) in text.lines().enumerate() {
            if path.starts_with("crates") && includes_from_outside(&path, line) {
                problems.push(format!("{name}:{}: includes a file outside its crate; read it at run time", number + 1));
            }
            // Code is rustfmt's business; it leaves comments alone.
            let comment = line.trim_start().starts_with("//");
            if comment && line.chars().count() > COLUMNS_MAX && !line.contains("http") {
                problems.push(format!("{name}:{}: longer than {COLUMNS_MAX} columns", number + 1));
            }
        }
    }
    let manifests = crate::tracked(root, "Cargo.toml");
    let code_map = std::fs::read_to_string(root.join(CODE_MAP)).unwrap_or_default();
    for path in manifests.iter().filter(|path| path.starts_with("crates")) {
        let dir = path.parent().expect("a manifest is in a directory").display();
        if !code_map.contains(&format!("`{dir}`")) {
            problems.push(format!("{CODE_MAP}: the table of crates lacks `{dir}`"));
        }
        let text = std::fs::read_to_string(root.join(path)).unwrap_or_default();
        if !text.contains("[lints]\nworkspace = true") {
            problems.push(format!("{}: does not take the lints of the workspace", path.display()));
        }
    }
    problems
}

/// Cargo watches such a file in the checkout that compiled it, and so misses a change in another that shares the build.
fn includes_from_outside(source: &Path, line: &str) -> bool {
    // Below `crates/GROUP/NAME`.
    let depth = source.components().count().saturating_sub(4);
    let way_out = "../".repeat(depth + 1);
    ["include_str!(\"", "include_bytes!(\"", "#[path = \""].iter().any(|it| line.contains(&format!("{it}{way_out}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crate_includes_only_its_own_files() {
        let source = Path::new("crates/volume/layers/src/packs/record.rs");
        assert!(!includes_from_outside(source, r#"include_bytes!("../../tests/data/pack.bin")"#));
        assert!(includes_from_outside(source, r#"include_str!("../../../client/README.md")"#));
    }
}
