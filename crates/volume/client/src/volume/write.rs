//! One write or unmap at its replicas (rule 3), and the start of every kind of part.

use super::Volume;
use super::blocks::ChunkSpan;
use super::map::{RETRY_FIRST, RETRY_LATER, RETRY_SOON};
use super::next::Next;
use super::state::allocator::Allocator;
use super::state::chunk::Entry;
use super::state::chunk_cache::ChunkCache;
use super::state::lease::Lease;
use super::state::part::{Body, Delivery, Part, Target};
use super::state::parts::Parts;
use super::state::server_slots::{Fence, ServerSlots};
use super::state::settlement::Settlement;
use super::state::tracker::Tracker;
use crate::io::Ctx;
use crate::servers::{Ask, Owner, Packet};
use cairn_stdx::planted;
use cairn_types::{ChunkVersion, Duration, Sequence};
use cairn_wire::data::{DataOp, DataReply, DataRequest, DataStatus, FLAG_DURABLE, reserve_flags};

const HEADER_BLOCK: u64 = cairn_wire::mds::layers::LAYER_HEADER_OFFSET / cairn_types::BLOCK_SIZE_U64;

/// How long a rebuild may take to start before its replica is reported as failed.
const REBUILD_BEGINS_WITHIN: Duration = Duration::from_secs(3);

/// Sends a write to its replicas, and decides what their answers mean.
pub(super) struct Writer<'a> {
    pub lease: &'a Lease,
    pub parts: &'a mut Parts,
    pub chunks: &'a mut ChunkCache,
    pub allocator: &'a mut Allocator,
    pub servers: &'a mut ServerSlots,
    pub tracker: &'a mut Tracker,
    pub settlement: &'a Settlement,
}

impl Volume {
    /// Starts a part as soon as nothing stands in its way.
    pub(super) fn start_part(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(part) = self.parts.get(id) else { return };
        let index = part.index;
        let is_write = matches!(part.body, Body::Write(_));
        let chunk = self.chunks.chunk(index);
        if chunk.resending > 0 && !is_write {
            // A replica might still lack a write that is being resent.
            if !chunk.waiting.contains(&id) {
                chunk.waiting.push(id);
            }
            self.parts.reset_read(id);
            return;
        }
        if !chunk.ready {
            self.chunks.wait_for_chunk(index, id).run(self, ctx);
            return;
        }
        match &self.parts.get(id).expect("just seen").body {
            Body::Read(_) => self.reader().start_read_at(ctx, id, None).run(self, ctx),
            Body::Extents { .. } => self.reader().start_extents(ctx, id).run(self, ctx),
            Body::Write(_) => self.start_write(ctx, id),
        }
    }

    /// Ends the writes to the dropped chunks `first..end`. One in flight succeeds, as if it had preceded the drop. An
    /// unsent one goes to the chunk's replacement.
    pub(super) fn forget_writes(&mut self, ctx: &mut Ctx<'_>, first: u64, end: u64) {
        self.parts.drop_resent(&mut self.chunks, &mut self.tracker, |_, index| (first..end).contains(&index));
        self.tracker.drop_chunks(first, end);
        let should_drop = |part: &Part| match &part.body {
            // A write that is being rolled back ends with its rollback.
            Body::Write(write) => (first..end).contains(&part.index) && write.sequence != 0 && !write.is_rolling_back,
            _ => false,
        };
        let ids: Vec<u64> = self.parts.iter().filter(|(_, part)| should_drop(part)).map(|(id, _)| id).collect();
        for id in ids {
            let Some(Part { body: Body::Write(write), .. }) = self.parts.get(id) else { continue };
            let sequence = write.sequence;
            for target in &write.targets {
                let number = self.servers.server(target.slot).number;
                ctx.servers.cancel(number, self.lease.key(), |ask| *ask == Ask::Write { part: id });
            }
            self.tracker.void(sequence);
            self.finish_part(ctx, id, Ok(None));
        }
    }

