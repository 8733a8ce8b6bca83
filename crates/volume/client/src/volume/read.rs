//! One read at a replica (rules 10 and 11), and the mapped ranges of a chunk.
//!
//! A replica that cannot answer well is remembered with what it said and the next one is asked. Data that arrive
//! damaged say nothing yet of the copy: only the second time they count as if the server had found the damage. When the
//! lease is not known to be alive by the clock, the other current replicas are asked in the same round trip to confirm
//! that our epoch is still the highest; a hole, which no replica holds, is confirmed by every server of the volume.

use super::map::Entry;
use super::ops::Done;
use super::write::{At, Body, Part, ReadPart, WritePart};
use super::{Fence, VolServer, Volume};
use crate::io::Ctx;
use crate::servers::{Ask, CallFor, LateRead, Owner, Packet};
use crate::timers::Timer;
use crate::{Workers, checksums};
use cairn_env::Buf;
use cairn_env::block::{BlockError, Extent};
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, ChunkId, ChunkVersion, Duration, Sequence};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::{BLOCK_UNKNOWN, DataOp, DataReply, DataRequest, DataStatus, FLAG_ZERO};
use cairn_wire::mds::LeaseMode;
use std::ops::Range;
use std::rc::Rc;

const SOON: Duration = Duration::from_millis(100);

pub(crate) fn is_good(workers: Workers, reply: &DataReply, data: &Buf, count: u32) -> bool {
    if reply.block_count != count {
        return false;
    }
    reply.flags & FLAG_ZERO != 0
        || (reply.checksums.len() == count as usize && checksums::verify(workers, data, &reply.checksums))
}

impl Volume {
    fn read_part(&mut self, id: u64) -> Option<(&mut super::write::ReadPart, u64, u32, u32)> {
        match self.parts.get_mut(id) {
            Some(Part { body: Body::Read(read), index, first, count, .. }) => Some((read, *index, *first, *count)),
            _ => None,
        }
    }

    /// True for a read that is to come from certain copies, as it is written to the others.
    pub(super) fn has_sources(&self, id: u64) -> bool {
        matches!(self.parts.get(id), Some(Part { body: Body::Read(read), .. }) if !read.sources.is_empty())
    }

    /// What a read was answered or is still to be answered counts no more.
    pub(super) fn take_back_read(&mut self, id: u64) {
        if let Some((read, ..)) = self.read_part(id) {
            read.attempt += 1;
            read.at = None;
            read.data = None;
            read.confirms = 0;
        }
    }

    fn retry_read(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        ctx.io.timers.after(ctx.io.now, SOON, Timer::Part(self.key, id));
    }

    /// The chunk is ready: asks a replica.
    pub(super) fn start_read(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        self.start_read_at(ctx, id, None);
    }

    /// A read has been unanswered for a while: another replica is asked instead, if one would have answered by now.
    pub(crate) fn on_late_read(&mut self, ctx: &mut Ctx<'_>, late: LateRead) {
        let (Some(id), slot) = (late.owner.ask.read_part(), late.owner.slot) else { return };
        let Some((read, index, ..)) = self.read_part(id) else { return };
        if read.at != Some(slot) || read.was_late || !read.sources.is_empty() {
            return;
        }
        let tried = [&read.bad[..], &[(slot, DataStatus::Ok)]].concat();
        let chunk = &self.chunks[&index];
        let Some(entry) = chunk.entry.clone().filter(|_| chunk.ready && chunk.revived == 0) else { return };
        let Some(other) = self.choose(ctx, &entry, &tried, &[], false) else { return };
        let server = self.server(other);
        if server.fence == Fence::Yes && ctx.servers.give_up_read(ctx.io.now, late, server.number) {
            self.read_part(id).expect("just seen").0.was_late = true;
            self.start_read_at(ctx, id, Some(other));
        }
    }

