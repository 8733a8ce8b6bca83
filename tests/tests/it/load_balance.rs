//! Balancing by load, with real servers. A slow disk keeps one of them busy with few requests.

use crate::by_hand::{Node, active, first_mds, free_addrs};
use cairn_stdx::Rng;
use cairn_tests::cluster::scratch;
use cairn_tests::fault_disk::{self, DiskFault, FaultDisk};
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;
use std::time::Duration;

const BLOCK_SIZE: usize = 4096;
const CHUNK_SIZE: usize = 1 << 20;
/// A chunk moves only if it causes at most half of the load of its server.
const CHUNK_COUNT: usize = 4;
/// A busy server reports its hot chunks once a minute.
const MOVE_TIME_MAX: Duration = Duration::from_secs(220);
const BUSY_CS: u64 = 1025;
const IDLE_CS: u64 = 1026;

/// A volume with one replica, and what it should contain.
struct Volume {
    nbd: NbdClient,
    content: Vec<u8>,
}

impl Volume {
    fn create(node: &mut Node, name: &str, rng: &mut Rng) -> Self {
        let port = cairn_testkit::reserve_port();
        let mut content = vec![0_u8; CHUNK_COUNT * CHUNK_SIZE];
        node.done(&["volume", "create", name, &content.len().to_string(), "--replicas", "1", "--chunk-size", "1M"]);
        node.start(name, &["nbd", "serve", name, "--listen", &format!("127.0.0.1:{port}")]);
        let mut nbd = poll("the NBD server serves", HANGS, || NbdClient::connect(port, name).ok());
        rng.fill(&mut content);
        nbd.write_durable_at(&content, 0).expect("write");
        Self { nbd, content }
    }

    /// Checks and rewrites the first blocks of all chunks in turn. On the slow disk that takes several seconds.
    fn work(&mut self, rng: &mut Rng) {
        for step in 0..32 * CHUNK_COUNT {
            let offset = (step % CHUNK_COUNT) * CHUNK_SIZE + (step / CHUNK_COUNT) * BLOCK_SIZE;
            let block = &mut self.content[offset..offset + BLOCK_SIZE];
            let mut found = [0_u8; BLOCK_SIZE];
            self.nbd.read_at(&mut found, offset as u64).expect("read");
            assert!(found[..] == *block, "the block at {offset} differs");
            rng.fill(block);
            self.nbd.write_at(block, offset as u64).expect("write");
        }
    }

    #[track_caller]
    fn check(&mut self) {
        let mut found = vec![0_u8; CHUNK_SIZE];
        for (index, wanted) in self.content.chunks(CHUNK_SIZE).enumerate() {
            self.nbd.read_at(&mut found, (index * CHUNK_SIZE) as u64).expect("read");
            assert!(found == wanted, "chunk {index} differs");
        }
    }
}

fn add_server(node: &mut Node, number: usize, dir: &str, addr: &str) {
    node.done(&["make-cs", "-r", dir, "-a", addr, "--size", "512M", "--host-id", &format!("{number:032x}")]);
    node.start(&format!("cs{number}"), &["cs", "run", "-r", dir]);
    node.wait_for("the chunk server is active", |stat| active(stat) == number);
}

fn chunks_on(stat: &Value, id: u64) -> u64 {
    let server = stat["cs"].as_array().expect("a list").iter().find(|it| it["id"] == id);
    server.expect("the server is listed")["chunks"].as_u64().expect("a count")
}

#[test]
#[ignore = "soak"]
fn a_hot_chunk_moves_off_a_busy_server_under_writes_and_cold_ones_stay() {
    if !fault_disk::available() {
        return;
    }
    let scratch = scratch();
    let addrs = free_addrs(3);
    let mut rng = Rng::new(cairn_testkit::seed(1));
    let disk = FaultDisk::mount(&scratch.path().join("below"), &scratch.path().join("disk")).expect("mount");
    let mut node = Node::new(scratch.path(), "etc");
    first_mds(&mut node, &addrs[0]);
    add_server(&mut node, 1, "disk/cs1", &addrs[1]);
    let [mut cold, mut hot] = ["cold", "hot"].map(|name| Volume::create(&mut node, name, &mut rng));
    // The first server holds too little for balancing by space.
    add_server(&mut node, 2, "cs2", &addrs[2]);

    disk.set(DiskFault::Slow);
    poll("a chunk has left the busy server for the idle one", MOVE_TIME_MAX, || {
        hot.work(&mut rng);
        let stat = node.stat()?;
        let left = chunks_on(&stat, BUSY_CS);
        let moved = chunks_on(&stat, IDLE_CS);
        (moved > 0 && stat["chunks"]["total"] == left + moved).then_some(())
    });
    disk.set(DiskFault::None);
    let events = node.done(&["event", "list", "-n", "1000", "-o", "json"]);
    assert!(events.contains("MDS-5043") && !events.contains("MDS-5040"), "{events}");
    hot.nbd.flush().expect("flush");
    hot.check();

    drop(hot);
    node.stop("hot");
    node.stop("cs2");
    cold.check();
}
