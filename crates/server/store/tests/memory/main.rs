//! Counts the memory of idle replicas. It is a program of its own because it replaces the allocator.

#[path = "../it/harness.rs"]
#[expect(dead_code, reason = "shared with the other tests")]
mod harness;

use cairn_store::*;
use cairn_types::*;
use harness::*;
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

struct Counting;

static TAKEN: AtomicUsize = AtomicUsize::new(0);

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// What glibc takes for an allocation, with its header and padding.
fn cost(layout: Layout) -> usize {
    (layout.size() + 8).next_multiple_of(16).max(32)
}

#[expect(unsafe_code, reason = "an allocator")]
// SAFETY: every call is passed on to the system's allocator as it is.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        TAKEN.fetch_add(cost(layout), Relaxed);
        // SAFETY: as the caller promised.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        TAKEN.fetch_sub(cost(layout), Relaxed);
        // SAFETY: as the caller promised.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// The memory of a store that has been opened again, with its pages closed.
fn memory_of_store(world: &mut World) -> u64 {
    world.call(StoreRequest::Checkpoint).unwrap();
    world.open().unwrap();
    assert_eq!(world.store.stats().open_chunks, 0);
    let before = TAKEN.load(Relaxed);
    world.store = Store::new(0, options());
    let freed = before - TAKEN.load(Relaxed);
    world.open().unwrap();
    freed as u64
}

#[test]
fn an_idle_replica_takes_at_most_300_bytes() {
    /// What the chunk server's scrub keeps for each.
    const SCRUB_BYTES: u64 = 8;
    let mut world = World::new(128 << 20, 1, StoreOptions { open_chunks_max: 0, ..options() });
    let empty = memory_of_store(&mut world);
    let mut count = 0;
    // The table of chunks is fullest at 3,584, and emptiest just after.
    for goal in [3584, 3600] {
        while count < goal {
            count += 1;
            let mut request = create(count, 3, 16_384);
            if let StoreRequest::CreateChunk { tag, .. } = &mut request {
                // A tag that lists three replicas.
                *tag = vec![1; 76];
            }
            world.submit(request);
            // With its last block it has as many leaf pointers as a full one.
            world.submit(write(count, 16_383, 1, count, false));
            if count % 16 == 0 {
                world.settle();
            }
        }
        world.call(StoreRequest::Settle { volume: VolumeId(3), epoch: Epoch(1), sequence: Sequence(count) }).unwrap();
        world.call(StoreRequest::Checkpoint).unwrap();
        (0..count).for_each(|_| world.turn());
        assert_eq!(world.store.stats().open_chunks, 0, "a running store closes its pages too");
        let each = (memory_of_store(&mut world) - empty) / count + SCRUB_BYTES;
        println!("{each} bytes for each of {count} replicas");
        assert!(each <= IDLE_CHUNK_BYTES, "{each} bytes for each of {count} replicas");
        assert_eq!(world.read_stamps(ChunkId(count), 16_383, 1), Ok(vec![count]));
    }
}
