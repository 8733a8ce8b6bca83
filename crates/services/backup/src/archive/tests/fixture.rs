//! Writes and reads the fixture of format version 2: a full and an incremental backup of a directory, and an encrypted
//! one of a bucket.

use super::check;
use super::model::{File, Input, MIB, Notes, ROOT, Target, draft, file, secret};
use crate::browse::{Member, OpenArchive};
use crate::catalog::Filter;
use crate::format::rows::tests::node;
use crate::format::{Manifest, Node, SourceKind, version_key};
use crate::keys::KeyMaterial;
use crate::offline;
use cairn_admin::images::Output;
use cairn_objects::Version;
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Attributes, Object, Part, Retention, Versioning};
use cairn_wire::mds::InodeKind;
use std::path::{Path, PathBuf};

const KEY: &str = "b745460174effb7c";
const ODD_NAME: &[u8] = b"odd \xff\n";

pub(super) fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures").canonicalize().unwrap().join(name)
}

fn sparse() -> File {
    File { size: 3 * MIB as u64 + 5, runs: vec![(MIB as u64 - 4096, vec![1; 8192])], ..file(Vec::new()) }
}

fn linked() -> Node {
    Node { nlink: 2, xattrs: vec![(b"user.color".to_vec(), b"red".to_vec())], ..node(InodeKind::File) }
}

/// The key, the version and the content of each.
fn versions() -> [(&'static str, Version, &'static str); 3] {
    let object = |sequence: u64, size: u64| Object { sequence, size, modified_ms: sequence, ..Object::default() };
    let tags = vec![("a".into(), "b".into())];
    let retention = Some(Retention { is_compliance: true, until_ms: 9 });
    let attributes = Attributes { tags, retention, ..Attributes::default() };
    let part = |number: u32| Part { number, nonce: number.into(), size: 3, ..Part::default() };
    let locked = Object { etag: "e-2".into(), parts: 2, attributes, ..object(1, 6) };
    [
        ("cat.jpg", Version { object: Object { is_delete_marker: true, ..object(2, 0) }, parts: Vec::new() }, ""),
        ("cat.jpg", Version { object: locked, parts: vec![part(1), part(2)] }, "onetwo"),
        ("dog.jpg", Version { object: Object { is_null: true, ..object(3, 3) }, parts: Vec::new() }, "dog"),
    ]
}

#[test]
#[ignore = "writes the fixture, which never changes once it is released"]
fn the_fixture_of_version_2_is_written() {
    let directory = fixture("backup-target-2");
    let first = draft(SourceKind::Directory, 1);
    std::fs::create_dir(&directory).unwrap();
    let key = std::fs::read(fixture(&format!("backup-target-1/keys/6b059508d85977444e715ecfee54ac36/{KEY}.json")));
    let write = async {
        let target = Target::at(&directory);
        let mut input = Input::directory();
        target.repository.prepare().await.unwrap();
        let name = format!("keys/{}/{KEY}.json", first.id.series.cluster);
        target.repository.storage.put(name, key.unwrap()).await.unwrap();
        input.add(ROOT, b"a", 100, File { row: linked().encode(), ..file(b"first".to_vec()) });
        input.add_empty(ROOT, b"sub", 101, &node(InodeKind::Directory));
        input.link(101, b"b", 100, false);
        input.add_empty(101, b"link", 102, &node(InodeKind::Symlink));
        input.add(101, b"sparse", 103, sparse());
        input.add(ROOT, ODD_NAME, 104, file(b"odd".to_vec()));
        let base = target.save(1, None, &input).await;
        let mut input = Input::default();
        input.add(ROOT, b"a", 100, File { row: linked().encode(), ..file(b"second".to_vec()) });
        target.save(2, Some(&base), &input).await;
        let bucket = Bucket { id: ROOT, name: "photos".into(), versioning: Versioning::Enabled, ..Bucket::default() };
        let mut input = Input::with_header(&bucket);
        for (key, version, content) in versions() {
            let stored = File { row: version.encode(), ..file(content.into()) };
            input.files.insert(version_key(key, version.object.sequence), stored);
        }
        let encrypted = Manifest { key: Some(KEY.into()), ..draft(SourceKind::Bucket, 3) };
        target.build(encrypted, None, &input, &Notes::default()).await.unwrap();
    };
    cairn_env_real::block_on_local(write).unwrap();
}

pub(super) async fn extract(archive: &OpenArchive, member: Member<'_>) -> Option<Vec<u8>> {
    let scratch = tempfile::tempdir().unwrap();
    let member = archive.member(member).await.ok()?;
    let path = scratch.path().join("out");
    member.extract(Output::open(&path, false).unwrap(), false, &|_| ()).await.unwrap();
    Some(std::fs::read(path).unwrap())
}

/// The names and the kinds, in pages of two.
pub(super) async fn list(archive: &OpenArchive, within: &[u8]) -> Vec<String> {
    let mut all = Vec::new();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let (entries, more) = archive.list(within, &after, 2).await.unwrap();
        all.extend(entries.iter().map(|it| format!("{} {}", it.name, it.kind)));
        next = more;
    }
    all
}

