//! Backups from memory to a scratch directory, and back.

mod fixture;
mod model;
mod partial;
mod scattered;

use super::catalogue::{Catalogue, Scan};
use super::verify;
use crate::format::rows::{BUNDLES, DirectoryHeader, INODES, Permissions, numbered, tests::node};
use crate::format::{CataloguePage, Content, Entry, Manifest, RowRef, SourceKind, Value};
use crate::objects::Class;
use crate::presence::{self, Marks};
use crate::tasks::archive::parents::former_parents;
use crate::tasks::prune;
use crate::tree::Uploader;
use crate::{Error, Result};
use cairn_env::block::Extent;
use cairn_stdx::rng::Rng;
use cairn_types::Timestamp;
use cairn_wire::mds::InodeKind;
use model::{Input, MIB, Notes, Output, ROOT, Target, draft, file, noise, with_target};
use std::collections::BTreeMap;

async fn all_rows(catalogue: &Catalogue<'_>, prefix: &[u8]) -> Result<BTreeMap<Vec<u8>, Value>> {
    let mut scan = Scan::prefix(prefix.to_vec());
    let mut all = BTreeMap::new();
    while let Some(rows) = scan.rows(catalogue).await? {
        all.extend(rows);
    }
    Ok(all)
}

/// A directory with so many files of 20,000 bytes, whose inodes begin at 100.
fn many_files(count: u64) -> Input {
    let mut input = Input::directory();
    (100..100 + count)
        .for_each(|inode| input.add(ROOT, format!("f{inode}").as_bytes(), inode, file(noise(inode, 20_000))));
    input
}

async fn check(target: &Target, backup: &Manifest) -> Result<()> {
    let objects = target.objects(backup).await;
    verify(&Notes::default(), &objects, backup, Default::default()).await?;
    presence::check(&target.repository.storage, &objects, backup).await
}

#[test]
fn the_parents_of_a_result_get_their_former_permissions_as_far_as_it_keeps_its_path() {
    with_target(async |target| {
        let outer = Permissions { mode: 0o700, uid: 0, gid: 5 };
        let inner = Permissions { mode: 0o640, uid: 1, gid: 2 };
        let header = DirectoryHeader { inode: ROOT, parents: vec![outer], ..DirectoryHeader::default() };
        let mut input = Input::with_header(&header);
        input.rows.push((numbered(INODES, ROOT), Some(Value::plain(node(InodeKind::Directory).encode()))));
        input.add_empty(ROOT, b"sub", 100, &node(InodeKind::Directory));
        input.add_empty(100, b"file", 101, &node(InodeKind::File));
        let backup = target.save(1, None, &input).await;
        let objects = target.objects(&backup).await;
        let catalogue = Catalogue::new(&objects, Some(backup.root));
        let names = |path: &'static str| Vec::from_iter(path.split_terminator('/').map(str::as_bytes));
        for (within, above, expected) in [
            ("", "claims", vec![outer]),
            ("sub/file", "claims/one/sub", vec![outer, inner, inner]),
            ("sub/file", "claims/other/sub", vec![outer]),
            ("", "elsewhere", Vec::new()),
        ] {
            let found = former_parents(&catalogue, "/claims/one", &names(within), &names(above)).await.unwrap();
            let nodes = found.iter().map(|parent| &parent.node);
            let found = Vec::from_iter(nodes.map(|node| Permissions { mode: node.mode, uid: node.uid, gid: node.gid }));
            assert_eq!(found, expected, "{within} in {above}");
        }
    });
}

