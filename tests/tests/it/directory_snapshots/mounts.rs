//! Snapshots under writers, and `.snapshots` through mounts and NFS.

use crate::file_layers::{Mount, done};
use crate::needs_fuse;
use crate::nfs::Site;
use crate::nfs::client::{Client, at};
use cairn_stdx::Rng;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use nfs3_types::nfs3::nfsstat3::{NFS3ERR_ACCES, NFS3ERR_NOENT, NFS3ERR_ROFS, NFS3ERR_STALE, NFS3ERR_XDEV};
use nfs3_types::nfs3::{ACCESS3_READ, nfs_fh3};
use rustix::fs::{SeekFrom, XattrFlags, getxattr, removexattr, seek, setxattr};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const ACL_NAME: &str = "system.posix_acl_access";
/// The encoded form of `user::rw-,user:4242:rw-,group::---,mask::rw-,other::---`.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x02\0\x06\0\x92\x10\0\0\x04\0\0\0\xff\xff\xff\xff\
    \x10\0\x06\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

/// The content of each file, by its path below the root.
type Files = BTreeMap<&'static str, Vec<u8>>;

fn content(size: usize) -> Vec<u8> {
    let mut content = vec![0; size];
    Rng::new(size as u64).fill(&mut content);
    content
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

fn for_writing(path: &Path) -> io::Result<File> {
    File::options().write(true).open(path)
}

fn overwrite(path: &Path) -> io::Result<()> {
    for_writing(path)?.write_all_at(b"later", 3)
}

/// Creates or deletes a snapshot of `root` in the test's directory.
fn snapshot(cluster: &Cluster, verb: &str, name: &str) {
    let path = format!("/{}/root", cluster.work_dir().file_name().expect("a name").display());
    cluster.cairn(&["directory", "snapshot", verb, &path, name]).must_succeed(verb);
}

fn names(dir: &Path) -> Vec<String> {
    let name = |entry: io::Result<fs::DirEntry>| entry.expect("an entry").file_name().into_string().expect("UTF-8");
    let sorted: BTreeSet<String> = fs::read_dir(dir).expect("list").map(name).collect();
    sorted.into_iter().collect()
}

fn inode(path: &Path) -> u64 {
    fs::metadata(path).expect("stat").ino()
}

fn write_files(root: &Path, sizes: &[(&'static str, usize)]) -> Files {
    let files: Files = sizes.iter().map(|(name, size)| (*name, content(*size))).collect();
    files.iter().for_each(|(name, content)| fs::write(root.join(name), content).expect("write"));
    files
}

#[track_caller]
fn check(dir: &Path, files: &Files) {
    for (name, content) in files {
        assert!(fs::read(dir.join(name)).expect(name) == *content, "{name} in {}", dir.display());
    }
}

fn populate(cluster: &Cluster, root: &Path) -> Files {
    fs::create_dir_all(root.join("sub")).expect("mkdir");
    let small = [("packed", 100), ("small", 200), ("private", 300), ("empty", 0)];
    let large = ["plain", "renamed", "removed", "truncated", "untouched"].into_iter().zip(100 * KIB..);
    let mut files = write_files(root, &small.into_iter().chain(large).collect::<Vec<_>>());
    done(cluster, &format!("clone {0}/plain {0}/cloned", root.display()));
    fs::hard_link(root.join("plain"), root.join("sub/link")).expect("link");
    let plain = files["plain"].clone();
    files.extend([("cloned", plain.clone()), ("sub/link", plain)]);
    let sparse = File::create(root.join("sparse")).expect("create");
    [0, 4 << 20].into_iter().for_each(|offset| sparse.write_all_at(b"x", offset).expect("write"));
    files.insert("sparse", [&b"x"[..], &vec![0; 4 * MIB - 1][..], &b"x"[..]].concat());
    symlink("plain", root.join("symlink")).expect("symlink");
    setxattr(root.join("private"), "user.a", b"then", XattrFlags::empty()).expect("setxattr");
    setxattr(root.join("private"), ACL_NAME, ACL, XattrFlags::empty()).expect("set an ACL");
    files
}

fn change(root: &Path) {
    for name in ["packed", "empty", "plain", "cloned", "sparse"] {
        overwrite(&root.join(name)).expect(name);
    }
    fs::write(root.join("truncated"), "later").expect("write");
    fs::write(root.join("new"), "later").expect("write");
    fs::rename(root.join("renamed"), root.join("sub/moved")).expect("rename");
    for name in ["removed", "small", "sub/link", "symlink"] {
        fs::remove_file(root.join(name)).expect(name);
    }
    setxattr(root.join("private"), "user.a", b"later", XattrFlags::empty()).expect("setxattr");
    removexattr(root.join("private"), ACL_NAME).expect("remove the ACL");
    fs::set_permissions(root.join("private"), Permissions::from_mode(0o644)).expect("chmod");
}

fn check_through_mount(root: &Path, files: &Files) {
    let then = root.join(".snapshots/first");
    check(&then, files);
    assert!(!names(root).contains(&".snapshots".to_owned()) && !root.join("sub/.snapshots").exists());
    assert_eq!(names(&then).len(), files.len() + 1, "all but one are at the top, with `sub` and `symlink`");
    assert_eq!(names(&then.join("sub")), ["link"]);
    assert_eq!(fs::read_link(then.join("symlink")).expect("readlink"), Path::new("plain"));
    assert_eq!(inode(&then.join("plain")), inode(&then.join("sub/link")));
    let numbers = ["", ".snapshots/first", ".snapshots/second"].map(|dir| inode(&root.join(dir).join("untouched")));
    assert!(numbers[0] != numbers[1] && numbers[1] == numbers[2] && numbers[1] < 1 << 53, "{numbers:?}");
    let later = root.join(".snapshots/second");
    assert_ne!(inode(&then.join("plain")), inode(&later.join("plain")));
    assert_eq!(inode(&then.join("sub")), inode(&later.join("sub")));
    for entry in fs::read_dir(&then).expect("list").map(|entry| entry.expect("an entry")) {
        assert_eq!(std::os::unix::fs::DirEntryExt::ino(&entry), entry.metadata().expect("stat").ino(), "{entry:?}");
    }
    let mut value = [0u8; 4];
    assert_eq!(getxattr(then.join("private"), "user.a", &mut value[..]), Ok(4));
    assert_eq!((&value, fs::metadata(then.join("private")).expect("stat").mode()), (b"then", 0o100660));
    let sparse = File::open(then.join("sparse")).expect("open");
    let hole = seek(&sparse, SeekFrom::Hole(0)).expect("a hole");
    assert!((hole + 1..=4 << 20).contains(&seek(&sparse, SeekFrom::Data(hole)).expect("data")));
    sparse.lock_shared().expect("flock");
    rustix::fs::statvfs(&then).expect("statvfs");

    let refused = [
        overwrite(&then.join("plain")),
        fs::write(then.join("new"), "x"),
        fs::remove_file(then.join("plain")),
        fs::set_permissions(then.join("plain"), Permissions::from_mode(0o600)),
        fs::rename(root.join("new"), then.join("new")),
        fs::hard_link(then.join("plain"), root.join("back")),
    ];
    assert_eq!(refused.map(errno), [Some(libc::EROFS); 6]);
    assert_eq!(errno(fs::rename(then.join("plain"), root.join("back"))), Some(libc::EXDEV));
}

fn walk(nfs: &mut Client, from: &nfs_fh3, path: &str) -> nfs_fh3 {
    path.split('/').fold(from.clone(), |dir, name| nfs.lookup(&dir, name).expect(path))
}

/// Returns the handle of a file in the snapshot.
fn check_through_nfs(site: &mut Site, files: &Files) -> nfs_fh3 {
    let (mut nfs, export) = site.mount(0, &[]);
    let root = walk(&mut nfs, &export, "root");
    let then = walk(&mut nfs, &export, "root/.snapshots/first");
    for (name, content) in files {
        let file = walk(&mut nfs, &then, name);
        let size = content.len().min(MIB);
        let expected = Ok((content[..size].to_vec(), size == content.len()));
        assert!(nfs.read(&file, 0, MIB as u32) == expected, "{name}");
    }
    let listing = walk(&mut nfs, &then, "sub/../..");
    assert_eq!(nfs.names(&listing).expect("list"), [".", "..", "first", "second"]);
    assert_eq!(walk(&mut nfs, &listing, "../../.."), export);
    assert_eq!(nfs.lookup(&then, "new"), Err(NFS3ERR_NOENT));
    let private = walk(&mut nfs, &then, "private");
    assert_eq!(nfs.write(&private, 0, b"x").err(), Some(NFS3ERR_ROFS));
    assert_eq!(nfs.remove(&then, "plain"), Err(NFS3ERR_ROFS));
    assert_eq!(nfs.rename(at(&then, "plain"), at(&root, "back")), Err(NFS3ERR_XDEV));
    let number = nfs.getattr(&private).expect("getattr").fileid;
    assert_eq!(number, inode(&site.cluster.work_dir().join("root/.snapshots/first/private")));

    assert!(site.cluster.stop_by_hand(&site.label()).success());
    site.serve();
    let [mut named, mut other] = [4242, 4243].map(|uid| Client::connect(site.port, uid, &[]));
    assert_eq!((named.getattr(&private).expect("getattr").fileid, named.access(&private)), (number, Ok(ACCESS3_READ)));
    assert_eq!(named.read(&private, 0, 1000), Ok((files["private"].clone(), true)));
    assert_eq!(other.read(&private, 0, 1000), Err(NFS3ERR_ACCES));
    private
}

#[test]
fn a_snapshot_keeps_every_kind_of_file_for_mounts_and_nfs() {
    needs_fuse!();
    let mut site = Site::new(Cluster::shared());
    // A mount of its own, so that no other test is paused.
    let writer = Mount::new(&mut site.cluster, "writer", "rw");
    let root = writer.dir.join("root");
    let mut files = populate(&site.cluster, &root);
    let [written, held] = ["written", "held"].map(|name| {
        let mut file = File::create(root.join(name)).expect("create");
        file.write_all(&content(90 * KIB)).expect("write");
        files.insert(name, content(90 * KIB));
        file
    });
    let (mut nfs, export) = site.mount(0, &[]);
    let removed = walk(&mut nfs, &export, "root/removed");
    assert!(!root.join(".snapshots").exists());
    snapshot(&site.cluster, "create", "first");
    assert_eq!(names(&root.join(".snapshots")), ["first"]);

    written.write_all_at(b"later", 0).expect("write");
    change(&root);
    let through_nfs = walk(&mut nfs, &export, "root/sub/moved");
    nfs.write(&through_nfs, 0, b"later").expect("write");
    snapshot(&site.cluster, "create", "second");
    written.write_all_at(b"again", 0).expect("write");
    let private = check_through_nfs(&mut site, &files);
    check_through_mount(&root, &files);
    held.write_all_at(b"later", 0).expect("a reader has not taken the file from its writer");
    for (name, start) in [("written", b"later"), ("sub/moved", b"later")] {
        assert!(fs::read(root.join(".snapshots/second").join(name)).expect(name).starts_with(start), "{name}");
    }
    let from = root.join(".snapshots/first");
    let copy = writer.dir.join("copy");
    site.cluster.tool("cp", &["-a", from.to_str().expect("UTF-8"), copy.to_str().expect("UTF-8")], HANGS);
    check(&copy, &files);
    assert_eq!(inode(&copy.join("plain")), inode(&copy.join("sub/link")));

    let mut nfs = Client::connect(site.port, 0, &[]);
    assert_eq!(nfs.getattr(&removed).err(), Some(NFS3ERR_STALE));
    snapshot(&site.cluster, "delete", "first");
    assert!(!from.exists());
    snapshot(&site.cluster, "create", "first");
    assert_eq!(fs::read(from.join("new")).expect("read"), b"later");
    poll("the old handle is stale", HANGS, || (nfs.getattr(&private).err() == Some(NFS3ERR_STALE)).then_some(()));
    ["first", "second"].into_iter().for_each(|name| snapshot(&site.cluster, "delete", name));
    assert!(!root.join(".snapshots/second").exists());
}

/// The two counters of a snapshot, after checking that it is one instant of the writer below.
fn counters(dir: &Path) -> [u64; 2] {
    let counter = |name: &str| u64::from_le_bytes(*fs::read(dir.join(name)).expect(name).first_chunk().expect(name));
    let [first, second] = [counter("first"), counter("second")];
    assert!(first == second || first == second + 1, "{first} and {second} in {}", dir.display());
    let small: BTreeSet<u64> = names(&dir.join("small")).iter().map(|name| name.parse().expect("a number")).collect();
    let newest = small.last().copied().unwrap_or(0);
    assert!(newest == second || (newest + 1 == second && first == second), "{small:?} beside {first} and {second}");
    for number in small {
        let found = fs::read_to_string(dir.join(format!("small/{number}"))).expect("read");
        assert!(found == number.to_string() || (found.is_empty() && number == first), "{number} has {found:?}");
    }
    [first, second]
}

#[test]
#[ignore = "soak"]
fn snapshots_are_one_instant_of_a_writer_on_two_mounts() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let deferring = Mount::new(&mut cluster, "deferring", "async-metadata");
    let here = cluster.work_dir().join("root");
    let there = deferring.dir.join("root");
    fs::create_dir_all(here.join("small")).expect("mkdir");
    let files = [here.join("first"), there.join("second")].map(|path| {
        fs::write(&path, vec![0; 128 * KIB]).expect("write");
        for_writing(&path).expect("open")
    });
    let taken = |number: usize, root: &Path| root.join(format!(".snapshots/s{number}"));
    let seen: Vec<[u64; 2]> = std::thread::scope(|scope| {
        let taker = scope.spawn(|| {
            let take = |number: usize| {
                snapshot(&cluster, "create", &format!("s{number}"));
                counters(&taken(number, &here))
            };
            (0..20).map(take).collect::<Vec<_>>()
        });
        for number in (1u64..).take_while(|_| !taker.is_finished()) {
            files.iter().for_each(|file| file.write_all_at(&number.to_le_bytes(), 0).expect("write"));
            fs::write(there.join(format!("small/{number}")), number.to_string()).expect("write");
            if number > 4 {
                fs::remove_file(there.join(format!("small/{}", number - 4))).expect("unlink");
            }
        }
        taker.join().expect("all snapshots are taken")
    });
    assert!(seen.is_sorted() && seen[0] < seen[19], "{seen:?}");
    (0..20).step_by(2).for_each(|number| snapshot(&cluster, "delete", &format!("s{number}")));
    for number in (1..20).step_by(2) {
        assert_eq!(counters(&taken(number, &there)), seen[number], "snapshot {number}");
    }
}

#[test]
#[ignore = "soak"]
fn a_snapshot_keeps_encrypted_and_erasure_coded_files() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let other = Mount::new(&mut cluster, "other", "writeback");
    let root = cluster.work_dir().join("root");
    ["safe", "coded"].into_iter().for_each(|name| fs::create_dir_all(root.join(name)).expect("mkdir"));
    let secret = cluster.beside("secret");
    fs::write(&secret, format!("{:x<40}\n", "main")).expect("write a secret");
    done(&cluster, &format!("key create main --file {}", secret.display()));
    done(&cluster, "set-attr root/safe encryption=main");
    let sizes = [("safe/packed", KIB), ("safe/large", 5 * MIB), ("coded/a", 5 * MIB + 1), ("coded/b", 5 * MIB + 2)];
    let files = write_files(&root, &sizes);
    check(&other.dir.join("root"), &files);
    done(&cluster, "set-attr -R root/coded encoding=2+1");
    poll("stripes exist", HANGS, || (cluster.stat()["stripes"]["groups"].as_u64().unwrap_or(0) > 0).then_some(()));
    done(&cluster, "job wait");
    snapshot(&cluster, "create", "first");
    check(&root.join(".snapshots/first"), &files);
    ["safe/packed", "safe/large", "coded/a"].into_iter().for_each(|name| overwrite(&root.join(name)).expect(name));
    fs::remove_file(root.join("coded/b")).expect("unlink");
    done(&cluster, "job wait");
    cluster.kill("cs1");
    check(&other.dir.join("root/.snapshots/first"), &files);
    assert_eq!(&fs::read(other.dir.join("root/safe/large")).expect("read")[3..8], b"later");
}

#[test]
#[ignore = "soak"]
fn a_frozen_mount_delays_a_snapshot_and_pauses_no_other_writer() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let frozen = Mount::new(&mut cluster, "frozen", "rw");
    let root = cluster.work_dir().join("root");
    fs::create_dir(&root).expect("mkdir");
    let mut log = File::create(root.join("log")).expect("create");
    // It keeps the lease of the closed file. A descriptor would make every child of this process wait for it.
    let files = write_files(&frozen.dir.join("root"), &[("theirs", 200 * KIB)]);
    for_writing(&frozen.dir.join("root/theirs")).and_then(|file| file.sync_all()).expect("fsync");
    let pid = cluster.processes()[&frozen.label];
    let begun = process::now();
    process::signal(pid, libc::SIGSTOP);
    let longest = std::thread::scope(|scope| {
        let taker = scope.spawn(|| snapshot(&cluster, "create", "first"));
        let mut longest = Duration::ZERO;
        while !taker.is_finished() {
            let asked = process::now();
            log.write_all(&[1; 4096]).expect("write");
            longest = longest.max(asked.elapsed());
            process::pause();
        }
        longest
    });
    assert!(longest < begun.elapsed() / 2, "a write took {longest:?} of {:?}", begun.elapsed());
    overwrite(&root.join("theirs")).expect("write");
    process::signal(pid, libc::SIGCONT);
    check(&root.join(".snapshots/first"), &files);
    check(&frozen.dir.join("root/.snapshots/first"), &files);
}

