//! Memory of chunk servers with sparse data. While data grow: `cairn bench --suite core`.

use crate::nbd;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::HANGS;
use std::collections::BTreeMap;

/// Resident memory of each process in KiB.
fn resident(cluster: &Cluster) -> BTreeMap<String, u64> {
    let of = |pid: u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find(|line| line.starts_with("VmRSS:"))?.to_owned();
        line.split_whitespace().nth(1)?.parse().ok()
    };
    cluster.processes().into_iter().filter_map(|(label, pid)| Some((label, of(pid)?))).collect()
}

/// Chunks of a volume of 100 GiB, writes to each, and connections that write.
const SPARSE_CHUNKS: u64 = 1600;
const SPARSE_WRITES: u64 = 16;
const WRITERS: u64 = 16;
const CHUNK_BYTES: u64 = 64 << 20;
/// What a chunk server may take, besides 1 GiB per TiB.
const CHUNK_SERVER_KIB: u64 = 64 << 10;

#[test]
#[ignore = "soak"]
fn sparse_data_take_little_memory_of_chunk_servers() {
    let mut cluster = Cluster::start(HANGS);
    cluster.cairn(&["volume", "create", "sparse", "100G"]).must_succeed("volume create");
    let port = nbd::serve(&mut cluster, "sparse", &[]);
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            scope.spawn(move || {
                let mut export = NbdClient::connect(port, "sparse").expect("connect");
                for turn in 0..SPARSE_WRITES {
                    for chunk in (writer..SPARSE_CHUNKS).step_by(WRITERS as usize) {
                        // Anywhere in the chunk: nearly each write has a leaf of the index for itself.
                        let block = (chunk * 7919 + turn * 104_729) % (CHUNK_BYTES / 4096);
                        let offset = chunk * CHUNK_BYTES + block * 4096;
                        export.write_at(&[turn as u8 + 1; 4096], offset).expect("write");
                    }
                }
                export.flush().expect("flush");
            });
        }
    });
    let all = resident(&cluster);
    eprintln!("KiB: {all:?}");
    for (who, kib) in all.iter().filter(|(who, _)| who.starts_with("cs")) {
        assert!(*kib <= CHUNK_SERVER_KIB, "{who} takes {} MiB", kib >> 10);
    }
    // What uses the cluster goes first, as the guide says.
    cluster.stop_by_hand("nbd-sparse");
    cluster.stop();
}