    fn start_write(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let part = self.parts.get(id).expect("the caller holds it");
        let index = part.index;
        let count = part.count;
        let internal = part.internal;
        let first = part.first;
        let needs_no_minimum = part.needs_no_minimum(self.lease.state());
        let Body::Write(write) = &part.body else { unreachable!("only for writes") };
        let unmap = write.unmap;
        let sequence = write.sequence;
        if sequence != 0 {
            return;
        }
        let Some(entry) = &self.chunks.chunk(index).entry else {
            return self.writer().start_write_in_hole(ctx, id).run(self, ctx);
        };
        if entry.is_below_minimum() && !needs_no_minimum {
            self.chunks.chunk(index).waiting.push(id);
            self.lease.refetch_later(ctx, index);
            return;
        }
        if self.chunks.await_announcement(index, id) {
            return self.drive(ctx, index);
        }
        let may_be_stale = self.chunks[&index].may_be_stale;
        if may_be_stale {
            self.chunks.refresh(ctx, &self.lease, index);
        }
        if !internal && self.throttle.is_filling(&self.tracker) {
            self.flush_in_background(ctx);
            if !self.throttle.has_capacity(&self.tracker) {
                self.throttle.hold(id);
                return;
            }
        }
        assert!(
            internal || self.throttle.has_capacity(&self.tracker),
            "a write beyond the bound of unsettled ones: {:?}",
            self.tracker.load()
        );
        let chunk = self.chunks.chunk(index);
        chunk.unsettled += 1;
        let entry = chunk.entry.as_deref().expect("just seen");
        self.parts.get_mut(id).expect("just seen").number_write(entry, &mut self.tracker);
        self.throttle.update_budget(&self.tracker);
        self.writer().send_unsent(ctx, id);
        if !unmap {
            self.allocate_ahead_of(ctx, ChunkSpan { index, first, count });
        }
    }

    /// Prepares the next chunk once a sequential writer has passed the middle of this one.
    pub(super) fn allocate_ahead_of(&mut self, ctx: &mut Ctx<'_>, span: ChunkSpan) {
        let ChunkSpan { index, first, count } = span;
        if u64::from(first + count) > self.lease.chunk_blocks() / 2
            && self.allocator.is_sequential(&self.lease, index, first, count)
        {
            self.chunks.allocate_ahead(&self.lease, index).run(self, ctx);
        }
    }

    /// Completes a write if every replica of the current set has it, and the set has its minimum size.
    pub(super) fn check_write(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(part) = self.parts.get_mut(id) else { return };
        let needs_no_minimum = part.needs_no_minimum(self.lease.state());
        let Body::Write(write) = &mut part.body else { return };
        if write.is_rolling_back {
            return;
        }
        if !write.is_everywhere() {
            if write.targets.iter().any(|target| target.at == Delivery::Missing) {
                self.writer().check_missing(ctx, id).run(self, ctx);
            }
            self.writer().on_refused(ctx, id).run(self, ctx);
            return;
        }
        let index = part.index;
        if self.chunks[&index].entry.as_deref().is_some_and(|entry| write.lacks_member_of(entry)) {
            // The set has gained a member that lacks the write. It is sent there once the chunk is ready in the new
            // version.
            return;
        }
        let below = self.chunks[&index].entry.as_deref().is_some_and(Entry::is_below_minimum);
        if below && !needs_no_minimum && !write.is_partly_rolled_back && !planted!("one_chunk_blocks_its_volume") {
            self.parts.settle_unacknowledged(&mut self.tracker, id);
            self.start_part(ctx, id);
            return self.advance(ctx);
        }
        if below && !needs_no_minimum {
            write.parked = true;
            self.lease.refetch_later(ctx, index);
            return;
        }
        self.finish_write(ctx, id);
    }

    /// Every replica has the write: it is acknowledged, and kept until it is settled.
    pub(super) fn keep_until_settled(&mut self, ctx: &mut Ctx<'_>, mut part: Box<Part>) {
        let Body::Write(write) = &mut part.body else { unreachable!("only for writes") };
        if let Some((_, packet)) = write.packet.take() {
            ctx.servers.packets.keep(packet);
        }
        let chunk = self.chunks.get_mut(&part.index).expect("a part pins its chunk");
        chunk.active -= 1;
        chunk.resending -= u32::from(std::mem::take(&mut part.resending));
        self.tracker.acknowledge(part.sequence(), Some(part));
    }

    fn finish_write(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let part = self.parts.remove(id).expect("the caller holds it");
        let Part { op, index, resending, .. } = part;
        self.keep_until_settled(ctx, Box::new(part));
        if !resending {
            self.finish_pending(ctx, op, None);
        } else {
            if self.chunks.chunk(index).resending == 0 {
                self.drive(ctx, index);
            }
            self.recheck_flushes(ctx, None);
        }
        self.advance(ctx);
    }