    fn start_read_at(&mut self, ctx: &mut Ctx<'_>, id: u64, instead: Option<u16>) {
        let fresh = ctx.session.is_fresh(ctx.io.now);
        let Some((read, index, first, count)) = self.read_part(id) else { return };
        read.attempt += 1;
        read.data = None;
        read.verified = !fresh;
        read.confirms = 0;
        let attempt = read.attempt;
        let bad = read.bad.clone();
        let sources = read.sources.clone();
        let chunk = &self.chunks[&index];
        let entry = chunk.entry.clone();
        let hint = chunk.hint;
        if hint {
            self.refresh(ctx, index);
        }
        let Some(entry) = entry else {
            let zeros = ctx.zeros.slice(0, count as usize * BLOCK_SIZE);
            self.read_zeros(ctx, id, zeros, fresh);
            return;
        };
        let strict = !sources.is_empty() && self.parts.get(id).is_some_and(|part| part.internal);
        let Some(slot) = instead.or_else(|| self.choose(ctx, &entry, &bad, &sources, strict)) else {
            if strict {
                self.source_lost(ctx, id, &bad);
                return;
            }
            self.read_failed(ctx, id, &entry, &bad);
            return;
        };
        if self.lacks_fence(slot) {
            return self.wait_for_all_fences(ctx, index, id);
        }
        let request = DataRequest {
            op: DataOp::Read,
            flags: 0,
            volume: self.id,
            chunk: entry.chunk,
            version: entry.version,
            epoch: self.epoch,
            sequence: Sequence(0),
            settled: Sequence(self.mark_for([slot])),
            first_block: first,
            block_count: count,
            checksums: Vec::new(),
        };
        self.send_data(ctx, slot, &request, Ask::Read { part: id });
        if let Some((read, ..)) = self.read_part(id) {
            (read.at, read.version) = (Some(slot), entry.version);
        }
        if !fresh {
            let others: Vec<u16> = entry.current().filter(|other| *other != slot).collect();
            self.ask_confirms(ctx, id, attempt, &others);
        }
    }

    /// True for a server whose fence a reader has not waited for.
    fn lacks_fence(&self, slot: u16) -> bool {
        self.needs_one_fence && self.server(slot).fence != Fence::Yes
    }

    /// The fenced replicas cannot serve a reader: from here on it fences the others or reports them, as a writer does.
    fn wait_for_all_fences(&mut self, ctx: &mut Ctx<'_>, index: u64, id: u64) {
        self.needs_one_fence = false;
        self.chunk(index).ready = false;
        self.start_part(ctx, id);
    }

    pub(super) fn send_data(&mut self, ctx: &mut Ctx<'_>, slot: u16, request: &DataRequest, ask: Ask) {
        let owner = Owner { volume: self.key, slot, ask };
        let server = self.server_mut(slot);
        server.told = server.told.max(request.settled.0);
        ctx.servers.send(&mut ctx.io, server.number, Rc::new(Packet::data(request, Vec::new())), owner);
    }

    fn ask_confirms(&mut self, ctx: &mut Ctx<'_>, id: u64, attempt: u32, slots: &[u16]) {
        if let Some((read, ..)) = self.read_part(id) {
            read.confirms = slots.len() as u32;
        }
        for slot in slots {
            let request = self.volume_request(DataOp::Confirm);
            self.send_data(ctx, *slot, &request, Ask::Confirm { part: id, attempt });
        }
    }

    /// A request about the whole volume.
    pub(super) fn volume_request(&self, op: DataOp) -> DataRequest {
        DataRequest {
            op,
            flags: 0,
            volume: self.id,
            chunk: ChunkId(0),
            version: ChunkVersion(0),
            epoch: self.epoch,
            sequence: Sequence(0),
            settled: Sequence(self.mark_for(self.all_slots())),
            first_block: 0,
            block_count: 0,
            checksums: Vec::new(),
        }
    }

    /// A hole: no replica holds it, so a cut-off holder asks every server whether its epoch still stands.
    fn read_zeros(&mut self, ctx: &mut Ctx<'_>, id: u64, zeros: Buf, fresh: bool) {
        if fresh {
            self.finish_part(ctx, id, Ok(Some(zeros)));
            return;
        }
        // A reader may not have waited for the fence of a server that knows better.
        let is_asked =
            |server: &VolServer| server.fence == Fence::Yes || (self.mode == LeaseMode::Shared && !server.excused);
        let slots: Vec<u16> = self.all_slots().filter(|slot| is_asked(self.server(*slot))).collect();
        if slots.is_empty() {
            self.retry_read(ctx, id);
            return;
        }
        let Some((read, ..)) = self.read_part(id) else { return };
        read.data = Some(zeros);
        let attempt = read.attempt;
        self.ask_confirms(ctx, id, attempt, &slots);
    }

