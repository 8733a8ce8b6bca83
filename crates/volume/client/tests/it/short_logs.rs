//! A chunk server comes back with less of its log than clients rely on, before the metadata servers heard from it how
//! much it had.

use crate::faults::{check, fill, ready};
use crate::world::*;
use cairn_client::VolumeHandle;
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_env_sim::SimDisk;
use cairn_types::VolumeId;

/// Fills the volume, flushes, and fills it again within the second in which a server tells the metadata servers nothing
/// new; `meanwhile` happens in between. What was written last is settled then: the client keeps it no more.
fn settle_untold(seed: u64, meanwhile: impl FnOnce(&mut World)) -> (World, usize, VolumeId, VolumeHandle) {
    let (mut world, client, volume, handle) = ready(seed, 3);
    fill(&mut world, client, handle, 1);
    world.flush(client, handle);
    world.run_for(3 * SECOND);
    world.write(client, handle, 0, &[1; 4096]);
    world.flush(client, handle);
    world.run_for(20 * MS);
    meanwhile(&mut world);
    fill(&mut world, client, handle, 90);
    world.flush(client, handle);
    assert!(!world.cs(1, |cs| cs.is_durable_told()), "the metadata servers know it all");
    (world, client, volume, handle)
}

/// As [`settle_untold`], with a copy of the disk of server 1 that was taken in between.
fn with_an_older_copy(seed: u64) -> (World, usize, VolumeId, VolumeHandle, SimDisk) {
    let mut copy = None;
    let (mut world, client, volume, handle) = settle_untold(seed, |world| copy = Some(world.disk(1).clone()));
    let mut copy = copy.expect("it was taken");
    copy.kill(&mut world.rng);
    (world, client, volume, handle, copy)
}

/// Starts server 1 anew from another disk, and gives the one it had.
fn start_from(world: &mut World, disk: SimDisk) -> SimDisk {
    world.kill(1);
    let right = std::mem::replace(world.disk(1), disk);
    world.expendable = Some(1);
    world.start_cs(1);
    right
}

/// The server is started from a copy of its disk, made less than a second before it stopped; the volume is read by who
/// wrote it, or by the next who opens it.
pub fn shorter_log_is_found_out(seed: u64, by_next: bool) {
    let (mut world, client, volume, handle, copy) = with_an_older_copy(seed);
    if by_next {
        world.close(client, handle, true);
    }
    let right = start_from(&mut world, copy);
    let (reader, handle) = if by_next {
        let next = world.add_client();
        (next, world.open(next, volume))
    } else {
        (client, handle)
    };
    for _ in 0..6 {
        check(&mut world, reader, handle, 90);
    }
    world.run_for(3 * SECOND);
    assert!(!world.is_running(1), "it still runs");
    // The disk that ran last is let in, and is as good as any.
    *world.disk(1) = right;
    world.start_cs(1);
    world.run_for(30 * SECOND);
    assert!(world.is_running(1) && world.cs(1, |cs| cs.is_admitted()));
    fill(&mut world, reader, handle, 40);
    world.flush(reader, handle);
    world.kill(2);
    world.kill(3);
    check(&mut world, reader, handle, 40);
}

#[test]
fn a_copy_made_in_the_last_second_is_not_read_by_who_wrote() {
    (90..100).for_each(|seed| shorter_log_is_found_out(seed, false));
}

#[test]
fn a_copy_made_in_the_last_second_is_not_read_by_the_next() {
    (100..110).for_each(|seed| shorter_log_is_found_out(seed, true));
}

/// Server 1 is let in from a copy of its disk, as the only one who knows better does not reach the metadata server.
/// Gives the right disk as well.
fn with_an_older_copy_let_in(seed: u64) -> (World, usize, VolumeId, VolumeHandle, SimDisk) {
    let (mut world, writer, volume, handle, copy) = with_an_older_copy(seed);
    world.partition(writer, 0, true);
    let right = start_from(&mut world, copy);
    world.until(SECOND, |world| world.cs(1, |cs| cs.is_admitted()));
    (world, writer, volume, handle, right)
}

