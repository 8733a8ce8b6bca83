//! The link to the metadata servers: registration, heartbeats, chunk reports, orders.
//!
//! Copies just made are reported within seconds, and all copies are compared hourly ([`super::comparison`]), or below
//! level 4 reported in full. One call is outstanding at a time, beside the periodic mark. A follower
//! names the leader; when nobody answers, the addresses that the metadata servers told last are tried in turn, and
//! after each round of them one of those configured, with a bounded, growing pause. So a server finds the group however
//! often its members were replaced, as long as it heard of some of the present ones.
//! Data requests never wait for any of this.

mod link_watch;

use super::CsCore;
use super::comparison::Comparison;
use super::control::Control;
use crate::lineage::Lineage;
use cairn_stdx::{limit, planted};
use cairn_types::{ChunkId, ClientId, CsId, Duration, Instant, Level, VolumeId};
use cairn_wire::auth::AuthError;
use cairn_wire::mds::damage::{DamageRequest, LOST_RUNS_MAX, UnreadableBlocks};
use cairn_wire::mds::replicas::{RANGE_REPLICAS_MAX, ReplicaReply, ReplicaRequest};
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::{Call, ChunkReport, CsProfile, MdsError, MdsReply, MdsRequest, OrderDone, Push};
use cairn_wire::reach::{Detour, RELAY_ID, Redial};
use cairn_wire::{Effects, Frame, FrameKind, LinkError, LinkId, NetEffect, Now};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// Time between heartbeats.
pub const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// What is durable is told this often at most, when it moved: a copy of the store with less is an older one.
pub const MARK_EVERY: Duration = Duration::from_secs(1);
/// Time between full chunk reports.
pub const REPORT_EVERY: Duration = Duration::from_secs(3600);

/// Copies in one piece of a report.
fn report_page() -> usize {
    limit!(4096, 3)
}

/// How busy this server is is told this often at most.
pub const BUSY_EVERY: Duration = Duration::from_secs(20);
/// Pause after all volumes were looked at for those that were deleted.
const SWEEP_EVERY: Duration = Duration::from_secs(600);

/// Volumes looked at in one step of that.
fn sweep_page() -> usize {
    limit!(4096, 1)
}

/// What keeps a busy server busy is told this often.
const HOT_EVERY: Duration = Duration::from_secs(60);
/// The addresses of all metadata servers are asked for this often at most.
pub const TOPOLOGY_EVERY: Duration = Duration::from_millis(500);
/// Addresses of metadata servers that are kept; a cluster has at most seven.
const SERVERS_MAX: usize = 64;
/// A link that is not up after this long is given up.
const CONNECT_MAX: Duration = Duration::from_secs(6);
/// A metadata server that owes an answer and sends nothing for this long is left for another.
const ANSWER_PATIENCE: Duration = Duration::from_secs(3);
/// Meanwhile it is asked this often for its status, which needs neither its log nor its state.
const PING_EVERY: Duration = Duration::from_secs(1);
/// A single call may take so long while it answers those.
const CALL_MAX: Duration = Duration::from_secs(30);
/// So many calls in a row may be put off before the link is given up.
const PUT_OFF_MAX: u32 = 8;
const _: () = assert!(2 * PING_EVERY.as_millis() < ANSWER_PATIENCE.as_millis());
/// First and longest pause between attempts.
const BACKOFF: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(2)];
/// How long copies just made are collected before they are reported, so that many make one call, and how often those
/// with unsettled writes are looked at.
const CREATED_WAIT: Duration = Duration::from_secs(1);
/// Copies just made and not reported yet; what is beyond it waits for a report of all.
const CREATED_MAX: usize = 8192;
/// Finished orders kept until a heartbeat has told them; the metadata servers repeat orders that are forgotten.
const DONE_MAX: usize = 16_384;
/// Finished orders and damaged blocks in one heartbeat.
const HEARTBEAT_LIST_MAX: usize = 1024;
const _: () = assert!(HEARTBEAT_LIST_MAX <= DONE_MAX);
/// Before it first registered, a server that is turned away this often as one of another cluster gives up. More than
/// once, because lists of metadata servers are sometimes wrong for a moment while a cluster is moved.
const STRANGER_MAX: u32 = 10;
/// After so many rounds without an answer the operator is told what may have happened.
const MISSED_ROUNDS: u32 = 4;
/// A server that points to a leader is believed this often in a row before the next pause.
const HOPS_MAX: u32 = 3;

#[derive(Debug)]
enum Phase {
    /// Which start of the store this is has yet to become durable: nobody may hear of it.
    Starting,
    Pause {
        until: Instant,
    },
    Connecting {
        link: LinkId,
        since: Instant,
    },
    Up {
        link: LinkId,
    },
}

#[derive(Debug)]
enum Asked {
    Register,
    Heartbeat {
        done: usize,
        damaged: usize,
    },
    Report {
        last: bool,
    },
    /// A step of the comparison, and the copies that it lists.
    Comparison {
        listed: Vec<ChunkId>,
    },
    Created {
        listed: Vec<ChunkId>,
    },
    Mark {
        durable: u64,
    },
    Unreadable,
    Busy,
    Topology,
    Gone,
}