    /// The replica to ask: one with a link, on this host, with little to do; equals take turns, and so do all when none
    /// has a link. `sources` come first; with `strict` nobody else will do.
    fn choose(
        &mut self,
        ctx: &Ctx<'_>,
        entry: &Entry,
        bad: &[(u16, DataStatus)],
        sources: &[u16],
        strict: bool,
    ) -> Option<u16> {
        self.read_cursor = self.read_cursor.wrapping_add(1);
        let count = entry.reps.len();
        let in_turn = (0..count).map(|turn| &entry.reps[(turn + self.read_cursor) % count]);
        let current = in_turn.filter(|rep| rep.current).map(|rep| rep.slot);
        let is_bad = |slot: u16| bad.iter().any(|(other, _)| *other == slot);
        let candidates = current.filter(|slot| !is_bad(*slot) && (!strict || sources.contains(slot)));
        candidates.min_by_key(|slot| {
            let number = self.server(*slot).number;
            (
                !sources.is_empty() && !sources.contains(slot),
                ctx.servers.distance(number),
                self.lacks_fence(*slot),
                ctx.servers.read_cost(number, ctx.config.host, ctx.io.now),
            )
        })
    }

    /// None of the copies that a block is to come from can be read. In a take-over it is judged anew from what is left:
    /// a damaged block is found out, and wins nothing from then on; the rest of that copy may be the only good one. A
    /// copy that is of no use otherwise is taken out first, or it would win again.
    fn source_lost(&mut self, ctx: &mut Ctx<'_>, id: u64, bad: &[(u16, DataStatus)]) {
        let Some((_, index, first, count)) = self.read_part(id) else { return };
        let is_rotten = |(_, status): &(u16, DataStatus)| *status == DataStatus::Corrupt;
        if count > 1 && bad.iter().any(is_rotten) {
            self.split_read(ctx, id);
            return;
        }
        let taking_over = self.reconcile.is_some();
        if !taking_over && !bad.is_empty() && bad.iter().all(is_rotten) {
            return self.keep_new_block(ctx, id, bad);
        }
        for (slot, status) in bad {
            if *status != DataStatus::Corrupt {
                self.fail_copy(ctx, *slot, index);
            } else if taking_over {
                self.rotten.insert((index, *slot, first));
            }
        }
        self.finish_part(ctx, id, Err(BlockError::Other("the source of a copy is lost".to_owned())));
    }

    /// A write is being taken back, and what this block held before can be read nowhere: the others have overwritten
    /// it, and where the write found no room it is damaged. So the block keeps what was written.
    fn keep_new_block(&mut self, ctx: &mut Ctx<'_>, id: u64, bad: &[(u16, DataStatus)]) {
        let Some(Part { index, first, .. }) = self.parts.get(id) else { return };
        let index = *index;
        let first = *first;
        let Some((write, start)) = self.undone_write(id) else {
            let error = BlockError::Other("the write to roll back is gone".to_owned());
            return self.finish_part(ctx, id, Err(error));
        };
        let Some(block) = write.whole_block((first - start) as usize, ctx.zeros) else {
            let takers = write.targets.iter().filter(|target| target.at == At::Ok).map(|target| target.slot).collect();
            return self.read_from_takers(ctx, id, takers, bad);
        };
        ctx.log(format!(
            "{}: block {first} of chunk {index} is damaged on every replica that refused a write, so it keeps the \
             data of that write from the other replicas",
            self.id
        ));
        self.finish_part(ctx, id, Ok(Some(block)));
    }

