//! The progress of making replicas identical after a take-over. `volume/reconcile.rs` describes the phases.

use super::chunk::Entry;
use super::chunk_cache::ChunkCache;
use super::lease::Lease;
use super::operations::Kind;
use super::server_slots::{Fence, ServerSlots};
use crate::io::Ctx;
use crate::servers::{Ask, CallFor};
use crate::timers::Timer;
use crate::volume::VolumeCall;
use crate::volume::next::Next;
use crate::volume::tails::{CopyRun, add_page, differences};
use cairn_stdx::planted;
use cairn_types::{ChunkId, ChunkVersion, Duration};
use cairn_wire::cs::{CsError, CsReply, TailEntry};
use cairn_wire::mds::{ChunkEntry, LIST_MAX, LeaseMode, MdsRequest};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const RECONCILE_RETRY_AFTER: Duration = Duration::from_millis(200);
/// The most entries that are accepted in one tail. A healthy server has far fewer.
const TAIL_MAX: usize = 1 << 20;
/// The most copies in progress at once.
const COPIES_MAX: u32 = 16;
/// The limit including the copies that wait for free space.
const COPIES_WAITING_MAX: u32 = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Tails,
    Map,
    Prepare,
    Copy,
    Flush,
    /// The attempt has failed, and a timer starts the next.
    Again,
}

struct Reconcile {
    stage: Phase,
    asked: BTreeSet<u16>,
    tails: BTreeMap<u16, Vec<TailEntry>>,
    unresolved: BTreeSet<ChunkId>,
    /// Chunks in the tails that are not in the map, or were declared lost.
    dropped: BTreeSet<ChunkId>,
    /// The tails are being read again, after the chunks were raised. Only this pass counts: a server may have rejoined
    /// a set since the first, which then described a replica that is gone.
    is_second_pass: bool,
    /// The versions of the chunks at the start of the second pass.
    versions: BTreeMap<u64, ChunkVersion>,
    /// Chunks concerned, pinned in the cache.
    chunks: BTreeMap<u64, ChunkId>,
    preparing: BTreeSet<u64>,
    copies: VecDeque<CopyRun>,
    under_way: u32,
    failed: bool,
    /// A server restarted meanwhile.
    again: bool,
}

impl Reconcile {
    /// True while copies run by a plan that is still valid.
    fn is_copying(&self) -> bool {
        self.stage == Phase::Copy && !self.failed
    }

    /// Describes the progress of this attempt.
    fn explain(&self) -> String {
        format!(
            "{:?}, tails asked {:?}, chunks to prepare {:?}, {} copies to do, {} under way{}{}",
            self.stage,
            self.asked,
            self.preparing,
            self.copies.len(),
            self.under_way,
            if self.failed { ", failed" } else { "" },
            if self.again { ", once more" } else { "" }
        )
    }
}

const _: () = assert!(COPIES_MAX <= COPIES_WAITING_MAX);

#[derive(Default)]
pub(crate) struct Reconciler {
    reconcile: Option<Reconcile>,
    /// An attempt has started, so replicas may differ until one has succeeded.
    may_differ: bool,
    /// Corrupt blocks that earlier attempts met: chunk index, slot and block.
    corrupt_blocks: BTreeSet<(u64, u16, u32)>,
}

impl Reconciler {
    pub(crate) fn may_differ(&self) -> bool {
        self.may_differ
    }

    pub(crate) fn is_running(&self) -> bool {
        self.reconcile.is_some()
    }

    pub(crate) fn is_in(&self, phase: Phase) -> bool {
        self.reconcile.as_ref().is_some_and(|reconcile| reconcile.stage == phase)
    }

    pub(crate) fn cancel(&mut self) {
        self.reconcile = None;
    }

    pub(crate) fn note_corrupt(&mut self, index: u64, slot: u16, block: u32) {
        self.corrupt_blocks.insert((index, slot, block));
    }

