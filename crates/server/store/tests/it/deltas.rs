//! Format 2: deferred writes, the sweep, and the change of format.

pub mod crashes;
pub mod damage;
pub mod mirrors;

use crate::harness::*;
use crate::model::*;
use cairn_env_sim::{Fault, OpKind};
use cairn_store::*;
use cairn_types::*;

/// Its deltas go to the last log.
const CHUNK: u64 = 60;

/// Clean leaves leave the memory at once, so writes are deferred.
pub fn uncached() -> StoreOptions {
    StoreOptions { cache_bytes: 1, ..options() }
}

/// A store of format 2 with a chunk of three leaves on the disk. The first 8 blocks of each have stamp 1.
fn with_cold_leaves(size: u64, options: StoreOptions) -> World {
    let mut world = World::new(size, 1, options);
    world.create(CHUNK, VOLUME.0, 600).unwrap();
    for first in [0, 256, 512] {
        world.call(write(CHUNK, first, 8, 1, false)).unwrap();
    }
    world.upgrade();
    world
}

#[test]
fn a_write_and_its_replay_need_no_leaf() {
    let mut world = with_cold_leaves(16 << 20, uncached());
    let used = world.store.stats().used_bytes;
    world.disk.inject(Fault::Hang { kind: OpKind::Read, nth: 0 });
    world.call(write(CHUNK, 1, 2, 2, true)).unwrap();
    world.call(write(CHUNK, 2, 1, 3, true)).unwrap();
    world.disk.lift_faults();
    world.options = options();
    world.open().unwrap();
    let stats = world.store.stats();
    assert_eq!((stats.deltas, stats.cached_leaves, stats.used_bytes), (2, 0, used));
    assert_eq!(world.read_stamps(ChunkId(CHUNK), 0, 4), Ok(vec![1, 2, 3, 1]));
    assert_eq!(world.store.stats().deltas, 2, "a read merges nothing");
}

#[test]
fn a_new_version_reaches_an_unsettled_delta_also_in_a_replay() {
    let chunk = ChunkId(CHUNK);
    let mut world = with_cold_leaves(16 << 20, uncached());
    world.call(StoreRequest::Settle { volume: VOLUME, epoch: Epoch(1), sequence: Sequence(1) }).unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    world.call(write(CHUNK, 300, 1, 2, false)).unwrap();
    assert_eq!(world.store.stats().deltas, 1);
    world.call(StoreRequest::SetVersion { chunk, version: ChunkVersion(5) }).unwrap();
    for _ in 0..2 {
        let listed =
            world.call(StoreRequest::ChangedSince { chunk, version: ChunkVersion(4), from_block: 0, limit: 9 });
        let ranges = vec![ChangedRange { first_block: 300, block_count: 1, mapped: true }];
        assert_eq!(listed, Ok(StoreReply::Changed { ranges, next: None }));
        world.open().unwrap();
    }
}

#[test]
fn a_chunk_whose_only_data_is_a_delta_is_not_empty() {
    let mut world = with_cold_leaves(16 << 20, uncached());
    world.call(unmap(CHUNK, 0, 600, 2)).unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    world.call(write(CHUNK, 9, 1, 3, false)).unwrap();
    world.call(StoreRequest::SetTag { chunk: ChunkId(CHUNK), tag: vec![1] }).unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    world.open().unwrap();
    assert_eq!((world.store.stats().deltas, world.store.chunk(ChunkId(CHUNK)).unwrap().mapped_blocks), (1, 1));
    world.call(unmap(CHUNK, 9, 1, 4)).unwrap();
    assert_eq!(world.store.stats().data_bytes, 0);
}

