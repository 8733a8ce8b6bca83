//! Servers, links, clients and metadata servers fail; nothing acknowledged is lost, nothing stale is read.

use crate::world::*;
use cairn_client::{ClientCore, OpenError, VolumeHandle};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp};
use cairn_stdx::Rng;
use cairn_types::VolumeId;
use cairn_wire::mds::{LeaseMode, MdsError, MdsReply, MdsRequest};

pub fn ready(seed: u64, servers: usize) -> (World, usize, VolumeId, VolumeHandle) {
    let mut world = World::new(seed, servers);
    let client = world.add_client();
    let volume = world.create_volume(client, "disk", 16 << 20, "3:2");
    let handle = world.open(client, volume);
    (world, client, volume, handle)
}

pub fn fill(world: &mut World, client: usize, handle: VolumeHandle, value: u8) {
    for block in 0..32u64 {
        world.write(client, handle, block * 4096 * 9, &[value.wrapping_add(block as u8); 4096]);
    }
}

pub fn check(world: &mut World, client: usize, handle: VolumeHandle, value: u8) {
    for block in 0..32u64 {
        let data = world.read(client, handle, block * 4096 * 9, 4096).unwrap();
        assert!(data.iter().all(|byte| *byte == value.wrapping_add(block as u8)), "block {block}: {}", data[0]);
    }
}

#[test]
fn a_broken_link_is_mended_and_nothing_executes_twice() {
    let (mut world, client, _, handle) = ready(11, 3);
    let mut tokens = Vec::new();
    for i in 0..200u64 {
        let data = Buf::copy_from(&[i as u8; 4096]);
        tokens.push(world.submit(client, handle, BlockOp::Write { offset: (i % 16) * 4096, data, fua: i % 3 == 0 }));
        if i % 20 == 0 {
            let server = 1 + (i as usize / 20) % 3;
            world.reset(client, server);
            world.run_for(MS);
        }
    }
    for token in tokens {
        world.finish(token, 20 * SECOND).unwrap();
    }
    for i in 184..200u64 {
        assert_eq!(world.read(client, handle, (i % 16) * 4096, 1).unwrap(), [i as u8]);
    }
    let failed = world.mds(|mds| mds.calls.iter().any(|call| matches!(call, MdsRequest::ReplicaFailed { .. })));
    assert!(!failed, "a link that comes back at once costs no replica");
}

#[test]
fn a_dead_server_costs_at_most_seconds_and_is_resynced() {
    let (mut world, client, _, handle) = ready(12, 3);
    fill(&mut world, client, handle, 1);
    world.kill(2);
    let before = world.now;
    fill(&mut world, client, handle, 50);
    assert!(world.now - before < 3 * SECOND, "{} ms", (world.now - before) / MS);
    check(&mut world, client, handle, 50);
    world.flush(client, handle);
    world.start_cs(2);
    world.run_for(30 * SECOND);
    fill(&mut world, client, handle, 90);
    // The others die: only the returned server is left to read from, and it must have everything.
    world.flush(client, handle);
    world.run_for(5 * SECOND);
    world.kill(1);
    world.kill(3);
    check(&mut world, client, handle, 90);
}

#[test]
fn a_client_told_to_end_without_its_cluster_ends_within_seconds_and_says_what_is_left() {
    for gone in [false, true] {
        let (mut world, client, volume, handle) = ready(16, 3);
        fill(&mut world, client, handle, 1);
        if gone {
            (0..4).for_each(|place| world.partition(client, place, true));
        }
        let token = world.submit(client, handle, BlockOp::Read { offset: 0, len: 4096 });
        world.with(client, |core, now, out| core.shutdown(now, Box::new(|| ()), out));
        world.run_for(6 * SECOND);
        assert!(world.is_done(token), "who waits is told");
        let (stopped, left) = world.client(client, |core| (core.is_stopped(), core.left().clone()));
        assert!(stopped, "{left:?}");
        assert_eq!(left.check().is_err(), gone, "{left:?}");
        let ours = left.volumes.iter().map(|left| (left.volume, left.unflushed, left.unanswered));
        let expected = if gone { vec![(volume, 32, 1)] } else { Vec::new() };
        assert_eq!(ours.collect::<Vec<_>>(), expected);
    }
}

