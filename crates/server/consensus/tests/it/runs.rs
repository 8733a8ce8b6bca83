//! Many seeds of the small world, and the planted bugs it must see.

use crate::world::World;
use cairn_stdx::planted;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn seeds() -> u64 {
    std::env::var("CAIRN_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(300)
}

#[test]
fn seeds_of_the_small_world_hold_every_invariant() {
    let only: Option<u64> = std::env::var("CAIRN_SEED").ok().and_then(|text| text.parse().ok());
    let mut acks = 0;
    let mut reads = 0;
    let mut images = 0;
    let mut restarts = 0;
    let mut changes = 0;
    let mut refused = 0;
    for seed in only.map_or(0..seeds(), |seed| seed..seed + 1) {
        let mut world = World::new(seed);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| world.run())) {
            eprintln!("seed {seed} fails; replay with CAIRN_SEED={seed} CAIRN_TRACE=1");
            std::panic::resume_unwind(panic);
        }
        acks += world.acks;
        reads += world.reads_answered;
        images += world.images;
        restarts += world.restarts;
        changes += world.changes;
        refused += world.refused_instances;
    }
    println!("{acks} acks, {reads} reads, {images} images, {restarts} restarts, {changes} changes, {refused} refused");
    if only.is_none() {
        assert!(acks > 0 && reads > 0 && images > 0 && restarts > 0 && changes > 0 && refused > 0);
    }
}

#[test]
fn one_disk_that_does_wrong_costs_nothing() {
    let only: Option<u64> = std::env::var("CAIRN_SEED").ok().and_then(|text| text.parse().ok());
    let mut acks = 0;
    let mut restarts = 0;
    let mut went_back = 0;
    let mut refused = 0;
    for seed in only.map_or(0..seeds(), |seed| seed..seed + 1) {
        let mut world = World::with_wrong_disk(seed);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| world.run())) {
            eprintln!("seed {seed} with a wrong disk fails; replay with CAIRN_SEED={seed} CAIRN_TRACE=1");
            std::panic::resume_unwind(panic);
        }
        acks += world.acks;
        restarts += world.restarts;
        went_back += world.went_back;
        refused += world.refused_logs;
    }
    println!("{acks} acks, {restarts} restarts, {went_back} logs went back, {refused} refused");
    if only.is_none() {
        assert!(acks > 0 && restarts > 0 && went_back > 0 && refused > 0);
    }
}

#[test]
fn three_go_on_without_one_and_five_without_two_and_no_fewer() {
    let outcomes = [(3, 1), (3, 2), (5, 2), (5, 3)].map(|(count, stopped)| World::goes_on(count, stopped));
    assert_eq!(outcomes, [true, false, true, false]);
}

#[test]
fn a_follower_that_answers_never_counts_as_silent_and_one_that_stopped_always() {
    assert_eq!(World::ever_active_and_silent(), [(true, false), (false, true)]);
}

#[test]
fn half_of_an_even_number_is_no_majority() {
    assert_eq!([(4, 1), (4, 2)].map(|(count, stopped)| World::goes_on(count, stopped)), [true, false]);
}

#[test]
fn a_start_beside_good_disks_waits_for_a_round_trip_or_a_bounded_time() {
    // Servers, how many are away, how many start anew, and how long that may take: an election takes up to 1.5 seconds.
    let cases = [(3, 0, 1, 100), (3, 0, 3, 2000), (3, 1, 1, 5000), (3, 1, 2, 5000), (5, 0, 5, 2000), (5, 2, 3, 5000)];
    let longest = |count, away, restarted| (0..6).map(|seed| World::restart_ms(seed, count, away, restarted)).max();
    let took = cases.map(|(count, away, restarted, _)| longest(count, away, restarted).expect("some seeds"));
    println!("{cases:?} took {took:?} ms");
    assert!(cases.iter().zip(took).all(|((.., most), took)| took <= *most), "{cases:?} took {took:?} ms");
}

/// The longest wait over a few seeds, and the most leaders that followed.
fn hang_of_a_leader() -> (u64, usize) {
    let runs = [3, 5].into_iter().flat_map(|count| (0..6).map(move |seed| World::hang_ms(seed, count)));
    runs.fold((0, 0), |most, run| (most.0.max(run.0), most.1.max(run.1)))
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_once_and_within_three_seconds() {
    let (took, leaders) = hang_of_a_leader();
    println!("{took} ms, {leaders} new leaders");
    assert!(took <= 3000 && leaders == 1, "{took} ms, {leaders} new leaders");
}

#[test]
fn one_seed_gives_one_trace() {
    for seed in 0..6 {
        let trace = || {
            let mut world = World::new(seed);
            world.run();
            (world.trace, world.acks, world.restarts)
        };
        assert_eq!(trace(), trace());
    }
}

/// The first seed in which a checker sees the planted bug, and what it says.
fn seeds_to_find(bug: &'static str, world: fn(u64) -> World, max: u64) -> Option<(u64, String)> {
    planted::activate(Some(bug));
    let found = (0..max).find_map(|seed| {
        let panic = catch_unwind(AssertUnwindSafe(|| world(seed).run())).err()?;
        let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
        Some((seed, text.chars().take(110).collect()))
    });
    planted::activate(None);
    println!("{bug}: {found:?}");
    found
}

#[test]
fn planted_bugs_are_seen() {
    if !planted::available() {
        return;
    }
    let quiet = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| ()));
    let bugs = [
        "raft_ack_before_sync",
        "raft_apply_before_commit",
        "raft_read_without_round",
        "raft_snapshot_without_config",
        "raft_vote_after_amnesia",
        "raft_forget_vote",
    ];
    planted::activate(Some("raft_leads_on_hung_disk"));
    let (hung_ms, _) = hang_of_a_leader();
    planted::activate(None);
    assert!(hung_ms > 3000, "a leader that stays was not seen: {hung_ms} ms");
    let bug = "raft_start_without_testimony";
    let mut found = vec![(bug, seeds_to_find(bug, World::with_wrong_disk, 2000))];
    found.extend(bugs.iter().map(|bug| (*bug, seeds_to_find(bug, World::new, 2000))));
    planted::activate(Some("raft_truncate_bad_middle"));
    let middle = crate::crash::rot_in_the_middle(&crate::solo::config(1));
    planted::activate(Some("raft_campaign_without_state"));
    let stateless = catch_unwind(crate::crash::a_node_without_its_state_waits_for_an_image_and_goes_on_with_its_log);
    planted::activate(None);
    std::panic::set_hook(quiet);
    assert!(stateless.is_err(), "the node that leads without a state was not seen");
    println!("{found:#?}, bad middle: {middle:?}");
    assert!(found.iter().all(|(_, seed)| seed.is_some()), "{found:?}");
    assert!(middle.is_err(), "the cut in the middle was not seen");
}
