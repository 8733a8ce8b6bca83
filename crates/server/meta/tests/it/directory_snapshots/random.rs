//! Random changes of a tree, whose snapshots are compared with copies made at their instants.

use super::Site;
use cairn_stdx::Rng;
use cairn_types::{Duration, FailureDomain, InodeId, Level, VolumeId};
use cairn_wire::mds::directory_snapshots::{
    Changed, DirectorySnapshotReply as Reply, DirectorySnapshotRequest as Request, SnapshotId, Source,
};
use cairn_wire::mds::small_files::{
    Content, Pointer, SmallFileReply, SmallFileRequest, Step, StepDone, StorageClass, Written,
};
use cairn_wire::mds::{Attr, InodeKind, LeaseMode, MdsReply, MdsRequest, RenameMode, SetAttr};
use std::collections::BTreeMap;

const CLASS: StorageClass =
    StorageClass { replicas: 3, minimum: 2, domain: FailureDomain::Host, tier: 0, encoding: None };
const XATTR: &[u8] = b"user.a";

/// By directory and name: the attributes, the extended attribute, and the checksum of the content.
type Tree = BTreeMap<(InodeId, Vec<u8>), (Attr, Option<MdsReply>, Option<u32>)>;

fn live_tree(site: &Site, top: InodeId) -> Tree {
    let mut tree = Tree::new();
    let mut directories = vec![top];
    let ask = |request| site.world.meta.query(&request).ok();
    while let Some(inode) = directories.pop() {
        let listing = ask(MdsRequest::ReadDir { inode, cookie: 0, limit: u32::MAX, attributes: true });
        let Some(MdsReply::Entries { entries, .. }) = listing else { panic!("{listing:?}") };
        for entry in entries {
            directories.extend((entry.kind == InodeKind::Directory).then_some(entry.inode));
            let described = ask(MdsRequest::SmallFile(SmallFileRequest::Describe { inode: entry.inode }));
            let Some(MdsReply::SmallFile(SmallFileReply::Described(it))) = described else { panic!() };
            let checksum = if let Content::Packed(at) = it.own.unwrap().content { Some(at.checksum) } else { None };
            let xattr = ask(MdsRequest::GetXattr { inode: entry.inode, name: XATTR.into() });
            tree.insert((inode, entry.name), (entry.attr.unwrap(), xattr, checksum));
        }
    }
    tree
}

fn tree_of(site: &Site, root: InodeId, snapshot: SnapshotId) -> Tree {
    let mut tree = Tree::new();
    let mut pages = vec![(root, 0)];
    while let Some((inode, cookie)) = pages.pop() {
        let page = site.ask(Request::ReadDir { snapshot, inode, cookie, limit: 2 });
        let Ok(Reply::Entries { entries, next }) = page else { panic!("{page:?}") };
        pages.extend(next.map(|cookie| (inode, cookie)));
        for (entry, node) in entries {
            pages.extend((entry.kind == InodeKind::Directory).then_some((entry.inode, 0)));
            let found = site.ask(Request::Lookup { snapshot, parent: inode, name: entry.name.clone() });
            assert_eq!(found, Ok(Reply::Node(Box::new(node.clone()))));
            let checksum = if let Source::Packed { pointer, .. } = node.source { Some(pointer.checksum) } else { None };
            let xattr = Request::GetXattr { snapshot, inode: entry.inode, name: XATTR.into() };
            let xattr = site.world.meta.query(&MdsRequest::DirectorySnapshot(xattr)).ok();
            assert_eq!(tree.insert((inode, entry.name), (node.attr, xattr, checksum)), None, "listed twice");
        }
    }
    tree
}

/// Whatever differs between the two trees is listed, or lies in a new directory.
fn check_changes(site: &Site, root: InodeId, from: &SnapshotId, old: &Tree, to: &SnapshotId, new: &Tree) {
    let mut listed = Vec::new();
    let mut from_key = Some(Vec::new());
    while let Some(after) = from_key {
        let Ok(Reply::Changes { changes, next }) = site.ask(Request::Changes { from: *from, to: *to, after }) else {
            panic!("no changes")
        };
        listed.extend(changes);
        from_key = next;
    }
    let has = |tree: &Tree, inode: InodeId| inode == root || tree.values().any(|(attr, ..)| attr.inode == inode);
    for key @ (parent, name) in old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key)) {
        let [before, after] = [old, new].map(|tree| tree.get(key).map(|(attr, ..)| attr.inode));
        let expected = match before.filter(|_| before == after) {
            Some(inode) => Changed::Inode(inode),
            None if has(old, *parent) => Changed::Entry(*parent, name.clone()),
            None => Changed::Inode(*parent),
        };
        assert!(listed.contains(&expected), "{expected:?} is not among {listed:?}");
    }
}

