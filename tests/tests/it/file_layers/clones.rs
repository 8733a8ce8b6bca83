//! `cairn clone`.

use super::{KIB, MIB, Model, Mount, PUNCH, await_no_chunks, done, refused};
use crate::fsx::fallocate;
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use cairn_tests::stamped::{StopGuard, wait_for_steps};
use cairn_tests::tree;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[test]
fn a_file_and_its_clones_diverge_and_what_they_share_is_freed_with_the_last() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let other = Mount::new(&mut cluster, "other", "rw");
    let mut source = Model::create(cluster.work_dir().join("source"), 2 * MIB + 123);
    let mut first = source.clone_to(&cluster, "first");
    let second = source.clone_to(&cluster, "second");
    assert_eq!(second.layers(&cluster).len(), 2, "clones of an unchanged file have the same parent");
    assert!(source.is_closed_to_plain_clients(&cluster) && first.is_closed_to_plain_clients(&cluster));
    source.change(1);
    first.change(2);
    let mut third = first.clone_to(&cluster, "third");
    third.change(3);
    [&source, &first, &second, &third].iter().for_each(|file| file.check_in(&other.dir));

    for file in [&first, &second, &third] {
        fs::remove_file(&file.path).expect("unlink");
    }
    poll("the source is plain again", HANGS, || (!source.is_closed_to_plain_clients(&cluster)).then_some(()));
    source.check_in(&other.dir);

    // The source goes first, while another mount has it open.
    let mut last = source.clone_to(&cluster, "last");
    let open = File::open(other.dir.join("source")).expect("open");
    let mut found = vec![0; MIB];
    fs::remove_file(&source.path).expect("unlink");
    open.read_exact_at(&mut found, 0).expect("read the unlinked file");
    assert!(found == source.content[..MIB]);
    drop(open);
    last.change(4);
    poll("the clone has taken over the shared layer", HANGS, || {
        last.check_in(&other.dir);
        last.layers(&cluster).iter().all(|layer| layer.volume == last.volume()).then_some(())
    });
    last.check_in(&cluster.work_dir());
    fs::remove_file(&last.path).expect("unlink");
    await_no_chunks(&cluster);
}

#[test]
fn a_clone_counts_its_blocks_and_grows_far_beyond_its_source() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let source = Model::create(cluster.work_dir().join("source"), MIB);
    let clone = source.clone_to(&cluster, "clone");
    let used = |file: &Model| fs::metadata(&file.path).expect("stat").blocks() as usize * 512;
    assert_eq!(used(&clone), MIB);
    fallocate(&clone.open(), PUNCH, 256 << 10, 512 << 10).expect("punch a hole");
    clone.open().write_all_at(&[7; 4 * KIB], 0).expect("overwrite");
    poll("the blocks are counted", HANGS, || (used(&clone) == 512 * KIB).then_some(()));
    assert_eq!(used(&source), MIB);

    let file = clone.open();
    let far = 100 << 30;
    let mut found = vec![1; MIB];
    file.set_len(far).expect("grow");
    for offset in [far / 2, (256 << 20) - 4096] {
        file.read_exact_at(&mut found, offset).expect("read a hole");
        assert!(found.iter().all(|byte| *byte == 0));
    }
    file.write_all_at(b"far", far).expect("write");
    assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(1 << 20)), Ok(far));
    let error = file.write_all_at(b"too far", 1 << 50).expect_err("a file with layers ends at 1 PiB");
    assert_eq!(error.raw_os_error(), Some(libc::EFBIG));
    drop(file);
    let again = clone.clone_to(&cluster, "again").open();
    assert_eq!((again.read_at(&mut found, far - 1).expect("read"), &found[..4]), (4, &b"\0far"[..]));
    again.set_len(0).expect("truncate");
    assert_eq!(again.metadata().expect("stat").blocks(), 0);
}

fn record(number: u64) -> Vec<u8> {
    format!("{number:>999}\n").into_bytes()
}

/// The number of records in a log, all of which must be whole and in order.
#[track_caller]
fn records(log: &[u8]) -> u64 {
    let wrong = (0..).zip(log.chunks(1000)).position(|(number, found)| !record(number).starts_with(found));
    assert_eq!(wrong, None, "the first wrong record of {} bytes", log.len());
    log.len() as u64 / 1000
}

