//! Generated stores that are large and fragmented.

use crate::harness::*;
use cairn_env_sim::SimDisk;
use cairn_stdx::Rng;
use cairn_store::aged::{AgedStore, CHUNK_LEAVES};
use cairn_store::*;
use cairn_types::*;

fn aged(size: u64, has_leaf: &dyn Fn(u64) -> bool, options: StoreOptions) -> World {
    let mut disk = SimDisk::new(size);
    let config = StoreConfig { cluster: CLUSTER, store_uuid: UUID };
    AgedStore::new(size).write(&config, has_leaf, &mut |offset, bytes| disk.poke(offset, bytes));
    let mut world = World::on(disk, 1, options);
    world.open().unwrap();
    world
}

/// The chunk and the first block of a leaf.
fn place_of(leaf: u64) -> (u64, u32) {
    (1 + leaf / CHUNK_LEAVES, (leaf % CHUNK_LEAVES) as u32 * LEAF_BLOCKS)
}

#[test]
fn a_generated_store_is_four_fifths_full_and_each_used_slot_has_at_most_one_owner() {
    let world = aged(1 << 30, &|_| true, options());
    let percent = world.store.stats().used_bytes * 100 / (1 << 30);
    assert!((79..=80).contains(&percent), "{percent}");
    let report = world.doctor(false);
    assert_eq!((report.chunks, report.blocks), (12, 12 * 16_384));
    assert!(matches!(&report.findings[..], [only] if only.detail.contains("have no owner")), "{report}");
}

#[test]
fn with_a_copy_of_the_index_opening_takes_fewer_than_100_requests_to_the_disk() {
    const SIZE: u64 = 32 << 30;
    let mut world =
        aged(SIZE, &|leaf| leaf == 0, StoreOptions { index_copy_bytes: index_copy_size(SIZE), ..options() });
    assert!(world.disk_requests > 200, "{} with an empty copy", world.disk_requests);
    // The log moves on into the holes.
    for stamp in 1..4 {
        world.call(write(1, 0, 256, stamp, false)).unwrap();
    }
    world.call(StoreRequest::Checkpoint).unwrap();
    world.disk_requests = 0;
    world.open().unwrap();
    assert!(world.disk_requests < 100, "{}", world.disk_requests);
    for stamp in 4..1004 {
        world.call(write(1, 0, 1, stamp, true)).unwrap();
    }
    world.disk_requests = 0;
    assert!(world.open().unwrap().groups_replayed > 1000);
    assert!(world.disk_requests < 100, "{} after a kill", world.disk_requests);
    assert_eq!(world.read_stamps(ChunkId(1), 0, 2), Ok(vec![1003, 3]));
}

#[test]
fn an_index_that_fits_the_memory_is_read_once() {
    const LEAVES: u64 = 768;
    let mut world = aged(1 << 30, &|_| true, StoreOptions { cache_bytes: 1, ..options() });
    world.store.set_memory(4 << 20);
    for (chunk, block) in (0..LEAVES).chain(0..LEAVES).map(place_of) {
        assert_eq!(world.read_stamps(ChunkId(chunk), block, 1), Ok(vec![0]));
    }
    world.call(write(1, 0, 1, 1, false)).unwrap();
    let stats = world.store.stats();
    assert_eq!((stats.leaf_misses, stats.leaf_hits), (LEAVES, LEAVES + 1));
}

