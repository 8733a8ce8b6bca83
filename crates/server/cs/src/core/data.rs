//! The data path: reads, writes, unmaps, flushes and confirmations of an epoch.
//!
//! Before the store gets a request, these are checked in order: disk, epoch, chunk, range, version, duplicates,
//! checksums.

use super::CsCore;
use super::flush::FlushWaiter;
use super::storage::{Pending, Storage};
use super::volume::{Volume, Waiting};
use crate::links::Caller;
use cairn_env::Bufs;
use cairn_env::{Buf, DiskErrorKind};
use cairn_stdx::checksum::crc64;
use cairn_stdx::planted;
use cairn_store::{StoreError, StoreReply, StoreRequest};
use cairn_types::{BLOCK_SIZE, ChunkId, ChunkVersion, Epoch, Instant, Reserve, Sequence, VolumeId};
use cairn_wire::cs::CsError;
use cairn_wire::data::{
    BLOCK_UNKNOWN, DataOp, DataReply, DataRequest, DataStatus, FLAG_DURABLE, FLAG_FROZEN, FLAG_LABELS, FLAG_REPAIR,
    FLAG_TIMED, FLAG_ZERO, StoreTime,
};
use cairn_wire::{Effects, Now};

/// The minimum [`weight`], in blocks.
const WEIGHT_MIN: u32 = 8;

/// An admitted data request.
#[derive(Debug)]
pub(super) struct DataCall {
    pub caller: Caller,
    pub request: DataRequest,
    pub payload: Buf,
    pub arrived: Instant,
}

/// A write or unmap at the store.
#[derive(Debug)]
pub(super) struct WriteInFlight {
    caller: Caller,
    arrived: Instant,
    volume: VolumeId,
    pub chunk: ChunkId,
    pub sequence: Sequence,
    pub first_block: u32,
    pub block_count: u32,
    /// The store answers only when it is durable.
    durable: bool,
    /// Set if only a part of the request is being written. The request is processed again afterwards.
    rest: Option<Box<DataCall>>,
}

/// A read at the store.
#[derive(Debug)]
pub(super) struct ReadInFlight {
    pub caller: Caller,
    arrived: Instant,
    volume: VolumeId,
    chunk: ChunkId,
    first_block: u32,
    pub block_count: u32,
    /// Asked by a server that rebuilds a replica.
    pub repair: bool,
    /// The epoch of a reader without a lease.
    frozen: Option<Epoch>,
    /// The reply is to give its time in the store.
    is_timed: bool,
}

impl CsCore {
    /// Validates an admitted request, and submits or refuses it.
    pub(super) fn data_call(&mut self, now: Now, call: DataCall, out: &mut Effects) {
        if self.health.is_failed() {
            return self.links.refuse(call.caller, DataStatus::DiskFailed, 0, out);
        }
        let request = &call.request;
        if request.flags & FLAG_REPAIR != 0 {
            return self.repair_read(now, call, out);
        }
        self.traffic.on_request(now.mono, request);
        self.upkeep.on_client_write(now.mono, call.payload.len() as u64);
        if request.flags & FLAG_FROZEN != 0 {
            return self.frozen_read(call, out);
        }
        let Some(volume) = self.volumes.load_if_fenced(self.storage.store(), now, request.volume) else {
            return self.links.refuse(call.caller, DataStatus::NotFenced, 0, out);
        };
        if let Some((status, epoch)) = epoch_error(volume, request) {
            return self.links.reply(call.caller, DataReply { epoch, ..DataReply::of(status) }, Bufs::new(), out);
        }
        volume.touched = now.mono;
        if request.settled.0 > 0 {
            volume.completeness.opened();
        }
        if request.settled > volume.settled {
            let id = request.volume;
            let settled = request.settled;
            if self.volumes.note_settled(now, id, settled, false) {
                self.volumes.settle(&mut self.storage, &mut self.incomplete, &self.health, id);
            }
        }
        match call.request.op {
            DataOp::Read => self.read(call, out),
            DataOp::Write | DataOp::Unmap => {
                let volume = self.volumes.get_mut(call.request.volume).expect("found above");
                if volume.is_blocked() {
                    self.traffic.enqueued();
                    volume.waiting.push_back(Waiting::Data(call));
                } else {
                    self.write(call, out);
                }
            }
            DataOp::Flush => self.flush(call, out),
            DataOp::Confirm => self.answer_ok(call.caller, call.request.volume, out),
        }
    }

