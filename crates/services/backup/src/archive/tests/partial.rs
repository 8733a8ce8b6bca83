//! Backups that cannot read all of their source.

use super::fixture::{extract, fixture, list, open};
use super::model::{Fault, File, Input, MIB, Notes, ROOT, Target, draft, file, noise, with_target};
use super::{check, many_files};
use crate::Error;
use crate::archive::catalogue::Catalogue;
use crate::archive::left_out;
use crate::archive::reading::{Batches, Reading};
use crate::archive::versions::{Selection, Versions};
use crate::browse::Member;
use crate::format::rows::{INODES, numbered};
use crate::format::{SourceKind, version_key};
use crate::keys::KeyMaterial;
use cairn_objects::Version;
use cairn_objects::catalog::Bucket;
use cairn_objects::model::Object;

#[test]
fn a_bad_file_of_any_size_is_left_out_by_name_and_its_old_content_does_not_stand_in() {
    for size in [100, 2 * MIB as u64, 20 * MIB as u64] {
        with_target(async |target| {
            let whole = target.save(1, None, &many_files(2)).await;
            let mut input = Input::default();
            // In a large file, the first run is too long to share an object with the bad block.
            let runs = vec![(0, noise(1, size as usize / 8)), (size - 10, noise(2, 10))];
            input.add(ROOT, b"f100", 100, File { size, runs, ..file(Vec::new()) });
            input.add(ROOT, b"today", 200, file(b"work".to_vec()));
            input.faults.insert(numbered(INODES, 100), Fault::BadLastByte);
            let partial = target.save(2, Some(&whole), &input).await;
            assert_eq!((partial.version, partial.left_out(), partial.size), (4, 1, 20_004));
            let names = left_out::names(&target.objects(&partial).await, &partial).await.unwrap();
            assert_eq!(names.to_string(), r#""/data/f100" was left out (bad block)"#);
            let restored = target.restore(&partial, false).await.unwrap().0;
            assert_eq!(Vec::from_iter(restored.keys()), [r#""/data/f101""#, r#""/data/today""#]);
            check(&target, &partial).await.unwrap();

            input.faults.clear();
            let healed = target.save(3, Some(&partial), &input).await;
            assert_eq!((healed.version, healed.left_out(), healed.size), (4, 0, 20_004 + size));
        });
    }
}

#[test]
fn a_missing_key_first_makes_the_backup_wait() {
    with_target(async |target| {
        let mut input = many_files(2);
        input.faults.insert(numbered(INODES, 100), Fault::NoKey);
        let built = target.build(draft(SourceKind::Directory, 1), None, &input, &Notes::default()).await;
        assert!(matches!(built, Err(Error::NoItemKey(_))));
    });
}

#[test]
fn deleted_versions_are_counted_and_an_older_version_does_not_pass_for_one_that_is_left_out() {
    with_target(async |target| {
        let mut input = Input::with_header(&Bucket::default());
        for (key, sequence) in [("bad", 1), ("bad", 2), ("good", 3), ("moved", 4)] {
            let version = Version { object: Object { sequence, size: 1, ..Object::default() }, parts: Vec::new() };
            input.files.insert(version_key(key, sequence), File { row: version.encode(), ..file(vec![1]) });
        }
        input.faults.insert(version_key("bad", 2), Fault::BadLastByte);
        input.faults.insert(version_key("moved", 4), Fault::Deleted);
        let backup = target.build(draft(SourceKind::Bucket, 1), None, &input, &Notes::default()).await.unwrap();
        assert_eq!((backup.left_out(), backup.vanished()), (1, 1));

        let objects = target.objects(&backup).await;
        let names = left_out::names(&objects, &backup).await.unwrap();
        assert_eq!(names.to_string(), r#""bad" (version 0000000000000002) was left out (bad block)"#);
        let catalogue = Catalogue::new(&objects, Some(backup.root));
        let reading = Reading::survey(&objects, false);
        let current = Versions::new(&catalogue, &Selection::default(), true).next(&reading).await.unwrap().unwrap();
        assert_eq!(Vec::from_iter(current.into_iter().map(|item| item.key)), [version_key("good", 3)]);
        let archive = open(&target, "bucket/photos", &KeyMaterial::default()).await.unwrap();
        assert_eq!(extract(&archive, Member::Object("bad", None)).await, None);
        assert_eq!(extract(&archive, Member::Object("bad", Some("0000000000000001"))).await, Some(vec![1]));
    });
}

#[test]
fn the_partial_backup_in_the_fixture_of_version_3_names_what_it_lacks() {
    let read = async {
        let target = Target::at(&fixture("backup-target-3"));
        let archive = open(&target, "/srv/data", &KeyMaterial::default()).await.unwrap();
        assert_eq!(list(&archive, b"").await, ["bad left_out", "good file"]);
        assert_eq!(extract(&archive, Member::File(b"good")).await.unwrap(), b"good\n");
        let refusal = archive.member(Member::File(b"bad")).await.err().unwrap().to_string();
        assert!(refusal.contains("was left out"), "{refusal}");
    };
    cairn_env_real::block_on_local(read).unwrap();
}