#[test]
fn a_file_is_cloned_while_it_is_written_and_after_its_mount_is_killed() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let writer = Mount::new(&mut cluster, "writer", "rw");
    let dir = cluster.work_dir();
    let mut log = File::options().create(true).append(true).open(writer.dir.join("log")).expect("create");
    let stop = AtomicBool::new(false);
    let written = AtomicU64::new(0);
    let synced = AtomicU64::new(0);
    let mut counts = Vec::new();
    std::thread::scope(|scope| {
        let _stop = StopGuard(&stop);
        let appender = scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) && log.write_all(&record(written.load(Ordering::SeqCst))).is_ok() {
                let count = written.fetch_add(1, Ordering::SeqCst) + 1;
                if count.is_multiple_of(50) && log.sync_data().is_ok() {
                    synced.store(count, Ordering::SeqCst);
                }
            }
        });
        for name in ["a", "b", "c"] {
            wait_for_steps(&written, 60, HANGS);
            let before = written.load(Ordering::SeqCst);
            done(&cluster, &format!("clone log {name}"));
            counts.push((name, records(&fs::read(dir.join(name)).expect("read"))));
            assert!(counts[counts.len() - 1].1 >= before, "{counts:?} lacks some of {before} answered writes");
        }
        wait_for_steps(&written, 60, HANGS);
        assert!(!appender.is_finished(), "a write has failed");
        cluster.kill(&writer.label);
    });
    done(&cluster, "clone log d");
    let found = fs::read(dir.join("log")).expect("read");
    assert!(records(&found) >= written.into_inner(), "answered writes are lost");
    // The clone was made before any mount had recovered the size.
    let clone = fs::read(dir.join("d")).expect("read");
    assert!(records(&clone) >= synced.into_inner() && found.starts_with(&clone));
    for (name, count) in counts {
        assert_eq!(records(&fs::read(dir.join(name)).expect("read")), count);
    }
    // What was written past the reported size does not come back.
    for name in ["log", "b", "d"] {
        let file = File::options().write(true).open(dir.join(name)).expect("open");
        let size = file.metadata().expect("stat").len();
        file.set_len(size + (1 << 20)).expect("grow");
        assert!(fs::read(dir.join(name)).expect("read")[size as usize..].iter().all(|byte| *byte == 0), "{name}");
    }
}

#[test]
fn a_tree_is_cloned_with_its_links_and_attributes_and_bad_targets_are_refused() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let tree = cluster.work_dir().join("tree");
    let copy = cluster.work_dir().join("copy");
    fs::create_dir(&tree).expect("mkdir");
    tree::make(&tree, 8, 1).expect("make a tree");
    Model::create(tree.join("file"), 5000);
    File::create(tree.join("empty")).expect("create");
    fs::hard_link(tree.join("file"), tree.join("link")).expect("link");
    std::os::unix::fs::symlink("file", tree.join("symlink")).expect("symlink");
    fs::set_permissions(tree.join("file"), fs::Permissions::from_mode(0o640)).expect("chmod");
    rustix::fs::setxattr(tree.join("file"), "user.a", b"value", rustix::fs::XattrFlags::empty()).expect("setxattr");

    refused(&cluster, "clone tree copy", "-R clones it");
    refused(&cluster, "clone -R tree tree/copy", "into itself");
    refused(&cluster, "clone tree/file tree/empty", "File exists");
    refused(&cluster, "clone tree/symlink copy", "not a regular file");
    refused(&cluster, "clone nothing copy", "No such file");
    refused(&cluster, &format!("clone tree/file {}", cluster.beside("local").display()), "not on a mounted cluster");
    done(&cluster, "clone -R tree copy");
    tree::compare(&tree, &copy);
    let [old, new, link] =
        [tree.join("file"), copy.join("file"), copy.join("link")].map(|it| it.metadata().expect("stat"));
    assert_eq!((new.mode(), new.mtime_nsec(), new.nlink(), new.ino()), (old.mode(), old.mtime_nsec(), 2, link.ino()));
    assert_eq!(rustix::fs::getxattr(copy.join("file"), "user.a", &mut [0u8; 8][..]), Ok(5));

    let inside = format!("/{}", cluster.work_dir().file_name().expect("a name").display());
    done(&cluster, &format!("clone -p {inside}/copy/file {inside}/by-path"));
    assert!(fs::read(cluster.work_dir().join("by-path")).expect("read") == fs::read(tree.join("file")).expect("read"));
}
