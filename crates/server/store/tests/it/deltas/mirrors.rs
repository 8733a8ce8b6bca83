//! Each page of the trees of format 2 has two copies.

use super::damage::with_logged_deltas;
use super::{CHUNK, uncached, with_cold_leaves};
use crate::forged::{page, word};
use crate::harness::*;
use cairn_env_sim::SimDisk;
use cairn_store::doctor::Severity;
use cairn_store::*;
use cairn_types::*;

/// A store whose log has two pages, and the offsets of both copies of each mirrored page.
fn with_mirrored_pages() -> (SimDisk, [(&'static str, [u64; 2]); 5]) {
    let mut world = with_logged_deltas();
    world.call(write(CHUNK, 2, 1, 3, false)).unwrap();
    world.call(StoreRequest::Checkpoint).unwrap();
    let copies = |parent: u64, places: [usize; 2]| places.map(|at| word(&page(&world.disk, parent / 4096), at) * 4096);
    let superblock = world.store.stats().generation % 2 * 4096;
    let directory = copies(superblock, [288, 312]);
    let pointers = copies(directory[0], [24 * CHUNK as usize + 8, 24 * 61 + 8 * CHUNK as usize]);
    let pages = [
        ("patch tree", copies(superblock, [264, 304])),
        ("delta directory", directory),
        ("delta log", pointers),
        ("delta log", copies(pointers[0], [0, 16])),
        ("delta log", copies(pointers[0], [24, 40])),
    ];
    (world.disk, pages)
}

fn opened(disk: &SimDisk, seed: u64) -> World {
    let mut world = World::on(disk.clone(), seed, uncached());
    world.open().unwrap();
    world
}

fn assert_whole(world: &mut World) {
    assert_eq!(world.read_stamps(ChunkId(CHUNK), 0, 4), Ok(vec![1, 2, 3, 1]));
    let report = world.doctor(true);
    assert!(report.is_healthy(), "{report}");
}

pub fn damage_each_copy() {
    let harms: [fn(&mut SimDisk, u64); 2] = [|disk, offset| disk.rot(offset + 9, 0), SimDisk::spoil];
    let starts: [fn(&mut World); 3] = [|_| {}, |world| _ = world.open().unwrap(), |world| _ = world.salvage().unwrap()];
    let (disk, pages) = with_mirrored_pages();
    for (structure, offset) in pages.into_iter().flat_map(|(name, copies)| copies.map(|offset| (name, offset))) {
        let mut world = opened(&disk, 1);
        world.disk.rot(offset, 0);
        let finding = world.doctor(false).findings.remove(0);
        assert_eq!((finding.severity, finding.structure, finding.offset), (Severity::Damage, structure, offset));
        for (harm, start) in harms.into_iter().flat_map(|harm| starts.map(|start| (harm, start))) {
            let mut world = opened(&disk, 1);
            harm(&mut world.disk, offset);
            start(&mut world);
            world.scrub_mirrors();
            world.scrub_mirrors();
            world.notices.retain(|notice| !matches!(notice, Notice::ReadFailed(_)));
            assert_eq!(world.notices, [Notice::PageRepaired { structure, offset }]);
            assert_whole(&mut world);
        }
    }
}

#[test]
fn one_damaged_copy_loses_nothing_and_is_found_and_repaired() {
    damage_each_copy();
}

pub fn damage_both_copies() {
    let (disk, pages) = with_mirrored_pages();
    for (structure, [offset, mirror]) in pages {
        assert!(offset.abs_diff(mirror) >= 1 << 20);
        let mut world = opened(&disk, 1);
        world.disk.rot(offset + 4000, 0);
        world.disk.rot(mirror + 4000, 1);
        world.scrub_mirrors();
        assert_eq!(world.notices, [Notice::PageLost { structure, offset }]);
        let finding = world.doctor(false).findings.remove(0);
        assert_eq!((finding.severity, finding.structure, finding.offset), (Severity::Fatal, structure, offset));
        let refusal = OpenError::Damaged { structure, offset, detail: finding.detail };
        assert_eq!(world.open(), Err(refusal.clone()));
        assert_eq!(world.salvage(), Err(refusal));
    }
}

#[test]
fn two_damaged_copies_are_named_and_never_give_old_data() {
    damage_both_copies();
}

#[test]
fn a_repair_beside_a_checkpoint_may_be_cut_at_any_point() {
    let (disk, pages) = with_mirrored_pages();
    for offset in pages.into_iter().flat_map(|(_, copies)| copies) {
        for steps in 0..30 {
            let mut world = opened(&disk, offset + steps);
            world.disk.rot(offset, 0);
            world.call(write(CHUNK, 300, 1, 4, false)).unwrap();
            world.submit(StoreRequest::ScrubMirrors);
            world.submit(StoreRequest::Checkpoint);
            for _ in 0..steps {
                world.turn();
                world.step();
            }
            world.disk.power_cut(&mut world.rng);
            world.open().unwrap();
            world.scrub_mirrors();
            assert_whole(&mut world);
        }
    }
}

#[test]
fn a_log_with_two_levels_of_pointers_opens() {
    let mut world = with_cold_leaves(1 << 30, uncached().for_solid_state(1 << 30));
    for block in 0..175 {
        world.call(write(CHUNK, block, 1, 2, false)).unwrap();
        world.call(StoreRequest::Checkpoint).unwrap();
    }
    world.open().unwrap();
    world.scrub_mirrors();
    assert_eq!(world.notices, []);
    assert_eq!(world.store.stats().deltas, 175);
    assert_eq!(world.read_stamps(ChunkId(CHUNK), 0, 175), Ok(vec![2; 175]));
}
