//! A cluster of the last release and a peer of this release work together.

use super::release::LAST;
use super::script::Script;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use cairn_types::Level;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The clusters of `scripts/peers.txt`. The second one is upgraded.
const OLD: &str = "hand";
const NEW: &str = "dr";
const BLOCK: usize = 4096;

struct Peers {
    script: Script,
    old_program: PathBuf,
    new_program: PathBuf,
    /// Makes each write differ from all earlier ones.
    write_count: u8,
}

impl Peers {
    /// Makes the following commands run in `cluster`, with its release.
    fn select(&mut self, cluster: &'static str) {
        let program = if cluster == OLD { &self.old_program } else { &self.new_program };
        self.script.node.cluster = cluster;
        self.script.node.program = program.clone();
    }

    fn attempt(&mut self, cluster: &'static str, line: &str) -> Outcome {
        self.select(cluster);
        self.script.node.cairn(&line.split(' ').collect::<Vec<_>>())
    }

    fn done(&mut self, cluster: &'static str, line: &str) -> String {
        self.attempt(cluster, line).must_succeed(line)
    }

    fn replication(&mut self, cluster: &'static str, volume: &str) -> Value {
        let list: Vec<Value> = serde_json::from_str(&self.done(cluster, "replication list -o json")).expect("a list");
        list.into_iter().find(|entry| entry["volume"] == volume).unwrap_or_default()
    }

    fn with_export<T>(&mut self, cluster: &'static str, volume: &str, work: impl FnOnce(&mut NbdClient) -> T) -> T {
        self.select(cluster);
        let addr = &self.script.addrs[9];
        self.script.node.start("nbd", &["nbd", "serve", volume, "--listen", addr]);
        let port = addr.parse::<SocketAddr>().expect("an address").port();
        let result = work(&mut poll("the export serves", HANGS, || NbdClient::connect(port, volume).ok()));
        self.script.node.stop("nbd");
        result
    }

    fn write(&mut self, cluster: &'static str, volume: &str) {
        self.write_count += 1;
        let data = [self.write_count; BLOCK];
        self.with_export(cluster, volume, |nbd| nbd.write_durable_at(&data, 0)).expect("write");
    }

    fn assert_has_last_write(&mut self, cluster: &'static str, volume: &str) {
        let mut found = [0; BLOCK];
        self.with_export(cluster, volume, |nbd| nbd.read_at(&mut found, 0)).expect("read");
        assert!(found == [self.write_count; BLOCK], "{volume} in {cluster} has write {}", found[0]);
    }

    fn replicate(&mut self, from: &'static str, to: &'static str, volume: &str) {
        self.write(from, volume);
        self.done(from, &format!("replication sync {volume}"));
        let point = self.replication(to, volume)["point"].as_str().expect("a recovery point").to_owned();
        self.assert_has_last_write(to, &format!("{volume}@{point}"));
    }

    fn wait_for_mirror(&mut self) {
        poll("the mirror is in sync", HANGS, || {
            [OLD, NEW].iter().all(|cluster| self.replication(cluster, "mirrored")["state"] == "in-sync").then_some(())
        });
    }

    fn wait_for_links(&mut self) {
        for (from, to) in [(OLD, NEW), (NEW, OLD)] {
            let line = format!("cluster cmd {to} volume list");
            poll(&line, HANGS, || (self.attempt(from, &line).code == 0).then_some(()));
        }
    }

    /// Sends new data in both directions: by replication, after a failover, and through the mirror.
    fn exchange(&mut self) {
        self.wait_for_links();
        for (from, to) in [(OLD, NEW), (NEW, OLD)] {
            self.replicate(from, to, "replicated");
            self.write(from, "replicated");
            self.done(from, &format!("replication failover replicated --to {to}"));
            self.assert_has_last_write(to, "replicated");

            self.wait_for_mirror();
            self.write(from, "mirrored");
            self.wait_for_mirror();
            let verb = if from == OLD { "switchover" } else { "failback" };
            self.done(from, &format!("replication {verb} mirrored"));
            self.assert_has_last_write(to, "mirrored");
        }
    }

    fn upgrade_second_cluster(&mut self) {
        self.new_program = process::binary();
        self.select(NEW);
        let Script { node, addrs, .. } = &mut self.script;
        let processes: [(&str, &[&str]); 3] = [
            ("mds2", &["mds", "run", "-r", "mds2"]),
            ("cs4", &["cs", "run", "-r", "cs4"]),
            ("dr-bridge", &["bridge", "--listen", &addrs[7]]),
        ];
        for (name, words) in processes {
            node.stop(name);
            node.start(name, words);
        }
    }
}

#[test]
#[ignore = "soak"]
fn a_cluster_of_the_real_release_0_6_0_and_an_upgraded_peer_keep_replicating() {
    let mut script = Script::new(10);
    let program = LAST.binary();
    script.node.program = program.clone();
    script.run_file("peers.txt");
    let mut peers = Peers { script, old_program: program.clone(), new_program: program, write_count: 0 };
    peers.done(OLD, "volume create mirrored 2M");
    peers.done(OLD, "replication create mirrored --to dr --mode sync");
    peers.exchange();

    peers.upgrade_second_cluster();
    peers.exchange();
    // Sessions that just ended are counted for some seconds.
    cairn_tests::process::until_accepted("the upgrade is finalized", || peers.attempt(NEW, "upgrade --finalize"));
    let levels = [OLD, NEW].map(|it| peers.done(it, "upgrade -o json").parse::<Value>().expect("JSON")["level"].take());
    assert_eq!(levels, [LAST.level, Level::CURRENT.0]);
    peers.exchange();

    // Either release accepts an invitation of the other.
    for (host, guest) in [(OLD, NEW), (NEW, OLD)] {
        peers.done(host, &format!("peer remove {guest}"));
        let token = peers.done(host, "peer invite --member");
        peers.done(guest, &format!("peer add --member {}", token.trim()));
        peers.wait_for_links();
        let volume = format!("from-{host}");
        peers.done(host, &format!("volume create {volume} 2M"));
        peers.done(host, &format!("replication create {volume} --to {guest}"));
        peers.replicate(host, guest, &volume);
    }
}