/// State of the link.
#[derive(Debug)]
pub(super) struct MdsLink {
    cs: Option<CsId>,
    /// Number of this disk among those this server had.
    pub disk: u32,
    phase: Phase,
    redial: Redial,
    /// When the link was last looked at for being stuck.
    looked: Instant,
    detour: Detour,
    /// The call of a report on the network, until it is answered.
    network_report: Option<u64>,
    /// Addresses of all metadata servers, as they told them last.
    servers: Vec<SocketAddr>,
    /// Numbers of replaced disks, as they told them since this start.
    disks: Option<Vec<(CsId, u32)>>,
    /// They may have changed; and when they may be asked for.
    topology_wanted: bool,
    topology_at: Instant,
    /// Attempts without a leader to turn to.
    target: usize,
    /// Named by a follower.
    leader: Option<SocketAddr>,
    hops: u32,
    /// Times a metadata server of another cluster answered.
    strangers: u32,
    /// Attempts since a metadata server of this cluster was last reached.
    missed: u32,
    backoff: Duration,
    registered: bool,
    ever_registered: bool,
    /// The label that says so is being written: nothing is asked meanwhile.
    labelling: bool,
    /// The highest log sequence number told to be durable, and when the next may be told.
    marked: u64,
    mark_at: Instant,
    /// What finished orders rest on: it is told before them.
    relied_on: u64,
    /// The call that tells it before a planned stop, until it is answered.
    last_mark: Option<u64>,
    /// The periodic mark that the leader has yet to log: its call, and what it tells.
    periodic_mark: Option<(u64, u64)>,
    /// The level of the cluster, as told with heartbeats; and when it may be told next how busy this server is.
    pub level: Level,
    busy_at: Instant,
    hot_at: Instant,
    /// Volumes up to this one were looked at for those that were deleted; and when to go on.
    swept: VolumeId,
    sweep_at: Instant,
    next_id: u64,
    /// The call that is waited for, and when it was sent.
    outstanding: Option<(u64, Asked, Instant)>,
    /// When the last frame came, or that call was sent; and when the last ping was.
    heard: Instant,
    pinged: Instant,
    /// Calls in a row that could not be served for now, and when the next may be sent.
    put_off: u32,
    /// The leader is too busy for finished orders. One heartbeat goes without them, and fetches the new ones.
    withholds_done: bool,
    ask_at: Instant,
    /// Where the link goes.
    addr: Option<SocketAddr>,
    heartbeat_at: Instant,
    report_at: Instant,
    /// Copies still to be reported, ascending; and the highest id reported so far.
    report: Option<(VecDeque<ChunkId>, ChunkId)>,
    comparison: Comparison,
    /// Copies made since the last report began, and when to tell of them.
    created: BTreeSet<ChunkId>,
    created_due: Instant,
    done: VecDeque<OrderDone>,
    damaged: VecDeque<(ChunkId, u32)>,
    /// Told before the end of the order that found them.
    unreadable: VecDeque<UnreadableBlocks>,
    /// Something changed that a heartbeat should tell now.
    urgent: bool,
    last_trouble: String,
}

impl MdsLink {
    pub(super) fn new(cs: Option<CsId>, servers: Vec<SocketAddr>) -> Self {
        Self {
            cs,
            disk: 0,
            phase: Phase::Starting,
            redial: Redial::default(),
            looked: Instant(0),
            detour: Detour::default(),
            network_report: None,
            servers,
            disks: None,
            topology_wanted: false,
            topology_at: Instant(0),
            target: 0,
            leader: None,
            hops: 0,
            strangers: 0,
            missed: 0,
            backoff: BACKOFF[0],
            registered: false,
            ever_registered: false,
            labelling: false,
            marked: 0,
            mark_at: Instant(0),
            relied_on: 0,
            last_mark: None,
            periodic_mark: None,
            level: Level::FIRST,
            busy_at: Instant(0),
            hot_at: Instant(0),
            swept: VolumeId(0),
            sweep_at: Instant(0),
            next_id: 1,
            outstanding: None,
            heard: Instant(0),
            pinged: Instant(0),
            put_off: 0,
            withholds_done: false,
            ask_at: Instant(0),
            addr: None,
            heartbeat_at: Instant(0),
            report_at: Instant(0),
            report: None,
            comparison: Comparison::default(),
            created: BTreeSet::new(),
            created_due: Instant(0),
            done: VecDeque::new(),
            damaged: VecDeque::new(),
            unreadable: VecDeque::new(),
            urgent: false,
            last_trouble: String::new(),
        }
    }

    pub(super) fn cs(&self) -> Option<CsId> {
        self.cs
    }

    pub(super) fn servers(&self) -> &[SocketAddr] {
        &self.servers
    }

    pub(super) fn disks(&self) -> Option<&[(CsId, u32)]> {
        self.disks.as_deref()
    }

    /// All addresses there are to try.
    fn known(&self, configured: &[SocketAddr]) -> BTreeSet<SocketAddr> {
        self.servers.iter().chain(configured).copied().collect()
    }

    /// The address to try next: those the metadata servers told in turn, and one of the others after each round.
    /// The one that has just failed loses its turn: two timeouts in a row outlast the patience of a new leader.
    fn next_address(&mut self, configured: &[SocketAddr]) -> Option<SocketAddr> {
        let next = self.take_turn(configured);
        if next == self.addr { self.take_turn(configured) } else { next }
    }

