//! The threads that drive the TCP links of a busy client.

use crate::metrics::reports;
use crate::vhost::Driver;
use cairn_metrics::gauge;
use cairn_service::Handle;
use cairn_stdx::Rng;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};

const DEPTH: usize = 32;
const BLOCKS: usize = 1024;
/// The blocks lie this far apart, in four chunks, so that every chunk server has some.
const STRIDE: usize = 64;

/// A guest that knows what its disk holds.
struct Guest {
    driver: Driver,
    blocks: Vec<Vec<u8>>,
    rng: Rng,
}

impl Guest {
    /// Reads and writes random blocks, and checks the reads.
    fn work(&mut self, rounds: usize) {
        for _ in 0..rounds {
            let mut request = |lane: usize| {
                let block = self.rng.below((BLOCKS / DEPTH) as u64) as usize * DEPTH + lane;
                let is_write = self.rng.below(3) == 0;
                if is_write {
                    self.rng.fill(&mut self.blocks[block]);
                }
                (block * STRIDE, is_write.then(|| self.blocks[block].clone()))
            };
            let requests: Vec<_> = (0..DEPTH).map(&mut request).collect();
            for ((block, _), data) in requests.iter().zip(self.driver.batch(&requests)) {
                assert!(data == self.blocks[block / STRIDE], "block {block}");
            }
        }
    }
}

#[test]
fn link_threads_carry_small_requests_through_the_loss_of_a_chunk_server_and_give_idle_links_back() {
    let cluster = Cluster::start(HANGS);
    let handle = Handle::spawn(cluster.client_config()).expect("connect");
    let socket = cluster.beside("disk.sock");
    cluster.cairn(&["volume", "create", "disk", "256M"]).must_succeed("create");
    let mut command = cluster.command(process::binary());
    command.args(["vhost", "serve", "disk", "--unix"]).arg(&socket);
    command.env("CAIRN_WORKERS", "2").env("CAIRN_LINKS", "tcp").env("CAIRN_OFFLOAD", "always");
    process::die_with_test(&mut command, libc::SIGKILL);
    let mut server = command.spawn().expect("start the server");
    let driver = Driver::connect(&socket, false);
    let rng = Rng::new(cairn_testkit::seed(1));
    let mut guest = Guest { driver, blocks: vec![vec![0; 4096]; BLOCKS], rng };

    // The links that threads drive, and the frames that they have received. No other process has any.
    let offloaded = || {
        let reports = reports(&handle);
        let sum = |name: &str| reports.values().filter_map(|report| report.gauges.get(name)).sum::<u64>();
        (sum(gauge::OFFLOADED_LINKS), sum(gauge::OFFLOADED_FRAMES))
    };
    let work_until_threads_drive = |guest: &mut Guest, links_min: u64, frames_min: u64| {
        poll("link threads carry frames", HANGS, || {
            guest.work(50);
            Some(offloaded()).filter(|(links, frames)| *links >= links_min && *frames >= frames_min).map(drop)
        });
    };
    let rest = || poll("the links return", HANGS, || Some(offloaded()).filter(|(links, _)| *links == 0)).1;

    work_until_threads_drive(&mut guest, 3, 1000);
    let victim = cluster.processes()["cs1"];
    std::thread::scope(|scope| {
        guest.work(20);
        scope.spawn(|| process::signal(victim, libc::SIGKILL));
        while process::is_alive(victim) {
            guest.work(1);
        }
    });
    guest.work(20);
    let frames = rest();
    work_until_threads_drive(&mut guest, 2, frames + 1000);

    assert_eq!(guest.driver.flush(), 0);
    for (block, data) in guest.blocks.iter().enumerate() {
        assert!(guest.driver.read(block * STRIDE * 4096, 4096).as_ref() == Ok(data), "block {block}");
    }
    drop(guest);
    process::signal(server.id(), libc::SIGTERM);
    assert!(server.wait().expect("it ends").success());
    handle.shutdown().expect("close");
}
