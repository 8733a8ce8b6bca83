//! Reads one part from a replica (rules 10 and 11).
//!
//! When a replica fails, its status is recorded and the next one is asked. One checksum error may come from the
//! network, so only a second marks the replica as corrupt.
//!
//! If the lease may have expired, the other current replicas confirm in the same round trip that this client's epoch is
//! still the highest. A hole has no replicas, so every server of the volume confirms it.

use super::Volume;
use super::blocks::ChunkSpan;
use super::next::Next;
use super::state::chunk::Entry;
use super::state::chunk_cache::ChunkCache;
use super::state::lease::Lease;
use super::state::operations::{Done, Ops};
use super::state::part::{Body, Delivery, Part, ReadPart};
use super::state::parts::Parts;
use super::state::server_slots::{Fence, ServerSlots, VolumeServer};
use super::state::settlement::Settlement;
use super::state::tracker::Tracker;
use crate::io::Ctx;
use crate::servers::{Ask, LateRead};
use crate::timers::Timer;
use crate::{Workers, checksums};
use cairn_env::Buf;
use cairn_env::block::BlockError;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, ChunkVersion, Duration, Sequence};
use cairn_wire::data::{BLOCK_UNKNOWN, DataOp, DataReply, DataRequest, DataStatus, FLAG_TIMED, FLAG_ZERO};
use cairn_wire::mds::LeaseMode;
use std::ops::Range;

const READ_RETRY_AFTER: Duration = Duration::from_millis(100);

pub(crate) fn is_good(workers: Workers, reply: &DataReply, data: &Buf, count: u32) -> bool {
    if reply.block_count != count {
        return false;
    }
    reply.flags & FLAG_ZERO != 0
        || (reply.checksums.len() == count as usize && checksums::verify(workers, data, &reply.checksums))
}

/// The request for these blocks, which carries the settled `mark`.
pub(super) fn read_request(lease: &Lease, entry: &Entry, span: ChunkSpan, mark: u64) -> DataRequest {
    DataRequest {
        op: DataOp::Read,
        flags: FLAG_TIMED,
        volume: lease.id(),
        chunk: entry.chunk,
        version: entry.version,
        epoch: lease.epoch(),
        sequence: Sequence(0),
        settled: Sequence(mark),
        first_block: span.first,
        block_count: span.count,
        checksums: Default::default(),
    }
}

impl ServerSlots {
    pub(super) fn send_read(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        entry: &Entry,
        slot: u16,
        request: &DataRequest,
        part: u64,
    ) {
        self.send_data(ctx, lease, slot, request, Ask::Read { part });
        let chosen = self.server(slot).number;
        for other in entry.current() {
            ctx.servers.preconnect_if_faster(&mut ctx.io, self.server(other).number, chosen);
        }
    }
}

/// Decides the next step of a read or of an extents query.
pub(super) struct Reader<'a> {
    pub lease: &'a Lease,
    pub ops: &'a mut Ops,
    pub parts: &'a mut Parts,
    pub chunks: &'a mut ChunkCache,
    pub servers: &'a mut ServerSlots,
    pub tracker: &'a Tracker,
    pub settlement: &'a Settlement,
}

impl Volume {
    /// A read has been unanswered for a while: another replica is asked instead, if one would have answered by now.
    pub(crate) fn on_late_read(&mut self, ctx: &mut Ctx<'_>, late: LateRead) {
        let (Some(id), slot) = (late.owner.ask.read_part(), late.owner.slot) else { return };
        let Some((read, index, ..)) = self.parts.read_part(id) else { return };
        if read.at != Some(slot) || read.was_late || !read.sources.is_empty() {
            return;
        }
        let tried = [&read.bad[..], &[(slot, DataStatus::Ok)]].concat();
        let chunk = &self.chunks[&index];
        let Some(entry) = chunk.entry.clone().filter(|_| chunk.ready && chunk.resending == 0) else { return };
        let Some(other) = self.servers.choose(ctx, &entry, &tried, &[], false) else { return };
        let server = self.servers.server(other);
        if server.fence == Fence::Yes && ctx.servers.cancel_late_read(ctx.io.now, late, server.number) {
            self.parts.read_part(id).expect("just seen").0.was_late = true;
            self.reader().start_read_at(ctx, id, Some(other)).run(self, ctx);
        }
    }

