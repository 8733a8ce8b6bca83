use super::*;

fn file(content: &[u8]) -> Node {
    Node { mode: 0o600, xattr: None, content: Some(content.into()) }
}

/// A tree whose only file gets each of `contents` in turn: from the tick beside it to two ticks later.
fn history(number: usize, contents: &[(u64, &str)]) -> History {
    let mut history = History::new(number);
    let node = history.new_node();
    for (tick, content) in contents {
        history.begin(*tick, format!("write {content}"), |state| {
            state.names.insert(format!("{ROOT}/{number}-0"), node);
            state.nodes.insert(node, file(content.as_bytes()));
        });
        history.end(tick + 2);
    }
    history
}

/// The file of each tree.
fn listing(contents: &[&str]) -> Listing {
    let entry = |(number, content): (usize, &&str)| {
        let node = file(content.as_bytes());
        let inode = InodeId(100 + number as u64);
        let size = content.len() as u64;
        (format!("{ROOT}/{number}-0"), Entry { node, inode, links: 1, size, times_ns: (1, 1) })
    };
    contents.iter().enumerate().map(entry).collect()
}

#[test]
fn a_snapshot_has_a_whole_step_of_its_time() {
    let tree = history(0, &[(10, "aa"), (20, "bb"), (30, "cc")]);
    let check = |window: Range<u64>, content: &str| check_snapshot(&[&tree], &window, &listing(&[content]));
    assert_eq!([check(15..21, "aa"), check(15..21, "bb"), check(21..25, "aa")], [Ok(1), Ok(1), Ok(1)]);
    assert!(check(23..25, "aa").unwrap_err().contains("equals step 1, write aa"));
    assert!(check(15..25, "cc").unwrap_err().contains("equals step 3, write cc"));
    assert!(check(15..25, "ba").unwrap_err().contains("1 from 0 to 0 differ"));
    assert!(check_snapshot(&[&tree], &(15..25), &Listing::new()).unwrap_err().contains("root/0-0 is missing"));
}

#[test]
fn a_snapshot_has_all_trees_at_one_instant() {
    let first = history(0, &[(1, "a"), (20, "b")]);
    let second = history(1, &[(4, "x"), (30, "y")]);
    let check = |contents: [&str; 2]| check_snapshot(&[&first, &second], &(10..40), &listing(&contents));
    assert_eq!([check(["a", "x"]), check(["b", "x"]), check(["b", "y"])], [Ok(2), Ok(2), Ok(2)]);
    assert!(check(["a", "y"]).unwrap_err().contains("not one instant"));
}

#[test]
fn a_fault_may_lose_only_what_was_not_synced() {
    let mut tree = history(0, &[(10, "aa"), (20, "bb")]);
    tree.note_sync(25, None);
    tree.begin(30, "append".to_owned(), |state| *state.node_mut(NodeIndex(0)) = file(b"cccc"));
    tree.end(32);
    tree.raise_doubt(40);
    let check = |window: Range<u64>, content: &str| check_snapshot(&[&tree], &window, &listing(&[content]));
    assert_eq!([check(35..45, "bb"), check(35..45, "bc\0c"), check(33..38, "cccc")], [Ok(0), Ok(0), Ok(1)]);
    for (window, content) in [(35..45, "aa"), (35..45, "b"), (35..45, "b\0"), (33..38, "bb")] {
        assert!(check(window, content).is_err(), "{content:?}");
    }
    assert!(tree.audit(50, &Listing::new()).is_err());
    assert_eq!(tree.audit(50, &listing(&["bb"])), Ok(()));
    assert_eq!(check_snapshot(&[&tree], &(51..55), &listing(&["bb"])), Ok(1));
    assert!(check_snapshot(&[&tree], &(51..55), &listing(&["cccc"])).is_err());
}

#[test]
fn a_later_read_has_the_same_times_and_links() {
    let first = listing(&["a", "a"]);
    let changed = |change: fn(&mut Entry)| {
        let mut later = first.clone();
        later.values_mut().for_each(change);
        check_unchanged(&later, &first)
    };
    assert_eq!(changed(|entry| entry.inode.0 += 7), Ok(()));
    assert!(changed(|entry| entry.inode.0 = 7).is_err());
    assert!(changed(|entry| entry.times_ns.1 += 1).is_err());
    assert!(changed(|entry| entry.node.xattr = Some(Vec::new())).is_err());
}
