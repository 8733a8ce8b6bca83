//! The session with the metadata servers: one link to the leader, exactly-once calls, and renewal.
//!
//! A mutating call gets its sequence number when it is first sent, and keeps it through every retry. A metadata server
//! that has already executed it returns the cached reply (I18). Unanswered numbers never span more than
//! [`CALL_WINDOW`]. Read-only calls have the number zero and are simply repeated. A call ends with a final answer, or
//! at its deadline.
//!
//! [`Session::renewed_at`] is when the last answered renewal was *sent*. The lease lasts at least one term from then.

mod guard;
mod hand_over;
mod link_watch;
mod slow_dials;

pub use guard::SessionGuard;
pub use hand_over::SessionState;

use crate::config::{CALLS_MAX, CoreConfig, DRIFT_SHARE, RENEW_EVERY, SILENCE_MAX};
use crate::io::{Io, LinkUse};
use crate::timers::Timer;
use crate::volume::VolumeCall;
use cairn_stdx::planted;
use cairn_types::{ClientId, ClusterId, Duration, Instant, Level, NodeId, Timestamp};
use cairn_wire::auth::AuthError;
use cairn_wire::mds::ask::{self, Request};
use cairn_wire::mds::{
    CALL_WINDOW, Call, HeardLog, LEASE_TERM, LeaseMode, MdsError, MdsReply, MdsRequest, Push, SESSION_TERM, SessionKind,
};
use cairn_wire::reach::{Detour, ECHO_ID, RELAY_ID, Redial};
use cairn_wire::{Frame, FrameKind, LinkError, LinkId};
use slow_dials::SlowDials;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

const BACKOFF_FIRST: Duration = Duration::from_millis(50);
/// The first retry delays of a deferred call. A planned change of the leader ends within them.
const RETRY_SOON: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(30)];
const BACKOFF_MAX: Duration = Duration::from_secs(1);
const CONNECT_MAX: Duration = Duration::from_secs(3);
const TICK_BUSY: Duration = Duration::from_millis(100);
/// With at most this many calls, all sent, the session wakes only when one is overdue. The change feed is such a call.
const QUIET_CALLS_MAX: usize = 4;
/// The longest sleep of such a quiet session, so that it notices when its own process was paused.
const TICK_QUIET: Duration = Duration::from_secs(1);
/// The delay before acting on the lease recalls of files that this client has removed. It batches their release, which
/// nobody waits for.
const REMOVED_RECALL_DELAY: Duration = Duration::from_millis(50);
const ADDRESSES_MAX: usize = 64;
/// Calls on the link without an answer, reads included.
const IN_FLIGHT_MAX: usize = 4 * CALL_WINDOW as usize;
const _: () = assert!(IN_FLIGHT_MAX <= CALLS_MAX);
const _: () = assert!(RENEW_EVERY.as_millis() + 2 * SILENCE_MAX.as_millis() < SESSION_TERM.as_millis());

/// Called with the answer of a user's call.
pub type CallDone = Box<dyn FnOnce(Result<MdsReply, MdsError>)>;

/// A call that is not made yet, and its deadline.
pub(crate) type Deferred = (MdsRequest, Waiter, Option<Instant>);

/// Who waits for an answer.
pub(crate) enum Waiter {
    User(CallDone),
    /// A volume, by key.
    Volume(u64, VolumeCall),
    /// The table of chunk servers.
    Topology,
    /// A report of one chunk server's log position.
    Heard(HeardLog),
    /// A report of the log positions of all servers, with the key and settled mark of each volume that it covers.
    Reported(Vec<HeardLog>, Vec<(u64, u64)>),
    /// Leases were given back; the volumes by key.
    Released(Vec<u64>),
    /// Hot chunks were named.
    Locality,
    /// A report of a slow server.
    Slow,
    /// Requests to chunk servers wait for passes.
    Passes,
    /// A report on the network.
    Network,
    Nobody,
    /// A query of the cluster's level, with the call that depends on it.
    AtLevel(Box<Deferred>),
    /// The record of the guard was read for this session.
    Guard(ClientId),
    /// The call that opens the session.
    Open,
    /// The call that renews the session.
    Renew,
}

