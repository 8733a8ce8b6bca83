//! Quotas of directories, and mounts of a subdirectory.

use super::{KIB, MIB, Mount, done, refused};
use crate::mounting::MountPoint;
use crate::needs_fuse;
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

const BLOCK: u64 = 4096;

/// The path in the cluster of a name in the test's directory.
fn inside(cluster: &Cluster, name: &str) -> String {
    format!("/{}/{name}", cluster.work_dir().file_name().expect("a name").display())
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

/// Bytes in all and available, and inodes in all and free.
fn df(path: &Path) -> [u64; 4] {
    let space = rustix::fs::statvfs(path).expect("statvfs");
    [space.f_blocks * BLOCK, space.f_bavail * BLOCK, space.f_files, space.f_ffree]
}

fn await_usage(cluster: &Cluster, path: &str, bytes: usize, files: u64) {
    poll("the usage is as expected", HANGS, || {
        let quota = cluster.json(&["directory", "info", path])?["quota"].take();
        (quota["used_bytes"] == bytes && quota["used_files"] == files).then_some(())
    });
}

#[test]
fn a_full_quota_refuses_appends_to_files_that_were_open_before() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let dir = cluster.work_dir().join("q");
    fs::create_dir(&dir).expect("mkdir");
    let open = |name| File::options().append(true).create(true).open(dir.join(name)).expect("create");
    let older = open("older");
    done(&cluster, "set-attr q quota-bytes=1M");
    let [newer, mut fill] = ["newer", "fill"].map(open);
    fill.write_all(&vec![1; MIB]).expect("what fits");
    assert_eq!(errno(fill.write_all(b"x")), Some(libc::EDQUOT));
    for mut log in [older, newer] {
        assert_eq!(errno(log.write_all(&vec![1; 900 * KIB])), Some(libc::EDQUOT));
    }
}

#[test]
fn space_that_fallocate_has_promised_is_there_when_the_quota_is_full() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let dir = cluster.work_dir().join("q");
    fs::create_dir(&dir).expect("mkdir");
    done(&cluster, "set-attr q quota-bytes=4M");
    let reserved = File::create(dir.join("reserved")).expect("create");
    let reserve = |file: &File, size| rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, size as u64);
    reserve(&reserved, 3 * MIB).expect("what fits");
    await_usage(&cluster, &inside(&cluster, "q"), 3 * MIB, 1);
    let mut fill = File::create(dir.join("fill")).expect("create");
    assert_eq!(errno(fill.write_all(&vec![1; 2 * MIB])), Some(libc::EDQUOT));
    assert_eq!(reserve(&fill, 2 * MIB), Err(rustix::io::Errno::DQUOT));
    reserved.write_all_at(&vec![2; 3 * MIB], 0).and_then(|()| reserved.sync_all()).expect("what was promised");
    let large = File::create(cluster.work_dir().join("large")).expect("create");
    assert_eq!(reserve(&large, 1 << 40), Err(rustix::io::Errno::NOSPC));
    reserve(&large, 65 * MIB).expect("more than one portion");
    assert_eq!(large.metadata().expect("stat").blocks() * 512, 65 * MIB as u64);
    fs::remove_file(cluster.work_dir().join("large")).expect("remove");
}

