//! The short path of a healthy request. Design: `docs/design/client.md`, "The lane".
//!
//! The lane takes an aligned read or write that is one part, if its chunk is ready and nothing makes it wait. It sends
//! the packets that the long path would send, and completes the request when every answer is `Ok`.
//!
//! It handles no failure. Before anything else happens to the volume, it *folds*: each of its requests becomes the
//! operation and the part that it would have been, and the long path goes on with those.

use super::Volume;
use super::blocks::ChunkSpan;
use super::read::{is_good, read_request};
use super::state::chunk::{Chunk, Entry, Unwritten};
use super::state::lane::{Read, Request, Work};
use super::state::operations::Kind;
use super::state::part::{Body, Delivery, Part, ReadPart, WritePart};
use super::state::server_slots::Fence;
use crate::core::Completion;
use crate::io::Ctx;
use crate::servers::{Answer, Ask, Owner};
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockReply};
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Reserve};
use cairn_wire::data::{DATA_BLOCKS_MAX, DataReply, DataStatus, FLAG_ZERO};
use std::ops::Range;

/// The entry of a chunk that needs nothing before it is read or written.
fn healthy_entry(chunk: &Chunk) -> Option<&Entry> {
    let is_healthy = chunk.ready && chunk.resending == 0 && !chunk.may_be_stale && chunk.unwritten == Unwritten::None;
    chunk.entry.as_deref().filter(|_| is_healthy)
}

impl Volume {
    /// Starts a user's operation in the lane, or gives it back.
    #[inline]
    pub(super) fn try_lane(
        &mut self,
        ctx: &mut Ctx<'_>,
        kind: Kind,
        reserve: Reserve,
        done: BlockDone,
    ) -> Result<(), (Kind, BlockDone)> {
        let (offset, len, is_write) = match &kind {
            Kind::Read { offset, len } => (*offset, *len, false),
            Kind::Write { offset, data, .. } => (*offset, data.len() as u64, true),
            _ => return Err((kind, done)),
        };
        let blocks = offset / BLOCK_SIZE_U64..(offset + len) / BLOCK_SIZE_U64;
        let is_aligned = (offset | len).is_multiple_of(BLOCK_SIZE_U64);
        let Some(span) = self.free_span(&blocks, is_write).filter(|_| is_aligned) else { return Err((kind, done)) };
        match kind {
            Kind::Read { .. } => self.read_in_lane(ctx, span, blocks, done).map_err(|done| (kind, done)),
            Kind::Write { data, fua, .. } if self.may_write_in_lane(span.index) => {
                let mut write = WritePart::data(ctx.workers, [data].into(), fua);
                write.reserve = reserve;
                self.write_in_lane(ctx, span, blocks, Box::new(write), done);
                Ok(())
            }
            kind => Err((kind, done)),
        }
    }

    /// The blocks as one part, if they would get their lock at once.
    fn free_span(&self, blocks: &Range<u64>, is_write: bool) -> Option<ChunkSpan> {
        let chunk_blocks = self.lease.chunk_blocks();
        let first = blocks.start & (chunk_blocks - 1);
        let count = blocks.end - blocks.start;
        let is_one_part = count > 0 && count <= u64::from(DATA_BLOCKS_MAX) && first + count <= chunk_blocks;
        let is_free = is_one_part
            && self.lease.is_open()
            && self.lane.has_room()
            && self.ops.is_free(blocks, is_write)
            && !self.lane.conflicts(blocks, is_write);
        let index = blocks.start >> chunk_blocks.trailing_zeros();
        is_free.then_some(ChunkSpan { index, first: first as u32, count: count as u32 })
    }