pub(super) async fn open(target: &Target, word: &str, key: &KeyMaterial) -> cairn_admin::Result<OpenArchive> {
    OpenArchive::open_offline(&target.place, word, &Filter::default(), key).await
}

#[test]
fn the_directory_in_the_fixture_of_version_2_is_listed_extracted_and_restored() {
    let read = async {
        let target = Target::at(&fixture("backup-target-2"));
        let no_key = KeyMaterial::default();
        let all = offline::list(&target.place).await.unwrap();
        let described = Vec::from_iter(all.iter().map(|it| (it.kind, it.incremental, it.entries)));
        assert_eq!(
            described,
            [("directory", false, Some(6)), ("directory", true, Some(6)), ("bucket", false, Some(3))]
        );
        let first = open(&target, &all[0].id, &no_key).await;
        let newest = open(&target, "/data", &no_key).await;
        let first = first.unwrap();
        let newest = newest.unwrap();
        assert_eq!(list(&newest, b"/sub").await, ["b file", "link symlink", "sparse file"]);
        assert_eq!(list(&newest, b"sub/b").await, ["b file"]);
        assert_eq!(extract(&first, Member::File(b"sub/b")).await.unwrap(), b"first");
        assert_eq!(extract(&newest, Member::File(b"sub/b")).await.unwrap(), b"second");
        assert_eq!(extract(&newest, Member::File(ODD_NAME)).await.unwrap(), b"odd");
        assert!(extract(&newest, Member::File(b"sub/sparse")).await.unwrap() == sparse().bytes(0..sparse().size));
        for refused in [&b"sub"[..], b"sub/link", b"sub/link/passwd", b"../a", b"none"] {
            assert_eq!(extract(&newest, Member::File(refused)).await, None, "{refused:?}");
        }
        let manifest = target.repository.manifest(&draft(SourceKind::Directory, 2).id).await.unwrap();
        check(&target, &manifest).await.unwrap();
        assert_eq!(target.restore(&manifest, false).await.unwrap().0.len(), 5);
        let objects = target.objects(&manifest).await;
        let catalogue = crate::archive::catalogue::Catalogue::new(&objects, Some(manifest.root));
        assert_eq!(crate::archive::files::find(&catalogue, &[&b"a"[..]]).await.unwrap().node, linked());
    };
    cairn_env_real::block_on_local(read).unwrap();
}

#[test]
fn a_stored_directory_and_its_file_have_their_own_storage_attributes() {
    let read = async {
        let target = Target::at(&fixture("backup-target-2-attributes"));
        let ids = target.repository.ids(None).await.unwrap();
        let manifest = target.repository.manifest(&ids[0]).await.unwrap();
        let objects = target.objects(&manifest).await;
        let catalogue = crate::archive::catalogue::Catalogue::new(&objects, Some(manifest.root));
        for (path, expected) in
            [(Vec::new(), ["2+2", "host", "1", "8388608"]), (vec![&b"file"[..]], ["4:3", "disk", "1", "8388608"])]
        {
            let storage = crate::archive::files::find(&catalogue, &path).await.unwrap().node.storage.unwrap();
            assert_eq!(Vec::from_iter(storage.pairs().into_iter().map(|(_, value)| value)), expected);
        }
    };
    cairn_env_real::block_on_local(read).unwrap();
}

#[test]
fn the_bucket_in_the_fixture_of_version_2_needs_its_key_and_has_all_its_versions() {
    let read = async {
        let target = Target::at(&fixture("backup-target-2"));
        assert!(open(&target, "bucket/photos", &KeyMaterial::default()).await.is_err());
        let archive = open(&target, "bucket/photos", &secret()).await.unwrap();
        assert_eq!(list(&archive, b"").await, ["cat.jpg delete_marker", "cat.jpg object", "dog.jpg object"]);
        assert_eq!(list(&archive, b"d").await, ["dog.jpg object"]);
        assert_eq!(extract(&archive, Member::Object("cat.jpg", None)).await, None);
        assert_eq!(extract(&archive, Member::Object("cat.jpg", Some("0000000000000001"))).await.unwrap(), b"onetwo");
        assert_eq!(extract(&archive, Member::Object("dog.jpg", None)).await.unwrap(), b"dog");
        let manifest = target.repository.manifest(&draft(SourceKind::Bucket, 3).id).await.unwrap();
        let objects = target.objects(&manifest).await;
        crate::archive::verify(&Notes::default(), &objects, &manifest, Default::default()).await.unwrap();
        let catalogue = crate::archive::catalogue::Catalogue::new(&objects, Some(manifest.root));
        let rows = super::all_rows(&catalogue, b"o").await.unwrap();
        let stored = Vec::from_iter(rows.iter().map(|(key, row)| crate::archive::versions::decode(key, row).unwrap()));
        assert_eq!(stored, versions().map(|(key, version, _)| (key.to_owned(), version)));
    };
    cairn_env_real::block_on_local(read).unwrap();
}
