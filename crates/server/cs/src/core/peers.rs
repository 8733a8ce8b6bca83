//! Links this server opens to other chunk servers, to copy chunks from them.

use super::CHECKED_MAX;
use crate::links::LinkIds;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, ChunkId, ChunkVersion, CsId, Duration, Epoch, Instant, Sequence, VolumeId};
use cairn_wire::cs::CsRequest;
use cairn_wire::data::{DataOp, DataRequest, FLAG_REPAIR, LINK_WINDOW};
use cairn_wire::flow::{Ticket, Transfer, Window};
use cairn_wire::reach::{ECHO_ID, Redial, RedialStep};
use cairn_wire::{Effects, Frame, FrameKind, LinkId, NetEffect, Now};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// A link without traffic for this long is closed.
const IDLE: Duration = Duration::from_secs(60);

/// A server that neither accepts nor refuses a connection within this time is unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The lower limit of the bytes in flight from one source.
const WINDOW_MIN: usize = 256 << 10;
const WINDOW_START: usize = 2 << 20;
/// How often the counters of a link that owes answers are read, at most.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The unsettled write that blocks come from, if any.
pub(super) type Tail = Option<(Epoch, Sequence)>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerCall {
    /// A listing of changed or unsettled blocks, or the creation of the chunk.
    Call,
    /// A read for a rebuild.
    Blocks { first_block: u32, block_count: u32 },
    /// A read for a repair in place.
    Repair,
}

/// What a new connection means for the rebuilds from that server.
pub(super) enum Connected {
    First(SocketAddr),
    /// It replaces a stalled link, whose calls will not be answered.
    Replacement(SocketAddr),
}

pub(super) struct ClosedLink {
    pub addr: SocketAddr,
    pub was_up: bool,
}

/// What a frame from a peer is.
pub(super) enum Incoming {
    /// The answer to a ping, or a frame of a closed link.
    Ignored,
    Unexpected,
    Answer {
        chunk: ChunkId,
        attempt: u64,
        asked: PeerCall,
    },
}

struct Peer {
    /// The server for which the link was opened.
    cs: CsId,
    addr: SocketAddr,
    begun: Instant,
    up: bool,
    next_id: u64,
    /// The chunk, the attempt and the kind of each unanswered call, by its id.
    calls: BTreeMap<u64, (ChunkId, u64, PeerCall)>,
    window: Window,
    /// The share of the window that each unanswered read holds.
    tickets: BTreeMap<u64, Ticket>,
    /// The bytes received and the value of `heard` at the last observation.
    seen: Option<(u64, Option<Instant>)>,
    used: Instant,
    /// When it last answered anything.
    heard: Option<Instant>,
    redial: Redial,
}

#[derive(Default)]
pub(super) struct Peers {
    by_addr: BTreeMap<SocketAddr, LinkId>,
    links: BTreeMap<LinkId, Peer>,
    /// When each server timed out. An entry is removed when a link to it comes up.
    unreachable: BTreeMap<SocketAddr, Instant>,
    observed_at: Instant,
    watched_at: Instant,
}

impl Peers {
    /// True when a source may be asked for more blocks. Room is left for a listing of each rebuild.
    pub(super) fn has_room(&self, addr: SocketAddr) -> bool {
        let peer = self.by_addr.get(&addr).map(|link| &self.links[link]);
        peer.is_none_or(|peer| peer.window.is_open() && peer.calls.len() < LINK_WINDOW / 2)
    }

    /// Returns the sources that have sent a part of an answer since the last call: they are slow, but reachable.
    pub(super) fn observe(&mut self, now: Instant, transfer: &dyn Fn(LinkId) -> Option<Transfer>) -> Vec<SocketAddr> {
        if now < self.observed_at + LOOK_EVERY || planted!("rebuild_ignores_progress") {
            return Vec::new();
        }
        self.observed_at = now;
        let is_receiving = |(link, peer): (&LinkId, &mut Peer)| {
            let before = peer.seen.take();
            let counters = (!peer.calls.is_empty()).then(|| transfer(*link)).flatten();
            let is_quiet = before.is_some_and(|before| peer.heard == before.1);
            peer.redial.observe(now, counters.filter(|_| is_quiet));
            let received = counters?.received;
            peer.seen = Some((received, peer.heard));
            before.filter(|before| received > before.0 && peer.heard == before.1).map(|_| peer.addr)
        };
        self.links.iter_mut().filter_map(is_receiving).collect()
    }

