//! The chunk servers that one volume uses, and whether each has accepted its fence.
//!
//! A server is named by its *slot*, an index into this table that stays valid for the whole lease.

use super::chunk::{Entry, SlotReplica};
use super::chunk_cache::ChunkCache;
use super::lease::Lease;
use crate::config::SizeRule;
use crate::io::Ctx;
use crate::servers::{Ask, CallFor, Owner, Packet, Servers};
use crate::unflushed::Unflushed;
use cairn_stdx::{FixedMap, planted};
use cairn_types::{CsId, Instant};
use cairn_wire::cs::CsRequest;
use cairn_wire::data::{DataRequest, DataStatus};
use cairn_wire::mds::{LeaseMode, Replica, ReplicaRole};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fence {
    No,
    Asked,
    Yes,
}

/// A chunk server as this volume knows it.
pub(crate) struct VolumeServer {
    pub number: u32,
    pub cs: CsId,
    pub fence: Fence,
    pub boot: u64,
    /// Unsettled entries it had when it was fenced.
    pub tail: u64,
    /// Its failure was reported to the metadata servers. Reads need not wait for it, nor does the opening if `needed`
    /// is empty.
    pub is_excluded: bool,
    /// If it had to stay in a set because no other replica was reachable: the servers of those chunks. An earlier lease
    /// holder may still write there.
    pub needed: Vec<CsId>,
    pub needed_since: Instant,
    pub failing: bool,
    /// It failed but stayed in a set, and is not reported again before this time.
    pub next_report_at: Option<Instant>,
    /// It failed again meanwhile.
    pub fail_again: bool,
    /// Chunks to look at again once it is fenced.
    pub chunks: Vec<u64>,
    /// The highest settled mark that was sent to it.
    pub sent_mark: u64,
    /// It may have restarted or rebuilt replicas. It cannot confirm that it is complete until it receives a `Settle`.
    pub needs_settle: bool,
    /// Limits the marks that it is sent after a stuck write was renumbered.
    pub held_mark: Option<HeldMark>,
}

/// A server is sent no mark above `mark` until the write `until` is settled.
#[derive(Clone, Copy)]
pub(crate) struct HeldMark {
    pub mark: u64,
    pub until: u64,
}

#[derive(Default)]
pub(crate) struct ServerSlots {
    servers: Vec<VolumeServer>,
    /// The slot of each server id.
    slots: FixedMap<u64, u16>,
    /// Rotates reads among equally good replicas.
    read_cursor: usize,
    /// The first chunk of a file is yet to be created. That request follows the fence at once, and shares its flush.
    creates_with_fence: bool,
    /// A file is only read, and its last writer released it, so the replicas are identical. One fenced replica of a
    /// chunk is then enough, and a dead server is neither waited for nor reported.
    needs_one_fence: bool,
}

impl ServerSlots {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &VolumeServer> {
        self.servers.iter()
    }

    pub(crate) fn require_all_fences(&mut self) {
        self.needs_one_fence = false;
    }

    /// Makes the next failure of each server a reason to ask the metadata servers again.
    pub(crate) fn expire_needed(&mut self) {
        for server in &mut self.servers {
            server.needed_since = Instant(0);
        }
    }

    pub(crate) fn explain(&self, servers: &Servers, lines: &mut Vec<String>) {
        for slot in self.all_slots() {
            let server = self.server(slot);
            let known = if server.fence == Fence::Yes { "fenced" } else { "not fenced" };
            let is_excluded = match (server.is_excluded, server.needed.is_empty()) {
                (true, false) => ", unreachable, and holds the only reachable replica of some chunks",
                (true, true) => ", excused",
                (false, _) => "",
            };
            let failing = if server.failing { ", being reported as failed" } else { "" };
            lines.push(format!(
                "  slot {slot} {}: {known}{is_excluded}{failing}, {} chunks wait; {}",
                server.cs,
                server.chunks.len(),
                servers.explain(server.number)
            ));
        }
    }

