//! Links to chunk servers: pipelined requests, resending after a broken link, and failure detection.
//!
//! Each server has a window, which limits requests and bytes. No timeout runs while a request waits to enter it. A
//! request stays in the window until it is answered or cancelled. After a reconnect it is resent with the same bytes,
//! in the same order. A new link starts with a `Hello` of a higher generation, which closes the old link at the server,
//! so no old packet is executed after a new one.
//!
//! A server is *unreachable* when its link has been down for [`RECONNECT_WITHIN`] (an attempt in progress may take
//! [`CONNECT_WITHIN`]), or when it has outstanding requests and makes no [`progress`] for [`SILENCE_MAX`]. The event
//! repeats every second while a request waits, and soon after a new one arrives. The owners of the requests decide what
//! to do. Reconnects continue while the window is not empty.
//!
//! Every answer carries the log position behind the server's durable mark. When the link is lost, that position is
//! reported to the metadata servers. A restarted server is used only after they confirm that its log is no shorter,
//! because the client no longer has the settled writes. A process other than the one that a lease names is verified
//! too: it may lack writes of earlier holders, and not know yet that it was rejected.

mod event;
mod goodbye;
mod heard_logs;
mod lag;
mod late_reads;
mod passes;
mod progress;
mod read_lag;
mod read_tiers;
mod request;
mod second_link;

pub(crate) use event::{HeldUp, ServerEvent};
pub(crate) use late_reads::LateRead;
pub(crate) use request::{Answer, Ask, CallFor, Owner, Packet};

use crate::config::{CONGESTED_TIMEOUT, CONNECT_WITHIN, RECONNECT_WITHIN, REQUEST_MAX, SILENCE_MAX};
use crate::io::{Io, LinkUse};
use crate::read_pace::{ReadPace, RemotePace};
use crate::timers::Timer;
use cairn_stdx::{limit, planted};
use cairn_types::{ClientId, CsId, Duration, HostId, Instant, NodeId};
use cairn_wire::cs::{CsError, CsReply, CsRequest, GOODBYE_ID};
use cairn_wire::data::{DataReply, DataStatus, FLAG_CATCHING_UP, LINK_WINDOW};
use cairn_wire::flow::{Ticket, Window};
use cairn_wire::frame::FRAME_HEADER_SIZE;
use cairn_wire::mds::{CsFlags, CsInfo, CsState};
use cairn_wire::reach::{ECHO_ID, Redial};
use cairn_wire::{Frame, FrameKind, LinkId, NetEffect, Prefix};
use lag::Lag;
use late_reads::{LateReads, ReadLatency};
use progress::{Congestion, LinkSample};
use read_lag::ReadCost;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;

const TICK: Duration = Duration::from_millis(100);
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// A server that was last unreachable this long ago gets the full timeout again.
const KNOWN_FOR: Duration = Duration::from_secs(60);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How often a link is tried that no request needs yet.
const PRECONNECT_EVERY: Duration = Duration::from_secs(5);
/// Ids between the oldest unanswered request and the newest.
const SPAN_MAX: usize = 8 * LINK_WINDOW;
/// Frame id of the hello; requests count from 1.
const HELLO: u64 = 0;

/// The initial window of a server, in bytes, which is also its minimum.
fn new_window() -> Window {
    Window::new(limit!(256 << 10, 8 << 10), limit!(2 << 20, 8 << 10))
}

struct Sent {
    packet: Rc<Packet>,
    /// `None` once the request is cancelled.
    owner: Option<Owner>,
    at: Instant,
    /// [`ReadPace::delivered`] when it was sent.
    delivered: u64,
    /// The value of `Server::sent_bytes` after this request.
    end: u64,
    /// Its place in the window of bytes, once it is sent.
    ticket: Option<Ticket>,
    /// When it was queued, and the server's load with it.
    queued: (Instant, u32),
    /// How many scans for late reads have found it unanswered.
    looks: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// There is no link, and no request needs one.
    Idle,
    Waiting {
        retry_at: Instant,
    },
    Connecting {
        link: LinkId,
        since: Instant,
    },
    Greeting {
        link: LinkId,
        since: Instant,
    },
    /// The boot id differs from the last known one, or from the one that a lease named. The metadata servers are
    /// verifying the new process.
    Judged {
        link: LinkId,
        boot: u64,
    },
    /// The server has answered `Hello`. The volumes check its boot id before anything is sent.
    Greeted {
        link: LinkId,
    },
    Up {
        link: LinkId,
    },
}

impl State {
    fn link(self) -> Option<LinkId> {
        match self {
            Self::Idle | Self::Waiting { .. } => None,
            Self::Connecting { link, .. }
            | Self::Greeting { link, .. }
            | Self::Judged { link, .. }
            | Self::Greeted { link }
            | Self::Up { link } => Some(link),
        }
    }
}

