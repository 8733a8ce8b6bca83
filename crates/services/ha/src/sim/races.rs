//! Races that random runs reach too rarely. Each is played with many timings, with and without a planted bug.

use super::PLANTED;
use super::machine::Guard;
use super::world::{STEP_MS, World};
use crate::operations::{Move, enable_in, move_in};

const TIMINGS: u64 = 24;
const FOREVER: u64 = u64::MAX / 2;

/// `race` gets the machine that owns the group `work`, and the number of the timing.
fn sweep(bug: &'static str, race: impl Fn(&mut World, usize, u64) -> Result<(), String>) {
    let play = |timing: u64| {
        let mut world = World::new(timing);
        world.run(12_000)?;
        let owner = world.machines.iter().position(|it| it.running.contains("work")).expect("it runs");
        race(&mut world, owner, timing)?;
        world.run(22_000)
    };
    assert_eq!((0..TIMINGS).try_for_each(play), Ok(()));
    PLANTED.set(bug);
    let violation = (0..TIMINGS).try_for_each(play).expect_err(bug);
    PLANTED.set("");
    assert!(violation.starts_with("two owners"), "{violation}");
}

#[test]
fn a_node_is_cut_off_while_the_timeout_is_shortened() {
    sweep("shorter_timeout_applies_at_once", |world, owner, timing| {
        let set_timeout = |world: &mut World, seconds: u64| {
            world.administer(|_, change| Ok(std::mem::replace(&mut change.state.cluster.config.lock_timeout, seconds)));
        };
        set_timeout(world, 60);
        world.run(3000)?;
        // Only a cut between the first short renewal and its read is dangerous, and that is one step. Each seed has its
        // rounds at other times, so the timings count from a renewal: then one of them is that step.
        let node = world.machines[owner].node.clone();
        let revision = world.store.revision(&node);
        while world.store.revision(&node) == revision {
            world.run(STEP_MS)?;
        }
        set_timeout(world, 15);
        world.run(timing * STEP_MS)?;
        world.machines[owner].cut_until = FOREVER;
        Ok(())
    });
}

#[test]
fn a_node_returns_briefly_while_it_is_being_fenced() {
    sweep("fence_is_unconditional", |world, owner, timing| {
        let millis = 14_000 + timing * 200;
        world.commit_delay_ms = 1800;
        world.machines[owner].cut_until = world.time + millis;
        world.run(millis + 1000)?;
        world.machines[owner].cut_until = FOREVER;
        Ok(())
    });
}

#[test]
fn an_agent_restarts_briefly_while_its_groups_are_being_taken() {
    sweep("takeover_ignores_a_returning_owner", |world, owner, timing| {
        world.machines[owner].agent.as_mut().expect("it runs").core.stop();
        while world.machines[owner].agent.is_some() {
            world.run(100)?;
        }
        world.commit_delay_ms = 1800;
        world.machines[owner].no_agent_until = world.time + timing % 8 * 100;
        world.run(1600 + timing / 8 * 400)?;
        world.machines[owner].cut_until = FOREVER;
        Ok(())
    });
}

#[test]
fn a_group_is_started_and_moved_while_reports_are_late() {
    sweep("stale_report_is_trusted", |world, owner, _| {
        world.administer(|store, change| enable_in(store, change, "work", false));
        world.run(5000)?;
        let machine = &mut world.machines[owner];
        machine.guard = Guard::Software;
        machine.lag_until = FOREVER;
        machine.stuck_until = FOREVER;
        world.administer(|store, change| enable_in(store, change, "work", true));
        world.run(7000)?;
        world.administer(|store, change| move_in(store, change, "work", &Move::default()));
        Ok(())
    });
}
