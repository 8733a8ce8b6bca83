//! The catalogue and the bundles of the backup of a directory or a bucket, as a target returns them.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_backup::format::{Bundle, CataloguePage, Content, Entry, Node, Reference, RowRef, version_key, version_of};
use cairn_objects::Version;
use cairn_objects::model::{Object, Part};
use cairn_types::Timestamp;
use cairn_wire::mds::InodeKind;

pub const TARGET: Target = Target {
    name: "backup_catalogue",
    covers: "a page of the catalogue of a backup, its rows of names, inodes and versions, and a bundle; no name that \
             is read may leave its directory",
    entry: "cairn_backup::format::{CataloguePage, Entry, Node, Bundle}",
    shape: Shape::Bytes,
    bound: Bound { base: 64 << 10, factor: 128, why: "an attribute or a header of two bytes becomes two vectors" },
    run,
    seal: unsealed,
    seeds,
};

fn run(bytes: &[u8]) {
    let bundle = Bundle(bytes.to_vec());
    for (_, offset, content) in bundle.records() {
        assert_eq!(bundle.content(offset, content.len() as u32), Some(content));
    }
    let Some(page) = measured(bytes.len(), || CataloguePage::decode(bytes.to_vec())) else { return };
    let rows = Vec::from_iter(page.rows());
    let again = CataloguePage::decode(CataloguePage::encode(page.level(), &rows));
    assert!(again.is_some_and(|again| again.rows().eq(page.rows())));
    for row in rows {
        if let Some(entry) = Entry::decode(row.key, row.bytes) {
            assert!(!matches!(entry.name, b"" | b"." | b"..") && !entry.name.contains(&b'/'));
        }
        if let Some(node) = measured(bytes.len(), || Node::decode(row.bytes)) {
            assert_eq!(Node::decode(&node.encode()), Some(node));
        }
        let size = if let Content::Indexed { size, .. } = row.content { size } else { 0 };
        if let Some((key, version)) = measured(bytes.len(), || version_of(row.key, row.bytes, size)) {
            assert_eq!(version_key(&key, version.object.sequence), row.key);
            assert_eq!(Version::decode(&version.encode()), Some(version));
        }
    }
}

fn seeds() -> Seeds {
    let object = Reference { time_ns: Timestamp::from_nanos(1), number: 2, checksum: 3 };
    let node = Node {
        kind: InodeKind::File,
        mode: 0o644,
        uid: 1,
        gid: 2,
        nlink: 1,
        rdev: 0,
        atime_ns: 3,
        mtime_ns: 4,
        key: None,
        storage: None,
        target: Vec::new(),
        xattrs: vec![(b"user.a".to_vec(), b"b".to_vec())],
    };
    let parts = vec![Part { number: 1, nonce: 1, size: 9, ..Part::default() }];
    let version = Version { object: Object { sequence: 5, size: 9, parts: 1, ..Object::default() }, parts };
    let rows = [
        (Entry::key(1, b"name"), Entry { name: b"name", inode: 2, is_directory: false }.encode(), Content::Empty),
        (b"i\0\0\0\0\0\0\0\x02".to_vec(), node.encode(), Content::Bundled { bundle: object, offset: 3, size: 4 }),
        (version_key("key", 5), version.encode(), Content::Indexed { root: object, size: 9 }),
    ];
    let leaf = Vec::from_iter(rows.iter().map(|(key, bytes, content)| RowRef { key, bytes, content: *content }));
    let mut bundle = Bundle::default();
    bundle.push(b"key", b"content");
    vec![
        seed("leaf", CataloguePage::encode(0, &leaf)),
        seed("branch", CataloguePage::encode(1, &[RowRef { key: b"e", bytes: b"", content: Content::Page(object) }])),
        seed("bundle", bundle.0),
    ]
}