struct Server {
    cs: CsId,
    addr: Option<SocketAddr>,
    host: Option<HostId>,
    tier: u8,
    state: State,
    generation: u64,
    base: u64,
    window: VecDeque<Option<Sent>>,
    in_flight: usize,
    bytes: Window,
    waiting: VecDeque<Sent>,
    /// The total size of the frames that were sent to it.
    sent_bytes: u64,
    look: Option<LinkSample>,
    redial: Redial,
    /// Carries [`Server::silent_since`] over a switch to a second link.
    silent_before_switch: Option<Instant>,
    passes: passes::ServerPasses,
    /// When the oldest request became the oldest, or was last seen in transit.
    oldest_since: Instant,
    heard: Instant,
    /// When its last frame arrived. Unlike `heard`, a pause of this process does not move it.
    last_frame: Instant,
    down_since: Option<Instant>,
    attempts: u32,
    reported: Option<Instant>,
    /// When a connection to it last failed.
    refused: Option<Instant>,
    /// When it announced its shutdown, unless it has reconnected since.
    goodbye: Option<Instant>,
    /// When a link was last opened ahead of need.
    preconnected_at: Option<Instant>,
    reads: ReadPace,
    read_latency: ReadLatency,
    /// It has answered nothing since scans found one of its reads unanswered.
    is_silent: bool,
    read_cost: ReadCost,
    write_lag: Lag,
    read_lag: Lag,
    /// It is on probation for being slow.
    is_slow: bool,
    /// The metadata servers list it as down, and neither a frame nor a topology change has arrived since.
    is_down: bool,
    /// [`ServerEvent::Down`] was emitted since the link was last idle.
    is_found_down: bool,
    armed: bool,
    /// The boot id of the process that answered last; zero before the first.
    boot: u64,
    /// The boot id that the metadata servers have admitted; zero if unknown.
    expected_boot: u64,
    /// The disk number of the process that answered. `expected_disk` is the one that map entries refer to.
    disk: u32,
    expected_disk: u32,
    /// The metadata servers say that it was removed from the cluster.
    removed: bool,
    /// The highest durable log position that it has sent. `reported_lsn` is the highest that was reported.
    heard_lsn: u64,
    reported_lsn: u64,
    /// This client has written to it.
    written: bool,
}

impl Server {
    /// True when the metadata servers have named another process than this.
    fn is_other(&self, boot: u64) -> bool {
        self.expected_boot != 0 && self.expected_boot != boot
    }

    /// True while any request waits for an answer.
    fn is_wanted(&self) -> bool {
        self.in_flight > 0 || !self.waiting.is_empty()
    }

    /// True when its timeout has expired, and no [`ServerEvent::Unreachable`] was emitted recently.
    fn is_overdue(&self, now: Instant) -> bool {
        let is_due = self.reported.is_none_or(|at| now.saturating_since(at) >= REPORT_EVERY);
        is_due && self.is_wanted() && self.down_since.is_some_and(|since| now >= since + RECONNECT_WITHIN)
    }

    /// True when it was unreachable recently, and a connection for a new write has failed too. That write then gets a
    /// shorter timeout.
    fn is_still_unreachable(&self, now: Instant) -> bool {
        let (Some(reported), Some(refused)) = (self.reported, self.refused) else { return false };
        let is_new = |sent: &Sent| {
            let is_write = sent.owner.is_some_and(|owner| owner.ask.read_part().is_none());
            is_write && sent.at > reported && sent.at <= refused
        };
        now.saturating_since(reported) < KNOWN_FOR && self.window.iter().flatten().chain(&self.waiting).any(is_new)
    }

    fn has_room(&self) -> bool {
        self.in_flight < LINK_WINDOW && self.window.len() < SPAN_MAX && self.bytes.is_open()
    }

    /// Sends a request for which the window has room.
    #[inline]
    fn transmit(&mut self, io: &mut Io<'_>, link: LinkId, mut sent: Sent) {
        let Packet { kind, ref prefix, ref payload, reply_size, .. } = *sent.packet;
        let payload_size = sent.packet.payload_size();
        self.sent_bytes += (FRAME_HEADER_SIZE + prefix.len() + payload_size) as u64;
        let size = if planted!("window_counts_requests") { 0 } else { payload_size + reply_size };
        let id = self.base + self.window.len() as u64;
        io.out.net.push(NetEffect::Send {
            link,
            kind,
            id,
            prefix: Prefix::from(&prefix[..]),
            payload: payload.clone(),
        });
        sent.at = io.now;
        sent.delivered = self.reads.delivered;
        sent.end = self.sent_bytes;
        sent.ticket = Some(self.bytes.take(io.now, size));
        self.window.push_back(Some(sent));
        self.in_flight += 1;
    }

    /// Removes cancelled requests from the window.
    fn remove_cancelled(&mut self) {
        for place in &mut self.window {
            if let Some(sent) = place.take_if(|sent| sent.owner.is_none()) {
                if let Some(ticket) = sent.ticket {
                    self.bytes.cancel(ticket);
                }
                self.in_flight -= 1;
            }
        }
        self.trim();
    }

