//! The rules by which leases are granted and recalled.

use super::*;
use cairn_wire::LinkId;
use cairn_wire::mds::directory_snapshots::{DirectorySnapshot, SnapshotId};
use cairn_wire::mds::small_files::{Content, Node};
use cairn_wire::mds::{Attr, DirEntry};

const A: ClientId = ClientId(1);
const B: ClientId = ClientId(2);
const DIRECTORY: InodeId = InodeId(5);
const FILE: InodeId = InodeId(6);
const REPLY_TO: ReplyTo = ReplyTo { link: LinkId(1), id: 1 };

fn at(ms: u64) -> Instant {
    Instant(0) + Duration::from_millis(ms)
}

fn node(inode: InodeId, kind: InodeKind) -> Node {
    let mode = 0;
    let uid = 0;
    let gid = 0;
    let nlink = 1;
    let size = 0;
    let allocated = 0;
    let rdev = 0;
    let attr =
        Attr { inode, kind, mode, uid, gid, nlink, size, allocated, rdev, atime_ns: 0, mtime_ns: 0, ctime_ns: 0 };
    Node { attr, parent: InodeId::ROOT, content: Content::Empty, has_xattrs: false, is_covered: true }
}

/// Lists the directory. Returns the lease, and whether it covers the file.
fn list(table: &mut DirectoryLeases, ms: u64, session: ClientId) -> (Option<DirectoryLease>, bool) {
    let entry = DirEntry { name: b"f".to_vec(), inode: FILE, kind: InodeKind::File, cookie: 9, attr: None };
    let mut description = Description {
        own: Some(node(DIRECTORY, InodeKind::Directory)),
        entries: vec![(entry, node(FILE, InodeKind::File))],
        ..Description::default()
    };
    table.grant(at(ms), session, DIRECTORY, &mut description);
    (description.lease, description.lease.is_some() && description.entries[0].1.is_covered)
}

fn write(session: ClientId, inode: InodeId) -> Access {
    Access { session, writes: vec![inode], is_followed: true, ..Access::default() }
}

fn read(session: ClientId) -> Access {
    Access { session, reads: vec![DIRECTORY], ..Access::default() }
}

fn recall(lease: Option<DirectoryLease>) -> Option<Vec<(ClientId, Push)>> {
    Some(vec![(A, Push::DirectoryRecall { inode: DIRECTORY, lease: lease.expect("a lease").id })])
}

#[test]
fn a_change_to_a_covered_file_waits_for_the_release_or_the_end_of_the_term() {
    let mut table = DirectoryLeases::default();
    let (lease, is_covered) = list(&mut table, 0, A);
    assert!(is_covered);
    assert_eq!(table.obstacles(at(1), &write(A, FILE)), None, "the holder follows its own change");
    assert_eq!(table.obstacles(at(1), &write(B, FILE)), recall(lease));
    assert_eq!(table.obstacles(at(999), &write(B, FILE)), Some(Vec::new()));
    assert_eq!(table.obstacles(at(1000), &write(B, FILE)), None);

    let (lease, is_covered) = list(&mut table, 1001, A);
    assert!(!is_covered, "the file is left to its writer for a while");
    assert_eq!(table.obstacles(at(1002), &write(B, DIRECTORY)), recall(lease));
    table.release(B, lease.expect("a lease").id);
    assert!(table.obstacles(at(1003), &write(B, DIRECTORY)).is_some(), "only its holder releases a lease");
    table.release(A, lease.expect("a lease").id);
    assert_eq!(table.obstacles(at(1003), &write(B, DIRECTORY)), None);
}

#[test]
fn no_new_exclusive_lease_keeps_a_snapshot_waiting() {
    let mut table = DirectoryLeases::default();
    let lease = list(&mut table, 0, A).0;
    let snapshot = Access {
        session: B,
        reads: table.exclusive(at(1)).collect(),
        snapshot_of: Some(DIRECTORY),
        ..Access::default()
    };
    assert_eq!(table.obstacles(at(1), &snapshot), recall(lease));
    let mut is_exclusive = |ms: u64, inode: u64| {
        let mut description = Description::default();
        table.grant(at(ms), A, InodeId(inode), &mut description);
        description.lease.expect("a lease").is_exclusive
    };
    assert_eq!([is_exclusive(2, 7), is_exclusive(100, 8)], [false, true]);
}

