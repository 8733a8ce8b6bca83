//! Chaos over six hosts in network namespaces.
//!
//! A longer run, with another seed:
//! `CAIRN_CHAOS_SECONDS=3600 CAIRN_CHAOS_SEED=7 cargo test --release -p cairn-tests chaos:: -- --nocapture`. Figures of
//! single faults, and their limits without slack:
//! `CAIRN_STRICT=1 cargo test --release -p cairn-tests single_faults -- --nocapture`.

use crate::needs_fuse;
use cairn_tests::cluster::scratch;
use cairn_tests::hosts::{self, Fabric};
use cairn_tests::{chaos, fault_disk};
use std::time::Duration;

/// Rounds are begun for this time in CI; the last one ends up to 40 seconds later.
const SECONDS: u64 = 90;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

#[test]
fn whatever_happens_to_six_hosts_nothing_is_lost_and_nothing_stays_stuck() {
    needs_fuse!();
    if !fault_disk::available() || !hosts::available(Fabric::Switch) {
        return;
    }
    let seed = number("CAIRN_CHAOS_SEED").unwrap_or_else(|| {
        let now = std::fs::metadata("/proc/self").and_then(|metadata| metadata.modified()).expect("the process began");
        now.duration_since(std::time::UNIX_EPOCH).expect("after 1970").subsec_nanos().into()
    });
    let seconds = number("CAIRN_CHAOS_SECONDS").unwrap_or(SECONDS);
    eprintln!("CAIRN_CHAOS_SEED={seed} CAIRN_CHAOS_SECONDS={seconds}");
    let scratch = scratch();
    let root = std::fs::canonicalize(scratch.path()).expect("the directory exists");
    match chaos::run(&root, seed, Duration::from_secs(seconds)) {
        Ok(report) => eprintln!("{} rounds with {} faults held", report.rounds, report.faults),
        Err((why, diary)) => {
            let kept = scratch.keep();
            panic!(
                "{why}\nCAIRN_CHAOS_SEED={seed}; what happened:\n{}\nlogs and stores: {}",
                diary.join("\n"),
                kept.display()
            );
        }
    }
}

/// On hosts in different subnets, with a router between them.
#[test]
fn single_faults_make_clients_wait_no_longer_than_promised() {
    needs_fuse!();
    if !fault_disk::available() || !hosts::available(Fabric::Router) {
        return;
    }
    let scratch = scratch();
    let root = std::fs::canonicalize(scratch.path()).expect("the directory exists");
    if let Err((why, diary)) = chaos::timeline::run(&root, number("CAIRN_STRICT") == Some(1)) {
        let kept = scratch.keep();
        panic!("{why}; what happened:\n{}\nlogs and stores: {}", diary.join("\n"), kept.display());
    }
}