    /// None of the sources of a copy is readable. A take-over then plans again. It excludes only the corrupt block,
    /// because the rest of that replica may be the only good data. A replica with any other error is removed, or it
    /// would be chosen again.
    pub(super) fn source_lost(&mut self, ctx: &mut Ctx<'_>, id: u64, bad: &[(u16, DataStatus)]) {
        let Some((_, index, first, count)) = self.parts.read_part(id) else { return };
        let is_corrupt = |(_, status): &(u16, DataStatus)| *status == DataStatus::Corrupt;
        if count > 1 && bad.iter().any(is_corrupt) {
            self.split_read(ctx, id);
            return;
        }
        let taking_over = self.reconciler.is_running();
        if !taking_over && !bad.is_empty() && bad.iter().all(is_corrupt) {
            return self.reader().keep_new_block(ctx, id, bad).run(self, ctx);
        }
        for (slot, status) in bad {
            if *status != DataStatus::Corrupt {
                self.chunks.fail_replica(ctx, &self.lease, &self.servers, *slot, index);
            } else if taking_over {
                self.reconciler.note_corrupt(index, *slot, first);
            }
        }
        self.finish_part(ctx, id, Err(BlockError::Other("the source of a copy is lost".to_owned())));
    }

    /// Every replica has a damaged block, but perhaps not the same: each half is asked for by itself.
    pub(super) fn split_read(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let part = self.parts.get_mut(id).expect("the caller read it");
        let op = part.op;
        let index = part.index;
        let first = part.first;
        let count = part.count;
        let half = count / 2;
        part.count = half;
        let Body::Read(read) = &mut part.body else { unreachable!("only reads are split") };
        let piece = read.piece;
        let sources = read.sources.clone();
        *read = ReadPart { attempt: read.attempt, ..ReadPart::new(piece, sources.clone()) };
        for other in self.parts.of_op(op) {
            if let Some((read, ..)) = self.parts.read_part(other).filter(|(read, ..)| read.piece > piece) {
                read.piece += 1;
            }
        }
        self.ops.get_mut(&op).expect("a part has an operation").pieces.insert(piece + 1, None);
        let second_half = ChunkSpan { index, first: first + half, count: count - half };
        self.add_part(ctx, op, second_half, Body::Read(ReadPart::new(piece + 1, sources)));
        self.start_part(ctx, id);
    }

    pub(super) fn on_confirmed(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, attempt: u32, reply: &DataReply) {
        match reply.status {
            DataStatus::Ok => self.note_durable(ctx, slot, reply),
            DataStatus::StaleEpoch => {
                self.taken_over(ctx);
                return;
            }
            DataStatus::NotFenced => {
                self.servers.server_mut(slot).fence = Fence::No;
                self.servers.ask_fence(ctx, &self.lease, slot);
            }
            DataStatus::DiskFailed => self.fail_server(ctx, slot),
            _ => {}
        }
        let Some((read, ..)) = self.parts.read_part(id) else { return };
        if read.attempt != attempt {
            return;
        }
        if reply.status != DataStatus::Ok {
            // Retry the whole read after a delay, in which the server may recover.
            read.attempt += 1;
            read.at = None;
            self.reader().retry_read(ctx, id);
            return;
        }
        read.confirms -= 1;
        self.reader().check_read(ctx, id, slot).run(self, ctx);
    }

    /// Restarts the reads that were sent to a server whose link broke or that has failed.
    pub(super) fn move_reads(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        let reads =
            ctx.servers.take_back(self.servers.server(slot).number, self.lease.key(), |ask| ask.read_part().is_some());
        let mut parts: Vec<u64> = reads.iter().filter_map(Ask::read_part).collect();
        parts.sort_unstable();
        parts.dedup();
        for part in parts {
            self.start_part(ctx, part);
        }
    }

    pub(super) fn reader(&mut self) -> Reader<'_> {
        Reader {
            lease: &self.lease,
            ops: &mut self.ops,
            parts: &mut self.parts,
            chunks: &mut self.chunks,
            servers: &mut self.servers,
            tracker: &self.tracker,
            settlement: &self.settlement,
        }
    }
}

