//! The allocations of a small request, in the NBD server and in the chunk servers of its three replicas.

use cairn_tests::cluster::{quickstart, scratch};
use cairn_tests::process::{self, HANGS};
use std::process::Command;

const REQUESTS: u32 = 40_000;

/// The first run fills the volume and the pools.
const SCRIPT: &str = r#"for pattern in randwrite randread randwrite; do
    before=$(od -An -td8 "$COUNTER")
    fio --name=small --ioengine=nbd --uri="$CAIRN_NBD" --rw=$pattern --bs=4k --iodepth=32 --size=32M --norandommap \
        --io_size=$((REQUESTS * 4096)) >&2
    echo allocations $(($(od -An -td8 "$COUNTER") - before))
done"#;

#[test]
fn a_read_of_4_kib_allocates_at_most_6_times_and_a_write_12() {
    crate::needs!("fio");
    let dir = scratch();
    let [source, library, counter] = ["count.c", "count.so", "counter"].map(|name| dir.path().join(name));
    std::fs::write(&source, include_str!("allocations.c")).unwrap();
    std::fs::write(&counter, [0; 8]).unwrap();
    process::run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]), HANGS)
        .must_succeed("cc");

    let mut command = quickstart(&dir.path().join("cluster"), "512M");
    command.env("LD_PRELOAD", &library).env("COUNTER", &counter).env("REQUESTS", REQUESTS.to_string());
    let text =
        process::run(command.args(["--no-mount", "--", "sh", "-ec", SCRIPT]), 4 * HANGS).must_succeed("the loads");
    let counts = text.lines().filter_map(|line| line.strip_prefix("allocations ")?.parse::<f64>().ok());
    let [_, read, write] = Vec::from_iter(counts.map(|count| count / f64::from(REQUESTS)))[..] else {
        panic!("{text}")
    };
    eprintln!("a read makes {read:.1} allocations, and a write {write:.1}");
    assert!((1.0..=6.0).contains(&read) && (1.0..=12.0).contains(&write));
}
