//! `tests/soak.txt`: the commit on which each shard last passed.

use super::shards::{self, Shard};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

/// Relative to the root.
pub const FILE: &str = "tests/soak.txt";
const HEADER: &str = "# The shards of the soak: the commit on which each last passed, and the minutes that it took.\n\
                      # `cargo xtask soak` writes this file; see docs/testing.md.\n";
const NEVER: &str = "never";

/// The last pass of each shard that has one.
#[derive(Default)]
pub struct Passes(BTreeMap<String, Pass>);

/// One pass of a shard.
pub struct Pass {
    pub commit: String,
    pub minutes: u64,
}

impl Passes {
    /// Reads the file of a checkout.
    pub fn read(root: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(root.join(FILE)).map_err(|error| format!("read {FILE}: {error}"))?;
        Self::parse(&text).map_err(|line| format!("{FILE}: {line:?} is not `SHARD COMMIT MINUTES` or `SHARD {NEVER}`"))
    }

    /// The error is the first line that is malformed.
    fn parse(text: &str) -> Result<Self, &str> {
        let mut passes = Self::default();
        for line in text.trim_start_matches('\u{feff}').lines().filter(|line| !line.starts_with('#')) {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] | [_, NEVER] => {}
                [name, commit, minutes] if commit.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                    let pass = Pass { commit: commit.to_owned(), minutes: minutes.parse().map_err(|_| line)? };
                    passes.0.insert(name.to_owned(), pass);
                }
                _ => return Err(line),
            }
        }
        Ok(passes)
    }

    /// Enters a pass into the file of a checkout.
    pub fn record(root: &Path, shard: &Shard, pass: Pass) -> Result<(), String> {
        let mut passes = Self::read(root)?;
        passes.0.insert(shard.name.to_owned(), pass);
        std::fs::write(root.join(FILE), passes.text()).map_err(|error| format!("write {FILE}: {error}"))
    }

    fn text(&self) -> String {
        shards::ALL.iter().fold(HEADER.to_owned(), |text, shard| text + &self.line(shard) + "\n")
    }

    /// The line of a shard in the file.
    pub fn line(&self, shard: &Shard) -> String {
        let pass = self.0.get(shard.name).map(|pass| format!("{} {}", pass.commit, pass.minutes));
        format!("{:15} {}", shard.name, pass.as_deref().unwrap_or(NEVER))
    }

    /// All shards with the age of their last pass, oldest first. `age` counts the commits since a commit. A shard that
    /// has never passed has no age and comes first, and so does one whose commit is unknown.
    pub fn stalest_first(&self, age: impl Fn(&str) -> Option<u64>) -> Vec<(&'static Shard, Option<u64>)> {
        let aged = shards::ALL.iter().map(|shard| (shard, self.0.get(shard.name).and_then(|pass| age(&pass.commit))));
        let mut aged: Vec<_> = aged.collect();
        aged.sort_by_key(|(_, age)| Reverse(age.unwrap_or(u64::MAX)));
        aged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_file_has_every_shard_once() {
        let root = crate::root();
        assert_eq!(std::fs::read_to_string(root.join(FILE)).unwrap(), Passes::read(&root).unwrap().text());
    }

    #[test]
    fn shards_without_a_known_pass_come_first_and_then_the_oldest() {
        let passes = Passes::parse("simulator 01 9\r\nplanted 30 9\nfuzz  dead 9\nchaos never\n\ngone 99 1").unwrap();
        let order = passes.stalest_first(|commit| commit.parse().ok());
        let order: Vec<_> = order.into_iter().map(|(shard, age)| (shard.name, age)).collect();
        assert_eq!(order[..2], [("fuzz", None), ("chaos", None)]);
        assert_eq!(order[order.len() - 2..], [("planted", Some(30)), ("simulator", Some(1))]);
    }

    #[test]
    fn a_malformed_line_is_named() {
        for line in ["<<<<<<< HEAD", "fuzz 1a2b", "fuzz --all 3", "fuzz 1a2b soon"] {
            assert_eq!(Passes::parse(line).err(), Some(line));
        }
    }
}