struct Pending {
    request: MdsRequest,
    waiter: Waiter,
    /// Zero for reads and until first sent.
    sequence: u64,
    deadline: Option<Instant>,
    attempts: u32,
    /// On the present link, unanswered.
    sent_at: Option<Instant>,
    ever_sent: bool,
    created_at: Timestamp,
    last_error: Option<MdsError>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Link {
    Down { retry_at: Instant },
    Connecting { link: LinkId, since: Instant },
    Up { link: LinkId, peer: NodeId, heard: Instant },
}

/// Why the last attempt at a metadata server failed, for messages.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// It was not reached, or did not let this client in.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// It knows no leader.
    #[error("{0} responds, but has no quorum")]
    Leaderless(NodeId),
    /// It names another server as the leader.
    #[error("{0} responds and names {1} as the leader")]
    Follows(NodeId, SocketAddr),
    /// It opens no session now.
    #[error("{0} responds: {1}")]
    Unable(NodeId, MdsError),
}

/// True for a call that opens or renews the session. It has no sequence number, and precedes the calls that depend on
/// it.
fn is_of_session(request: &MdsRequest) -> bool {
    matches!(request, MdsRequest::SessionOpen { .. } | MdsRequest::SessionRenew)
}

pub(crate) struct Session {
    /// All that are tried in turn: those in `servers`, those configured, and leaders that were named.
    addrs: Vec<SocketAddr>,
    configured: Vec<SocketAddr>,
    /// The last reported addresses of the metadata servers.
    servers: Vec<SocketAddr>,
    next_addr: usize,
    link: Link,
    redial: Redial,
    slow_dials: SlowDials,
    detour: Detour,
    /// The server that was last left because no connection to it worked, and when.
    left: Option<(SocketAddr, Instant)>,
    attempts: u32,
    calls: BTreeMap<u64, Pending>,
    next_id: u64,
    ready: VecDeque<u64>,
    delayed: BTreeSet<(Instant, u64)>,
    /// The sequence numbers of the calls in progress.
    unanswered: BTreeSet<u64>,
    next_sequence: u64,
    /// Requests up to this level are sent without querying the cluster's level.
    level: Level,
    client: Option<ClientId>,
    cluster: Option<ClusterId>,
    opening: bool,
    nonce: u64,
    term: Duration,
    renewed_at: Option<Instant>,
    next_renew: Instant,
    renewing: bool,
    tick_at: Option<Instant>,
    in_flight: usize,
    closing: bool,
    wanted: bool,
    open: MdsRequest,
    /// Answers to hand on, drained by the core.
    pub(crate) answers: VecDeque<(Waiter, Result<MdsReply, MdsError>)>,
    /// Notifications from the metadata servers, drained by the core.
    pub(crate) pushes: VecDeque<Push>,
    /// The last frame answered a removal: a recall that follows at once is of the removed file.
    follows_removal: bool,
    /// Such recalls, until [`Timer::Removed`].
    removed_recalls: Vec<Push>,
    /// The session that ended: every lease is lost. Taken by the core.
    pub(crate) ended: Option<ClientId>,
    /// The ended session until the user has processed its notice, and whether that notice is being delivered.
    unheard: Option<(ClientId, bool)>,
    /// The last session that has ended.
    previous: Option<ClientId>,
    /// The session that an operator revoked: there is no other after it.
    revoked: Option<ClientId>,
    /// How the last attempt at each server ended, since one of them last served this client.
    failures: BTreeMap<SocketAddr, Failure>,
    /// Attempts to reach a server that failed since the last success.
    pub(crate) failed_attempts: u64,
    /// A server has left a handshake or a call unanswered.
    has_timed_out: bool,
    /// Why the session could not be opened, when a server said so.
    pub(crate) refused: Option<MdsError>,
    /// Unsent changes fail when their session ends; see [`crate::ClientCore::bind_changes_to_session`].
    pub(crate) binds_changes: bool,
    guard: Option<SessionGuard>,
}

impl Session {
    pub(crate) fn new(config: &CoreConfig) -> Self {
        Self {
            addrs: config.mds.clone(),
            configured: config.mds.clone(),
            servers: Vec::new(),
            next_addr: 0,
            link: Link::Down { retry_at: Instant(0) },
            redial: Redial::default(),
            slow_dials: SlowDials::default(),
            detour: Detour::default(),
            left: None,
            attempts: 0,
            calls: BTreeMap::new(),
            next_id: 0,
            ready: VecDeque::new(),
            delayed: BTreeSet::new(),
            unanswered: BTreeSet::new(),
            next_sequence: 1,
            level: Level::OLDEST_PEER,
            client: None,
            cluster: None,
            opening: false,
            nonce: 0,
            term: SESSION_TERM,
            renewed_at: None,
            next_renew: Instant(0),
            renewing: false,
            tick_at: None,
            in_flight: 0,
            closing: false,
            wanted: config.kind == SessionKind::Client,
            open: MdsRequest::SessionOpen {
                kind: config.kind,
                host: config.host,
                host_name: config.host_name.clone(),
                purpose: config.purpose.clone(),
                nonce: 0,
            },
            answers: VecDeque::new(),
            pushes: VecDeque::new(),
            follows_removal: false,
            removed_recalls: Vec::new(),
            ended: None,
            unheard: None,
            previous: None,
            revoked: None,
            failures: BTreeMap::new(),
            failed_attempts: 0,
            has_timed_out: false,
            refused: None,
            binds_changes: false,
            guard: None,
        }
    }