#[test]
fn a_deferred_write_recovers_a_block_that_was_declared_lost() {
    let chunk = ChunkId(CHUNK);
    let mut world = with_cold_leaves(16 << 20, uncached());
    let version = ChunkVersion(1);
    let loss = StoreRequest::GiveUp { chunk, version, epoch: Epoch(1), sequence: Sequence(5), block: 3, checksum: 7 };
    world.call(loss).unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    world.open().unwrap();
    assert!(world.store.tail(VOLUME).any(|entry| entry.given_up));
    world.call(write(CHUNK, 3, 1, 6, false)).unwrap();
    assert_eq!(world.store.stats().deltas, 1);
    assert!(!world.store.is_given_up(chunk, 3) && !world.store.tail(VOLUME).any(|entry| entry.given_up));
}

#[test]
fn a_chunk_with_many_deltas_is_merged_before_the_sweep_is_due() {
    let mut world = World::new(1 << 30, 1, uncached().for_solid_state(1 << 30));
    world.create(CHUNK, VOLUME.0, 1024).unwrap();
    for first in (0..1024).step_by(256) {
        world.call(write(CHUNK, first, 1, 1, false)).unwrap();
    }
    world.upgrade();
    for (first, deltas) in [(0, 256), (256, 512), (512, 768), (768, 0)] {
        world.call(write(CHUNK, first, 256, 2, false)).unwrap();
        assert_eq!(world.store.stats().deltas, deltas);
    }
    assert_eq!(world.store.stats().data_bytes, 4 << 20);
}

/// Fills a store whose sweep cannot keep up, and returns how many blocks have fitted.
fn blocks_that_fit(deltas_max: u64) -> u32 {
    let mut world = with_cold_leaves(16 << 20, StoreOptions { deltas_max, ..uncached() });
    world.create(1, VOLUME.0, 4096).unwrap();
    // A repair is never deferred.
    world.call(write(CHUNK, 0, 200, 0, false)).unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    world.call(write(CHUNK, 0, 150, 4, false)).unwrap();
    assert_eq!(world.store.stats().deltas, deltas_max.min(150));
    world.disk.inject(Fault::Hang { kind: OpKind::Read, nth: 0 });
    let mut block = 0;
    loop {
        let token = world.submit(write(1, block, 64, 5, false));
        world.settle();
        if !world.answers.contains_key(&token) {
            world.disk.lift_faults();
            world.settle();
        }
        if world.answers[&token] == Err(StoreError::NoSpace) {
            break;
        }
        block += 64;
        // The leaves of this chunk stay in memory, so only the sweep reads.
        world.store.set_memory(64 << 20);
    }
    world.disk.lift_faults();
    for stamp in 6..20 {
        world.call(StoreRequest::Checkpoint).unwrap();
        world.open().unwrap();
        world.call(write(CHUNK, 0, 200, stamp, false)).expect("I16: a full store takes overwrites");
    }
    assert!(world.doctor(true).is_healthy());
    block
}

pub fn deltas_cost_no_capacity() {
    assert_eq!(blocks_that_fit(1000), blocks_that_fit(0));
}

#[test]
fn a_store_with_deltas_holds_as_much_as_one_without_and_then_takes_overwrites() {
    deltas_cost_no_capacity();
}

#[test]
fn a_store_that_is_only_read_merges_nothing_and_a_failed_read_pauses_the_sweep() {
    let mut world = with_cold_leaves(16 << 20, uncached());
    world.call(write(CHUNK, 0, 4, 2, true)).unwrap();
    world.options.deltas_max = 0;
    world.open().unwrap();
    world.dump();
    assert_eq!(world.store.stats().deltas, 4);
    world.disk.inject(Fault::Fail { kind: OpKind::Read, nth: 0, forever: true });
    world.create(1, VOLUME.0, 1).unwrap();
    assert!(matches!(world.notices[..], [Notice::ReadFailed(_), Notice::ReadFailed(_)]), "{:?}", world.notices);
    world.disk.lift_faults();
    world.call(write(1, 0, 1, 3, true)).unwrap();
    assert_eq!(world.store.stats().deltas, 0);
    assert_eq!(world.read_stamps(ChunkId(CHUNK), 3, 2), Ok(vec![2, 1]));
}

