//! A store that grows while it is written, and crashes meanwhile.

use crate::crash::{crash_loop_on, seeds};
use crate::enumerate::Explorer;
use crate::harness::*;
use crate::model::*;
use cairn_store::*;
use cairn_types::*;

const MIB: u64 = 1 << 20;

/// Writes new chunks of 1 MiB from `first` on until the store is full; returns the next unused one.
fn fill(world: &mut World, first: u64) -> u64 {
    let mut has_room = |chunk: &u64| {
        let written = world.create(*chunk, FILLER.0, 256).and_then(|_| world.call(write(*chunk, 0, 256, 1, true)));
        assert!(matches!(written, Ok(_) | Err(StoreError::NoSpace)), "{written:?}");
        written.is_ok()
    };
    (first..).find(|chunk| !has_room(chunk)).unwrap() + 1
}

fn grow(world: &mut World, device_size: u64) -> Answer {
    world.disk.grow(device_size);
    world.call(StoreRequest::Grow { device_size })
}

#[test]
fn a_full_store_grows_to_the_capacity_of_a_new_one_and_keeps_its_format() {
    let mut world = World::new(16 * MIB + 4096, 1, options());
    let next = fill(&mut world, 1);
    assert!(matches!(grow(&mut world, 16 * MIB + 8192), Err(StoreError::Invalid { .. })));
    grow(&mut world, 40 * MIB + 8192).unwrap();
    let end = fill(&mut world, next);
    assert!(end - next >= 22, "{} MiB more fit", end - next);
    // The bitmap tree gains one level, and then another.
    for size in [300 * MIB, 70 << 30] {
        grow(&mut world, size).unwrap();
        world.call(write(1, 0, 256, size, true)).unwrap();
        world.call(StoreRequest::Checkpoint).unwrap();
        world.disk.power_cut(&mut world.rng);
        world.open().unwrap();
        assert_eq!(world.store.stats().capacity_bytes, World::new(size, 1, options()).store.stats().capacity_bytes);
        assert_eq!(world.read_stamps(ChunkId(1), 0, 256).unwrap(), [size; 256]);
        assert_eq!(world.read_stamps(ChunkId(end - 2), 0, 256).unwrap(), [1; 256]);
        assert_eq!(world.disk.peek(0, 4096)[16..18], [1, 0], "earlier releases read format 1");
        assert!(size > 300 * MIB || world.doctor(true).is_healthy());
    }
}

/// Cuts the power at every moment of a growth. The store is full, and is written meanwhile.
fn crash_while_growing(explore: &mut dyn FnMut(&Checked)) {
    let mut checked = Checked::new(World::new(16 * MIB, 1, options()));
    checked.submit(create(1000, VOLUME.0, 4));
    checked.submit(write(1000, 0, 2, 1, true));
    checked.settle();
    fill(&mut checked.world, 1);
    // Few pages are left for the checkpoint of the growth, so that all their subsets can be tried.
    checked.world.call(StoreRequest::Checkpoint).unwrap();
    checked.world.call(StoreRequest::Flush).unwrap();
    checked.world.disk.grow(200 * MIB);
    checked.submit(StoreRequest::Grow { device_size: 200 * MIB });
    let mut stamps = 2..4;
    loop {
        checked.turn();
        explore(&checked);
        if let Some(stamp) = stamps.next() {
            checked.submit(write(1000, stamp as u32 % 4, 1, stamp, true));
        } else if !checked.step() {
            break;
        }
    }
    assert_eq!(checked.world.store.stats().size_bytes, 200 * MIB);
}

#[test]
fn every_crash_state_of_a_growth_keeps_every_promise() {
    let mut explorer = Explorer::of_every_state();
    crash_while_growing(&mut |checked| explorer.explore(checked));
    println!("{} crash states", explorer.visited);
    assert!(explorer.visited > 200, "only {} states", explorer.visited);
}

/// While the superblock is on its way, more is written than the old slots hold.
pub fn write_beyond_the_old_end_while_growing() {
    let mut world = World::new(16 * MIB, 1, options());
    world.disk.grow(64 * MIB);
    world.submit(StoreRequest::Grow { device_size: 64 * MIB });
    world.create(1, FILLER.0, 1).unwrap();
    world.disk.grow(128 * MIB);
    world.submit(StoreRequest::Grow { device_size: 128 * MIB });
    world.turn();
    let held: Vec<_> = world.disk.pending().collect();
    let mut written = Vec::new();
    for chunk in 2..72 {
        world.submit(create(chunk, FILLER.0, 256));
        let token = world.submit(write(chunk, 0, 256, 1, true));
        world.settle_except(&held);
        written.extend(world.answers.remove(&token).is_some_and(|answer| answer.is_ok()).then_some(chunk));
    }
    assert!(written.len() > 50, "writes go on during the checkpoint");
    world.disk.power_cut(&mut world.rng);
    world.open().unwrap_or_else(|error| panic!("I1: {error}"));
    for chunk in written {
        assert_eq!(world.read_stamps(ChunkId(chunk), 255, 1), Ok(vec![1]), "I1");
    }
}

#[test]
fn new_slots_are_used_only_when_the_superblock_names_them() {
    write_beyond_the_old_end_while_growing();
}

#[test]
fn nothing_promised_is_lost_over_random_crash_loops_on_a_growing_disk() {
    for seed in 0..seeds(6) {
        crash_loop_on(seed, 12, true);
    }
}
