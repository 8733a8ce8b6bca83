//! `cairn sim` on the regression seeds and on ranges of seeds, which are fixed in the gate and fresh in the soak.

use cairn_sim::planted::{PLANTED, Planted, Search, prove_each};
use cairn_sim::{damage, overload, sites};
use cairn_testkit::size;
use cairn_tests::process::{self, HANGS};
use std::path::Path;
use std::process::Command;

/// Runs the simulator, which must find nothing. Returns the number of seeds it ran and the hash of their traces.
fn simulate(arguments: &[&str]) -> (u64, String) {
    let outcome = process::run(Command::new(process::binary()).arg("sim").args(arguments), 3 * HANGS);
    let summary = outcome.must_succeed(&format!("cairn sim {}", arguments.join(" ")));
    let words: Vec<&str> = summary.split_whitespace().collect();
    (words[0].parse().expect("the summary starts with the number of seeds"), words[words.len() - 1].to_owned())
}

/// The first seed of the gate's range.
const GATE_FIRST: u64 = 1000;

/// Runs `count` seeds, starting `offset` seeds into the range of this run. Returns the hash of their traces.
fn simulate_range(offset: u64, count: u64, options: &[&str]) -> String {
    let first = size(GATE_FIRST, cairn_sim::first_fresh_seed(cairn_testkit::seed(0))) + offset;
    let (ran, traces) = simulate(&[&["--first", &first.to_string(), "--seeds", &count.to_string()], options].concat());
    assert_eq!(ran, count);
    traces
}

/// A module of tests that call `$run(index, count)`, so that none comes near its time limit.
macro_rules! in_shares {
    ($module:ident, $run:ident) => {
        in_shares!($module, $run, share_1, share_2, share_3, share_4, share_5, share_6, share_7, share_8);
    };
    ($module:ident, $run:ident, $($share:ident),+) => {
        mod $module {
            const SHARES: &[&str] = &[$(stringify!($share)),+];
            $(
                #[test]
                fn $share() {
                    let index = SHARES.iter().position(|name| *name == stringify!($share));
                    super::$run(index.expect("it is one of them"), SHARES.len());
                }
            )+
        }
    };
}

in_shares!(regression_seeds_hold, run_regression_seeds);
in_shares!(planted_bugs_are_found, find_planted_bugs);

fn run_regression_seeds(index: usize, count: usize) {
    let seeds = cairn_sim::regressions(false);
    assert!(seeds.len() >= count, "{seeds:?}");
    for seed in seeds.iter().skip(index).step_by(count) {
        let outcome = process::run(Command::new(process::binary()).args(["sim", "--seed", &seed.to_string()]), HANGS);
        outcome.must_succeed(&format!("cairn sim --seed {seed}"));
    }
}

/// The seeds of its scene within which the gate must find a bug. At least half expose each of the gate's bugs. If a
/// change left one in four, all of these would miss once in 100,000 times.
const GATE_SEEDS_MAX: u64 = 40;

/// The gate finds the frequent bugs without a remembered seed, and the soak finds all.
fn find_planted_bugs(index: usize, count: usize) {
    let share = |bugs: Vec<&'static Planted>| bugs.into_iter().skip(index).step_by(count).collect::<Vec<_>>();
    let proven = if cairn_testkit::is_soak() {
        let remembered = read_list("planted-seeds.txt");
        prove_each(&share(PLANTED.iter().collect()), |bug| Search::from_remembered(bug, &remembered))
    } else {
        let bugs = share(planted_bugs_of_the_gate());
        assert!(!bugs.is_empty(), "sim/planted-gate.txt has fewer bugs than there are shares");
        prove_each(&bugs, |bug| Search { likely: bug.first_seeds(GATE_SEEDS_MAX).collect(), seeds_max: 0 })
    };
    let missed = proven.expect("tests are built with planted bugs").missed;
    assert_eq!(missed, 0, "see above, and \"Planted bugs\" in docs/design/simulator.md");
}

fn planted_bugs_of_the_gate() -> Vec<&'static Planted> {
    let mut bugs = Vec::new();
    for line in read_list("planted-gate.txt").lines().filter(|line| !line.starts_with('#')) {
        let key = line.split_whitespace().take(2).collect::<Vec<_>>().join(" ");
        let bug = PLANTED.iter().find(|bug| bug.key() == key);
        bugs.push(bug.unwrap_or_else(|| panic!("sim/planted-gate.txt: {line:?} names no planted bug")));
    }
    bugs
}

/// Read at run time, so that a change of a list compiles nothing.
fn read_list(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sim").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()))
}