/// Its disk is slow for a moment, and the other copy is gone.
#[test]
fn a_server_that_cannot_read_its_index_keeps_its_copy_while_no_other_takes_the_write() {
    let mut world = World::new(28, 2);
    let client = world.add_client();
    let volume = world.create_volume(client, "disk", 16 << 20, "2:1");
    let handle = world.open(client, volume);
    world.write(client, handle, 0, &[1; 8192]);
    world.flush(client, handle);
    world.reads_nothing = Some(1);
    world.kill(2);
    let write = BlockOp::Write { offset: 0, data: Buf::copy_from(&[2; 4096]), fua: false };
    let write = world.submit(client, handle, write);
    world.run_for(5 * SECOND);
    assert!(!world.is_done(write));
    world.reads_nothing = None;
    world.finish(write, 5 * SECOND).unwrap();
    assert_eq!(world.read(client, handle, 0, 8192).unwrap(), [[2u8; 4096], [1; 4096]].concat());
}

/// Two servers, and one of them alone has what was acknowledged last: the other lost it with its power, and the writer
/// died. Somebody else takes the volume over amid some trouble with that one, and finds everything.
pub fn take_over_from_one_server(seed: u64, trouble: impl FnOnce(&mut World, usize, usize)) -> World {
    let mut world = World::new(seed, 2);
    let client = world.add_client();
    let volume = world.create_volume(client, "disk", 16 << 20, "2:1");
    let handle = world.open(client, volume);
    fill(&mut world, client, handle, 1);
    world.flush(client, handle);
    fill(&mut world, client, handle, 60);
    world.kill(client);
    world.power_cut(1);
    world.start_cs(1);
    let other = world.add_client();
    trouble(&mut world, 2, other);
    let theirs = world.open(other, volume);
    check(&mut world, other, theirs, 60);
    world
}

#[test]
fn a_take_over_keeps_a_copy_whose_index_cannot_be_read_for_a_moment() {
    for seed in 220..226 {
        take_over_from_one_server(seed, |world, server, _| assert_eq!(world.misreads.insert(server, 1), None));
    }
}

#[test]
fn a_silent_server_is_given_up_within_seconds() {
    silent_server_is_given_up(13);
}

pub fn silent_server_is_given_up(seed: u64) {
    let (mut world, client, _, handle) = ready(seed, 4);
    fill(&mut world, client, handle, 1);
    world.pause(1, true);
    let before = world.now;
    fill(&mut world, client, handle, 2);
    assert!(world.now - before < 6 * SECOND, "{} ms", (world.now - before) / MS);
    world.pause(1, false);
    world.run_for(10 * SECOND);
    check(&mut world, client, handle, 2);
}

#[test]
fn below_the_minimum_writes_wait_and_reads_go_on() {
    let (mut world, client, _, handle) = ready(14, 3);
    fill(&mut world, client, handle, 1);
    world.kill(1);
    world.kill(2);
    let write =
        world.submit(client, handle, BlockOp::Write { offset: 0, data: Buf::copy_from(&[9; 4096]), fua: false });
    world.run_for(8 * SECOND);
    assert!(!world.is_done(write));
    assert_eq!(world.read(client, handle, 4096 * 9, 4096).unwrap(), [2; 4096]);
    world.start_cs(1);
    world.finish(write, 40 * SECOND).unwrap();
    assert_eq!(world.read(client, handle, 0, 4096).unwrap(), [9; 4096]);
}

#[test]
fn a_server_that_lost_power_is_reconciled_before_it_is_read() {
    for seed in 20..40 {
        let (mut world, client, volume, handle) = ready(seed, 3);
        fill(&mut world, client, handle, 1);
        world.flush(client, handle);
        fill(&mut world, client, handle, 60);
        // Back within the half second in which a server may be away.
        world.power_cut(1);
        world.start_cs(1);
        for _ in 0..4 {
            check(&mut world, client, handle, 60);
        }
        world.flush(client, handle);
        // After the flush the other two are not needed any more.
        world.run_for(3 * SECOND);
        let tails: usize = (1..4).map(|s| world.cs(s, |cs| cs.store().tail(volume).count())).sum();
        assert_eq!(tails, 0);
        world.power_cut(2);
        world.power_cut(3);
        check(&mut world, client, handle, 60);
    }
}