impl Reader<'_> {
    pub(super) fn retry_read(&self, ctx: &mut Ctx<'_>, id: u64) {
        ctx.io.timers.after(ctx.io.now, READ_RETRY_AFTER, Timer::Part(self.lease.key(), id));
    }

    /// Sends a read of a chunk that is ready: to the slot `instead` if given, or else to the best replica.
    pub(super) fn start_read_at(&mut self, ctx: &mut Ctx<'_>, id: u64, instead: Option<u16>) -> Next {
        let fresh = ctx.session.is_fresh(ctx.io.now);
        let Some((read, index, first, count)) = self.parts.read_part(id) else { return Next::Wait };
        read.attempt += 1;
        read.data = None;
        read.verified = !fresh;
        read.confirms = 0;
        let attempt = read.attempt;
        let bad = read.bad.clone();
        let sources = read.sources.clone();
        let chunk = &self.chunks[&index];
        let entry = chunk.entry.clone();
        let may_be_stale = chunk.may_be_stale;
        if may_be_stale {
            self.chunks.refresh(ctx, self.lease, index);
        }
        let Some(entry) = entry else {
            let zeros = ctx.zeros.slice(0, count as usize * BLOCK_SIZE);
            return self.read_zeros(ctx, id, zeros, fresh);
        };
        let strict = !sources.is_empty() && self.parts.get(id).is_some_and(|part| part.internal);
        let Some(slot) = instead.or_else(|| self.servers.choose(ctx, &entry, &bad, &sources, strict)) else {
            if strict {
                return Next::SourceLost(id, bad);
            }
            return self.read_failed(ctx, id, &entry, &bad);
        };
        if self.servers.lacks_fence(slot) {
            return self.wait_for_all_fences(index, id);
        }
        let mark = self.settlement.mark_for(self.servers, self.tracker, [slot]);
        let request = read_request(self.lease, &entry, ChunkSpan { index, first, count }, mark);
        self.servers.send_read(ctx, self.lease, &entry, slot, &request, id);
        if let Some((read, ..)) = self.parts.read_part(id) {
            read.at = Some(slot);
            read.version = entry.version;
        }
        if !fresh {
            let others: Vec<u16> = entry.current().filter(|other| *other != slot).collect();
            self.ask_confirms(ctx, id, attempt, &others);
        }
        Next::Wait
    }

    /// The fenced replicas cannot serve a reader: from here on it fences the others or reports them, as a writer does.
    pub(super) fn wait_for_all_fences(&mut self, index: u64, id: u64) -> Next {
        self.servers.require_all_fences();
        self.chunks.chunk(index).ready = false;
        Next::StartPart(id)
    }

    fn ask_confirms(&mut self, ctx: &mut Ctx<'_>, id: u64, attempt: u32, slots: &[u16]) {
        if let Some((read, ..)) = self.parts.read_part(id) {
            read.confirms = slots.len() as u32;
        }
        for slot in slots {
            let request = self.settlement.volume_request(self.lease, self.servers, self.tracker, DataOp::Confirm);
            self.servers.send_data(ctx, self.lease, *slot, &request, Ask::Confirm { part: id, attempt });
        }
    }

    /// Reads a hole. If the lease may have expired, every server must first confirm the epoch.
    fn read_zeros(&mut self, ctx: &mut Ctx<'_>, id: u64, zeros: Buf, fresh: bool) -> Next {
        if fresh {
            return Next::FinishPart(id, Ok(Some(zeros)));
        }
        // A reader may have skipped the fence of the one server that knows a later epoch.
        let is_asked = |server: &VolumeServer| {
            server.fence == Fence::Yes || (self.lease.mode() == LeaseMode::Shared && !server.is_excluded)
        };
        let slots: Vec<u16> = self.servers.all_slots().filter(|slot| is_asked(self.servers.server(*slot))).collect();
        if slots.is_empty() {
            self.retry_read(ctx, id);
            return Next::Wait;
        }
        let Some((read, ..)) = self.parts.read_part(id) else { return Next::Wait };
        read.data = Some(zeros);
        let attempt = read.attempt;
        self.ask_confirms(ctx, id, attempt, &slots);
        Next::Wait
    }

    /// A rollback cannot read a block's old content: it is overwritten on some replicas and corrupt on the others. So
    /// the block keeps the new content.
    fn keep_new_block(&mut self, ctx: &mut Ctx<'_>, id: u64, bad: &[(u16, DataStatus)]) -> Next {
        let Some(Part { index, first, .. }) = self.parts.get(id) else { return Next::Wait };
        let index = *index;
        let first = *first;
        let Some((write, start)) = self.parts.write_being_rolled_back(self.ops, id) else {
            let error = BlockError::Other("the write to roll back is gone".to_owned());
            return Next::FinishPart(id, Err(error));
        };
        let Some(block) = write.intact_block((first - start) as usize, ctx.zeros) else {
            let takers =
                write.targets.iter().filter(|target| target.at == Delivery::Ok).map(|target| target.slot).collect();
            return self.read_from_takers(ctx, id, takers, bad);
        };
        ctx.log(format!(
            "{}: block {first} of chunk {index} is damaged on every replica that refused a write, so it keeps the \
             data of that write from the other replicas",
            self.lease.id()
        ));
        Next::FinishPart(id, Ok(Some(block)))
    }

    /// The client's copy of a written block is corrupt, so it is read from the replicas that accepted the write. If
    /// none can supply it, they leave the set one by one, until nothing is left to roll back.
    fn read_from_takers(&mut self, ctx: &mut Ctx<'_>, id: u64, takers: Vec<u16>, bad: &[(u16, DataStatus)]) -> Next {
        let Some((_, index, first, _)) = self.parts.read_part(id) else { return Next::Wait };
        let takers: Vec<u16> = takers.into_iter().filter(|slot| self.chunks.is_current(index, *slot)).collect();
        let is_untried = |slot: &u16| !bad.iter().any(|(tried, _)| tried == slot);
        let left: Vec<u16> = takers.iter().copied().filter(is_untried).collect();
        if left.is_empty() {
            let detail = "no replica has the data that was written to a damaged block".to_owned();
            let offset = (index * self.lease.chunk_blocks() + u64::from(first)) * BLOCK_SIZE_U64;
            let error = match takers.first() {
                Some(slot) => {
                    self.chunks.fail_replica(ctx, self.lease, self.servers, *slot, index);
                    BlockError::Other(detail)
                }
                None => BlockError::Damaged { offset, detail },
            };
            return Next::FinishPart(id, Err(error));
        }
        if let Some((read, ..)) = self.parts.read_part(id) {
            read.sources = left;
        }
        Next::StartPart(id)
    }

    /// No replica is left to ask.
    fn read_failed(&mut self, ctx: &mut Ctx<'_>, id: u64, entry: &Entry, bad: &[(u16, DataStatus)]) -> Next {
        let Some((_, index, first, count)) = self.parts.read_part(id) else { return Next::Wait };
        let said = |status| bad.iter().filter(|(_, s)| *s == status).count();
        if entry.current().count() == 0 {
            self.retry_read(ctx, id);
            Next::Wait
        } else if said(DataStatus::NoSuchChunk) == bad.len() {
            // All current replicas lack the chunk at this epoch. If the entry is up to date, it was allocated but never
            // written.
            if self.chunks.was_never_created(index) {
                let zeros = ctx.zeros.slice(0, count as usize * BLOCK_SIZE);
                return Next::FinishPart(id, Ok(Some(zeros)));
            }
            if let Some((read, ..)) = self.parts.read_part(id) {
                read.bad.clear();
            }
            Next::StartPart(id)
        } else if count > 1 && said(DataStatus::Corrupt) > 0 {
            Next::SplitRead(id)
        } else if said(DataStatus::DiskFailed) > 0 && !planted!("failed_disk_fails_reads") {
            // The disk may return with the data, as an unreachable server may.
            self.parts.read_part(id).expect("just seen").0.bad.clear();
            self.chunks.refresh(ctx, self.lease, index);
            ctx.io.timers.after(ctx.io.now, 5 * READ_RETRY_AFTER, Timer::Part(self.lease.key(), id));
            Next::Wait
        } else if self.parts.may_skip_edge(self.ops, id) {
            Next::FinishPart(id, Ok(None))
        } else {
            let block = index * self.lease.chunk_blocks() + u64::from(first);
            let detail: Vec<String> =
                bad.iter().map(|(slot, status)| format!("{}: {status:?}", self.servers.server(*slot).cs)).collect();
            let error = BlockError::Damaged { offset: block * BLOCK_SIZE_U64, detail: detail.join(", ") };
            ctx.log(format!("{}: {error}", self.lease.id()));
            Next::FinishPart(id, Err(error))
        }
    }

    pub(super) fn on_read(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, reply: &DataReply, data: Buf) -> Next {
        let Some((read, index, first, count)) = self.parts.read_part(id) else { return Next::Wait };
        if read.at != Some(slot) {
            return Next::Wait;
        }
        read.at = None;
        match reply.status {
            DataStatus::Ok if is_good(ctx.workers, reply, &data, count) => {
                let zero = reply.flags & FLAG_ZERO != 0;
                read.data = Some(if zero { ctx.zeros.slice(0, count as usize * BLOCK_SIZE) } else { data });
                self.count_read(ctx, slot, index, first..first + count);
                self.check_read(ctx, id, slot)
            }
            DataStatus::Ok if !read.garbled.contains(&slot) => {
                read.garbled.push(slot);
                let cs = self.servers.server(slot).cs;
                ctx.log(format!("data of {} arrived damaged from {cs}: reading it again", self.lease.id()));
                Next::StartPart(id)
            }
            // A second checksum error means corruption that the server does not detect.
            DataStatus::Ok => self.on_read_failed(ctx, id, slot, DataStatus::Corrupt, reply.detail),
            DataStatus::Corrupt if reply.flags & FLAG_ZERO != 0 && count == 1 => {
                read.lost_on.push(slot);
                self.on_read_failed(ctx, id, slot, DataStatus::Corrupt, reply.detail)
            }
            status => self.on_read_failed(ctx, id, slot, status, reply.detail),
        }
    }

    /// Notes where a read was served.
    pub(super) fn count_read(&self, ctx: &mut Ctx<'_>, slot: u16, index: u64, blocks: Range<u32>) {
        // Looked up only for a remote read.
        let entry = std::iter::once(index).filter_map(|index| self.chunks.get(&index)?.entry.as_ref());
        let replicas = entry.flat_map(|entry| entry.current()).map(|slot| self.servers.server(slot).number);
        if ctx.locality.count(ctx.servers, ctx.config.host, self.servers.server(slot).number, replicas) {
            ctx.locality.heat(ctx.io.now, (self.lease.id(), index), blocks);
        }
    }

    /// Handles a replica's error, and restarts the read there or elsewhere.
    fn on_read_failed(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, status: DataStatus, detail: u64) -> Next {
        let Some((read, index, first, count)) = self.parts.read_part(id) else { return Next::Wait };
        let sent_in = read.version;
        let Some(entry) = self.chunks[&index].entry.clone() else {
            return Next::StartPart(id);
        };
        let is_timeout = status == DataStatus::Corrupt && detail == BLOCK_UNKNOWN && count == 1;
        let detail = ChunkVersion(detail);
        match status {
            // A disk that does not answer in time has lost nothing.
            _ if is_timeout && self.parts.get(id).is_some_and(|part| !part.internal) && !self.parts.has_sources(id) => {
                self.parts.read_part(id).expect("just seen").0.bad.push((slot, DataStatus::DiskFailed));
            }
            DataStatus::StaleEpoch => {
                return Next::TakenOver;
            }
            DataStatus::NotFenced => {
                self.servers.server_mut(slot).fence = Fence::No;
                self.chunks.chunk(index).ready = false;
            }
            DataStatus::VersionMismatch if detail > entry.version => {
                let chunk = self.chunks.chunk(index);
                chunk.fetch = true;
                chunk.ready = false;
            }
            // The entry was renewed while the read was under way, and the server agrees with the new one.
            DataStatus::VersionMismatch if detail == entry.version && sent_in < entry.version => {}
            DataStatus::VersionMismatch if detail == entry.version => {
                // The same request would get the same answer.
                self.retry_read(ctx, id);
                return Next::Wait;
            }
            DataStatus::VersionMismatch if entry.rep(slot).is_some_and(|rep| detail >= rep.since) => {
                let chunk = self.chunks.chunk(index);
                chunk.raise = true;
                chunk.ready = false;
            }
            status => {
                if let Some((read, ..)) = self.parts.read_part(id) {
                    read.bad.push((slot, status));
                }
                match status {
                    DataStatus::Corrupt => ctx.log(format!(
                        "{} returned damaged data: chunk {index} of {}, blocks {first}+{count}",
                        self.servers.server(slot).cs,
                        self.lease.id()
                    )),
                    DataStatus::DiskFailed => return Next::ReadDiskFailed { part: id, slot },
                    DataStatus::VersionMismatch => self.chunks.fail_replica(ctx, self.lease, self.servers, slot, index),
                    _ => {}
                }
            }
        }
        Next::StartPart(id)
    }

    /// Ends a read that has its data and every confirmation it needs.
    fn check_read(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16) -> Next {
        let fresh = ctx.session.is_fresh(ctx.io.now);
        let Some((read, ..)) = self.parts.read_part(id) else { return Next::Wait };
        if read.data.is_none() || read.confirms > 0 {
            return Next::Wait;
        }
        if !read.verified && !fresh {
            // The lease may have expired while the answer was in transit. Repeat the read with confirmations.
            return Next::StartPart(id);
        }
        let data = read.data.take();
        let corrupt = read.bad.iter().any(|(_, status)| *status == DataStatus::Corrupt);
        let op = self.parts.get(id).expect("just seen").op;
        let needs_repair = corrupt && !self.ops.get(&op).is_some_and(|op| matches!(op.done, Done::Repair));
        if needs_repair { Next::FinishAndRepair(id, data, slot) } else { Next::FinishPart(id, Ok(data)) }
    }
}
