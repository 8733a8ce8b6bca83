//! The mount helper under the real mount(8), and mounts that start before their cluster.

use crate::mounting::{MountPoint, unmount};
use crate::{needs, needs_fuse};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use std::fs;
use std::process::Stdio;

#[test]
fn the_helper_follows_mount_8() {
    needs_fuse!();
    needs!("unshare", "findmnt", "mount.fuse");
    if !process::is_root() {
        return process::skip("a mount namespace needs root");
    }
    let cluster = Cluster::start_sized(HANGS, "512M");
    let scratch = cluster.beside("helper");
    fs::create_dir(&scratch).expect("make a directory");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/mount_helper.sh");
    let mut command = cluster.command("unshare");
    command.args(["--mount", "--propagation", "private", "bash", script]).arg(&scratch);
    process::run(&mut command, HANGS).must_succeed("mount_helper.sh");
}

#[test]
#[ignore = "soak"]
fn a_mount_that_starts_before_the_metadata_servers_waits_for_them() {
    needs_fuse!();
    let mut cluster = Cluster::start_sized(HANGS, "512M");
    fs::write(cluster.mount().join("f"), b"content").expect("write");
    cluster.stop();
    let helper = cluster.beside("mount.fuse.cairn");
    std::os::unix::fs::symlink(process::binary(), &helper).expect("link");
    let start = |name: &str| {
        let dir = MountPoint(cluster.beside(name));
        let log = cluster.beside(&format!("{name}.log"));
        fs::create_dir(&dir.0).expect("make a mount point");
        let mut command = cluster.command(&helper);
        command.arg("cairn://quickstart").arg(&dir.0).arg(format!("-o_netdev,nofail,log={}", log.display()));
        (command.stderr(Stdio::null()).spawn().expect("start the helper"), dir, log)
    };
    let (mut early, dir, log) = start("early");
    let (mut interrupted, other_dir, other_log) = start("interrupted");
    let has = |log, text: &str| fs::read_to_string(log).is_ok_and(|lines| lines.contains(text)).then_some(());
    for log in [&log, &other_log] {
        poll("the first attempt has failed", HANGS, || has(log, "waiting for the metadata servers for up to 120 s"));
    }
    interrupted.kill().and_then(|()| interrupted.wait()).expect("end the helper");

    cluster.start_again();
    assert!(poll("the helper exits", HANGS, || early.try_wait().expect("wait")).success());
    assert_eq!(fs::read(dir.0.join("f")).expect("read"), b"content");
    poll("the interrupted mount gives up", HANGS, || has(&other_log, "not mounting"));
    assert!(!process::is_mounted(&other_dir.0));
    unmount(&dir.0);
}

#[test]
fn quickstart_stops_although_another_namespace_has_a_copy_of_its_mount() {
    needs_fuse!();
    needs!("unshare");
    if !process::is_root() {
        return process::skip("a mount namespace needs root");
    }
    let mut cluster = Cluster::start(HANGS);
    let mut command = cluster.command("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-c", "echo made && read line"]);
    let mut other = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start unshare");
    std::io::Read::read_exact(other.stdout.as_mut().expect("it is piped"), &mut [0; 5]).expect("it has the namespace");
    cluster.stop();
    assert!(cluster.mount().is_dir(), "the mount point is there for the next start");
    other.wait().expect("it ends with its input");
}