#[test]
fn a_client_that_dies_is_taken_over_from() {
    for seed in 40..60 {
        let (mut world, client, volume, handle) = ready(seed, 3);
        fill(&mut world, client, handle, 1);
        let mut rng = Rng::new(seed);
        // Writes under way when it dies: any subset of replicas may have them.
        for block in 0..32u64 {
            let data = Buf::copy_from(&[100 + block as u8; 4096]);
            world.submit(client, handle, BlockOp::Write { offset: block * 4096 * 9, data, fua: false });
        }
        let after = rng.below(MS);
        world.run_for(after);
        world.kill(client);
        let acknowledged: Vec<bool> = world.outcomes.borrow().blocks.values().map(Result::is_ok).collect();
        let other = world.add_client();
        let theirs = world.open(other, volume);
        let mut seen = Vec::new();
        for block in 0..32u64 {
            let data = world.read(other, theirs, block * 4096 * 9, 4096).unwrap();
            let old = 1 + block as u8;
            let new = 100 + block as u8;
            assert!(data.iter().all(|b| *b == data[0]) && (data[0] == old || data[0] == new), "{} at {block}", data[0]);
            seen.push(data[0]);
        }
        let written = seen.iter().enumerate().filter(|(i, v)| **v == 100 + *i as u8).count();
        assert!(written >= acknowledged.len(), "{written} of at least {}", acknowledged.len());
        // What was seen once stays, whichever replica is asked.
        for _ in 0..3 {
            for block in 0..32u64 {
                assert_eq!(world.read(other, theirs, block * 4096 * 9, 1).unwrap(), [seen[block as usize]]);
            }
        }
        for server in 1..3 {
            world.kill(server);
        }
        for block in 0..32u64 {
            assert_eq!(world.read(other, theirs, block * 4096 * 9, 1).unwrap(), [seen[block as usize]]);
        }
    }
}

#[test]
fn a_paused_holder_is_fenced_and_neither_reads_nor_writes() {
    let (mut world, client, volume, handle) = ready(15, 3);
    fill(&mut world, client, handle, 1);
    world.pause(client, true);
    let other = world.add_client();
    let theirs = world.open(other, volume);
    fill(&mut world, other, theirs, 70);
    world.pause(client, false);
    let read = world.submit(client, handle, BlockOp::Read { offset: 0, len: 4096 });
    let write =
        world.submit(client, handle, BlockOp::Write { offset: 0, data: Buf::copy_from(&[7; 4096]), fua: false });
    assert_eq!(world.finish(read, 20 * SECOND).unwrap_err(), BlockError::Fenced);
    assert_eq!(world.finish(write, 20 * SECOND).unwrap_err(), BlockError::Fenced);
    assert!(world.client(client, |core| core.is_fenced(handle)));
    check(&mut world, other, theirs, 70);
    world.close(client, handle, false);
    world.close(other, theirs, true);
    let again = world.open(client, volume);
    check(&mut world, client, again, 70);
}

/// Nobody took over: nobody says so, and the volume is opened again with all that was acknowledged.
#[test]
fn after_a_pause_longer_than_the_lease_the_volume_can_be_opened_again() {
    for seed in 150..156 {
        let (mut world, client, volume, handle) = ready(seed, 3);
        fill(&mut world, client, handle, 1);
        world.flush(client, handle);
        fill(&mut world, client, handle, 60);
        let (_, lost, _) = world.client(client, |core| core.volume(handle)).unwrap();
        world.pause(client, true);
        world.run_for(30 * SECOND);
        world.pause(client, false);
        // A call made before it is known that the session has ended goes on in the next one.
        world.create_volume(client, "another", 1 << 20, "3:2");
        let late = BlockOp::Write { offset: 0, data: Buf::copy_from(&[7; 4096]), fua: false };
        let late = world.submit(client, handle, late);
        assert_eq!(world.finish(late, 20 * SECOND).unwrap_err(), BlockError::Fenced);
        let again = world.open(client, volume);
        let (_, epoch, _) = world.client(client, |core| core.volume(again)).unwrap();
        assert_eq!(epoch.0, lost.0 + 1, "nobody had it in between");
        check(&mut world, client, again, 60);
        world.close(client, handle, false);
        fill(&mut world, client, again, 90);
        check(&mut world, client, again, 90);
        assert!(world.log.iter().any(|line| line.contains("expired, because")), "{}", world.log.join("\n"));
        assert!(!world.log.iter().any(|line| line.contains("taken over")), "{}", world.log.join("\n"));
    }
}

