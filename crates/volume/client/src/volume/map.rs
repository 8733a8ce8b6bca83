//! Prepares chunks for use.
//!
//! [`Volume::drive`] takes a chunk one step further: it fetches the map entry, allocates the chunk, fences its servers,
//! creates its replicas, or *raises* them to the entry's version. Then the chunk is *ready*: writes in progress are
//! matched with the current replica set, and waiting parts start.
//!
//! After a version change, every replica is raised before a pending write is acknowledged or settled without a server
//! that left the set. Only then is the write part of the new version, so that a resync of that server copies it (rule
//! 2).

use super::Volume;
use super::state::part::{Body, Part};
use super::state::server_slots::Fence;
use crate::config::OnNoSpace;
use crate::io::Ctx;
use crate::servers::Ask;
use cairn_env::block::BlockError;
use cairn_types::Duration;
use cairn_wire::cs::{CsError, CsReply};
use cairn_wire::mds::ask::{self, Request};
use cairn_wire::mds::{ChunkEntry, MdsError, MdsReply};

/// The retry delay for a condition that this client cannot change.
pub(super) const RETRY_LATER: Duration = Duration::from_secs(1);
/// The retry delay for a brief condition, such as a map entry that lags behind its servers.
pub(super) const RETRY_SOON: Duration = Duration::from_millis(50);
/// The first pause when the map and a server disagree. One of them usually catches up within a commit.
pub(super) const RETRY_FIRST: Duration = Duration::from_millis(2);

#[derive(Clone, Copy)]
pub(super) enum EndWaiting<'a> {
    /// Trims succeed, because a hole has nothing to unmap.
    Trims,
    /// Writes of data fail with this error.
    Writes(&'a BlockError),
}

impl Volume {
    /// The chunks `first..end` do not exist any more. `holes`: they are known to be holes now.
    pub(super) fn forget_chunks(&mut self, ctx: &mut Ctx<'_>, first: u64, end: u64, holes: bool) {
        self.fold();
        self.forget_writes(ctx, first, end);
        self.chunks.forget(first, end, holes);
        // A flush may wait for nothing but writes that were being resent to them.
        self.recheck_flushes(ctx, None);
    }

    /// Takes a chunk one step towards being ready.
    pub(super) fn drive(&mut self, ctx: &mut Ctx<'_>, index: u64) {
        self.fold();
        let Some(chunk) = self.chunks.get_mut(&index) else { return };
        let is_asked = chunk.fetching || chunk.allocating || chunk.announcing || chunk.failing;
        if is_asked || chunk.calls > 0 || chunk.delayed {
            return;
        }
        if !chunk.known || chunk.fetch {
            chunk.ready = false;
            self.chunks.fetch(ctx, &self.lease, index);
            return;
        }
        let Some(entry) = &chunk.entry else {
            if chunk.needs_allocation {
                chunk.allocating = true;
                chunk.dropped = false;
                self.allocator.enqueue(index);
            } else {
                chunk.ready = true;
                self.run_waiting(ctx, index);
                self.reconciler.skip_chunk(ctx, &self.lease, &mut self.chunks, &mut self.servers, index).run(self, ctx);
            }
            return;
        };
        let entry = entry.clone();
        let create = chunk.create;
        let raise = chunk.raise;
        if self.servers.is_lost(ctx, &entry) {
            self.chunks.confirm_lost(index, entry).run(self, ctx);
            return;
        }
        if self.servers.is_being_refilled(ctx, &entry) {
            let chunk = self.chunks.chunk(index);
            chunk.ready = false;
            chunk.fetch = true;
            if chunk.active > 0 || chunk.unsettled > 0 {
                self.chunks.delay_chunk(ctx, &self.lease, index, RETRY_SOON);
            }
            return;
        }
        if self.servers.fence_replicas(ctx, &self.lease, index, &entry, create, raise) {
            self.chunks.chunk(index).ready = false;
            return;
        }
        if create || raise {
            self.chunks.prepare(ctx, &self.lease, &self.servers, index, &entry, create).run(self, ctx);
            return;
        }
        if self.chunks.announce_writes(ctx, &self.lease, index) {
            return;
        }
        self.chunks.chunk(index).ready = true;
        self.retarget(ctx, index);
        self.run_waiting(ctx, index);
        self.recheck_flushes(ctx, None);
        self.reconciler.on_chunk_ready(ctx, &self.lease, &mut self.chunks, &mut self.servers, index).run(self, ctx);
    }