    fn read(&mut self, call: DataCall, out: &mut Effects) {
        let request = &call.request;
        if request.block_count > cairn_wire::data::DATA_BLOCKS_MAX {
            return self.links.refuse(call.caller, DataStatus::BadRequest, 0, out);
        }
        if let Err((status, detail)) = self.incomplete.validate_request(self.storage.store(), request) {
            return self.refuse_in(call.caller, request.volume, status, detail, out);
        }
        self.traffic.enqueued();
        submit_read(&mut self.storage, &call, false);
    }

    fn frozen_read(&mut self, mut call: DataCall, out: &mut Effects) {
        let DataRequest { op, volume, epoch, chunk, sequence, version, .. } = call.request;
        // A read without a lease carries the lowest acceptable version in place of a sequence.
        let versions = ChunkVersion(sequence.0)..=version;
        let store = self.storage.store();
        let status = match self.volumes.validate_frozen(store, &self.incomplete, volume, epoch, chunk, versions) {
            _ if op != DataOp::Read => DataStatus::BadRequest,
            Ok(version) => {
                call.request.version = version;
                return self.read(call, out);
            }
            Err(CsError::StaleEpoch { .. }) => DataStatus::StaleEpoch,
            Err(CsError::NoSuchChunk(_)) => DataStatus::NoSuchChunk,
            Err(_) => DataStatus::VersionMismatch,
        };
        self.links.refuse(call.caller, status, 0, out);
    }

    /// A read by a server that rebuilds a replica: no lease, but exactly the version, and never from a replica that is
    /// itself incomplete (I7).
    fn repair_read(&mut self, now: Now, call: DataCall, out: &mut Effects) {
        let request = &call.request;
        let from_server = self.links.is_from_server(call.caller);
        if request.op != DataOp::Read || !from_server {
            return self.links.refuse(call.caller, DataStatus::BadRequest, 0, out);
        }
        if !self.traffic.has_room_for_repair(now, &self.rebuilds) {
            // Clients have priority. The next read that completes starts this one.
            return self.traffic.defer_repair_read(call);
        }
        let stale_allowed = planted!("cs_source_may_be_stale");
        match self.incomplete.validate_request(self.storage.store(), request) {
            Err((DataStatus::VersionMismatch, _)) if stale_allowed => {}
            Err((status, detail)) => return self.links.refuse(call.caller, status, detail, out),
            Ok(()) => {}
        }
        self.traffic.begin_repair_read(request.block_count);
        submit_read(&mut self.storage, &call, true);
    }

    /// The store has answered a client's read or write.
    fn client_answered(&mut self, now: Now, arrived: Instant) {
        self.upkeep.on_client_answered(now.mono, arrived);
        self.traffic.on_answered(now.mono, arrived, self.rebuilds.is_running());
    }

