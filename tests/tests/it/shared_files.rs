//! Files that two mounts use at the same time. Each Python script gets the test's directory on both mounts.

use crate::mounting::MountPoint;
use crate::{needs, needs_fuse};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use std::fs::{self, File};
use std::path::PathBuf;

/// A cluster with a second mount. Fields drop in order: first the mount.
struct Pair {
    second: MountPoint,
    label: String,
    cluster: Cluster,
}

impl Pair {
    fn new(mut cluster: Cluster, options: &str) -> Self {
        let second = MountPoint(cluster.beside("second"));
        fs::create_dir(&second.0).expect("make a mount point");
        let label = format!("mount{}", cluster.work_dir().file_name().expect("a name").display());
        cluster.run_by_hand(&label, &["mount", "--foreground", second.0.to_str().expect("UTF-8"), "-o", options]);
        poll("it is mounted", HANGS, || process::is_mounted(&second.0).then_some(()));
        Self { second, label, cluster }
    }

    fn dirs(&self) -> [PathBuf; 2] {
        let first = self.cluster.work_dir();
        let second = self.second.0.join(first.file_name().expect("a name"));
        [first, second]
    }

    fn run(&self, script: &str) {
        let mut command = self.cluster.command("python3");
        command.arg("-B").arg(format!("{}/tests/it/shared_files/{script}", env!("CARGO_MANIFEST_DIR")));
        process::run(command.args(self.dirs()), HANGS).must_succeed(script);
    }
}

#[test]
fn locks_hold_across_mounts() {
    needs_fuse!();
    needs!("python3");
    Pair::new(Cluster::shared(), "rw").run("locks.py");
}

#[test]
fn the_locks_of_a_killed_mount_are_released() {
    needs_fuse!();
    let pair = Pair::new(Cluster::shared(), "rw");
    let [here, there] = pair.dirs().map(|dir| dir.join("lock"));
    fs::write(&here, "").expect("create");
    let (mine, theirs) = (File::open(here).expect("open"), File::open(there).expect("open"));
    theirs.lock().expect("lock");
    assert!(matches!(mine.try_lock(), Err(fs::TryLockError::WouldBlock)));
    pair.cluster.kill(&pair.label);
    poll("the session of the dead mount has expired", HANGS, || mine.try_lock().ok());
}