    fn oldest(&self) -> Option<&Sent> {
        self.window.front()?.as_ref()
    }

    /// Moves unanswered requests back to the front of the queue.
    fn requeue(&mut self) {
        self.base += self.window.len() as u64;
        for mut sent in self.window.drain(..).rev().flatten() {
            if let Some(ticket) = sent.ticket.take() {
                self.bytes.cancel(ticket);
            }
            self.waiting.push_front(sent);
        }
        self.in_flight = 0;
        self.is_silent = false;
    }

    fn trim(&mut self) {
        while matches!(self.window.front(), Some(None)) {
            self.window.pop_front();
            self.base += 1;
        }
    }
}

/// All chunk servers ever needed. Numbers are never reused; a cluster has some hundreds.
#[derive(Default)]
pub(crate) struct Servers {
    servers: Vec<Server>,
    numbers: BTreeMap<CsId, u32>,
    /// The hosts that have a server.
    hosts: BTreeSet<HostId>,
    session: Option<ClientId>,
    /// The host of this client.
    host: Option<HostId>,
    congestion: Congestion,
    adopted_session: Option<ClientId>,
    late_reads: LateReads,
    remote_reads: RemotePace,
    passes: passes::Passes,
    pub(crate) packets: request::SparePackets,
    /// Drained by the core.
    pub(crate) held_up: VecDeque<HeldUp>,
    /// Servers that have kept this client waiting, until the leader is told.
    pub(crate) suspects: BTreeSet<CsId>,
    /// Events for the volumes, drained by the core.
    pub(crate) events: VecDeque<ServerEvent>,
    /// The topology is to be fetched. An answer that is under way may be out of date too.
    pub(crate) wants_topology: bool,
    /// The topology is to be fetched because a needed server has no known address. An answer in flight may still supply
    /// it.
    pub(crate) lacks_address: bool,
}

impl Servers {
    pub(crate) fn on(host: HostId) -> Self {
        Self { host: Some(host), ..Self::default() }
    }

    /// The index of a server in this table. An unknown one is added.
    pub(crate) fn number(&mut self, cs: CsId) -> u32 {
        if let Some(number) = self.numbers.get(&cs) {
            return *number;
        }
        let number = self.servers.len() as u32;
        self.servers.push(Server {
            cs,
            addr: None,
            host: None,
            tier: 0,
            state: State::Idle,
            generation: 0,
            base: 1,
            window: VecDeque::new(),
            in_flight: 0,
            bytes: new_window(),
            waiting: VecDeque::new(),
            sent_bytes: 0,
            look: None,
            redial: Redial::default(),
            silent_before_switch: None,
            passes: Default::default(),
            oldest_since: Instant(0),
            heard: Instant(0),
            last_frame: Instant(0),
            down_since: None,
            attempts: 0,
            reported: None,
            refused: None,
            goodbye: None,
            preconnected_at: None,
            reads: ReadPace::default(),
            read_latency: ReadLatency::default(),
            is_silent: false,
            read_cost: ReadCost::default(),
            write_lag: Lag::default(),
            read_lag: Lag::default(),
            is_slow: false,
            is_down: false,
            is_found_down: false,
            armed: false,
            boot: 0,
            expected_boot: 0,
            disk: 0,
            expected_disk: 0,
            removed: false,
            heard_lsn: 0,
            reported_lsn: 0,
            written: false,
        });
        self.numbers.insert(cs, number);
        number
    }

    fn at(&mut self, number: u32) -> &mut Server {
        &mut self.servers[number as usize]
    }

    /// Describes the link and its outstanding requests.
    pub(crate) fn explain(&self, number: u32) -> String {
        let server = &self.servers[number as usize];
        let asked: Vec<String> = server.window.iter().flatten().map(|sent| format!("{:?}", sent.owner)).collect();
        let state = server.state;
        let addr = server.addr;
        let waiting = server.waiting.len();
        format!("link {state:?} to {addr:?}, asked [{}], {waiting} more to send", asked.join(", "))
    }

    /// True unless a request has made it ask for passes or addresses.
    pub(crate) fn is_quiet(&self) -> bool {
        !self.passes.is_required() && !self.lacks_address && self.events.is_empty()
    }

    /// True when requests go out at once.
    pub(crate) fn is_up(&self, number: u32) -> bool {
        matches!(self.servers[number as usize].state, State::Up { .. })
    }

    /// True when the link is up and the server has sent a frame since that time.
    pub(crate) fn was_heard_since(&self, number: u32, since: Instant) -> bool {
        self.is_up(number) && self.servers[number as usize].last_frame >= since
    }

    /// True while the server is needed and its link is not up.
    pub(crate) fn is_connecting(&self, number: u32) -> bool {
        self.servers[number as usize].down_since.is_some()
    }