    /// The block of the write changed in the memory of this machine: only those who took it have what was meant. Can
    /// none of them give it, one leaves the set, until nobody is left who took it and nothing is to be taken back.
    fn read_from_takers(&mut self, ctx: &mut Ctx<'_>, id: u64, takers: Vec<u16>, bad: &[(u16, DataStatus)]) {
        let Some((_, index, first, _)) = self.read_part(id) else { return };
        let takers: Vec<u16> = takers.into_iter().filter(|slot| self.is_current(index, *slot)).collect();
        let is_left = |slot: &u16| !bad.iter().any(|(tried, _)| tried == slot);
        let left: Vec<u16> = takers.iter().copied().filter(is_left).collect();
        if left.is_empty() {
            let detail = "no replica has the data that was written to a damaged block".to_owned();
            let offset = (index * self.chunk_blocks + u64::from(first)) * BLOCK_SIZE_U64;
            let error = match takers.first() {
                Some(slot) => {
                    self.fail_copy(ctx, *slot, index);
                    BlockError::Other(detail)
                }
                None => BlockError::Damaged { offset, detail },
            };
            return self.finish_part(ctx, id, Err(error));
        }
        if let Some((read, ..)) = self.read_part(id) {
            read.sources = left;
        }
        self.start_part(ctx, id);
    }

    /// The write that is being taken back by the operation of this part, and its first block.
    fn undone_write(&self, id: u64) -> Option<(&WritePart, u32)> {
        let Done::Undo(undone) = self.ops.get(&self.parts.get(id)?.op)?.done else { return None };
        let Part { first, body: Body::Write(write), .. } = self.parts.get(undone)? else { return None };
        Some((write, *first))
    }

    /// No replica is left to ask.
    fn read_failed(&mut self, ctx: &mut Ctx<'_>, id: u64, entry: &Entry, bad: &[(u16, DataStatus)]) {
        let Some((_, index, first, count)) = self.read_part(id) else { return };
        let said = |status| bad.iter().filter(|(_, s)| *s == status).count();
        if entry.current().count() == 0 {
            self.retry_read(ctx, id);
        } else if said(DataStatus::NoSuchChunk) == bad.len() {
            // Allocated and never written, if that is the set in force: all current replicas agree that there is
            // nothing, and all were asked at our epoch.
            if self.was_never_created(index) {
                let zeros = ctx.zeros.slice(0, count as usize * BLOCK_SIZE);
                self.finish_part(ctx, id, Ok(Some(zeros)));
                return;
            }
            if let Some((read, ..)) = self.read_part(id) {
                read.bad.clear();
            }
            self.start_part(ctx, id);
        } else if count > 1 && said(DataStatus::Corrupt) > 0 {
            self.split_read(ctx, id);
        } else if said(DataStatus::DiskFailed) > 0 && !planted!("failed_disk_fails_reads") {
            // It may have the data when it is back, as a server that cannot be reached may.
            self.read_part(id).expect("just seen").0.bad.clear();
            self.refresh(ctx, index);
            ctx.io.timers.after(ctx.io.now, 5 * SOON, Timer::Part(self.key, id));
        } else if self.may_skip_edge(id) {
            self.finish_part(ctx, id, Ok(None));
        } else {
            let block = index * self.chunk_blocks + u64::from(first);
            let detail: Vec<String> =
                bad.iter().map(|(slot, status)| format!("{}: {status:?}", self.server(*slot).cs)).collect();
            let error = BlockError::Damaged { offset: block * BLOCK_SIZE_U64, detail: detail.join(", ") };
            ctx.log(format!("{}: {error}", self.id));
            self.finish_part(ctx, id, Err(error));
        }
    }

    /// Every replica has a damaged block, but perhaps not the same: each half is asked for by itself.
    fn split_read(&mut self, ctx: &mut Ctx<'_>, id: u64) {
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
        let others: Vec<u64> = self.parts.iter().filter(|(_, part)| part.op == op).map(|(id, _)| id).collect();
        for other in others {
            if let Some((read, ..)) = self.read_part(other).filter(|(read, ..)| read.piece > piece) {
                read.piece += 1;
            }
        }
        self.ops.get_mut(&op).expect("a part has an operation").pieces.insert(piece + 1, None);
        self.add_part(ctx, op, (index, first + half, count - half), Body::Read(ReadPart::new(piece + 1, sources)));
        self.start_part(ctx, id);
    }