#[test]
fn a_catalogue_agrees_with_a_map_and_a_flush_rewrites_only_the_pages_that_have_changed() {
    with_target(async |target| {
        let uploader =
            Uploader::new(target.objects(&draft(SourceKind::Directory, 1)).await, Timestamp::from_secs(1), 0);
        let mut catalogue = Catalogue::new(&uploader.objects, None);
        let mut model = BTreeMap::new();
        let mut rng = Rng::new(7);
        let mut root = None;
        catalogue.page_size = 400;
        for step in 0..9_u8 {
            for _ in 0..150 {
                let key = numbered(INODES, rng.below(400));
                let value = rng.chance(if step < 6 { 3 } else { 1 }, 4).then(|| Value::plain(vec![step; 9]));
                match &value {
                    Some(value) => drop(model.insert(key.clone(), value.clone())),
                    None => drop(model.remove(&key)),
                }
                catalogue.set(key, value);
            }
            assert_eq!(all_rows(&catalogue, &[INODES]).await.unwrap(), model, "before flush {step}");
            root = catalogue.flush(&uploader).await.unwrap();
            catalogue.tidy().await;
            let stored = Catalogue::new(&uploader.objects, root);
            let keys = (0..400).rev().map(|it| numbered(INODES, it));
            assert_eq!(all_rows(&stored, &[INODES]).await.unwrap(), model, "after flush {step}");
            let keys = Vec::from_iter(keys);
            let expected = Vec::from_iter(keys.iter().map(|key| model.get(key).cloned()));
            assert_eq!(stored.get_many(&keys).await.unwrap(), expected);
        }
        let levels = usize::from(uploader.objects.catalogue_page(root.unwrap()).await.unwrap().level()) + 1;
        let before = target.files().len();
        catalogue.set(model.keys().next().unwrap().clone(), Some(Value::plain(vec![0; 9])));
        catalogue.flush(&uploader).await.unwrap();
        assert!(levels >= 3 && target.files().len() == before + levels, "{levels} levels");
        model.into_keys().for_each(|key| catalogue.set(key, None));
        assert_eq!(catalogue.flush(&uploader).await.unwrap(), None);
        catalogue.tidy().await;
        assert_eq!(target.files().len(), 0);
    });
}

#[test]
fn a_page_that_two_rows_lead_to_is_damage_and_not_read_twice() {
    with_target(async |target| {
        let uploader =
            Uploader::new(target.objects(&draft(SourceKind::Directory, 1)).await, Timestamp::from_secs(1), 0);
        let row = |key: &'static str, content: Content| RowRef { key: key.as_bytes(), bytes: b"", content };
        let leaf = CataloguePage::encode(0, &[row("i1", Content::Empty)]);
        let leaf = Content::Page(uploader.put(Class::Index, leaf).await.unwrap());
        let root = CataloguePage::encode(1, &[row("i1", leaf), row("i2", leaf)]);
        let catalogue = Catalogue::new(&uploader.objects, Some(uploader.put(Class::Index, root).await.unwrap()));
        let chunk = Scan::prefix(vec![INODES]).next(&catalogue).await.unwrap().unwrap();
        assert_eq!((chunk.rows.len(), chunk.damage.len()), (1, 1));
        assert!(matches!(catalogue.get(b"i2".to_vec()).await, Err(Error::Damaged(_))));
    });
}

#[test]
fn a_later_backup_reads_only_what_has_changed_and_sends_the_rest_of_a_bundle_that_is_nearly_dead() {
    with_target(async |target| {
        let first = target.save(1, None, &many_files(60)).await;
        let mut renamed = Input::default();
        renamed.rows.push((Entry::key(ROOT, b"f100"), None));
        renamed.link(ROOT, b"other", 100, false);
        renamed.add(ROOT, b"f159", 159, file(b"new".to_vec()));
        let second = target.save(2, Some(&first), &renamed).await;
        assert!(renamed.read.get() == 3 && second.sent_size < 10_000, "{}", second.sent_size);
        // The first bundle has 53 files, and keeps 3.
        let mut removed = Input::default();
        for inode in 103..153 {
            removed.rows.push((Entry::key(ROOT, format!("f{inode}").as_bytes()), None));
            removed.rows.push((numbered(INODES, inode), None));
        }
        let third = target.save(3, Some(&second), &removed).await;
        assert!(removed.read.get() == 0 && (60_000..70_000).contains(&third.sent_size), "{}", third.sent_size);
        assert_eq!((third.archive.as_ref().unwrap().entries, third.size), (11, 9 * 20_000 + 3));
        let objects = target.objects(&third).await;
        assert_eq!(all_rows(&Catalogue::new(&objects, Some(third.root)), &[BUNDLES]).await.unwrap().len(), 3);
        let (restored, losses) = target.restore(&third, false).await.unwrap();
        assert!(restored.len() == 10 && losses.is_none());
        assert!(restored["\"/data/other\""] == noise(100, 20_000) && restored["\"/data/f159\""] == b"new");
    });
}