#[test]
fn regression_seeds_on_files_hold() {
    assert_eq!(simulate(&["--regressions", "--fsx"]).0, cairn_sim::regressions(true).len() as u64);
}

#[test]
fn seeds_with_faults_hold() {
    simulate_range(100, size(20, 200), &[]);
    // Limited hosts, beside one that sends anything.
    let first = (cairn_sim::projects::SEEDS_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(2, 40);
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
    let first = (sites::SEEDS_PROJECT_FILES_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(1, 40);
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

/// Consecutive seeds of the scene go through all stored levels.
#[test]
fn old_clusters_are_raised_amid_crashes_before_they_serve() {
    let first = size(0, cairn_sim::first_fresh_seed(cairn_testkit::seed(0))) / cairn_sim::SEEDS_STORED_OF;
    let mut has_crashed = false;
    for nth in first..first + size(5, 200) {
        let seed = (nth * cairn_sim::SEEDS_STORED_OF + cairn_sim::SEEDS_STORED).to_string();
        let outcome = process::run(Command::new(process::binary()).args(["sim", "--seed", &seed]), HANGS);
        let report = outcome.must_succeed(&format!("cairn sim --seed {seed}"));
        assert!(report.contains("stored at level"), "{report}");
        has_crashed |= report.contains("crashes during a raise");
    }
    assert!(has_crashed, "no seed has crashed a server during its raise");
}

/// Each seed must still draw what it stands for.
#[test]
fn seeds_with_journals_encryption_and_snapshots_on_bad_disks_hold() {
    for (seed, drawn) in [
        (332, ["times out of space", "journals", "encrypted"].as_slice()),
        (1179, &["DiskFails", " as 3+1", "encrypted"]),
        (46, &["Rot", "snapshots", "encrypted"]),
        (145, &["LyingFlushes", "(the faulty disk)", "snapshots"]),
    ] {
        let seed = seed.to_string();
        let outcome = process::run(Command::new(process::binary()).args(["sim", "--seed", &seed]), HANGS);
        let report = outcome.must_succeed(&format!("cairn sim --seed {seed}"));
        assert!(drawn.iter().all(|word| report.contains(word)), "{report}");
    }
}

#[test]
fn seeds_with_compaction_and_discards_hold() {
    for seed in [2, 4] {
        let seed = seed.to_string();
        let outcome = process::run(Command::new(process::binary()).args(["sim", "--seed", &seed]), HANGS);
        let report = outcome.must_succeed(&format!("cairn sim --seed {seed}"));
        assert!(report.contains("compaction"), "{report}");
    }
}

/// Consecutive seeds go through all kinds. Two runs leave the same traces (I20).
#[test]
fn seeds_of_whole_processes_hold() {
    let first = sites::first_fresh_seed(cairn_testkit::seed(0)).to_string();
    let run = |rounds: usize| simulate(&["--first", &first, "--seeds", &(rounds * sites::KINDS.len()).to_string()]);
    if cairn_testkit::is_soak() {
        run(50);
    }
    assert_eq!(run(size(1, 10)), run(size(1, 10)));
}

/// Two runs leave the same traces (I20).
#[test]
fn seeds_of_small_files_hold() {
    let first = sites::first_fresh_small_files_seed(cairn_testkit::seed(0)).to_string();
    let run = |count: usize| simulate(&["--first", &first, "--seeds", &count.to_string()]);
    run(size(8, 300));
    assert_eq!(run(size(2, 20)), run(size(2, 20)));
}

/// Consecutive seeds go through all scenes.
#[test]
fn seeds_with_busy_links_and_slow_servers_hold() {
    let first = overload::first_fresh_seed(cairn_testkit::seed(0)).to_string();
    let count = size(1, 20) * overload::SCENES.len() as u64;
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

/// Consecutive seeds go through all scenes.
#[test]
fn dead_holders_are_taken_over_in_time_and_living_ones_safely() {
    let first = (overload::take_over::SEEDS_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(1, 50) * overload::take_over::SCENES.len() as u64;
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

/// Consecutive seeds go through all scenes.
#[test]
fn guests_go_on_beside_a_bad_network_or_a_wrong_clock() {
    let first = (overload::bad_networks::SEEDS_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(1, 25) * overload::bad_networks::SCENES.len() as u64;
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

/// Consecutive seeds go through all five kinds of lock.
#[test]
fn counters_under_each_kind_of_lock_lose_no_update() {
    let first = (sites::SEEDS_COUNTERS_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(10, 500);
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

#[test]
fn a_default_mount_keeps_what_was_closed_or_appended_and_stops_after_a_lost_lock() {
    let first = (sites::SEEDS_PROMISES_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(1, 100) * sites::PROMISES.len() as u64;
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

#[test]
fn recoveries_falsify_no_file_and_mirrors_stay_equal_in_size() {
    for (from, count) in [(sites::SEEDS_RECOVERY_FROM, size(6, 400)), (sites::SEEDS_MIRROR_SIZES_FROM, size(2, 40))] {
        let first = (from + cairn_testkit::seed(0) % (1 << 48)).to_string();
        assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
    }
}

/// Four consecutive seeds include a change of the password and a full disk.
#[test]
fn the_log_archive_gives_the_metadata_back_at_any_moment() {
    let first = (sites::SEEDS_LOG_ARCHIVE_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(4, 100);
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

#[test]
fn a_guest_that_migrates_or_reconnects_never_gets_old_data_or_another_disk() {
    for scene in [sites::SEEDS_MIGRATION_FROM, sites::SEEDS_STALE_GUESTS_FROM, sites::SEEDS_CLAIMS_FROM] {
        let first = (scene + cairn_testkit::seed(0) % (1 << 46)).to_string();
        let count = size(8, 400);
        assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
    }
}

#[test]
fn a_machine_that_changes_its_disks_during_outages_fails_over_to_its_newest_common_point() {
    let first = (sites::SEEDS_DISKS_FROM + cairn_testkit::seed(0) % (1 << 44)).to_string();
    let count = size(4, 300);
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

#[test]
fn a_volume_that_arrives_reads_as_its_source_through_faults_and_recoveries() {
    let first = (sites::SEEDS_ARRIVALS_FROM + cairn_testkit::seed(0) % (1 << 42)).to_string();
    let count = size(8, 400);
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

#[test]
fn limited_hosts_forward_only_within_their_rights() {
    let first = (sites::SEEDS_LIMITED_FROM + cairn_testkit::seed(0) % (1 << 39)).to_string();
    let count = size(4, 400);
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

#[test]
fn clusters_that_are_full_to_the_brim_are_emptied() {
    let first = (sites::SEEDS_BRIM_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(6, 400);
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

/// Two runs leave the same traces (I20).
#[test]
fn snapshots_of_directories_are_one_instant() {
    let first = (sites::SEEDS_SNAPSHOTS_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let run = |count: usize| simulate(&["--first", &first, "--seeds", &count.to_string()]);
    run(size(4, 200));
    assert_eq!(run(size(1, 10)), run(size(1, 10)));
}

/// Two runs leave the same traces (I20).
#[test]
fn locks_of_nfs_clients_exclude_mounts_and_survive_failovers() {
    let first = (sites::SEEDS_NFS_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let run = |count: usize| simulate(&["--first", &first, "--seeds", &count.to_string()]);
    if cairn_testkit::is_soak() {
        run(100);
    }
    assert_eq!(run(size(2, 8)), run(size(2, 8)));
}

#[test]
fn seeds_with_damage_on_several_replicas_or_a_bad_network_hold() {
    let first = damage::first_fresh_seed(cairn_testkit::seed(0)).to_string();
    let count = size(2, 100) * damage::SCENES.len() as u64;
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
    let first = (damage::NETWORK_SEEDS_FROM + cairn_testkit::seed(0) % (1 << 48)).to_string();
    let count = size(3, 100) * damage::NETWORK_SCENES.len() as u64;
    assert_eq!(simulate(&["--first", &first, "--seeds", &count.to_string()]).0, count);
}

#[test]
fn a_whole_secondary_site_serves_within_15_seconds_with_a_round_trip_of_a_second_to_the_witness() {
    for seed in 0..size(4, 30) {
        let (outcome, took_ms) = sites::failover_time_ms(seed);
        assert!(took_ms.is_some_and(|it| it < 15_000), "{took_ms:?} ms: {outcome}");
    }
}

#[test]
fn seeds_without_faults_hold() {
    simulate_range(0, size(5, 100), &["--faultless"]);
}

/// Each seed is five virtual minutes. Even seeds have faults.
#[test]
fn seeds_on_files_hold() {
    simulate_range(0, size(1, 12), &["--fsx"]);
}

/// I20: anything that depends on addresses, on a hasher's key or on thread order shows as a different hash.
#[test]
fn two_processes_leave_the_same_traces() {
    let count = size(4, 100);
    assert_eq!(simulate_range(0, count, &[]), simulate_range(0, count, &[]));
}
