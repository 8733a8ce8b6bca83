//! The cached chunk map of one volume, and the requests that bring a cached chunk up to date.
//!
//! It holds `MAP_CACHE_MAX` chunks, and more only while all of them are in use.

use super::chunk::{Absent, Chunk, Entry, SlotReplica, Unwritten};
use super::lease::Lease;
use super::part::{Body, Part};
use super::parts::Parts;
use super::server_slots::ServerSlots;
use super::tracker::{SET_MAX, Tracker};
use crate::config::{MAP_CACHE_MAX, MAP_RUN, SizeRule};
use crate::io::Ctx;
use crate::servers::CallFor;
use crate::timers::Timer;
use crate::volume::VolumeCall;
use crate::volume::map::RETRY_LATER;
use crate::volume::next::Next;
use cairn_stdx::{FixedMap, planted};
use cairn_types::{BLOCK_SIZE_U64, Duration, Reserve};
use cairn_wire::cs::CsRequest;
use cairn_wire::mds::layers::LayerRequest;
use cairn_wire::mds::{ChunkEntry, LeaseMode, MdsError, MdsReply, MdsRequest, ReplicaRole};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

#[derive(Default)]
pub(crate) struct ChunkCache {
    chunks: FixedMap<u64, Chunk>,
    /// The indexes of `chunks`, in order of eviction.
    chunk_order: VecDeque<u64>,
    /// Chunks that were dropped while in use. The next pump drives them again.
    forgotten: Vec<u64>,
    /// The volume was empty when the lease was granted, and nothing was evicted since: an uncached chunk is a hole.
    is_complete: bool,
    /// The number of map lookups started so far.
    fetches: u64,
}

impl std::ops::Index<&u64> for ChunkCache {
    type Output = Chunk;

    fn index(&self, index: &u64) -> &Chunk {
        &self.chunks[index]
    }
}

impl ChunkCache {
    pub(crate) fn get(&self, index: &u64) -> Option<&Chunk> {
        self.chunks.get(index)
    }

    pub(crate) fn get_mut(&mut self, index: &u64) -> Option<&mut Chunk> {
        self.chunks.get_mut(index)
    }

    pub(crate) fn indexes(&self) -> impl Iterator<Item = &u64> {
        self.chunk_order.iter()
    }

    pub(crate) fn set_complete(&mut self, is_complete: bool) {
        self.is_complete = is_complete;
    }

