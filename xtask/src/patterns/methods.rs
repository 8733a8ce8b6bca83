//! Types with so many methods that they must have several concerns.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const METHODS_MAX: usize = 100;

/// The functions in the inherent `impl` blocks of each crate and type name.
#[derive(Default)]
pub struct Counts(BTreeMap<(PathBuf, String), usize>);

impl Counts {
    pub fn add(&mut self, path: &Path, text: &str) {
        let package: PathBuf = path.iter().take_while(|part| *part != "src").collect();
        let mut owner = None;
        for line in text.lines() {
            if line.starts_with("impl") {
                owner = implemented_type(line);
            } else if line == "}" {
                owner = None;
            } else if let Some(owner) = owner
                && is_method(line)
            {
                *self.0.entry((package.clone(), owner.to_owned())).or_default() += 1;
            }
        }
    }

    pub fn large_types(&self) -> Vec<String> {
        let large = self.0.iter().filter(|(_, count)| **count > METHODS_MAX);
        large.map(|((package, name), count)| format!("{}: `{name}` has {count} methods", package.display())).collect()
    }
}

/// `Name` in `impl<T: Bound<U>> path::Name<T> {`, and `None` for the implementation of a trait.
fn implemented_type(header: &str) -> Option<&str> {
    if header.contains(" for ") {
        return None;
    }
    let mut depth = 0;
    let (_, rest) = header.split_once(|character| {
        depth += i32::from(character == '<') - i32::from(character == '>');
        depth == 0 && character == ' '
    })?;
    rest.split(['<', ' ']).next()?.rsplit("::").next()
}

fn is_method(line: &str) -> bool {
    let Some(member) = line.strip_prefix("    ") else { return false };
    let has_keyword = ["fn ", "pub", "async ", "const ", "unsafe "].iter().any(|keyword| member.starts_with(keyword));
    has_keyword && member.contains("fn ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_methods_of_a_type_are_summed_over_the_files_of_its_crate() {
        let methods = "    pub(crate) fn f() {\n        fn inner() {}\n    }\n".repeat(51);
        let mut counts = Counts::default();
        counts.add(Path::new("a/src/one.rs"), &format!("impl<K: Base<u8> + Send> Core<K> {{\n{methods}}}\n"));
        counts.add(Path::new("a/src/two.rs"), &format!("impl Process for Core {{\n{methods}}}\n"));
        counts.add(Path::new("b/src/lib.rs"), &format!("impl Core {{\n{methods}}}\n"));
        assert!(counts.large_types().is_empty());
        counts.add(Path::new("a/src/sub/three.rs"), &format!("impl super::Core {{\n{methods}}}\n"));
        assert_eq!(counts.large_types(), ["a: `Core` has 102 methods"]);
    }
}