    /// A sort key for choosing a server; the lowest wins. Connected servers come first. The others take turns, because
    /// the most recently unreachable comes last, and an idle one precedes one whose link just broke. Among equals, one
    /// that is listed as down comes last.
    pub(crate) fn distance(&self, number: u32) -> (bool, Option<Instant>, bool, bool) {
        let server = &self.servers[number as usize];
        (!self.is_up(number), server.reported, self.is_connecting(number), server.is_down)
    }

    /// True from [`ServerEvent::Down`] until the server answers.
    pub(crate) fn is_found_down(&self, number: u32) -> bool {
        let server = &self.servers[number as usize];
        server.is_down && server.is_found_down
    }

    /// The topology is out of date, so a server that it lists as down may be back.
    pub(crate) fn topology_changed(&mut self) {
        self.wants_topology = true;
        self.recheck_down_servers();
    }

    /// Refetches the state of the servers that are listed as down, and applies the normal timeouts to them meanwhile.
    pub(crate) fn recheck_down_servers(&mut self) {
        for server in &mut self.servers {
            self.wants_topology |= std::mem::take(&mut server.is_down);
        }
    }

    /// After a failed first attempt, emits [`ServerEvent::Down`] if the metadata servers list the server as down.
    fn report_if_down(&mut self, number: u32) {
        let server = self.at(number);
        if server.is_down && server.is_wanted() && !std::mem::replace(&mut server.is_found_down, true) {
            self.events.push_back(ServerEvent::Down(number));
        }
    }

    /// True when this request is in flight or queued.
    pub(crate) fn is_asked(&self, number: u32, owner: Owner) -> bool {
        let server = &self.servers[number as usize];
        server.window.iter().flatten().chain(&server.waiting).any(|sent| sent.owner == Some(owner))
    }

    /// True when the server was removed from the cluster.
    pub(crate) fn is_removed(&self, number: u32) -> bool {
        self.servers[number as usize].removed
    }

    /// Requests under way or waiting.
    pub(crate) fn load(&self, number: u32) -> usize {
        let server = &self.servers[number as usize];
        server.in_flight + server.waiting.len()
    }

    /// True when the server runs on `host`.
    pub(crate) fn is_on(&self, number: u32, host: HostId) -> bool {
        self.servers[number as usize].host == Some(host)
    }

    /// True when any server runs on `host`.
    pub(crate) fn any_on(&self, host: HostId) -> bool {
        self.hosts.contains(&host)
    }

    /// A sort key among servers at the same [`Servers::distance`] for a read on `host`; the lowest wins. Within the
    /// highest tier, that is a local server while it answers promptly, and otherwise the least loaded. One that was
    /// late or is known to be slow comes last.
    pub(crate) fn read_cost(&self, number: u32, host: HostId, now: Instant) -> (bool, Reverse<u8>, bool, usize) {
        let server = &self.servers[number as usize];
        let is_avoided = server.is_slow || server.read_latency.is_avoided(now);
        let tier = Reverse(server.tier);
        if !self.is_on(number, host) {
            return (is_avoided, tier, true, self.load(number) + 2);
        }
        let is_behind =
            server.is_silent || !server.waiting.is_empty() || !server.reads.is_prompt(now, &self.remote_reads);
        (is_avoided, tier, is_behind, self.load(number) + if server.reads.is_sluggish(now) { 4 } else { 0 })
    }

    /// Opens the link to a server that nobody needs yet. Reads go to servers that have one.
    pub(crate) fn preconnect(&mut self, io: &mut Io<'_>, number: u32) {
        let server = self.at(number);
        if server.state == State::Idle && server.preconnected_at.is_none_or(|at| io.now >= at + PRECONNECT_EVERY) {
            server.preconnected_at = Some(io.now);
            self.connect(io, number);
            self.arm(io, number);
        }
    }

    /// The servers remember the predecessor's link generations under an adopted session, and this client does not know
    /// them. So its links keep the name of its own session, or take `nonce` if it had none.
    pub(crate) fn adopt_session(&mut self, session: ClientId, nonce: u64) {
        self.adopted_session = Some(session);
        self.session.get_or_insert(ClientId(nonce));
    }

    /// Sets the session that new links send in `Hello`, unless it was adopted.
    pub(crate) fn set_session(&mut self, session: ClientId) {
        if self.adopted_session != Some(session) {
            self.session = Some(session);
        }
        // Numbers of disks may go back when metadata are recovered, and no map entry outlives its session.
        for server in &mut self.servers {
            server.disk = 0;
            server.expected_disk = 0;
            server.removed = false;
        }
    }