#[test]
fn a_store_keeps_format_one_until_it_is_upgraded_and_then_changes_all_superblocks() {
    let versions = |world: &World| [0, 1, 256, 257].map(|slot| world.disk.peek(slot * 4096, 4096)[16]);
    let mut world = World::new(16 << 20, 1, uncached());
    world.create(CHUNK, VOLUME.0, 600).unwrap();
    for stamp in 1..=3 {
        world.call(write(CHUNK, 0, 1, stamp, false)).unwrap();
        world.call(StoreRequest::Checkpoint).unwrap();
    }
    let before = world.store.stats();
    assert_eq!((versions(&world), before.deltas), ([1; 4], 0));
    world.store.upgrade_format();
    while world.store.stats().format_version == 1 {
        world.step();
        world.turn();
    }
    assert_eq!(world.notices, [Notice::FormatChanged { version: 2 }]);
    let mut killed = World::on(world.disk.clone(), 1, uncached());
    killed.disk.kill(&mut killed.rng);
    assert!(versions(&killed).contains(&1));
    killed.open().unwrap();
    for world in [&mut world, &mut killed] {
        world.settle();
        assert_eq!((versions(world), world.store.stats().free_bytes), ([2; 4], before.free_bytes));
    }
}

#[test]
fn an_idle_store_merges_its_deltas_and_then_counts_the_holes_that_they_have_filled() {
    let mut world = with_cold_leaves(16 << 20, uncached());
    let used = world.store.stats().used_bytes;
    let deltas_at = |world: &mut World, seconds| {
        world.store.merge_if_idle(Instant(0) + Duration::from_secs(seconds));
        world.settle();
        world.store.stats().deltas
    };
    for stamp in 2..=102 {
        world.call(write(CHUNK, 100 + stamp as u32 % 3, 1, stamp, false)).unwrap();
    }
    assert_eq!([0, 10].map(|seconds| deltas_at(&mut world, seconds)), [3, 3], "it was busy");
    world.call(write(CHUNK, 100, 1, 103, true)).unwrap();
    assert_eq!([19, 20].map(|seconds| deltas_at(&mut world, seconds)), [3, 0]);
    // A restart undoes the merge, and then no write wakes the sweep.
    world.open().unwrap();
    assert_eq!([30, 39, 40].map(|seconds| deltas_at(&mut world, seconds)), [3, 3, 0]);
    assert_eq!(world.store.stats().used_bytes, used + 3 * 4096);
}

#[test]
fn a_store_that_fills_faster_than_it_merges_holds_up_no_fence_and_no_overwrite() {
    const SIZE: u64 = 192 << 20;
    let mut world = with_cold_leaves(SIZE, uncached().for_solid_state(SIZE));
    for first in [0, 256] {
        world.call(write(CHUNK, first, 140, 2, false)).unwrap();
    }
    world.store.set_memory(64 << 20);
    world.create(1, VOLUME.0, CHUNK_BLOCKS_MAX).unwrap();
    world.disk.inject(Fault::Fail { kind: OpKind::Read, nth: 0, forever: true });
    let mut request = write(1, 0, 256, 3, false);
    while world.call(request.clone()).is_ok() {
        let StoreRequest::Write { first_block, .. } = &mut request else { unreachable!() };
        *first_block += 256;
    }
    world.disk.lift_faults();
    world.disk.inject(Fault::Hang { kind: OpKind::Read, nth: 0 });
    let refused = world.submit(request);
    world.turn();
    assert_eq!((world.answers.remove(&refused), world.store.stats().deltas), (Some(Err(StoreError::NoSpace)), 280));
    world.call(StoreRequest::Fence { volume: FENCED, epoch: Epoch(1) }).unwrap();
    world.call(write(1, 0, 256, 4, true)).unwrap();
}