#[test]
fn a_writer_meets_the_quota_of_bytes_and_df_shows_it() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let dir = cluster.work_dir().join("q");
    let path = inside(&cluster, "q");
    fs::create_dir_all(dir.join("below")).expect("mkdir");
    fs::write(dir.join("below/old"), vec![1; MIB]).expect("write");
    fs::write(dir.join("packed"), "x").expect("write");
    done(&cluster, "set-attr q quota-bytes=4M quota-files=10");
    assert_eq!(df(&dir.join("below/old")), [4 << 20, (3 << 20) - BLOCK, 10, 7]);
    assert!(df(&cluster.work_dir())[0] > 4 << 20);
    let shown = done(&cluster, "get-attr q/below");
    assert!(shown.contains(&format!("quota-directory={path}\n")) && shown.contains("used-files=3\n"), "{shown}");
    fs::remove_file(dir.join("packed")).expect("unlink");
    await_usage(&cluster, &path, MIB, 2);

    // Holes are free, and so is overwriting.
    let sparse = File::create(dir.join("sparse")).expect("create");
    let data = vec![2; MIB];
    sparse.set_len(1 << 40).expect("truncate");
    (0..3).for_each(|at| sparse.write_all_at(&data, at << 30).expect("a write that fits"));
    assert_eq!(errno(sparse.write_all_at(&data, 5 << 30)), Some(libc::EDQUOT));
    sparse.write_all_at(&data, 1 << 30).expect("overwrite");
    drop(sparse);
    await_usage(&cluster, &path, 4 * MIB, 3);
    assert_eq!(errno(File::create(dir.join("new"))), Some(libc::EDQUOT));
    // The mount may still have its lease from before the quota. It then learns the limit with its next report.
    let overwritten = File::options().write(true).open(dir.join("below/old")).expect("open");
    assert_eq!(df(&dir), [4 << 20, 0, 10, 7]);
    overwritten.write_all_at(b"x", 0).and_then(|()| overwritten.sync_all()).expect("overwrite");
    let mut old = File::options().append(true).open(dir.join("below/old")).expect("open");
    assert_eq!(df(&dir), [4 << 20, 0, 10, 7]);
    assert_eq!(errno(old.write_all(b"more")), Some(libc::EDQUOT));
    refused(&cluster, "clone q/below/old q/clone", "uota exceeded");

    // A higher limit applies to the next write.
    done(&cluster, &format!("set-attr -p {path} quota-bytes=5M"));
    old.write_all(&data).expect("append");
    assert_eq!(errno(old.write_all(b"more")), Some(libc::EDQUOT));
    File::create(dir.join("sparse")).expect("truncate");
    done(&cluster, "clone q/below/old q/clone");
    await_usage(&cluster, &path, 4 * MIB, 4);
    let mut clone = File::options().append(true).open(dir.join("clone")).expect("open");
    clone.write_all(&data).expect("append");
    assert_eq!(errno(clone.write_all(&data)), Some(libc::EDQUOT));
    done(&cluster, "set-attr q quota-bytes=none quota-files=0");
    clone.write_all(&data).expect("append without a quota");
    assert!(df(&dir)[0] > 5 << 20 && !done(&cluster, "get-attr q").contains("quota"));

    refused(&cluster, "set-attr q/clone quota-bytes=1G", "not a directory");
    refused(&cluster, "set-attr q quota-bytes=10B", "holds no file");
    refused(&cluster, "set-attr -R q quota-files=10", "without -R");
}

#[test]
fn the_write_back_of_one_file_stops_at_the_quota_and_says_that_space_is_lacking() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let path = inside(&cluster, "q");
    done(&cluster, &format!("directory create {path} --quota-bytes 2M"));
    let mount = Mount::new(&mut cluster, "quota-writeback", "writeback");
    let mut file = File::create(mount.dir.join("q/f")).expect("create");
    assert_eq!(errno(file.write_all(&vec![7; 6 * MIB]).and_then(|()| file.sync_all())), Some(libc::ENOSPC));
    drop(file);
    let stored = fs::metadata(cluster.work_dir().join("q/f")).expect("stat").blocks() * 512;
    assert!(stored <= 2 << 20, "{stored} bytes are stored");
}

#[test]
fn an_asynchronous_mount_meets_the_quota_of_files_and_loses_none() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let path = inside(&cluster, "q");
    done(&cluster, &format!("directory create {path} --quota-files 20"));
    let mount = Mount::new(&mut cluster, "quota", "async-metadata");
    let dir = mount.dir.join("q");
    let mut made = 0;
    let refusal = poll("a create is refused", HANGS, || {
        (0..20).find_map(|_| errno(fs::write(dir.join(made.to_string()), [7; KIB]).map(|()| made += 1)))
    });
    assert!(refusal == libc::EDQUOT && made >= 20, "{refusal} after {made} files");
    File::open(&dir).and_then(|dir| dir.sync_all()).expect("no deferred change has failed");
    await_usage(&cluster, &path, made * BLOCK as usize, made as u64);
    (0..made).for_each(|number| fs::remove_file(dir.join(number.to_string())).expect("unlink"));
    await_usage(&cluster, &path, 0, 0);
    fs::write(dir.join("again"), "x").expect("write");
}

