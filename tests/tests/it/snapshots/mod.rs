//! Snapshots, clones, streams, jobs and limits, with real processes. Every read is compared with a copy in memory.

mod arrivals;
mod backups;
mod catalog;
mod commands;
mod encoding;
mod encryption;
mod faults;
mod freeze;
mod schedules;
mod sparse;
mod streams;
mod trash;

use cairn_stdx::Rng;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn done(cluster: &Cluster, line: &str) -> String {
    cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_succeed(line)
}

#[track_caller]
fn json(cluster: &Cluster, line: &str) -> Value {
    done(cluster, &format!("{line} -o json")).parse().expect("JSON")
}

#[track_caller]
fn refused(cluster: &Cluster, line: &str, code: i32, part: &str) {
    cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_fail(line, code, part);
}

fn snapshot_names(cluster: &Cluster, volume: &str) -> Vec<String> {
    let list = json(cluster, &format!("snapshot list {volume}"));
    list.as_array().expect("a list").iter().map(|one| one["name"].as_str().expect("a name").to_owned()).collect()
}

/// A volume or snapshot behind an NBD server of its own, and what it should contain.
struct Disk {
    name: String,
    nbd: NbdClient,
    content: Vec<u8>,
    rng: Rng,
}

impl Disk {
    fn create(cluster: &mut Cluster, name: &str, size: usize) -> Self {
        done(cluster, &format!("volume create {name} {size} --chunk-size 1M"));
        Self::open(cluster, name, &vec![0; size])
    }

    fn open(cluster: &mut Cluster, name: &str, content: &[u8]) -> Self {
        let port = cairn_testkit::reserve_port();
        cluster.run_by_hand(name, &["nbd", "serve", name, "--listen", &format!("127.0.0.1:{port}")]);
        let nbd = poll("the NBD server serves", HANGS, || NbdClient::connect(port, name).ok());
        let seed = cairn_tests::tree::checksum(&[name.as_bytes(), content].concat()) as u64;
        Self { name: name.to_owned(), nbd, content: content.to_vec(), rng: Rng::new(seed) }
    }

    /// Fills the range with random data.
    fn write(&mut self, offset: usize, len: usize) {
        let data = &mut self.content[offset..offset + len];
        self.rng.fill(data);
        self.nbd.write_at(data, offset as u64).expect("write");
    }

    /// Zeroes ranges in all three ways, aligned and not. It needs 4 MiB.
    fn zero_in_every_way(&mut self) {
        for (offset, len) in [(4 * KIB, 8 * KIB), (20_000, 3000)] {
            self.content[offset..offset + len].fill(0);
            self.nbd.write_at(&vec![0; len], offset as u64).expect("write zeros");
        }
        for (offset, len) in [(64 * KIB, 4 * KIB), (100_001, 300_000)] {
            self.content[offset..offset + len].fill(0);
            self.nbd.write_zeroes(offset as u64, len as u32).expect("write zeroes");
        }
        for (offset, len) in [(MIB, MIB), (3 * MIB - 12 * KIB, 200 * KIB)] {
            self.content[offset..offset + len].fill(0);
            self.nbd.discard(offset as u64, len as u32).expect("discard");
        }
    }

    /// Takes a snapshot and returns what it should contain.
    fn snapshot(&self, cluster: &Cluster, name: &str) -> Vec<u8> {
        done(cluster, &format!("snapshot create {} {name}", self.name));
        self.content.clone()
    }

    fn read(&mut self) -> Vec<u8> {
        let mut found = vec![0; self.nbd.size as usize];
        for (index, piece) in found.chunks_mut(MIB).enumerate() {
            self.nbd.read_at(piece, (index * MIB) as u64).expect("read");
        }
        found
    }

    #[track_caller]
    fn check(&mut self) {
        let found = self.read();
        assert_eq!(found.len(), self.content.len(), "the size of {}", self.name);
        if found != self.content {
            let at = found.iter().zip(&self.content).position(|(found, wanted)| found != wanted);
            panic!("{} differs at byte {at:?}", self.name);
        }
    }

    /// Returns the content of the volume.
    fn close(mut self, cluster: &mut Cluster) -> Vec<u8> {
        self.nbd.flush().expect("flush");
        drop(self.nbd);
        assert!(cluster.stop_by_hand(&self.name).success(), "the export of {} stops cleanly", self.name);
        self.content
    }
}

/// Checks the content of a volume or snapshot that no test has open.
#[track_caller]
fn check(cluster: &mut Cluster, name: &str, content: &[u8]) {
    let mut disk = Disk::open(cluster, name, content);
    disk.check();
    disk.close(cluster);
}