#[test]
#[ignore = "soak"]
fn a_full_cluster_keeps_its_snapshot_and_gets_the_space_back_when_that_is_deleted() {
    needs_fuse!();
    let mut cluster = Cluster::start_sized(HANGS, "512M");
    let failing = Mount::new(&mut cluster, "failing", "fail-on-nospace");
    let root = failing.dir.join("root");
    let data = content(8 * MIB);
    let store = |path: &Path| {
        let stored = File::create(path).and_then(|mut file| file.write_all(&data).and_then(|()| file.sync_all()));
        let Err(error) = stored else { return true };
        assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
        fs::remove_file(path).expect("unlink");
        false
    };
    fs::create_dir(&root).expect("mkdir");
    let kept: Vec<String> = (0..12).map(|number| format!("kept{number}")).collect();
    assert!(kept.iter().all(|name| store(&root.join(name))));
    snapshot(&cluster, "create", "first");
    let mut count = 0;
    let mut refusals = 0;
    while refusals < 16 {
        refusals = if store(&failing.dir.join(format!("ballast{count}"))) { 0 } else { refusals + 1 };
        count += 1;
        assert!(count < 1000, "2 GiB of disks hold less");
    }

    let overwritten = overwrite(&root.join(&kept[0]));
    assert!(overwritten.is_ok() || errno(overwritten) == Some(libc::ENOSPC));
    kept.iter().for_each(|name| fs::remove_file(root.join(name)).expect("unlink"));
    for name in &kept {
        let path = cluster.work_dir().join("root/.snapshots/first").join(name);
        assert!(fs::read(path).expect("read") == data, "{name}");
    }
    let chunks = || cluster.stat()["chunks"]["total"].as_u64().expect("a count");
    let before = chunks();
    snapshot(&cluster, "delete", "first");
    poll("its chunks are freed", HANGS, || (chunks() + 12 <= before).then_some(()));
    poll("there is space again", HANGS, || store(&root.join("new")).then_some(()));
}

#[test]
fn a_mount_defers_creates_in_a_root_but_not_its_removal() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let deferring = Mount::new(&mut cluster, "root-deferring", "async-metadata");
    let root = deferring.dir.join("root");
    let beside = cluster.work_dir().join("beside");
    [&root, &beside].into_iter().for_each(|dir| fs::create_dir(dir).expect("mkdir"));
    // Others do not see a deferred `mkdir` whose lease has run out.
    File::open(&deferring.dir).and_then(|dir| dir.sync_all()).expect("fsync");
    snapshot(&cluster, "create", "s");
    let next_inode = |dir: &Path| {
        let number = File::create_new(dir.join("f")).and_then(|file| file.metadata()).expect("create").ino();
        fs::remove_file(dir.join("f")).expect("unlink");
        number
    };
    // Only a deferred create takes a number that was reserved earlier.
    poll("a create is deferred", HANGS, || (next_inode(&beside) > next_inode(&root)).then_some(()));
    assert_eq!(errno(fs::remove_dir(&root)), Some(libc::ENOTEMPTY));
    snapshot(&cluster, "delete", "s");
}