    /// A server answered a read.
    pub(super) fn on_read(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, reply: &DataReply, data: Buf) {
        self.note_durable(ctx, slot, reply);
        let Some((read, index, first, count)) = self.read_part(id) else { return };
        if read.at != Some(slot) {
            return;
        }
        read.at = None;
        match reply.status {
            DataStatus::Ok if is_good(ctx.workers, reply, &data, count) => {
                let zero = reply.flags & FLAG_ZERO != 0;
                read.data = Some(if zero { ctx.zeros.slice(0, count as usize * BLOCK_SIZE) } else { data });
                self.count_read(ctx, slot, index, first..first + count);
                self.check_read(ctx, id, slot);
            }
            DataStatus::Ok if !read.garbled.contains(&slot) => {
                read.garbled.push(slot);
                let cs = self.server(slot).cs;
                ctx.log(format!("data of {} arrived damaged from {cs}: reading it again", self.id));
                self.start_part(ctx, id);
            }
            // By a server that does not notice.
            DataStatus::Ok => self.on_read_failed(ctx, id, slot, DataStatus::Corrupt, reply.detail),
            DataStatus::Corrupt if reply.flags & FLAG_ZERO != 0 && count == 1 => {
                read.given_up.push(slot);
                self.on_read_failed(ctx, id, slot, DataStatus::Corrupt, reply.detail);
            }
            status => self.on_read_failed(ctx, id, slot, status, reply.detail),
        }
    }

    /// Notes where a read was served.
    fn count_read(&self, ctx: &mut Ctx<'_>, slot: u16, index: u64, blocks: Range<u32>) {
        // Looked up only for a remote read.
        let entry = std::iter::once(index).filter_map(|index| self.chunks.get(&index)?.entry.as_ref());
        let replicas = entry.flat_map(|entry| entry.current()).map(|slot| self.server(slot).number);
        if ctx.locality.count(ctx.servers, ctx.config.host, self.server(slot).number, replicas) {
            ctx.locality.heat(ctx.io.now, (self.id, index), blocks);
        }
    }

    /// A server did not read what it was asked for: the read begins anew, there or elsewhere.
    fn on_read_failed(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, status: DataStatus, detail: u64) {
        let Some((read, index, first, count)) = self.read_part(id) else { return };
        let sent_in = read.version;
        let Some(entry) = self.chunks[&index].entry.clone() else {
            self.start_part(ctx, id);
            return;
        };
        let is_timeout = status == DataStatus::Corrupt && detail == BLOCK_UNKNOWN && count == 1;
        let detail = ChunkVersion(detail);
        match status {
            // A disk that does not answer in time has lost nothing.
            _ if is_timeout && self.parts.get(id).is_some_and(|part| !part.internal) && !self.has_sources(id) => {
                self.read_part(id).expect("just seen").0.bad.push((slot, DataStatus::DiskFailed));
            }
            DataStatus::StaleEpoch => {
                self.taken_over(ctx);
                return;
            }
            DataStatus::NotFenced => {
                self.server_mut(slot).fence = Fence::No;
                self.chunk(index).ready = false;
            }
            DataStatus::VersionMismatch if detail > entry.version => {
                let chunk = self.chunk(index);
                chunk.fetch = true;
                chunk.ready = false;
            }
            // The entry was renewed while the read was under way, and the server agrees with the new one.
            DataStatus::VersionMismatch if detail == entry.version && sent_in < entry.version => {}
            DataStatus::VersionMismatch if detail == entry.version => {
                // The same request would get the same answer.
                self.retry_read(ctx, id);
                return;
            }
            DataStatus::VersionMismatch if entry.rep(slot).is_some_and(|rep| detail >= rep.since) => {
                let chunk = self.chunk(index);
                chunk.raise = true;
                chunk.ready = false;
            }
            status => {
                if let Some((read, ..)) = self.read_part(id) {
                    read.bad.push((slot, status));
                }
                match status {
                    DataStatus::Corrupt => ctx.log(format!(
                        "{} returned damaged data: chunk {index} of {}, blocks {first}+{count}",
                        self.server(slot).cs,
                        self.id
                    )),
                    DataStatus::DiskFailed => self.fail_server(ctx, slot),
                    DataStatus::VersionMismatch => self.fail_copy(ctx, slot, index),
                    _ => {}
                }
            }
        }
        self.start_part(ctx, id);
    }