#[test]
fn a_lease_is_exclusive_again_after_a_snapshot_unless_another_session_has_come() {
    for other in [None, Some(DIRECTORY), Some(FILE)] {
        let mut table = DirectoryLeases::default();
        let first = list(&mut table, 0, A).0;
        assert_eq!(table.obstacles(at(1), &Access { snapshot_of: Some(DIRECTORY), ..read(B) }), recall(first));
        table.release(A, first.expect("a lease").id);
        let [during, renewed] = [2, 3].map(|ms| list(&mut table, ms, A).0.expect("a lease"));
        assert!(!during.is_exclusive && !renewed.is_exclusive);
        if let Some(inode) = other {
            table.grant(at(3), B, inode, &mut Description::default());
        }
        let id = SnapshotId(9);
        let name = "s".to_owned();
        let taken =
            Progress::Taken(DirectorySnapshot { id, directory: DIRECTORY, name, created_ns: 0, is_inexact: false });
        table.end(at(4), REPLY_TO, &Ok(MdsReply::DirectorySnapshot(DirectorySnapshotReply::Progress(taken))));
        let after = list(&mut table, 5, A).0.expect("a lease");
        assert_eq!((after.id, after.is_exclusive), (during.id, other.is_none()));
    }
}

#[test]
fn names_that_linger_keep_only_other_sessions_from_changing_their_directory() {
    let mut table = DirectoryLeases::default();
    let lease = list(&mut table, 0, A).0.expect("a lease");
    table.linger(at(10), A, DIRECTORY);
    table.release(A, lease.id);
    let other = list(&mut table, 11, B).0.expect("a lease");
    assert!(!other.is_exclusive, "it could defer a change");
    table.release(B, other.id);
    assert_eq!(table.obstacles(at(11), &write(A, DIRECTORY)), None);
    assert_eq!(table.obstacles(at(11), &write(B, FILE)), None);
    let elsewhere = InodeId(7);
    table.begin(REPLY_TO, Access { renamed: Some([DIRECTORY, elsewhere]), ..write(A, elsewhere) });
    assert_eq!(table.obstacles(at(12), &write(B, elsewhere)), Some(Vec::new()), "a name has moved there");
    assert_eq!(table.obstacles(at(159), &write(B, DIRECTORY)), Some(Vec::new()));
    assert_eq!(table.obstacles(at(160), &write(B, DIRECTORY)), None);
}

#[test]
fn a_reader_recalls_an_exclusive_lease_and_then_both_share() {
    let mut table = DirectoryLeases::default();
    let (lease, _) = list(&mut table, 0, A);
    assert!(lease.is_some_and(|lease| lease.is_exclusive));
    assert_eq!(list(&mut table, 1, B).0, None);
    assert_eq!(table.obstacles(at(1), &read(B)), recall(lease));
    table.release(A, lease.expect("a lease").id);
    for session in [B, A] {
        assert!(list(&mut table, 2, session).0.is_some_and(|lease| !lease.is_exclusive));
    }
    assert_eq!(table.obstacles(at(3), &read(B)), None);
}

#[test]
fn no_lease_comes_to_cover_what_a_call_under_way_changes() {
    let mut table = DirectoryLeases::default();
    table.begin(REPLY_TO, write(B, FILE));
    assert!(matches!(list(&mut table, 0, A), (Some(_), false)));
    table.end(at(1), REPLY_TO, &Ok(MdsReply::Done));
    assert!(list(&mut table, 1, A).1);
    table.begin(REPLY_TO, Access { is_followed: false, ..write(A, DIRECTORY) });
    assert_eq!(list(&mut table, 5000, A).0, None);
}

#[test]
fn a_recalled_lease_can_be_renewed_only_for_a_while() {
    let mut table = DirectoryLeases::default();
    list(&mut table, 0, A);
    table.obstacles(at(0), &read(B));
    for ms in (500..10_000).step_by(500) {
        assert!(matches!(list(&mut table, ms, A), (Some(DirectoryLease { is_recalled: true, .. }), false)));
    }
    assert_eq!(list(&mut table, 10_000, A).0, None);
    assert_eq!(table.obstacles(at(10_500), &read(B)), None);
}

#[test]
fn a_new_leader_waits_out_the_leases_of_the_old_one() {
    let mut table = DirectoryLeases::new(at(0), 2, true);
    assert_eq!(table.obstacles(at(999), &write(B, FILE)), Some(Vec::new()));
    assert_eq!(table.obstacles(at(999), &Access::default()), None);
    assert_eq!(list(&mut table, 999, A).0, None);
    assert_eq!(table.obstacles(at(1000), &write(B, FILE)), None);
}