    /// A server answered a create or a raise.
    pub(super) fn on_prepared(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: u16,
        index: u64,
        round: u32,
        result: Result<CsReply, CsError>,
    ) {
        let Some(chunk) = self.chunks.get_mut(&index) else { return };
        if chunk.round != round || chunk.calls == 0 {
            return;
        }
        let Some(entry) = &chunk.entry else { return };
        let version = entry.version;
        let rep = entry.rep(slot).copied();
        let create = chunk.create;
        match result {
            Ok(_) => self.chunks.count_prepared(ctx, &self.lease, &self.servers, index).run(self, ctx),
            // A rebuild may not have started yet. Writes to that replica handle this themselves.
            Err(CsError::VersionMismatch { current, .. })
                if current <= version && rep.is_some_and(|rep| !rep.current) =>
            {
                self.chunks.count_prepared(ctx, &self.lease, &self.servers, index).run(self, ctx)
            }
            Err(CsError::NoSuchChunk(_)) if rep.is_some_and(|rep| !rep.current) => {
                self.chunks.count_prepared(ctx, &self.lease, &self.servers, index).run(self, ctx)
            }
            // An earlier round created it at an older version. The raise that follows updates it.
            Err(CsError::VersionMismatch { current, .. })
                if create && current < version && rep.is_some_and(|rep| current >= rep.since) =>
            {
                chunk.raise = true;
                self.chunks.count_prepared(ctx, &self.lease, &self.servers, index).run(self, ctx);
            }
            Err(CsError::NoSuchChunk(_)) if !create => {
                chunk.missing.push(slot);
                self.chunks.count_prepared(ctx, &self.lease, &self.servers, index).run(self, ctx);
            }
            Err(CsError::StaleEpoch { .. }) => {
                self.taken_over(ctx);
            }
            Err(error) => {
                // Any other error ends this round. Its remaining answers are ignored.
                chunk.calls = 0;
                chunk.round = chunk.round.wrapping_add(1);
                match error {
                    CsError::NotFenced(_) => {
                        self.servers.server_mut(slot).fence = Fence::No;
                        self.drive(ctx, index);
                    }
                    CsError::VersionMismatch { current, .. } if current > version => {
                        chunk.fetch = true;
                        self.drive(ctx, index);
                    }
                    CsError::VersionMismatch { .. } | CsError::NoSuchChunk(_) => {
                        self.chunks.fail_replica(ctx, &self.lease, &self.servers, slot, index)
                    }
                    CsError::NoSpace => {
                        self.chunks.delay_chunk(ctx, &self.lease, index, RETRY_LATER);
                        self.writer().request_relocation(ctx, slot, index).run(self, ctx);
                    }
                    CsError::DiskFailed(_) => {
                        self.fail_server(ctx, slot);
                        self.chunks.delay_chunk(ctx, &self.lease, index, RETRY_LATER);
                    }
                    error => {
                        let cs = self.servers.server(slot).cs;
                        ctx.log(format!("{cs} refused to prepare chunk {index} of {}: {error}", self.lease.id()));
                        self.chunks.delay_chunk(ctx, &self.lease, index, RETRY_LATER);
                    }
                }
            }
        }
    }

    /// Handles the notice that the map has changed. A client that waits for the lease also gets it when a contested
    /// holder loses the lease.
    pub(crate) fn on_map_changed(&mut self, ctx: &mut Ctx<'_>) {
        self.lease.acquire_again(ctx);
        self.chunks.refresh_all(ctx, &self.lease);
    }

    pub(super) fn on_fetched(&mut self, ctx: &mut Ctx<'_>, index: u64, nth: u64, result: Result<MdsReply, MdsError>) {
        let Some(chunk) = self.chunks.get_mut(&index) else { return };
        if std::mem::take(&mut chunk.refreshing) && !chunk.fetching {
            if let Ok(MdsReply::Chunks(entries)) = result {
                self.on_refreshed(ctx, entries);
            }
            return;
        }
        chunk.fetching = false;
        let before = chunk.entry.as_ref().map(|entry| entry.version);
        let again = chunk.known && chunk.fetch;
        let entries = match result {
            Ok(MdsReply::Chunks(entries)) => entries,
            other => {
                ctx.log(format!("the map of {} could not be read: {other:?}", self.lease.id()));
                self.chunks.delay_chunk(ctx, &self.lease, index, RETRY_LATER);
                return;
            }
        };
        chunk.fetch = false;
        chunk.known = true;
        chunk.last_lookup = chunk.last_lookup.max(nth);
        let mut found = false;
        let mut others = Vec::new();
        for entry in entries {
            found |= entry.index == index;
            if entry.index != index {
                others.push(entry.index);
            }
            // The entries after the requested index are adopted too. An uncached one has no writes in progress.
            self.chunks.adopt_entry(ctx, &mut self.parts, &mut self.servers, &mut self.tracker, entry, false);
        }
        let chunk = self.chunks.chunk(index);
        if !found && chunk.entry.is_some() {
            // A truncation has dropped the chunk, and its notice has not arrived yet.
            chunk.entry = None;
            chunk.ready = false;
            self.forget_writes(ctx, index, index + 1);
            self.recheck_flushes(ctx, None);
        }
        let version = self.chunks.chunk(index).entry.as_ref().map(|entry| entry.version);
        let unchanged = again && found && version == before;
        let chunk = self.chunks.chunk(index);
        let absent =
            chunk.absent.as_mut().filter(|absent| found && Some(absent.version) == version && nth > absent.after);
        let answered = absent.map(|absent| absent.is_confirmed = true).is_some();
        let judged = chunk.seems_lost_since.is_some_and(|since| nth > since);
        let urgent = chunk.raise || !unchanged || answered || judged;
        if urgent {
            self.drive(ctx, index);
        } else {
            let pause = (2 * chunk.fetch_pause).clamp(RETRY_FIRST, RETRY_SOON);
            chunk.fetch_pause = pause;
            self.chunks.delay_chunk(ctx, &self.lease, index, pause);
        }
        self.drive_busy(ctx, others);
    }