    /// Matches each write in progress with the current replica set, once the chunk is ready.
    pub(super) fn retarget(&mut self, ctx: &mut Ctx<'_>, index: u64) {
        let Some(entry) = self.chunks.get(&index).and_then(|chunk| chunk.entry.clone()) else { return };
        let busy = self.chunks[&index].active > 0;
        let mut writes: Vec<(u64, u64)> = Vec::new();
        if busy {
            self.parts.resend_overwrites(&mut self.chunks, &mut self.tracker, index, &entry);
            let sequence = |part: &Part| match &part.body {
                Body::Write(write) if part.index == index && write.sequence != 0 => Some(write.sequence),
                _ => None,
            };
            writes = self.parts.iter().filter_map(|(id, part)| Some((sequence(part)?, id))).collect();
            writes.sort_unstable();
        }
        self.tracker.retarget(index, |slot| entry.rep(slot).is_some());
        for (_, id) in writes {
            let Some(part) = self.parts.get_mut(id) else { continue };
            let Body::Write(write) = &mut part.body else { continue };
            // The end of an earlier write in this loop may have given a parked one a new number.
            let sequence = write.sequence;
            if write.is_rolling_back || sequence == 0 {
                continue;
            }
            write.ask_again();
            for gone in write.targets.iter().filter(|t| entry.rep(t.slot).is_none()) {
                let number = self.servers.server(gone.slot).number;
                ctx.servers.cancel(number, self.lease.key(), |ask| *ask == Ask::Write { part: id });
            }
            write.targets.retain(|target| entry.rep(target.slot).is_some());
            for target in &mut write.targets {
                if entry.rep(target.slot).is_some_and(|rep| rep.since > target.version) && target.at == Delivery::Ok {
                    target.at = Delivery::Unsent;
                }
            }
            let mut forget = planted!("forget_replica_in_version_change");
            for rep in &entry.reps {
                if !write.targets.iter().any(|target| target.slot == rep.slot) {
                    // A new member gets its own time to begin.
                    write.refused_since = None;
                    let at = if std::mem::take(&mut forget) { Delivery::Ok } else { Delivery::Unsent };
                    write.targets.push(Target { at, ..Target::unsent(rep.slot) });
                }
                self.tracker.sent(sequence, rep.slot, entry.version.0);
            }
            if write.parked && !entry.is_below_minimum() {
                write.parked = false;
            }
            self.writer().send_unsent(ctx, id);
            self.check_write(ctx, id);
        }
        self.advance(ctx);
    }

    /// Takes the durable mark of an answer.
    pub(super) fn note_durable(&mut self, ctx: &mut Ctx<'_>, slot: u16, reply: &DataReply) {
        if self.take_durable(slot, reply) {
            self.advance(ctx);
        }
    }

    /// True if the server's mark has changed, so that [`Volume::advance`] must follow.
    pub(super) fn take_durable(&mut self, slot: u16, reply: &DataReply) -> bool {
        let is_of_lease = reply.status == DataStatus::Ok && reply.epoch == self.lease.epoch();
        is_of_lease && self.tracker.durable(slot, reply.durable.0)
    }

    /// Moves the settled mark and lets throttled writes go.
    pub(super) fn advance(&mut self, ctx: &mut Ctx<'_>) {
        let chunks = &mut self.chunks;
        self.tracker.advance(|index| {
            if let Some(chunk) = chunks.get_mut(&index) {
                chunk.unsettled -= 1;
            }
        });
        self.throttle.update_budget(&self.tracker);
        while let Some(part) = self.throttle.admit_next(&self.tracker) {
            self.start_part(ctx, part);
        }
    }

    pub(super) fn writer(&mut self) -> Writer<'_> {
        Writer {
            lease: &self.lease,
            parts: &mut self.parts,
            chunks: &mut self.chunks,
            allocator: &mut self.allocator,
            servers: &mut self.servers,
            tracker: &mut self.tracker,
            settlement: &self.settlement,
        }
    }
}