    pub(crate) fn take_forgotten(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.forgotten)
    }

    pub(crate) fn has_forgotten(&self) -> bool {
        !self.forgotten.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.chunks.clear();
        self.chunk_order.clear();
    }

    /// Drops the entries of the chunks `first..end`. With `holes`, they are known to be holes now.
    pub(crate) fn forget(&mut self, first: u64, end: u64, holes: bool) {
        let mut order = std::mem::take(&mut self.chunk_order);
        for index in order.iter().filter(|index| (first..end).contains(*index)) {
            let chunk = self.chunks.get_mut(index).expect("the order names what is cached");
            chunk.entry = None;
            chunk.ready = false;
            chunk.dropped = chunk.allocating;
            chunk.known = holes || self.is_complete;
            chunk.fetch = false;
            // Preparations in progress were for the dropped chunk. A new round makes their answers obsolete.
            chunk.needs_allocation = false;
            chunk.create = false;
            chunk.raise = false;
            chunk.calls = 0;
            chunk.round = chunk.round.wrapping_add(1);
            // Parts wait for it, or a take-over that prepares it.
            if chunk.active > 0 {
                self.forgotten.push(*index);
            }
        }
        order.retain(|index| {
            let chunk = &self.chunks[index];
            let keep =
                chunk.active > 0 || chunk.unsettled > 0 || !chunk.waiting.is_empty() || chunk.known || chunk.calls > 0;
            if !keep && (first..end).contains(index) && !chunk.fetching && !chunk.allocating {
                self.chunks.remove(index);
                return false;
            }
            true
        });
        self.chunk_order = order;
    }

    /// Marks the busy chunks on `slot` for a lookup, except for those in `listed`, and adds them to `changed`.
    pub(crate) fn invalidate_on(&mut self, slot: u16, listed: &BTreeSet<u64>, changed: &mut Vec<u64>) {
        for (index, chunk) in &mut self.chunks {
            let is_member = chunk.entry.as_ref().is_some_and(|entry| entry.rep(slot).is_some());
            if is_member && !listed.contains(index) && (chunk.active > 0 || chunk.unsettled > 0) {
                chunk.fetch = true;
                changed.push(*index);
            }
        }
    }

    pub(crate) fn explain(&self, lines: &mut Vec<String>) {
        for index in &self.chunk_order {
            let chunk = &self.chunks[index];
            if chunk.active > 0 || chunk.unsettled > 0 || !chunk.waiting.is_empty() {
                lines.push(format!("  chunk {index}: {}", chunk.explain()));
            }
        }
    }

    /// The cached state of a chunk, which is inserted if absent and marked as recently used.
    pub(crate) fn chunk(&mut self, index: u64) -> &mut Chunk {
        while self.chunk_order.len() >= MAP_CACHE_MAX && !self.chunks.contains_key(&index) && self.evict() {}
        let chunk = self.chunks.entry(index).or_insert_with(|| {
            self.chunk_order.push_back(index);
            Chunk { known: self.is_complete, ..Chunk::default() }
        });
        chunk.used = true;
        chunk
    }

    /// Evicts one idle chunk by the second-chance algorithm. False if all are in use.
    fn evict(&mut self) -> bool {
        for _ in 0..2 * self.chunk_order.len() {
            let Some(index) = self.chunk_order.pop_front() else { break };
            let Some(chunk) = self.chunks.get_mut(&index) else { continue };
            if !chunk.is_in_use() && !chunk.used {
                self.chunks.remove(&index);
                self.is_complete = false;
                return true;
            }
            chunk.used = false;
            self.chunk_order.push_back(index);
        }
        let idle_count = self.chunks.values().filter(|chunk| !chunk.is_in_use()).count();
        assert_eq!(idle_count, 0, "only entries in use may exceed the bound of the cache");
        false
    }

    /// Caches a map entry unless the cached one is as new. `ours` is true if this client has just allocated the chunk.
    pub(crate) fn adopt_entry(
        &mut self,
        ctx: &mut Ctx<'_>,
        parts: &mut Parts,
        servers: &mut ServerSlots,
        tracker: &mut Tracker,
        entry: ChunkEntry,
        ours: bool,
    ) {
        let mut reps = Vec::with_capacity(entry.replicas.len());
        for replica in entry.replicas.iter().take(SET_MAX) {
            let slot = servers.slot_of(ctx, replica.cs);
            let number = ctx.servers.number(replica.cs);
            let disk = entry.disks.get(reps.len()).copied().unwrap_or(0);
            ctx.servers.expect_disk(&mut ctx.io, number, disk);
            // The server is in a replica set again, whatever its earlier failures.
            let server = servers.server_mut(slot);
            server.is_excluded = false;
            server.needs_settle = true;
            reps.push(SlotReplica { slot, current: replica.role == ReplicaRole::Current, since: replica.since });
        }
        let fetched = Entry {
            chunk: entry.chunk,
            layer: entry.layer,
            version: entry.version,
            minimum: usize::from(entry.minimum),
            reps,
        };
        let index = entry.index;
        let chunk = self.chunk(index);
        let same_chunk = chunk.entry.as_ref().is_none_or(|old| old.chunk == fetched.chunk);
        if same_chunk && chunk.entry.as_ref().is_some_and(|old| old.version >= fetched.version) {
            return;
        }
        let first = chunk.entry.is_none();
        chunk.unwritten = if entry.has_unwritten_copies() { Unwritten::Some } else { Unwritten::None };
        chunk.absent = None;
        chunk.seems_lost_since = None;
        chunk.loss_logged = false;
        chunk.ineffective_reports = 0;
        chunk.fetch_pause = Duration::ZERO;
        chunk.known = true;
        chunk.ready = false;
        chunk.needs_allocation = false;
        chunk.create |= ours && first;
        // A preparation for the old entry proves nothing for the new one.
        chunk.round = chunk.round.wrapping_add(1);
        chunk.calls = 0;
        chunk.raise |= !first && (chunk.active > 0 || chunk.unsettled > 0);
        let since = fetched.reps.iter().filter(|rep| rep.current).map(|rep| rep.since.0).max();
        let unsettled = chunk.unsettled > 0 && !first;
        chunk.entry = Some(Rc::new(fetched));
        if let Some(since) = since.filter(|_| unsettled) {
            let kept = tracker.kept_before(index, since);
            parts.resend(self, tracker, kept, None);
        }
    }

    /// A part needs the chunk: it starts when the chunk is ready.
    pub(crate) fn wait_for_chunk(&mut self, index: u64, part: u64) -> Next {
        self.chunk(index).waiting.push(part);
        Next::Drive(index)
    }

    /// Drives a chunk again after a delay.
    pub(crate) fn delay_chunk(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, index: u64, after: Duration) {
        let chunk = self.chunk(index);
        if !chunk.delayed {
            chunk.delayed = true;
            ctx.io.timers.after(ctx.io.now, after, Timer::Chunk(lease.key(), index));
        }
    }

    pub(crate) fn prepare(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        servers: &ServerSlots,
        index: u64,
        entry: &Entry,
        create: bool,
    ) -> Next {
        let volume = lease.id();
        let epoch = lease.epoch();
        let version = entry.version;
        let blocks = lease.chunk_blocks() as u32;
        let slots: Vec<SlotReplica> = entry.reps.iter().filter(|rep| create || rep.since < version).copied().collect();
        let chunk = self.chunk(index);
        chunk.ready = false;
        chunk.round = chunk.round.wrapping_add(1);
        chunk.calls = slots.len() as u32;
        chunk.missing.clear();
        if create {
            chunk.absent = None;
        }
        let round = chunk.round;
        if slots.is_empty() {
            chunk.raise = false;
            return Next::Drive(index);
        }
        for rep in slots {
            let request = if create {
                CsRequest::Create {
                    chunk: entry.chunk,
                    volume,
                    layer: entry.layer,
                    index,
                    block_count: blocks,
                    version,
                    epoch,
                }
            } else {
                let replicas = entry.reps.iter().map(|rep| servers.replica(rep)).collect();
                CsRequest::Raise { chunk: entry.chunk, volume, epoch, since: rep.since, version, replicas }
            };
            servers.cs_call(ctx, lease, rep.slot, &request, CallFor::Prepare { index, round });
        }
        Next::Wait
    }

    /// Counts one answer to a create or raise. After the last, a chunk that no current replica has is created, if the
    /// map confirms that it never was. If only some lack it, they have lost it.
    pub(crate) fn count_prepared(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        servers: &ServerSlots,
        index: u64,
    ) -> Next {
        let chunk = self.chunk(index);
        chunk.calls -= 1;
        if chunk.calls > 0 {
            return Next::Wait;
        }
        let missing = std::mem::take(&mut chunk.missing);
        let entry = chunk.entry.as_ref().expect("what is prepared has an entry");
        match missing.first() {
            None => {
                // A raise may follow a create that began in an earlier version.
                chunk.raise &= chunk.create;
                chunk.create = false;
            }
            Some(_) if entry.current().all(|slot| missing.contains(&slot)) => {
                let never = self.was_never_created(index);
                self.chunk(index).create |= never;
            }
            Some(slot) => {
                self.fail_replica(ctx, lease, servers, *slot, index);
                return Next::Wait;
            }
        }
        Next::Drive(index)
    }

    /// Call it when no current replica has the chunk. True if it is confirmed that it was never created. Otherwise it
    /// schedules a map lookup, after which the servers are asked again.
    pub(crate) fn was_never_created(&mut self, index: u64) -> bool {
        let after = self.fetches;
        let chunk = self.chunk(index);
        let Some(version) = chunk.entry.as_ref().map(|entry| entry.version) else { return false };
        match chunk.absent.filter(|absent| absent.version == version) {
            Some(absent) if absent.is_confirmed => return true,
            Some(_) => {}
            None => chunk.absent = Some(Absent { version, after, is_confirmed: false }),
        }
        if planted!("absence_not_confirmed") {
            return true;
        }
        chunk.fetch = true;
        chunk.ready = false;
        false
    }

    /// Restarts all preparations, because one may have lost an answer. Returns their chunks.
    pub(crate) fn restart_preparations(&mut self) -> Vec<u64> {
        let mut touched = Vec::new();
        for (index, chunk) in self.chunks.iter_mut().filter(|(_, chunk)| chunk.calls > 0) {
            chunk.calls = 0;
            chunk.round = chunk.round.wrapping_add(1);
            touched.push(*index);
        }
        touched.sort_unstable();
        touched
    }

    /// Refetches an entry in the background. The cached one stays in use, even if no metadata server is reachable.
    pub(crate) fn refresh(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, index: u64) {
        let Some(chunk) = self.chunks.get_mut(&index) else { return };
        chunk.may_be_stale = false;
        if chunk.refreshing || chunk.fetching || !chunk.known {
            return;
        }
        chunk.refreshing = true;
        self.ask_map(ctx, lease, index);
    }

    pub(crate) fn fetch(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, index: u64) {
        self.chunk(index).fetching = true;
        self.ask_map(ctx, lease, index);
    }

    fn ask_map(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, index: u64) {
        let request = MdsRequest::ChunkMap { volume: lease.id(), index, limit: MAP_RUN as u32 };
        self.fetches += 1;
        ctx.call(request, lease.waiter(VolumeCall::Fetch { index, nth: self.fetches }));
    }

    /// Drops the chunks that were to be created only on unreachable servers. They hold no data, because a write starts
    /// only after every server has created the chunk. Waiting writes then allocate them elsewhere, and the lost servers
    /// can be removed. A server that returns has its empty replica deleted.
    pub(crate) fn drop_uncreated(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, servers: &ServerSlots, slot: u16) {
        // The others are unreachable too, and had to stay in a set. Rebuilding replicas have no source.
        let is_unreachable = |other: u16| other == slot || !servers.server(other).needed.is_empty();
        let is_lost = |chunk: &Chunk| {
            let alone = chunk.entry.as_ref().is_some_and(|entry| entry.current().all(is_unreachable));
            chunk.create && alone && chunk.unsettled == 0 && !chunk.allocating && !chunk.fetching
        };
        let mut lost: Vec<u64> = self.chunks.iter().filter(|(_, chunk)| is_lost(chunk)).map(|(at, _)| *at).collect();
        lost.sort_unstable();
        if planted!("uncreated_chunks_stay") {
            return;
        }
        for index in lost {
            // This blocks the chunk meanwhile. A second request could drop its replacement.
            self.chunk(index).allocating = true;
            let request = MdsRequest::ChunkDrop { volume: lease.id(), epoch: lease.epoch(), index, count: 1 };
            ctx.call(request, lease.waiter(VolumeCall::DropUncreated { index }));
        }
    }

    pub(crate) fn on_uncreated_dropped(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        index: u64,
        result: Result<MdsReply, MdsError>,
    ) -> Next {
        self.chunk(index).allocating = false;
        match result {
            Ok(_) => {
                ctx.log(format!(
                    "chunk {index} of {} was never created on a lost server: placing it elsewhere",
                    lease.id()
                ));
                Next::ForgetChunk(index)
            }
            Err(_) => {
                self.delay_chunk(ctx, lease, index, RETRY_LATER);
                Next::Wait
            }
        }
    }

    /// Allocates and creates the next chunk of a sequential writer before it gets there.
    pub(crate) fn allocate_ahead(&mut self, lease: &Lease, index: u64) -> Next {
        let next = index + 1;
        let inside = lease.rule() == SizeRule::File
            || next.saturating_mul(lease.chunk_blocks()).saturating_mul(BLOCK_SIZE_U64) < lease.size();
        if !inside || lease.mode() != LeaseMode::Exclusive {
            return Next::Wait;
        }
        let chunk = self.chunk(next);
        if chunk.known && chunk.entry.is_none() && !chunk.needs_allocation {
            chunk.needs_allocation = true;
            chunk.ready = false;
            Next::Drive(next)
        } else if !chunk.known {
            Next::Drive(next)
        } else {
            Next::Wait
        }
    }

    pub(crate) fn is_known(&self, index: u64) -> bool {
        self.chunks.get(&index).is_some_and(|chunk| chunk.known)
    }

    /// True if one of the chunks `first..end` is known to exist, or is being allocated.
    pub(crate) fn has_any(&self, first: u64, end: u64) -> bool {
        let exists = |chunk: &Chunk| chunk.entry.is_some() || chunk.needs_allocation || chunk.allocating;
        self.chunk_order.iter().any(|index| (first..end).contains(index) && exists(&self.chunks[index]))
    }

    /// Asks for the entry now.
    pub(crate) fn refetch(&mut self, index: u64) -> Next {
        let chunk = self.chunk(index);
        chunk.fetch = true;
        chunk.ready = false;
        Next::Drive(index)
    }

    /// Asks the metadata servers to remove one replica that is stale, lost or corrupt.
    pub(crate) fn fail_replica(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        servers: &ServerSlots,
        slot: u16,
        index: u64,
    ) {
        let cs = servers.server(slot).cs;
        let chunk = self.chunk(index);
        let Some(entry) = &chunk.entry else { return };
        let name = entry.chunk;
        chunk.ready = false;
        if chunk.failing {
            return;
        }
        chunk.failing = true;
        ctx.log(format!("the replica of {name} on {cs} is unusable: asking to continue without it"));
        let chunks = vec![name];
        let answering = Vec::new();
        let request = MdsRequest::ReplicaFailed { volume: lease.id(), epoch: lease.epoch(), cs, chunks, answering };
        ctx.call(request, lease.waiter(VolumeCall::Failed { slot, index: Some(index) }));
    }

    pub(crate) fn is_current(&self, index: u64, slot: u16) -> bool {
        let entry = self.chunks.get(&index).and_then(|chunk| chunk.entry.as_ref());
        entry.and_then(|entry| entry.rep(slot)).is_some_and(|rep| rep.current)
    }

    /// After an allocation found no space, retries it from the reserve if a waiting write may use that. True if it did.
    pub(crate) fn ask_for_reserve(&self, ctx: &mut Ctx<'_>, lease: &Lease, parts: &Parts, index: u64) -> bool {
        let may_use = |part: &Part| matches!(&part.body, Body::Write(write) if write.reserve > Reserve::None);
        let waiting = self.chunks.get(&index).map_or(&[][..], |chunk| &chunk.waiting);
        let is_wanted = waiting.iter().any(|id| parts.get(*id).is_some_and(may_use));
        if is_wanted {
            let request = LayerRequest::AllocateReserved { data: lease.id(), epoch: lease.epoch(), index };
            ctx.call(MdsRequest::Layer(request), lease.waiter(VolumeCall::AllocateReserved { index }));
        }
        is_wanted
    }

    /// True when the chunk has more current replicas than its minimum.
    pub(crate) fn has_spare(&self, index: u64) -> bool {
        let entry = self.chunks.get(&index).and_then(|chunk| chunk.entry.as_ref());
        entry.is_some_and(|entry| entry.current().count() > entry.minimum)
    }

    /// A server was removed from the cluster: returns the chunks that have no other.
    pub(crate) fn on_removed(&mut self, ctx: &mut Ctx<'_>, servers: &mut ServerSlots) -> Vec<u64> {
        let mut lost = Vec::new();
        for (index, chunk) in &self.chunks {
            if chunk.entry.as_ref().is_some_and(|entry| servers.is_lost(ctx, entry)) {
                lost.push(*index);
            }
        }
        lost.sort_unstable();
        for index in &lost {
            self.chunk(*index).ready = false;
        }
        // The removed server may be one that a failed server was waiting for.
        servers.expire_needed();
        lost
    }

    /// The cached entry lists only removed servers. The chunk may have moved before their removal, so the map is
    /// refetched before any part fails.
    pub(crate) fn confirm_lost(&mut self, index: u64, entry: Rc<Entry>) -> Next {
        let begun = self.fetches;
        let chunk = self.chunk(index);
        chunk.ready = false;
        let since = chunk.seems_lost_since.take();
        if chunk.active == 0 && chunk.unsettled == 0 {
            return Next::Wait;
        }
        // A lookup that started earlier may return the same stale entry.
        if since.is_none_or(|since| chunk.last_lookup <= since) {
            chunk.seems_lost_since = since.or(Some(begun));
            return self.refetch(index);
        }
        Next::ChunkLost(index, entry)
    }

    pub(crate) fn on_refilled(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        index: u64,
        result: Result<MdsReply, MdsError>,
    ) -> Next {
        if let Err(error) = &result {
            ctx.log(format!("chunk {index} of {} cannot be replaced: {error}", lease.id()));
        }
        let chunk = self.chunk(index);
        chunk.allocating = false;
        chunk.is_refill_refused = result.is_err();
        self.refetch(index)
    }

    /// Holds back a new write until it has been announced. False when it need not be.
    pub(crate) fn await_announcement(&mut self, index: u64, part: u64) -> bool {
        let chunk = self.chunk(index);
        if chunk.unwritten == Unwritten::None || planted!("write_is_not_announced") {
            return false;
        }
        chunk.unwritten = Unwritten::Wanted;
        chunk.ready = false;
        chunk.waiting.push(part);
        true
    }

    /// Announces the writes to a chunk if that is needed before it is ready. True if so.
    pub(crate) fn announce_writes(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, index: u64) -> bool {
        let is_opening = lease.is_fencing();
        let chunk = self.chunk(index);
        // A take-over settles the writes that it finds in tails, also those that it does not repeat.
        let is_written = chunk.unsettled > 0 || (is_opening && chunk.active > 0);
        let is_needed = chunk.unwritten == Unwritten::Wanted || (chunk.unwritten == Unwritten::Some && is_written);
        if !is_needed || planted!("write_is_not_announced") {
            return false;
        }
        chunk.ready = false;
        chunk.announcing = true;
        let request = MdsRequest::ChunkWrite { volume: lease.id(), epoch: lease.epoch(), index };
        ctx.call(request, lease.waiter(VolumeCall::Write { index }));
        true
    }

    /// Looks up the chunks in use now, and the others at their next use.
    pub(crate) fn refresh_all(&mut self, ctx: &mut Ctx<'_>, lease: &Lease) {
        let mut busy: Vec<u64> = Vec::new();
        for (index, chunk) in self.chunks.iter_mut().filter(|(_, chunk)| chunk.entry.is_some()) {
            chunk.may_be_stale = true;
            if chunk.active > 0 {
                busy.push(*index);
            }
        }
        busy.sort_unstable();
        for index in busy {
            self.refresh(ctx, lease, index);
        }
    }

    pub(crate) fn check(&self) {
        assert_eq!(self.chunks.len(), self.chunk_order.len(), "the eviction order lists each cached chunk once");
        for index in self.chunk_order.front().into_iter().chain(self.chunk_order.back()) {
            let chunk = self.chunks.get(index).expect("the eviction order lists only cached chunks");
            assert!(chunk.resending <= chunk.active, "a resent write does not pin chunk {index}");
            assert!(chunk.last_lookup <= self.fetches, "chunk {index} has the answer to a lookup that never started");
        }
    }
}