/// The chunk of a write under way is dropped by another call of the same client: the write ends with it.
#[test]
fn a_write_whose_chunk_is_dropped_under_it_ends() {
    for seed in 160..164 {
        let (mut world, client, volume, handle) = ready(seed, 3);
        world.write(client, handle, 10 * CHUNK, &[1; 4096]);
        world.write(client, handle, CHUNK, &[2; 4096]);
        world.partition(client, 2, true);
        let data = Buf::copy_from(&[3; 8192]);
        let write = world.submit(client, handle, BlockOp::Write { offset: 10 * CHUNK, data, fua: seed % 2 == 0 });
        let flush = world.submit(client, handle, BlockOp::Flush);
        world.run_for(10 * MS);
        assert!(!world.is_done(write));
        world.call(client, MdsRequest::VolumeResize { volume, size: 4 * CHUNK, shrink: true }).unwrap();
        world.with(client, |core, now, out| core.set_size(now, handle, 4 * CHUNK, out));
        world.finish(write, SECOND).unwrap();
        world.partition(client, 2, false);
        world.finish(flush, 20 * SECOND).unwrap();
        // The chunk that takes the place knows nothing of it.
        world.call(client, MdsRequest::VolumeResize { volume, size: 16 * CHUNK, shrink: false }).unwrap();
        world.with(client, |core, now, out| core.set_size(now, handle, 16 * CHUNK, out));
        world.write(client, handle, 10 * CHUNK + 8192, &[4; 4096]);
        assert_eq!(world.read(client, handle, 10 * CHUNK, 8192).unwrap(), [0; 8192]);
        assert_eq!(world.read(client, handle, CHUNK, 4096).unwrap(), [2; 4096]);
        world.close(client, handle, true);
        let again = world.open(client, volume);
        assert_eq!(world.read(client, again, 10 * CHUNK + 8192, 4096).unwrap(), [4; 4096]);
    }
}

/// Whoever takes a volume over cuts it off before it is open, while the copies of the chunk that goes are prepared.
#[test]
fn a_volume_opens_though_one_of_its_chunks_is_dropped_meanwhile() {
    for seed in 165..168 {
        let (mut world, client, volume, handle) = ready(seed, 3);
        fill(&mut world, client, handle, 1);
        // A copy that comes back makes new versions, which a take-over brings to all of them.
        world.kill(3);
        fill(&mut world, client, handle, 2);
        world.start_cs(3);
        world.run_for(30 * SECOND);
        fill(&mut world, client, handle, 50);
        world.kill(client);
        let other = world.add_client();
        let opening = world.begin_open(other, volume, LeaseMode::Exclusive);
        let prepares = |core: &mut ClientCore| core.explain().iter().any(|line| line.contains("reconciling: Prepare"));
        world.until(40 * SECOND, |world| world.client(other, prepares));
        (1..4).for_each(|server| world.partition(other, server, true));
        world.call(other, MdsRequest::VolumeResize { volume, size: CHUNK, shrink: true }).unwrap();
        world.until(10 * SECOND, |world| (1..4).all(|server| world.cs(server, |cs| cs.store().chunks().count()) == 1));
        (1..4).for_each(|server| world.partition(other, server, false));
        let theirs = world.opened(opening, 40 * SECOND).unwrap();
        assert_eq!(world.read(other, theirs, 28 * 4096 * 9, 4096).unwrap(), [78; 4096]);
        assert_eq!(world.read(other, theirs, 29 * 4096 * 9, 4096).unwrap(), [0; 4096], "it lay behind the new end");
    }
}

