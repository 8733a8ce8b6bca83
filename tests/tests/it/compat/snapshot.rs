//! Snapshots of an interface: sets of facts, one on each line, that were recorded from a release.
//!
//! A fact that held must keep holding. Demands on the caller are the exception: they may go away, but not be added.

use super::release::Release;
use super::{assert_none, read_lines, write_lines};
use cairn_tests::process;
use std::collections::BTreeSet;

pub type Facts = BTreeSet<String>;

/// Separates a subject from something that a caller must give it.
pub const REQUIRES: &str = ": requires ";
/// Follows a subject. Only a subject that a release had can have a new demand.
pub const EXISTS: &str = ": exists";

/// What would make a program fail, or mean something else, that worked with `old`.
pub fn breaks(old: &Facts, new: &Facts) -> Vec<String> {
    let lost = old.difference(new).filter(|fact| !fact.contains(REQUIRES));
    let was_there = |(subject, _): (&str, &str)| old.contains(&format!("{subject}{EXISTS}"));
    let required = new.difference(old).filter(|fact| fact.split_once(REQUIRES).is_some_and(was_there));
    lost.map(|fact| format!("lost: {fact}")).chain(required.map(|fact| format!("new:  {fact}"))).collect()
}

/// With `CAIRN_RECORD_SNAPSHOT` set, the release of the binary under test, which must be a published one.
pub fn being_recorded() -> Option<Release> {
    std::env::var_os("CAIRN_RECORD_SNAPSHOT")?;
    Some(Release::of(&process::binary()).expect("only a published release is recorded"))
}

/// Compares `found` with the snapshot `name` of `first` and of each later release, or records it.
#[track_caller]
pub fn assert_kept(name: &str, first: Release, found: &Facts) {
    let recorded = being_recorded().map(|release| release.version);
    for release in first.and_later() {
        let version = release.version;
        if recorded == Some(version) {
            let comment = format!("Recorded from the binary of release {version}. Do not edit.");
            return write_lines(&release.file(name), &comment, found);
        }
        let old = read_lines(&release.file(name));
        assert!(!old.is_empty(), "{name} of release {version} is empty");
        assert_none(&format!("this breaks programs that work with release {version} ({name})"), breaks(&old, found));
    }
}

/// Checks a comparison: `facts` reads `text` before and after each replacement.
#[track_caller]
pub fn assert_verdicts(text: &str, facts: impl Fn(&str) -> Facts, allowed: &[(&str, &str)], broken: &[(&str, &str)]) {
    let old = facts(text);
    let breaks_after = |from: &str, to: &str| {
        assert!(text.contains(from), "the sample has no {from}");
        breaks(&old, &facts(&text.replace(from, to)))
    };
    for (from, to) in allowed {
        assert_none(&format!("{from} to {to} is allowed"), breaks_after(from, to));
    }
    for (from, to) in broken {
        assert!(!breaks_after(from, to).is_empty(), "{from} to {to} went unnoticed");
    }
}