impl ServerSlots {
    /// Sends the write `id` to each of its targets that is unsent, with the settled `mark`.
    pub(super) fn send_write(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        entry: &Entry,
        part: &mut Part,
        id: u64,
        mark: u64,
    ) {
        let Body::Write(write) = &mut part.body else { unreachable!("only for writes") };
        if write.packet.as_ref().is_none_or(|(version, _)| *version != entry.version) {
            let request = DataRequest {
                op: if write.unmap { DataOp::Unmap } else { DataOp::Write },
                flags: reserve_flags(write.reserve) | if write.fua { FLAG_DURABLE } else { 0 },
                volume: lease.id(),
                chunk: entry.chunk,
                version: entry.version,
                epoch: lease.epoch(),
                sequence: Sequence(write.sequence),
                settled: Sequence(mark),
                first_block: part.first,
                block_count: part.count,
                checksums: std::mem::take(&mut write.checksums),
            };
            let mut packet = Packet::data(&request, write.data.clone());
            packet.timings.index = part.index;
            if part.first == 0 && part.index * lease.chunk_blocks() == HEADER_BLOCK {
                packet.claim_header(lease.id(), lease.epoch());
            }
            write.packet = Some((entry.version, ctx.servers.packets.share(packet)));
            write.checksums = request.checksums;
        }
        let (_, packet) = write.packet.as_ref().expect("just made");
        for target in write.targets.iter_mut().filter(|target| target.at == Delivery::Unsent) {
            target.at = Delivery::Sent;
            target.version = entry.version;
            let server = self.server_mut(target.slot);
            server.sent_mark = server.sent_mark.max(mark);
            let owner = Owner { volume: lease.key(), slot: target.slot, ask: Ask::Write { part: id } };
            ctx.servers.send(&mut ctx.io, server.number, packet.clone(), owner);
        }
    }
}

