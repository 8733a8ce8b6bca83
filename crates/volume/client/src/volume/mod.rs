//! One volume under one lease: the data path of the client. Numbered rules are those of `docs/design/client.md`.
//!
//! The types in [`state`] own the state, one concern each. [`Volume`] dispatches events to them, and runs the sequences
//! that span several; an owner asks for one by returning a [`next::Next`]. The sequences are grouped by subject:
//!
//! - [`lifecycle`]: opening and closing. [`reconcile`], [`tails`]: making replicas identical after a take-over.
//! - [`lane`]: the short path of a healthy read or write. All the others are the long path.
//! - [`ops`], [`blocks`]: users' operations, split into *parts* of one chunk and at most 1 MiB.
//! - [`map`]: preparing a chunk for use. [`unwritten`]: its first write after a server has left its replica set.
//! - [`mod@write`], [`read`], [`extents`]: one part at its replicas. [`flush`]: durability.
//! - [`fail`], [`full`], [`damaged`], [`lost`]: failed servers, full servers, checksum errors and lost chunks.
//! - [`blocked`]: writes that wait for their chunk, and must not hold up the others.
//! - [`explain`]: a description of what the volume waits for.

mod blocked;
mod blocks;
mod damaged;
mod explain;
mod extents;
mod fail;
mod flush;
mod full;
mod lane;
mod lifecycle;
mod lost;
mod map;
mod next;
mod ops;
mod read;
mod reconcile;
mod state;
mod tails;
mod unwritten;
mod write;

use crate::config::SizeRule;
use crate::io::Ctx;
use crate::servers::{Answer, Ask, CallFor, Owner};
use crate::timers::Timer;
use cairn_env::block::BlockError;
use cairn_types::{BLOCK_SIZE_U64, Duration, Instant, VolumeId};
use cairn_wire::mds::{LeaseMode, MdsError, MdsReply};
pub(crate) use read::is_good;
use state::allocator::Allocator;
use state::chunk::{Chunk, Entry};
use state::chunk_cache::ChunkCache;
use state::flush_predictor::FlushPredictor;
use state::handles::Handles;
use state::lane::Lane;
use state::lease::Lease;
use state::liveness::LivenessProbe;
use state::operations::Ops;
use state::parts::Parts;
use state::reconciler::{Phase, Reconciler};
use state::server_slots::ServerSlots;
use state::settlement::Settlement;
use state::throttle::Throttle;
use state::tracker::Tracker;
use std::cell::Cell;
use std::rc::Rc;

const TICK: Duration = Duration::from_millis(500);

/// Calls a volume makes to the metadata servers.
pub(crate) enum VolumeCall {
    Acquire,
    Fetch { index: u64, nth: u64 },
    Allocate { indexes: Vec<u64> },
    AllocateReserved { index: u64 },
    Failed { slot: u16, index: Option<u64> },
    Full { index: u64 },
    FindToDrop { op: u64, first: u64, count: u64 },
    Drop { op: u64, first: u64, count: u64 },
    DropUncreated { index: u64 },
    Refill { index: u64 },
    Locate { op: u64, index: u64 },
    Write { index: u64 },
    Map,
}

#[derive(Clone, Copy)]
pub(crate) enum VolumeTimer {
    Tick,
    Acquire,
    Chunk(u64),
    Part(u64),
    Minimum(u64),
    Flush { op: u64, slot: u16 },
    Reconcile,
    Probe,
}

pub(crate) struct Volume {
    pub(crate) lease: Lease,
    pub(crate) handles: Handles,
    ops: Ops,
    lane: Lane,
    parts: Parts,
    chunks: ChunkCache,
    allocator: Allocator,
    servers: ServerSlots,
    tracker: Tracker,
    settlement: Settlement,
    throttle: Throttle,
    probe: LivenessProbe,
    reconciler: Reconciler,
    flush_predictor: FlushPredictor,
    /// The timer of the next tick is armed.
    ticking: bool,
}

impl Volume {
    pub(crate) fn new(id: VolumeId, mode: LeaseMode, rule: SizeRule, deadline: Instant, budget: Rc<Cell<u64>>) -> Self {
        Self {
            lease: Lease::new(id, mode, rule, deadline),
            handles: Handles::default(),
            ops: Ops::default(),
            lane: Lane::default(),
            parts: Parts::default(),
            chunks: ChunkCache::default(),
            allocator: Allocator::default(),
            servers: ServerSlots::default(),
            tracker: Tracker::new(1),
            settlement: Settlement::default(),
            throttle: Throttle::new(budget),
            probe: LivenessProbe::default(),
            reconciler: Reconciler::default(),
            flush_predictor: FlushPredictor::default(),
            ticking: false,
        }
    }