#[test]
fn a_subdirectory_is_the_root_of_a_mount() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let point = MountPoint(cluster.beside("subdir"));
    let path = inside(&cluster, "a/b");
    let work = cluster.work_dir();
    let root = &point.0;
    let at = point.0.to_str().expect("UTF-8");
    fs::create_dir(root).expect("make a mount point");
    done(&cluster, &format!("directory create -p {path} --mode 750 --uid 7 --quota-bytes 1M"));
    fs::write(work.join("file"), "outside").expect("write");
    std::os::unix::fs::symlink("/", work.join("link")).expect("symlink");
    for (name, why) in [("none", "does not exist"), ("file", "not a directory"), ("link", "symbolic"), ("a/..", "`..`")]
    {
        refused(&cluster, &format!("mount {at} --subdir {} --log-file log", inside(&cluster, name)), why);
        assert!(!process::is_mounted(root));
    }

    cluster.run_by_hand(
        &format!("subdir{}", work.metadata().expect("stat").ino()),
        &["mount", "-f", at, "--subdir", &path],
    );
    poll("it is mounted", HANGS, || process::is_mounted(root).then_some(()));
    let own = root.metadata().expect("stat");
    let real = work.join("a/b").metadata().expect("stat");
    assert_eq!((own.ino(), own.mode() & 0o777, own.uid(), df(root)[0]), (real.ino(), 0o750, 7, 1 << 20));
    fs::create_dir(root.join("d")).expect("mkdir");
    fs::write(root.join("d/f"), "inside").expect("write");
    fs::rename(root.join("d/f"), root.join("f")).expect("rename");
    assert_eq!(fs::read_to_string(work.join("a/b/f")).expect("read"), "inside");
    assert_eq!(fs::read_dir(root).expect("list").count(), 2);
    assert_eq!(errno(fs::metadata(root.join("d/../../../file"))), Some(libc::ENOENT));
    assert!(done(&cluster, &format!("get-attr {at}")).contains("quota-bytes=1048576\n"));

    // The mount follows its directory, and so does the list of quotas.
    fs::rename(work.join("a"), work.join("moved")).expect("rename");
    assert_eq!(fs::read_to_string(root.join("f")).expect("read"), "inside");
    let moved = inside(&cluster, "moved");
    assert!(done(&cluster, "directory quotas").contains(&format!("{moved}/b\n")));
    refused(&cluster, &format!("directory delete {moved}"), "not empty");
    refused(&cluster, &format!("directory delete -R {moved}"), "--yes");
    refused(&cluster, &format!("directory delete -R -y {}", inside(&cluster, "link")), "symbolic link");
    assert_eq!(cluster.json(&["directory", "delete", "-R", "-y", &moved]), Some(json!({"removed": 4})));
    assert!(File::create(root.join("late")).is_err());
}

#[test]
fn directories_and_quotas_are_managed_through_the_api() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let api = Api::of(&cluster).with_role("operator");
    let path = inside(&cluster, "api");
    let route = format!("/directories?path={path}");
    let new = json!({"path": path, "quota_bytes": MIB});
    api.get(&route).expect_problem(404, "not_found");
    let made = api.post("/directories", new.clone()).expect(201);
    assert_eq!(Some(made), cluster.json(&["directory", "info", &path]));
    api.post("/directories", new).expect_problem(409, "exists");
    fs::write(cluster.work_dir().join("api/f"), "x").expect("write");
    let quota = api.patch(&route, json!({"quota_files": 5})).expect(200)["quota"].take();
    let expected = json!({"path": path, "quota_bytes": MIB, "quota_files": 5, "used_bytes": BLOCK, "used_files": 1, "counting": false});
    assert_eq!(quota, expected);
    assert!(api.list("/quotas").contains(&expected));
    let page = crate::metrics::page_with(&Api::of(&cluster), "cairn_directory_quotas");
    assert!(page.contains(&format!("cairn_directory_used_bytes{{path=\"{path}\"}} 4096")), "{page}");

    let viewer = Api::of(&cluster).with_role("viewer");
    assert_eq!([viewer.patch(&route, json!({})).status, viewer.delete(&route).status], [403, 403]);
    for bad in ["", "/a/../b", &format!("{path}/f")] {
        assert_eq!(api.get(&format!("/directories?path={bad}")).status, 400, "{bad}");
    }
    assert_eq!(api.patch(&route, json!({"quota_bytes": u64::MAX})).status, 400);
    assert_eq!(api.delete(&route).status, 409);
    assert_eq!(api.patch(&route, json!({"quota_bytes": 0, "quota_files": 0})).expect(200)["quota"], Value::Null);
    assert_eq!(api.delete(&format!("{route}&recursive=true")).expect(200), json!({"removed": 2}));
    api.delete(&route).expect_problem(404, "not_found");
}