/// Gives a file new content in a pack.
fn rewrite(site: &mut Site, inode: InodeId, checksum: u32) {
    let admin = site.admin;
    let volume = VolumeId::of_inode(inode);
    site.call(admin, MdsRequest::SetAttr { inode, set: SetAttr { size: Some(0), ..SetAttr::default() } }).unwrap();
    let held = site.world.acquire(admin, volume, LeaseMode::Exclusive).unwrap().epoch;
    let taken = site.call(admin, MdsRequest::SmallFile(SmallFileRequest::TakePack { class: CLASS }));
    let Ok(MdsReply::SmallFile(SmallFileReply::Pack { pack, epoch, end, .. })) = taken else { panic!("{taken:?}") };
    let pointer = Pointer { pack, offset: end as u32, len: 1 + checksum % 999, checksum, stamp_ns: 2, key: None };
    let step = Step::SetAttr { inode, set: SetAttr::default(), record: Some(Written { pointer, epoch }) };
    let stored = site.call(admin, MdsRequest::SmallFile(SmallFileRequest::Batch(vec![(7, step)])));
    assert!(
        matches!(stored, Ok(MdsReply::SmallFile(SmallFileReply::Batch(it))) if matches!(it[0], StepDone::Changed(_)))
    );
    site.call(admin, MdsRequest::LeaseRelease { leases: vec![(pack, epoch), (volume, held)] }).unwrap();
}

/// Changes something inside or outside of the root. Many of these calls are refused.
fn change(site: &mut Site, rng: &mut Rng) {
    let all = live_tree(site, InodeId::ROOT);
    let inodes =
        |kind| Vec::from_iter(all.values().filter(|(attr, ..)| attr.kind == kind).map(|(attr, ..)| attr.inode));
    let files = inodes(InodeKind::File);
    let mut directories = inodes(InodeKind::Directory);
    directories.extend([InodeId::ROOT, site.top]);
    let mut pick = |ids: &[InodeId]| ids.get(rng.below(ids.len().max(1) as u64) as usize).copied();
    let [parent, new_parent] = [(); 2].map(|()| pick(&directories).unwrap());
    let file = pick(&files);
    let inode = file.filter(|_| rng.chance(3, 4)).unwrap_or(parent);
    let [name, new_name] = [(); 2].map(|()| vec![b'a' + rng.below(5) as u8]);
    let create =
        |kind, name| MdsRequest::Create { parent, name, kind, mode: 0o644, uid: 1, gid: 2, rdev: 0, lease: false };
    let request = match (rng.below(14), file) {
        (0..=2, _) => create(InodeKind::File, name),
        (3, _) if directories.len() < 7 => create(InodeKind::Directory, name),
        (4, _) => MdsRequest::Link { inode, parent, name },
        (5, _) => MdsRequest::Unlink { parent, name },
        (6, _) => MdsRequest::Rmdir { parent, name },
        (7 | 8, _) => MdsRequest::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace },
        (9, _) => MdsRequest::Rename { parent, name, new_parent, new_name, mode: RenameMode::Exchange },
        (10, _) => MdsRequest::SetXattr { inode, name: XATTR.into(), value: name, exists: None },
        (11, _) => MdsRequest::RemoveXattr { inode, name: XATTR.into() },
        (12, Some(file)) => return rewrite(site, file, rng.below(1 << 30) as u32),
        _ => MdsRequest::SetAttr { inode, set: SetAttr { mode: Some(rng.below(0o777) as u32), ..SetAttr::default() } },
    };
    // Calls that have the same time leave the same change time.
    site.world.wall_ns = site.world.wall_ns - Duration::from_nanos(rng.below(2));
    _ = site.call(site.admin, request);
}