#[test]
fn a_holder_cut_off_from_the_metadata_servers_goes_on_verified_until_it_is_fenced() {
    let (mut world, client, volume, handle) = ready(16, 3);
    fill(&mut world, client, handle, 1);
    world.partition(client, 0, true);
    world.run_for(15 * SECOND);
    // Nobody took over: reads and writes go on, each read confirmed by every replica.
    fill(&mut world, client, handle, 20);
    check(&mut world, client, handle, 20);
    assert_eq!(world.read(client, handle, 15 << 20, 4096).unwrap(), [0; 4096], "a hole");
    let other = world.add_client();
    let theirs = world.open(other, volume);
    check(&mut world, other, theirs, 20);
    world.write(other, theirs, 0, &[77; 4096]);
    let read = world.submit(client, handle, BlockOp::Read { offset: 0, len: 4096 });
    assert_eq!(world.finish(read, 20 * SECOND).unwrap_err(), BlockError::Fenced);
}

#[test]
fn a_verified_read_waits_for_a_replica_that_does_not_confirm() {
    let (mut world, client, _, handle) = ready(17, 3);
    fill(&mut world, client, handle, 1);
    world.mds(|mds| mds.deaf = true);
    world.run_for(15 * SECOND);
    check(&mut world, client, handle, 1);
    world.partition(client, 2, true);
    let read = world.submit(client, handle, BlockOp::Read { offset: 0, len: 4096 });
    world.run_for(10 * SECOND);
    assert!(!world.is_done(read), "one replica may be where a new holder writes");
    world.partition(client, 2, false);
    world.finish(read, 10 * SECOND).unwrap();
}

#[test]
fn an_unreachable_server_is_taken_out_when_a_volume_is_opened() {
    let (mut world, client, volume, handle) = ready(18, 3);
    fill(&mut world, client, handle, 1);
    world.close(client, handle, true);
    world.kill(3);
    let handle = world.open(client, volume);
    check(&mut world, client, handle, 1);
    fill(&mut world, client, handle, 2);
    world.start_cs(3);
    world.run_for(20 * SECOND);
    world.kill(1);
    world.kill(2);
    check(&mut world, client, handle, 2);
}

#[test]
fn after_a_common_power_cut_any_two_servers_are_enough() {
    (1..4).for_each(one_never_returns);
}

/// Had the others left the sets while nobody was there, all would depend on this one.
pub fn one_never_returns(missing: usize) {
    let (mut world, client, _, handle) = ready(24, 3);
    fill(&mut world, client, handle, 1);
    world.flush(client, handle);
    (1..4).for_each(|server| world.power_cut(server));
    let data = Buf::copy_from(&[1; 4096]);
    let write = world.submit(client, handle, BlockOp::Write { offset: 0, data, fua: true });
    world.run_for(8 * SECOND);
    (1..4).filter(|server| *server != missing).for_each(|server| world.start_cs(server));
    world.finish(write, 20 * SECOND).unwrap();
    check(&mut world, client, handle, 1);
}

/// Cuts the chunk servers and the holder, whose place is behind theirs, off from the metadata server and the others.
fn cut_off(world: &mut World, holder: usize, others: &[usize], cut: bool) {
    (1..=holder).for_each(|here| others.iter().chain(&[0]).for_each(|there| world.partition(here, *there, cut)));
}

#[test]
fn nobody_opens_a_volume_beside_a_holder_who_is_cut_off_with_all_copies() {
    earlier_holder_beside_all_copies(25);
}

pub fn earlier_holder_beside_all_copies(seed: u64) {
    let (mut world, client, volume, handle) = ready(seed, 3);
    fill(&mut world, client, handle, 1);
    let other = world.add_client();
    world.create_volume(other, "another", 1 << 20, "3:2");
    cut_off(&mut world, client, &[other], true);
    let opening = world.begin_open(other, volume, LeaseMode::Exclusive);
    world.run_for(30 * SECOND);
    // The old holder goes on, as nothing refuses it. So nobody else may begin.
    fill(&mut world, client, handle, 20);
    assert!(world.outcomes.borrow().opens.is_empty(), "two hold it");
    cut_off(&mut world, client, &[other], false);
    let theirs = world.opened(opening, 20 * SECOND).unwrap();
    check(&mut world, other, theirs, 20);
    let late = world.submit(client, handle, BlockOp::Read { offset: 0, len: 4096 });
    assert_eq!(world.finish(late, 20 * SECOND).unwrap_err(), BlockError::Fenced);
}

