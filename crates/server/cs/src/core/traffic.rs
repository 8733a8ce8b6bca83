//! The load on this server: requests in flight, their counters, and the share that rebuilds may take.

use super::BUSY_DEPTH;
use super::busy::{HotChunks, Utilization};
use super::data::{DataCall, weight};
use super::health::Health;
use super::pacing::{Load, Pacer};
use super::rebuild::Rebuilds;
use cairn_store::Store;
use cairn_types::{BLOCK_SIZE_U64, ChunkId, Instant};
use cairn_wire::Now;
use cairn_wire::data::{DataOp, DataRequest};
use cairn_wire::mds::CsStats;
use std::collections::VecDeque;

#[derive(Default)]
pub(super) struct Traffic {
    /// Client requests that are at the store or wait behind a control operation.
    client_depth: u32,
    pacer: Pacer,
    /// The [`weight`] of the reads at the store that other servers have sent to rebuild their replicas.
    repair_blocks: u32,
    /// Such reads that do not fit into the window.
    repairs_waiting: VecDeque<DataCall>,
    busy: Utilization,
    hot: HotChunks,
    counters: CsStats,
    repair_read_bytes: u64,
    repair_written_bytes: u64,
}

impl Traffic {
    pub(super) fn client_depth(&self) -> u32 {
        self.client_depth
    }

    /// True while background work should yield to clients.
    pub(super) fn is_busy(&self) -> bool {
        self.client_depth > BUSY_DEPTH
    }

    pub(super) fn advance_clock(&mut self, now: Instant) {
        self.busy.advance(now, self.client_depth > 0);
    }

    pub(super) fn on_request(&mut self, now: Instant, request: &DataRequest) {
        self.pacer.arrived(now);
        if !matches!(request.op, DataOp::Flush | DataOp::Confirm) {
            self.hot.note(request.chunk);
        }
    }

    /// A client's request enters the store or its volume's queue.
    pub(super) fn enqueued(&mut self) {
        self.client_depth += 1;
    }

    /// A client's request leaves its volume's queue.
    pub(super) fn dequeued(&mut self) {
        self.client_depth -= 1;
    }

    /// The store has answered a client's read or write.
    pub(super) fn on_answered(&mut self, now: Instant, arrived: Instant, is_rebuilding: bool) {
        self.client_depth -= 1;
        self.pacer.answered(now, arrived, self.repair_blocks > 0 || is_rebuilding);
    }

    /// Blocks of repair reads, or of a rebuild's reads and writes, that may be in flight now.
    pub(super) fn repair_window(&self, now: Now, is_urgent: bool) -> u32 {
        self.pacer.window(now.mono, Load { has_requests: self.client_depth > 0, is_urgent })
    }

    /// One repair read is always allowed, so that its completion starts the next.
    pub(super) fn has_room_for_repair(&self, now: Now, rebuilds: &Rebuilds) -> bool {
        self.repair_blocks == 0 || self.repair_blocks < self.repair_window(now, rebuilds.is_urgent())
    }

    pub(super) fn repair_blocks(&self) -> u32 {
        self.repair_blocks
    }

    pub(super) fn begin_repair_read(&mut self, block_count: u32) {
        self.repair_blocks += weight(block_count);
    }

    pub(super) fn end_repair_read(&mut self, block_count: u32) {
        self.repair_blocks -= weight(block_count);
    }

    pub(super) fn defer_repair_read(&mut self, call: DataCall) {
        self.repairs_waiting.push_back(call);
    }

    pub(super) fn next_repair_read(&mut self) -> Option<DataCall> {
        self.repairs_waiting.pop_front()
    }

    pub(super) fn count_read(&mut self, block_count: u32, is_repair: bool) {
        let bytes = u64::from(block_count) * BLOCK_SIZE_U64;
        if is_repair {
            self.repair_read_bytes += bytes;
        }
        self.counters.reads += 1;
        self.counters.read_bytes += bytes;
    }

    pub(super) fn count_write(&mut self, block_count: u32, is_last_part: bool) {
        self.counters.writes += u64::from(is_last_part);
        self.counters.written_bytes += u64::from(block_count) * BLOCK_SIZE_U64;
    }

    pub(super) fn count_copied(&mut self, block_count: u32) {
        self.repair_written_bytes += u64::from(block_count) * BLOCK_SIZE_U64;
    }

    pub(super) fn repair_bytes(&self) -> (u64, u64) {
        (self.repair_read_bytes, self.repair_written_bytes)
    }

    pub(super) fn has_utilization_changed(&self) -> bool {
        self.busy.has_changed()
    }

    /// The utilization in thousandths, which counts as reported from now on.
    pub(super) fn report_utilization(&mut self) -> u16 {
        self.busy.report()
    }

    pub(super) fn take_hot_chunks(&mut self) -> Vec<(ChunkId, u16)> {
        self.hot.take(&self.busy)
    }

    pub(super) fn stats(&self, store: &Store, health: &Health) -> CsStats {
        let store = store.stats();
        CsStats {
            capacity: store.capacity_bytes,
            used: store.used_bytes,
            chunks: store.chunks,
            queue_depth: self.client_depth + self.repairs_waiting.len() as u32,
            flags: health.flags(),
            corruptions: health.corruptions(),
            ..self.counters
        }
    }

    pub(super) fn check(&self) {
        assert!(
            self.repairs_waiting.is_empty() || self.repair_blocks > 0,
            "no completion will start the waiting reads"
        );
    }
}