/// Takes and deletes snapshots of `roots` amid changes.
fn compare_snapshots(mut site: Site, roots: &[InodeId], seed: u64) {
    // Pages and sweeps then have three rows.
    cairn_stdx::planted::set_small_limits(true);
    let mut rng = Rng::new(seed);
    let mut copies: Vec<(InodeId, SnapshotId, Tree)> = Vec::new();
    // A root keeps a snapshot, so that no change removes it.
    for root in roots.iter().skip(1) {
        copies.push((*root, site.snapshot_of(*root, "first"), live_tree(&site, *root)));
    }
    let kept = copies.len();
    for step in 0..500 {
        match rng.below(40) {
            0 | 1 if copies.len() < kept + 5 => {
                let root = roots[step % roots.len()];
                copies.push((root, site.snapshot_of(root, &step.to_string()), live_tree(&site, root)));
            }
            2 if copies.len() > kept => {
                let (_, snapshot, _) = copies.remove(kept + rng.below((copies.len() - kept) as u64) as usize);
                site.send(site.admin, Request::Delete { snapshot }).unwrap();
            }
            3..=8 => site.world.tick(1),
            _ => change(&mut site, &mut rng),
        }
        for root in roots.iter().filter(|_| step % 10 == 0) {
            let of_root = || copies.iter().filter(|(other, ..)| other == root);
            for (_, snapshot, copy) in of_root() {
                assert_eq!(&tree_of(&site, *root, *snapshot), copy, "seed {seed}, step {step}");
            }
            for ((_, from, old), (_, to, new)) in of_root().zip(of_root().skip(1)) {
                check_changes(&site, *root, from, old, to, new);
            }
        }
    }
    copies.into_iter().for_each(|(_, snapshot, _)| site.delete(snapshot));
    site.world.settle();
    let rows = site.world.meta.image_page(None, usize::MAX);
    assert_eq!(rows.iter().find(|(key, _)| b":/];<=_?[()".contains(&key[0])), None, "seed {seed}");
}

#[test]
pub fn every_snapshot_stays_as_the_tree_was_while_others_come_and_go() {
    for seed in 0..6 {
        let site = Site::new();
        let top = site.top;
        compare_snapshots(site, &[top], seed);
    }
}

#[test]
fn the_snapshots_of_nested_roots_do_not_disturb_each_other() {
    for seed in 0..4 {
        let mut site = Site::with_nested_roots();
        let inner = site.world.make(site.admin, site.top, "a", InodeKind::Directory).unwrap().inode;
        let roots = if seed % 2 == 0 { [InodeId::ROOT, site.top, inner] } else { [site.top, InodeId::ROOT, inner] };
        compare_snapshots(site, &roots, seed);
    }
}

#[test]
fn a_change_of_the_encoding_alone_is_listed() {
    let mut site = Site::new();
    site.world.server(4, 1 << 40);
    let inode = site.world.make(site.admin, site.top, "a", InodeKind::Directory).unwrap().inode;
    let [from, to] = [("one", "1+2"), ("two", "2+2")].map(|(name, encoding)| {
        let pairs = vec![("encoding".to_owned(), encoding.to_owned())];
        site.call(site.admin, MdsRequest::AttributesSet { inode, pairs }).unwrap();
        site.snapshot(name)
    });
    let Ok(Reply::Changes { changes, .. }) = site.ask(Request::Changes { from, to, after: Vec::new() }) else {
        panic!("no changes")
    };
    assert_eq!(changes, [Changed::Inode(inode)]);
}

#[test]
fn a_change_of_the_key_alone_is_listed() {
    let mut site = Site::new();
    site.call(site.admin, MdsRequest::LevelRaise { level: Level(6) }).unwrap();
    let inode = site.world.make(site.admin, site.top, "a", InodeKind::Directory).unwrap().inode;
    let mut from = site.snapshot("first");
    for (name, key) in [("encrypted", "b745460174effb7c"), ("plain", "none")] {
        let pairs = vec![("encryption".to_owned(), key.to_owned())];
        site.call(site.admin, MdsRequest::AttributesSet { inode, pairs }).unwrap();
        let to = site.snapshot(name);
        let Ok(Reply::Changes { changes, .. }) = site.ask(Request::Changes { from, to, after: Vec::new() }) else {
            panic!("no changes")
        };
        assert_eq!(changes, [Changed::Inode(inode)], "{name}");
        from = to;
    }
}