/// Its bitmap has more than one batch of pages, and more chunks are written than stay open at a start.
#[test]
fn a_large_store_keeps_random_writes_through_checkpoints_and_a_crash() {
    const CHUNKS: u64 = 1500;
    let is_first = |leaf: u64| leaf.is_multiple_of(CHUNK_LEAVES) && leaf < CHUNKS * CHUNK_LEAVES;
    let options = StoreOptions { dirty_leaves_max: 1000, checkpoint_writes_max: 32, ..options() };
    let mut world = aged(160 << 30, &is_first, options);
    let used = world.store.stats().used_bytes;
    let mut rng = Rng::new(1);
    let mut stamps = vec![0; CHUNKS as usize];
    for stamp in 1..=4000 {
        if stamp == 2000 {
            world.store.upgrade_format();
        }
        let index = rng.below(CHUNKS);
        stamps[index as usize] = stamp;
        world.submit(write(1 + index, 7, 1, stamp, false));
        world.turn();
        for _ in 0..4 {
            world.step();
        }
    }
    world.call(StoreRequest::Flush).unwrap();
    assert!(world.answers.values().all(Result::is_ok));
    assert!(world.store.stats().generation >= 3, "{:?}", world.store.stats());
    world.disk.kill(&mut world.rng);
    assert!(world.open().unwrap().groups_replayed > 0);
    assert_eq!(world.store.stats().used_bytes, used);
    for (chunk, stamp) in (1..).zip(stamps) {
        assert_eq!(world.read_stamps(ChunkId(chunk), 7, 1), Ok(vec![stamp]));
    }
}

/// Its index is six times its memory. The example `sweep` measures a large store.
#[test]
fn random_writes_wait_for_no_leaf_and_share_the_writes_of_the_index() {
    const WRITES: u64 = 9600;
    let options = StoreOptions { cache_bytes: 512 << 10, dirty_leaves_max: 100, is_rotational: false, ..options() };
    let mut world = aged(1 << 30, &|_| true, options);
    world.upgrade();
    let mut rng = Rng::new(1);
    for stamp in 1..=WRITES {
        world.submit(write(1 + rng.below(12), rng.below(16_384) as u32, 1, stamp, false));
        if stamp % 32 == 0 {
            world.settle();
            world.submit(StoreRequest::Settle { volume: aged::VOLUME, epoch: Epoch(1), sequence: Sequence(stamp) });
        }
    }
    assert!(world.answers.values().all(Result::is_ok));
    assert_eq!(world.store.stats().leaf_misses, 0);
    assert!(world.disk.written_bytes < WRITES * 4096 * 3 / 2, "{}", world.disk.written_bytes);
}

/// The bitmap has 256 pages, and so its patches have four.
#[test]
fn slots_that_are_freed_all_over_the_disk_are_written_as_patches() {
    let mut world = aged(32 << 30, &|leaf| leaf < 40, options());
    world.upgrade();
    for leaves in [0..1, 1..20, 20..40] {
        let before = world.disk.written_bytes;
        world.call(unmap(1, leaves.start * LEAF_BLOCKS, leaves.len() as u32 * LEAF_BLOCKS, 1)).unwrap();
        world.call(StoreRequest::Checkpoint).unwrap();
        let written = (world.disk.written_bytes - before) / 4096;
        // Only the last unmap makes the patches overflow.
        assert_eq!(written > 60, leaves.end == 40, "{written} blocks for {leaves:?}");
        let used = world.store.stats().used_bytes;
        world.open().unwrap();
        assert_eq!(world.store.stats().used_bytes, used);
    }
}

/// Frees all 12 chunks of a store whose index is cached. Returns the most that one completion of the disk has freed.
fn most_bytes_freed_at_once(request: fn(u64) -> StoreRequest) -> u64 {
    let mut world = aged(1 << 30, &|_| true, options());
    for (chunk, block) in (0..12 * CHUNK_LEAVES).map(place_of) {
        world.read_stamps(ChunkId(chunk), block, 1).unwrap();
    }
    let tokens: Vec<u64> = (1..=12).map(|chunk| world.submit(request(chunk))).collect();
    let mut most = 0;
    while !tokens.iter().all(|token| world.answers.contains_key(token)) {
        let before = world.store.stats().used_bytes;
        world.turn();
        assert!(world.step(), "the store waits for nothing");
        most = most.max(before.saturating_sub(world.store.stats().used_bytes));
    }
    assert!(world.answers.values().all(Result::is_ok));
    assert!(world.store.stats().used_bytes < 70 << 20);
    most
}

#[test]
fn a_deleted_or_trimmed_volume_is_freed_in_many_steps() {
    assert!(most_bytes_freed_at_once(|chunk| StoreRequest::DeleteChunk { chunk: ChunkId(chunk) }) <= 65 << 20);
    assert!(most_bytes_freed_at_once(|chunk| unmap(chunk, 0, 16_384, chunk)) <= 96 << 20);
}
