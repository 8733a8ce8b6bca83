//! Requests for new chunks, sent to the metadata servers in batches.

use super::chunk_cache::ChunkCache;
use super::lease::Lease;
use super::parts::Parts;
use crate::io::Ctx;
use crate::volume::VolumeCall;
use crate::volume::map::RETRY_LATER;
use cairn_types::Instant;
use cairn_wire::mds::{ALLOCATE_MAX, LeaseMode, MdsError, MdsReply, MdsRequest};

#[derive(Default)]
pub(crate) struct Allocator {
    /// Indexes of the chunks for the next request.
    queue: Vec<u64>,
    allocating: bool,
    /// The metadata servers found no server with free space. Until then, they are not asked to move a replica again.
    full_until: Option<Instant>,
    /// One past the last block written, to detect sequential writers.
    write_end: u64,
}

impl Allocator {
    pub(crate) fn enqueue(&mut self, index: u64) {
        self.queue.push(index);
    }

    pub(crate) fn note_write_end(&mut self, block: u64) {
        self.write_end = block;
    }

    pub(crate) fn note_cluster_full(&mut self, now: Instant) {
        self.full_until = Some(now + RETRY_LATER);
    }

    pub(crate) fn is_cluster_full(&self, now: Instant) -> bool {
        self.full_until.is_some_and(|until| now < until)
    }

    /// Sends the queued allocations, unless a request is in flight. Those that arrive meanwhile form the next batch.
    pub(crate) fn send_allocations(&mut self, ctx: &mut Ctx<'_>, lease: &Lease) {
        if self.allocating || self.queue.is_empty() || !lease.is_open() {
            return;
        }
        self.allocating = true;
        let count = self.queue.len().min(ALLOCATE_MAX);
        let indexes: Vec<u64> = self.queue.drain(..count).collect();
        let request = MdsRequest::ChunkAllocate { volume: lease.id(), epoch: lease.epoch(), indexes: indexes.clone() };
        ctx.call(request, lease.waiter(VolumeCall::Allocate { indexes }));
    }

    /// Returns the chunks for which `result` is final. The others are requested again, from the reserve.
    pub(crate) fn on_allocated(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        parts: &Parts,
        chunks: &ChunkCache,
        mut indexes: Vec<u64>,
        result: &Result<MdsReply, MdsError>,
    ) -> Vec<u64> {
        self.allocating = false;
        if matches!(result, Err(MdsError::NoSpace(_))) {
            indexes.retain(|index| !chunks.ask_for_reserve(ctx, lease, parts, *index));
        }
        indexes
    }

    pub(crate) fn is_sequential(&self, lease: &Lease, index: u64, first: u32, count: u32) -> bool {
        self.write_end == index * lease.chunk_blocks() + u64::from(first + count)
    }

    pub(crate) fn check(&self, lease: &Lease) {
        if self.allocating || !self.queue.is_empty() {
            assert!(!lease.is_acquiring(), "a chunk is allocated without a lease");
            assert_eq!(lease.mode(), LeaseMode::Exclusive, "a reader allocates a chunk");
        }
    }
}