    /// When the links that owe answers are looked at next.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        let is_owed = self.links.values().any(|peer| !peer.calls.is_empty());
        is_owed.then_some(self.watched_at + LOOK_EVERY)
    }

    /// When the server last answered anything over its current link.
    pub(super) fn heard(&self, addr: SocketAddr) -> Option<Instant> {
        self.links[self.by_addr.get(&addr)?].heard
    }

    /// True if the server has timed out recently, or its link does not come up.
    pub(super) fn is_unreachable(&self, now: Now, addr: SocketAddr) -> bool {
        let since = self.unreachable.get(&addr).is_some_and(|at| now.mono.saturating_since(*at) < IDLE);
        since || self.by_addr.get(&addr).is_some_and(|link| self.links[link].has_connect_timed_out(now))
    }

    pub(super) fn check(&self) {
        assert_eq!(self.by_addr.len(), self.links.len(), "each peer has one link");
        for peer in self.links.values().take(CHECKED_MAX) {
            assert!(peer.tickets.len() <= peer.calls.len(), "{}: an answered read still fills the window", peer.addr);
            assert!(peer.up || peer.calls.is_empty(), "{} was called before its link was up", peer.addr);
        }
    }

    /// The link to a server, if it is up; begins to open one otherwise.
    pub(super) fn link_to(
        &mut self,
        link_ids: &mut LinkIds,
        now: Now,
        cs: CsId,
        addr: SocketAddr,
        out: &mut Effects,
    ) -> Option<LinkId> {
        if let Some(link) = self.by_addr.get(&addr) {
            let peer = self.links.get_mut(link).expect("both maps name the same links");
            peer.used = now.mono;
            return peer.up.then_some(*link);
        }
        let link = link_ids.allocate();
        self.by_addr.insert(addr, link);
        self.links.insert(link, Peer::new(now.mono, cs, addr));
        out.net.push(NetEffect::Connect { link, addr });
        None
    }

    /// True if `link` was opened to another server than the one that has answered. A new one names itself as zero.
    /// A second connection is then forgotten.
    pub(super) fn is_misrouted(&mut self, link: LinkId, found: CsId) -> bool {
        let mut others = self.links.iter_mut().filter(|(_, peer)| found != CsId(0) && peer.cs != found);
        others.any(|(first, peer)| *first == link || peer.redial.take(link).is_some())
    }

    fn register_call(&mut self, link: LinkId, chunk: ChunkId, attempt: u64, asked: PeerCall) -> u64 {
        let peer = self.links.get_mut(&link).expect("the caller asked for the link just now");
        let id = peer.next_id;
        peer.next_id += 1;
        peer.calls.insert(id, (chunk, attempt, asked));
        id
    }

    pub(super) fn call_source(
        &mut self,
        link: LinkId,
        chunk: ChunkId,
        attempt: u64,
        request: &CsRequest,
        out: &mut Effects,
    ) {
        let id = self.register_call(link, chunk, attempt, PeerCall::Call);
        out.send(link, FrameKind::CsCall, id, cairn_wire::encode(request));
    }

    pub(super) fn ask_blocks(
        &mut self,
        now: Now,
        link: LinkId,
        attempt: u64,
        asked: PeerCall,
        request: &DataRequest,
        out: &mut Effects,
    ) {
        let id = self.register_call(link, request.chunk, attempt, asked);
        let peer = self.links.get_mut(&link).expect("the call was just noted");
        peer.tickets.insert(id, peer.window.take(now.mono, request.block_count as usize * BLOCK_SIZE));
        assert!(peer.tickets.len() <= LINK_WINDOW / 2, "{} reads of one source are unanswered", peer.tickets.len());
        out.send(link, FrameKind::Data, id, request.encode().into_vec());
    }

    /// Pings the links that owe answers, and opens second connections beside those that are stuck.
    pub(super) fn watch(&mut self, link_ids: &mut LinkIds, now: Now, out: &mut Effects) {
        if now.mono < self.watched_at + LOOK_EVERY {
            return;
        }
        self.watched_at = now.mono;
        for (link, peer) in self.links.iter_mut().filter(|(_, peer)| !peer.calls.is_empty()) {
            match peer.redial.next_step(now.mono) {
                Some(RedialStep::Ping) => {
                    let ping = CsRequest::Echo { padding: String::new() };
                    out.send(*link, FrameKind::CsCall, ECHO_ID, cairn_wire::encode(&ping));
                }
                Some(RedialStep::Dial) => {
                    let second = link_ids.allocate();
                    peer.redial.dialed(second, peer.addr);
                    out.net.push(NetEffect::Connect { link: second, addr: peer.addr });
                }
                None => {}
            }
        }
    }

    /// The link beside which `second` was opened, if it is a second connection.
    fn first_link_of(&mut self, second: LinkId) -> Option<LinkId> {
        self.links.iter_mut().find_map(|(link, peer)| peer.redial.take(second).map(|_| *link))
    }

    /// A second connection is up. It replaces the first, unless that has recovered.
    fn switch_link(&mut self, now: Now, first: LinkId, second: LinkId, out: &mut Effects) -> Option<Connected> {
        let peer = self.links.get_mut(&first).expect("the second connection is this link's");
        if !peer.redial.should_switch(now.mono) {
            out.net.push(NetEffect::Close { link: second });
            return None;
        }
        peer.stop_redial(out);
        out.net.push(NetEffect::Close { link: first });
        let Peer { cs, addr, redial, .. } = self.links.remove(&first).expect("found above");
        self.by_addr.insert(addr, second);
        self.links.insert(second, Peer { up: true, redial, ..Peer::new(now.mono, cs, addr) });
        Some(Connected::Replacement(addr))
    }

    pub(super) fn on_link_up(&mut self, now: Now, link: LinkId, out: &mut Effects) -> Option<Connected> {
        if let Some(first) = self.first_link_of(link) {
            return self.switch_link(now, first, link, out);
        }
        let peer = self.links.get_mut(&link)?;
        peer.up = true;
        peer.used = now.mono;
        let addr = peer.addr;
        self.unreachable.remove(&addr);
        Some(Connected::First(addr))
    }

    pub(super) fn on_link_down(&mut self, now: Now, link: LinkId, out: &mut Effects) -> Option<ClosedLink> {
        self.first_link_of(link);
        let mut peer = self.links.remove(&link)?;
        peer.stop_redial(out);
        self.by_addr.remove(&peer.addr);
        if peer.has_connect_timed_out(now) {
            self.unreachable.insert(peer.addr, now.mono);
        }
        Some(ClosedLink { addr: peer.addr, was_up: peer.up })
    }

    /// Matches a frame with the call that it answers.
    pub(super) fn on_frame(&mut self, now: Now, link: LinkId, frame: &Frame, out: &mut Effects) -> Incoming {
        let Some(peer) = self.links.get_mut(&link) else { return Incoming::Ignored };
        if frame.id == ECHO_ID {
            // The bytes of a ping must not count as progress.
            peer.seen = None;
            return Incoming::Ignored;
        }
        peer.stop_redial(out);
        peer.used = now.mono;
        peer.heard = Some(now.mono);
        if let Some(ticket) = peer.tickets.remove(&frame.id) {
            peer.window.answered(now.mono, ticket);
        }
        match peer.calls.remove(&frame.id) {
            Some((chunk, attempt, asked)) => Incoming::Answer { chunk, attempt, asked },
            None => Incoming::Unexpected,
        }
    }

    /// Forgets old timeouts, and returns the links that have had no traffic for [`IDLE`].
    pub(super) fn expire_idle(&mut self, now: Now) -> Vec<LinkId> {
        self.unreachable.retain(|_, at| now.mono.saturating_since(*at) < IDLE);
        let quiet = |peer: &Peer| now.mono.saturating_since(peer.used) >= IDLE;
        self.links.iter().filter(|(_, peer)| quiet(peer)).map(|(id, _)| *id).collect()
    }

    /// Ends the link to a server that does not answer.
    pub(super) fn drop_unreachable(&mut self, now: Now, addr: SocketAddr, out: &mut Effects) {
        self.unreachable.insert(addr, now.mono);
        if let Some(link) = self.by_addr.remove(&addr) {
            self.links.remove(&link).expect("both maps name the same links").stop_redial(out);
            out.net.push(NetEffect::Close { link });
        }
    }
}