    /// A server answered a confirmation.
    pub(super) fn on_confirmed(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, attempt: u32, reply: &DataReply) {
        match reply.status {
            DataStatus::Ok => self.note_durable(ctx, slot, reply),
            DataStatus::StaleEpoch => {
                self.taken_over(ctx);
                return;
            }
            DataStatus::NotFenced => {
                self.server_mut(slot).fence = Fence::No;
                self.ask_fence(ctx, slot);
            }
            DataStatus::DiskFailed => self.fail_server(ctx, slot),
            _ => {}
        }
        let Some((read, ..)) = self.read_part(id) else { return };
        if read.attempt != attempt {
            return;
        }
        if reply.status != DataStatus::Ok {
            // The whole read again, when the server may have come to its senses.
            read.attempt += 1;
            read.at = None;
            self.retry_read(ctx, id);
            return;
        }
        read.confirms -= 1;
        self.check_read(ctx, id, slot);
    }

    /// Ends a read that has its data and every confirmation it needs.
    fn check_read(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16) {
        let fresh = ctx.session.is_fresh(ctx.io.now);
        let Some((read, index, first, count)) = self.read_part(id) else { return };
        if read.data.is_none() || read.confirms > 0 {
            return;
        }
        if !read.verified && !fresh {
            // The lease ran out by the clock while the answer was on its way: ask again, verified.
            self.start_part(ctx, id);
            return;
        }
        let data = read.data.take();
        let corrupt = read.bad.iter().any(|(_, status)| *status == DataStatus::Corrupt);
        let repairing = matches!(self.ops.get(&self.parts.get(id).expect("just seen").op), Some(op) if matches!(op.done, super::Done::Repair));
        self.finish_part(ctx, id, Ok(data));
        if corrupt && !repairing {
            self.repair(ctx, index, first, count, slot);
        }
    }

    /// The link to a server broke or it failed: what it was asked to read is asked elsewhere.
    pub(super) fn move_reads(&mut self, ctx: &mut Ctx<'_>, slot: u16) {
        let reads = ctx.servers.take_back(self.server(slot).number, self.key, |ask| ask.read_part().is_some());
        let mut parts: Vec<u64> = reads.iter().filter_map(Ask::read_part).collect();
        parts.sort_unstable();
        parts.dedup();
        for part in parts {
            self.start_part(ctx, part);
        }
    }

    /// The replica set of a chunk changed: reads waiting for servers that have no link are asked again.
    pub(super) fn restart_reads(&mut self, ctx: &mut Ctx<'_>, index: u64) {
        let waits = |part: &Part| match &part.body {
            Body::Read(read) if part.index == index => read.at,
            _ => None,
        };
        let stuck: Vec<(u64, u16)> =
            self.parts.iter().filter_map(|(id, part)| waits(part).map(|slot| (id, slot))).collect();
        for (id, slot) in stuck {
            let number = self.server(slot).number;
            if ctx.servers.is_up(number) {
                continue;
            }
            ctx.servers.cancel(number, self.key, |ask| *ask == Ask::Read { part: id });
            self.start_part(ctx, id);
        }
    }

    // Extents.

