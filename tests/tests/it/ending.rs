//! Front ends that are told to stop when their cluster is gone already.

use crate::mounting::MountPoint;
use crate::nbd::serve;
use crate::needs_fuse;
use crate::stopped::{Writer, log_of};
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// Twice the seconds of `crates/volume/client/src/core.rs` and of the front ends, for machines that are busy.
const STOP_WITHIN: Duration = Duration::from_secs(32);
const BLOCK: usize = 4096;

/// Stops a front end and checks that it ended in time and called that a failure.
fn stop(cluster: &mut Cluster, label: &str) -> String {
    let begun = process::now();
    let status = cluster.stop_by_hand(label);
    let took = begun.elapsed();
    eprintln!("{label} ended after {:.1} s with {status}", took.as_secs_f64());
    let log = log_of(cluster, label);
    // The verdict of the gate must not depend on the speed of the machine.
    assert!(took < cairn_testkit::size(HANGS, STOP_WITHIN), "{label} took {took:?}: {log}");
    assert_eq!(status.code(), Some(1), "what was left behind is a failure: {log}");
    log
}

#[test]
fn front_ends_told_to_stop_without_a_cluster_end_and_say_what_was_left() {
    needs_fuse!();
    let mut cluster = Cluster::start_sized_with_quorum(HANGS, "512M");
    cluster.cairn(&["volume", "create", "left", "1G"]).must_succeed("volume create");
    let port = serve(&mut cluster, "left", &[]);
    let dir = MountPoint(cluster.beside("left-mount"));
    fs::create_dir(&dir.0).expect("make a mount point");
    cluster.run_by_hand("left-mount", &["mount", dir.0.to_str().expect("utf-8"), "--foreground"]);
    poll("the mount is there", HANGS, || process::is_mounted(&dir.0).then_some(()));
    let mut user = Writer::open(&dir.0.join("f"));
    assert!(user.writes("SYNCED"));

    // It goes on writing until it is cut off, so something acknowledged is not flushed whenever the servers die.
    let (wrote, written) = std::sync::mpsc::channel();
    let write_on = move || {
        let mut client = NbdClient::connect(port, "left").expect("connect");
        while client.write_at(&[7; BLOCK], 0).is_ok() {
            let _ = wrote.send(());
        }
    };
    let writer = std::thread::Builder::new().spawn(write_on).expect("start a thread");
    (0..100).for_each(|_| written.recv().expect("it writes"));
    for label in ["cs1", "cs2", "cs3", "cs4", "mds1", "mds2", "mds3"] {
        process::signal(cluster.processes()[label], libc::SIGKILL);
    }
    user.begin("nobody takes this");

    let log = stop(&mut cluster, "nbd-left");
    assert!(log.contains("acknowledged writes") && log.contains("could not be flushed"), "{log}");
    writer.join().expect("it was cut off");
    let log = stop(&mut cluster, "left-mount");
    assert!(log.contains("could not be released in time"), "{log}");
}

fn wait_until_blocked(pid: u32, thread_name: &str) {
    poll(&format!("the thread {thread_name} waits in the kernel"), HANGS, || {
        let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
        let stat = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        threads.any(|thread| stat(thread).contains(&format!("({thread_name}) D"))).then_some(())
    });
}

/// A writer recalls the lease while a read waits, so an invalidation waits for that read's page.
#[test]
#[ignore = "soak"]
fn a_mount_that_is_killed_during_an_outage_frees_its_readers() {
    needs_fuse!();
    let mut cluster = Cluster::start_sized(HANGS, "512M");
    fs::write(cluster.mount().join("f"), vec![1; 24 << 20]).expect("write");
    let dir = MountPoint(cluster.beside("second"));
    fs::create_dir(&dir.0).expect("make a mount point");
    cluster.run_by_hand("second", &["mount", dir.0.to_str().expect("utf-8"), "--foreground"]);
    let file = poll("the mount is there", HANGS, || fs::File::open(dir.0.join("f")).ok());
    file.read_exact_at(&mut [0; BLOCK], 0).expect("read");
    let processes = cluster.processes();
    let servers = processes.iter().filter(|(label, _)| label.starts_with("cs"));
    servers.for_each(|(_, pid)| process::signal(*pid, libc::SIGSTOP));
    let reader = std::thread::Builder::new().name("reader".to_owned());
    let reader = reader.spawn(move || file.read_exact_at(&mut [0; BLOCK], 20 << 20)).expect("start a thread");
    wait_until_blocked(std::process::id(), "reader");
    let path = cluster.mount().join("f");
    let pid = processes["second"];
    std::thread::Builder::new().spawn(move || fs::File::options().write(true).open(path)).expect("start a thread");
    wait_until_blocked(pid, "cairn-fuse-tell");
    process::signal(pid, libc::SIGKILL);
    poll("the reader is free", HANGS, || reader.is_finished().then_some(()));
    reader.join().expect("it has ended").expect_err("the mount is dead");
    cluster.kill_everything();
}