    fn take_turn(&mut self, configured: &[SocketAddr]) -> Option<SocketAddr> {
        let others: Vec<SocketAddr> = configured.iter().copied().filter(|addr| !self.servers.contains(addr)).collect();
        let round = self.servers.len() + usize::from(!others.is_empty());
        let nth = self.target;
        self.target = self.target.wrapping_add(1);
        let rounds = nth.checked_div(round)?;
        let place = nth % round;
        Some(self.servers.get(place).copied().unwrap_or_else(|| others[rounds % others.len()]))
    }

    /// The nonce of this start is durable.
    pub(super) fn begin(&mut self, now: Now) {
        self.phase = Phase::Pause { until: now.mono };
    }

    /// True until the call before a planned stop is answered.
    pub(super) fn is_telling(&self) -> bool {
        self.last_mark.is_some()
    }

    /// The highest log sequence number told to be durable.
    pub(super) fn marked(&self) -> u64 {
        self.marked
    }

    /// A copy is complete with this much of the log. Others may be deleted for it: a store with less must be found out.
    pub(super) fn rely_on(&mut self, lsn: u64) {
        self.relied_on = self.relied_on.max(lsn);
    }

    /// The label of the store is written, or cannot be.
    pub(super) fn label_written(&mut self) {
        self.labelling = false;
    }

    pub(super) fn heartbeat_now(&mut self) {
        self.urgent = true;
    }

    /// Remembers a copy that was made and is durable, for a report soon.
    pub(super) fn note_created(&mut self, now: Now, chunk: ChunkId) {
        if self.created.is_empty() {
            self.created_due = now.mono + CREATED_WAIT;
        }
        if self.created.len() < CREATED_MAX {
            self.created.insert(chunk);
            assert!(self.created.len() <= CREATED_MAX, "{} new copies wait", self.created.len());
        } else {
            self.comparison.lists_soon();
        }
    }

    /// A copy came into being. A report that is under way was begun without it, and would call it missing.
    pub(super) fn add_to_report(&mut self, chunk: ChunkId) {
        self.comparison.add(chunk);
        if let Some((ids, after)) = &mut self.report
            && chunk > *after
            && let Err(at) = ids.binary_search(&chunk)
        {
            ids.insert(at, chunk);
        }
    }

    /// Remembers the end of an order for the next heartbeat.
    pub(super) fn order_done(&mut self, done: OrderDone) {
        if self.done.len() < DONE_MAX {
            self.done.push_back(done);
            assert!(self.done.len() <= DONE_MAX, "{} finished orders wait", self.done.len());
        }
        self.urgent = true;
    }

    /// Remembers a damaged block; false when it is known already.
    pub(super) fn note_damaged(&mut self, chunk: ChunkId, block: u32) -> bool {
        if self.damaged.contains(&(chunk, block)) || self.damaged.len() >= super::DAMAGED_MAX {
            return false;
        }
        self.damaged.push_back((chunk, block));
        assert!(self.damaged.len() <= super::DAMAGED_MAX, "{} damaged blocks wait", self.damaged.len());
        true
    }

    /// Remembers blocks that no replica could give. What does not fit is found again by the next check.
    pub(super) fn note_unreadable(&mut self, mut blocks: UnreadableBlocks) {
        blocks.runs = crate::blocks::widen_runs(&blocks.runs, LOST_RUNS_MAX);
        if self.unreadable.len() < super::DAMAGED_MAX {
            self.unreadable.push_back(blocks);
        }
        assert!(self.unreadable.len() <= super::DAMAGED_MAX, "{} reports of lost blocks wait", self.unreadable.len());
        self.urgent = true;
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        match &self.phase {
            // The answer of the store comes with a turn of its own.
            Phase::Starting => None,
            Phase::Pause { until } => Some(*until),
            Phase::Connecting { since, .. } => Some(*since + CONNECT_MAX),
            Phase::Up { .. } => Some(match &self.outstanding {
                Some(_) => self.ping_at().min(self.heard + ANSWER_PATIENCE).min(self.look_at()),
                // Here too.
                None if self.labelling => self.heartbeat_at,
                None if self.put_off > 0 => self.ask_at,
                None if self.urgent => Instant(0),
                None => self.comparison.wake_at().map_or(self.heartbeat_at, |at| at.min(self.heartbeat_at)),
            }),
        }
    }

    fn ping_at(&self) -> Instant {
        self.heard.max(self.pinged) + PING_EVERY
    }

    fn is_link(&self, link: LinkId) -> bool {
        matches!(&self.phase, Phase::Connecting { link: own, .. } | Phase::Up { link: own } if *own == link)
    }
}

impl CsCore {
    /// Begins a round of digests or of lists as if its time had come. For checkers.
    pub fn compare_soon(&mut self, listed: bool) {
        if listed {
            self.mds.comparison.lists_soon()
        } else {
            self.mds.comparison.digests_soon()
        }
        self.mds.report_at = Instant(0);
    }

    /// Changes the store, and tells nobody. For checkers.
    pub fn tamper(&mut self, request: cairn_store::StoreRequest) {
        self.submit(super::Pending::Nothing, request);
    }

