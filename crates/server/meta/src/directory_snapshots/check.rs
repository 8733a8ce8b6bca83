//! Compares the tables of snapshots with each other, and walks the tree of each snapshot.

use super::saved::{History, Saved};
use super::{DirectorySnapshots, content, name_key, original_of, reading, snapshot};
use crate::check::table;
use crate::layers;
use crate::packs;
use crate::storage::keys;
use crate::storage::versioned::decode_row;
use crate::tx::Tx;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::directory_snapshots::DirectorySnapshot;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn check(tx: &Tx) {
    assert_eq!(tx.snapshots, DirectorySnapshots::load(tx.kv()), "snapshots of directories");
    let keys_of = |letter: u8| -> BTreeSet<Vec<u8>> { table(tx, letter).into_iter().map(|(key, _)| key).collect() };
    let mut index = BTreeSet::new();
    let mut borrowed = keys_of(keys::BORROWED);
    let mut copies = 0;
    for (key, value) in table(tx, keys::SAVED) {
        let (history, id) = History::of_key(&key);
        let is_known =
            tx.snapshots.of(history.root).any(|snapshot| snapshot == id) || tx.snapshots.deleted.contains_key(&id);
        assert!(is_known, "a row is saved for {id:?}, which is gone");
        index.insert(history.index_key(id));
        let Saved::Inode(copy) = decode_row::<Saved>(&value) else { continue };
        let original = InodeId(keys::number(history.live, 1));
        assert_eq!(original_of(tx, copy), Some((history.root, original)), "the original of {copy}");
        copies += 1;
        if borrowed.remove(&content::borrow_key(original, copy)[..]) {
            let has_own = packs::pointer(tx, copy).is_some() || layers::head(tx, VolumeId::of_inode(copy)).is_some();
            assert!(!has_own && packs::pointer(tx, original).is_none(), "N2: {copy} borrows {original} in vain");
            let sizes = [copy, original].map(|id| tx.inode(id).expect("N2: a borrowed file is not freed").size);
            assert!(sizes[0] <= sizes[1], "N2: {original} was truncated while {copy} borrows it");
        }
    }
    assert_eq!(index, keys_of(keys::SAVED_BY), "saved rows by snapshot");
    assert!(borrowed.is_empty(), "files are borrowed by inodes that are gone: {borrowed:?}");
    assert_eq!(copies, table(tx, keys::SAVED_INODE).len(), "saved inodes");
    let mut names = BTreeSet::new();
    for id in tx.snapshots.live.values().flatten() {
        let of = snapshot(tx, *id).expect("the index names snapshots that exist");
        assert!(tx.quotas.of(of.directory).is_some(), "{} has no quota", of.directory);
        names.insert(name_key(of.directory, &of.name));
        check_tree(tx, &of);
    }
    assert_eq!(names, keys_of(keys::ROOT_SNAPSHOT_NAME), "snapshots by name");
    assert_eq!(names.len(), table(tx, keys::DIRECTORY_SNAPSHOT).len(), "snapshots by root");
}

fn check_tree(tx: &Tx, of: &DirectorySnapshot) {
    let find = |id: InodeId| {
        reading::find(tx, of, id).unwrap_or_else(|_| panic!("N1: snapshot {} has lost {id}", of.name)).inode
    };
    let mut directories = vec![of.directory];
    let mut names = BTreeMap::<InodeId, u32>::new();
    while let Some(directory) = directories.pop() {
        let mut count = 0;
        let mut next = Some(0);
        while let Some(cookie) = next {
            let page;
            (page, next) = reading::entries(tx, of, directory, cookie);
            for entry in page {
                let inode = find(entry.inode);
                let seen = names.entry(entry.inode).or_default();
                count += 1;
                *seen += 1;
                assert!(inode.kind == entry.kind && *seen <= inode.nlink, "N1: {} in {}", entry.inode, of.name);
                if entry.kind == InodeKind::Directory {
                    assert_eq!(inode.parent, directory, "N1: parent of {} in {}", entry.inode, of.name);
                    directories.push(entry.inode);
                }
            }
        }
        assert_eq!(find(directory).size, count, "N1: entries of {directory} in snapshot {}", of.name);
    }
}
