//! Several mounts of one cluster: who sees what when.

use crate::TestMount;
use crate::mounts::has;
use crate::world::Cluster;
use cairn_fuse::mount::writes_before_it_forgets;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

fn two(options: &str) -> Option<(Cluster, TestMount, TestMount)> {
    let cluster = Cluster::start(11);
    let first = TestMount::new(&cluster, options)?;
    let second = TestMount::new(&cluster, options)?;
    Some((cluster, first, second))
}

#[test]
fn what_was_closed_here_is_read_there() {
    let Some((_cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    let there = b.path().join("f");
    for round in 0..40_usize {
        // Longer, shorter, and of equal length: sizes and cached pages must both follow.
        let text = format!("round {round} ").repeat(1 + (round * 7919) % 3000);
        let (writer, reader) = if round % 2 == 0 { (&here, &there) } else { (&there, &here) };
        fs::write(writer, &text).expect("write");
        assert_eq!(fs::read_to_string(reader).expect("read"), text, "round {round}");
        assert_eq!(fs::metadata(writer).expect("stat").len(), text.len() as u64);
    }
}

#[test]
fn pages_read_before_are_dropped_when_another_mount_writes() {
    let Some((_cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    let there = b.path().join("f");
    fs::write(&here, vec![1; 300_000]).expect("write");
    let reader = File::open(&there).expect("open");
    let mut byte = [0; 1];
    for value in 2..30 {
        let mut all = vec![0; 300_000];
        reader.read_exact_at(&mut all, 0).expect("read");
        assert!(all.iter().all(|&byte| byte == value - 1), "round {value}");
        let writer = OpenOptions::new().write(true).open(&here).expect("open to write");
        writer.write_all_at(&vec![value; 300_000], 0).expect("write");
        drop(writer);
        reader.read_exact_at(&mut byte, 299_999).expect("read through the handle that stayed open");
        assert_eq!(byte, [value]);
    }
}

#[test]
fn a_file_open_for_writing_is_busy_elsewhere_until_it_is_closed() {
    let Some((_cluster, a, b)) = two("lease-wait=1") else { return };
    let mut writer = File::create(a.path().join("f")).expect("create");
    writer.write_all(b"mine").expect("write");
    for attempt in [OpenOptions::new().read(true), OpenOptions::new().write(true)] {
        let refused = attempt.open(b.path().join("f")).expect_err("busy");
        assert_eq!(refused.kind(), ErrorKind::ResourceBusy);
    }
    assert_eq!(fs::metadata(b.path().join("f")).expect("stat needs no lease").ino(), writer.metadata().unwrap().ino());
    drop(writer);
    assert_eq!(fs::read(b.path().join("f")).expect("free now"), b"mine");
}

#[test]
fn a_lost_lease_fails_its_writers_and_nobody_else() {
    let Some((cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    let there = b.path().join("f");
    fs::write(&here, b"old content").expect("write");
    let writer = OpenOptions::new().read(true).write(true).open(&here).expect("open");
    let mut text = String::new();
    (&writer).read_to_string(&mut text).expect("read");
    cluster.fence_all();
    fs::write(&there, b"new content").expect("the other mount took it over");
    let refused = writer.write_all_at(b"late", 0).expect_err("fenced");
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    assert_eq!(writer.write_all_at(b"late", 0).expect_err("for good").raw_os_error(), Some(libc::EIO));
    drop(writer);
    assert_eq!(fs::read(&here).expect("a new open acquires anew"), b"new content");
    assert_eq!(fs::read(&there).expect("read"), b"new content");
}

#[test]
fn a_mount_that_has_lost_a_lock_can_be_told_to_change_nothing_more() {
    let Some((cluster, a, b)) = two("ro-on-lost-lock") else { return };
    let [lock, data] = ["lock", "data"].map(|name| fs::File::create(a.path().join(name)).expect("create"));
    lock.lock().expect("lock");
    cluster.end_sessions();
    fs::write(b.path().join("other"), "new").expect("a mount without a lock goes on");
    let path = a.path().join("other");
    let refused = [data.write_all_at(b"late", 0), fs::write(&path, "late"), fs::remove_file(&path)];
    assert_eq!(refused.map(|it| it.expect_err("refused").raw_os_error()), [Some(libc::EROFS); 3]);
    drop(lock);
    assert_eq!(fs::write(&path, "late").expect_err("still refused").raw_os_error(), Some(libc::EROFS));
    assert_eq!(fs::read(path).expect("read"), b"new");
}

#[test]
fn a_mount_changes_nothing_until_each_lost_lock_is_released_or_closed() {
    let Some((cluster, a, _b)) = two("") else { return };
    let [closed, released] = ["closed", "released"].map(|name| File::create(a.path().join(name)).expect("create"));
    closed.lock().and(released.lock_shared()).expect("lock");
    cluster.end_sessions();
    let path = a.path().join("data");
    assert_eq!(fs::write(&path, "late").expect_err("refused").raw_os_error(), Some(libc::EROFS));
    drop(closed);
    assert_eq!(fs::write(&path, "late").expect_err("one is left").raw_os_error(), Some(libc::EROFS));
    released.unlock().expect("unlock");
    // The kernel does not wait for the release of the closed file.
    let is_refused = |error: io::Error| error.raw_os_error() == Some(libc::EROFS);
    assert!((0..100_000).any(|_| !fs::write(&path, "new").is_err_and(is_refused)), "it stays read-only");
    assert_eq!(fs::read(path).expect("read"), b"new");
}

#[test]
fn a_directory_that_a_rename_replaces_stays_usable_through_its_descriptor() {
    let Some((_cluster, a, _b)) = two("") else { return };
    let [current, next] = ["current", "next"].map(|name| a.path().join(name));
    fs::create_dir(&current).and(fs::create_dir(&next)).expect("mkdir");
    let held = File::open(&current).expect("open");
    fs::rename(&next, &current).expect("rename");
    assert_eq!(held.metadata().expect("fstat").nlink(), 0);
}

#[test]
fn a_file_is_not_cut_off_through_a_handle_that_lost_its_lease() {
    let Some((cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    let there = b.path().join("f");
    let writer = File::create(&here).expect("create");
    writer.write_all_at(b"old content", 0).expect("write");
    cluster.fence_all();
    fs::write(&there, b"new content").expect("the other mount took it over");
    assert_eq!(writer.set_len(0).expect_err("fenced").raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::read(&there).expect("read"), b"new content");
    drop(writer);
    OpenOptions::new().write(true).truncate(true).open(&here).expect("by its name it may be");
    assert_eq!(fs::read(&there).expect("read"), b"");
}

#[test]
fn a_file_is_not_cut_off_when_its_lease_was_lost_while_its_end_was_zeroed() {
    let Some((cluster, a, _b)) = two("") else { return };
    let here = a.path().join("f");
    let writer = File::create(&here).expect("create");
    writer.write_all_at(b"old content", 0).and(writer.sync_all()).expect("write");
    cluster.set_silent(true);
    let cut = std::thread::scope(|scope| {
        let cut = scope.spawn(|| writer.set_len(3));
        while cluster.held_back() == 0 {
            std::thread::yield_now();
        }
        cluster.fence_all();
        cluster.set_silent(false);
        cut.join().expect("it ends")
    });
    assert_eq!(cut.expect_err("another mount may have the file").raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::metadata(&here).expect("stat").len(), 11);
}

/// Writes a file whose writer is gone before it has reported the last size, and returns the content.
fn leave_remains(cluster: &Cluster, path: &Path) -> Vec<u8> {
    let writer = File::create(path).expect("create");
    writer.write_all_at(b"told", 0).and(writer.sync_all()).expect("write");
    writer.write_all_at(&[7; 8000], 4).expect("write");
    cluster.end_sessions();
    [&b"told"[..], &[7; 8000]].concat()
}

#[test]
fn a_write_that_lost_its_lease_while_remains_were_zeroed_does_not_wait_for_the_next_holder() {
    let Some((cluster, a, b)) = two("") else { return };
    leave_remains(&cluster, &a.path().join("f"));
    let open = |mount: &Path| OpenOptions::new().write(true).open(mount.join("f")).expect("open");
    let loser = open(b.path());
    cluster.set_lacking(true);
    let written = std::thread::scope(|scope| {
        let write = scope.spawn(|| loser.write_all_at(b"late", 0));
        while cluster.waiting_for_copies() == 0 {
            std::thread::yield_now();
        }
        cluster.fence_all();
        let _holder = open(a.path());
        cluster.set_lacking(false);
        write.join().expect("it ends")
    });
    assert_eq!(written.expect_err("another mount has the file").raw_os_error(), Some(libc::EIO));
}

#[test]
fn what_a_writer_that_is_gone_has_appended_is_kept_and_followed_by_zeros() {
    let Some((cluster, a, b)) = two("") else { return };
    let growths: [fn(&File) -> io::Result<()>; 2] = [|file| file.set_len(9000), |file| file.write_all_at(&[0], 8999)];
    for (grow, name) in growths.into_iter().zip(["truncated", "written"]) {
        let mut written = leave_remains(&cluster, &a.path().join(name));
        // Nobody waits for copies who does not write.
        cluster.set_lacking(true);
        let next = OpenOptions::new().write(true).open(b.path().join(name)).expect("open");
        assert!(fs::read(b.path().join(name)).expect("read") == written, "the appended data is lost");
        cluster.set_lacking(false);
        grow(&next).expect("it grows");
        drop(next);
        let content = fs::read(a.path().join(name)).expect("read");
        written.resize(9000, 0);
        assert!(content == written, "it has grown over something else than zeros");
    }
}

#[test]
fn a_lease_that_is_lost_before_it_is_there_is_asked_for_again() {
    let Some((cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    fs::write(b.path().join("f"), b"old content").expect("write");
    cluster.lose_next_lease();
    let writer = OpenOptions::new().write(true).open(&here).expect("open");
    writer.write_all_at(b"NEW", 0).expect("it has the next one");
    drop(writer);
    assert_eq!(fs::read(&here).expect("read"), b"NEW content");
}

/// The first write of somebody without privilege waits until set-user-id is gone, and the answer tells of the loss.
#[test]
fn a_write_that_waits_for_a_change_of_the_mode_has_lost_its_lease_meanwhile() {
    let Some((cluster, a, _b)) = two("") else { return };
    let here = a.path().join("f");
    let writer = File::create(&here).expect("create");
    writer.write_all_at(b"old content", 0).and(writer.sync_all()).expect("write");
    fs::set_permissions(&here, Permissions::from_mode(0o4755)).expect("chmod");
    cluster.fence_unheard();
    let output = writer.try_clone().expect("clone");
    let late = Command::new("echo").arg("late").uid(65_534).stdout(output).stderr(Stdio::null()).status();
    assert!(!late.expect("it starts").success(), "another mount may have the file");
    drop(writer);
    assert_eq!(fs::read(&here).expect("read"), b"old content");
}

#[test]
fn what_the_kernel_gathered_under_a_lost_lease_overwrites_nothing() {
    let Some((cluster, a, b)) = two("writeback") else { return };
    for (name, is_used) in [("f", false), ("g", true)] {
        let here = a.path().join(name);
        let there = b.path().join(name);
        File::create(&here).and_then(|file| file.write_all_at(&[1; 4096], 0).and(file.sync_all())).expect("write");
        let writer = OpenOptions::new().write(true).open(&here).expect("open");
        if is_used {
            writer.write_all_at(&[2; 4096], 0).and(writer.sync_all()).expect("write");
        }
        // The kernel may write through this one what was written through the other.
        let unused = OpenOptions::new().write(true).open(&here).expect("open");
        writer.write_all_at(&[3; 4096], 0).expect("write to the page cache");
        cluster.fence_all();
        fs::write(&there, [4; 4096]).expect("the other mount took it over");
        assert_eq!(writer.sync_all().expect_err("lost").raw_os_error(), Some(libc::EIO));
        drop((writer, unused));
        assert_eq!(fs::read(&there).expect("read"), [4_u8; 4096]);
    }
}

/// The kernel writes back through the handle that was mapped last, whoever wrote.
#[test]
fn a_map_made_after_a_lost_lease_is_written_or_refused_when_an_older_handle_is_mapped_too() {
    if !has("python3") {
        return;
    }
    let Some((cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    File::create(&here).and_then(|file| file.write_all_at(&[1; 4096], 0).and(file.sync_all())).expect("write");
    let open = || OpenOptions::new().read(true).write(true).open(&here).expect("open");
    let old = open();
    cluster.fence_all();
    let new = open();
    let script =
        "import mmap; new = mmap.mmap(1, 4096); new[:] = bytes([2]) * 4096; old = mmap.mmap(0, 4096); new.flush()";
    let status = Command::new("python3").args(["-c", script]).stdin(old).stdout(new).status().expect("python3");
    // Before Linux 6.16 it is refused, see F5.
    let is_taken = writes_before_it_forgets();
    assert_eq!(status.success(), is_taken, "msync");
    assert_eq!(fs::read(b.path().join("f")).expect("read"), [if is_taken { 2_u8 } else { 1 }; 4096]);
}

#[test]
fn a_file_open_here_shows_when_it_was_changed_there() {
    let Some((_cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    let there = b.path().join("f");
    fs::write(&here, b"mine").expect("write");
    let open = File::open(&here).expect("open");
    fs::write(&there, b"yours, and longer").expect("write there");
    let changed = fs::metadata(&there).expect("stat").modified().expect("a time");
    // Attributes may be believed for a second.
    while open.metadata().expect("stat").len() == 4 {
        std::thread::yield_now();
    }
    assert_eq!(open.metadata().expect("stat").modified().expect("a time"), changed);
}

#[test]
fn after_a_lost_lease_nobody_took_over_new_opens_work_at_once() {
    let Some((cluster, a, _b)) = two("") else { return };
    let here = a.path().join("f");
    fs::write(&here, b"old content").expect("write");
    let used = OpenOptions::new().read(true).write(true).open(&here).expect("open");
    used.write_all_at(b"OLD", 0).expect("write");
    used.sync_all().expect("sync");
    let unused = OpenOptions::new().write(true).open(&here).expect("open");
    drop(unused.try_clone().expect("as a child process does"));
    cluster.fence_all();
    let fresh = OpenOptions::new().read(true).write(true).open(&here).expect("a new open");
    fresh.write_all_at(b"NEW", 8).expect("acquires anew");
    unused.write_all_at(b"-", 3).expect("nothing was done through it under the lost lease");
    let refused = used.write_all_at(b"late", 0).expect_err("it may have lost what it wrote");
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    drop((used, fresh, unused));
    assert_eq!(fs::read(&here).expect("read"), b"OLD-contNEW");
}

#[test]
fn a_file_opened_before_the_loss_of_its_lease_is_heard_is_written_under_the_next_one() {
    let Some((cluster, a, _b)) = two("") else { return };
    let here = a.path().join("f");
    fs::write(&here, b"old content").expect("write");
    let reader = File::open(&here).expect("open");
    cluster.fence_unheard();
    // By its descriptor: a name would be looked up first, and the answer would tell of the loss.
    let again = format!("/proc/self/fd/{}", reader.as_raw_fd());
    let writer = OpenOptions::new().write(true).open(again).expect("open");
    writer.write_all_at(b"NEW", 0).expect("write");
    drop((reader, writer));
    assert_eq!(fs::read(&here).expect("read"), b"NEW content");
}

/// PostgreSQL writes through one descriptor, closes it, and synchronises through another.
/// With `async-metadata`, only a new size makes a close flush.
fn close_without_flush(path: &Path) {
    let file = File::create(path).expect("create");
    file.write_all_at(b"old", 0).and(file.sync_all()).and(file.write_all_at(b"new", 0)).expect("write");
}

#[test]
fn a_sync_vouches_for_nothing_that_a_closed_handle_lost_with_its_lease() {
    let Some((cluster, a, _b)) = two("async-metadata") else { return };
    for (name, writes) in [("f", true), ("g", false)] {
        let here = a.path().join(name);
        close_without_flush(&here);
        cluster.fence_all();
        let later = OpenOptions::new().read(true).write(writes).open(&here).expect("open");
        let refused = later.sync_all().expect_err("what it is asked for may be gone");
        assert_eq!(refused.raw_os_error(), Some(libc::EIO));
        later.sync_all().expect("told once");
    }
}

#[test]
fn each_descriptor_that_was_open_when_writes_were_lost_hears_of_it_once() {
    let Some((cluster, a, _b)) = two("async-metadata") else { return };
    let here = a.path().join("f");
    close_without_flush(&here);
    let reader = File::open(&here).expect("open");
    let writer = OpenOptions::new().write(true).open(&here).expect("open");
    cluster.lose_unflushed();
    for file in [&reader, &writer] {
        assert_eq!(file.sync_all().expect_err("lost").raw_os_error(), Some(libc::EIO));
    }
    [&reader, &writer].iter().for_each(|file| file.sync_all().expect("told once"));
    File::open(&here).expect("open").sync_all().expect("opened after somebody was told");
}

#[test]
fn a_sync_tells_of_writes_that_were_lost_before_their_lease_went_back() {
    let Some((cluster, a, b)) = two("async-metadata") else { return };
    let here = a.path().join("f");
    close_without_flush(&here);
    cluster.lose_unflushed();
    fs::read(b.path().join("f")).expect("the other mount gets the lease");
    let later = File::open(&here).expect("open");
    assert_eq!(later.sync_all().expect_err("lost").raw_os_error(), Some(libc::EIO));
    later.sync_all().expect("told once");
}

#[test]
fn names_and_attributes_follow_within_their_time_to_live() {
    let Some((_cluster, a, b)) = two("") else { return };
    fs::create_dir(a.path().join("d")).expect("mkdir");
    fs::write(a.path().join("d/x"), b"1").expect("write");
    assert_eq!(fs::read(b.path().join("d/x")).expect("read"), b"1");
    fs::rename(a.path().join("d/x"), a.path().join("d/y")).expect("rename");
    assert_eq!(fs::read(b.path().join("d/y")).expect("under its new name"), b"1");
    let names: Vec<_> = fs::read_dir(b.path().join("d")).expect("list").map(|e| e.unwrap().file_name()).collect();
    assert_eq!(names, ["y"]);
}

const FILES: usize = 3;
const WORDS: usize = 12_000;

#[derive(Default)]
struct Shared {
    writing: [Mutex<()>; FILES],
    closed: [AtomicU64; FILES],
    next: AtomicU64,
}

/// Opens as often as it takes: while the other mount writes, an open may find the file busy.
fn patiently<T>(open: impl Fn() -> std::io::Result<T>) -> T {
    loop {
        match open() {
            Ok(opened) => return opened,
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
            Err(error) => panic!("{error}"),
        }
    }
}

fn write_rounds(directory: &Path, shared: &Shared, rounds: usize, seed: usize) {
    for round in 0..rounds {
        let file = (round * 5 + seed) % FILES;
        let _alone = shared.writing[file].lock().unwrap();
        let value = shared.next.fetch_add(1, Ordering::SeqCst) + 1;
        let data = value.to_le_bytes().repeat(WORDS);
        let path = directory.join(format!("f{file}"));
        let writer = patiently(|| OpenOptions::new().write(true).open(&path));
        writer.write_all_at(&data, 0).expect("write");
        drop(writer);
        shared.closed[file].store(value, Ordering::SeqCst);
    }
}

fn read_rounds(directory: &Path, shared: &Shared, rounds: usize) {
    for round in 0..rounds {
        let file = round % FILES;
        let path = directory.join(format!("f{file}"));
        let floor = shared.closed[file].load(Ordering::SeqCst);
        let reader = patiently(|| File::open(&path));
        let mut data = vec![0; 8 * WORDS];
        let mut filled = 0;
        while filled < data.len() {
            match reader.read_at(&mut data[filled..], filled as u64) {
                Ok(count) => filled += count,
                Err(error) => assert_eq!(error.kind(), ErrorKind::ResourceBusy, "{error}"),
            }
        }
        for word in data.chunks_exact(8) {
            let value = u64::from_le_bytes(word.try_into().unwrap());
            assert!(value >= floor, "read {value} after {floor} was closed");
        }
    }
}

#[test]
fn mounts_that_fight_over_files_never_read_what_is_outdated() {
    let Some((_cluster, a, b)) = two("lease-wait=5") else { return };
    let shared = Shared::default();
    for file in 0..FILES {
        fs::write(a.path().join(format!("f{file}")), vec![0; 8 * WORDS]).expect("write");
    }
    std::thread::scope(|scope| {
        for mount in [&a, &b] {
            scope.spawn(|| write_rounds(mount.path(), &shared, 150, 0));
            scope.spawn(|| write_rounds(mount.path(), &shared, 150, 1));
            scope.spawn(|| read_rounds(mount.path(), &shared, 300));
            scope.spawn(|| read_rounds(mount.path(), &shared, 300));
        }
    });
}

#[test]
fn a_name_replaced_elsewhere_is_never_missing() {
    let Some((_cluster, a, b)) = two("") else { return };
    let new = a.path().join("f.t");
    let name = a.path().join("f");
    let there = b.path().join("f");
    fs::write(&name, "0").expect("write");
    let mut seen = 0;
    for round in 1..8_u32 {
        let before = File::open(&there).expect("open what is there");
        fs::write(&new, format!("{round}")).expect("write the new one");
        fs::rename(&new, &name).expect("replace");
        // The name cached here may lead to an older file for a second, never back to one older than that. One that is
        // gone already makes the kernel look again.
        while seen < round {
            let read = fs::read_to_string(&there).expect("a name that always exists");
            let number = read.parse().expect("whole content");
            assert!((seen..=round).contains(&number), "{number} after {seen} in round {round}");
            seen = number;
            fs::metadata(&there).expect("stat");
        }
        let mut old = String::new();
        (&before).read_to_string(&mut old).expect("a file open here stays, whoever replaced it");
        assert_eq!(old, format!("{}", round - 1));
    }
}

#[test]
fn a_file_removed_elsewhere_stays_for_whoever_has_it_open() {
    let Some((_cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    let there = b.path().join("f");
    fs::write(&here, vec![7; 300_000]).expect("write");
    let reader = File::open(&there).expect("open");
    // Another mount takes the lease, so the one that reads holds nothing when the name goes.
    let writer = OpenOptions::new().write(true).open(&here).expect("open to write");
    writer.write_all_at(&[8], 0).expect("write");
    drop(writer);
    fs::remove_file(&here).expect("remove");
    let mut all = vec![0; 300_000];
    reader.read_exact_at(&mut all, 0).expect("read what has no name any more");
    assert!(all[0] == 8 && all[1..].iter().all(|&byte| byte == 7));
    assert_eq!(reader.metadata().expect("stat").nlink(), 0);
    drop(reader);
    // The name may be believed for a second.
    while let Ok(again) = File::open(&there) {
        drop(again);
        std::thread::yield_now();
    }
    assert_eq!(File::open(&there).expect_err("removed").kind(), ErrorKind::NotFound);
}

#[test]
fn a_file_removed_elsewhere_stays_for_whoever_has_it_open_since_an_earlier_session() {
    let Some((cluster, a, b)) = two("") else { return };
    // With a lease until the session ends, and without.
    for (name, is_taken) in [("f", false), ("g", true)] {
        let here = a.path().join(name);
        let there = b.path().join(name);
        fs::write(&here, vec![7; 300_000]).expect("write");
        let reader = File::open(&there).expect("open");
        if is_taken {
            drop(OpenOptions::new().write(true).open(&here).expect("open to write"));
        }
        cluster.end_sessions();
        fs::remove_file(&here).expect("remove");
        let mut all = vec![0; 300_000];
        reader.read_exact_at(&mut all, 0).expect("read what has no name any more");
        assert!(all.iter().all(|&byte| byte == 7));
    }
    while cluster.inodes() > 1 {
        std::thread::yield_now();
    }
}

#[test]
fn a_file_open_here_outlives_its_name_while_the_metadata_servers_are_only_being_asked_to_keep_it() {
    let Some((cluster, a, b)) = two("") else { return };
    cluster.delay_keeping();
    for (name, is_removed_here) in [("f", true), ("g", false)] {
        let here = a.path().join(name);
        let there = b.path().join(name);
        fs::write(&there, vec![7; 300_000]).expect("write");
        let reader = File::open(&here).expect("open");
        cluster.end_sessions();
        if is_removed_here {
            fs::remove_file(&here).expect("remove");
        } else {
            reader.read_exact_at(&mut [0], 0).expect("read under the next lease");
            drop(OpenOptions::new().write(true).open(&there).expect("which goes there"));
            fs::remove_file(&there).expect("remove");
        }
        let mut all = vec![0; 300_000];
        reader.read_exact_at(&mut all, 0).expect("read what has no name any more");
        assert!(all.iter().all(|&byte| byte == 7));
    }
    while cluster.inodes() > 1 {
        std::thread::yield_now();
    }
}

/// The removal waited behind other calls of a mount that was then cut off.
#[test]
fn a_file_open_here_outlives_its_name_when_the_session_ends_before_that_is_removed() {
    let Some((cluster, a, b)) = two("") else { return };
    fs::write(b.path().join("f"), vec![7; 300_000]).expect("write");
    let reader = File::open(a.path().join("f")).expect("open");
    cluster.delay_keeping();
    cluster.end_sessions_before_a_removal();
    fs::remove_file(a.path().join("f")).expect("remove");
    let mut all = vec![0; 300_000];
    reader.read_exact_at(&mut all, 0).expect("read what has no name any more");
    assert!(all.iter().all(|&byte| byte == 7));
    drop(reader);
    while cluster.inodes() > 1 {
        std::thread::yield_now();
    }
}

/// The client refuses calls when too many wait.
#[test]
fn many_files_open_since_an_earlier_session_are_kept_a_few_at_a_time() {
    let Some((cluster, a, b)) = two("") else { return };
    let open = |number: u32| {
        let name = format!("f{number}");
        fs::write(a.path().join(&name), b"text").expect("write");
        File::open(b.path().join(&name)).expect("open")
    };
    let readers: Vec<File> = (0..300).map(open).collect();
    cluster.set_silent(true);
    cluster.end_sessions();
    let waiting = cluster.held_back();
    cluster.set_silent(false);
    assert!(waiting < readers.len(), "{waiting} calls at once");
    for (number, mut reader) in readers.into_iter().enumerate() {
        fs::remove_file(a.path().join(format!("f{number}"))).expect("remove");
        let mut text = String::new();
        reader.read_to_string(&mut text).expect("read what has no name any more");
        assert_eq!(text, "text");
    }
}

#[test]
fn a_removed_file_is_freed_although_it_was_closed_during_an_open_that_failed() {
    let cluster = Cluster::start(11);
    let Some(a) = TestMount::new(&cluster, "lease-wait=1,threads=1") else { return };
    let b = TestMount::new(&cluster, "lease-wait=600,threads=1").expect("a second mount");
    let here = a.path().join("f");
    let there = b.path().join("f");
    let inodes = cluster.inodes();
    fs::write(&here, b"text").expect("write");
    let reader = File::open(&here).expect("open");
    let writer = OpenOptions::new().write(true).open(&there).expect("the lease goes there");
    assert_eq!(File::open(&here).expect_err("busy").kind(), ErrorKind::ResourceBusy);
    drop(reader);
    // One thread takes one request after the other: with this answer the close has come, too.
    fs::metadata(a.path().join("none")).expect_err("no such file");
    cluster.give_up_on_leases();
    drop(writer);
    fs::remove_file(&there).expect("remove");
    while cluster.inodes() > inodes {
        std::thread::yield_now();
    }
}

#[test]
fn pages_outlive_a_lease_only_until_the_next_open() {
    let Some((_cluster, a, b)) = two("") else { return };
    fs::write(a.path().join("f"), vec![1; 50_000]).expect("write");
    assert!(fs::read(a.path().join("f")).expect("read").iter().all(|&byte| byte == 1));
    // More files than leases may rest: that of `f` goes, while the kernel still has its pages.
    for number in 0..4200 {
        File::create(a.path().join(format!("n{number}"))).expect("create");
    }
    fs::write(b.path().join("f"), vec![2; 50_000]).expect("write there");
    assert!(fs::read(a.path().join("f")).expect("read").iter().all(|&byte| byte == 2));
}

#[test]
fn a_mount_that_reads_begins_to_write_without_closing() {
    let Some((_cluster, a, b)) = two("") else { return };
    let here = a.path().join("f");
    let there = b.path().join("f");
    fs::write(&here, vec![1; 200_000]).expect("write");
    // Both have it open for reading, under leases they share, with pages cached.
    let reader = File::open(&here).expect("open");
    let other = File::open(&there).expect("open");
    let mut all = vec![0; 200_000];
    for file in [&reader, &other] {
        file.read_exact_at(&mut all, 0).expect("read");
    }
    for value in 2..20 {
        let writer = OpenOptions::new().write(true).open(&here).expect("the lease becomes exclusive");
        writer.write_all_at(&vec![value; 200_000], 0).expect("write");
        reader.read_exact_at(&mut all, 0).expect("read through the older handle");
        assert!(all.iter().all(|&byte| byte == value));
        drop(writer);
        other.read_exact_at(&mut all, 0).expect("read there");
        assert!(all.iter().all(|&byte| byte == value));
    }
}

/// Has two threads of one mount each do something to a name, for which another mount makes file after file: the first
/// error. Name after name, because a kernel that has a file open believes for a second that its name leads there.
fn while_replaced(act: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let Some((_cluster, a, b)) = two("") else { return Ok(()) };
    (0..200).map(|number| format!("f{number}")).try_for_each(|name| {
        let target = a.path().join(&name);
        let temporary = a.path().join("new");
        let seen = b.path().join(&name);
        let replace = |round: u32| {
            fs::write(&temporary, format!("round {round}")).expect("write");
            fs::rename(&temporary, &target).expect("replace");
        };
        replace(0);
        // What the kernel knows from this is out of date when it is used.
        fs::metadata(&seen)?;
        replace(1);
        std::thread::scope(|scope| {
            let users = [(); 2].map(|()| scope.spawn(|| (0..3).try_for_each(|_| act(&seen))));
            (2..).take_while(|_| !users.iter().all(|user| user.is_finished())).for_each(replace);
            users.into_iter().try_for_each(|user| user.join().expect("it does not panic"))
        })
    })
}

#[test]
fn a_file_that_is_replaced_all_the_time_opens_as_the_old_or_the_new_one() {
    let read = |path: &Path| fs::read_to_string(path).map(|text| assert!(text.starts_with("round "), "{text:?}"));
    while_replaced(read).expect("it is always there");
}

#[test]
fn the_mode_of_a_file_that_is_replaced_all_the_time_can_be_changed() {
    while_replaced(|path| fs::set_permissions(path, Permissions::from_mode(0o600))).expect("it is always there");
}

#[test]
fn a_link_that_was_replaced_elsewhere_leads_to_the_old_or_the_new_place() {
    let Some((_cluster, a, b)) = two("") else { return };
    let point = |place: &str| {
        std::os::unix::fs::symlink(place, a.path().join("new")).expect("link");
        fs::rename(a.path().join("new"), a.path().join("current")).expect("replace");
    };
    point("one");
    fs::symlink_metadata(b.path().join("current")).expect("the kernel knows the name, not where it leads");
    point("two");
    assert_eq!(fs::read_link(b.path().join("current")).expect("it is always there"), Path::new("two"));
}
