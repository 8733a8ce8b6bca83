//! Handles chunk servers that have no free space.
//!
//! A write that a full server refuses is held until every replica has answered. The metadata servers are then asked to
//! move the replica. If they can, the write completes in the new replica set. Otherwise it waits or fails, as
//! configured.
//!
//! A write that fails after some replicas accepted it is *rolled back* first. The old content is read from a replica
//! that refused it, and written to all, with zeros as holes. That needs no space on the full server, because it only
//! overwrites mapped blocks. So a failed write leaves identical replicas with the old content. A block keeps the new
//! content if it is corrupt on all that refused, or if the last of those is lost during the rollback.
//!
//! The failed write stays unsettled until then. Otherwise a client that takes over meanwhile would not see that the
//! replicas differ.

use super::map::{EndWaiting, RETRY_LATER};
use super::next::Next;
use super::state::operations::{Done, Kind};
use super::state::part::{Body, Delivery, Part};
use super::write::Writer;
use super::{Volume, VolumeCall};
use crate::config::OnNoSpace;
use crate::io::Ctx;
use cairn_env::block::BlockError;
use cairn_stdx::planted;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};

impl Volume {
    /// Handles a refused write during a take-over. The full replica may leave the set, and may have data that no other
    /// has, so everything else is copied first.
    pub(super) fn on_refused_at_opening(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Part { index, resending, body: Body::Write(write), .. }) = self.parts.get(id) else { return };
        let index = *index;
        let resending = *resending;
        let is_damaged = write.is_damaged();
        let is_corrupt_in_memory = is_damaged && !write.is_intact();
        if resending {
            // The server lost the write in a power cut and now refuses it. The next attempt sees that in the tails.
            self.parts.drop_resent(&mut self.chunks, &mut self.tracker, |other, _| other == id);
            self.drive(ctx, index);
            self.recheck_flushes(ctx, None);
            self.abort_reconcile(ctx);
        } else if self.reconciler.is_plan_void() || is_corrupt_in_memory {
            // The next attempt finds any partial effect in the tails.
            self.end_write(ctx, id, BlockError::Other("it must be planned again".to_owned()));
        } else if !self.parts.complete_refusers(&self.chunks, id).is_empty() {
            // A replica that has lost nothing lacks the write, so it was never acknowledged.
            self.roll_back(ctx, id);
        } else {
            self.start_copies(ctx);
            if let Some(slot) = self.parts.unreadable(&self.chunks, &self.reconciler, index) {
                return self.chunks.fail_replica(ctx, &self.lease, &self.servers, slot, index);
            }
            if is_damaged {
                return self.parts.remove_full_replica(
                    ctx,
                    &self.lease,
                    &mut self.chunks,
                    &self.servers,
                    &self.reconciler,
                    index,
                );
            }
            match self.parts.replaceable(&self.chunks, &self.reconciler, index) {
                Some(slot) => self.writer().request_relocation(ctx, slot, index).run(self, ctx),
                None => self.parts.retry_refused(ctx, &self.lease, index),
            }
        }
    }

    /// No server has free space, so the writes to this chunk fail or wait.
    pub(super) fn on_cluster_full(&mut self, ctx: &mut Ctx<'_>, index: u64) {
        if self.lease.is_fencing() {
            return self.parts.remove_full_replica(
                ctx,
                &self.lease,
                &mut self.chunks,
                &self.servers,
                &self.reconciler,
                index,
            );
        }
        if ctx.config.on_no_space == OnNoSpace::Wait {
            return self.parts.retry_refused(ctx, &self.lease, index);
        }
        if self.chunks.chunk(index).create {
            // The chunk cannot be created, so the writes that wait for it have sent nothing yet.
            self.end_waiting(ctx, index, EndWaiting::Writes(&BlockError::NoSpace));
        }
        for id in self.parts.refused(index) {
            let Some(part) = self.parts.get_mut(id) else { continue };
            let Body::Write(write) = &mut part.body else { continue };
            if write.is_damaged() {
                // Free space would not fix a checksum error.
                continue;
            }
            let refused = write.targets.iter().find(|target| target.at == Delivery::Refused).map(|target| target.slot);
            let taken = write.targets.iter().any(|target| target.at == Delivery::Ok);
            if let Some(slot) = refused.filter(|_| part.resending && taken) {
                // The write was acknowledged, so the replica without it is stale.
                self.chunks.fail_replica(ctx, &self.lease, &self.servers, slot, index);
            } else if part.internal || part.resending {
                self.parts.retry_soon(ctx, &self.lease, id, RETRY_LATER);
            } else if planted!("refused_write_not_taken_back")
                || write.targets.iter().all(|target| target.at == Delivery::Refused)
            {
                // No replica accepted the write, so there is nothing to roll back.
                self.end_refused(ctx, id);
            } else {
                self.roll_back(ctx, id);
            }
        }
    }

    pub(super) fn end_refused(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Body::Write(write)) = self.parts.get(id).map(|part| &part.body) else { return };
        let error = write.why_refused();
        self.end_write(ctx, id, error);
        self.advance(ctx);
    }

    pub(super) fn end_write(&mut self, ctx: &mut Ctx<'_>, id: u64, error: BlockError) {
        let Some(Body::Write(write)) = self.parts.get(id).map(|part| &part.body) else { return };
        let sequence = write.sequence;
        self.tracker.void(sequence);
        self.finish_part(ctx, id, Err(error));
    }

    /// Restores the old content on the replicas that accepted a failed write, under that write's range lock.
    pub(super) fn roll_back(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let chunk_blocks = self.lease.chunk_blocks();
        let sources = self.parts.rollback_sources(&self.lease, &self.chunks, id);
        let Some(part) = self.parts.get_mut(id) else { return };
        let block = part.index * chunk_blocks + u64::from(part.first);
        let count = part.count;
        let Body::Write(write) = &mut part.body else { return };
        write.is_rolling_back = true;
        let why = if sources.is_empty() {
            "as far as possible: the server with the remaining old data is gone, and the other replicas are made \
                 identical"
        } else if write.is_damaged() {
            "because its data is damaged"
        } else {
            "for lack of free space"
        };
        ctx.log(format!("{}: rolling back write {} {why}", self.lease.id(), write.sequence));
        let kind = Kind::Copy { block, count, unmap: false, zeros_as_holes: true, sources };
        self.add_op(ctx, kind, Done::Rollback(id), true);
    }
}

