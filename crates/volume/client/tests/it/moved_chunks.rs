//! The client finds chunks that have moved, and places those elsewhere that a lost server never created.

use crate::faults::{check, fill};
use crate::world::*;
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_wire::mds::{MdsReply, MdsRequest};

/// A chunk whose only copy was moved away while its holder looked elsewhere is neither a hole nor made anew where it
/// was.
pub fn moved_chunks_are_found(seed: u64) {
    let mut world = World::new(seed, 3);
    let client = world.add_client();
    let operator = world.add_client();
    let volume = world.create_volume(client, "moved", 8 * CHUNK, "1:1");
    let mut handle = world.open(client, volume);
    fill(&mut world, client, handle, 1);
    world.flush(client, handle);
    let Ok(MdsReply::Chunks(entries)) = world.call(client, MdsRequest::ChunkMap { volume, index: 0, limit: 1 }) else {
        panic!("a map");
    };
    let cs = entries[0].replicas[0].cs;
    // The client hears nothing of it, for less than its lease lasts.
    world.partition(client, 0, true);
    world.call(operator, MdsRequest::CsRemove { cs, force: false, cancel: false }).unwrap();
    world.run_for(5 * SECOND);
    world.partition(client, 0, false);
    match seed % 3 {
        0 => check(&mut world, client, handle, 1),
        1 => {
            // Not a hole either.
            let op = BlockOp::Extents { offset: 0, len: 4096 };
            let BlockReply::Extents(extents) = world.run(client, handle, op).unwrap() else { panic!("extents") };
            assert!(extents.iter().all(|extent| extent.data), "{extents:?}");
        }
        _ => {
            // Written now, it is written where the chunk is.
            fill(&mut world, client, handle, 7);
            world.close(client, handle, true);
            handle = world.open(operator, volume);
            check(&mut world, operator, handle, 7);
        }
    }
}

#[test]
fn a_chunk_that_was_moved_is_not_taken_for_one_never_written() {
    (80..86).for_each(moved_chunks_are_found);
}

/// One of two servers dies, and until that is noticed new chunks are placed on it, too.
#[test]
fn new_chunks_are_written_though_one_of_their_servers_has_just_died() {
    for seed in 60..64 {
        let mut world = World::new(seed, 2);
        let client = world.add_client();
        let volume = world.create_volume(client, "new", 16 * CHUNK, "2:1");
        let handle = world.open(client, volume);
        let write = |index: u64| BlockOp::Write {
            offset: index * CHUNK,
            data: Buf::copy_from(&[index as u8 + 1; 4096]),
            fua: false,
        };
        world.run(client, handle, write(0)).unwrap();
        world.kill(2);
        let tokens: Vec<u64> = (1..8).map(|index| world.submit(client, handle, write(index))).collect();
        tokens.into_iter().for_each(|token| drop(world.finish(token, 15 * SECOND).unwrap()));
    }
}

/// Chunks allocated on a server that was just lost, before anybody noticed: nothing was ever written to them, so what
/// waits for them goes on elsewhere, and the lost server can be removed.
pub fn uncreated_chunks_find_another_place() {
    for seed in 90..93 {
        let mut world = World::new(seed, 3);
        let client = world.add_client();
        let operator = world.add_client();
        let volume = world.create_volume(client, "new", 16 * CHUNK, "1:1");
        let handle = world.open(client, volume);
        world.kill(1);
        let write = |index: u64| BlockOp::Write {
            offset: index * CHUNK,
            data: Buf::copy_from(&[index as u8 + 1; 4096]),
            fua: true,
        };
        let tokens: Vec<u64> = (0..16).map(|index| world.submit(client, handle, write(index))).collect();
        for token in tokens {
            world.finish(token, 60 * SECOND).unwrap();
        }
        for index in 0..16u64 {
            assert_eq!(world.read(client, handle, index * CHUNK, 1).unwrap(), [index as u8 + 1]);
        }
        world.run_for(5 * SECOND);
        let Ok(MdsReply::Stat(stat)) = world.call(operator, MdsRequest::Stat) else { panic!("the state") };
        let lost = stat.cs.iter().find(|cs| cs.addr == addr(1)).expect("it is known").cs;
        world.call(operator, MdsRequest::CsRemove { cs: lost, force: true, cancel: false }).unwrap();
    }
}

#[test]
fn chunks_never_created_on_a_lost_server_find_another_place() {
    uncreated_chunks_find_another_place();
}

/// The same where a chunk has more copies, and all of them were to be on servers that were just lost.
#[test]
fn chunks_never_created_on_any_of_their_servers_find_another_place() {
    let mut moved = 0;
    for seed in 93..96 {
        let mut world = World::new(seed, 5);
        let client = world.add_client();
        let volume = world.create_volume(client, "new", 32 * CHUNK, "2:1");
        let handle = world.open(client, volume);
        [1, 2].into_iter().for_each(|place| world.kill(place));
        let write = |index: u64| BlockOp::Write {
            offset: index * CHUNK,
            data: Buf::copy_from(&[index as u8 + 1; 4096]),
            fua: true,
        };
        let tokens: Vec<u64> = (0..32).map(|index| world.submit(client, handle, write(index))).collect();
        for token in tokens {
            world.finish(token, 60 * SECOND).unwrap();
        }
        moved += world.log.iter().filter(|line| line.contains("was never created on a lost server")).count();
        // What they may have created before they died is nobody's any more.
        [1, 2].into_iter().for_each(|place| world.start_cs(place));
        world.run_for(10 * SECOND);
        for index in 0..32u64 {
            assert_eq!(world.read(client, handle, index * CHUNK, 1).unwrap(), [index as u8 + 1]);
        }
    }
    assert!(moved > 0, "some chunks had both copies on the two");
}

/// The process of a disk that was replaced lives on, cut off from the metadata servers and not from the client: nothing
/// that is written from then on may be there.
pub fn process_of_a_replaced_disk_is_left_alone(seed: u64) {
    let mut world = World::new(seed, 2);
    let client = world.add_client();
    let volume = world.create_volume(client, "replaced", 64 * CHUNK, "1:1");
    let handle = world.open(client, volume);
    for index in 0..8 {
        world.write(client, handle, index * CHUNK, &[1; 4096]);
    }
    world.flush(client, handle);
    let Ok(MdsReply::Topology { cs, .. }) = world.call(client, MdsRequest::Topology) else { panic!("a topology") };
    let cs = cs.iter().find(|info| info.addr == addr(1)).expect("it has joined").cs;
    world.call(client, MdsRequest::CsRemove { cs, force: false, cancel: false }).unwrap();
    world.run_for(10 * SECOND);
    world.partition(1, 0, true);
    let store = [4; 16];
    assert_eq!(world.call(client, MdsRequest::CsReplace { cs, store }), Ok(MdsReply::CsReplaced { left: 0 }));
    assert_eq!(world.add_server(DISK_SIZE), 4, "the store above");
    world.run_for(SECOND);
    for index in 8..24 {
        world.write(client, handle, index * CHUNK, &[2; 4096]);
    }
    world.flush(client, handle);
    world.kill(1);
    for index in 0..24 {
        let wanted = if index < 8 { 1 } else { 2 };
        assert_eq!(world.read(client, handle, index * CHUNK, 4096).unwrap(), [wanted; 4096], "chunk {index}");
    }
}

#[test]
fn the_process_of_a_replaced_disk_gets_no_writes() {
    (100..104).for_each(process_of_a_replaced_disk_is_left_alone);
}
