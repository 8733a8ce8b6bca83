//! A block that rots where nobody reads it: the scrub finds it, says so, and has it copied anew.

use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const BLOCK_SIZE: usize = 4096;

fn store(cluster: &Cluster, label: &str) -> PathBuf {
    cluster.dir().join(label).join("store")
}

/// Where a block lies in the store of a chunk server; none when it has no copy.
fn place_of(cluster: &Cluster, label: &str, block: &[u8]) -> Option<u64> {
    let store = File::open(store(cluster, label)).expect("open the store");
    let mut piece = vec![0; 1 << 20];
    for offset in (0..store.metadata().expect("stat").len()).step_by(piece.len()) {
        let read = store.read_at(&mut piece, offset).expect("read the store");
        if let Some(index) = piece[..read].chunks_exact(BLOCK_SIZE).position(|slot| slot == block) {
            return Some(offset + (index * BLOCK_SIZE) as u64);
        }
    }
    None
}

fn damaged(cluster: &Cluster) -> Option<u64> {
    cluster.json(&["stat"])?["chunks"]["damaged"].as_u64()
}

/// How events begin that tell of bad data on a chunk server.
fn hard_error_on(cluster: &Cluster, label: &str) -> String {
    let dir = cluster.dir().join(label).display().to_string();
    let stat = cluster.stat();
    let server = stat["cs"].as_array().expect("servers").iter().find(|cs| cs["repository"] == dir.as_str());
    format!("CS#{} has reported hard error on {dir}", server.expect("a server of that directory")["id"])
}

#[test]
fn a_block_that_rots_unread_is_found_by_the_scrub_and_copied_anew() {
    let mut cluster = Cluster::start_sized(HANGS, "512M");
    let block: Vec<u8> = b"what one of three disks forgets; ".iter().copied().cycle().take(BLOCK_SIZE).collect();
    let mut nbd = cluster.nbd();
    nbd.write_at(&block, 0).expect("write");
    nbd.flush().expect("flush");
    drop(nbd);
    let place = |label: &'static str| Some((label, place_of(&cluster, label, &block)?));
    let holders: Vec<(&str, u64)> = ["cs1", "cs2", "cs3", "cs4"].into_iter().filter_map(place).collect();
    assert_eq!(holders.len(), 3, "three of four servers have a copy: {holders:?}");

    // While nothing may be deleted, the damaged copy stays and is counted. Nobody reads the volume meanwhile: a client
    // would mend the block by itself.
    cluster.cairn(&["set-config", "mds.recovery.hold=1", "mds.wd.verify_chunks=10000"]).must_succeed("set-config");
    let (rotten, offset) = holders[0];
    let file = File::options().write(true).open(store(&cluster, rotten)).expect("open the store");
    file.write_all_at(&[block[9] ^ 1], offset + 9).and_then(|()| file.sync_all()).expect("turn a bit");

    // A chunk server begins to scrub a minute after its start.
    let said = format!("{}: block 0 of ", hard_error_on(&cluster, rotten));
    let event = poll("the scrub finds the block", HANGS, || {
        cluster.cairn(&["get-event"]).stdout.lines().find(|line| line.contains(&said)).map(str::to_owned)
    });
    assert!(event.contains(" MDS-5001 ") && event.ends_with("the replica will be rebuilt"), "{event}");
    poll("the damaged copy is counted", HANGS, || (damaged(&cluster)? == 1).then_some(()));
    cluster.cairn(&["set-config", "mds.recovery.hold=0"]).must_succeed("set-config");
    cluster.wait_until_healthy(HANGS);
    assert_eq!(damaged(&cluster), Some(0));

    // Without the two that were good all along, only the new copy is left.
    let mut nbd = cluster.nbd();
    holders[1..].iter().for_each(|(label, _)| cluster.kill(label));
    let mut read = vec![0; BLOCK_SIZE];
    nbd.read_at(&mut read, 0).expect("read from the new copy");
    assert!(read == block, "the new copy holds something else");
    cluster.kill_everything();
}