    /// True if a tail names this chunk and its index was unknown. The caller then pins it.
    pub(crate) fn resolve_chunk(&mut self, entry: &ChunkEntry) -> bool {
        let reconcile = self.reconcile.as_mut().expect("the caller is in it");
        let is_named = reconcile.unresolved.remove(&entry.chunk);
        if is_named {
            reconcile.chunks.insert(entry.index, entry.chunk);
        }
        is_named
    }

    /// The whole map is read. Chunks that it lacks were dropped, so their tail entries are ignored.
    pub(crate) fn drop_unresolved(&mut self) {
        let reconcile = self.reconcile.as_mut().expect("the caller is in it");
        reconcile.dropped = std::mem::take(&mut reconcile.unresolved);
    }

    /// Takes the next copy of the plan, unless enough are in progress. Those that were refused do not count.
    pub(crate) fn next_copy(&mut self, lease: &Lease, refused_count: usize) -> Option<Kind> {
        let reconcile = self.reconcile.as_mut()?;
        assert!(reconcile.under_way <= COPIES_WAITING_MAX, "{} copies are under way", reconcile.under_way);
        let limit = (COPIES_MAX + refused_count as u32).min(COPIES_WAITING_MAX);
        if !reconcile.is_copying() || reconcile.under_way >= limit {
            return None;
        }
        let CopyRun { index, first, count, unmap, sources } = reconcile.copies.pop_front()?;
        reconcile.under_way += 1;
        let block = index * lease.chunk_blocks() + u64::from(first);
        Some(Kind::Copy { block, count, unmap, zeros_as_holes: false, sources })
    }

    /// Counts a copy or the flush as ended. Returns the phase, if an attempt is running.
    pub(crate) fn end_step(&mut self, ok: bool) -> Option<Phase> {
        let reconcile = self.reconcile.as_mut()?;
        reconcile.under_way -= 1;
        reconcile.failed |= !ok;
        Some(reconcile.stage)
    }

    pub(crate) fn explain(&self) -> String {
        self.reconcile.as_ref().map(|r| format!(", reconciling: {}", r.explain())).unwrap_or_default()
    }

    /// Starts an attempt by asking every fenced server for its tail.
    pub(crate) fn begin_reconcile(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
    ) -> Next {
        assert!(lease.is_fencing() && self.reconcile.is_none(), "before the volume is used, and once at a time");
        let slots = servers.slots_to_ask();
        self.may_differ = true;
        self.reconcile = Some(Reconcile {
            stage: Phase::Tails,
            asked: slots.iter().copied().collect(),
            tails: BTreeMap::new(),
            unresolved: BTreeSet::new(),
            dropped: BTreeSet::new(),
            is_second_pass: false,
            versions: BTreeMap::new(),
            chunks: BTreeMap::new(),
            preparing: BTreeSet::new(),
            copies: VecDeque::new(),
            under_way: 0,
            failed: false,
            again: false,
        });
        if slots.is_empty() {
            return self.resolve(ctx, lease, chunks, servers);
        }
        for slot in slots {
            servers.ask_tail(ctx, lease, slot, 0);
        }
        Next::Wait
    }

    pub(crate) fn on_tail(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
        slot: u16,
        result: Result<CsReply, CsError>,
    ) -> Next {
        let Some(reconcile) = self.reconcile.as_mut().filter(|r| r.stage == Phase::Tails) else { return Next::Wait };
        match result {
            Ok(CsReply::Tail { entries, end }) => {
                let tail = reconcile.tails.entry(slot).or_default();
                let held = tail.len();
                let joins = add_page(tail, entries);
                let stuck = tail.len() == held && !end;
                if (stuck && held == 0) || tail.len() > TAIL_MAX {
                    Next::FailServer(slot)
                } else if stuck || !joins {
                    self.retry_later(ctx, lease, chunks, servers);
                    Next::Wait
                } else if end {
                    reconcile.asked.remove(&slot);
                    if reconcile.asked.is_empty() { self.resolve(ctx, lease, chunks, servers) } else { Next::Wait }
                } else {
                    let skip = tail.len() as u64 - 1;
                    servers.ask_tail(ctx, lease, slot, skip);
                    Next::Wait
                }
            }
            Err(CsError::StaleEpoch { .. }) => Next::TakenOver,
            Err(CsError::NotFenced(_)) => {
                servers.server_mut(slot).fence = Fence::No;
                servers.ask_fence(ctx, lease, slot);
                self.retry_later(ctx, lease, chunks, servers);
                Next::Wait
            }
            _ => Next::FailServer(slot),
        }
    }

