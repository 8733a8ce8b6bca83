//! Index leaves in memory keep to their bound, whatever the data looks like and however slow the disk is.

use crate::harness::*;
use cairn_stdx::Rng;
use cairn_store::*;

const VOLUME: u64 = 3;
const CHUNK_BLOCKS: u32 = 16_384;
const CHUNKS: u64 = 8;
/// What may go beyond the bound: leaves of the 32 writes under way: loaded, changed, and copied for a checkpoint.
const UNDER_WAY_BYTES: u64 = 3 * 32 * 4400;

/// Random writes of `blocks` blocks, 32 at a time, while the disk does only some of its work; returns the most bytes
/// leaves ever took beyond the bound.
fn excess_of_random_writes(world: &mut World, blocks: u32, rounds: u64) -> u64 {
    let mut rng = Rng::new(u64::from(blocks));
    let mut excess = 0;
    let mut stamp = 0;
    let mut open = 0;
    for _ in 0..rounds {
        while open < 32 {
            stamp += 1;
            open += 1;
            let first = rng.below(u64::from(CHUNK_BLOCKS / blocks)) as u32 * blocks;
            world.submit(write(1 + rng.below(CHUNKS), first, blocks, 0, false));
        }
        world.turn();
        for _ in 0..1 + rng.below(40) {
            world.step();
        }
        let answers = std::mem::take(&mut world.answers);
        assert!(answers.values().all(Result::is_ok), "{answers:?}");
        open -= answers.len();
        let stats = world.store.stats();
        excess = excess.max(stats.leaf_bytes.saturating_sub(stats.leaf_bytes_max));
    }
    assert!(stamp > rounds, "writes went on");
    world.settle();
    world.answers.clear();
    excess
}

#[test]
fn leaves_keep_to_their_bound_with_sparse_and_with_dense_data() {
    let options = StoreOptions { cache_bytes: 512 << 10, ..options() };
    let mut world = World::new(700 << 20, 9, options);
    for chunk in 1..=CHUNKS {
        world.create(chunk, VOLUME, CHUNK_BLOCKS).unwrap();
    }
    for (blocks, rounds) in [(1, 600), (128, 40), (1, 600)] {
        let excess = excess_of_random_writes(&mut world, blocks, rounds);
        assert!(excess <= UNDER_WAY_BYTES, "{excess} bytes beyond the bound with writes of {blocks} blocks");
    }
    let stats = world.store.stats();
    assert!(stats.leaf_bytes_max < 1 << 20 && stats.leaf_bytes > stats.leaf_bytes_max / 2, "{stats:?}");
    // What a crash leaves to replay fits, too.
    world.disk.power_cut(&mut world.rng);
    world.open().unwrap();
    let stats = world.store.stats();
    assert!(stats.leaf_bytes <= 2 * stats.leaf_bytes_max, "{stats:?}");
    assert!(world.doctor(false).is_healthy());
}

#[test]
fn sparse_leaves_take_little() {
    let mut world = World::new(64 << 20, 1, options());
    for chunk in 1..=CHUNKS {
        world.create(chunk, VOLUME, CHUNK_BLOCKS).unwrap();
        for leaf in 0..CHUNK_BLOCKS / LEAF_BLOCKS {
            world.submit(write(chunk, leaf * LEAF_BLOCKS + leaf, 1, 1, false));
        }
        world.settle();
    }
    let stats = world.store.stats();
    assert_eq!(stats.cached_leaves, CHUNKS * u64::from(CHUNK_BLOCKS / LEAF_BLOCKS));
    assert!(stats.leaf_bytes < stats.cached_leaves * 300, "{stats:?}");
}

#[test]
fn leaves_get_only_what_the_limit_leaves() {
    let mut world = World::new(700 << 20, 9, StoreOptions { cache_bytes: 128 << 10, ..options() });
    world.store.set_memory(64 << 20);
    for chunk in 1..=CHUNKS {
        world.create(chunk, VOLUME, CHUNK_BLOCKS).unwrap();
    }
    excess_of_random_writes(&mut world, 128, 40);
    let free = world.store.stats();
    let limit = free.memory_bytes_min + (32 << 10);
    world.store.set_memory(limit);
    world.call(StoreRequest::Checkpoint).unwrap();
    (0..20).for_each(|_| world.turn());
    assert!(excess_of_random_writes(&mut world, 1, 200) <= UNDER_WAY_BYTES);
    let bound = world.store.stats().leaf_bytes_max;
    assert!(bound < 160 << 10 && free.leaf_bytes_max > 63 << 20, "{bound} after {free:?}");
}

#[test]
fn a_full_disk_of_20_tb_needs_less_than_its_share_of_a_host_with_48_gib() {
    // The bitmaps are proportional to the size.
    let world = World::new(20_000_000_000_000 / 1024 / 4096 * 4096, 1, options());
    let bitmaps = (world.store.stats().memory_bytes_min - options().cache_bytes) * 1024;
    let needed = bitmaps + 20_000_000_000_000 / (64 << 20) * IDLE_CHUNK_BYTES + options().cache_bytes + (64 << 20);
    assert!(needed < (48 << 30) / 32, "{needed}");
}
