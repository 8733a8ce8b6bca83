//! NBD servers and mounts are replaced while they serve.

use crate::mounting::{MountPoint, unmount};
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

/// A server whose executable can be replaced.
struct Server<'a> {
    cluster: &'a Cluster,
    executable: PathBuf,
    first: Child,
    pid: u32,
}

impl<'a> Server<'a> {
    fn start(cluster: &'a Cluster, label: &str, words: &[&str]) -> Self {
        let executable = cluster.beside(&format!("cairn-for-{label}"));
        if fs::hard_link(process::binary(), &executable).is_err() {
            fs::copy(process::binary(), &executable).expect("copy the executable");
        }
        let first = cluster.command(&executable).args(words).stdin(Stdio::null()).spawn().expect("start cairn");
        Self { cluster, executable, pid: first.id(), first }
    }

    /// A server refuses if its pause would be too long, as it can be on a busy machine.
    fn ask(&self) -> Outcome {
        poll("the server comes to rest", HANGS, || {
            let outcome = self.cluster.cairn(&["-o", "json", "upgrade", "--hand-over", &self.pid.to_string()]);
            let is_busy = ["it is busy", "in time"].iter().any(|reason| outcome.stderr.contains(reason));
            (!is_busy).then_some(outcome)
        })
    }

    fn hand_over(&mut self) {
        let answer: serde_json::Value = serde_json::from_str(&self.ask().must_succeed("hand over")).expect("JSON");
        self.pid = answer["pid"].as_u64().expect("a successor") as u32;
        assert!(self.first.wait().expect("wait").success());
    }

    /// Installs a program that asks for the state and then dies, and afterwards Cairn again.
    fn fail_to_hand_over(&self, kind: &str) {
        let ready = format!(r#"{{"ready":{{"kind":"{kind}","version":1}}}}"#);
        let script = format!("#!/bin/sh\nprintf '\\{:o}\\0\\0\\0{ready}' >&0\nhead -c 1 >/dev/null\n", ready.len());
        let aside = self.executable.with_extension("aside");
        fs::rename(&self.executable, &aside).expect("rename");
        fs::write(&self.executable, script).expect("write");
        fs::set_permissions(&self.executable, fs::Permissions::from_mode(0o755)).expect("chmod");
        self.ask().must_fail("hand over to a program that dies", 1, "the new process ended early");
        fs::rename(&aside, &self.executable).expect("rename");
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        if fs::read_link(format!("/proc/{}/exe", self.pid)).is_ok_and(|path| path == self.executable) {
            process::signal(self.pid, libc::SIGTERM);
        }
    }
}

/// Repeats `step` with rising numbers during one hand-over that fails and several that succeed, and once after them.
fn during_hand_overs(server: &mut Server<'_>, kind: &str, mut step: impl FnMut(u64) + Send) {
    let (running, has_ended) = std::sync::mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut number = 0;
            while has_ended.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                step(number);
                number += 1;
            }
            step(number);
        });
        server.fail_to_hand_over(kind);
        for _ in 0..cairn_testkit::size(2, 20) {
            server.hand_over();
        }
        drop(running);
    });
}

fn block(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(512)
}

fn offset(number: u64) -> u64 {
    number % 256 * 4096
}

#[test]
fn an_nbd_client_that_never_reconnects_keeps_its_connection_and_its_unflushed_writes() {
    let cluster = Cluster::shared();
    for (name, flag) in [("handed-over", "--threads=1"), ("handed-over-migratable", "--migratable")] {
        cluster.cairn(&["volume", "create", name, "1M"]).must_succeed("volume create");
        let port = cairn_testkit::reserve_port();
        let listen = format!("127.0.0.1:{port}");
        let mut server = Server::start(&cluster, name, &["nbd", "serve", name, flag, "--listen", &listen]);
        let mut client = poll("the server listens", HANGS, || NbdClient::connect(port, name).ok());
        let mut found = [0; 4096];
        during_hand_overs(&mut server, "nbd", |number| {
            client.write_at(&block(number + 1), offset(number + 1)).expect("write");
            client.read_at(&mut found, offset(number)).expect("read");
            assert!(found[..] == block(number), "block {number}");
        });
        NbdClient::connect(port, name).expect("the listener was passed on too");
    }
    let stranger = std::process::id().to_string();
    cluster.cairn(&["upgrade", "--hand-over", &stranger]).must_fail("ask a process without an offer", 1, "is not a");
}

fn create(path: &Path) -> File {
    File::options().read(true).write(true).create_new(true).open(path).expect("create")
}

#[test]
fn a_mount_keeps_its_writers_its_locks_their_waiters_and_its_unlinked_files() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let mount = MountPoint(cluster.beside("handed-over-mount"));
    fs::create_dir(&mount.0).expect("make a mount point");
    let mut server = Server::start(&cluster, "mount", &["mount", "--foreground", mount.0.to_str().expect("utf-8")]);
    poll("it is mounted", HANGS, || process::is_mounted(&mount.0).then_some(()));
    let elsewhere = cluster.work_dir();
    let dir = mount.0.join(elsewhere.strip_prefix(cluster.mount()).expect("it is in the cluster"));

    let unlinked = create(&dir.join("unlinked"));
    unlinked.write_all_at(&block(7), 0).expect("write");
    fs::remove_file(dir.join("unlinked")).expect("unlink");
    fs::write(dir.join("lock"), "").expect("create");
    let holder = File::open(dir.join("lock")).expect("open");
    holder.lock().expect("lock");
    let mut waiter = cluster.command("flock").arg(dir.join("lock")).arg("true").spawn().expect("start flock");
    let log = create(&dir.join("log"));
    let mut written = Vec::new();
    during_hand_overs(&mut server, "mount", |number| {
        log.write_all_at(&number.to_le_bytes(), 8 * number).expect("write");
        written.extend(number.to_le_bytes());
        fs::write(dir.join("new"), block(number)).expect("write a small file");
        fs::rename(dir.join("new"), dir.join("small")).expect("rename");
        assert!(fs::read(dir.join("small")).expect("read") == block(number));
    });

    let rival = File::open(elsewhere.join("lock")).expect("open");
    assert!(matches!(rival.try_lock(), Err(TryLockError::WouldBlock)), "another mount gets the lock");
    assert_eq!(waiter.try_wait().expect("look"), None, "the waiter has not waited");
    drop(holder);
    assert!(poll("the waiter gets the lock", HANGS, || waiter.try_wait().expect("look")).success());
    unlinked.write_all_at(&block(8), 4096).and_then(|()| unlinked.sync_all()).expect("write");
    let path = format!("if=/proc/{}/fd/{}", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(&unlinked));
    let uncached = cluster.tool("dd", &[&path, "iflag=direct", "bs=8192", "status=none"], HANGS);
    assert!(uncached.as_bytes() == [block(7), block(8)].concat());

    assert!(fs::read(elsewhere.join("log")).expect("read") == written);
    server.ask().must_fail("hand over a file that two mounts use", 1, "in use on another mount");
    log.sync_all().expect("the mount goes on serving");
    drop((log, unlinked));
    unmount(&mount.0);
    poll("the last process ends", HANGS, || (!process::is_alive(server.pid)).then_some(()));
}