impl Peer {
    fn new(now: Instant, cs: CsId, addr: SocketAddr) -> Self {
        Self {
            cs,
            addr,
            begun: now,
            up: false,
            next_id: 1,
            calls: BTreeMap::new(),
            window: Window::new(WINDOW_MIN, WINDOW_START),
            tickets: BTreeMap::new(),
            seen: None,
            used: now,
            heard: None,
            redial: Redial::default(),
        }
    }

    fn stop_redial(&mut self, out: &mut Effects) {
        out.net.extend(self.redial.reset().into_iter().map(|link| NetEffect::Close { link }));
    }

    fn has_connect_timed_out(&self, now: Now) -> bool {
        !self.up && now.mono.saturating_since(self.begun) >= CONNECT_TIMEOUT
    }
}

/// A read by another chunk server: it needs no lease.
pub(super) fn repair_read(volume: VolumeId, chunk: ChunkId, version: ChunkVersion, blocks: (u32, u32)) -> DataRequest {
    DataRequest {
        op: DataOp::Read,
        flags: FLAG_REPAIR,
        volume,
        chunk,
        version,
        epoch: Epoch(0),
        sequence: Sequence(0),
        settled: Sequence(0),
        first_block: blocks.0,
        block_count: blocks.1,
        checksums: Default::default(),
    }
}