    /// Starts a write or unmap that no control operation blocks.
    pub(super) fn write(&mut self, call: DataCall, out: &mut Effects) {
        let request = &call.request;
        let id = request.volume;
        let epoch = request.epoch;
        let sequence = request.sequence;
        if let Err((status, detail)) = self.incomplete.validate_request(self.storage.store(), request) {
            return self.refuse_in(call.caller, id, status, detail, out);
        }
        if sequence.0 == 0 || request.version.0 > cairn_store::VERSION_MAX {
            return self.refuse_in(call.caller, id, DataStatus::BadRequest, 0, out);
        }
        let asks_durable = request.flags & FLAG_DURABLE != 0 || self.config.durable_always;
        let volume = self.volumes.get_mut(id).expect("validated by the caller");
        if sequence <= volume.settled {
            // Settled means applied and durable on every replica: this is an old packet.
            return self.answer_ok(call.caller, id, out);
        }
        let durable = asks_durable || volume.marks.must_be_durable(sequence);
        let mut run = (request.first_block, request.block_count);
        if sequence <= volume.marks.seen_max() {
            // This may be a duplicate, or out of order. Conflicting writes in flight must finish before that is
            // decided.
            let is_in_flight = volume.marks.in_flight(sequence);
            let may_cover =
                || self.storage.is_overtaken(request.chunk, run, sequence) && !planted!("cs_late_write_overtakes");
            if is_in_flight || may_cover() {
                self.traffic.enqueued();
                let volume = self.volumes.get_mut(id).expect("validated by the caller");
                volume.waiting.push_front(Waiting::Late(call));
                return;
            }
            match self.storage.first_new_run(request.chunk, run, (epoch, sequence)) {
                Some(new) => run = new,
                None => return self.answer_duplicate(call.caller, id, sequence, durable, out),
            }
        }
        if request.op == DataOp::Write
            && let Some(at) = bad_checksum(&call.payload, &request.checksums)
        {
            let detail = u64::from(request.first_block) + at as u64;
            return self.refuse_in(call.caller, id, DataStatus::BadRequest, detail, out);
        }
        self.submit_write(call, run, durable);
    }

    fn submit_write(&mut self, call: DataCall, run: (u32, u32), durable: bool) {
        let DataCall { caller, mut request, payload, arrived } = call;
        let DataRequest { volume: id, chunk, version, epoch, sequence, .. } = request;
        let (first_block, block_count) = run;
        let whole = run == (request.first_block, request.block_count);
        let skipped = (first_block - request.first_block) as usize;
        let store_request = if request.op == DataOp::Unmap {
            StoreRequest::Unmap { chunk, version, epoch, sequence, first_block, block_count, durable, copied: false }
        } else {
            let data = if whole {
                payload.clone()
            } else {
                payload.slice(skipped * BLOCK_SIZE, block_count as usize * BLOCK_SIZE)
            };
            let checksums = if whole {
                std::mem::take(&mut request.checksums)
            } else {
                request.checksums[skipped..skipped + block_count as usize].into()
            };
            StoreRequest::Write {
                chunk,
                version,
                epoch,
                sequence,
                first_block,
                checksums,
                data,
                durable,
                copied: false,
            }
        };
        let store_request = match request.reserve() {
            Reserve::None => store_request,
            reserve => StoreRequest::Reserved(reserve, Box::new(store_request)),
        };
        let rest = (!whole).then(|| Box::new(DataCall { caller, request, payload, arrived }));
        if let Some(replica) = self.incomplete.get_mut(chunk)
            && !planted!("cs_rebuild_loses_new_writes")
        {
            replica.mark_fresh(first_block, block_count);
        }
        let volume = self.volumes.get_mut(id).expect("validated by the caller");
        volume.marks.submitted(sequence);
        volume.writes += 1;
        self.traffic.enqueued();
        let is_in_doubt = !volume.chunks_in_doubt.is_empty();
        let write =
            WriteInFlight { caller, arrived, volume: id, chunk, sequence, first_block, block_count, durable, rest };
        self.storage.submit(Pending::Write(write), store_request);
        if is_in_doubt {
            self.volumes.clear_in_doubt(&mut self.storage, &self.incomplete, id, chunk);
        }
    }

    fn answer_duplicate(&mut self, caller: Caller, id: VolumeId, sequence: Sequence, durable: bool, out: &mut Effects) {
        let volume = self.volumes.get_mut(id).expect("validated by the caller");
        self.flushes.count_duplicate(&mut volume.marks, sequence);
        if durable && volume.marks.is_undurable(sequence, self.flushes.durable_lsn()) {
            self.flushes.wait_for_next(FlushWaiter { caller, volume: id });
        } else {
            self.answer_ok(caller, id, out);
        }
    }