#[test]
fn a_large_file_sends_only_its_changed_blocks_and_keeps_nothing_of_a_tail_that_was_truncated() {
    with_target(async |target| {
        let mut content = noise(1, 2 * MIB + 100);
        let mut base = None;
        let block = Extent { offset: 8192, len: 4096, data: true };
        for (second, size, read) in [(1, 2 * MIB + 100, 2 * MIB + 100), (2, MIB + 10, 4106), (3, 2 * MIB, MIB + 4096)] {
            content.resize(size, 0);
            content[9000] = second as u8;
            let mut input = Input { changed: Some(vec![block]), ..Input::directory() };
            input.add(ROOT, b"large", 100, file(content.clone()));
            let backup = target.save(second, base.as_ref(), &input).await;
            assert_eq!(input.read.get(), read as u64, "backup {second}");
            assert!(target.restore(&backup, false).await.unwrap().0["\"/data/large\""] == content, "backup {second}");
            base = Some(backup);
        }
    });
}

#[test]
fn the_deletion_of_a_backup_frees_what_only_it_needs_and_harms_no_other() {
    for doomed in 0..2 {
        with_target(async |target| {
            let mut one = many_files(60);
            let mut other = Input::default();
            one.add(ROOT, b"kept", 200, file(noise(1, MIB)));
            one.add(ROOT, b"large", 201, file(noise(2, MIB)));
            other.add(ROOT, b"large", 201, file(noise(3, MIB)));
            let first = target.save(1, None, &one).await;
            let backups = [first.clone(), target.save(2, Some(&first), &other).await];
            let kept = &backups[1 - doomed];
            let mut marks = Marks::default();
            let before = target.size();
            marks.add(&target.objects(kept).await, kept).await.unwrap();
            for backup in &backups {
                prune::sweep(&target.repository, &backup.id, &marks).await.unwrap();
            }
            assert!((MIB..MIB + 50_000).contains(&(before - target.size())));
            check(&target, kept).await.unwrap();
            assert!(matches!(check(&target, &backups[doomed]).await, Err(Error::Damaged(_))));
        });
    }
}

#[test]
fn a_backup_and_a_restore_go_on_from_their_last_checkpoint_within_a_large_file() {
    // Runs of this size do not share an object, so a checkpoint can follow each.
    const RUN_SIZE: usize = 256 << 10;
    with_target(async |target| {
        let mut input = Input::directory();
        let mut sparse = file(Vec::new());
        sparse.runs = Vec::from_iter((0..4).map(|index| (index * 5 * MIB as u64, noise(index, RUN_SIZE))));
        sparse.size = 20 * MIB as u64;
        let expected = sparse.bytes(0..sparse.size);
        input.add(ROOT, b"sparse", 100, sparse);
        input.add(ROOT, b"small", 101, file(b"small".to_vec()));
        let draft = draft(SourceKind::Directory, 1);
        let notes = Notes::failing_after(2);
        assert!(target.build(draft.clone(), None, &input, &notes).await.is_err());
        input.read.set(0);
        let backup = target.build(draft, None, &input, &notes).await.unwrap();
        assert_eq!(input.read.get(), 3 * RUN_SIZE as u64 + 5);
        let output = Output::default();
        let notes = Notes::failing_after(2);
        assert!(target.restore_to(&backup, &output, &notes, false).await.is_err());
        assert_eq!(output.written.replace(0), 5 + 2 * RUN_SIZE);
        target.restore_to(&backup, &output, &notes, false).await.unwrap();
        assert_eq!(output.written.get(), 3 * RUN_SIZE);
        assert!(output.files.borrow()[&100] == expected && output.files.borrow()[&101] == b"small");
    });
}