    /// Applies the topology from the metadata servers.
    pub(crate) fn learn(&mut self, io: &mut Io<'_>, infos: &[CsInfo]) {
        self.hosts =
            infos.iter().filter(|info| info.state != CsState::Dropped).map(|info| info.location.host).collect();
        let is_current = !self.wants_topology && !planted!("client_waits_for_server_known_down");
        for info in infos {
            let number = self.number(info.cs);
            let server = self.at(number);
            server.is_down = is_current && !info.state.serves();
            let moved = server.addr != Some(info.addr);
            server.addr = Some(info.addr);
            server.host = Some(info.location.host);
            server.tier = info.tier;
            server.is_slow = info.stats.flags.has(CsFlags::SLOW);
            let is_removed = info.state == CsState::Dropped;
            let is_news = is_removed && !server.removed;
            server.removed = is_removed;
            if moved && !matches!(server.state, State::Idle | State::Up { .. }) {
                if let Some(link) = server.state.link() {
                    io.close(link);
                }
                self.connect(io, number);
            }
            if is_news {
                self.events.push_back(ServerEvent::Removed(number));
            }
        }
    }

    /// Notes the disk number in a map entry. A process with an earlier disk is no longer used.
    pub(crate) fn expect_disk(&mut self, io: &mut Io<'_>, number: u32, disk: u32) {
        let server = self.at(number);
        if server.removed && disk > server.expected_disk {
            // The flag may refer to the earlier disk, so the topology is fetched again before this one is declared
            // lost.
            server.removed = false;
            self.wants_topology = true;
        }
        let server = self.at(number);
        server.expected_disk = server.expected_disk.max(disk);
        let greeted = matches!(server.state, State::Judged { .. } | State::Greeted { .. } | State::Up { .. });
        if greeted && server.disk < disk && !planted!("client_writes_to_old_disk") {
            self.wants_topology = true;
            self.cut(io, number, "its disk was replaced");
        }
    }

    /// Notes the boot id that a lease names. A link to any other process is closed, even during its verification, whose
    /// result may predate the lease. That process is verified again when it reconnects.
    pub(crate) fn expect_boot(&mut self, io: &mut Io<'_>, number: u32, boot: u64) {
        if planted!("client_trusts_any_process") {
            return;
        }
        let server = self.at(number);
        server.expected_boot = boot;
        let greeted = match server.state {
            State::Judged { boot, .. } => boot,
            State::Greeted { .. } | State::Up { .. } => server.boot,
            _ => return,
        };
        if server.is_other(greeted) {
            self.wants_topology = true;
            self.cut(io, number, "the metadata servers know a different process for it");
        }
    }

    /// Sends a request, now or when its turn comes.
    pub(crate) fn send(&mut self, io: &mut Io<'_>, number: u32, packet: Rc<Packet>, owner: Owner) {
        let now = io.now;
        if matches!(owner.ask, Ask::Read { .. }) {
            self.late_reads.arm(io);
        }
        packet.timings.enter();
        let owner = Some(owner);
        let queued = (now, self.load(number) as u32 + 1);
        let server = &mut self.servers[number as usize];
        let sent = Sent { packet, owner, at: now, delivered: 0, end: 0, ticket: None, queued, looks: 0 };
        match server.state {
            State::Up { link } if server.waiting.is_empty() && server.has_room() && !self.passes.is_required() => {
                server.transmit(io, link, sent);
            }
            _ => self.enqueue(io, number, sent),
        }
        self.arm(io, number);
    }

    fn enqueue(&mut self, io: &mut Io<'_>, number: u32, sent: Sent) {
        let server = self.at(number);
        server.waiting.push_back(sent);
        match server.state {
            State::Up { .. } => self.fill(io, number),
            State::Idle => self.connect(io, number),
            State::Waiting { .. } if server.is_first_write_since_stop() => self.connect(io, number),
            _ => {}
        }
    }

    /// Sends a control request, as opposed to a read, write or flush.
    pub(crate) fn call(&mut self, io: &mut Io<'_>, number: u32, request: &CsRequest, owner: Owner) {
        self.send(io, number, Rc::new(Packet::call(request)), owner);
    }

    fn fill(&mut self, io: &mut Io<'_>, number: u32) {
        let server = &mut self.servers[number as usize];
        let State::Up { link } = server.state else { return };
        while server.has_room()
            && let Some(sent) = self.passes.next(io, server, link)
        {
            server.transmit(io, link, sent);
        }
        assert!(server.in_flight <= LINK_WINDOW, "{} requests are unanswered", server.in_flight);
        assert!(server.window.len() <= SPAN_MAX, "the unanswered requests span {}", server.window.len());
    }

    /// Cancels the matching requests of a volume, so that their answers are ignored. One that was sent keeps its place
    /// in the window until it is answered or the link closes, because the server counts it too.
    pub(crate) fn cancel(&mut self, number: u32, volume: u64, should_cancel: impl Fn(&Ask) -> bool) {
        let is_doomed =
            |sent: &Sent| sent.owner.is_some_and(|owner| owner.volume == volume && should_cancel(&owner.ask));
        let server = self.at(number);
        server.waiting.retain(|sent| !is_doomed(sent));
        for sent in server.window.iter_mut().flatten() {
            if is_doomed(sent) {
                sent.owner = None;
            }
        }
        if !matches!(server.state, State::Up { .. }) {
            server.remove_cancelled();
        }
    }

