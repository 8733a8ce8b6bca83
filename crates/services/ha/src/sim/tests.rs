use super::world::{World, resource};
use super::{PLANTED, faults};
use crate::cores::change::{ABANDONED, FENCED};
use crate::model::Stage;
use crate::operations::{Move, add_to, enable_in, move_in};
use cairn_testkit::{seed, size};

/// A test for each planted bug, with a seed that exposes it. If the seed misses, the test searches on and prints one.
macro_rules! the_checker_finds {
    ($($bug:ident: $seed:literal,)*) => {
        mod the_checker_finds {
            $(#[test]
            fn $bug() {
                super::find(stringify!($bug), $seed);
            })*
        }
    };
}

the_checker_finds! {
    successor_waits_half_the_term: 0,
    no_self_fencing: 0,
    watchdog_never_acts: 73,
    journal_is_ignored: 38,
    lease_counts_from_the_reply: 37,
    lease_is_released_before_the_stop: 51,
    clone_shares_the_lease: 10,
    handover_before_the_stop: 2,
    failed_stop_counts_as_stopped: 1,
    kill_overtakes_the_start: 118,
}

const SEARCH_SEEDS_MAX: u64 = 2000;

fn settled(seed: u64) -> World {
    let mut world = World::new(seed);
    world.run(20_000).unwrap();
    world.placement().unwrap();
    world
}

#[test]
fn no_resource_ever_runs_on_two_hosts_and_all_run_in_the_end() {
    let first = seed(0);
    let mut fences = 0;
    let mut trips = 0;
    let mut resumes = 0;
    for seed in (0..size(25, 3000)).map(|offset| first.wrapping_add(offset)) {
        let world = faults::run(seed).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        fences += world.events.iter().filter(|(code, _)| *code == FENCED).count();
        trips += world.outside.trips;
        resumes += world.outside.resumes;
    }
    assert!(fences > 0 && trips > 0 && resumes > 0, "{fences} fences, {trips} trips, {resumes} migrations");
}

#[test]
fn a_seed_always_gives_the_same_run() {
    assert_eq!(faults::run(7).unwrap().events, faults::run(7).unwrap().events);
}

fn find(bug: &'static str, known: u64) {
    PLANTED.set(bug);
    let is_exposed = |seed: &u64| faults::chaos(*seed).is_err_and(|violation| violation.starts_with("two owners"));
    let found = (known..known + SEARCH_SEEDS_MAX).find(is_exposed).unwrap_or_else(|| panic!("{bug} is not found"));
    PLANTED.set("");
    assert_eq!(faults::chaos(found).err(), None, "seed {found} fails without the bug");
    eprintln!("{bug}: {found},");
}

#[test]
fn the_resources_of_a_dead_or_cut_off_host_start_elsewhere_within_20_seconds() {
    for seed in 0..20u64 {
        let mut world = settled(seed);
        world.run(seed * 100).unwrap();
        let owner = world.hosts_of("vm")[0].to_owned();
        let machine = world.machines.iter_mut().find(|it| it.node == owner).unwrap();
        if seed.is_multiple_of(2) {
            machine.crash(u64::MAX);
        } else {
            machine.cut_until = u64::MAX / 2;
        }
        world.run(20_000).unwrap();
        assert!(matches!(world.hosts_of("vm")[..], [node] if node != owner), "seed {seed}");
        assert_eq!(world.outside.trips, 0);
    }
}

#[test]
fn an_election_after_the_death_of_a_host_does_not_delay_its_fence() {
    for seed in 0..10u64 {
        let mut world = settled(seed);
        world.run(seed * 100).unwrap();
        world.machines[0].crash(u64::MAX);
        world.run(200).unwrap();
        world.outage_until = world.time + 3000;
        world.run(15_800).unwrap();
        assert!(world.events.iter().any(|(code, _)| *code == FENCED), "seed {seed}");
    }
}

/// The metadata servers are gone for a minute, and the hosts return one after another.
fn moves_after_outage(seed: u64) -> bool {
    let mut world = settled(seed);
    let before = world.placement();
    let back_at = world.time + 60_000;
    world.outage_until = back_at;
    for (machine, delay) in world.machines.iter_mut().zip([0, 40_000, 120_000]) {
        if seed.is_multiple_of(2) {
            machine.crash(back_at + delay);
        } else {
            machine.cut_until = back_at + delay;
        }
    }
    world.run(15_000).unwrap();
    assert!(world.machines.iter().all(|machine| machine.running.is_empty()), "resources run without a lease");
    world.run(210_000).unwrap();
    world.placement().unwrap();
    world.placement() != before
}

#[test]
fn an_outage_of_the_whole_cluster_relocates_nothing() {
    assert!(!(0..4).any(moves_after_outage));
    PLANTED.set("outage_counts_as_a_crash");
    assert!((0..4).all(moves_after_outage));
    PLANTED.set("");
}

#[test]
fn a_resource_that_keeps_failing_is_given_up_and_disturbs_no_other() {
    let mut world = settled(1);
    let before = world.outside.starts.clone();
    world.outside.broken.insert("bad".to_owned());
    assert!(world.administer(|store, change| add_to(store, change, &resource("bad", "bad", &[]))));
    world.run(300_000).unwrap();
    let group = &world.store.state.groups["bad"];
    assert!(group.failed && group.owner.is_none() && world.hosts_of("bad").is_empty(), "{group:?}");
    assert_eq!(world.outside.starts.remove("bad"), Some(9), "three attempts on each of three nodes");
    assert_eq!(world.outside.starts, before);
    assert_eq!(world.events.iter().filter(|(code, text)| *code == ABANDONED && text.starts_with("bad")).count(), 1);

    world.outside.broken.clear();
    assert!(world.administer(|store, change| enable_in(store, change, "bad", true)));
    world.run(10_000).unwrap();
    world.placement().unwrap();
}

#[test]
fn resources_start_in_order_and_a_cluster_stop_ends_them_in_reverse() {
    let mut world = World::new(2);
    let watch = |world: &mut World| {
        for _ in 0..300 {
            world.run(100).unwrap();
            let runs = ["db", "ip", "app"].map(|name| !world.hosts_of(name).is_empty());
            assert!(runs[0] >= runs[1] && runs[1] >= runs[2], "{runs:?}");
        }
    };
    watch(&mut world);
    let before = world.placement().unwrap();
    for stage in [Some(Stage::StopResources), None] {
        world.administer(|_, change| Ok(std::mem::replace(&mut change.state.cluster.stage, stage)));
        watch(&mut world);
        assert_eq!(world.machines.iter().all(|machine| machine.running.is_empty()), stage.is_some());
    }
    assert_eq!(world.placement().unwrap(), before);
}

#[test]
fn a_domain_moves_by_migration_unless_a_restart_is_asked_for() {
    let mut world = settled(3);
    for restart in [false, true] {
        let from = world.hosts_of("vm")[0].to_owned();
        assert!(world.administer(|store, change| move_in(store, change, "vm", &Move { node: None, restart })));
        world.run(20_000).unwrap();
        assert!(matches!(world.hosts_of("vm")[..], [node] if node != from));
        assert_eq!(world.outside.resumes, 1);
    }
}
