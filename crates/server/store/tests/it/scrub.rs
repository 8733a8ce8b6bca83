//! The scrub in the disk's order.

use crate::crash::seeds;
use crate::deltas::uncached;
use crate::forged::{page, word};
use crate::harness::*;
use cairn_env_sim::SimDisk;
use cairn_stdx::Rng;
use cairn_stdx::checksum::crc64;
use cairn_store::*;
use cairn_types::*;

const CHUNK: ChunkId = ChunkId(1);

fn has_ended(answer: Answer) -> bool {
    matches!(answer.unwrap(), StoreReply::Scrubbed { has_ended: true, .. })
}

/// Returns the blocks that a pass reports.
fn pass(world: &mut World) -> Vec<u32> {
    world.notices.clear();
    let mut begins_pass = true;
    while !has_ended(world.call(StoreRequest::ScrubDisk { begins_pass })) {
        begins_pass = false;
    }
    let mut reported = Vec::new();
    for notice in &world.notices {
        if let Notice::Corrupt { blocks, .. } = notice {
            reported.extend_from_slice(blocks);
        }
    }
    reported.sort_unstable();
    reported.dedup();
    reported
}

/// The data spans two regions. Block 7 is a delta with stamp 2.
fn with_data(options: StoreOptions) -> World {
    let mut world = World::new(16 << 20, 1, options);
    world.create(1, 1, 2048).unwrap();
    for first in (0..1280).step_by(256) {
        world.call(write(1, first, 256, 1, false)).unwrap();
    }
    world.upgrade();
    world.call(write(1, 7, 1, 2, true)).unwrap();
    assert_eq!(world.store.stats().deltas, 1);
    world
}

fn offset_of(disk: &SimDisk, is_wanted: impl Fn(&[u8]) -> bool) -> u64 {
    disk.written_pages().into_iter().find(|slot| is_wanted(&page(disk, *slot))).unwrap() * 4096
}

pub fn find_damaged_blocks() {
    let mut world = with_data(uncached());
    let place = |block, stamp| offset_of(&world.disk, |bytes| bytes == block_of(CHUNK, block, stamp));
    let delta = place(7, 2);
    let [first, second, last] = [300, 301, 1279].map(|block| place(block, 1));
    pass(&mut world);
    assert_eq!(world.notices, []);
    world.disk.poke(first, &block_of(CHUNK, 301, 1));
    world.disk.poke(second, &block_of(CHUNK, 300, 1));
    assert_eq!(pass(&mut world), [300, 301]);
    world.disk.rot(delta, 0);
    world.disk.spoil(last);
    assert_eq!(pass(&mut world), [7, 300, 301, 1279]);
}

#[test]
fn a_pass_names_exchanged_corrupt_and_unreadable_blocks_and_no_others() {
    find_damaged_blocks();
}

#[test]
fn a_corrupt_leaf_is_rewritten_from_its_copy_and_reported_without_one() {
    for index_copy_bytes in [0, 1 << 20] {
        let mut world = with_data(StoreOptions { index_copy_bytes, ..uncached() });
        let first_checksum = crc64(&block_of(CHUNK, 0, 1));
        world.disk.rot(offset_of(&world.disk, |bytes| word(bytes, 0) == first_checksum), 0);
        if index_copy_bytes == 0 {
            assert_eq!(pass(&mut world).len(), 255);
            continue;
        }
        assert_eq!(pass(&mut world).len(), 0);
        assert!(matches!(world.notices[..], [Notice::RegionsDiffer { count: 1, .. }]), "{:?}", world.notices);
        assert!(world.doctor(true).is_healthy());
        world.open().unwrap();
        assert_eq!(world.read_stamps(CHUNK, 6, 2), Ok(vec![1, 2]));
    }
}

fn random_change(rng: &mut Rng, stamp: u64) -> StoreRequest {
    let chunk = ChunkId(1 + rng.below(4));
    let block = (256 * rng.below(3) + rng.below(24)) as u32;
    let version = ChunkVersion(1);
    let epoch = Epoch(1);
    match rng.below(50) {
        0 => StoreRequest::DeleteChunk { chunk },
        1..=5 => create(chunk.0, 1, 1024),
        6..=8 => unmap(chunk.0, block, 3, stamp),
        9..=11 => StoreRequest::Checkpoint,
        12..=13 => StoreRequest::Compact,
        14 => StoreRequest::GiveUp { chunk, version, epoch, sequence: Sequence(0), block, checksum: 7 },
        15..=18 => StoreRequest::Settle { volume: VolumeId(1), epoch, sequence: Sequence(stamp) },
        _ => write(chunk.0, block, 2, stamp, false),
    }
}

/// The disk also panics if a slot is written while a scrub reads it.
#[test]
fn changes_during_a_pass_cause_no_suspicion() {
    for seed in 0..seeds(6) {
        let mut rng = Rng::new(seed);
        let mut world = World::new(16 << 20, seed, StoreOptions { deltas_max: 100, ..tight_options() });
        if seed % 3 > 0 {
            world.upgrade();
        }
        let mut disk_step = world.submit(StoreRequest::ScrubDisk { begins_pass: true });
        let mut mirror_step = world.submit(StoreRequest::ScrubMirrors);
        let mut passes = 0;
        for stamp in 1..1500 {
            world.submit(random_change(&mut rng, stamp));
            for _ in 0..rng.below(24) {
                world.turn();
                world.step();
            }
            if let Some(answer) = world.answers.remove(&disk_step) {
                let begins_pass = has_ended(answer);
                passes += u32::from(begins_pass);
                disk_step = world.submit(StoreRequest::ScrubDisk { begins_pass });
            }
            if world.answers.remove(&mirror_step).is_some() {
                mirror_step = world.submit(StoreRequest::ScrubMirrors);
            }
        }
        assert_eq!(world.notices, [], "seed {seed}");
        assert!(passes > 10, "{passes}");
    }
}