    fn flush(&mut self, call: DataCall, out: &mut Effects) {
        let caller = call.caller;
        let id = call.request.volume;
        let volume = self.volumes.get_mut(id).expect("validated by the caller");
        volume.flush_predictor.flushed();
        if !self.flushes.wait_for_marks(FlushWaiter { caller, volume: id }, &mut volume.marks) {
            self.answer_ok(caller, id, out);
        }
    }

    pub(super) fn on_flushed(
        &mut self,
        waiters: Vec<FlushWaiter>,
        issued: Instant,
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        let joined = self.flushes.finish(issued, result);
        let ok = !self.health.is_failed();
        for waiter in waiters.into_iter().chain(joined) {
            if ok {
                self.answer_ok(waiter.caller, waiter.volume, out)
            } else {
                self.links.refuse(waiter.caller, DataStatus::DiskFailed, 0, out)
            }
        }
    }

    pub(super) fn on_written(
        &mut self,
        now: Now,
        write: WriteInFlight,
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        self.client_answered(now, write.arrived);
        let WriteInFlight { caller, volume: id, chunk, sequence, first_block, block_count, durable, rest, .. } = write;
        let volume = self.volumes.get_mut(id).expect("a volume with writes is kept");
        volume.writes -= 1;
        let outcome = match result {
            Ok(StoreReply::Written { lsn }) => {
                volume.marks.done(sequence, if durable { 0 } else { lsn });
                if let Some(replica) =
                    self.incomplete.get_mut(chunk).filter(|_| !planted!("cs_rebuild_loses_new_writes"))
                {
                    // An earlier write of copied blocks may have failed, and marked these as stale.
                    replica.mark_fresh(first_block, block_count);
                }
                if !durable && lsn > self.flushes.durable_lsn() {
                    let expects_flush = rest.is_none() && volume.flush_predictor.written();
                    self.flushes.on_client_write(now.mono, lsn, expects_flush);
                }
                if let Some(block) = self.checks.written(chunk, first_block, block_count) {
                    self.mds.note_damaged(chunk, block);
                }
                self.traffic.count_write(block_count, rest.is_none());
                Ok(())
            }
            Ok(other) => panic!("the store answers a write with {other:?}"),
            Err(error) => {
                volume.marks.refused(sequence);
                if let Some(replica) = self.incomplete.get_mut(chunk) {
                    replica.mark_stale(first_block, block_count);
                    self.rebuilds.recheck(chunk);
                }
                Err(status_of(&error))
            }
        };
        match (outcome, rest) {
            (Ok(()), Some(rest)) => {
                // The part just written is a duplicate now; the call finds what is left.
                self.continue_write(*rest, out);
            }
            (Ok(()), None) => self.answer_ok(caller, id, out),
            (Err(status), _) => {
                // If this replica has lost nothing, a holder that takes over may roll the write back on the others.
                let completeness = &self.volumes.get(id).expect("a volume with writes is kept").completeness;
                let vouches = status == DataStatus::NoSpace && completeness.vouches_for(chunk);
                self.refuse_in(caller, id, status, u64::from(vouches), out);
            }
        }
        if self.volumes.get(id).is_some_and(|volume| volume.writes == 0 && !volume.waiting.is_empty()) {
            self.drain(now, id, out);
        }
    }

    /// Continues a partly written request, behind any control operation that has arrived meanwhile.
    fn continue_write(&mut self, call: DataCall, out: &mut Effects) {
        if self.health.is_failed() {
            return self.links.refuse(call.caller, DataStatus::DiskFailed, 0, out);
        }
        let volume = self.volumes.get_mut(call.request.volume).expect("a volume with writes is kept");
        if volume.is_blocked() {
            self.traffic.enqueued();
            volume.waiting.push_back(Waiting::Data(call));
        } else {
            self.write(call, out);
        }
    }

    pub(super) fn on_read(
        &mut self,
        now: Now,
        read: ReadInFlight,
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        if read.repair {
            self.traffic.end_repair_read(read.block_count)
        } else {
            self.client_answered(now, read.arrived)
        }
        self.answer_read(now, read, result, out);
        while self.traffic.has_room_for_repair(now, &self.rebuilds) {
            let Some(call) = self.traffic.next_repair_read() else { return };
            self.data_call(now, call, out);
        }
    }