#[test]
fn what_an_attempt_sent_after_its_last_checkpoint_is_removed() {
    with_target(async |target| {
        let input = many_files(10);
        let draft = draft(SourceKind::Directory, 1);
        let notes = Notes::failing_after(1);
        assert!(target.build(draft.clone(), None, &input, &notes).await.is_err());
        let backup = target.build(draft, None, &input, &notes).await.unwrap();
        assert!(target.size() > 400_000);
        prune::sweep_own(&target.repository, &target.objects(&backup).await, &backup).await.unwrap();
        assert!(target.size() < 210_000, "{}", target.size());
        check(&target, &backup).await.unwrap();
    });
}

#[test]
fn hostile_names_and_loops_stop_a_restore_and_a_salvage_leaves_them_out() {
    let hostile: [(u64, &[u8], u64, bool); 7] = [
        (ROOT, b"../escape", 100, false),
        (ROOT, b"/etc/passwd", 100, false),
        (ROOT, b"..", 101, true),
        (101, b"loop", ROOT, true),
        (ROOT, b"link-as-directory", 102, true),
        (ROOT, b"directory-as-file", 101, false),
        (ROOT, b"dangling", 999, false),
    ];
    for (parent, name, inode, is_directory) in hostile {
        with_target(async |target| {
            let mut input = Input::directory();
            input.add(ROOT, b"good", 100, file(b"good".to_vec()));
            input.add_empty(ROOT, b"sub", 101, &node(InodeKind::Directory));
            input.add_empty(ROOT, b"link", 102, &node(InodeKind::Symlink));
            input.link(parent, name, inode, is_directory);
            let backup = target.save(1, None, &input).await;
            assert!(matches!(target.restore(&backup, false).await, Err(Error::Damaged(_))), "{name:?}");
            let (restored, losses) = target.restore(&backup, true).await.unwrap();
            assert_eq!(Vec::from_iter(restored.keys()), ["\"/data/good\"", "\"/data/link\""], "{name:?}");
            assert_eq!(losses.map(|it| it.count), Some(1), "{name:?}");
        });
    }
}

#[test]
fn damage_to_any_object_is_noticed_and_a_salvage_returns_nothing_wrong() {
    with_target(async |target| {
        let mut input = Input::directory();
        (100..130).for_each(|inode| input.add(ROOT, format!("f{inode}").as_bytes(), inode, file(noise(inode, 99))));
        input.add(ROOT, b"large", 200, file(noise(1, MIB + 1)));
        let backup = target.save(1, None, &input).await;
        let mut salvaged = 0;
        let whole = target.restore(&backup, false).await.unwrap().0;
        for path in target.files() {
            let bytes = std::fs::read(&path).unwrap();
            std::fs::write(&path, &bytes[1..]).unwrap();
            assert!(matches!(check(&target, &backup).await, Err(Error::Damaged(_))), "{path:?}");
            if let Ok((restored, losses)) = target.restore(&backup, true).await {
                let is_right = |(name, bytes): (&String, &Vec<u8>)| name.contains("large") || whole[name] == *bytes;
                assert!(restored.iter().all(is_right) && (restored == whole || losses.is_some()), "{path:?}");
                salvaged += usize::from(losses.is_some() && !restored.is_empty());
            }
            std::fs::write(&path, bytes).unwrap();
        }
        assert!(salvaged >= 5, "{salvaged}");
    });
}