/// The process goes on serving, as it does not hear that it is turned away. It has older writes in its tail, and the
/// others have none any more.
pub fn undone_start_is_not_used_by_the_next(seed: u64, has_a_link: bool) {
    let (mut world, writer, volume, handle, _) = with_an_older_copy_let_in(seed);
    let next = world.add_client();
    if has_a_link {
        let other = world.create_volume(next, "other", 1 << 20, "3:2");
        let other = world.open(next, other);
        world.write(next, other, 0, &[1; 4096]);
    }
    world.partition(1, 0, true);
    world.partition(writer, 0, false);
    world.close(writer, handle, true);
    let handle = world.open(next, volume);
    for _ in 0..6 {
        check(&mut world, next, handle, 90);
    }
    assert!(world.is_running(1), "it has heard");
}

#[test]
fn a_copy_that_was_let_in_and_found_out_is_not_used_by_the_next() {
    (160..166).for_each(|seed| undone_start_is_not_used_by_the_next(seed, seed % 2 == 0));
}

/// Somebody else settles writes on the copy before it is found out: the right disk lacks these.
pub fn neither_of_two_written_stores_is_let_in(seed: u64) {
    let (mut world, writer, _, _, right) = with_an_older_copy_let_in(seed);
    let other = world.add_client();
    let volume = world.create_volume(other, "other", 16 << 20, "3:2");
    let handle = world.open(other, volume);
    fill(&mut world, other, handle, 7);
    world.close(other, handle, true);
    world.partition(writer, 0, false);
    // Long before its next heartbeat is due.
    world.until(100 * MS, |world| !world.is_running(1));
    *world.disk(1) = right;
    world.start_cs(1);
    world.until(3 * SECOND, |world| !world.is_running(1));
    assert!(world.log.iter().any(|line| line.contains("no directory of it holds all")), "{}", world.log.join("\n"));
    let handle = world.open(other, volume);
    check(&mut world, other, handle, 7);
}

#[test]
fn the_right_disk_is_turned_away_when_it_lacks_what_was_written_to_the_copy() {
    (170..173).for_each(neither_of_two_written_stores_is_let_in);
}

#[test]
fn a_disk_that_lied_in_the_last_second_is_not_read() {
    for seed in 110..130 {
        let (mut world, client, _, handle) = settle_untold(seed, |world| world.disk(1).lie_about_flushes(true));
        world.power_cut(1);
        world.disk(1).lie_about_flushes(false);
        world.expendable = Some(1);
        world.start_cs(1);
        for _ in 0..6 {
            check(&mut world, client, handle, 90);
        }
    }
}

/// The writer dies with the server, as on one host, and nobody else has heard how long the log was.
pub fn writer_dies_with_a_disk_that_lied(seed: u64) {
    let (mut world, client, volume, handle) = settle_untold(seed, |world| world.disk(1).lie_about_flushes(true));
    // Requests carry the settled mark to all servers.
    check(&mut world, client, handle, 90);
    world.kill(client);
    world.power_cut(1);
    world.disk(1).lie_about_flushes(false);
    world.expendable = Some(1);
    world.start_cs(1);
    let next = world.add_client();
    let handle = world.open(next, volume);
    for _ in 0..6 {
        check(&mut world, next, handle, 90);
    }
}

#[test]
fn a_disk_that_lied_is_not_read_though_its_only_observer_died_with_it() {
    (130..150).for_each(writer_dies_with_a_disk_that_lied);
}

#[test]
fn tails_stay_bounded_while_no_metadata_server_hears_of_the_logs() {
    let (mut world, client, volume, handle) = ready(150, 3);
    fill(&mut world, client, handle, 1);
    world.partition(client, 0, true);
    let write = |block: u64| BlockOp::Write { offset: block * 4096, data: Buf::zeroed(4096), fua: false };
    for _ in 0..400 {
        let tokens: Vec<u64> = (0..100).map(|block| world.submit(client, handle, write(block))).collect();
        tokens.into_iter().for_each(|token| drop(world.finish(token, SECOND).unwrap()));
    }
    world.run_for(3 * SECOND);
    let tail = |world: &mut World| world.cs(1, |cs| cs.store().tail(volume).count());
    assert_eq!(tail(&mut world), 16_384);
    world.partition(client, 0, false);
    world.until(10 * SECOND, |world| tail(world) == 0);
}
