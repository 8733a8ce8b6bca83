//! The checker accepts what the guide allows, and nothing beside it.

use super::*;

fn name(text: &str) -> Name {
    (InodeId::ROOT, text.to_owned())
}

/// The files `a` and `b`, with inodes 10 and 11, were written and closed in that order.
fn two_files(is_durable: bool) -> (History, [NodeIndex; 2]) {
    let mut history = History::default();
    let nodes = [("a", 10), ("b", 11)].map(|(text, inode)| {
        let file = history.begin_create(name(text), false);
        history.set_inode(file, InodeId(inode));
        history.begin_version(file, |content| content.extend(text.repeat(2).bytes()));
        history.begin_close(file);
        history.complete(is_durable);
        file
    });
    (history, nodes)
}

fn passes_audit(mut history: History, doubts: &[Doubt], files: &[(&str, &str)]) -> bool {
    doubts.iter().for_each(|doubt| history.raise(*doubt));
    let entry = |(text, content): &(&str, &str)| {
        (name(text), (InodeId(if *text == "a" { 10 } else { 11 }), Some(content.as_bytes().to_vec())))
    };
    let begun = history.begin();
    history.audit(&begun, files.iter().map(entry).collect()).is_ok()
}

#[test]
fn an_observation_sees_what_had_completed_before_it_began() {
    let (mut history, [a, b]) = two_files(false);
    let before = history.begin();
    history.begin_change(|names| _ = names.remove(&name("a")));
    history.begin_version(b, |content| content.push(b'!'));
    history.begin_close(b);
    history.complete(false);
    let after = history.begin();
    assert_eq!(history.check_name(&before, &name("a"), Some(InodeId(10))), Ok(Some(a)));
    assert_eq!(history.check_name(&before, &name("a"), None), Ok(None));
    assert!(history.check_name(&after, &name("a"), Some(InodeId(10))).is_err());
    assert!(history.check_name(&before, &name("a"), Some(InodeId(11))).is_err());
    assert!(history.check_name(&before, &name("b"), None).is_err());
    assert!(history.check_content(&before, b, b"bb").is_ok());
    assert!(history.check_content(&after, b, b"bb").is_err());
    assert!(history.check_content(&before, b, b"aa").is_err());
    assert!(history.check_content(&before, b, b"bb\0").is_err());
    assert!(history.check_size(&after, b, 2).is_err());
}

#[test]
fn a_crash_leaves_the_tree_of_one_moment() {
    let after_crash = |files: &[_]| passes_audit(two_files(false).0, &[Doubt::Uncommitted], files);
    assert!(after_crash(&[]));
    assert!(after_crash(&[("a", "aa"), ("b", "")]));
    assert!(!after_crash(&[("b", "bb")]));
    assert!(!after_crash(&[("a", ""), ("b", "")]));
    assert!(passes_audit(two_files(false).0, &[Doubt::Uncommitted, Doubt::Unordered], &[("b", "bb")]));
    assert!(!passes_audit(two_files(true).0, &[Doubt::Uncommitted], &[("a", "aa")]));
}

#[test]
fn a_power_cut_takes_only_what_was_not_synced() {
    let after_cut = |files: &[_]| {
        let (mut history, [a, _]) = two_files(false);
        history.note_file_sync(a, true);
        passes_audit(history, &[Doubt::Uncommitted, Doubt::Unflushed], files)
    };
    assert!(after_cut(&[("a", "aa"), ("b", "")]));
    assert!(!after_cut(&[("a", "aa"), ("b", "\0\0")]));
    assert!(!after_cut(&[("a", "aa"), ("b", "aa")]));
    assert!(!after_cut(&[("a", "")]));
    assert!(!after_cut(&[]));
}

#[test]
fn a_synced_directory_keeps_its_names() {
    let (mut history, _) = two_files(false);
    history.note_directory_sync(InodeId::ROOT);
    assert!(!passes_audit(history, &[Doubt::Uncommitted], &[("a", "aa")]));
}
