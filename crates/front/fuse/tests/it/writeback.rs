//! A `writeback` mount beside another mount that changes the same files.

use crate::TestMount;
use crate::world::Cluster;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// One file, which holds `first`, by its path on a `writeback` mount that has it cached and on a plain mount.
struct Shared {
    cached: PathBuf,
    other: PathBuf,
    _mounts: [TestMount; 2],
    cluster: Cluster,
}

fn shared(first: &str) -> Option<Shared> {
    let cluster = Cluster::start(41);
    let mounts = [TestMount::new(&cluster, "writeback")?, TestMount::new(&cluster, "")?];
    let cached = mounts[0].path().join("f");
    let other = mounts[1].path().join("f");
    fs::write(&other, first).expect("write");
    assert_eq!(text(&cached), first);
    Some(Shared { cached, other, _mounts: mounts, cluster })
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).expect("read")
}

fn append(path: &Path, line: &str) {
    OpenOptions::new().append(true).open(path).and_then(|mut file| file.write_all(line.as_bytes())).expect("append");
}

/// Waits until the kernel has to ask for names and attributes again.
#[expect(clippy::disallowed_methods, reason = "the kernel's caches expire by the clock")]
pub fn let_caches_expire() {
    std::thread::sleep(Duration::from_millis(1100));
}

#[test]
fn appends_from_both_mounts_are_all_kept() {
    let Some(file) = shared("first\n") else { return };
    let mut expected = "first\n".to_owned();
    for round in 0..40 {
        let line = format!("line {round} ").repeat(1 + round * 37 % 500);
        append(if round % 2 == 0 { &file.other } else { &file.cached }, &line);
        expected += &line;
    }
    assert!(text(&file.other) == expected && text(&file.cached) == expected);
}

#[test]
fn concurrent_appends_from_both_mounts_are_all_kept() {
    let Some(file) = shared("") else { return };
    let lines = |writer: usize| (0..100).map(move |number| format!("{writer} {number}\n"));
    // Like `tail -f`, this keeps the kernel's inode alive and reads its last page.
    let reader = File::open(&file.cached).expect("open");
    std::thread::scope(|scope| {
        for (writer, path) in [&file.cached, &file.other].into_iter().enumerate() {
            let reader = &reader;
            scope.spawn(move || {
                for line in lines(writer) {
                    append(path, &line);
                    let mut seen = [0; 4096];
                    let count = reader.read_at(&mut seen, 0).expect("read");
                    assert!(!seen[..count].contains(&0));
                }
            });
        }
    });
    let all = text(&file.other);
    for writer in 0..2 {
        let own = all.split_inclusive('\n').filter(|line| line.starts_with(&format!("{writer} ")));
        assert!(own.eq(lines(writer)), "{all}");
    }
}

#[test]
fn an_append_follows_a_file_that_was_rewritten_longer_or_shorter() {
    let Some(file) = shared("first\n") else { return };
    fs::hard_link(&file.cached, file.cached.with_file_name("second name")).expect("link");
    for round in 0..30_usize {
        let content = "x".repeat(round * 7919 % 20_000);
        fs::write(&file.other, &content).expect("write");
        append(&file.cached, "end");
        assert!(text(&file.other) == content + "end", "round {round}");
    }
}

#[test]
fn an_open_reader_sees_growth_and_never_reads_zeros_after_a_truncation() {
    let Some(file) = shared("one\n") else { return };
    let reader = File::open(&file.cached).expect("open");
    let mut buffer = [0; 100];
    append(&file.other, "two\n");
    let_caches_expire();
    assert_eq!(fs::metadata(&file.cached).expect("stat").len(), 8);
    let count = reader.read_at(&mut buffer, 0).expect("read");
    assert_eq!(&buffer[..count], b"one\ntwo\n");
    append(&file.cached, "three\n");
    assert_eq!(text(&file.other), "one\ntwo\nthree\n");

    fs::write(&file.other, "new\n").expect("write");
    reader.read_at(&mut buffer, 0).expect_err("the kernel would pad the file to its old size");
    append(&file.cached, "more\n");
    assert_eq!(text(&file.other), "new\nmore\n");
}

#[test]
fn an_open_file_grows_to_one_byte_past_a_page() {
    let Some(file) = shared("x") else { return };
    let reader = File::open(&file.cached).expect("open");
    append(&file.other, &"y".repeat(4096));
    append(&file.cached, "end");
    let expected = format!("x{}end", "y".repeat(4096));
    assert!(std::io::read_to_string(&reader).expect("read") == expected && text(&file.other) == expected);
}

#[test]
fn a_file_that_is_replaced_through_a_new_name_can_be_opened_at_once() {
    let Some(file) = shared("one\n") else { return };
    append(&file.other, "two\n");
    fs::hard_link(&file.other, file.other.with_file_name("g")).expect("link");
    // The kernel has the inode but not this name, so one lookup replaces the inode and no second one follows.
    append(&file.cached.with_file_name("g"), "three\n");
    assert_eq!(text(&file.other), "one\ntwo\nthree\n");
}

#[test]
fn stat_does_not_wait_for_a_writer_on_another_mount() {
    let Some(file) = shared("one\n") else { return };
    let reader = File::open(&file.cached).expect("open");
    let mut writer = OpenOptions::new().append(true).open(&file.other).expect("open");
    writer.write_all(b"two\n").and_then(|()| writer.sync_all()).expect("write");
    let_caches_expire();
    reader.metadata().expect("stat returns although the lease is taken");
    drop(writer);
    assert_eq!(text(&file.cached), "one\ntwo\n");
    assert_eq!(std::io::read_to_string(&reader).expect("read"), "one\ntwo\n");
}

#[test]
fn size_and_time_of_another_mount_show_and_survive_a_rename() {
    let Some(file) = shared("a long first version\n") else { return };
    let state = |path: &Path| fs::metadata(path).map(|known| (known.len(), known.modified().ok())).expect("stat");
    fs::write(&file.other, "short\n").expect("write");
    let written = state(&file.other);
    // The kernel writes its cached times back after a rename.
    let renamed = file.cached.with_file_name("g");
    fs::rename(&file.cached, &renamed).expect("rename");
    let_caches_expire();
    assert_eq!(state(&file.other.with_file_name("g")), written);
    assert_eq!(state(&renamed), written);
}

#[test]
fn data_lost_with_a_lease_leaves_no_gap_before_the_next_append() {
    let Some(file) = shared("one\n") else { return };
    let mut writer = OpenOptions::new().append(true).open(&file.cached).expect("open");
    writer.write_all(b"only in the page cache\n").expect("write");
    file.cluster.fence_all();
    append(&file.other, "two\n");
    writer.sync_all().expect_err("the lease is lost");
    drop(writer);
    append(&file.cached, "three\n");
    assert_eq!(text(&file.other), "one\ntwo\nthree\n");
}

#[test]
fn the_changes_of_one_mount_never_replace_its_inode() {
    use std::os::unix::fs::OpenOptionsExt;
    let Some(file) = shared("one\n") else { return };
    // Like a bind mount, this refers to the kernel's inode without opening the file.
    let pinned = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(&file.cached).expect("open");
    append(&file.cached, "two\n");
    fs::write(&file.cached, "x").expect("write");
    File::open(&file.cached).and_then(|open| open.set_modified(std::time::UNIX_EPOCH)).expect("utimensat");
    assert_eq!(text(&file.other), "x", "this takes the lease away");
    let_caches_expire();
    assert_eq!(text(&file.cached), "x");
    assert_eq!(pinned.metadata().expect("the inode is still valid").size(), 1);
}