    /// Takes out the requests of a volume that `wanted` names and returns them in order of sending.
    pub(crate) fn take_back(&mut self, number: u32, volume: u64, wanted: impl Fn(&Ask) -> bool) -> Vec<Ask> {
        let mut asked = self.asked(number, volume);
        asked.retain(&wanted);
        self.cancel(number, volume, wanted);
        asked
    }

    /// The outstanding requests of a volume at this server, in order of sending.
    pub(crate) fn asked(&self, number: u32, volume: u64) -> Vec<Ask> {
        let server = &self.servers[number as usize];
        let owners = server.window.iter().flatten().chain(&server.waiting).filter_map(|sent| sent.owner);
        owners.filter(|owner| owner.volume == volume).map(|owner| owner.ask).collect()
    }

    fn connect(&mut self, io: &mut Io<'_>, number: u32) {
        let server = self.at(number);
        server.is_found_down &= server.state != State::Idle;
        server.down_since.get_or_insert(io.now);
        let Some(addr) = server.addr else {
            server.state = State::Waiting { retry_at: io.now + TICK };
            self.lacks_address = true;
            return;
        };
        let link = io.connect(addr, LinkUse::Server(number));
        server.state = State::Connecting { link, since: io.now };
    }

    #[inline]
    fn arm(&mut self, io: &mut Io<'_>, number: u32) {
        if !self.at(number).armed {
            self.start_timer(io, number);
        }
    }

    fn start_timer(&mut self, io: &mut Io<'_>, number: u32) {
        let server = self.at(number);
        server.armed = true;
        let is_up = matches!(server.state, State::Up { .. }) && !server.is_down;
        let after = if is_up { Self::next_look(server, io.now) } else { TICK };
        let left = server.down_since.map(|since| (since + RECONNECT_WITHIN).saturating_since(io.now));
        let after = left.filter(|left| !left.is_zero()).map_or(after, |left| left.min(after));
        io.timers.after(io.now, after, Timer::Server(number));
    }

    /// The link is authenticated: say hello.
    pub(crate) fn on_up(&mut self, io: &mut Io<'_>, number: u32, link: LinkId, peer: NodeId) {
        let wanted = self.at(number).cs;
        // An outdated address or a wrong address pair can lead to another server. A new one names itself as zero.
        if let NodeId::Cs(found) = peer
            && found != wanted
            && found != CsId(0)
        {
            if (self.at(number).attempts + 1).is_power_of_two() {
                io.out.log.push(format!("{found} answers at an address of {wanted}"));
            }
            io.close(link);
            return self.on_link_down(io, number, link, "another server has its address");
        }
        if self.at(number).redial.take(link).is_some() {
            self.on_second_link(io, number, link);
        }
        let session = self.session;
        let server = self.at(number);
        if !matches!(server.state, State::Connecting { link: expected, .. } if expected == link) {
            return;
        }
        server.generation += 1;
        server.state = State::Greeting { link, since: io.now };
        let hello = CsRequest::Hello { session: session.unwrap_or_default().0, generation: server.generation };
        io.out.send(link, FrameKind::CsCall, HELLO, cairn_wire::encode(&hello));
    }

    /// A link ended or could not be opened.
    pub(crate) fn on_link_down(&mut self, io: &mut Io<'_>, number: u32, link: LinkId, reason: &str) {
        if self.at(number).redial.take(link).is_none() {
            self.on_down(io, number, reason);
        }
    }

    fn on_down(&mut self, io: &mut Io<'_>, number: u32, reason: &str) {
        let is_refused = matches!(self.at(number).state, State::Connecting { .. });
        self.lost(io, number, reason);
        if is_refused {
            self.report_if_stopped(io.now, number);
            if self.at(number).is_overdue(io.now) {
                self.report_unreachable(io.now, number);
            }
        }
        self.arm(io, number);
    }

    fn report_unreachable(&mut self, now: Instant, number: u32) {
        self.at(number).reported = Some(now);
        self.suspects.insert(self.servers[number as usize].cs);
        self.wants_topology = true;
        self.events.push_back(ServerEvent::Unreachable(number));
    }

    fn cut(&mut self, io: &mut Io<'_>, number: u32, reason: &str) {
        if let Some(link) = self.at(number).state.link() {
            io.close(link);
        }
        self.on_down(io, number, reason);
    }