    /// Ignores the tail of a server that has left the replica sets.
    pub(crate) fn forget_tail(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
        slot: u16,
    ) -> Next {
        let Some(reconcile) = &mut self.reconcile else { return Next::Wait };
        reconcile.tails.remove(&slot);
        if reconcile.asked.remove(&slot) && reconcile.asked.is_empty() && reconcile.stage == Phase::Tails {
            self.resolve(ctx, lease, chunks, servers)
        } else {
            Next::Wait
        }
    }

    /// All tails are here: finds the chunks they name.
    fn resolve(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
    ) -> Next {
        if self.reconcile.as_ref().is_some_and(|reconcile| reconcile.is_second_pass) {
            return self.validate_tails(ctx, lease, chunks, servers);
        }
        let reconcile = self.reconcile.as_mut().expect("the caller is in it");
        reconcile.unresolved = reconcile.tails.values().flatten().map(|entry| entry.chunk).collect();
        let mut indexes: Vec<u64> = chunks.indexes().copied().collect();
        indexes.sort_unstable();
        for index in indexes {
            let Some(entry) = &chunks[&index].entry else { continue };
            if reconcile.unresolved.remove(&entry.chunk) {
                reconcile.chunks.insert(index, entry.chunk);
            }
        }
        reconcile.stage = Phase::Map;
        self.pin_chunks(chunks, 1);
        self.read_map(ctx, lease, chunks, servers, 0)
    }

    fn pin_chunks(&mut self, chunks: &mut ChunkCache, change: i32) {
        let Some(reconcile) = &self.reconcile else { return };
        for index in reconcile.chunks.keys() {
            if let Some(chunk) = chunks.get_mut(index) {
                chunk.active = chunk.active.checked_add_signed(change).expect("pins are taken off once");
            }
        }
    }

    pub(crate) fn read_map(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
        from: u64,
    ) -> Next {
        if self.reconcile.as_ref().expect("the caller is in it").unresolved.is_empty() {
            return self.prepare_chunks(ctx, lease, chunks, servers);
        }
        let request = MdsRequest::ChunkMap { volume: lease.id(), index: from, limit: LIST_MAX as u32 };
        ctx.call(request, lease.waiter(VolumeCall::Map));
        Next::Wait
    }

    pub(crate) fn prepare_chunks(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
    ) -> Next {
        let reconcile = self.reconcile.as_mut().expect("the caller is in it");
        reconcile.stage = Phase::Prepare;
        let indexes: Vec<u64> = reconcile.chunks.keys().copied().collect();
        reconcile.preparing = indexes.iter().copied().collect();
        if indexes.is_empty() {
            return self.plan(ctx, lease, chunks, servers);
        }
        Next::RaiseChunks(indexes)
    }

    /// Notes that a chunk is prepared. After the last one, the tails are read again.
    pub(crate) fn on_chunk_ready(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
        index: u64,
    ) -> Next {
        if let Some(reconcile) = &mut self.reconcile
            && reconcile.stage == Phase::Prepare
            && reconcile.preparing.remove(&index)
            && reconcile.preparing.is_empty()
        {
            self.reread_tails(ctx, lease, chunks, servers)
        } else {
            Next::Wait
        }
    }

