//! Chunks whose leaf pointers have left the memory.

use crate::harness::*;
use cairn_env_sim::{Fault, OpKind};
use cairn_stdx::Rng;
use cairn_store::*;
use cairn_types::*;
use std::collections::BTreeMap;

const BLOCKS: u32 = 16_384;
/// A chunk with this block has all its pointers, so that four chunks fill a page.
const LAST: u32 = BLOCKS - 1;

fn settle_tail(world: &mut World, stamp: u64) {
    world.submit(StoreRequest::Settle { volume: VolumeId(3), epoch: Epoch(1), sequence: Sequence(stamp) });
}

/// Random changes of many chunks, with few of them open, against a model.
pub fn churn(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut model = BTreeMap::<u64, BTreeMap<u32, u64>>::new();
    let mut stamp = 0;
    let mut world = World::new(32 << 20, seed, StoreOptions { open_chunks_max: rng.below(8), ..tight_options() });
    if seed % 2 == 1 {
        world.upgrade();
    }
    let mut closed = 0;
    for _ in 0..60 {
        for _ in 0..1 + rng.below(12) {
            stamp += 1;
            let chunks: Vec<u64> = model.keys().copied().collect();
            let chunk = rng.choose(&chunks).copied().filter(|_| chunks.len() >= 30 || rng.chance(1, 2));
            let block = [0, 5000, LAST][rng.below(3) as usize];
            match (chunk, rng.below(10)) {
                (None, _) => _ = (model.insert(stamp, BTreeMap::new()), world.submit(create(stamp, 3, BLOCKS))),
                (Some(it), 0) => {
                    _ = (model.remove(&it), world.submit(StoreRequest::DeleteChunk { chunk: ChunkId(it) }))
                }
                (Some(it), 1) => _ = world.submit(StoreRequest::SetTag { chunk: ChunkId(it), tag: vec![1; 300] }),
                (Some(it), 2) => {
                    _ = (model.get_mut(&it).unwrap().insert(block, 0), world.submit(unmap(it, block, 1, stamp)))
                }
                (Some(it), _) => {
                    model.get_mut(&it).unwrap().insert(block, stamp);
                    world.submit(write(it, block, 1, stamp, false));
                }
            }
            world.turn();
            (0..rng.below(4)).for_each(|_| _ = world.step());
        }
        world.settle();
        settle_tail(&mut world, stamp - rng.below(3).min(stamp));
        world.call(StoreRequest::Flush).unwrap();
        let answers = std::mem::take(&mut world.answers);
        assert!(answers.values().all(Result::is_ok), "{answers:?}");
        if rng.chance(1, 5) {
            world.disk.power_cut(&mut world.rng);
            world.open().unwrap_or_else(|error| panic!("I1: {error}"));
        }
        closed += world.store.stats().chunks - world.store.stats().open_chunks;
        assert_eq!(world.store.stats().chunks, model.len() as u64, "I1");
        for (chunk, blocks) in model.iter().filter(|_| rng.chance(1, 3)) {
            for (block, stamp) in blocks {
                assert_eq!(world.read_stamps(ChunkId(*chunk), *block, 1), Ok(vec![*stamp]), "I1: {chunk}/{block}");
            }
        }
    }
    assert!(closed > 100, "only {closed} chunks were seen closed");
    assert!(world.doctor(true).is_healthy(), "I10");
}

#[test]
fn chunks_keep_their_data_while_their_pages_are_closed_and_opened() {
    (0..crate::crash::seeds(8)).for_each(churn);
}

/// A store with one chunk, whose page is closed, and the place of that page.
fn with_closed_page() -> (World, u64) {
    let mut world = World::new(16 << 20, 1, tight_options());
    world.create(1, 3, BLOCKS).unwrap();
    world.call(write(1, LAST, 1, 7, true)).unwrap();
    settle_tail(&mut world, 7);
    world.call(StoreRequest::Checkpoint).unwrap();
    world.open().unwrap();
    assert_eq!(world.store.stats().open_chunks, 0);
    let superblock = world.disk.peek(world.store.stats().generation % 2 * 4096, 4096);
    (world, u64::from_le_bytes(superblock[160..168].try_into().unwrap()) * 4096)
}

#[test]
fn a_page_that_cannot_be_read_fails_its_reads_and_writes_until_it_can() {
    let (mut world, _) = with_closed_page();
    world.disk.inject(Fault::Fail { kind: OpKind::Read, nth: 0, forever: true });
    assert!(matches!(world.read_stamps(ChunkId(1), LAST, 1), Err(StoreError::Io(_))));
    assert!(matches!(world.call(write(1, 0, 1, 8, true)), Err(StoreError::Io(_))));
    world.disk.lift_faults();
    assert_eq!(world.read_stamps(ChunkId(1), LAST, 1), Ok(vec![7]));
}

#[test]
fn a_tag_is_never_skipped_and_a_rotten_page_is_never_used() {
    let (mut world, _) = with_closed_page();
    world.disk.inject(Fault::Fail { kind: OpKind::Read, nth: 0, forever: true });
    let tagged = world.call(StoreRequest::SetTag { chunk: ChunkId(1), tag: vec![1] });
    assert!(matches!(tagged, Err(StoreError::Failed { .. })), "{tagged:?}");

    let (mut world, page) = with_closed_page();
    world.disk.rot(page + 100, 1);
    assert!(matches!(world.read_stamps(ChunkId(1), LAST, 1), Err(StoreError::Failed { .. })));
}