    fn lost(&mut self, io: &mut Io<'_>, number: u32, reason: &str) {
        let server = self.at(number);
        server.stop_redial(io);
        server.silent_before_switch = None;
        let was_up = matches!(server.state, State::Greeted { .. } | State::Up { .. });
        if matches!(server.state, State::Connecting { .. }) {
            server.refused = Some(io.now);
        }
        server.down_since.get_or_insert(io.now);
        if was_up && server.in_flight > 0 {
            server.bytes.collapse();
        }
        server.remove_cancelled();
        let wanted = server.is_wanted();
        // A short back-off lets a new request learn soon whether the server is still unreachable.
        let backoff_max = if server.reported.is_some() { TICK * 2 } else { BACKOFF_MAX };
        let backoff = Duration::from_millis(20).saturating_mul(1 << server.attempts.min(6)).min(backoff_max);
        server.attempts += 1;
        let first = was_up && server.attempts == 1;
        server.state = if wanted {
            State::Waiting { retry_at: if first { io.now } else { io.now + backoff } }
        } else {
            State::Idle
        };
        if !wanted {
            server.down_since = None;
            server.attempts = if was_up { 0 } else { server.attempts };
        }
        if was_up {
            io.out.log.push(format!("link to {} lost: {reason}", server.cs));
            let is_news = server.heard_lsn > server.reported_lsn;
            self.events.push_back(ServerEvent::Lost(number));
            if is_news {
                self.events.push_back(ServerEvent::Heard(number, None));
            }
        }
        if wanted && first {
            self.connect(io, number);
        } else {
            self.report_if_down(number);
        }
    }

    /// Checks the timeouts of a server. With `slept`, this process was paused, so the server is not blamed for the
    /// delay.
    pub(crate) fn tick(&mut self, io: &mut Io<'_>, number: u32, slept: bool) {
        let now = io.now;
        let (silence_max, connect_max) = if self.at(number).is_down {
            (TICK, CONNECT_WITHIN)
        } else if self.is_congested(now) {
            (CONGESTED_TIMEOUT, CONGESTED_TIMEOUT)
        } else {
            (SILENCE_MAX, CONNECT_WITHIN)
        };
        let server = self.at(number);
        server.armed = false;
        if slept {
            server.heard = now;
            server.silent_before_switch = None;
            server.down_since = server.down_since.map(|_| now);
        }
        let wanted = server.is_wanted();
        match server.state {
            State::Up { link } => {
                let is_too_old = |sent: &Sent| now.saturating_since(sent.at.max(server.oldest_since)) > REQUEST_MAX;
                let silent = server.silent_since().is_some_and(|since| now.saturating_since(since) > silence_max)
                    || (!slept && server.oldest().is_some_and(is_too_old));
                if silent && !planted!("client_waits_for_stuck_server") {
                    io.close(link);
                    server.attempts = server.attempts.max(1);
                    self.lost(io, number, "it stopped answering");
                    let server = self.at(number);
                    server.reported = Some(now);
                    self.events.push_back(ServerEvent::Unreachable(number));
                }
            }
            State::Connecting { link, since } | State::Greeting { link, since }
                if now.saturating_since(since) > connect_max =>
            {
                io.close(link);
                self.lost(io, number, "the connection attempt timed out");
            }
            State::Waiting { .. } if !wanted => {
                server.state = State::Idle;
                server.down_since = None;
            }
            State::Waiting { retry_at } if retry_at <= now => self.connect(io, number),
            _ => {}
        }
        self.watch_link(io, number);
        if self.at(number).down_since.is_some_and(|since| now >= since + TICK) {
            self.report_if_down(number);
        }
        let server = self.at(number);
        let wanted = server.is_wanted();
        if let Some(since) = server.down_since
            && wanted
        {
            let hoping =
                matches!(server.state, State::Connecting { .. } | State::Greeting { .. } | State::Judged { .. })
                    && now.saturating_since(since) < connect_max;
            if (server.is_overdue(now) || server.is_still_unreachable(now)) && !hoping {
                self.report_unreachable(now, number);
            }
        }
        if wanted || !matches!(self.at(number).state, State::Idle | State::Up { .. }) {
            self.arm(io, number);
        }
    }