    /// Skips a chunk that was declared lost or has left the map, because it has no replicas to reconcile.
    pub(crate) fn skip_chunk(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
        index: u64,
    ) -> Next {
        let Some(reconcile) = self.reconcile.as_mut().filter(|r| r.stage == Phase::Prepare) else { return Next::Wait };
        if !reconcile.preparing.remove(&index) {
            return Next::Wait;
        }
        let name = reconcile.chunks.remove(&index).expect("what is prepared is concerned");
        reconcile.dropped.insert(name);
        let is_last = reconcile.preparing.is_empty();
        chunks.chunk(index).active -= 1;
        if is_last { self.reread_tails(ctx, lease, chunks, servers) } else { Next::Wait }
    }

    /// Starts the second pass over the tails, which now describe the current replicas.
    fn reread_tails(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
    ) -> Next {
        let slots = servers.slots_to_ask();
        let reconcile = self.reconcile.as_mut().expect("the caller is in it");
        let version = |index: &u64| chunks.get(index)?.entry.as_ref().map(|entry| (*index, entry.version));
        reconcile.versions = reconcile.chunks.keys().filter_map(version).collect();
        reconcile.is_second_pass = true;
        reconcile.stage = Phase::Tails;
        reconcile.tails.clear();
        reconcile.asked = slots.iter().copied().collect();
        if slots.is_empty() {
            return self.resolve(ctx, lease, chunks, servers);
        }
        for slot in slots {
            servers.ask_tail(ctx, lease, slot, 0);
        }
        Next::Wait
    }

    /// Plans the copies, unless the second pass names new chunks or a replica set has changed since it started.
    fn validate_tails(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &mut ServerSlots,
    ) -> Next {
        let reconcile = self.reconcile.as_ref().expect("the caller is in it");
        let known: BTreeSet<ChunkId> = reconcile.chunks.values().chain(&reconcile.dropped).copied().collect();
        let unknown = reconcile.tails.values().flatten().any(|entry| !known.contains(&entry.chunk));
        let moved = reconcile.chunks.keys().any(|index| {
            let now = chunks.get(index).and_then(|chunk| chunk.entry.as_ref()).map(|entry| entry.version);
            now != reconcile.versions.get(index).copied()
        });
        if unknown || moved {
            self.retry_later(ctx, lease, chunks, servers);
            Next::Wait
        } else {
            self.plan(ctx, lease, chunks, servers)
        }
    }

    fn plan(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, chunks: &mut ChunkCache, servers: &mut ServerSlots) -> Next {
        let reconcile = self.reconcile.as_mut().expect("the caller is in it");
        let mut copies = VecDeque::new();
        let mut unasked = BTreeSet::new();
        for (index, name) in &reconcile.chunks {
            let Some(entry) = chunks.get(index).and_then(|chunk| chunk.entry.as_ref()) else { continue };
            // A lone replica has nobody to differ from.
            if entry.reps.len() > 1 {
                unasked
                    .extend(entry.reps.iter().map(|rep| rep.slot).filter(|slot| !reconcile.tails.contains_key(slot)));
            }
            let of = |slot: u16| -> Vec<TailEntry> {
                let tail = reconcile.tails.get(&slot).into_iter().flatten();
                tail.filter(|e| e.chunk == *name).copied().collect()
            };
            let current = entry.current().count();
            let followers = entry.reps.iter().filter(|rep| !rep.current).map(|rep| rep.slot);
            let tails: Vec<(u16, Vec<TailEntry>)> =
                Entry::current(entry).chain(followers).map(|slot| (slot, of(slot))).collect();
            let corrupt_blocks =
                self.corrupt_blocks.iter().filter(|(of, ..)| of == index).map(|(_, slot, block)| (*slot, *block));
            copies.extend(differences(*index, &tails, current, &corrupt_blocks.collect()));
        }
        if !unasked.is_empty() {
            // A server came back into a set after the tails were asked for: without its tail nothing is known.
            for slot in unasked {
                servers.server_mut(slot).is_excluded = false;
                servers.ask_fence(ctx, lease, slot);
            }
            self.retry_later(ctx, lease, chunks, servers);
            return Next::Wait;
        }
        if planted!("take_over_leaves_differences") {
            copies.clear();
        }
        let count = copies.len();
        reconcile.stage = Phase::Copy;
        reconcile.copies = copies;
        // One more than the copies under way, so that a copy that ends at once does not end the stage.
        reconcile.under_way = 1;
        ctx.log(format!("reconciling {}: {} runs of blocks differ", lease.id(), count));
        Next::ReconcileStep(true)
    }

