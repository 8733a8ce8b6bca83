//! Resources that run where they should not, and links that die.

use super::world::{NODES, World, resource};
use super::{PLANTED, faults};
use crate::cores::change::LINK_LOST;
use crate::cores::prober::Remedy;
use crate::operations::{Move, NewResource, add_to, enable_in, move_in};
use cairn_testkit::{seed, size};

/// A world in which the four usual groups run.
fn settled(seed: u64) -> World {
    let mut world = World::new(seed);
    world.run(20_000).unwrap();
    world
}

fn add_on(world: &mut World, name: &str, node: &str) {
    let new = NewResource { node: Some(node.to_owned()), ..resource(name, name, &[]) };
    assert!(world.administer(|store, change| add_to(store, change, &new)));
}

fn move_to(world: &mut World, name: &str, node: &str) {
    let to = Move { node: Some(node.to_owned()), restart: false };
    assert!(world.administer(|store, change| move_in(store, change, name, &to)));
}

fn reporters<'a>(world: &'a World, name: &str) -> Vec<&'a str> {
    let leases = world.store.leases.iter();
    leases.filter(|(_, (_, lease))| lease.facts.strays.contains_key(name)).map(|(node, _)| node.as_str()).collect()
}

/// Plays a scene with and without a planted bug, which must cause a violation of this kind.
fn expose(bug: &'static str, kind: &str, play: impl Fn() -> Result<World, String>) {
    assert_eq!(play().err(), None);
    PLANTED.set(bug);
    let violation = play().err();
    PLANTED.set("");
    assert!(violation.as_ref().is_some_and(|it| it.starts_with(kind)), "{bug}: {violation:?}");
}

/// Adds a resource on `a` that runs on `b` already. Probes are slower than a start.
fn add_beside_a_stray(name: &str) -> Result<World, String> {
    let mut world = settled(1);
    world.counts_strays = true;
    world.probe_ms = 7000;
    world.machines[1].strays.insert(name.to_owned());
    add_on(&mut world, name, "a");
    world.run(30_000)?;
    Ok(world)
}

#[test]
fn a_new_domain_or_unit_does_not_start_while_it_runs_on_another_node() {
    for bug in ["start_does_not_wait_for_the_probes", "start_ignores_a_stray"] {
        for name in ["guest", "nginx"] {
            expose(bug, "two owners", || add_beside_a_stray(name));
        }
    }
    assert_eq!(add_beside_a_stray("nginx").unwrap().hosts_of("nginx"), ["a"], "a unit is stopped, and then started");

    let mut world = add_beside_a_stray("guest").unwrap();
    assert_eq!((world.hosts_of("guest"), reporters(&world, "guest")), (vec!["b"], vec!["b"]));
    move_to(&mut world, "guest", "b");
    world.run(10_000).unwrap();
    assert!(world.machines[1].running.contains("guest") && reporters(&world, "guest").is_empty(), "it is adopted");
}

#[test]
fn a_stray_is_found_at_the_start_of_an_agent_and_from_time_to_time() {
    for (restarts, millis) in [(true, 12_000), (false, 45_000)] {
        let mut world = settled(2);
        ["nginx", "guest"].into_iter().for_each(|name| add_on(&mut world, name, "a"));
        world.run(10_000).unwrap();
        if restarts {
            world.machines[1].kill_agent(world.time + 1000);
        }
        world.machines[1].strays.extend(["nginx", "guest"].map(str::to_owned));
        world.run(millis).unwrap();
        assert_eq!(Vec::from_iter(&world.machines[1].strays), ["guest"], "only the unit is stopped");
        assert_eq!((reporters(&world, "guest"), reporters(&world, "nginx")), (vec!["b"], vec![]));
        assert_eq!([world.outside.starts["nginx"], world.outside.starts["guest"]], [1, 1], "the owner is left alone");
    }
}

#[test]
fn a_unit_that_is_enabled_where_it_runs_is_reported_and_left_running() {
    let mut world = settled(5);
    add_on(&mut world, "nginx", "a");
    world.run(10_000).unwrap();
    world.machines[0].enabled.insert("nginx".to_owned());
    world.run(40_000).unwrap();
    assert_eq!((world.hosts_of("nginx"), reporters(&world, "nginx")), (vec!["a"], vec!["a"]));
    world.machines[0].enabled.clear();
    world.run(15_000).unwrap();
    assert_eq!((reporters(&world, "nginx"), world.outside.starts["nginx"]), (vec![], 1));
}

#[test]
fn a_group_is_started_while_its_node_stops_a_stray_of_it() {
    expose("start_overtakes_the_stop_of_a_stray", "lost owner", || {
        let mut world = settled(3);
        add_on(&mut world, "nginx", "a");
        world.administer(|store, change| enable_in(store, change, "nginx", false));
        world.machines[0].strays.insert("nginx".to_owned());
        world.probe_ms = 8000;
        world.run(13_000)?;
        let agent = world.machines[0].agent.as_ref().expect("it runs");
        assert!(agent.probes.iter().any(|(_, probe)| probe.remedy == Remedy::Stop), "the stop is under way");
        world.administer(|store, change| enable_in(store, change, "nginx", true));
        world.run(20_000)?;
        world.placement()?;
        Ok(world)
    });
}

#[test]
fn an_address_leaves_a_dead_link_unless_all_are_dead() {
    let mut world = settled(4);
    add_on(&mut world, "vip", "a");
    world.run(5000).unwrap();
    move_to(&mut world, "vip", "b");
    world.run(10_000).unwrap();
    let mut run_with = |carriers: [bool; 3], millis: u64| {
        world.machines.iter_mut().zip(carriers).for_each(|(machine, it)| machine.has_carrier = it);
        world.run(millis).unwrap();
        world.hosts_of("vip").concat()
    };
    assert_eq!(run_with([true, false, true], 2000), "b");
    assert_eq!(run_with([true, true, true], 10_000), "b", "a short loss moves nothing");
    assert_eq!(run_with([false, true, false], 10_000), "b");
    assert_eq!(run_with([false, false, false], 15_000), "b", "it stays while no node is better");
    assert_eq!(run_with([false, false, true], 25_000), "c", "it moves although an operator has placed it");
    assert_eq!(world.events.iter().filter(|(code, _)| *code == LINK_LOST).count(), 1);
}

#[test]
fn strays_and_dead_links_among_other_faults_cause_no_second_owner_and_are_cleared_up() {
    let disturb = |world: &mut World| {
        let index = world.rng.below(NODES.len() as u64) as usize;
        if world.rng.chance(1, 8) {
            world.machines[index].has_carrier ^= true;
        }
        let is_owner = world.store.state.groups["nginx"].owner.as_deref() == Some(NODES[index]);
        if world.rng.chance(1, 10) && !is_owner && !world.machines[index].running.contains("nginx") {
            world.machines[index].strays.insert("nginx".to_owned());
        }
    };
    let first = seed(0);
    for seed in (0..size(5, 1000)).map(|offset| first.wrapping_add(offset)) {
        let mut world = World::new(seed);
        ["nginx", "vip"].into_iter().for_each(|name| add_on(&mut world, name, "a"));
        let outcome = faults::chaos_in(world, disturb).and_then(|mut world| {
            world.machines.iter_mut().for_each(|machine| machine.has_carrier = true);
            faults::calm(world)
        });
        let world = outcome.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        // Of a host and its clone, only the one with the lease acts.
        let is_cloned = world.machines.len() > NODES.len();
        assert!(is_cloned || world.machines.iter().all(|machine| machine.strays.is_empty()), "seed {seed}");
    }
}