    fn read_in_lane(
        &mut self,
        ctx: &mut Ctx<'_>,
        span: ChunkSpan,
        blocks: Range<u64>,
        done: BlockDone,
    ) -> Result<(), BlockDone> {
        let ChunkSpan { index, first, count } = span;
        let Some(chunk) = self.chunks.get_mut(&index) else { return Err(done) };
        let is_usable = |entry: &&Entry| {
            ctx.session.is_fresh(ctx.io.now)
                && entry.reps.iter().all(|rep| rep.current && self.servers.server(rep.slot).fence == Fence::Yes)
        };
        let Some(entry) = healthy_entry(chunk).filter(is_usable) else { return Err(done) };
        let Some(slot) = self.servers.choose(ctx, entry, &[], &[], false) else { return Err(done) };
        let part = self.parts.reserve();
        let mark = self.settlement.mark_for(&self.servers, &self.tracker, [slot]);
        self.servers.send_read(ctx, &self.lease, entry, slot, &read_request(&self.lease, entry, span, mark), part);
        let work = Work::Read(Read { index, first, count, slot, version: entry.version });
        chunk.used = true;
        chunk.active += 1;
        self.lane.add(Request { part, op: self.ops.next_id(), submitted: ctx.io.now, done, work }, blocks);
        Ok(())
    }

    fn may_write_in_lane(&self, index: u64) -> bool {
        let is_whole = |entry: &Entry| entry.reps.len() >= entry.minimum && entry.reps.iter().all(|rep| rep.current);
        self.throttle.has_capacity(&self.tracker)
            && self.chunks.get(&index).and_then(healthy_entry).is_some_and(is_whole)
    }

    fn write_in_lane(
        &mut self,
        ctx: &mut Ctx<'_>,
        span: ChunkSpan,
        blocks: Range<u64>,
        write: Box<WritePart>,
        done: BlockDone,
    ) {
        let ChunkSpan { index, first, count } = span;
        let op = self.ops.next_id();
        let id = self.parts.reserve();
        let body = Body::Write(write);
        let mut part = Box::new(Part { op, index, first, count, internal: false, resending: false, body });
        self.allocator.note_write_end(blocks.end);
        if self.throttle.is_filling(&self.tracker) {
            self.flush_in_background(ctx);
        }
        let chunk = self.chunks.get_mut(&index).expect("it was healthy, and a flush evicts nothing");
        chunk.used = true;
        chunk.active += 1;
        chunk.unsettled += 1;
        let entry = chunk.entry.as_deref().expect("it was healthy");
        part.number_write(entry, &mut self.tracker);
        self.throttle.update_budget(&self.tracker);
        let mark = self.settlement.mark_for(&self.servers, &self.tracker, entry.reps.iter().map(|rep| rep.slot));
        self.servers.send_write(ctx, &self.lease, entry, &mut part, id, mark);
        self.lane.add(Request { part: id, op, submitted: ctx.io.now, done, work: Work::Write(part) }, blocks);
        self.allocate_ahead_of(ctx, span);
        self.pump(ctx);
    }

    /// Takes the answer to a request of the lane. It gives any other back, and folds unless that is `Ok`.
    #[inline]
    pub(super) fn answer_in_lane(&mut self, ctx: &mut Ctx<'_>, owner: Owner, answer: Answer) -> Option<Answer> {
        // For some seeds, the simulator folds before any answer whose time happens to be a multiple of three.
        if planted::has_small_limits() && ctx.io.now.0.is_multiple_of(3) {
            self.fold();
        }
        if self.lane.is_empty() {
            return Some(answer);
        }
        let is_ok = |reply: &DataReply| reply.status == DataStatus::Ok || planted!("lane_ignores_refusal");
        let (reply, data) = match answer {
            Answer::Data(reply, data) if is_ok(&reply) => (reply, data),
            answer => {
                self.fold();
                return Some(answer);
            }
        };
        let (Ask::Read { part } | Ask::Write { part }) = owner.ask else { return Some(Answer::Data(reply, data)) };
        let Some(position) = self.lane.position(part) else { return Some(Answer::Data(reply, data)) };
        match self.lane.work(position) {
            &mut Work::Read(read) => {
                // The lease may have expired while the answer was in transit.
                if ctx.session.is_fresh(ctx.io.now) && is_good(ctx.workers, &reply, &data, read.count) {
                    self.end_lane_read(ctx, position, read, &reply, data);
                    return None;
                }
                self.fold();
                Some(Answer::Data(reply, data))
            }
            Work::Write(part) => {
                let Body::Write(write) = &mut part.body else { unreachable!("it is a write") };
                write.targets.iter_mut().filter(|it| it.slot == owner.slot).for_each(|it| it.at = Delivery::Ok);
                let is_everywhere = write.is_everywhere();
                self.end_lane_write(ctx, is_everywhere.then_some(position), owner.slot, &reply);
                None
            }
        }
    }