    /// Goes on with chunks that are in use, after their entries may have changed.
    pub(super) fn drive_busy(&mut self, ctx: &mut Ctx<'_>, indexes: Vec<u64>) {
        for index in indexes {
            if self.chunks.get(&index).is_some_and(|chunk| chunk.active > 0 || chunk.unsettled > 0) {
                self.drive(ctx, index);
            }
        }
    }

    fn on_refreshed(&mut self, ctx: &mut Ctx<'_>, entries: Vec<ChunkEntry>) {
        for entry in entries {
            let index = entry.index;
            let Some(chunk) = self.chunks.get_mut(&index) else { continue };
            chunk.may_be_stale = false;
            if chunk.entry.as_ref().is_some_and(|known| known.version < entry.version) {
                self.chunks.adopt_entry(ctx, &mut self.parts, &mut self.servers, &mut self.tracker, entry, false);
                let chunk = self.chunks.chunk(index);
                if chunk.active > 0 || chunk.unsettled > 0 {
                    // Reads that wait for a disconnected server are sent to the new replica set.
                    for (id, slot) in self.parts.reads_in_flight(index) {
                        let number = self.servers.server(slot).number;
                        if ctx.servers.is_up(number) {
                            continue;
                        }
                        ctx.servers.cancel(number, self.lease.key(), |ask| *ask == Ask::Read { part: id });
                        self.start_part(ctx, id);
                    }
                    self.drive(ctx, index);
                }
            }
        }
    }

    pub(super) fn end_allocation(&mut self, ctx: &mut Ctx<'_>, indexes: Vec<u64>, result: Result<MdsReply, MdsError>) {
        for index in &indexes {
            self.chunks.chunk(*index).allocating = false;
        }
        match result.and_then(ask::ChunkAllocate::read) {
            Ok(entries) => {
                for entry in entries {
                    let chunk = self.chunks.chunk(entry.index);
                    if std::mem::take(&mut chunk.dropped) {
                        chunk.known = false;
                    } else {
                        self.chunks.adopt_entry(
                            ctx,
                            &mut self.parts,
                            &mut self.servers,
                            &mut self.tracker,
                            entry,
                            true,
                        );
                    }
                }
                for index in indexes {
                    self.drive(ctx, index);
                }
            }
            Err(MdsError::NoSpace(why)) => {
                ctx.log(format!("cannot allocate a chunk for {}: {why}", self.lease.id()));
                let fail = ctx.config.on_no_space == OnNoSpace::Fail;
                for index in indexes {
                    if fail {
                        self.chunks.chunk(index).needs_allocation = false;
                        self.end_waiting(ctx, index, EndWaiting::Writes(&BlockError::NoSpace));
                        self.drive(ctx, index);
                    } else {
                        self.end_waiting(ctx, index, EndWaiting::Trims);
                        self.chunks.delay_chunk(ctx, &self.lease, index, RETRY_LATER);
                    }
                }
            }
            Err(error) => {
                let why = error.to_string();
                for index in indexes {
                    self.chunks.chunk(index).needs_allocation = false;
                    self.end_waiting(
                        ctx,
                        index,
                        EndWaiting::Writes(&BlockError::Other(format!("allocate a chunk: {why}"))),
                    );
                    self.drive(ctx, index);
                }
            }
        }
    }

    /// Starts the parts that waited for the chunk. One that still cannot start queues itself again.
    fn run_waiting(&mut self, ctx: &mut Ctx<'_>, index: u64) {
        for part in std::mem::take(&mut self.chunks.chunk(index).waiting) {
            self.start_part(ctx, part);
        }
    }

    /// Ends the unsent parts that wait for a chunk that cannot be allocated.
    pub(super) fn end_waiting(&mut self, ctx: &mut Ctx<'_>, index: u64, which: EndWaiting<'_>) {
        for id in std::mem::take(&mut self.chunks.chunk(index).waiting) {
            let unsent = match self.parts.get(id) {
                Some(Part { body: Body::Write(write), .. }) if write.sequence == 0 => Some(write),
                _ => None,
            };
            match (unsent, which) {
                (Some(write), EndWaiting::Trims) if write.unmap => self.finish_part(ctx, id, Ok(None)),
                (Some(write), EndWaiting::Writes(error)) if !write.unmap => {
                    self.finish_part(ctx, id, Err(error.clone()))
                }
                _ => self.chunks.chunk(index).waiting.push(id),
            }
        }
    }
}