    /// Starts whatever is due on the link.
    pub(super) fn mds_turn(&mut self, now: Now, out: &mut Effects) {
        match self.mds.phase {
            Phase::Pause { until } if now.mono >= until => self.mds_connect(now, out),
            Phase::Connecting { since, .. } if now.mono >= since + CONNECT_MAX => {
                self.mds.note_unreachable(now.mono);
                self.mds_give_up(now, "no connection in time", out)
            }
            Phase::Up { link } => {
                self.redial_mds(now, out);
                self.report_network(now, link, out);
                self.mds_ask(now, link, out);
            }
            Phase::Starting | Phase::Pause { .. } | Phase::Connecting { .. } => {}
        }
    }

    fn mds_connect(&mut self, now: Now, out: &mut Effects) {
        let leader = self.mds.leader.take();
        let Some(addr) = leader.or_else(|| self.mds.next_address(&self.config.mds)) else {
            self.mds.phase = Phase::Pause { until: now.mono + BACKOFF[1] };
            return;
        };
        let link = self.new_link();
        self.mds.addr = Some(addr);
        self.mds.phase = Phase::Connecting { link, since: now.mono };
        out.net.push(NetEffect::Connect { link, addr });
    }

    fn mds_ask(&mut self, now: Now, link: LinkId, out: &mut Effects) {
        if let Some((_, _, sent)) = self.mds.outstanding {
            let call_max = if planted!("cs_leaves_a_busy_leader") { ANSWER_PATIENCE } else { CALL_MAX };
            if now.mono >= self.mds.heard + ANSWER_PATIENCE || now.mono >= sent + call_max {
                self.mds.note_silent(now.mono);
                self.mds_give_up(now, "no answer in time", out);
            } else if now.mono >= self.mds.ping_at() {
                self.mds.pinged = now.mono;
                self.mds_send(now, link, MdsRequest::MdsStatus, out);
            }
            return;
        }
        if now.mono < self.mds.ask_at {
            return;
        }
        if self.mds.labelling {
            self.mds.heartbeat_at = now.mono + HEARTBEAT_EVERY;
            return;
        }
        let is_batched = self.may_say(Level::COMPARISON);
        if is_batched {
            self.send_periodic_mark(now, link, out);
        }
        let (asked, request) = match self.mds.cs.filter(|_| self.mds.registered) {
            None => (Asked::Register, self.registration()),
            Some(cs) if self.mds.marked < self.mds.relied_on => self.mark(cs, false),
            Some(cs) if let Some(blocks) = self.mds.unreadable.front().cloned() => {
                (Asked::Unreadable, MdsRequest::Damage(DamageRequest::Unreadable { cs, boot: self.boot, blocks }))
            }
            Some(cs) if self.mds.urgent || now.mono >= self.mds.heartbeat_at => {
                self.mds.urgent = false;
                self.mds.heartbeat_at = now.mono + HEARTBEAT_EVERY;
                self.heartbeat(cs)
            }
            Some(_) if self.mds.topology_wanted && now.mono >= self.mds.topology_at => {
                self.mds.topology_wanted = false;
                self.mds.topology_at = now.mono + TOPOLOGY_EVERY;
                (
                    Asked::Topology,
                    if self.may_say(Level::COMPARISON) { MdsRequest::MdsTopology } else { MdsRequest::Topology },
                )
            }
            Some(cs) if !is_batched && self.is_mark_due(now) => {
                self.mds.mark_at = now.mono + MARK_EVERY;
                self.mark(cs, false)
            }
            Some(cs) if self.may_say(Level::BUSY) && now.mono >= self.mds.busy_at && self.busy.is_news() => {
                self.mds.busy_at = now.mono + BUSY_EVERY;
                (Asked::Busy, MdsRequest::CsBusy { cs, busy: self.busy.tell() })
            }
            Some(cs) if self.may_say(Level::BUSY) && now.mono >= self.mds.hot_at => {
                self.mds.hot_at = now.mono + HOT_EVERY;
                match self.hot.take(&self.busy) {
                    chunks if chunks.is_empty() => return,
                    chunks => (Asked::Busy, MdsRequest::CsHot { cs, chunks }),
                }
            }
            Some(cs) => match self.report_page(now, cs).or_else(|| self.sweep(now)) {
                Some(page) => page,
                None => return,
            },
        };
        let id = self.mds_send(now, link, request, out);
        (self.mds.outstanding, self.mds.heard) = (Some((id, asked, now.mono)), now.mono);
    }

    /// What came with a level is said only to a cluster at that level (I15).
    pub(super) fn may_say(&self, what: Level) -> bool {
        let level = if planted!("used_before_finalize") { self.config.level } else { self.mds.level };
        level >= what
    }

