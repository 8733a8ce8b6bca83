//! The commands and the API for snapshots of directories, and the features that must know of them.

use crate::file_layers::{create_key, recover};
use crate::needs_fuse;
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use cairn_tests::tree;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// Too large for a pack.
const LARGE_SIZE: usize = 200 << 10;
const NOT_UTF8: &[u8] = b"odd\xff";

fn run(cluster: &Cluster, line: &str) -> Outcome {
    cluster.cairn(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn done(cluster: &Cluster, line: &str) -> String {
    run(cluster, line).must_succeed(line)
}

/// The JSON of `cairn directory snapshot WORDS`.
#[track_caller]
fn snapshot(cluster: &Cluster, words: &str) -> Value {
    done(cluster, &format!("directory snapshot {words} -o json")).parse().expect("JSON")
}

#[track_caller]
fn refused(cluster: &Cluster, line: &str, part: &str) {
    let outcome = run(cluster, line);
    assert!(outcome.code != 0 && outcome.stderr.contains(part), "{line}: wanted {part:?}, got {outcome:?}");
}

/// A new directory on the mount, and its path inside the cluster.
fn new_root(cluster: &Cluster) -> (PathBuf, String) {
    let dir = cluster.work_dir().join("root");
    fs::create_dir(&dir).expect("mkdir");
    let path = format!("/{}", dir.strip_prefix(cluster.mount()).expect("it is on the mount").display());
    (dir, path)
}

fn write(path: &Path, content: &[u8]) {
    fs::write(path, content).expect("write");
    File::open(path).and_then(|file| file.sync_all()).expect("fsync");
}

/// Makes a directory with one of each kind of file. It has nine names with its own.
fn make_tree(cluster: &Cluster, dir: &Path) {
    let small = dir.join("small");
    let sub = dir.join("sub");
    fs::create_dir_all(&sub).expect("mkdir");
    write(&small, b"as it was");
    write(&sub.join("large"), &vec![7; LARGE_SIZE]);
    write(&dir.join(OsStr::from_bytes(NOT_UTF8)), b"odd");
    write(&dir.join("empty"), b"");
    fs::hard_link(&small, sub.join("link")).expect("link");
    std::os::unix::fs::symlink("small", dir.join("symlink")).expect("symlink");
    cluster.tool("mkfifo", &[dir.join("fifo").to_str().expect("UTF-8")], HANGS);
    for (path, mode) in [(small.as_path(), 0o640), (sub.as_path(), 0o750), (dir, 0o711)] {
        rustix::fs::setxattr(path, "user.note", b"kept", rustix::fs::XattrFlags::empty()).expect("setxattr");
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
        let time = UNIX_EPOCH + Duration::from_secs(mode.into());
        File::open(path).and_then(|file| file.set_modified(time)).expect("set the time");
        if process::is_root() {
            std::os::unix::fs::chown(path, Some(7), Some(8)).expect("chown");
        }
    }
}

/// All that a restore must keep of each name in a tree. It waits until the kernel sees the tree.
fn describe(top: &Path) -> BTreeMap<PathBuf, String> {
    poll("the tree is there", HANGS, || top.exists().then_some(()));
    let mut found = BTreeMap::new();
    let mut todo = vec![top.to_owned()];
    while let Some(path) = todo.pop() {
        let meta = fs::symlink_metadata(&path).expect("stat");
        let content = if meta.is_file() { tree::checksum(&fs::read(&path).expect("read")) } else { 0 };
        if meta.is_dir() {
            todo.extend(fs::read_dir(&path).expect("list").map(|entry| entry.expect("an entry").path()));
        }
        let note = rustix::fs::lgetxattr(&path, "user.note", &mut [0u8; 8][..]).ok();
        let attributes = (meta.mode(), meta.uid(), meta.gid(), meta.nlink(), meta.mtime(), meta.mtime_nsec());
        let text = format!("{attributes:?} {content:x} {:?} {note:?}", fs::read_link(&path).ok());
        found.insert(path.strip_prefix(top).expect("it lies below").to_owned(), text);
    }
    found
}

fn await_content(path: &Path, content: &[u8]) {
    poll("the file has its content", HANGS, || (fs::read(path).ok()? == content).then_some(()));
}

/// The names in a live directory, past the caches of the mount.
fn names(api: &Api, path: &str) -> Vec<String> {
    let entries = api.list(&format!("/files?path={path}"));
    let mut names = Vec::from_iter(entries.iter().map(|entry| entry["name"].as_str().expect("a name").to_owned()));
    names.sort();
    names
}

#[test]
fn snapshots_of_a_directory_are_taken_listed_restored_from_and_deleted() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let (dir, root) = new_root(&cluster);
    let above = root.strip_suffix("/root").expect("its parent");
    make_tree(&cluster, &dir.join("tree"));
    let taken = snapshot(&cluster, &format!("create {root} monday"));
    assert_eq!([&taken["path"], &taken["name"], &taken["inexact"]], [&json!(root), &json!("monday"), &json!(false)]);
    for (words, why) in [
        (format!("create {root} monday"), "already"),
        (format!("create {root} a/b"), "a snapshot name has"),
        (format!("create {root} .."), "cannot be named"),
        (format!("show {root} sunday"), "has no snapshot"),
        (format!("restore {root} monday tree/none"), "does not exist in the snapshot"),
        (format!("restore {root} monday tree --overwrite"), "only a file can overwrite a file"),
    ] {
        refused(&cluster, &format!("directory snapshot {words}"), why);
    }
    refused(&cluster, &format!("directory delete -R -y {above}"), "has snapshots, so nothing was deleted");
    let before = describe(&dir.join("tree"));
    assert_eq!(before.len(), 9);

    fs::remove_dir_all(dir.join("tree")).expect("remove the tree");
    refused(&cluster, &format!("directory delete {root}"), "has snapshots");
    let listed = snapshot(&cluster, &format!("list {root}"))[0].take();
    assert!(listed["id"] == taken["id"] && listed["kept_bytes"].as_u64() >= Some(LARGE_SIZE as u64), "{listed}");
    refused(&cluster, &format!("directory snapshot restore {root} monday tree/small"), "restore or create it first");
    assert_eq!(snapshot(&cluster, &format!("restore {root} monday tree"))["restored"], 9);
    assert_eq!(describe(&dir.join("tree")), before);

    let small = dir.join("tree/small");
    write(&small, b"damaged");
    let restore = format!("directory snapshot restore {root} monday tree/small");
    refused(&cluster, &restore, "exists already; overwrite it");
    assert!(done(&cluster, &format!("{restore} --overwrite --dry-run")).starts_with("would restore"));
    assert_eq!(fs::read(&small).expect("read"), b"damaged");
    assert!(done(&cluster, &format!("{restore} --overwrite")).contains("in place of the present file"));
    await_content(&small, b"as it was");

    browse_and_restore(&api, &dir, &root);
    assert_eq!(describe(&dir.join("whole/tree")), before);
    assert_eq!(names(&api, &root), ["tree", "whole"]);
    delete_what_was_seen(&cluster, &api, &root);
    done(&cluster, &format!("directory delete -R -y {root}"));
}

fn browse_and_restore(admin: &Api, dir: &Path, root: &str) {
    let api = admin.with_role("operator");
    let viewer = admin.with_role("viewer");
    let route = |rest: &str| format!("/directory-snapshots/monday{rest}?path={root}");
    assert!(viewer.get(&route("")).expect(200)["kept_files"].as_u64() > Some(0));
    assert!(viewer.list("/directory-snapshots").iter().any(|it| it["path"] == root && it["kept_bytes"].is_null()));
    viewer.get(&route("/files")).expect_problem(403, "forbidden");
    let page = crate::metrics::page_with(admin, "cairn_directory_snapshots");
    let count = page.lines().find_map(|line| line.strip_prefix("cairn_directory_snapshots ")?.parse::<f64>().ok());
    assert!(count >= Some(1.0), "{page}");

    let entries = api.list(&format!("{}&file=tree&limit=4", route("/files")));
    let odd = entries.iter().find(|entry| entry["name"] == "odd\u{fffd}").expect("the name that is not UTF-8");
    assert_eq!((entries.len(), &odd["size"]), (6, &json!(3)));
    for bad in ["file=tree/small", "file=..", "file_hex=7", "file=a&file_hex=61"] {
        api.get(&format!("{}&{bad}", route("/files"))).expect_problem(400, "invalid");
    }
    let odd_path = dir.join("tree").join(OsStr::from_bytes(NOT_UTF8));
    api.post(&route("/restore"), json!({"file_hex": odd["file_hex"]})).expect_problem(409, "exists");
    fs::remove_file(&odd_path).expect("unlink");
    api.post(&route("/restore"), json!({"file_hex": odd["file_hex"]})).expect(200);
    await_content(&odd_path, b"odd");
    let whole = json!({"to": format!("{root}/whole")});
    assert_eq!(api.post(&format!("{}&dry_run=true", route("/restore")), whole.clone()).expect(200)["restored"], 0);
    assert_eq!(api.post(&route("/restore"), whole).expect(200)["restored"], 10);
    api.delete(&format!("/directories?path={root}&recursive=true")).expect_problem(409, "refused");
}

fn delete_what_was_seen(cluster: &Cluster, api: &Api, root: &str) {
    let route = format!("/directory-snapshots/monday?path={root}");
    let new = json!({"path": root, "name": "monday"});
    let seen = api.get(&format!("/preconditions?fields=id,name&path=/directory-snapshots%3Fpath%3D{root}")).expect(200);
    let careful = api.with_header("cairn-precondition", seen["items"][0]["precondition"].as_str().expect("one"));
    snapshot(cluster, &format!("delete {root} monday --dry-run"));
    api.post("/directory-snapshots", new.clone()).expect_problem(409, "exists");
    snapshot(cluster, &format!("delete {root} monday"));
    api.post("/directory-snapshots", new).expect(201);
    careful.delete(&route).expect_problem(412, "changed");
    api.delete(&route).expect(204);
    api.get(&route).expect_problem(404, "not_found");
}

#[test]
#[ignore = "soak"]
fn a_restore_that_is_stopped_or_killed_leaves_nothing_once_it_is_repeated() {
    needs_fuse!();
    let mut cluster = Cluster::start(4 * HANGS);
    let api = Api::of(&cluster);
    let (dir, root) = new_root(&cluster);
    tree::make(&dir.join("tree"), 5000, 1).expect("make a tree");
    snapshot(&cluster, &format!("create {root} s"));
    let line = format!("directory snapshot restore {root} s tree --to {root}/back");
    let begin = |cluster: &mut Cluster| {
        cluster.run_by_hand("restore", &line.split(' ').collect::<Vec<_>>());
        poll("the restore has begun", HANGS, || (names(&api, &root).len() > 1).then_some(()));
    };
    begin(&mut cluster);
    assert_eq!(cluster.stop_by_hand("restore").code(), Some(1));
    assert_eq!(names(&api, &root), ["tree"]);

    begin(&mut cluster);
    cluster.kill("restore");
    assert!(names(&api, &root)[0].starts_with(".cairn-restore-"));
    done(&cluster, &line);
    assert_eq!(names(&api, &root), ["back", "tree"]);
    tree::compare(&dir.join("tree"), &dir.join("back"));
}

#[test]
#[ignore = "soak"]
fn a_file_that_only_a_snapshot_has_keeps_its_key_and_is_named_when_it_would_be_lost() {
    needs_fuse!();
    let cluster = Cluster::start(HANGS);
    let (dir, root) = new_root(&cluster);
    create_key(&cluster, "main");
    done(&cluster, &format!("file set -p {root} replicas=1"));
    done(&cluster, &format!("directory create {root}/safe"));
    done(&cluster, &format!("file set -p {root}/safe encryption=main"));
    write(&dir.join("safe/secret"), b"secret");
    write(&dir.join("large"), &vec![7; LARGE_SIZE]);
    snapshot(&cluster, &format!("create {root} s"));
    fs::remove_dir_all(dir.join("safe")).expect("remove the directory");
    fs::remove_file(dir.join("large")).expect("unlink");

    let plans: String = (1025..=1028).map(|cs| run(&cluster, &format!("cs delete {cs} -f --dry-run")).text()).collect();
    assert!(plans.contains(&format!("{root}/.snapshots/s/large")), "{plans}");
    refused(&cluster, "key delete main --yes", &format!("snapshots of {root:?} keep files"));
    snapshot(&cluster, &format!("delete {root} s"));
    done(&cluster, "key delete main --yes");
}

#[test]
#[ignore = "soak"]
fn snapshots_of_a_directory_come_back_inexact_with_a_recovery_of_the_metadata() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let (dir, root) = new_root(&cluster);
    make_tree(&cluster, &dir.join("tree"));
    let taken = snapshot(&cluster, &format!("create {root} s"));
    let before = describe(&dir.join("tree"));
    write(&dir.join("tree/small"), b"later");
    fs::remove_file(dir.join("tree/sub/large")).expect("unlink");
    let backup = cluster.beside("backup").display().to_string();
    done(&cluster, &format!("metadata backup {backup}"));
    cluster.kill_everything();

    let (_point, mount) = recover(&mut cluster, "recovered", &format!("--from-backup {backup}"));
    let found = snapshot(&cluster, "list")[0].take();
    assert_eq!([&found["id"], &found["path"], &found["inexact"]], [&taken["id"], &json!(root), &json!(true)]);
    assert!(done(&cluster, "directory snapshot list").contains("  inexact  "));
    let outcome = run(&cluster, &format!("directory snapshot restore {root} s tree --to /back"));
    assert!(outcome.code == 0 && outcome.stderr.contains("inexact"), "{outcome:?}");
    await_content(&mount.join("back/small"), b"as it was");
    assert_eq!(describe(&mount.join("back")), before);
    assert_eq!(snapshot(&cluster, &format!("create {root} later"))["inexact"], false);
}