    /// True when nothing is under way and nothing is unsettled, here or for the servers.
    pub(crate) fn is_settled(&self) -> bool {
        let is_told = self.settlement.unreported(&self.lease, &self.tracker).is_none()
            && self.settlement.settles_unanswered() == 0;
        self.ops.is_empty() && self.lane.is_empty() && self.tracker.load().0 == 0 && is_told
    }

    /// When the oldest operation of a user that has not ended was submitted.
    pub(crate) fn waiting_since(&self) -> Option<Instant> {
        self.ops.waiting_since().into_iter().chain(self.lane.waiting_since()).min()
    }

    pub(crate) fn on_mds(&mut self, ctx: &mut Ctx<'_>, call: VolumeCall, result: Result<MdsReply, MdsError>) {
        if self.lease.death().is_some() {
            return;
        }
        match &result {
            Err(MdsError::SessionEnded(_) | MdsError::SessionRevoked(_)) if !self.lease.is_acquiring() => {
                return self.die(ctx, BlockError::Fenced);
            }
            Err(MdsError::StaleEpoch { .. }) if !self.lease.is_acquiring() => return self.taken_over(ctx),
            _ => {}
        }
        match call {
            VolumeCall::Acquire => match self.lease.on_acquired(ctx, result) {
                Ok(Some(grant)) => self.begin(ctx, grant),
                Ok(None) => {}
                Err(error) => {
                    self.handles.fail_openers(ctx, &error);
                    self.die(ctx, BlockError::Closed);
                }
            },
            VolumeCall::Fetch { index, nth } => self.on_fetched(ctx, index, nth, result),
            VolumeCall::Allocate { indexes } => {
                let indexes =
                    self.allocator.on_allocated(ctx, &self.lease, &self.parts, &self.chunks, indexes, &result);
                if !indexes.is_empty() {
                    self.end_allocation(ctx, indexes, result);
                }
            }
            VolumeCall::AllocateReserved { index } => self.end_allocation(ctx, vec![index], result),
            VolumeCall::Failed { slot, index } => self.on_failed(ctx, slot, index, result),
            VolumeCall::Full { index } => self.writer().on_relocated(ctx, index, result).run(self, ctx),
            VolumeCall::FindToDrop { op, first, count } => self.on_found_to_drop(ctx, op, first, count, result),
            VolumeCall::Drop { op, first, count } => self.on_dropped(ctx, op, first, count, result),
            VolumeCall::DropUncreated { index } => {
                self.chunks.on_uncreated_dropped(ctx, &self.lease, index, result).run(self, ctx)
            }
            VolumeCall::Refill { index } => self.chunks.on_refilled(ctx, &self.lease, index, result).run(self, ctx),
            VolumeCall::Locate { op, index } => self.on_located(ctx, op, index, result),
            VolumeCall::Write { index } => self.writer().on_announced(ctx, index, result).run(self, ctx),
            VolumeCall::Map => self.on_reconcile_map(ctx, result),
        }
        self.pump(ctx);
    }

    #[inline]
    pub(crate) fn on_answer(&mut self, ctx: &mut Ctx<'_>, owner: Owner, answer: Answer) {
        if let Some(answer) = self.answer_in_lane(ctx, owner, answer) {
            self.answer_on_long_path(ctx, owner, answer);
        }
    }

    #[inline(never)]
    fn answer_on_long_path(&mut self, ctx: &mut Ctx<'_>, owner: Owner, answer: Answer) {
        if self.lease.death().is_some() {
            return;
        }
        let slot = owner.slot;
        match (owner.ask, answer) {
            (Ask::Call(call), Answer::Call(result)) => match call {
                CallFor::Fence => self.on_fenced(ctx, slot, result),
                CallFor::Prepare { index, round } => self.on_prepared(ctx, slot, index, round, result),
                CallFor::Tail => self
                    .reconciler
                    .on_tail(ctx, &self.lease, &mut self.chunks, &mut self.servers, slot, result)
                    .run(self, ctx),
                CallFor::Settle => self.settlement.on_settled(result).run(self, ctx),
                CallFor::RollCall => self.probe.on_probe_answer(&self.servers, slot, result).run(self, ctx),
                CallFor::Extents { part } => self.reader().on_extents(ctx, part, slot, result).run(self, ctx),
            },
            (Ask::Write { part }, Answer::Data(reply, _)) => {
                self.note_durable(ctx, slot, &reply);
                self.writer().on_written(ctx, part, slot, &reply).run(self, ctx);
            }
            (Ask::Read { part }, Answer::Data(reply, data)) => {
                self.note_durable(ctx, slot, &reply);
                self.reader().on_read(ctx, part, slot, &reply, data).run(self, ctx);
            }
            (Ask::Confirm { part, attempt }, Answer::Data(reply, _)) => {
                self.on_confirmed(ctx, part, slot, attempt, &reply);
            }
            (Ask::Flush { op }, Answer::Data(reply, _)) => self.on_flushed(ctx, op, slot, &reply),
            _ => {
                // A server that mixes up its answers cannot be trusted. Failing it also retries the request.
                ctx.log(format!("{} answered a request with the wrong kind of frame", self.servers.server(slot).cs));
                self.fail_server(ctx, slot);
            }
        }
        self.pump(ctx);
    }