/// Who is told to end while it waits for a copy leaves the volume as it found it: the next one waits as well.
#[test]
fn a_take_over_that_is_broken_off_does_not_make_a_volume_clean() {
    let (mut world, client, volume, handle) = ready(26, 3);
    fill(&mut world, client, handle, 1);
    let heirs = [world.add_client(), world.add_client()];
    world.run_for(SECOND);
    cut_off(&mut world, client, &heirs, true);
    let broken_off = world.begin_open(heirs[0], volume, LeaseMode::Exclusive);
    world.run_for(20 * SECOND);
    assert!(world.outcomes.borrow().opens.is_empty(), "two hold it");
    world.with(heirs[0], |core, now, out| core.shutdown(now, Box::new(|| ()), out));
    world.run_for(SECOND);
    assert!(world.client(heirs[0], |core| core.is_stopped()));
    assert!(world.outcomes.borrow_mut().opens.remove(&broken_off).is_some_and(|opened| opened.is_err()));
    let opening = world.begin_open(heirs[1], volume, LeaseMode::Shared);
    world.run_for(20 * SECOND);
    fill(&mut world, client, handle, 20);
    assert!(world.outcomes.borrow().opens.is_empty(), "two hold it");
    cut_off(&mut world, client, &heirs, false);
    let theirs = world.opened(opening, 20 * SECOND).unwrap();
    check(&mut world, heirs[1], theirs, 20);
}

#[test]
fn a_volume_is_clean_after_a_shutdown_also_in_the_middle_of_its_opening() {
    for is_open in [true, false] {
        let (mut world, client, volume, handle) = ready(27, 3);
        fill(&mut world, client, handle, 1);
        if !is_open {
            world.close(client, handle, true);
            (1..4).for_each(|server| world.partition(client, server, true));
            world.begin_open(client, volume, LeaseMode::Exclusive);
            world.run_for(100 * MS);
        }
        world.with(client, |core, now, out| core.shutdown(now, Box::new(|| ()), out));
        world.run_for(2 * SECOND);
        assert!(world.client(client, |core| core.is_stopped()));
        let other = world.add_client();
        let granted = world.call(other, MdsRequest::LeaseAcquire { volume, mode: LeaseMode::Shared });
        assert!(matches!(&granted, Ok(MdsReply::Lease(grant)) if grant.clean), "{granted:?}");
    }
}

#[test]
fn copies_with_damage_in_different_blocks_are_read_together() {
    let (mut world, client, _, handle) = ready(23, 3);
    let data: Vec<u8> = (0..16u8).flat_map(|block| [block + 1; 4096]).collect();
    world.write(client, handle, 0, &data);
    world.flush(client, handle);
    for (node, block) in [(1, 3), (2, 4), (3, 11), (1, 12)] {
        let holds = |page: &Vec<u8>| page.iter().all(|byte| *byte == block + 1);
        let at = (0..(64 << 20) / 4096).find(|page| holds(&world.disk(node).peek(page * 4096, 4096).to_vec()));
        world.disk(node).rot(at.expect("the block is on the disk") * 4096 + 100, 3);
    }
    assert_eq!(world.read(client, handle, 0, 4096 * 16).unwrap(), data);
    assert!(world.log.iter().any(|line| line.contains("damaged")), "every copy has a bad block");
    // All three in the same block: the error names it.
    for node in 1..=3 {
        let at = (0..(64 << 20) / 4096).find(|page| world.disk(node).peek(page * 4096, 4096).iter().all(|b| *b == 8));
        world.disk(node).rot(at.expect("the block is on the disk") * 4096 + 100, 3);
    }
    let error = world.read(client, handle, 0, 4096 * 16).unwrap_err().to_string();
    assert!(error.contains("no intact replica of the data at 28672"), "{error}");
}