    pub(crate) fn slot_of(&mut self, ctx: &mut Ctx<'_>, cs: CsId) -> u16 {
        if let Some(slot) = self.slots.get(&u64::from(cs.0)) {
            return *slot;
        }
        let slot = u16::try_from(self.servers.len()).expect("fewer than 65536 chunk servers");
        let number = ctx.servers.number(cs);
        self.servers.push(VolumeServer {
            number,
            cs,
            fence: Fence::No,
            boot: 0,
            tail: 0,
            is_excluded: false,
            needed: Vec::new(),
            needed_since: Instant(0),
            failing: false,
            next_report_at: None,
            fail_again: false,
            chunks: Vec::new(),
            sent_mark: 0,
            needs_settle: false,
            held_mark: None,
        });
        self.slots.insert(u64::from(cs.0), slot);
        slot
    }

    pub(crate) fn server(&self, slot: u16) -> &VolumeServer {
        &self.servers[slot as usize]
    }

    pub(crate) fn server_mut(&mut self, slot: u16) -> &mut VolumeServer {
        &mut self.servers[slot as usize]
    }

    pub(crate) fn all_slots(&self) -> std::ops::Range<u16> {
        0..self.servers.len() as u16
    }

    pub(crate) fn cs_call(&self, ctx: &mut Ctx<'_>, lease: &Lease, slot: u16, request: &CsRequest, call: CallFor) {
        let owner = Owner { volume: lease.key(), slot, ask: Ask::Call(call) };
        ctx.servers.call(&mut ctx.io, self.server(slot).number, request, owner);
    }

    pub(crate) fn ask_fence(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, slot: u16) {
        if self.server(slot).fence == Fence::No {
            self.server_mut(slot).fence = Fence::Asked;
            let request = CsRequest::Fence { volume: lease.id(), epoch: lease.epoch() };
            self.cs_call(ctx, lease, slot, &request, CallFor::Fence);
        }
    }

    /// True when a replica that accepted these writes has stayed in the set up to this reconciliation. False also if
    /// another client has held and released the volume since, because no tail names the chunk then.
    pub(crate) fn has_surviving_replica(&self, chunks: &ChunkCache, written: &Unflushed) -> bool {
        let Some(entry) = chunks.get(&written.index).and_then(|chunk| chunk.entry.as_ref()) else { return false };
        let has_stayed = |rep: &SlotReplica| rep.current && rep.since.0 <= written.version;
        entry.reps.iter().filter(|rep| has_stayed(rep)).map(|rep| self.server(rep.slot)).any(|server| {
            let took =
                |(cs, boot): &(CsId, Option<u64>)| *cs == server.cs && boot.is_none_or(|boot| boot == server.boot);
            server.fence == Fence::Yes && !server.is_excluded && written.copies.iter().any(took)
        })
    }

    /// Converts a cached replica to its form on the wire.
    pub(crate) fn replica(&self, rep: &SlotReplica) -> Replica {
        let role = if rep.current { ReplicaRole::Current } else { ReplicaRole::Rebuilding };
        Replica { cs: self.server(rep.slot).cs, role, since: rep.since }
    }

    /// True for a server whose fence a reader has not waited for.
    pub(crate) fn lacks_fence(&self, slot: u16) -> bool {
        self.needs_one_fence && self.server(slot).fence != Fence::Yes
    }

    pub(crate) fn send_data(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, slot: u16, request: &DataRequest, ask: Ask) {
        let owner = Owner { volume: lease.key(), slot, ask };
        let server = self.server_mut(slot);
        server.sent_mark = server.sent_mark.max(request.settled.0);
        let packet = ctx.servers.packets.share(Packet::data(request, Default::default()));
        ctx.servers.send(&mut ctx.io, server.number, packet, owner);
    }

