//! Servers that die while nothing but a read waits for them.

use crate::faults::{check, fill, ready};
use crate::world::*;
use cairn_client::VolumeHandle;
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_wire::mds::LeaseMode;

/// One server alone has a write of a client that died, and dies in turn when it is read there for the others.
#[test]
fn a_volume_opens_though_the_only_source_of_a_copy_dies() {
    let (mut world, client, volume, handle) = ready(230, 3);
    fill(&mut world, client, handle, 1);
    // From here on no tail names anything but the write that follows.
    world.flush(client, handle);
    world.run_for(5 * SECOND);
    [1, 3].into_iter().for_each(|server| world.partition(client, server, true));
    world.submit(client, handle, BlockOp::Write { offset: 0, data: Buf::copy_from(&[9; 4096]), fua: false });
    world.run_for(10 * MS);
    world.kill(client);
    let other = world.add_client();
    let opening = world.begin_open(other, volume, LeaseMode::Exclusive);
    world.until(40 * SECOND, |world| world.log.iter().any(|line| line.contains(": 1 runs of blocks differ")));
    world.kill(2);
    let theirs = world.opened(opening, 20 * SECOND).unwrap();
    check(&mut world, other, theirs, 1);
}

/// One server alone has writes of a client that died, and is all that is left while they are copied to the others.
#[test]
fn a_volume_opens_for_reading_though_too_few_copies_are_left() {
    let (mut world, client, volume, handle) = ready(233, 3);
    fill(&mut world, client, handle, 1);
    world.flush(client, handle);
    world.run_for(5 * SECOND);
    [1, 3].into_iter().for_each(|server| world.partition(client, server, true));
    // More than are copied at once: some copies begin only when the others are gone.
    let offsets = || (0..20u64).map(|block| (block * 9 + 1) * 4096);
    for offset in offsets() {
        world.submit(client, handle, BlockOp::Write { offset, data: Buf::copy_from(&[9; 4096]), fua: false });
    }
    world.run_for(50 * MS);
    world.kill(client);
    let other = world.add_client();
    let opening = world.begin_open(other, volume, LeaseMode::Exclusive);
    world.until(40 * SECOND, |world| world.log.iter().any(|line| line.contains(": 20 runs of blocks differ")));
    [1, 3].into_iter().for_each(|server| world.kill(server));
    let theirs = world.opened(opening, 20 * SECOND).unwrap();
    check(&mut world, other, theirs, 1);
    for offset in offsets() {
        assert_eq!(world.read(other, theirs, offset, 4096).unwrap(), [9; 4096]);
    }
    let write = BlockOp::Write { offset: 0, data: Buf::copy_from(&[1; 4096]), fua: false };
    let write = world.submit(other, theirs, write);
    world.run_for(5 * SECOND);
    assert!(!world.is_done(write), "what is acknowledged has its minimum of copies");
    world.start_cs(1);
    world.finish(write, 40 * SECOND).unwrap();
}

/// One server says that a block is damaged, so it is to be written anew as another one has it, which dies.
#[test]
fn a_damaged_block_is_rewritten_though_the_server_dies_that_has_it() {
    // One of the two is that other one.
    for dies in [2, 3] {
        let (mut world, client, _, handle) = ready(231, 3);
        world.write(client, handle, 0, &[1; 4096]);
        world.flush(client, handle);
        world.run_for(5 * SECOND);
        assert_eq!(world.misreads.insert(1, 1), None);
        while !world.log.iter().any(|line| line.contains("returned damaged data")) {
            assert_eq!(world.read(client, handle, 8192, 4096).unwrap(), [0; 4096], "a hole");
        }
        world.kill(dies);
        assert_eq!(world.read(client, handle, 8192, 4096).unwrap(), [0; 4096]);
    }
}

/// A client that only reads does so on its own host. The links to the other servers broke while nobody needed them, so
/// it does not know which of those are still there.
#[test]
fn a_reader_finds_the_only_server_that_is_left() {
    for servers in [2, 4] {
        let mut world = World::new(232, servers);
        world.beside = Some(1);
        let client = world.add_client();
        let volume = world.create_volume(client, "disk", 16 << 20, &format!("{servers}:1"));
        let handle = world.open(client, volume);
        fill(&mut world, client, handle, 1);
        world.flush(client, handle);
        world.run_for(5 * SECOND);
        for server in 2..=servers {
            world.kill(server);
            world.start_cs(server);
        }
        world.run_for(SECOND);
        (1..servers).for_each(|server| world.kill(server));
        check(&mut world, client, handle, 1);
    }
}

/// Whoever writes to one file after the other waits once for a server that is gone, not once for each.
#[test]
fn a_server_that_is_known_to_be_gone_holds_up_no_other_volume_for_long() {
    let (mut world, client, _, first) = ready(234, 3);
    let other = |world: &mut World, number| {
        let volume = world.create_volume(client, &format!("other-{number}"), 16 << 20, "3:2");
        world.open(client, volume)
    };
    let others: Vec<VolumeHandle> = (0..5).map(|number| other(&mut world, number)).collect();
    for handle in others.iter().chain([&first]) {
        world.write(client, *handle, 0, &[1; 4096]);
    }
    world.run_for(5 * SECOND);
    world.kill(1);
    world.write(client, first, 0, &[2; 4096]);
    for handle in others {
        let begun = world.now;
        world.write(client, handle, 0, &[2; 4096]);
        let took = (world.now - begun) / MS;
        assert!(took < 500, "it took {took} ms, as long as for the first");
    }
}

#[test]
fn writes_go_on_within_five_seconds_whichever_server_freezes() {
    for server in 1..=3 {
        let (mut world, client, _, handle) = ready(13, 3);
        fill(&mut world, client, handle, 1);
        world.pause(server, true);
        let before = world.now;
        fill(&mut world, client, handle, 2);
        assert!(world.now - before < 5 * SECOND, "{} ms", (world.now - before) / MS);
        check(&mut world, client, handle, 2);
    }
}

#[test]
fn a_server_that_answers_at_the_address_of_another_gets_none_of_its_replicas() {
    let mut world = World::new(239, 3);
    world.misrouted.insert(1, 2);
    let client = world.add_client();
    let volume = world.create_volume(client, "disk", 16 << 20, "3:3");
    let handle = world.open(client, volume);
    let write = world.submit(client, handle, BlockOp::Write { offset: 0, data: Buf::copy_from(&[9; 4096]), fua: true });
    world.until(5 * SECOND, |world| world.log.iter().any(|line| line.contains("answers at an address of")));
    world.run_for(100 * MS);
    assert!(!world.is_done(write), "only two of three servers are reached");
    world.misrouted.clear();
    world.finish(write, 40 * SECOND).unwrap();
    assert_eq!(world.read(client, handle, 0, 4096).unwrap(), [9; 4096]);
}