    /// The session's id, once open.
    pub(crate) fn client(&self) -> Option<ClientId> {
        self.client
    }

    pub(crate) fn nonce(&self) -> u64 {
        self.nonce
    }

    /// The session that an operator revoked.
    pub(crate) fn revoked(&self) -> Option<ClientId> {
        self.revoked
    }

    /// The cluster's identity, once a session was opened.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// True while an authenticated link to a metadata server is up.
    pub(crate) fn is_linked(&self) -> bool {
        matches!(self.link, Link::Up { .. })
    }

    /// True while nobody else can have got a lease of this session, even if it was revoked meanwhile (rule 11);
    /// otherwise reads are verified.
    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        planted!("holder_trusts_its_clock_too_long") || self.is_within(LEASE_TERM.min(self.term), now)
    }

    /// True when the last answered renewal was sent less than a term ago, however the clocks drift. A session
    /// counts only once its guard has admitted it.
    fn is_within(&self, term: Duration, now: Instant) -> bool {
        self.is_admitted() && self.renewed_at.is_some_and(|at| now.saturating_since(at) < term - term / DRIFT_SHARE)
    }

    /// Connects and opens the session.
    pub(crate) fn start(&mut self, io: &mut Io<'_>) {
        self.nonce = if planted!("nonce_not_of_the_seed") { planted::unseeded() } else { io.rng.next_u64() };
        self.next_addr = io.rng.below(self.addrs.len().max(1) as u64) as usize;
        self.pump(io);
    }

    /// The last reported addresses of the metadata servers, or none yet.
    pub(crate) fn servers(&self) -> &[SocketAddr] {
        &self.servers
    }

    /// Replaces the known addresses. The reported ones are tried first, and the configured ones remain as a fallback.
    pub(crate) fn learn_servers(&mut self, servers: Vec<SocketAddr>) {
        if servers.is_empty() || servers == self.servers {
            return;
        }
        let present = self.addrs.get(self.next_addr % self.addrs.len().max(1)).copied();
        self.addrs.clear();
        for addr in servers.iter().chain(&self.configured).take(ADDRESSES_MAX) {
            if !self.addrs.contains(addr) {
                self.addrs.push(*addr);
            }
        }
        self.servers = servers;
        // The rotation continues from the server in use, or from the first if that is no longer listed.
        let at = present.and_then(|present| self.addrs.iter().position(|addr| *addr == present));
        self.next_addr = at.unwrap_or(self.addrs.len() - 1);
    }

    /// The index of a leader's address. An unknown one is added, and replaces the last if the list is full.
    fn place_of(&mut self, addr: SocketAddr) -> usize {
        if let Some(at) = self.addrs.iter().position(|known| *known == addr) {
            return at;
        }
        self.addrs.truncate(ADDRESSES_MAX - 1);
        self.addrs.push(addr);
        self.addrs.len() - 1
    }

    /// Asks the metadata servers; the answer comes through [`Session::answers`].
    pub(crate) fn call(&mut self, io: &mut Io<'_>, request: MdsRequest, waiter: Waiter, deadline: Option<Instant>) {
        if let Some(client) = self.revoked {
            return self.answers.push_back((waiter, Err(MdsError::SessionRevoked(client))));
        }
        if self.closing || (matches!(waiter, Waiter::User(_)) && self.calls.len() >= CALLS_MAX) {
            let why = if self.closing { "the client is shutting down" } else { "too many calls are waiting" };
            self.answers.push_back((waiter, Err(MdsError::Unavailable(why.to_owned()))));
            return;
        }
        // The caller does not know yet that the session has ended.
        if let Some(error) = self.unheard.and_then(|(client, _)| request.end_if_unsent(client, self.binds_changes)) {
            return self.answers.push_back((waiter, Err(error)));
        }
        if request.level() > self.level {
            // An older server would close the link at a request that it does not know.
            let waiter = Waiter::AtLevel(Box::new((request, waiter, deadline)));
            return self.call(io, MdsRequest::Levels, waiter, deadline);
        }
        self.wanted |= !request.is_read();
        self.enqueue(io, request, waiter, deadline);
        self.pump(io);
    }

    /// Makes a call that has waited for the cluster's level, or refuses it.
    pub(crate) fn on_level(&mut self, io: &mut Io<'_>, call: Deferred, answer: Result<MdsReply, MdsError>) {
        let (request, waiter, deadline) = call;
        if let Ok(MdsReply::Levels { cluster, .. }) = answer {
            self.level = self.level.max(cluster);
        }
        let needed = request.level();
        let has_ended = matches!(answer, Err(MdsError::NotSent(_) | MdsError::SessionEnded(_)));
        if needed <= self.level && !has_ended {
            return self.call(io, request, waiter, deadline);
        }
        let why =
            format!("this operation needs {needed}: run the newer release everywhere, then `cairn upgrade --finalize`");
        self.answers.push_back((waiter, Err(answer.err().unwrap_or(MdsError::Refused(why)))));
    }

    /// Notes that the user is taking completions, and so has processed all earlier ones.
    pub(crate) fn tell(&mut self) {
        self.unheard = self.unheard.filter(|(_, told)| !told).map(|(client, _)| (client, true));
    }

    fn enqueue(&mut self, io: &mut Io<'_>, request: MdsRequest, waiter: Waiter, deadline: Option<Instant>) {
        self.next_id += 1;
        let first = is_of_session(&request);
        let pending = Pending {
            request,
            waiter,
            sequence: 0,
            deadline,
            attempts: 0,
            sent_at: None,
            ever_sent: false,
            created_at: io.wall,
            last_error: None,
        };
        let count = self.calls.len();
        assert!(count < CALLS_MAX || !matches!(pending.waiter, Waiter::User(_)), "{count} calls wait");
        self.calls.insert(self.next_id, pending);
        if first {
            self.ready.push_front(self.next_id);
        } else {
            self.ready.push_back(self.next_id);
        }
    }

    /// Closes the session after everything asked so far, then the link.
    pub(crate) fn close(&mut self, io: &mut Io<'_>) {
        if self.client.is_some() {
            self.enqueue(io, MdsRequest::SessionClose, Waiter::Nobody, Some(io.now + Duration::from_secs(2)));
        }
        self.closing = true;
        self.pump(io);
    }

    /// Goes on as if the session had expired, which it then does.
    pub(crate) fn abandon(&mut self, io: &mut Io<'_>) {
        if self.client.is_some() && !self.closing {
            self.lost_session(io);
            self.pump(io);
        }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing
    }

    /// True when [`Session::close`] has completed.
    pub(crate) fn is_closed(&self) -> bool {
        self.closing && !self.calls.values().any(|call| matches!(call.request, MdsRequest::SessionClose))
    }

    /// Drops the link now.
    pub(crate) fn hang_up(&mut self, io: &mut Io<'_>) {
        if let Link::Up { link, .. } | Link::Connecting { link, .. } = self.link {
            io.close(link);
        }
        self.stop_redial(io);
        self.slow_dials.close_all(io);
        self.link = Link::Down { retry_at: Instant(u64::MAX) };
    }

    fn may_send(&self, call: &Pending, now: Instant) -> bool {
        match call.request {
            MdsRequest::SessionOpen { .. } => true,
            // It has no number, so calls that are put off do not hold it up.
            MdsRequest::SessionRenew => self.client.is_some(),
            _ if call.request.is_read() => true,
            _ => {
                let span = self.unanswered.first().map_or(0, |oldest| self.next_sequence - oldest);
                // In a session that may have run out only the renewal is sent: a call that was never sent goes on in
                // the next session, one that was sent would have an unknown outcome.
                let stands = self.is_within(self.term, now);
                self.client.is_some() && (call.sequence != 0 || (span < CALL_WINDOW && stands))
            }
        }
    }

    fn is_numbered(request: &MdsRequest) -> bool {
        !request.is_read() && !is_of_session(request)
    }

    /// Opens the link and the session if needed, sends the calls that are ready, and arms the timer.
    fn pump(&mut self, io: &mut Io<'_>) {
        if let Link::Down { retry_at } = self.link
            && retry_at <= io.now
            && !self.addrs.is_empty()
        {
            let addr = self.addrs[self.next_addr % self.addrs.len()];
            let link = io.connect(addr, LinkUse::Mds);
            self.link = Link::Connecting { link, since: io.now };
        }
        if let Link::Up { link, .. } = self.link {
            if self.client.is_none() && self.wanted && !self.opening && !self.closing {
                self.opening = true;
                let mut request = self.open.clone();
                if let MdsRequest::SessionOpen { nonce, .. } = &mut request {
                    *nonce = self.nonce;
                }
                self.enqueue(io, request, Waiter::Open, None);
            }
            if self.client.is_some() && !self.renewing && !self.closing && io.now >= self.next_renew {
                self.renewing = true;
                self.next_renew = io.now + RENEW_EVERY;
                self.enqueue(io, MdsRequest::SessionRenew, Waiter::Renew, None);
            }
            self.ask_guard(io);
            self.send_ready(io, link);
        }
        self.arm(io);
    }

    fn send_ready(&mut self, io: &mut Io<'_>, link: LinkId) {
        let mut kept = VecDeque::new();
        while let Some(id) = self.ready.pop_front() {
            let Some(call) = self.calls.get(&id) else { continue };
            if call.sent_at.is_some() {
                continue;
            }
            if !self.may_send(call, io.now) || self.in_flight >= IN_FLIGHT_MAX {
                kept.push_back(id);
                continue;
            }
            let numbered = Self::is_numbered(&call.request);
            let call = self.calls.get_mut(&id).expect("just seen");
            if numbered && call.sequence == 0 {
                call.sequence = self.next_sequence;
                self.next_sequence += 1;
                self.unanswered.insert(call.sequence);
            }
            let oldest = self.unanswered.first().copied().unwrap_or(self.next_sequence);
            let opens = matches!(call.request, MdsRequest::SessionOpen { .. });
            let session = if opens { ClientId(0) } else { self.client.unwrap_or(ClientId(0)) };
            // The request is moved through the envelope and back: some are large.
            let envelope = Call {
                session,
                sequence: call.sequence,
                acknowledged: oldest - 1,
                wall_ns: call.created_at.as_nanos(),
                request: std::mem::replace(&mut call.request, MdsRequest::SessionRenew),
            };
            io.out.send(link, FrameKind::MdsCall, id, cairn_wire::encode(&envelope));
            call.request = envelope.request;
            call.sent_at = Some(io.now);
            call.ever_sent = true;
            self.in_flight += 1;
        }
        self.ready = kept;
        assert!(self.in_flight <= IN_FLIGHT_MAX, "{} calls are unanswered", self.in_flight);
        assert!(self.unanswered.len() as u64 <= CALL_WINDOW, "{} calls have a number", self.unanswered.len());
    }

    /// Until then a tick would find nothing to do.
    fn next_due(&self, now: Instant) -> Instant {
        let Link::Up { heard, .. } = self.link else { return now };
        if self.calls.len() > QUIET_CALLS_MAX {
            return now;
        }
        let overdue = |call: &Pending| {
            let silent = call.sent_at.map_or(now, |sent| (sent.max(heard) + SILENCE_MAX).min(now + TICK_QUIET));
            call.deadline.into_iter().chain(self.look_at(call, now)).fold(silent, Instant::min)
        };
        let delayed = self.delayed.first().map(|(at, _)| *at);
        self.calls.values().map(overdue).chain(delayed).fold(self.next_renew, Instant::min)
    }

    fn arm(&mut self, io: &mut Io<'_>) {
        let busy = !self.calls.is_empty() || !self.is_linked();
        // A retry keeps its time: a write may be waiting for it.
        let reconnect = match self.link {
            Link::Down { retry_at } => Some(retry_at),
            _ => None,
        };
        let retries = self.delayed.first().map(|(at, _)| *at).into_iter().chain(reconnect).filter(|at| *at > io.now);
        let next_wake_request = retries.fold(self.next_due(io.now).max(io.now + TICK_BUSY), Instant::min);
        let idle = !busy && self.client.is_none();
        if !idle && self.tick_at.is_none_or(|at| at > next_wake_request || at <= io.now) {
            self.tick_at = Some(next_wake_request);
            io.timers.after(io.now, next_wake_request.saturating_since(io.now), Timer::Session);
        }
    }

    /// Checks the timeouts. The server is not blamed if this process has `slept`, or if this host's port
    /// `is_congested`.
    pub(crate) fn tick(&mut self, io: &mut Io<'_>, slept: bool, is_congested: bool) {
        let timeout_factor = if is_congested { 2 } else { 1 };
        match self.link {
            Link::Connecting { link, since }
                if io.now.saturating_since(since) > timeout_factor * self.connect_timeout(since) =>
            {
                self.has_timed_out = true;
                let addr = self.present_addr().expect("a link was opened to one of the addresses");
                self.slow_dials.keep(io, addr, link, since);
                self.detour.note_unreachable(io.now, addr);
                self.unlinked(io, "the connection attempt timed out".into());
            }
            Link::Up { link, peer, .. } if slept => self.link = Link::Up { link, peer, heard: io.now },
            Link::Up { link, heard, .. } => {
                let owed = self.in_flight > 0
                    && self.calls.values().filter_map(|call| call.sent_at).min().is_some_and(|oldest| {
                        io.now.saturating_since(oldest.max(heard)) > timeout_factor * SILENCE_MAX
                    });
                if owed {
                    io.close(link);
                    self.has_timed_out = true;
                    self.note_silent(io.now);
                    self.unlinked(io, "the server stopped answering".into());
                } else if !is_congested {
                    self.watch_link(io);
                }
            }
            _ => {}
        }
        while let Some(&(at, id)) = self.delayed.first() {
            if at > io.now {
                break;
            }
            self.delayed.pop_first();
            self.ready.push_back(id);
        }
        let late: Vec<u64> =
            self.calls.iter().filter(|(_, c)| c.deadline.is_some_and(|d| d <= io.now)).map(|(id, _)| *id).collect();
        for id in late {
            let call = self.calls.get(&id).expect("just seen");
            let error = call.last_error.clone().unwrap_or_else(|| {
                MdsError::Unavailable(format!("none of them served this call in time{}", self.describe_failures()))
            });
            self.finish(id, Err(error));
        }
        self.pump(io);
    }

    /// Describes the last failure at each server.
    pub(crate) fn describe_failures(&self) -> String {
        self.failures.iter().map(|(addr, why)| format!("; {addr}: {why}")).collect()
    }

    /// The permanent authentication error among the last failures; `None` while other servers accept this client.
    pub(crate) fn permanent_refusal(&self) -> Option<&AuthError> {
        if self.answering() > 0 {
            return None;
        }
        self.failures.values().find_map(|failure| match failure {
            Failure::Link(LinkError::Auth(refusal)) if refusal.is_final() => Some(refusal),
            _ => None,
        })
    }

    /// True when the last attempt at any server failed because of the password, also while others let this client in.
    pub(crate) fn is_password_refused(&self) -> bool {
        use AuthError::{Expelled, Password};
        self.failures.values().any(|failure| matches!(failure, Failure::Link(LinkError::Auth(Password | Expelled))))
    }

    /// How many servers answered when they were last tried, and did not lead.
    pub(crate) fn answering(&self) -> usize {
        self.failures.values().filter(|failure| !matches!(failure, Failure::Link(_))).count()
    }

    /// True when each known server was tried and too few of them answer for one to lead.
    pub(crate) fn lacks_majority(&self) -> bool {
        self.addrs.iter().all(|addr| self.failures.contains_key(addr)) && self.answering() <= self.failures.len() / 2
    }

    /// All servers that are tried, once one of them has timed out; none before.
    pub(crate) fn servers_after_timeout(&self) -> &[SocketAddr] {
        if self.has_timed_out { &self.addrs } else { &[] }
    }

    /// The link is up.
    pub(crate) fn on_up(&mut self, io: &mut Io<'_>, link: LinkId, peer: NodeId) {
        if let Some(addr) = self.redial.take(link) {
            self.on_second_link(io, link, addr);
        }
        if let Some(addr) = self.slow_dials.take(link) {
            self.on_slow_link(io, link, addr);
        }
        let Link::Connecting { link: expected, .. } = self.link else { return };
        if expected != link {
            return;
        }
        self.link = Link::Up { link, peer, heard: io.now };
        self.failed_attempts = 0;
        // A server learns from the calls on a link where to send notifications, so renew at once.
        self.next_renew = io.now;
        self.ask_for_relay(io, link);
        self.pump(io);
    }

    /// The link ended or could not be opened.
    pub(crate) fn on_down(&mut self, io: &mut Io<'_>, link: LinkId, reason: LinkError) {
        if self.redial.take(link).is_some() || self.slow_dials.take(link).is_some() {
            return;
        }
        if let (Link::Connecting { .. }, Some(addr)) = (self.link, self.present_addr()) {
            self.detour.note_refused(io.now, addr);
        }
        if reason == LinkError::Auth(AuthError::Expelled) && self.revoked.is_none() {
            self.on_expelled(io);
        }
        self.unlinked(io, reason);
        self.pump(io);
    }

    /// No server will take a call again, so waiting would hang. The expulsion may already have ended the session.
    fn on_expelled(&mut self, io: &mut Io<'_>) {
        self.client = self.client.or(self.previous);
        if let Some(client) = self.client {
            io.out.log.push(AuthError::Expelled.to_string());
            self.on_revoked(io, client);
        }
    }

    fn unlinked(&mut self, io: &mut Io<'_>, reason: LinkError) {
        self.note_failure(reason.into());
        self.failed_attempts += 1;
        self.next_addr = self.next_addr.wrapping_add(1);
        self.reconnect_later(io);
    }

    /// Notes why the server that is being tried does not serve this client.
    fn note_failure(&mut self, why: Failure) {
        if !self.addrs.is_empty() {
            let addr = self.addrs[self.next_addr % self.addrs.len()];
            self.failures.insert(addr, why);
            self.failures.retain(|addr, _| self.addrs.contains(addr));
        }
    }

    fn reconnect_later(&mut self, io: &mut Io<'_>) {
        let rounds = self.attempts / self.addrs.len().max(1) as u32;
        let base = BACKOFF_FIRST.saturating_mul(1 << rounds.min(5)).min(BACKOFF_MAX);
        let jitter = Duration::from_nanos(io.rng.below(base.as_nanos() as u64 / 2 + 1));
        self.attempts = self.attempts.saturating_add(1);
        self.link = Link::Down { retry_at: io.now + base / 2 + jitter };
        self.link_ended(io);
    }

    fn requeue_all(&mut self) {
        self.in_flight = 0;
        self.delayed.clear();
        self.ready = self.calls.keys().copied().collect();
        let (mut first, rest): (VecDeque<u64>, VecDeque<u64>) =
            std::mem::take(&mut self.ready).into_iter().partition(|id| is_of_session(&self.calls[id].request));
        first.extend(rest);
        self.ready = first;
        self.calls.values_mut().for_each(|call| call.sent_at = None);
    }

    /// A frame from the metadata server. Garbage closes the link.
    pub(crate) fn on_frame(&mut self, io: &mut Io<'_>, link: LinkId, frame: &Frame) {
        let Link::Up { link: current, peer, .. } = self.link else { return };
        // Answers to pings do not count as progress.
        if current != link || frame.id == ECHO_ID {
            return;
        }
        if frame.id == RELAY_ID {
            return self.detour.note_relayed();
        }
        self.stop_redial(io);
        self.link = Link::Up { link, peer, heard: io.now };
        let is_removal = frame.kind == FrameKind::MdsReply
            && self.calls.get(&frame.id).is_some_and(|call| matches!(call.request, MdsRequest::UnlinkIn { .. }));
        let follows_removal = std::mem::replace(&mut self.follows_removal, is_removal);
        match frame.kind {
            FrameKind::MdsPush => match cairn_wire::decode::<Push>("push", &frame.prefix) {
                Ok(push @ Push::LeaseRecall { wanted: LeaseMode::Exclusive, .. }) if follows_removal => {
                    if self.removed_recalls.is_empty() {
                        io.timers.after(io.now, REMOVED_RECALL_DELAY, Timer::Removed);
                    }
                    self.removed_recalls.push(push);
                }
                Ok(push) => self.pushes.push_back(push),
                Err(error) => self.garbage(io, link, &error.to_string()),
            },
            FrameKind::MdsReply => {
                match cairn_wire::decode::<Result<MdsReply, MdsError>>("metadata reply", &frame.prefix) {
                    Ok(result) => self.on_answer(io, frame.id, result),
                    Err(error) => self.garbage(io, link, &error.to_string()),
                }
            }
            kind => self.garbage(io, link, &format!("unexpected frame {kind:?}")),
        }
        self.pump(io);
    }

    /// Hands on the recalls of removed files.
    pub(crate) fn recall_removed(&mut self) {
        self.pushes.extend(self.removed_recalls.drain(..));
    }

    fn garbage(&mut self, io: &mut Io<'_>, link: LinkId, what: &str) {
        io.close(link);
        self.unlinked(io, what.into());
    }

    fn on_answer(&mut self, io: &mut Io<'_>, id: u64, result: Result<MdsReply, MdsError>) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        if call.sent_at.is_none() {
            return;
        }
        match result {
            Err(MdsError::NotLeader { leader }) => self.follow(io, leader),
            Err(error @ (MdsError::Unavailable(_) | MdsError::Unknown | MdsError::Busy { .. })) => {
                let (error, asked) = match error {
                    MdsError::Busy { retry_after_ms } => {
                        let pause = Duration::from_millis(retry_after_ms.into());
                        (MdsError::Unavailable("they are overloaded".to_owned()), Some(pause))
                    }
                    error => (error, None),
                };
                let is_opening = matches!(call.request, MdsRequest::SessionOpen { .. });
                call.sent_at = None;
                call.attempts += 1;
                call.last_error = Some(error.clone());
                self.in_flight -= 1;
                let soon = RETRY_SOON.get(call.attempts as usize - 1).copied();
                let doublings = call.attempts.saturating_sub(RETRY_SOON.len() as u32).min(4);
                let base = asked.or(soon).unwrap_or(BACKOFF_FIRST.saturating_mul(1 << doublings)).min(BACKOFF_MAX);
                let jitter = Duration::from_nanos(io.rng.below(base.as_nanos() as u64 / 2 + 1));
                self.delayed.insert((io.now + base + jitter, id));
                if is_opening && let Link::Up { peer, .. } = self.link {
                    self.note_failure(Failure::Unable(peer, error));
                }
            }
            Err(MdsError::SessionEnded(client)) if self.client.is_none_or(|mine| mine == client) => {
                if self.client.is_some() {
                    self.lost_session(io);
                } else {
                    self.finish(id, Err(MdsError::SessionEnded(client)));
                }
            }
            Err(MdsError::SessionRevoked(client)) if self.client == Some(client) => self.on_revoked(io, client),
            result => self.finish(id, result),
        }
    }

    /// Stops all calls for good after an operator has revoked the session. A new session could take the same leases
    /// again, before the clients that they were freed for.
    fn on_revoked(&mut self, io: &mut Io<'_>, client: ClientId) {
        self.revoked = Some(client);
        self.wanted = false;
        let all: Vec<u64> = self.calls.keys().copied().collect();
        all.into_iter().for_each(|id| self.finish(id, Err(MdsError::SessionRevoked(client))));
        self.lost_session(io);
    }

    /// Turns to the leader, or to the next server when nobody knows it.
    fn follow(&mut self, io: &mut Io<'_>, leader: Option<SocketAddr>) {
        let Link::Up { link, peer, .. } = self.link else { return };
        io.close(link);
        self.note_failure(leader.map_or(Failure::Leaderless(peer), |leader| Failure::Follows(peer, leader)));
        match leader {
            Some(addr) => {
                // Two servers that point at each other must not make us spin: only the first hop is free.
                self.detour.note_leader(addr);
                let at = self.place_of(addr);
                let same = at == self.next_addr % self.addrs.len();
                self.next_addr = at;
                self.reconnect_later(io);
                if !same && self.attempts <= 2 {
                    self.link = Link::Down { retry_at: io.now };
                }
            }
            None => {
                self.next_addr = self.next_addr.wrapping_add(1);
                self.reconnect_later(io);
            }
        }
    }

    fn finish(&mut self, id: u64, result: Result<MdsReply, MdsError>) {
        let Some(call) = self.calls.remove(&id) else { return };
        if call.sent_at.is_some() {
            self.in_flight -= 1;
        }
        if call.sequence != 0 {
            self.unanswered.remove(&call.sequence);
        }
        match call.waiter {
            Waiter::Open => {
                self.opening = false;
                match result.and_then(ask::SessionOpen::read) {
                    Ok(ask::Session { client, term_ms, cluster }) => {
                        self.client = Some(client);
                        self.cluster = Some(cluster);
                        self.term = Duration::from_millis(u64::from(term_ms));
                        self.renewed_at = call.sent_at;
                        self.next_renew = call.sent_at.unwrap_or_default() + RENEW_EVERY;
                        self.attempts = 0;
                        self.failures.clear();
                        self.refused = None;
                    }
                    Err(error) => self.refused = Some(error),
                }
            }
            Waiter::Renew => {
                self.renewing = false;
                if result.is_ok() {
                    self.renewed_at = self.renewed_at.max(call.sent_at);
                    self.attempts = 0;
                    self.failures.clear();
                }
            }
            waiter => self.answers.push_back((waiter, result)),
        }
    }

    /// Handles the end of the session. Its leases are lost. Calls with an unknown outcome fail, as do those that depend
    /// on its state. The others continue in a new session.
    fn lost_session(&mut self, io: &mut Io<'_>) {
        let client = self.client.take().expect("only an open session ends");
        self.ended = Some(client);
        self.previous = Some(client);
        self.unheard = Some((client, false));
        self.renewed_at = None;
        self.nonce = io.rng.next_u64();
        let mut over = Vec::new();
        for (id, call) in &self.calls {
            let error = match &call.waiter {
                Waiter::AtLevel(deferred) => deferred.0.end_if_unsent(client, self.binds_changes),
                _ if call.request.is_read() => None,
                Waiter::Volume(..) | Waiter::Released(_) => Some(MdsError::SessionEnded(client)),
                _ if call.ever_sent => Some(MdsError::SessionEnded(client)),
                _ => call.request.end_if_unsent(client, self.binds_changes),
            };
            over.extend(error.map(|error| (*id, error)));
        }
        over.into_iter().for_each(|(id, error)| self.finish(id, Err(error)));
        self.renewing = false;
        self.unanswered.clear();
        self.next_sequence = 1;
        assert!(self.calls.values().all(|call| call.sequence == 0), "no number outlives its session");
    }
}
