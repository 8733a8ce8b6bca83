//! The pair simulator: mirrors and their witness.

use cairn_sim::pair::{self, GROUP_PLANTED, PLANTED, REWIND_PLANTED, REWIND_SEEDS};
use cairn_stdx::planted;

fn run_seeds(seeds: std::ops::Range<u64>) {
    let mut answered = 0;
    let mut failovers = 0;
    for seed in seeds.clone() {
        let outcome = pair::run(seed);
        assert_eq!(outcome.broken, None, "cairn sim --pair --seed {seed}");
        answered += outcome.answered;
        failovers += outcome.failovers;
    }
    println!("{answered} operations, {failovers} failovers");
    assert!(answered > 100 * (seeds.end - seeds.start) && failovers > (seeds.end - seeds.start) / 4);
}

#[test]
fn a_pair_never_has_two_primaries_and_loses_no_acknowledged_write() {
    run_seeds(0..100);
    assert_eq!(pair::run(7), pair::run(7));
}

#[test]
fn the_seeds_that_broke_a_pair_once_hold() {
    for seed in pair::REGRESSIONS {
        assert_eq!(pair::run(seed).broken, None, "cairn sim --pair --seed {seed}");
    }
}

#[test]
#[ignore = "soak"]
fn many_pairs_hold_the_invariant() {
    run_seeds(100..10_000);
}

#[test]
fn the_secondary_serves_within_15_seconds_with_a_round_trip_of_a_second_to_the_witness() {
    let slowest = (0..30).map(|seed| pair::failover_time_ms(seed).expect("I14")).max();
    println!("{slowest:?} ms");
    assert!(slowest < Some(15_000), "{slowest:?} ms");
}

#[test]
fn every_planted_bug_of_the_mirror_and_the_witness_is_found() {
    for name in PLANTED {
        planted::activate(Some(name));
        let found = (0..2000).find_map(|seed| Some((seed, pair::run(seed).broken?)));
        planted::activate(None);
        println!("{name}: {found:?}");
        assert!(found.is_some(), "{name} is not found");
    }
}

#[test]
fn a_machine_leaves_a_cluster_without_chunk_servers_within_30_seconds() {
    let slowest = (0..10).map(|seed| pair::stall_failover_time_ms(seed).expect("I14")).max();
    println!("{slowest:?} ms");
    assert!(slowest < Some(30_000), "{slowest:?} ms");
}

#[test]
fn every_planted_bug_of_groups_is_found() {
    for (name, remembered, what) in GROUP_PLANTED {
        planted::activate(Some(name));
        // The remembered seed only saves time.
        let mut seeds = [remembered].into_iter().chain((2..6000).step_by(3));
        let found = seeds.find(|seed| pair::run(*seed).broken.is_some_and(|it| it.contains(what)));
        planted::activate(None);
        assert!(found.is_some(), "{name} is not found");
    }
}

fn run_rewinding_seeds(seeds: std::ops::Range<u64>) {
    let mut resumptions = 0;
    for seed in seeds.clone().map(|it| REWIND_SEEDS + it) {
        let outcome = pair::run(seed);
        assert_eq!(outcome.broken, None, "cairn sim --pair --seed {seed}");
        resumptions += outcome.resumptions;
    }
    assert!(resumptions > (seeds.end - seeds.start) / 2, "{resumptions} sites have rejoined");
}

#[test]
fn a_site_that_goes_back_in_time_loses_no_write_and_never_serves_beside_the_other() {
    run_rewinding_seeds(0..50);
}

#[test]
#[ignore = "soak"]
fn many_sites_go_back_in_time() {
    run_rewinding_seeds(50..5_000);
}

#[test]
fn every_planted_bug_of_a_recovered_site_is_found() {
    for name in REWIND_PLANTED {
        planted::activate(Some(name));
        let found = (0..500).find(|seed| pair::run(REWIND_SEEDS + seed).broken.is_some());
        planted::activate(None);
        assert!(found.is_some(), "{name} is not found");
    }
}