#[test]
fn a_damaged_copy_is_read_elsewhere_and_rewritten() {
    let (mut world, client, _, handle) = ready(19, 3);
    world.write(client, handle, 0, &[42; 4096 * 16]);
    world.flush(client, handle);
    assert!(world.rot(1, 42) >= 16);
    for _ in 0..6 {
        assert_eq!(world.read(client, handle, 0, 4096 * 16).unwrap(), [42; 4096 * 16]);
    }
    assert!(world.log.iter().any(|line| line.contains("damaged")), "one read in three meets the bad copy");
    world.run_for(3 * SECOND);
    world.kill(2);
    world.kill(3);
    assert_eq!(world.read(client, handle, 0, 4096 * 16).unwrap(), [42; 4096 * 16], "the copy was rewritten");
}

/// It is told so whenever it comes back, and takes nothing again that was freed for others, not even when they are
/// gone.
#[test]
fn a_revoked_client_stays_out_whether_it_lives_or_sleeps() {
    for asleep in [false, true] {
        let (mut world, client, volume, handle) = ready(61, 3);
        fill(&mut world, client, handle, 1);
        world.flush(client, handle);
        let session = world.client(client, |core| core.session().unwrap());
        let other = world.add_client();
        world.pause(client, asleep);
        world.call(other, MdsRequest::SessionRevoke { client: session }).unwrap();
        let theirs = world.open(other, volume);
        check(&mut world, other, theirs, 1);
        world.close(other, theirs, true);
        world.pause(client, false);
        world.run_for(4 * SECOND);
        assert!(world.client(client, |core| core.is_fenced(handle)));
        assert_eq!(world.client(client, |core| (core.session(), core.revoked())), (None, Some(session)));
        let refused = MdsError::SessionRevoked(session);
        let token = world.begin_open(client, volume, LeaseMode::Exclusive);
        assert_eq!(world.opened(token, SECOND), Err(OpenError::Mds(refused.clone())));
        assert_eq!(world.call(client, MdsRequest::StatFs), Err(refused));
        world.run_for(30 * SECOND);
        assert_eq!(world.client(client, |core| core.session()), None);
    }
}

/// The old holder cannot reach the metadata servers, the new one cannot reach a replica, which is therefore taken out
/// without being fenced: only confirmation by the other replicas keeps the old holder from reading there.
pub fn stale_replica_is_not_read(seed: u64) {
    let (mut world, client, volume, handle) = ready(seed, 3);
    fill(&mut world, client, handle, 1);
    world.flush(client, handle);
    world.partition(client, 0, true);
    let other = world.add_client();
    world.partition(other, 1, true);
    world.run_for(15 * SECOND);
    let theirs = world.open(other, volume);
    fill(&mut world, other, theirs, 90);
    for _ in 0..6 {
        let read = world.submit(client, handle, BlockOp::Read { offset: 0, len: 4096 });
        assert_eq!(world.finish(read, 20 * SECOND).unwrap_err(), BlockError::Fenced);
    }
}

#[test]
fn an_unfenced_replica_is_not_read_without_confirmation() {
    stale_replica_is_not_read(62);
}

/// What was acknowledged before a release survives a power cut of everything after it.
pub fn release_makes_durable() {
    for seed in 70..74 {
        let (mut world, client, volume, handle) = ready(seed, 3);
        fill(&mut world, client, handle, 7);
        world.close(client, handle, true);
        for server in 1..=3 {
            world.power_cut(server);
        }
        for server in 1..=3 {
            world.start_cs(server);
        }
        world.run_for(2 * SECOND);
        let handle = world.open(client, volume);
        check(&mut world, client, handle, 7);
    }
}

#[test]
fn a_released_volume_is_durable() {
    release_makes_durable();
}

/// Closing and opening again goes on with the same lease, so with fresh numbers.
pub fn reopening_goes_on() {
    let (mut world, client, volume, mut handle) = ready(75, 3);
    for round in 0..4u8 {
        fill(&mut world, client, handle, round * 40);
        check(&mut world, client, handle, round * 40);
        world.close(client, handle, false);
        handle = world.open(client, volume);
    }
}

#[test]
fn a_reopened_volume_never_reuses_a_number() {
    reopening_goes_on();
}
