//! Damaged and forged structures of format 2, as opening, salvage and `doctor` see them.

use super::{CHUNK, uncached, with_cold_leaves};
use crate::crash::seeds;
use crate::forged::{SUPERBLOCKS, mutate, page, seal, try_everything, word};
use crate::harness::*;
use cairn_env_sim::SimDisk;
use cairn_stdx::Rng;
use cairn_stdx::checksum::crc64;
use cairn_store::*;
use cairn_types::*;

/// For each new tree, the offsets of the roots that lead from the superblock to its only page.
const PATHS: [(&str, &[usize]); 3] =
    [("patch tree", &[256]), ("delta directory", &[280]), ("delta log", &[280, 24 * CHUNK as usize])];

/// Blocks 1 and 2 are deltas of the checkpoint, with stamp 2.
pub fn with_logged_deltas() -> World {
    let mut world = with_cold_leaves(16 << 20, uncached());
    world.call(write(CHUNK, 1, 2, 2, false)).unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    assert_eq!(world.doctor(false).deltas, 2);
    world
}

fn newest_superblock(world: &World) -> u64 {
    world.store.stats().generation % 2
}

fn slot_of(disk: &SimDisk, block: u32, stamp: u64) -> u64 {
    let wanted = block_of(ChunkId(CHUNK), block, stamp);
    disk.written_pages().into_iter().find(|slot| page(disk, *slot) == wanted).unwrap()
}

#[test]
fn the_scrub_and_the_doctor_check_the_data_of_a_delta_and_not_what_it_hides() {
    let mut world = with_logged_deltas();
    world.disk.rot(slot_of(&world.disk, 1, 1) * 4096, 0);
    let report = world.doctor(true);
    assert!(report.is_healthy() && report.blocks == 24, "{report}");
    world.disk.rot(slot_of(&world.disk, 2, 2) * 4096, 0);
    assert!(world.doctor(true).findings[0].detail.ends_with("block 2: checksum mismatch"));
    let verified = world.call(StoreRequest::Verify { chunk: ChunkId(CHUNK), from_block: 0, limit: 8 });
    assert_eq!(verified, Ok(StoreReply::Verified { bad: vec![2], next: Some(8) }));
}

#[test]
fn deltas_outlive_their_leaf() {
    let harms: [fn(&mut SimDisk, u64); 2] = [|disk, offset| disk.rot(offset, 0), SimDisk::spoil];
    for harm in harms {
        let mut world = with_logged_deltas();
        let first_checksum = crc64(&block_of(ChunkId(CHUNK), 0, 1));
        let is_leaf = |slot: &u64| word(&page(&world.disk, *slot), 0) == first_checksum;
        let leaf = world.disk.written_pages().into_iter().find(is_leaf).unwrap();
        harm(&mut world.disk, leaf * 4096);
        assert_eq!(world.read_stamps(ChunkId(CHUNK), 1, 2), Ok(vec![2, 2]));
        world.notices.clear();
        world.options.deltas_max = 0;
        world.open().unwrap();
        world.call(write(CHUNK, 300, 1, 3, false)).unwrap();
        assert_eq!(world.store.stats().deltas, 0);
        let blocks = (0..1).chain(3..256).collect();
        assert!(world.notices.contains(&Notice::Corrupt { chunk: ChunkId(CHUNK), blocks }));
        assert_eq!(world.read_stamps(ChunkId(CHUNK), 1, 2), Ok(vec![2, 2]));
        assert!(matches!(world.read_stamps(ChunkId(CHUNK), 0, 1), Err(StoreError::Corrupt { .. })));
    }
}

#[test]
fn a_salvage_keeps_the_deltas_from_before_the_damage() {
    let mut world = with_logged_deltas();
    for stamp in 3..=6 {
        world.call(write(CHUNK, stamp as u32, 1, stamp, true)).unwrap();
    }
    let header = slot_of(&world.disk, 4, 4) - 1;
    world.disk.rot(header * 4096 + 200, 0);
    assert!(matches!(world.open(), Err(OpenError::LogDamaged { .. })));
    world.salvage().unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    world.open().unwrap();
    assert_eq!(world.read_stamps(ChunkId(CHUNK), 0, 7), Ok(vec![1, 2, 2, 3, 1, 1, 1]));
    let report = world.doctor(true);
    assert!(report.is_healthy() && report.deltas == 3, "{report}");
}

#[test]
fn a_salvage_replays_deferred_writes_when_the_superblocks_of_format_two_are_lost() {
    let mut world = World::new(16 << 20, 1, uncached());
    world.create(CHUNK, 5, 600).unwrap();
    world.call(write(CHUNK, 0, 2, 1, true)).unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    let old = world.disk.clone();
    world.upgrade();
    world.call(write(CHUNK, 1, 1, 2, true)).unwrap();
    assert_eq!(world.store.stats().deltas, 1);
    for slot in SUPERBLOCKS {
        world.disk.poke(slot * 4096, &page(&old, slot));
    }
    assert!(matches!(world.open(), Err(OpenError::SuperblockLost { .. })));
    world.salvage().unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    assert_eq!(world.read_stamps(ChunkId(CHUNK), 0, 2), Ok(vec![1, 2]));
    assert!(world.doctor(true).is_healthy());
}

/// Changes the page at the end of `path`, and corrects the checksums that lead to it from `bytes`.
fn forge(disk: &mut SimDisk, bytes: &mut [u8], path: &[usize], rng: &mut Rng) {
    let Some((root, rest)) = path.split_first() else {
        let start = bytes.iter().position(|byte| *byte != 0).unwrap();
        return mutate(bytes, rng, start, start + 64);
    };
    let slot = word(bytes, root + 8);
    let old = page(disk, slot);
    let mut new = old.clone();
    forge(disk, &mut new, rest, rng);
    disk.poke(slot * 4096, &new);
    let checksum = word(bytes, root + 16) ^ crc64(&old) ^ crc64(&new);
    bytes[root + 16..root + 24].copy_from_slice(&checksum.to_le_bytes());
}

#[test]
fn forged_deltas_and_patches_never_make_the_store_panic() {
    let world = with_logged_deltas();
    for seed in 0..seeds(200) {
        let mut rng = Rng::new(seed);
        let mut disk = world.disk.clone();
        let mut superblock = page(&disk, newest_superblock(&world));
        match PATHS.get(seed as usize % 4) {
            Some((_, path)) => forge(&mut disk, &mut superblock, path, &mut rng),
            None => mutate(&mut superblock, &mut rng, 256, 304),
        }
        for slot in SUPERBLOCKS {
            seal(&mut disk, slot, superblock.clone());
        }
        try_everything(disk);
    }
}

#[test]
fn a_newer_format_is_not_called_damage() {
    let mut world = with_logged_deltas();
    for slot in SUPERBLOCKS {
        let mut superblock = page(&world.disk, slot);
        superblock[16] += 1;
        seal(&mut world.disk, slot, superblock);
    }
    for text in [world.doctor(false).to_string(), world.open().unwrap_err().to_string()] {
        assert!(text.contains("format version 3") && text.contains("newer release"), "{text}");
        assert!(!text.contains("DAMAGE") && !text.contains("remove") && !text.contains("format it"), "{text}");
    }
}
