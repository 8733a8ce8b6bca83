//! Checkpoints that take many turns, while the state goes on changing.

use crate::enumerate::Explorer;
use crate::harness::*;
use crate::model::*;
use cairn_env::IoId;
use cairn_store::*;
use cairn_types::*;

/// Changed before the checkpoint, and captured in its first turn.
const CAPTURED: u64 = 1;
/// Changed before the checkpoint, and reached later by the sweep.
const FROZEN: u64 = 2;
/// Unchanged, but in the same page.
const CLEAN: u64 = 3;
const CHANGES: u64 = 4;

fn one_page_a_turn() -> StoreOptions {
    StoreOptions { checkpoint_slots_max: 1, ..options() }
}

fn change(kind: u64, chunk: u64, stamp: u64) -> StoreRequest {
    match kind {
        0 => write(chunk, 255, 3, stamp, true),
        1 => unmap(chunk, 0, 260, stamp),
        2 => StoreRequest::SetVersion { chunk: ChunkId(chunk), version: ChunkVersion(stamp) },
        _ => StoreRequest::DeleteChunk { chunk: ChunkId(chunk) },
    }
}

/// A store whose checkpoint has issued its first write, and that write.
fn with_running_checkpoint(seed: u64) -> (Checked, Vec<IoId>) {
    let mut checked = Checked::new(World::new(16 << 20, seed, one_page_a_turn()));
    for chunk in [CAPTURED, FROZEN, CLEAN] {
        checked.submit(create(chunk, VOLUME.0, 260));
        checked.settle();
        checked.submit(write(chunk, 254, 2, chunk, true));
        checked.settle();
    }
    checked.submit(StoreRequest::Checkpoint);
    checked.settle();
    for chunk in [CAPTURED, FROZEN] {
        checked.submit(write(chunk, 255, 2, 10 + chunk, true));
        checked.settle();
    }
    checked.submit(StoreRequest::Checkpoint);
    checked.turn();
    let pending: Vec<IoId> = checked.world.disk.pending().collect();
    assert_eq!(pending.len(), 1, "a turn writes one page");
    (checked, pending)
}

/// Each change of each chunk, after each write of the checkpoint, cut at each later point.
pub fn enumerate() {
    const WRITES_MAX: u64 = 10;
    let mut explorer = Explorer::of_a_sample(3 * CHANGES * WRITES_MAX * 1000);
    for chunk in [CAPTURED, FROZEN, CLEAN] {
        for kind in 0..CHANGES {
            for writes_before in 0..WRITES_MAX {
                let (mut checked, _) = with_running_checkpoint(writes_before);
                for _ in 0..writes_before {
                    checked.step();
                    checked.turn();
                }
                checked.submit(change(kind, chunk, 20));
                checked.turn();
                while checked.step() {
                    checked.turn();
                    explorer.explore(&checked);
                }
                checked.crash(Crash::PowerCut);
                let report = checked.world.doctor(false);
                assert!(report.is_healthy(), "I10: {report}");
            }
        }
    }
    println!("{} crash states visited", explorer.visited);
    assert!(explorer.visited > 500);
}

#[test]
fn every_crash_state_of_a_change_during_a_checkpoint_keeps_every_promise() {
    enumerate();
}

#[test]
fn a_chunk_is_deleted_and_created_again_while_a_checkpoint_holds_its_leaves() {
    for chunk in [CAPTURED, FROZEN, CLEAN] {
        let (Checked { mut world, .. }, held) = with_running_checkpoint(chunk);
        let generation = world.store.stats().generation;
        for request in [change(3, chunk, 0), create(chunk, VOLUME.0, 10), write(chunk, 9, 1, 30, true)] {
            let token = world.submit(request);
            world.settle_except(&held);
            assert!(matches!(world.answers.remove(&token), Some(Ok(_))), "a checkpoint holds back no change");
        }
        world.settle();
        assert_eq!(world.store.stats().generation, generation + 1);
        let mut crashed = World::on(world.disk.clone(), 1, options());
        world.call(StoreRequest::Checkpoint).unwrap();
        for world in [&mut crashed, &mut world] {
            world.open().unwrap();
            assert_eq!(world.read_stamps(ChunkId(chunk), 8, 2), Ok(vec![0, 30]));
            assert!(world.doctor(true).is_healthy());
        }
    }
}

#[test]
fn a_checkpoint_has_the_tags_of_its_snapshot() {
    let (Checked { mut world, .. }, held) = with_running_checkpoint(1);
    for chunk in [CAPTURED, FROZEN, CLEAN] {
        for length in [TAG_BYTES_MAX, 100] {
            world.submit(StoreRequest::SetTag { chunk: ChunkId(chunk), tag: vec![0xee; length] });
        }
    }
    world.settle_except(&held);
    world.settle();
    let superblock = world.disk.peek(world.store.stats().generation % 2 * 4096, 4096);
    let page = world.disk.peek(u64::from_le_bytes(superblock[160..168].try_into().unwrap()) * 4096, 4096);
    let has = |tag: &[u8]| page.windows(tag.len()).any(|window| window == tag);
    assert!(has(&[CAPTURED as u8; 5]) && has(&[FROZEN as u8; 5]) && has(&[CLEAN as u8; 5]) && !has(&[0xee; 5]));
    world.open().unwrap();
    assert_eq!(world.store.chunk(ChunkId(FROZEN)).unwrap().tag, [0xee; 100]);
}

#[test]
fn a_checkpoint_goes_on_after_a_slice_that_writes_nothing() {
    let mut world = World::new(64 << 20, 1, options());
    for chunk in 1..=2000 {
        world.submit(create(chunk, VOLUME.0, 1));
    }
    world.settle();
    let token = world.submit(StoreRequest::Checkpoint);
    world.turn();
    // Only completions bring turns, as on an idle server.
    while world.step() {
        world.turn();
    }
    assert_eq!(world.answers.remove(&token), Some(Ok(StoreReply::Done)));
    let report = world.open().unwrap();
    assert_eq!((report.chunks, report.groups_replayed), (2000, 0));
}

#[test]
fn a_long_tail_is_settled_over_several_turns_or_before_a_request_that_depends_on_it() {
    const WRITES: u64 = 1000;
    let mut world = World::new(64 << 20, 1, options());
    world.create(1, VOLUME.0, WRITES as u32).unwrap();
    for stamp in 1..=WRITES {
        world.submit(write(1, stamp as u32 - 1, 1, stamp, false));
    }
    world.settle();
    world.submit(StoreRequest::Settle { volume: VOLUME, epoch: Epoch(1), sequence: Sequence(WRITES - 1) });
    let mut left = WRITES;
    for _ in 0..2 {
        world.turn();
        let before = std::mem::replace(&mut left, world.store.stats().tail_entries);
        assert!((250..260).contains(&(before - left)), "{left} after {before}");
        assert_eq!(world.store.settled(VOLUME), (Epoch(1), Sequence(WRITES - left)));
        world.submit(StoreRequest::Flush);
    }
    world.submit(StoreRequest::SetVersion { chunk: ChunkId(1), version: ChunkVersion(2) });
    assert_eq!(world.store.stats().tail_entries, 1);
}