    /// Chooses the replica to read: connected, local and lightly loaded, in that order, and round-robin among equals.
    /// `sources` are preferred, and with `strict` required.
    pub(crate) fn choose(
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

    pub(crate) fn slot_by_number(&self, number: u32) -> Option<u16> {
        self.servers.iter().position(|server| server.number == number).map(|slot| slot as u16)
    }

    /// A reader does without the fence of a server, unless a chunk waits for it.
    pub(crate) fn cancel_unneeded_fence(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, chunks: &ChunkCache, slot: u16) {
        let server = self.server(slot);
        let waits = |index: &u64| chunks.get(index).is_some_and(|chunk| !chunk.ready);
        if self.needs_one_fence && server.fence == Fence::Asked && !server.chunks.iter().any(waits) {
            ctx.servers.cancel(server.number, lease.key(), |ask| *ask == Ask::Call(CallFor::Fence));
            let server = self.server_mut(slot);
            server.fence = Fence::No;
            server.chunks.clear();
        }
    }

    /// Cancels a probe, whose late answer would be mistaken for one of the next round.
    pub(crate) fn cancel_probe(&self, ctx: &mut Ctx<'_>, lease: &Lease, slot: u16) {
        ctx.servers.cancel(self.server(slot).number, lease.key(), |ask| *ask == Ask::Call(CallFor::RollCall));
    }

    /// Records that a failed server stays in a set until one of `needed` answers.
    pub(crate) fn note_needed(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, slot: u16, needed: Vec<CsId>) {
        let volume = lease.id();
        let now = ctx.io.now;
        let server = self.server_mut(slot);
        if server.needed.is_empty() && !needed.is_empty() {
            let names: Vec<String> = needed.iter().map(CsId::to_string).collect();
            ctx.log(format!(
                "{} is unreachable, and {volume} has chunks with no other reachable replica: waiting for one of {}",
                server.cs,
                names.join(", ")
            ));
        }
        server.needed = needed;
        server.needed_since = now;
    }

    pub(crate) fn ask_tail(&self, ctx: &mut Ctx<'_>, lease: &Lease, slot: u16, skip: u64) {
        let request = CsRequest::Tail { volume: lease.id(), epoch: lease.epoch(), skip };
        self.cs_call(ctx, lease, slot, &request, CallFor::Tail);
    }

    pub(crate) fn slots_to_ask(&self) -> Vec<u16> {
        let is_member = |slot: &u16| self.server(*slot).fence == Fence::Yes && !self.server(*slot).is_excluded;
        self.all_slots().filter(is_member).collect()
    }

    /// True when every server of the replica set was removed from the cluster.
    pub(crate) fn is_lost(&self, ctx: &Ctx<'_>, entry: &Entry) -> bool {
        entry.reps.iter().all(|rep| ctx.servers.is_removed(self.server(rep.slot).number))
    }

    /// True while a chunk has new replicas under way, and no current one that could answer.
    pub(crate) fn is_being_refilled(&self, ctx: &Ctx<'_>, entry: &Entry) -> bool {
        entry.current().all(|slot| ctx.servers.is_removed(self.server(slot).number))
    }

    /// Fences the servers of a chunk. True if the chunk must wait for their answers.
    pub(crate) fn fence_replicas(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        index: u64,
        entry: &Entry,
        create: bool,
        raise: bool,
    ) -> bool {
        let mut blocked = false;
        for rep in &entry.reps {
            if self.server(rep.slot).fence != Fence::Yes {
                blocked = true;
                self.server_mut(rep.slot).chunks.push(index);
                self.ask_fence(ctx, lease, rep.slot);
            }
        }
        let goes_ahead = if create {
            std::mem::take(&mut self.creates_with_fence)
        } else {
            !raise && self.needs_one_fence && entry.current().any(|at| self.server(at).fence == Fence::Yes)
        };
        blocked && !goes_ahead
    }

    pub(crate) fn choose_fence_shortcuts(&mut self, lease: &Lease, is_empty: bool) {
        let is_file = lease.rule() == SizeRule::File;
        self.creates_with_fence = is_file && is_empty;
        self.needs_one_fence = is_file && lease.mode() == LeaseMode::Shared && lease.is_clean();
    }

    /// Sends the fences that are missing. True once the volume need not wait for any.
    pub(crate) fn fence_all(&mut self, ctx: &mut Ctx<'_>, lease: &Lease) -> bool {
        for slot in self.all_slots() {
            // The map may have named it since the lease was granted.
            let server = self.server(slot);
            if !server.is_excluded && !server.failing {
                self.ask_fence(ctx, lease, slot);
            }
        }
        let was_released = lease.is_clean() || planted!("opened_beside_an_earlier_holder");
        let may_lack = |server: &VolumeServer| server.is_excluded && (was_released || server.needed.is_empty());
        self.needs_one_fence || self.servers.iter().all(|server| server.fence == Fence::Yes || may_lack(server))
    }

    pub(crate) fn check(&self, lease: &Lease) {
        assert_eq!(self.slots.len(), self.servers.len(), "each server has one slot");
        assert!(!self.needs_one_fence || lease.mode() == LeaseMode::Shared, "a writer skips fences");
    }
}