    /// True when the plan is invalid. The reconciliation restarts once its running copies have ended.
    pub(crate) fn is_plan_void(&self) -> bool {
        !self.reconcile.as_ref().is_some_and(Reconcile::is_copying)
    }

    /// True when all copies of a chunk have at least begun. They are planned in order of the chunks.
    pub(crate) fn is_copied(&self, index: u64) -> bool {
        let is_copied = |plan: &Reconcile| {
            plan.is_copying() && plan.copies.binary_search_by_key(&index, |copy| copy.index).is_err()
        };
        self.reconcile.as_ref().is_some_and(is_copied)
    }

    pub(crate) fn retry_later(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &ServerSlots,
    ) {
        self.pin_chunks(chunks, -1);
        for server in servers.iter() {
            ctx.servers.cancel(server.number, lease.key(), |ask| *ask == Ask::Call(CallFor::Tail));
        }
        let Some(reconcile) = &mut self.reconcile else { return };
        reconcile.chunks.clear();
        reconcile.stage = Phase::Again;
        ctx.io.timers.after(ctx.io.now, RECONCILE_RETRY_AFTER, Timer::Reconcile(lease.key()));
    }

    /// Invalidates the attempt in progress. True if its copies that are still reading are to be abandoned.
    pub(crate) fn invalidate(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &ServerSlots,
    ) -> bool {
        let Some(reconcile) = &mut self.reconcile else { return false };
        match reconcile.stage {
            Phase::Again => {}
            Phase::Flush => reconcile.again = true,
            Phase::Tails | Phase::Map | Phase::Prepare => self.retry_later(ctx, lease, chunks, servers),
            Phase::Copy => {
                reconcile.failed = true;
                reconcile.copies.clear();
                return true;
            }
        }
        false
    }

    /// Leaves the copy phase once no copy is in progress. True if the caller is to flush.
    pub(crate) fn end_copies(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &ServerSlots,
    ) -> bool {
        let Some(reconcile) = &mut self.reconcile else { return false };
        if reconcile.stage != Phase::Copy || reconcile.under_way > 0 {
            return false;
        }
        if reconcile.failed {
            self.retry_later(ctx, lease, chunks, servers);
            return false;
        }
        reconcile.stage = Phase::Flush;
        reconcile.under_way = 1;
        true
    }

    /// The final flush has ended, and with it the attempt.
    pub(crate) fn end_attempt(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &ServerSlots,
    ) -> Next {
        if self.reconcile.as_ref().is_some_and(|reconcile| reconcile.failed) {
            self.retry_later(ctx, lease, chunks, servers);
            return Next::Wait;
        }
        self.pin_chunks(chunks, -1);
        let reconcile = self.reconcile.take().expect("the caller is in it");
        self.corrupt_blocks.clear();
        if reconcile.again {
            return Next::CheckFenced;
        }
        self.may_differ = false;
        Next::OpenReconciled
    }

    pub(crate) fn check(&self, lease: &Lease) {
        assert!(!self.may_differ || !lease.is_open(), "a volume is open although its replicas may differ");
        if self.is_running() {
            assert!(lease.is_fencing(), "a reconciliation runs outside the opening");
            assert_eq!(lease.mode(), LeaseMode::Exclusive, "a reader reconciles");
        }
    }
}
