//! Snapshot policies, and several clusters: peers, replication, disaster recovery, exports and moves.

mod dependents;
mod drill;
mod groups;
mod in_service;
mod internal;
mod keys;
mod machines;
mod members;
mod mirrors;
mod moves;
mod peers;
mod policies;
mod recovery;
mod recovery_hold;
mod succession;
mod trash;

use cairn_stdx::Rng;
use cairn_tests::cluster;
use cairn_tests::hosts::Host;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const MIB: usize = 1 << 20;

/// A process that ends with its owner.
struct Daemon(Child, PathBuf);

impl Daemon {
    fn start(mut command: Command, log: PathBuf) -> Self {
        let file = File::options().create(true).append(true).open(&log).expect("open the log");
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("duplicate")).stderr(file);
        process::die_with_test(&mut command, libc::SIGTERM);
        Self(command.spawn().expect("start cairn"), log)
    }

    fn assert_runs(&mut self) {
        let status = self.0.try_wait().expect("wait");
        assert!(status.is_none(), "it ended: {}", std::fs::read_to_string(&self.1).unwrap_or_default());
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            process::signal(self.0.id(), libc::SIGTERM);
        }
        let _ = self.0.wait();
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.1.display(), std::fs::read_to_string(&self.1).unwrap_or_default());
        }
    }
}

/// A running `cairn quickstart --clusters N`.
struct Sites {
    supervisor: Daemon,
    scratch: tempfile::TempDir,
    host: Option<Host>,
}

impl Sites {
    fn start(count: u16) -> Self {
        Self::spawn(count, None).ready()
    }

    fn spawn(count: u16, host: Option<&Host>) -> Self {
        cairn_testkit::count_own_cluster();
        let scratch = cluster::scratch();
        let port = cairn_testkit::reserve_ports(16 * count);
        let mut command = host.map_or_else(|| Command::new(process::binary()), |host| host.command(process::binary()));
        command.args(["quickstart", "--no-mount", "--no-targets", "--cs-size", "512M", "--dir"]);
        command.arg(scratch.path().join("q")).args([
            "--first-port",
            &port.to_string(),
            "--clusters",
            &count.to_string(),
        ]);
        command.args(["--mds-count", &cluster::mds_count().to_string()]).env("CAIRN_METRICS_HISTORY", "off");
        let supervisor = Daemon::start(command, scratch.path().join("quickstart.log"));
        Self { supervisor, scratch, host: host.map(|host| host.again().expect("the namespace")) }
    }

    fn ready(mut self) -> Self {
        let pids = self.scratch.path().join("q/pids");
        poll("the clusters serve", HANGS, || {
            self.supervisor.assert_runs();
            pids.exists().then_some(())
        });
        self
    }

    /// The cluster with this number, from 1.
    fn site(&self, number: usize) -> Site<'_> {
        let root = self.scratch.path().join("q");
        let name = if number == 1 { "quickstart".to_owned() } else { format!("quickstart{number}") };
        Site { dir: if number == 1 { root.clone() } else { root.join(&name) }, root, name, host: self.host.as_ref() }
    }
}

struct Site<'a> {
    root: PathBuf,
    dir: PathBuf,
    name: String,
    host: Option<&'a Host>,
}