    /// Handles a frame on the server's current link. Returns the answer and its owner, unless the request was
    /// cancelled.
    pub(crate) fn on_frame(
        &mut self,
        io: &mut Io<'_>,
        number: u32,
        link: LinkId,
        frame: Frame,
    ) -> Option<(Owner, Answer)> {
        // Answers to pings do not count as progress.
        if frame.id == ECHO_ID {
            self.at(number).last_frame = io.now;
            return None;
        }
        let server = self.at(number);
        server.heard = io.now;
        server.last_frame = io.now;
        server.is_down = false;
        match server.state {
            _ if frame.id == GOODBYE_ID && server.state.link() == Some(link) => {
                server.goodbye = Some(io.now);
                return None;
            }
            _ if frame.id == cairn_wire::pass::PASS_ID && server.state.link() == Some(link) => {
                self.on_pass_notice(io, number, &frame);
                return None;
            }
            State::Up { link: expected } if expected == link => {}
            State::Greeting { link: expected, .. } if expected == link && frame.id == HELLO => {
                self.on_hello(io, number, link, &frame);
                return None;
            }
            _ => return None,
        }
        let answer = match frame.kind {
            FrameKind::DataReply => DataReply::decode(&frame.prefix, frame.payload.len())
                .map(|reply| Answer::Data(reply, frame.payload))
                .map_err(|error| error.to_string()),
            FrameKind::CsReply => {
                cairn_wire::decode("chunk server reply", &frame.prefix).map(Answer::Call).map_err(|e| e.to_string())
            }
            kind => Err(format!("unexpected frame {kind:?}")),
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                self.cut(io, number, &error);
                return None;
            }
        };
        let host = self.host;
        let server = self.at(number);
        let durable = match &answer {
            Answer::Data(reply, _) if reply.status == DataStatus::Ok => Some(reply.detail),
            _ => None,
        };
        server.hear_log(durable.unwrap_or(0));
        let place = usize::try_from(frame.id.checked_sub(server.base)?).ok()?;
        let mut sent = server.window.get_mut(place)?.take()?;
        server.bytes.answered(io.now, sent.ticket.take().expect("what is in the window was sent"));
        // Only a real answer resets the back-off: a server that answers nothing but `Hello` must still be reported.
        server.attempts = 0;
        server.silent_before_switch = None;
        server.is_silent = false;
        server.stop_redial(io);
        if place == 0 {
            server.oldest_since = io.now;
        }
        server.written |= durable.is_some() && matches!(sent.owner, Some(Owner { ask: Ask::Write { .. }, .. }));
        if let (Answer::Data(reply, data), true) = (&answer, sent.packet.reply_size > 0 && server.host == host) {
            let time = reply.store_time.get().unwrap_or_else(|| io.now.saturating_since(sent.at));
            server.reads.answered(io.now, sent.delivered, data.len(), time);
        }
        server.in_flight -= 1;
        server.trim();
        if !server.waiting.is_empty() {
            self.fill(io, number);
        }
        let is_catching_up = matches!(&answer, Answer::Data(reply, _) if reply.flags & FLAG_CATCHING_UP != 0);
        self.note_latency(io.now, number, &sent, is_catching_up);
        self.packets.keep(sent.packet);
        Some((sent.owner?, answer))
    }

    fn on_hello(&mut self, io: &mut Io<'_>, number: u32, link: LinkId, frame: &Frame) {
        let reply = cairn_wire::decode::<Result<CsReply, CsError>>("chunk server reply", &frame.prefix);
        let server = self.at(number);
        match reply {
            Ok(Ok(CsReply::Hello { disk, .. }))
                if disk < server.expected_disk && !planted!("client_writes_to_old_disk") =>
            {
                self.wants_topology = true;
                self.cut(io, number, "its disk was replaced, and this is the process of the old one");
            }
            Ok(Ok(CsReply::Hello { boot, disk }))
                if (server.boot != boot && server.heard_lsn > 0) || server.is_other(boot) =>
            {
                server.disk = disk;
                server.state = State::Judged { link, boot };
                self.events.push_back(ServerEvent::Heard(number, Some(boot)));
            }
            Ok(Ok(CsReply::Hello { boot, disk })) => {
                server.disk = disk;
                self.greeted(number, link, boot);
            }
            other => self.cut(io, number, &format!("its hello failed: {other:?}")),
        }
    }

    fn greeted(&mut self, number: u32, link: LinkId, boot: u64) {
        let server = self.at(number);
        if server.boot != boot {
            server.boot = boot;
            server.heard_lsn = 0;
            server.reported_lsn = 0;
            server.written = false;
        }
        server.state = State::Greeted { link };
        server.down_since = None;
        server.reported = None;
        server.goodbye = None;
        self.events.push_back(ServerEvent::Up(number, boot));
    }

    /// The number of a server that was ever needed.
    pub(crate) fn known(&self, cs: CsId) -> Option<u32> {
        self.numbers.get(&cs).copied()
    }

    /// Sends the unanswered and the queued requests, after the volumes have checked the boot id.
    pub(crate) fn resume(&mut self, io: &mut Io<'_>, number: u32) {
        let server = self.at(number);
        let State::Greeted { link } = server.state else { return };
        server.remove_cancelled();
        server.requeue();
        server.silent_before_switch.take_if(|_| server.waiting.is_empty());
        server.state = State::Up { link };
        server.look = None;
        server.is_found_down = false;
        if server.is_wanted() {
            self.late_reads.arm(io);
        }
        self.fill(io, number);
        self.arm(io, number);
    }

    /// Closes the links to all servers.
    pub(crate) fn hang_up(&mut self, io: &mut Io<'_>) {
        for server in &mut self.servers {
            if let Some(link) = server.state.link() {
                io.close(link);
            }
            server.stop_redial(io);
            server.state = State::Idle;
            server.down_since = None;
        }
    }
}
