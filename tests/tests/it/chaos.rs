//! Chaos over six hosts in network namespaces. Both tests are soak-only.
//!
//! `CAIRN_CHAOS_SECONDS` and `CAIRN_CHAOS_SEED` set the length and the seed of a run. `CAIRN_STRICT=1` holds the
//! latencies after single faults to their limits without slack.

use crate::needs_fuse;
use cairn_testkit::setting;
use cairn_tests::cluster::scratch;
use cairn_tests::hosts::{self, Fabric};
use cairn_tests::{chaos, fault_disk};
use std::time::Duration;

/// Rounds are begun for this time by default; the last one ends up to 40 seconds later.
const SECONDS: u64 = 90;

#[test]
#[ignore = "soak"]
fn whatever_happens_to_six_hosts_nothing_is_lost_and_nothing_stays_stuck() {
    needs_fuse!();
    if !fault_disk::available() || !hosts::available(Fabric::Switch) {
        return;
    }
    let seed = setting("CAIRN_CHAOS_SEED").unwrap_or_else(|| cairn_testkit::seed(1));
    let seconds = setting("CAIRN_CHAOS_SECONDS").unwrap_or(SECONDS);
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
#[ignore = "soak"]
fn single_faults_make_clients_wait_no_longer_than_promised() {
    needs_fuse!();
    if !fault_disk::available() || !hosts::available(Fabric::Router) {
        return;
    }
    let scratch = scratch();
    let root = std::fs::canonicalize(scratch.path()).expect("the directory exists");
    if let Err((why, diary)) = chaos::timeline::run(&root, setting("CAIRN_STRICT") == Some(1)) {
        let kept = scratch.keep();
        panic!("{why}; what happened:\n{}\nlogs and stores: {}", diary.join("\n"), kept.display());
    }
}