    pub(super) fn start_extents(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Part { body: Body::Extents { next, tried }, index, first, count, .. }) = self.parts.get(id) else {
            return;
        };
        let index = *index;
        let next = *next;
        let end = *first + *count;
        let tried = tried.clone();
        if !ctx.session.is_fresh(ctx.io.now) {
            // Somebody else may have written since; data is what reads are made for, and these are verified.
            return self.end_extents(ctx, id, vec![(next, end)]);
        }
        let Some(entry) = self.chunks[&index].entry.clone() else {
            self.end_extents(ctx, id, Vec::new());
            return;
        };
        let Some(slot) = self.choose(ctx, &entry, &tried, &[], false) else {
            if entry.current().next().is_none() {
                self.retry_read(ctx, id);
                return;
            }
            // Without such a chunk on any of them there is nothing; where they cannot tell, to call it data is true
            // enough.
            let nothing = tried.iter().all(|(_, status)| *status == DataStatus::NoSuchChunk);
            if nothing && !self.was_never_created(index) {
                if let Some(Part { body: Body::Extents { tried, .. }, .. }) = self.parts.get_mut(id) {
                    tried.clear();
                }
                self.start_part(ctx, id);
                return;
            }
            let runs = if nothing { Vec::new() } else { vec![(next, end)] };
            self.end_extents(ctx, id, runs);
            return;
        };
        if self.lacks_fence(slot) {
            return self.wait_for_all_fences(ctx, index, id);
        }
        let request = CsRequest::Extents {
            chunk: entry.chunk,
            volume: self.id,
            epoch: self.epoch,
            version: entry.version,
            first_block: next,
            block_count: end - next,
        };
        self.cs_call(ctx, slot, &request, CallFor::Extents { part: id });
    }

    pub(super) fn on_extents(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, result: Result<CsReply, CsError>) {
        let Some(Part { body: Body::Extents { next, tried }, index, first, count, .. }) = self.parts.get_mut(id) else {
            return;
        };
        let index = *index;
        let end = *first + *count;
        let base = index * self.chunk_blocks;
        match result {
            Ok(CsReply::Ranges { .. }) if !ctx.session.is_fresh(ctx.io.now) => {
                let all = vec![(*next, end)];
                self.end_extents(ctx, id, all);
            }
            Ok(CsReply::Ranges { ranges, next: more }) => {
                let mut runs = Vec::with_capacity(ranges.len());
                for range in ranges.iter().filter(|range| range.mapped && range.first_block < end) {
                    let run_end = range.first_block.saturating_add(range.block_count).min(end);
                    runs.push((range.first_block, run_end));
                }
                match more.filter(|more| *more > *next && *more < end) {
                    Some(more) => {
                        let from = std::mem::replace(next, more);
                        let op = self.parts.get(id).expect("just seen").op;
                        self.push_extents(op, base, from, more, &runs);
                        self.start_part(ctx, id);
                    }
                    None => self.end_extents(ctx, id, runs),
                }
            }
            Err(CsError::StaleEpoch { .. }) => self.taken_over(ctx),
            Err(error) => {
                let entry = self.chunks[&index].entry.as_ref();
                let version = entry.map(|entry| entry.version);
                let since = entry.and_then(|entry| Some(entry.rep(slot)?.since));
                match error {
                    CsError::VersionMismatch { current, .. } if Some(current) < since => {
                        tried.push((slot, DataStatus::VersionMismatch));
                    }
                    // The replicas of an idle chunk are raised to its version only when it is next used.
                    CsError::VersionMismatch { current, .. } if Some(current) < version => {
                        let chunk = self.chunk(index);
                        chunk.raise = true;
                        chunk.ready = false;
                    }
                    CsError::VersionMismatch { .. } => {
                        let chunk = self.chunk(index);
                        chunk.fetch = true;
                        chunk.ready = false;
                    }
                    CsError::NotFenced(_) => {
                        self.server_mut(slot).fence = Fence::No;
                        self.chunk(index).ready = false;
                    }
                    CsError::NoSuchChunk(_) => tried.push((slot, DataStatus::NoSuchChunk)),
                    _ => tried.push((slot, DataStatus::DiskFailed)),
                }
                self.start_part(ctx, id);
            }
            Ok(_) => {
                tried.push((slot, DataStatus::BadRequest));
                self.start_part(ctx, id);
            }
        }
    }

    pub(super) fn end_extents(&mut self, ctx: &mut Ctx<'_>, id: u64, runs: Vec<(u32, u32)>) {
        let Some(Part { body: Body::Extents { next, .. }, op, index, first, count, .. }) = self.parts.get(id) else {
            return;
        };
        let op = *op;
        let from = *next;
        let end = *first + *count;
        let base = *index * self.chunk_blocks;
        self.push_extents(op, base, from, end, &runs);
        self.finish_part(ctx, id, Ok(None));
    }

    /// Adds runs of data within `from..end` of a chunk, and the holes between them.
    fn push_extents(&mut self, op: u64, base: u64, from: u32, end: u32, runs: &[(u32, u32)]) {
        let Some(op) = self.ops.get_mut(&op) else { return };
        let extent = |a: u32, b: u32, data| Extent {
            offset: (base + u64::from(a)) * BLOCK_SIZE_U64,
            len: u64::from(b - a) * BLOCK_SIZE_U64,
            data,
        };
        let mut at = from;
        for (first, last) in runs {
            let first = (*first).max(at);
            let last = (*last).min(end);
            if first >= last {
                continue;
            }
            if first > at {
                op.extents.push(extent(at, first, false));
            }
            op.extents.push(extent(first, last, true));
            at = last;
        }
        if at < end {
            op.extents.push(extent(at, end, false));
        }
    }
}
