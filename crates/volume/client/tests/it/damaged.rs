//! Data that are damaged on their way: frames carry no checksum of them, so whoever gets them compares the blocks.

use crate::faults::{check, fill, ready, take_over_from_one_server};
use crate::full::failed_copies;
use crate::world::*;
use cairn_env::Buf;
use cairn_env::block::BlockOp;

#[test]
fn a_take_over_asks_again_for_what_arrives_damaged() {
    for seed in 200..206 {
        let flip = |world: &mut World, server, client| assert_eq!(world.flips.insert((server, client), 1), None);
        let world = take_over_from_one_server(seed, flip);
        assert!(!world.log.iter().any(|line| line.contains("returned damaged data")), "the copy is whole");
    }
}

#[test]
fn a_write_that_arrives_damaged_is_sent_again() {
    let (mut world, client, _, handle) = ready(210, 3);
    world.write(client, handle, 0, &[1; 8192]);
    world.flips.insert((client, 2), 2);
    world.write(client, handle, 0, &[2; 8192]);
    assert_eq!(world.flips[&(client, 2)], 0);
    for _ in 0..6 {
        assert_eq!(world.read(client, handle, 0, 8192).unwrap(), [2; 8192]);
    }
    assert_eq!(failed_copies(&mut world), 0);
}

#[test]
fn a_write_that_arrives_damaged_everywhere_fails_and_costs_no_copy() {
    let (mut world, client, _, handle) = ready(211, 3);
    world.write(client, handle, 0, &[1; 8192]);
    for server in 1..4 {
        world.flips.insert((client, server), u32::MAX);
    }
    let write = BlockOp::Write { offset: 0, data: Buf::copy_from(&[2; 8192]), fua: false };
    let error = world.run(client, handle, write).unwrap_err().to_string();
    assert!(error.contains("arrived damaged"), "{error}");
    world.flips.clear();
    for _ in 0..6 {
        assert_eq!(world.read(client, handle, 0, 8192).unwrap(), [1; 8192]);
    }
    assert_eq!(failed_copies(&mut world), 0);
    world.write(client, handle, 0, &[3; 8192]);
    assert_eq!(world.read(client, handle, 0, 8192).unwrap(), [3; 8192]);
}

#[test]
fn a_server_that_gets_everything_damaged_is_left_out_until_it_gets_a_new_copy() {
    let (mut world, client, _, handle) = ready(212, 3);
    world.write(client, handle, 0, &[1; 8192]);
    world.flips.insert((client, 2), u32::MAX);
    world.write(client, handle, 0, &[2; 8192]);
    assert!(failed_copies(&mut world) > 0);
    world.flips.clear();
    world.run_for(30 * SECOND);
    world.write(client, handle, 8192, &[3; 4096]);
    world.flush(client, handle);
    world.run_for(5 * SECOND);
    world.kill(1);
    world.kill(3);
    assert_eq!(world.read(client, handle, 0, 8192).unwrap(), [2; 8192]);
}

/// The only server lost it with its power, and gets it damaged for a while when it is sent again.
#[test]
fn what_was_acknowledged_is_kept_until_it_arrives_whole() {
    let mut world = World::new(213, 1);
    let client = world.add_client();
    let volume = world.create_volume(client, "single", 16 << 20, "1:1");
    let handle = world.open(client, volume);
    fill(&mut world, client, handle, 1);
    world.flush(client, handle);
    fill(&mut world, client, handle, 60);
    world.flips.insert((client, 1), u32::MAX);
    world.kill(1);
    // Nothing of what was not flushed.
    world.disk(1).power_cut_choose(&mut |_, _, _| 0);
    world.start_cs(1);
    let flush = world.submit(client, handle, BlockOp::Flush);
    world.run_for(5 * SECOND);
    assert!(!world.is_done(flush), "it would vouch for what is only here");
    world.flips.clear();
    world.finish(flush, 20 * SECOND).unwrap();
    check(&mut world, client, handle, 60);
}