    fn end_lane_read(&mut self, ctx: &mut Ctx<'_>, position: usize, read: Read, reply: &DataReply, data: Buf) {
        let Read { index, first, count, slot, .. } = read;
        let request = self.lane.remove(position);
        self.parts.release(request.part);
        let data = if reply.flags & FLAG_ZERO == 0 { data } else { ctx.zeros.slice(0, count as usize * BLOCK_SIZE) };
        self.reader().count_read(ctx, slot, index, first..first + count);
        self.chunks.get_mut(&index).expect("a request pins its chunk").active -= 1;
        ctx.done.push(Completion::Block(request.done, Ok(BlockReply::Data([data].into()))));
        if self.take_durable(slot, reply) {
            self.advance(ctx);
            self.pump(ctx);
        }
    }

    /// A replica has taken a write. If it was the last one, the write is at `position`.
    fn end_lane_write(&mut self, ctx: &mut Ctx<'_>, position: Option<usize>, slot: u16, reply: &DataReply) {
        if let Some(position) = position {
            let request = self.lane.remove(position);
            let Work::Write(part) = request.work else { unreachable!("it is a write") };
            self.parts.release(request.part);
            if planted!("lane_keeps_no_write") {
                self.chunks.chunk(part.index).active -= 1;
                self.tracker.acknowledge(part.sequence(), None);
            } else {
                self.keep_until_settled(ctx, part);
            }
            ctx.done.push(Completion::Block(request.done, Ok(BlockReply::Done)));
        }
        if self.take_durable(slot, reply) || position.is_some() {
            self.advance(ctx);
            self.pump(ctx);
        }
    }

    /// Hands the requests of the lane to the long path, and returns their number.
    #[inline]
    pub(crate) fn fold(&mut self) -> usize {
        let count = self.lane.len();
        if count > 0 {
            self.fold_requests();
        }
        count
    }

    #[cold]
    fn fold_requests(&mut self) {
        for (Request { part: id, op, submitted, done, work }, blocks) in self.lane.take_all() {
            let offset = blocks.start * BLOCK_SIZE_U64;
            let (kind, part) = match work {
                Work::Read(Read { index, first, count, slot, version }) => {
                    let read = ReadPart { attempt: 1, at: Some(slot), version, ..ReadPart::new(0, Vec::new()) };
                    let part =
                        Part { op, index, first, count, internal: false, resending: false, body: Body::Read(read) };
                    (Kind::Read { offset, len: u64::from(count) * BLOCK_SIZE_U64 }, part)
                }
                Work::Write(mut part) => {
                    let Body::Write(write) = &mut part.body else { unreachable!("it is a write") };
                    if planted!("fold_forgets_unanswered") {
                        write.targets.iter_mut().skip(1).for_each(|target| target.at = Delivery::Ok);
                    }
                    (Kind::Write { offset, data: write.data[0].clone(), fua: write.fua }, *part)
                }
            };
            let reserve = if let Body::Write(write) = &part.body { write.reserve } else { Reserve::None };
            self.ops.add_acting(op, kind, reserve, submitted, done);
            self.parts.fill(id, part);
        }
    }

    pub(super) fn check_lane(&self) {
        assert!(self.lane.is_empty() || self.lease.is_open(), "the lane has outlived its lease");
        for index in self.lane.chunks() {
            assert!(self.chunks.get(&index).is_some_and(|chunk| chunk.active > 0), "the lane does not pin {index}");
        }
    }
}