    fn answer_read(&mut self, now: Now, read: ReadInFlight, result: Result<StoreReply, StoreError>, out: &mut Effects) {
        let ReadInFlight { caller, volume, chunk, first_block, block_count, repair, frozen, .. } = read;
        if frozen.is_some_and(|epoch| self.volumes.validate_frozen_epoch(self.storage.store(), volume, epoch).is_err())
        {
            return self.links.refuse(caller, DataStatus::StaleEpoch, 0, out);
        }
        match result {
            Ok(StoreReply::Data(data)) => {
                self.traffic.count_read(block_count, repair);
                self.note_intact(chunk, first_block, block_count);
                let mut reply = self.volumes.reply_of(self.storage.store(), &self.flushes, volume, DataStatus::Ok, 0);
                reply.block_count = block_count;
                if read.is_timed {
                    reply.store_time = StoreTime::between(read.arrived, now.mono);
                }
                if !data.labels.is_empty() && !planted!("cs_rebuilt_without_tail") {
                    reply.flags |= FLAG_LABELS;
                    reply.labels = data.labels;
                }
                if data.mapped.iter().all(|mapped| !mapped) {
                    reply.flags |= FLAG_ZERO;
                    return self.links.reply(caller, reply, Bufs::new(), out);
                }
                reply.checksums = data.checksums;
                self.links.reply(caller, reply, data.data, out);
            }
            Ok(other) => panic!("the store answers a read with {other:?}"),
            Err(StoreError::Corrupt { blocks, .. }) => {
                let first = blocks.first().copied().unwrap_or(first_block);
                if repair {
                    let count = blocks.iter().zip(first..).take_while(|(block, at)| *block == at).count();
                    self.reply_damaged(caller, chunk, first..first + count.max(1) as u32, out);
                } else if self.storage.store().is_known_given_up(chunk, first)
                    && self.storage.store().checksum(chunk, first).is_none()
                {
                    // Nothing is known of its content, so no other replica can ever repair it.
                    let reply = self.volumes.reply_of(
                        self.storage.store(),
                        &self.flushes,
                        volume,
                        DataStatus::Corrupt,
                        u64::from(first),
                    );
                    self.links.reply(caller, DataReply { flags: reply.flags | FLAG_ZERO, ..reply }, Bufs::new(), out);
                } else {
                    // The store sends a notice if the damage is new.
                    self.refuse_in(caller, volume, DataStatus::Corrupt, u64::from(first), out);
                }
            }
            Err(StoreError::Io(error)) if error.kind != DiskErrorKind::Io => {
                // A timeout is not data loss, so a rebuild must not declare these blocks lost.
                let status = if repair { DataStatus::DiskFailed } else { DataStatus::Corrupt };
                self.refuse_in(caller, volume, status, BLOCK_UNKNOWN, out);
            }
            Err(StoreError::Io(_)) if block_count > 1 => {
                // A rebuilding server retries with smaller reads. A client reads another replica and overwrites this
                // one.
                if !repair {
                    self.scrub.search(&mut self.storage, chunk, first_block, block_count);
                }
                self.refuse_in(caller, volume, DataStatus::Corrupt, BLOCK_UNKNOWN, out);
            }
            Err(StoreError::Io(_)) if repair => self.reply_damaged(caller, chunk, first_block..first_block + 1, out),
            Err(error) => {
                let status = status_of(&error);
                if status == DataStatus::Corrupt {
                    self.note_damaged(chunk, first_block, out);
                }
                self.refuse_in(caller, volume, status, u64::from(first_block), out);
            }
        }
    }