impl Site<'_> {
    fn command(&self, line: &str) -> Command {
        let mut command = self.host.map_or_else(|| Command::new(process::binary()), |it| it.command(process::binary()));
        command.env("CAIRN_CONFIG_DIR", self.root.join("etc")).args(["-c", &self.name]).args(line.split(' '));
        command.env("CAIRN_METRICS_HISTORY", "off");
        command
    }

    fn run(&self, line: &str) -> Outcome {
        process::run(&mut self.command(line), HANGS)
    }

    #[track_caller]
    fn done(&self, line: &str) -> String {
        self.run(line).must_succeed(line)
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        self.done(&format!("-o json {line}")).parse().expect("JSON")
    }

    #[track_caller]
    fn refused(&self, line: &str, part: &str) {
        self.run(line).must_fail(line, 1, part);
    }

    /// One field of each entry of a listing.
    #[track_caller]
    fn column(&self, line: &str, field: &str) -> Vec<String> {
        let list = self.json(line);
        list.as_array().expect("a list").iter().map(|it| it[field].as_str().expect("a text").to_owned()).collect()
    }

    fn snapshots(&self, volume: &str) -> Vec<String> {
        self.column(&format!("snapshot list {volume}"), "name")
    }

    fn start(&self, line: &str) -> Daemon {
        Daemon::start(self.command(line), self.dir.join(format!("log/by-hand-{}.log", line.replace([' ', '/'], "_"))))
    }

    /// Stops a process of quickstart.
    fn signal(&self, label: &str, signal: libc::c_int) {
        let pids = std::fs::read_to_string(self.dir.join("pids")).expect("the list of processes");
        let pid = pids.lines().find_map(|line| line.strip_prefix(label)?.trim().parse().ok()).expect("it runs");
        process::signal(pid, signal);
        poll("the process ends", HANGS, || (!process::is_alive(pid)).then_some(()));
    }

    /// Starts the bridge of quickstart again.
    fn start_bridge(&self) -> Daemon {
        let port = std::fs::read_to_string(self.dir.join("etc/bridge-port")).expect("the port");
        let bridge = self.start(&format!("bridge --listen 127.0.0.1:{}", port.trim()));
        poll("the bridge is active", HANGS, || {
            (self.run(&format!("cluster cmd {} stat", self.name)).code == 0).then_some(())
        });
        bridge
    }

    /// Serves a volume over NBD. `line` has `VOLUME` first.
    fn attach(&self, line: &str) -> Disk {
        self.attach_with("", line)
    }

    fn attach_with(&self, options: &str, line: &str) -> Disk {
        let port = cairn_testkit::reserve_port();
        let mut server = self.start(&format!("{options}nbd serve {line} --listen 127.0.0.1:{port}"));
        let name = line.split(' ').next().expect("a name");
        let host = self.host;
        let connect = || {
            host.iter().for_each(|host| host.enter().expect("enter the namespace"));
            poll("the NBD server serves", HANGS, || {
                server.assert_runs();
                NbdClient::connect(port, name).ok()
            })
        };
        let nbd = std::thread::scope(|scope| scope.spawn(connect).join().expect("connect"));
        Disk { nbd, port, _server: server }
    }

    #[track_caller]
    fn assert_content(&self, name: &str, content: &[u8]) {
        self.attach(name).assert_content(content);
    }

    /// Creates a volume with random data in its first half, and returns its content.
    fn volume(&self, name: &str, size: usize) -> Vec<u8> {
        self.done(&format!("volume create {name} {size} --chunk-size 1M"));
        let mut content = vec![0; size];
        self.attach(name).write(&mut content, 0..size / 2);
        content
    }

    #[track_caller]
    fn assert_locked(&self, name: &str) {
        self.refused(&format!("nbd serve {name} --no-tcp --unix {}", self.root.join("l.sock").display()), "is locked");
    }

    fn replication(&self, volume: &str, peer: &str) -> Value {
        let list = self.json("replication list");
        let mut all = list.as_array().expect("a list").iter();
        all.find(|it| it["volume"] == volume && it["peer"] == peer).cloned().unwrap_or_default()
    }

    fn wait_for_state(&self, volume: &str, peer: &str, state: &str) -> Value {
        let what = format!("the replication of {volume} is {state}");
        poll(&what, HANGS, || Some(self.replication(volume, peer)).filter(|it| it["state"] == state))
    }

    fn api(&self) -> cairn_tests::api::Api {
        cairn_tests::api::Api::of_dir(Path::new(&self.dir))
    }
}

/// A connection to an NBD server of its own.
struct Disk {
    nbd: NbdClient,
    port: u16,
    _server: Daemon,
}

impl Disk {
    /// Writes data that the range has not had before, to the disk and to `content`.
    fn write(&mut self, content: &mut [u8], range: std::ops::Range<usize>) {
        let seed = u64::from_le_bytes(content[range.start..][..8].try_into().expect("eight bytes"));
        Rng::new(seed ^ range.end as u64 ^ u64::from(self.port)).fill(&mut content[range.clone()]);
        for (index, piece) in content[range.clone()].chunks(MIB).enumerate() {
            self.nbd.write_at(piece, (range.start + index * MIB) as u64).expect("write");
        }
        self.nbd.flush().expect("flush");
    }

    #[track_caller]
    fn assert_content(&mut self, content: &[u8]) {
        let mut found = vec![0; self.nbd.size as usize];
        for (index, piece) in found.chunks_mut(MIB).enumerate() {
            self.nbd.read_at(piece, (index * MIB) as u64).expect("read");
        }
        assert_eq!(found.len(), content.len(), "the size");
        assert!(found == content, "it differs at byte {:?}", found.iter().zip(content).position(|(a, b)| a != b));
    }
}