impl Writer<'_> {
    /// Decides about a write that a server has refused, once all replicas have answered.
    pub(super) fn on_refused(&mut self, ctx: &mut Ctx<'_>, id: u64) -> Next {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return Next::Wait };
        if !write.is_refused() {
            return Next::Wait;
        }
        let index = *index;
        let is_damaged = write.is_damaged();
        let is_full = write.targets.iter().any(|target| target.at == Delivery::Refused);
        let kind = if is_damaged {
            Delivery::Damaged
        } else if is_full {
            Delivery::Refused
        } else {
            Delivery::Unread
        };
        let refused = || write.targets.iter().filter(|target| target.at == kind).map(|target| target.slot);
        // Rebuilding replicas come first, because they can simply be placed elsewhere.
        let Some(slot) = refused().find(|slot| !self.chunks.is_current(index, *slot)).or(refused().next()) else {
            return Next::Wait;
        };
        if self.lease.is_fencing() && self.chunks.is_current(index, slot) {
            Next::RefusedAtOpening(id)
        } else if kind == Delivery::Unread {
            self.parts.retry_soon(ctx, self.lease, id, RETRY_LATER);
            Next::Wait
        } else if is_damaged {
            self.on_undeliverable(ctx, id, slot)
        } else {
            self.request_relocation(ctx, slot, index)
        }
    }

    /// Asks the metadata servers to move the replica in `slot` to a server with free space.
    pub(super) fn request_relocation(&mut self, ctx: &mut Ctx<'_>, slot: u16, index: u64) -> Next {
        if self.chunks.is_current(index, slot) && self.allocator.is_cluster_full(ctx.io.now) {
            return Next::ClusterFull(index);
        }
        let cs = self.servers.server(slot).cs;
        let chunk = self.chunks.chunk(index);
        let Some(entry) = &chunk.entry else { return Next::Wait };
        let name = entry.chunk;
        if std::mem::replace(&mut chunk.is_relocating, true) {
            return Next::Wait;
        }
        ctx.log(format!("{cs} has no free space for {name}: asking for another server"));
        let request = MdsRequest::ReplicaFull { volume: self.lease.id(), epoch: self.lease.epoch(), cs, chunk: name };
        ctx.call(request, self.lease.waiter(VolumeCall::Full { index }));
        Next::Wait
    }

    /// Handles the answer to the request to move a replica off a full server.
    pub(super) fn on_relocated(&mut self, ctx: &mut Ctx<'_>, index: u64, result: Result<MdsReply, MdsError>) -> Next {
        let Some(chunk) = self.chunks.get_mut(&index) else { return Next::Wait };
        chunk.is_relocating = false;
        let before = chunk.entry.as_ref().map(|entry| entry.version);
        match result {
            Ok(MdsReply::Chunks(entries)) => {
                entries.into_iter().for_each(|entry| {
                    self.chunks.adopt_entry(ctx, self.parts, self.servers, self.tracker, entry, false)
                });
                if self.chunks.chunk(index).entry.as_ref().map(|entry| entry.version) == before {
                    // A new replica is being built, or will be soon.
                    self.parts.retry_refused(ctx, self.lease, index);
                    Next::Wait
                } else {
                    Next::Drive(index)
                }
            }
            Err(MdsError::NoSpace(why)) => {
                ctx.log(format!("no free space for {}: {why}", self.lease.id()));
                self.allocator.note_cluster_full(ctx.io.now);
                Next::ClusterFull(index)
            }
            other => {
                ctx.log(format!("no other server for chunk {index} of {}: {other:?}", self.lease.id()));
                self.parts.retry_refused(ctx, self.lease, index);
                Next::Wait
            }
        }
    }

    /// Handles the end of a rollback. `acted` is true if it had started to write.
    pub(super) fn on_rolled_back(&mut self, id: u64, acted: bool, error: Option<BlockError>) -> Next {
        let Some(part) = self.parts.get_mut(id) else { return Next::Wait };
        let index = part.index;
        let Body::Write(write) = &mut part.body else { return Next::Wait };
        write.is_partly_rolled_back |= acted;
        match error {
            None => Next::EndRefused(id),
            // The source may have lost some of the old content. The reconciliation restarts from the tails.
            Some(_) if self.lease.is_fencing() => {
                Next::FailWrite(id, BlockError::Other("a write could not be rolled back".to_owned()))
            }
            Some(_) if !write.is_partly_rolled_back => {
                // The source of the old content is unreachable. Nothing was rolled back yet, so the write may still
                // succeed.
                write.is_rolling_back = false;
                self.chunks.chunk(index).ready = false;
                Next::Drive(index)
            }
            // The chunk is lost or unreadable, so a retry would fail the same way.
            Some(error @ BlockError::Damaged { .. }) => Next::FailWrite(id, error),
            Some(_) => Next::RollBack(id),
        }
    }
}