impl Writer<'_> {
    fn start_write_in_hole(&mut self, ctx: &mut Ctx<'_>, id: u64) -> Next {
        let Some(Part { index, internal, body: Body::Write(write), .. }) = self.parts.get(id) else {
            return Next::Wait;
        };
        let index = *index;
        let internal = *internal;
        if write.unmap {
            // A hole has nothing to unmap, but the cached map is valid only under the lease. If that may have expired,
            // the trim waits for its renewal, or fails with the volume (I6).
            if ctx.session.is_fresh(ctx.io.now) {
                Next::FinishPart(id, Ok(None))
            } else {
                self.parts.retry_soon(ctx, self.lease, id, RETRY_SOON);
                Next::Wait
            }
        } else if internal {
            // The chunk was dropped meanwhile, so it has no replicas to reconcile.
            Next::FinishPart(id, Ok(None))
        } else {
            let chunk = self.chunks.chunk(index);
            chunk.needs_allocation = true;
            chunk.ready = false;
            self.chunks.wait_for_chunk(index, id)
        }
    }

    /// Sends a write to every target that does not have it and is not being asked.
    fn send_unsent(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(part) = self.parts.get_mut(id) else { return };
        let Body::Write(write) = &part.body else { return };
        let Some(Some(entry)) = self.chunks.get(&part.index).map(|chunk| &chunk.entry) else { return };
        if !write.is_rolling_back {
            let slots = write.targets.iter().map(|target| target.slot);
            let mark = self.settlement.mark_for(self.servers, self.tracker, slots);
            self.servers.send_write(ctx, self.lease, entry, part, id, mark);
        }
    }

    pub(super) fn on_written(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, reply: &DataReply) -> Next {
        let Some(part) = self.parts.get_mut(id) else { return Next::Wait };
        let index = part.index;
        let Body::Write(write) = &mut part.body else { return Next::Wait };
        let Some(target) = write.targets.iter_mut().find(|target| target.slot == slot && target.at == Delivery::Sent)
        else {
            return Next::Wait;
        };
        if reply.status == DataStatus::Ok {
            let entry = self.chunks.get(&index).and_then(|chunk| chunk.entry.as_ref());
            let rejoined = entry.and_then(|entry| entry.rep(slot)).is_some_and(|rep| rep.since > target.version);
            if rejoined {
                target.at = Delivery::Unsent;
                return Next::Drive(index);
            }
            target.at = Delivery::Ok;
            return Next::CheckWrite(id);
        }
        target.at = Delivery::Unsent;
        let now = ctx.io.now;
        let since = *write.refused_since.get_or_insert(now);
        let has_data = !write.unmap;
        let chunk = self.chunks.get(&index).expect("a part pins its chunk");
        let Some(entry) = &chunk.entry else { return Next::Wait };
        let Some(rep) = entry.rep(slot).copied() else {
            return Next::Drive(index);
        };
        let version = entry.version;
        let detail = ChunkVersion(reply.detail);
        let rebuild_late = !rep.current && now.saturating_since(since) > REBUILD_BEGINS_WITHIN;
        match reply.status {
            DataStatus::VersionMismatch if detail > version => self.chunks.refetch(index),
            DataStatus::VersionMismatch if detail == version => Next::Drive(index),
            DataStatus::VersionMismatch | DataStatus::NoSuchChunk if !rep.current && !rebuild_late => {
                // The order to rebuild has not reached the server yet; the entry may also have moved on. Waiting as
                // long as it has been refused doubles the pause.
                self.parts.retry_soon(ctx, self.lease, id, now.saturating_since(since).clamp(RETRY_FIRST, RETRY_SOON));
                Next::Wait
            }
            DataStatus::VersionMismatch if detail >= rep.since => {
                let chunk = self.chunks.chunk(index);
                chunk.raise = true;
                chunk.ready = false;
                Next::Drive(index)
            }
            DataStatus::NoSuchChunk if rep.current => {
                self.parts.note_answer(id, slot, Delivery::Missing);
                self.check_missing(ctx, id)
            }
            DataStatus::NotFenced => {
                self.servers.server_mut(slot).fence = Fence::No;
                let chunk = self.chunks.chunk(index);
                chunk.ready = false;
                Next::Drive(index)
            }
            DataStatus::NoSpace => {
                if let Some(Part { body: Body::Write(write), .. }) = self.parts.get_mut(id)
                    && let Some(target) = write.targets.iter_mut().find(|target| target.slot == slot)
                {
                    target.at = Delivery::Refused;
                    target.is_complete = reply.detail == 1;
                }
                Next::CheckWrite(id)
            }
            DataStatus::BadRequest if has_data => self.on_damaged(ctx, id, slot),
            DataStatus::Corrupt if rep.current && self.lease.is_fencing() => {
                self.parts.note_answer(id, slot, Delivery::Unread);
                Next::CheckWrite(id)
            }
            DataStatus::Corrupt
                if rep.current
                    && (!self.parts.is_taken(self.chunks, id)
                        || self.parts.is_sole_holder(self.chunks, slot, index)) =>
            {
                self.parts.retry_soon(ctx, self.lease, id, if since == now { RETRY_SOON } else { RETRY_LATER });
                Next::Wait
            }
            DataStatus::StaleEpoch => Next::TakenOver,
            DataStatus::DiskFailed => Next::WriteDiskFailed { part: id, slot },
            _ => {
                ctx.log(format!(
                    "{} refused a write to chunk {index} of {}: {:?} ({detail})",
                    self.servers.server(slot).cs,
                    self.lease.id(),
                    reply.status
                ));
                self.chunks.fail_replica(ctx, self.lease, self.servers, slot, index);
                Next::Wait
            }
        }
    }

    /// Acts once all current replicas have answered and some lack the chunk. If all do, it is created, provided the map
    /// confirms that it never was. Otherwise those that lack it have lost it.
    fn check_missing(&mut self, ctx: &mut Ctx<'_>, id: u64) -> Next {
        let Some(part) = self.parts.get(id) else { return Next::Wait };
        let index = part.index;
        let Body::Write(write) = &part.body else { return Next::Wait };
        let Some(entry) = &self.chunks[&index].entry else { return Next::Wait };
        let at = |slot| write.targets.iter().find(|target| target.slot == slot).map(|target| target.at);
        if entry.current().any(|slot| matches!(at(slot), None | Some(Delivery::Unsent | Delivery::Sent))) {
            return Next::Wait;
        }
        let missing: Vec<u16> = entry.current().filter(|slot| at(*slot) == Some(Delivery::Missing)).collect();
        let all = missing.len() == entry.current().count();
        if missing.is_empty() {
            return Next::Wait;
        }
        let Some(Part { body: Body::Write(write), .. }) = self.parts.get_mut(id) else { return Next::Wait };
        write.targets.iter_mut().filter(|t| t.at == Delivery::Missing).for_each(|t| t.at = Delivery::Unsent);
        if all {
            let never = self.chunks.was_never_created(index);
            let chunk = self.chunks.chunk(index);
            chunk.create |= never;
            chunk.ready = false;
            Next::Drive(index)
        } else {
            self.chunks.fail_replica(ctx, self.lease, self.servers, missing[0], index);
            Next::Wait
        }
    }

    pub(super) fn on_part_timer(&mut self, ctx: &mut Ctx<'_>, id: u64) -> Next {
        let Some(part) = self.parts.get_mut(id) else { return Next::Wait };
        let index = part.index;
        match &mut part.body {
            Body::Write(write) if write.sequence == 0 => {
                write.timer = false;
                Next::StartPart(id)
            }
            Body::Write(write) => {
                write.timer = false;
                if write.is_refused() {
                    // Refusals are retried only after all replicas have answered.
                    write.ask_again();
                }
                if self.chunks.chunk(index).ready {
                    self.send_unsent(ctx, id);
                    Next::Wait
                } else {
                    Next::Drive(index)
                }
            }
            Body::Read(_) | Body::Extents { .. } => Next::StartPart(id),
        }
    }
}