    fn on_tick(&mut self, ctx: &mut Ctx<'_>) {
        self.ticking = false;
        if self.lease.death().is_none() {
            self.settlement
                .settle_if_idle(ctx, &self.lease, &self.handles, &mut self.servers, &self.tracker)
                .run(self, ctx);
            // Servers that failed, but had to stay in a replica set, are reported again.
            for slot in self.servers.all_slots() {
                let server = self.servers.server_mut(slot);
                if server.fail_again && server.next_report_at.is_none_or(|until| ctx.io.now >= until) {
                    server.fail_again = false;
                    self.fail_server(ctx, slot);
                }
            }
            self.renumber_stuck_writes(ctx);
            self.advance(ctx);
            self.pump(ctx);
        }
    }

    /// The front end or the metadata servers changed the size. Shrinking forgets the map past the end: those chunks are
    /// gone.
    pub(crate) fn set_size(&mut self, ctx: &mut Ctx<'_>, size: u64) {
        let shrunk = size < self.lease.size();
        self.lease.set_size(size);
        if shrunk {
            let first = size.div_ceil(self.lease.chunk_blocks() * BLOCK_SIZE_U64);
            self.forget_chunks(ctx, first, u64::MAX, false);
            self.advance(ctx);
            self.pump(ctx);
        }
    }

    /// Runs the work that an event has unblocked, and arms the tick. Event handlers call it last.
    fn pump(&mut self, ctx: &mut Ctx<'_>) {
        if !self.throttle.is_empty() {
            self.renumber_stuck_writes(ctx);
        }
        if self.chunks.has_forgotten() {
            self.chunks.take_forgotten().into_iter().for_each(|index| self.drive(ctx, index));
        }
        while self.ops.has_ready() {
            for op in self.ops.take_ready() {
                self.start_op(ctx, op);
            }
        }
        self.allocator.send_allocations(ctx, &self.lease);
        let is_unsettled = || {
            self.tracker.load().0 > 0
                || !self.throttle.is_empty()
                || self.settlement.has_marks_to_send(&self.servers, &self.tracker)
        };
        let has_failed = || self.servers.iter().any(|server| server.fail_again);
        if !self.ticking && (has_failed() || (self.lease.is_open() && is_unsettled())) {
            self.ticking = true;
            ctx.io.timers.after(ctx.io.now, TICK, Timer::Volume(self.lease.key()));
        }
    }

    pub(crate) fn on_timer(&mut self, ctx: &mut Ctx<'_>, timer: VolumeTimer) {
        match timer {
            VolumeTimer::Tick => self.on_tick(ctx),
            VolumeTimer::Acquire => self.lease.on_acquire_timer(ctx),
            VolumeTimer::Chunk(index) => {
                if self.lease.death().is_some() {
                    return;
                }
                if let Some(chunk) = self.chunks.get_mut(&index) {
                    chunk.delayed = false;
                    self.drive(ctx, index);
                    self.pump(ctx);
                }
            }
            VolumeTimer::Part(id) => {
                if self.lease.death().is_none() && self.parts.get(id).is_some() {
                    self.writer().on_part_timer(ctx, id).run(self, ctx);
                    self.pump(ctx);
                }
            }
            VolumeTimer::Minimum(index) => {
                let below =
                    |chunk: &Chunk| chunk.active > 0 && chunk.entry.as_deref().is_some_and(Entry::is_below_minimum);
                if self.chunks.get(&index).is_some_and(below) {
                    self.chunks.refetch(index).run(self, ctx);
                    self.pump(ctx);
                }
            }
            VolumeTimer::Flush { op, slot } => self.on_flush_timer(ctx, op, slot),
            VolumeTimer::Reconcile => {
                if self.lease.death().is_none() && self.reconciler.is_in(Phase::Again) {
                    self.reconciler.cancel();
                    self.check_fenced(ctx);
                    self.pump(ctx);
                }
            }
            VolumeTimer::Probe => self.probe.on_probe_timeout(ctx, &self.lease, &self.servers).run(self, ctx),
        }
    }

    /// Panics if an owner's invariant is broken. They hold between two steps of the core.
    pub(crate) fn check(&self) {
        self.lease.check();
        self.handles.check(&self.lease);
        self.ops.check(&self.lease);
        self.parts.check(&self.lease, &self.chunks);
        self.check_lane();
        self.chunks.check();
        self.allocator.check(&self.lease);
        self.servers.check(&self.lease);
        self.tracker.check();
        self.settlement.check(&self.servers, &self.tracker);
        self.throttle.check(&self.tracker);
        self.probe.check();
        self.reconciler.check(&self.lease);
    }
}