    /// Answers a repair read of damaged blocks with what is known of them: their checksums and unsettled writes.
    fn reply_damaged(&mut self, caller: Caller, chunk: ChunkId, blocks: std::ops::Range<u32>, out: &mut Effects) {
        let block = blocks.start;
        // A block that a rebuild declared lost was reported at that time.
        let is_known = self.storage.store().checksum(chunk, block).is_some();
        if !is_known || !self.storage.store().is_given_up(chunk, block) {
            self.note_damaged(chunk, block, out);
        }
        let reply = DataReply {
            flags: FLAG_LABELS,
            detail: u64::from(block),
            block_count: blocks.len() as u32,
            checksums: blocks.clone().map(|block| self.storage.store().checksum(chunk, block).unwrap_or(0)).collect(),
            labels: blocks.map(|block| self.storage.store().tail_latest(chunk, block).unwrap_or_default()).collect(),
            ..DataReply::of(DataStatus::Corrupt)
        };
        self.links.reply(caller, reply, Bufs::new(), out);
    }

    fn answer_ok(&mut self, caller: Caller, id: VolumeId, out: &mut Effects) {
        let reply = self.volumes.reply_of(self.storage.store(), &self.flushes, id, DataStatus::Ok, 0);
        self.links.reply(caller, reply, Bufs::new(), out);
    }

    pub(super) fn refuse_in(
        &mut self,
        caller: Caller,
        id: VolumeId,
        status: DataStatus,
        detail: u64,
        out: &mut Effects,
    ) {
        let reply = self.volumes.reply_of(self.storage.store(), &self.flushes, id, status, detail);
        self.links.reply(caller, reply, Bufs::new(), out);
    }
}

/// The cost of a rebuild's read or write in a window, in blocks. Small requests have a fixed overhead.
pub(super) fn weight(block_count: u32) -> u32 {
    block_count.max(WEIGHT_MIN)
}

/// Refuses reads and writes below the fence, and those of a higher epoch that has not been fenced yet.
fn epoch_error(volume: &Volume, request: &DataRequest) -> Option<(DataStatus, Epoch)> {
    if planted!("cs_skip_epoch_check_on_unmap") && request.op == DataOp::Unmap {
        return None;
    }
    let stale = if planted!("cs_epoch_compared_loosely") {
        request.epoch.0 + 1 < volume.floor.0
    } else {
        request.epoch < volume.floor
    };
    if stale {
        return Some((DataStatus::StaleEpoch, volume.floor));
    }
    // While a fence is on its way to the disk its epoch is not served either.
    (request.epoch > volume.fenced).then_some((DataStatus::NotFenced, volume.fenced))
}

/// Index of the first block whose checksum does not match.
fn bad_checksum(payload: &[u8], checksums: &[u64]) -> Option<usize> {
    payload.chunks_exact(BLOCK_SIZE).zip(checksums).position(|(block, checksum)| crc64(block) != *checksum)
}

fn status_of(error: &StoreError) -> DataStatus {
    match error {
        StoreError::NoSpace => DataStatus::NoSpace,
        StoreError::Failed { .. } => DataStatus::DiskFailed,
        StoreError::NoChunk { .. } => DataStatus::NoSuchChunk,
        StoreError::Corrupt { .. } | StoreError::Io(_) => DataStatus::Corrupt,
        StoreError::StaleEpoch { .. } => DataStatus::StaleEpoch,
        _ => DataStatus::BadRequest,
    }
}

fn submit_read(storage: &mut Storage, call: &DataCall, repair: bool) {
    let DataRequest { volume, mut chunk, mut first_block, block_count, .. } = call.request;
    if planted!("cs_reads_next_block") && first_block > 0 {
        first_block -= 1;
    }
    if planted!("cs_reads_next_chunk") {
        chunk = storage.store().chunks().map(|(other, _)| other).find(|other| *other > chunk).unwrap_or(chunk);
    }
    let frozen = (call.request.flags & FLAG_FROZEN != 0).then_some(call.request.epoch);
    let DataCall { caller, arrived, .. } = *call;
    let is_timed = call.request.flags & FLAG_TIMED != 0;
    let read = ReadInFlight { caller, arrived, volume, chunk, first_block, block_count, repair, frozen, is_timed };
    let request = if repair {
        StoreRequest::ReadLabelled { chunk, first_block, block_count }
    } else {
        StoreRequest::Read { chunk, first_block, block_count }
    };
    storage.submit(Pending::Read(read), request);
}
