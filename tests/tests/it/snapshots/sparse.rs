//! Volumes of the largest sizes with a few blocks each. Work that followed their size would outlast every time limit.

use super::{Disk, done, json};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::HANGS;

const PIB: u64 = 1 << 50;
const BLOCK: usize = 4096;
const OFFSETS: [u64; 4] = [0, (6 << 30) - BLOCK as u64, PIB / 2, PIB - BLOCK as u64];

fn first_bytes(disk: &mut Disk) -> [u8; 4] {
    OFFSETS.map(|offset| {
        let mut block = [0; BLOCK];
        disk.nbd.read_at(&mut block, offset).expect("read");
        block[0]
    })
}

#[test]
fn jobs_and_counts_find_the_few_blocks_of_a_huge_volume() {
    let mut cluster = Cluster::start(HANGS);
    done(&cluster, "volume create typo 1000P");
    assert_eq!(json(&cluster, "volume show typo")["space"]["exclusive"], 0);
    for (name, option) in [("plain", "--replicas 3"), ("coded", "--encoding 2+1")] {
        done(&cluster, &format!("volume create {name} 1P {option}"));
        let mut disk = Disk::open(&mut cluster, name, &[]);
        for (byte, offset) in (1..).zip(OFFSETS) {
            disk.nbd.write_at(&[byte; BLOCK], offset).expect("write");
            disk.snapshot(&cluster, &format!("s{byte}"));
        }
        // Only the first of these windows has something to hide.
        disk.nbd.discard(5 << 30, 3 << 30).expect("discard");
        disk.snapshot(&cluster, "last");
        for byte in 1..=4 {
            done(&cluster, &format!("snapshot delete {name}@s{byte} -y"));
        }
        let clone = format!("{name}-clone");
        done(&cluster, &format!("volume clone {name}@last {clone}"));
        done(&cluster, "job wait");
        assert_eq!(json(&cluster, &format!("volume show {clone}"))["space"]["shared"], 3 * BLOCK);
        done(&cluster, &format!("volume flatten {clone}"));
        assert_eq!(first_bytes(&mut disk), [1, 0, 3, 4]);
        assert_eq!(first_bytes(&mut Disk::open(&mut cluster, &clone, &[])), [1, 0, 3, 4]);

        let shrunk = format!("{name}-shrunk");
        done(&cluster, &format!("volume clone {name}@last {shrunk}"));
        done(&cluster, &format!("volume resize {shrunk} 1G --shrink -y"));
        done(&cluster, &format!("volume resize {shrunk} 1P"));
        assert_eq!(first_bytes(&mut Disk::open(&mut cluster, &shrunk, &[])), [1, 0, 0, 0]);
    }
}

#[test]
#[ignore = "soak"]
fn the_fleet_benchmark_runs_at_a_small_scale() {
    let scratch = cairn_tests::cluster::scratch();
    let mut command = std::process::Command::new(cairn_tests::process::binary());
    command.args(["bench", "--suite", "fleet", "--scale", "4", "-o", "json", "--raw-dir"]).arg(scratch.path());
    let printed = cairn_tests::process::run(&mut command, HANGS).must_succeed("bench");
    let lines: Vec<serde_json::Value> = serde_json::from_str(&printed).expect("JSON");
    assert!(lines.len() == 4 && (1.0..5.0).contains(&lines[1]["value"].as_f64().expect("a ratio")), "{lines:?}");
}