    fn mds_send(&mut self, now: Now, link: LinkId, request: MdsRequest, out: &mut Effects) -> u64 {
        let id = self.mds.next_id;
        self.mds.next_id += 1;
        let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: now.wall_ns, request };
        out.send(link, FrameKind::MdsCall, id, cairn_wire::encode(&call));
        id
    }

    /// Sends a metric report, if this server is registered with a cluster that takes them. The answer is ignored.
    pub fn send_metrics(&mut self, now: Now, source: String, body: Vec<u8>, out: &mut Effects) {
        if let Phase::Up { link } = self.mds.phase
            && self.mds.registered
            && self.may_say(Level::SERVICES)
        {
            self.mds_send(now, link, MdsRequest::Service(ServiceRequest::Report { source, body }), out);
        }
    }

    fn mark(&self, cs: CsId, stopping: bool) -> (Asked, MdsRequest) {
        let durable = self.store.durable_lsn();
        (Asked::Mark { durable }, MdsRequest::CsMark { cs, boot: self.boot, durable, stopping })
    }

    fn is_mark_due(&self, now: Now) -> bool {
        self.store.durable_lsn() > self.mds.marked && now.mono >= self.mds.mark_at
    }

    /// The leader collects these for a while, so other calls do not wait for the answer.
    fn send_periodic_mark(&mut self, now: Now, link: LinkId, out: &mut Effects) {
        if let Some(cs) = self.mds.cs.filter(|_| self.mds.registered && self.mds.periodic_mark.is_none())
            && self.is_mark_due(now)
        {
            self.mds.mark_at = now.mono + MARK_EVERY;
            let durable = self.store.durable_lsn();
            let id = self.mds_send(now, link, MdsRequest::CsDurable { cs, boot: self.boot, durable }, out);
            self.mds.periodic_mark = Some((id, durable));
        }
    }

    /// Before a planned stop: what is durable by now.
    pub(super) fn mds_last_mark(&mut self, now: Now, out: &mut Effects) {
        if let (Phase::Up { link }, Some(cs), true) = (&self.mds.phase, self.mds.cs, self.mds.registered) {
            let link = *link;
            let (_, request) = self.mark(cs, true);
            self.mds.last_mark = Some(self.mds_send(now, link, request, out));
        }
    }

    fn registration(&self) -> MdsRequest {
        let durable = Lineage::decode(&self.store.label()) == self.lineage;
        assert!(durable || self.failed.is_some(), "I7: a start is told before it is durable: {:?}", self.lineage);
        MdsRequest::CsJoin {
            server: CsProfile {
                cs: self.mds.cs,
                store: self.config.store,
                addr: self.config.addr,
                location: self.config.location.clone(),
                tier: self.config.tier,
                capacity: self.stats().capacity,
                repository: self.config.repository.clone(),
            },
            lineage: self.lineage.told(self.boot),
        }
    }

    fn heartbeat(&mut self, cs: CsId) -> (Asked, MdsRequest) {
        let done_max = if std::mem::take(&mut self.mds.withholds_done) { 0 } else { HEARTBEAT_LIST_MAX };
        let done: Vec<OrderDone> = self.mds.done.iter().take(done_max).cloned().collect();
        let damaged: Vec<(ChunkId, u32)> = self.mds.damaged.iter().take(HEARTBEAT_LIST_MAX).copied().collect();
        let asked = Asked::Heartbeat { done: done.len(), damaged: damaged.len() };
        let failed = self.failed.clone();
        (asked, MdsRequest::CsHeartbeat { cs, boot: self.boot, stats: self.stats(), done, damaged, failed })
    }

    /// The next piece of the chunk report, when one is due.
    fn report_page(&mut self, now: Now, cs: CsId) -> Option<(Asked, MdsRequest)> {
        if self.may_say(Level::COMPARISON) {
            self.mds.report = None;
            return self.comparison_step(now, cs);
        }
        if self.mds.report.is_none() {
            if self.failed.is_some() {
                return None;
            }
            if now.mono < self.mds.report_at {
                return self.created_page(now, cs);
            }
            self.mds.created.clear();
            let mut ids: Vec<ChunkId> = self.store.chunks().map(|(chunk, _)| chunk).collect();
            ids.sort_unstable();
            self.mds.report = Some((ids.into(), ChunkId(0)));
        }
        let (ids, after) = self.mds.report.as_mut().expect("made above");
        let page: Vec<ChunkId> = ids.drain(..ids.len().min(report_page())).collect();
        let from = *after;
        let last = ids.is_empty();
        *after = page.last().copied().unwrap_or(from);
        // Chunks made or deleted meanwhile: what is gone is left out, what is new is left for the next report.
        let chunks: Vec<ChunkReport> = page.iter().filter_map(|chunk| self.chunk_report(*chunk)).collect();
        Some((Asked::Report { last }, MdsRequest::CsReport { cs, after: from, chunks, last }))
    }

    /// The copies just made, or else the next step of the comparison.
    fn comparison_step(&mut self, now: Now, cs: CsId) -> Option<(Asked, MdsRequest)> {
        if self.failed.is_some() {
            self.mds.comparison.abandon();
            return None;
        }
        let listed = self.settled_created(now, RANGE_REPLICAS_MAX);
        if !listed.is_empty() {
            self.mds.created_due = now.mono + CREATED_WAIT;
            let present = listed.iter().filter_map(|chunk| self.chunk_report(*chunk)).collect();
            let request =
                ReplicaRequest::Differences { cs, boot: self.boot, upto: ChunkId(0), present, missing: vec![] };
            return Some((Asked::Created { listed }, MdsRequest::Replicas(request)));
        }
        let mut comparison = std::mem::take(&mut self.mds.comparison);
        comparison.begin_if_due(now.mono, || self.store.chunks().map(|(chunk, _)| chunk).collect());
        let request =
            comparison.request(now.mono, (cs, self.boot), &self.mds.created, |chunk| self.chunk_report(chunk));
        self.mds.comparison = comparison;
        let listed = match request.as_ref()? {
            ReplicaRequest::List { chunks, .. } | ReplicaRequest::Differences { present: chunks, .. } => {
                chunks.iter().map(|report| report.chunk).collect()
            }
            _ => Vec::new(),
        };
        Some((Asked::Comparison { listed }, MdsRequest::Replicas(request?)))
    }

    fn chunk_report(&self, chunk: ChunkId) -> Option<ChunkReport> {
        let info = self.store.chunk(chunk)?;
        let version = super::data::trusted_version(self, chunk, info.version);
        Some(ChunkReport { chunk, version })
    }

    /// The first of the copies just made that may be told, when that is due.
    ///
    /// A copy is told only when all writes to it are settled: then every replica of the chunk has it, and a chunk that
    /// is known to have been created is missed by nobody.
    fn settled_created(&mut self, now: Now, limit: usize) -> Vec<ChunkId> {
        if self.mds.created.is_empty() || now.mono < self.mds.created_due {
            return Vec::new();
        }
        self.mds.created.retain(|chunk| self.store.chunk(*chunk).is_some());
        let mut tails = BTreeMap::new();
        let is_settled = |chunk: &ChunkId| {
            self.store.chunk(*chunk).is_some_and(|info| {
                let unsettled: &BTreeSet<ChunkId> = tails
                    .entry(info.volume)
                    .or_insert_with(|| self.store.tail(info.volume).map(|entry| entry.chunk).collect());
                info.mapped_blocks > 0 && !unsettled.contains(chunk)
            })
        };
        let settled: Vec<ChunkId> = self.mds.created.iter().copied().filter(is_settled).take(limit).collect();
        if settled.is_empty() {
            self.mds.created_due = now.mono + CREATED_WAIT;
        }
        settled
    }

    /// A piece of a report with neighbours among the copies just made. Its range holds nothing else, so it says of no
    /// other copy that it is missing.
    fn created_page(&mut self, now: Now, cs: CsId) -> Option<(Asked, MdsRequest)> {
        let settled = self.settled_created(now, report_page());
        let page = settled.chunk_by(|last, next| last.0 + 1 == next.0).next()?;
        for chunk in page {
            self.mds.created.remove(chunk);
        }
        let after = ChunkId(page.first()?.0.saturating_sub(1));
        let chunks = page.iter().filter_map(|chunk| self.chunk_report(*chunk)).collect();
        Some((Asked::Report { last: false }, MdsRequest::CsReport { cs, after, chunks, last: false }))
    }

    /// Asks which volumes without chunks here were deleted. Their fences outlive their last chunk, since a volume may
    /// come back to this server; only the metadata servers know when nobody will ask for them again.
    fn sweep(&mut self, now: Now) -> Option<(Asked, MdsRequest)> {
        if !self.may_say(Level::BUSY) || now.mono < self.mds.sweep_at || self.failed.is_some() {
            return None;
        }
        let page: Vec<VolumeId> = self.store.volumes(self.mds.swept).take(sweep_page()).collect();
        let is_end = page.len() < sweep_page();
        self.mds.swept = page.last().copied().filter(|_| !is_end).unwrap_or_default();
        self.mds.sweep_at = now.mono + if is_end { SWEEP_EVERY } else { HEARTBEAT_EVERY };
        let volumes: Vec<VolumeId> =
            page.into_iter().filter(|volume| self.store.chunks_of(*volume).next().is_none()).collect();
        (!volumes.is_empty()).then_some((Asked::Gone, MdsRequest::VolumesGone { volumes }))
    }

    /// True when the link is the one to the metadata servers.
    pub(super) fn mds_up(&mut self, now: Now, link: LinkId, level: Level, out: &mut Effects) -> bool {
        if let Some(addr) = self.mds.redial.take(link)
            && !self.switch_mds_link(now, link, addr, out)
        {
            return true;
        }
        if !self.mds.is_link(link) {
            return false;
        }
        self.ask_for_relay(now, link, level, out);
        self.mds.phase = Phase::Up { link };
        self.mds.missed = 0;
        self.mds.registered = false;
        self.mds.outstanding = None;
        self.mds.heartbeat_at = now.mono;
        true
    }

    /// True when the link was the one to the metadata servers.
    pub(super) fn mds_down(&mut self, now: Now, link: LinkId, reason: &LinkError, out: &mut Effects) -> bool {
        if !self.mds.is_link(link) {
            return self.mds.redial.take(link).is_some();
        }
        self.mds.note_link_failed(now.mono);
        // A link that was reset says nothing against its leader, unlike one that fell silent.
        self.mds.leader = self.mds.addr.filter(|_| self.mds.registered);
        self.mds_pause(now, &reason.to_string(), out);
        if self.mds.leader.is_some() {
            self.mds.phase = Phase::Pause { until: now.mono };
            self.mds.backoff = BACKOFF[0];
        }
        let is_stranger =
            matches!(reason, LinkError::Auth(AuthError::ClusterId { .. } | AuthError::ClusterName { .. }));
        if is_stranger && !self.mds.ever_registered {
            self.mds.strangers += 1;
            if self.mds.strangers >= STRANGER_MAX {
                let reason = format!(
                    "this chunk server belongs to cluster {}, and no metadata server of it was found: {reason} If \
                     the old cluster is gone, create a new chunk server in a new directory; otherwise correct the \
                     addresses in bs.list",
                    self.config.cluster
                );
                self.stop(reason, out);
            }
        }
        true
    }

    fn mds_give_up(&mut self, now: Now, reason: &str, out: &mut Effects) {
        if let Phase::Connecting { link, .. } | Phase::Up { link } = self.mds.phase {
            out.net.push(NetEffect::Close { link });
        }
        self.mds_pause(now, reason, out);
    }

    fn mds_pause(&mut self, now: Now, reason: &str, out: &mut Effects) {
        if self.mds.last_trouble != reason {
            self.mds.last_trouble = reason.to_owned();
            out.log.push(format!("the link to the metadata servers: {reason}"));
        }
        self.mds.missed = self.mds.missed.saturating_add(1);
        if self.mds.missed == MISSED_ROUNDS * self.mds.known(&self.config.mds).len().max(1) as u32 {
            let known: Vec<String> = self.mds.known(&self.config.mds).iter().map(SocketAddr::to_string).collect();
            out.log.push(format!(
                "none of the known metadata servers is reachable ({}); if all were replaced while this server was \
                 down, add a current one to bs.list (cairn node auth -b ADDRESS) and restart this server",
                known.join(", ")
            ));
        }
        let jitter = Duration::from_nanos(self.rng.below(self.mds.backoff.as_nanos() as u64 / 4 + 1));
        // An attempt that hung was pause enough.
        let since = match self.mds.phase {
            Phase::Connecting { since, .. } => since,
            Phase::Up { .. } if self.mds.outstanding.is_some() => self.mds.heard,
            _ => now.mono,
        };
        self.mds.phase = Phase::Pause { until: now.mono.max(since + self.mds.backoff + jitter) };
        self.mds.hops = 0;
        self.mds.backoff = (self.mds.backoff * 2).min(BACKOFF[1]);
        self.forget_mds_link(now, out);
    }

    /// Nothing that was asked over the link will be answered.
    fn forget_mds_link(&mut self, now: Now, out: &mut Effects) {
        self.stop_mds_redial(out);
        self.mds.detour.link_ended(now.mono);
        self.mds.network_report = None;
        self.reporter.link_ended(now.mono);
        self.mds.registered = false;
        self.mds.outstanding = None;
        (self.mds.put_off, self.mds.ask_at) = (0, Instant(0));
        self.mds.last_mark = None;
        self.mds.periodic_mark = None;
        self.mds.report = None;
    }

    /// The leader is busy. Closing the link would cost it a handshake, and this server its grace.
    fn mds_ask_later(&mut self, now: Now, asked: &Asked, pause: Duration, put_off: u32) {
        let jitter = Duration::from_nanos(self.rng.below(pause.as_nanos() as u64 / 2));
        (self.mds.put_off, self.mds.ask_at) = (put_off, now.mono + pause / 2 + jitter);
        self.mds.urgent = true;
        if matches!(asked, Asked::Report { .. }) {
            (self.mds.report, self.mds.report_at) = (None, now.mono);
        }
    }

    /// Leaves for the leader a follower named, at once unless the servers send us round in circles.
    fn mds_follow(&mut self, now: Now, leader: Option<SocketAddr>, out: &mut Effects) {
        if let Phase::Up { link } = self.mds.phase {
            out.net.push(NetEffect::Close { link });
        }
        // Being sent on to the leader is no trouble, so it gets no line in the log.
        const REASON: &str = "asked a follower";
        REASON.clone_into(&mut self.mds.last_trouble);
        let hops = self.mds.hops + 1;
        self.mds_pause(now, REASON, out);
        self.mds.leader = leader;
        if let Some(leader) = leader {
            self.mds.detour.note_leader(leader);
        }
        if leader.is_some() && hops <= HOPS_MAX {
            self.mds.hops = hops;
            self.mds.phase = Phase::Pause { until: now.mono };
            self.mds_connect(now, out);
        }
    }

    /// True when the frame came over the link to the metadata servers.
    pub(super) fn mds_frame(&mut self, now: Now, link: LinkId, frame: &Frame, out: &mut Effects) -> bool {
        if !self.mds.is_link(link) {
            return false;
        }
        self.mds.heard = now.mono;
        self.stop_mds_redial(out);
        let problem = match frame.kind {
            FrameKind::MdsReply if frame.id == RELAY_ID => {
                self.mds.detour.note_relayed();
                None
            }
            FrameKind::MdsPush => match cairn_wire::decode::<Push>("push", &frame.prefix) {
                Ok(Push::OrdersWaiting) => {
                    self.mds.urgent = true;
                    None
                }
                Ok(Push::TopologyChanged) => {
                    self.mds.topology_wanted = true;
                    None
                }
                Ok(_) => None,
                Err(error) => Some(error.to_string()),
            },
            FrameKind::MdsReply => match cairn_wire::decode("metadata server reply", &frame.prefix) {
                Ok(reply) if self.mds.network_report == Some(frame.id) => {
                    self.on_network_answer(now, reply, out);
                    None
                }
                Ok(reply) => {
                    // If it was refused, the next heartbeat will tell why.
                    if let Some((_, durable)) = self.mds.periodic_mark.take_if(|(id, _)| *id == frame.id)
                        && reply == Ok(MdsReply::Done)
                    {
                        self.mds.marked = self.mds.marked.max(durable);
                    }
                    match self.mds.outstanding.take() {
                        Some((id, asked, _)) if id == frame.id => self.mds_answered(now, asked, reply, out),
                        other => self.mds.outstanding = other,
                    }
                    self.mds.last_mark.take_if(|id| *id == frame.id);
                    None
                }
                Err(error) => Some(error.to_string()),
            },
            kind => Some(format!("unexpected frame of kind {kind:?}")),
        };
        if let Some(problem) = problem {
            self.mds_give_up(now, &problem, out);
        }
        true
    }

    fn mds_answered(&mut self, now: Now, asked: Asked, reply: Result<MdsReply, MdsError>, out: &mut Effects) {
        let put_off = std::mem::take(&mut self.mds.put_off);
        match (asked, reply) {
            (Asked::Register, Ok(MdsReply::CsRegistered { cs, cluster, disk })) => {
                if cluster != self.config.cluster || self.mds.cs.is_some_and(|own| own != cs) {
                    let own = self.config.cluster;
                    let reason = format!(
                        "the metadata servers identify as cluster {cluster} and call this server {cs}, but its store \
                         belongs to cluster {own}; check the server directory and the addresses of the metadata \
                         servers"
                    );
                    return self.stop(reason, out);
                }
                (self.mds.cs, self.mds.disk) = (Some(cs), disk);
                if !self.lineage.is_acknowledged() && self.failed.is_none() {
                    self.mds.labelling = true;
                    return self.write_label(self.lineage.acknowledge(disk), true);
                }
                if !self.mds.ever_registered {
                    out.log.push(format!("registered as {cs}"));
                }
                self.admitted |= self.lineage.is_acknowledged();
                self.mds.registered = true;
                self.reporter.report_soon(now.mono);
                self.mds.ever_registered = true;
                self.mds.hops = 0;
                self.mds.backoff = BACKOFF[0];
                self.mds.last_trouble.clear();
                self.mds.urgent = true;
                self.mds.topology_wanted = true;
                self.mds.report_at = now.mono;
                self.mds.report = None;
            }
            (Asked::Heartbeat { done, damaged }, Ok(MdsReply::Orders(orders))) => {
                self.mds.done.drain(..done);
                self.mds.damaged.drain(..damaged);
                self.mds.urgent |= !self.mds.done.is_empty();
                self.take_orders(now, orders, out);
            }
            (Asked::Report { last }, Ok(MdsReply::Orders(orders))) => {
                if last {
                    self.mds.report = None;
                    self.mds.report_at = now.mono + REPORT_EVERY;
                }
                self.take_orders(now, orders, out);
            }
            (Asked::Created { listed }, Ok(MdsReply::Replicas(_))) => {
                self.mds.created.retain(|chunk| listed.binary_search(chunk).is_err());
            }
            (Asked::Comparison { listed }, Ok(MdsReply::Replicas(reply))) => {
                if let ReplicaReply::Compared { upto } = reply {
                    self.mds.created.retain(|chunk| *chunk > upto || listed.binary_search(chunk).is_err());
                }
                self.mds.comparison.answered(now.mono, &reply);
            }
            (Asked::Unreadable, Ok(MdsReply::Done) | Err(MdsError::Refused(_))) => {
                drop(self.mds.unreadable.pop_front())
            }
            (Asked::Mark { durable }, Ok(MdsReply::Done)) => self.mds.marked = self.mds.marked.max(durable),
            (Asked::Topology, Ok(MdsReply::Topology { mds, disks, .. })) if !mds.is_empty() => {
                self.mds.disks = Some(disks);
                if planted!("servers_of_the_start_only") {
                    return;
                }
                self.mds.servers = mds.iter().map(|info| info.addr).take(SERVERS_MAX).collect();
            }
            (Asked::Gone, Ok(MdsReply::VolumesGone { volumes })) => {
                volumes.into_iter().for_each(|volume| self.control(now, volume, Control::Forget, out));
            }
            (_, Ok(MdsReply::CsTurnedAway { reason })) => {
                self.mds_give_up(now, "rejected", out);
                self.stop(reason, out);
            }
            (_, Err(MdsError::NotLeader { leader })) => self.mds_follow(now, leader, out),
            (asked, Err(MdsError::Busy { retry_after_ms })) => {
                self.mds.withholds_done = matches!(asked, Asked::Heartbeat { .. });
                let pause = Duration::from_millis(retry_after_ms.into()).clamp(BACKOFF[0], PING_EVERY);
                self.mds_ask_later(now, &asked, pause, put_off.max(1));
            }
            // It is told again when it has changed, and they are asked again.
            (Asked::Busy, Ok(MdsReply::Done) | Err(_)) | (Asked::Gone, Err(_)) => {}
            // They are asked again; the link is good for everything else.
            (Asked::Topology, Err(_)) => self.mds.topology_wanted = true,
            (Asked::Register, Err(MdsError::Refused(reason))) if !self.mds.ever_registered => {
                let reason = format!("the metadata servers refuse this chunk server: {reason}");
                self.stop(reason, out);
            }
            (asked, Err(MdsError::Unavailable(_) | MdsError::Unknown)) if put_off < PUT_OFF_MAX => {
                self.mds_ask_later(now, &asked, (BACKOFF[0] * (1 << put_off)).min(PING_EVERY), put_off + 1);
            }
            (_, Err(error)) => self.mds_give_up(now, &error.to_string(), out),
            (asked, Ok(other)) => {
                let name = format!("{other:?}");
                let name = name.split([' ', '(']).next().unwrap_or_default();
                self.mds_give_up(now, &format!("{asked:?} was answered with {name}"), out);
            }
        }
    }
}
