//! The link to the metadata servers: registration, heartbeats, chunk reports, orders.
//!
//! Copies just made are reported within seconds, and all copies are compared hourly ([`super::comparison`]), or below
//! level 4 reported in full. One call is outstanding at a time, beside the periodic mark. A follower
//! names the leader; when nobody answers, the addresses that the metadata servers told last are tried in turn, and
//! after each round of them one of those configured, with a bounded, growing pause. So a server finds the group however
//! often its members were replaced, as long as it heard of some of the present ones.
//! Data requests never wait for any of this.

mod connection;
mod link_watch;
mod reports;

use super::CsConfig;
use super::admission::Admission;
use super::comparison::Comparison;
use super::health::Health;
use super::incomplete::IncompleteReplicas;
use super::storage::Storage;
use super::traffic::Traffic;
use crate::lineage::Lineage;
use crate::links::LinkIds;
use cairn_stdx::{Rng, limit, planted};
use cairn_store::Store;
use cairn_types::{ChunkId, ClientId, CsId, Duration, Instant, Level, VolumeId};
use cairn_wire::mds::damage::{DamageRequest, LOST_RUNS_MAX, UnreadableBlocks};
use cairn_wire::mds::replicas::ReplicaReply;
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::{Call, CsOrder, CsProfile, MdsError, MdsReply, MdsRequest, OrderDone, Push};
use cairn_wire::reach::{Detour, RELAY_ID, Redial, Reporter};
use cairn_wire::{Effects, Frame, FrameKind, LinkId, Now};
use std::collections::{BTreeSet, VecDeque};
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
/// Damaged blocks remembered for the next heartbeats.
const DAMAGED_MAX: usize = 1024;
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

/// What the link borrows to describe this server to the cluster.
pub(super) struct MdsContext<'a> {
    pub config: &'a CsConfig,
    pub admission: &'a mut Admission,
    pub storage: &'a mut Storage,
    pub incomplete: &'a IncompleteReplicas,
    pub health: &'a mut Health,
    pub traffic: &'a mut Traffic,
    pub link_ids: &'a mut LinkIds,
    pub rng: &'a mut Rng,
}

/// What a reply asks of the rest of the server.
pub(super) enum MdsWork {
    Orders(Vec<CsOrder>),
    DeletedVolumes(Vec<VolumeId>),
}

pub(super) struct MdsLink {
    cs: Option<CsId>,
    /// Number of this disk among those this server had.
    disk: u32,
    phase: Phase,
    redial: Redial,
    /// When the link was last looked at for being stuck.
    looked: Instant,
    detour: Detour,
    reporter: Reporter,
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
    level: Level,
    /// The level of this release.
    own_level: Level,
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
    pub(super) fn new(config: &CsConfig) -> Self {
        Self {
            cs: config.cs,
            own_level: config.level,
            reporter: Reporter::default(),
            disk: 0,
            phase: Phase::Starting,
            redial: Redial::default(),
            looked: Instant(0),
            detour: Detour::default(),
            network_report: None,
            servers: config.mds_known.clone(),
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
        if self.damaged.contains(&(chunk, block)) || self.damaged.len() >= DAMAGED_MAX {
            return false;
        }
        self.damaged.push_back((chunk, block));
        assert!(self.damaged.len() <= DAMAGED_MAX, "{} damaged blocks wait", self.damaged.len());
        true
    }

    /// Remembers blocks that no replica could give. What does not fit is found again by the next check.
    pub(super) fn note_unreadable(&mut self, mut blocks: UnreadableBlocks) {
        blocks.runs = crate::blocks::widen_runs(&blocks.runs, LOST_RUNS_MAX);
        if self.unreadable.len() < DAMAGED_MAX {
            self.unreadable.push_back(blocks);
        }
        assert!(self.unreadable.len() <= DAMAGED_MAX, "{} reports of lost blocks wait", self.unreadable.len());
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

    pub(super) fn is_link(&self, link: LinkId) -> bool {
        matches!(&self.phase, Phase::Connecting { link: own, .. } | Phase::Up { link: own } if *own == link)
    }

    pub(super) fn disk(&self) -> u32 {
        self.disk
    }

    pub(super) fn set_cluster_level(&mut self, level: Level) {
        self.level = level;
    }

    pub(super) fn check(&self) {
        let is_up = matches!(self.phase, Phase::Up { .. });
        assert!(is_up || !self.registered, "a registration outlived its link");
        assert!(is_up || self.outstanding.is_none(), "a call outlived its link");
        assert!(!self.registered || self.cs.is_some(), "the server is registered without an id");
        if let Some((_, Asked::Heartbeat { done, damaged }, _)) = self.outstanding {
            assert!(done <= self.done.len(), "finished orders were dropped before their heartbeat was answered");
            assert!(damaged <= self.damaged.len(), "damage was dropped before its heartbeat was answered");
        }
    }

    /// Starts whatever is due on the link.
    pub(super) fn turn(&mut self, context: &mut MdsContext<'_>, now: Now, out: &mut Effects) {
        self.reporter.expire(now.mono, false, out);
        match self.phase {
            Phase::Pause { until } if now.mono >= until => self.connect(context.config, context.link_ids, now, out),
            Phase::Connecting { since, .. } if now.mono >= since + CONNECT_MAX => {
                self.note_unreachable(now.mono);
                self.disconnect(context, now, "no connection in time", out)
            }
            Phase::Up { link } => {
                self.redial_if_due(context.config, context.link_ids, now, out);
                self.report_network(now, link, out);
                self.send_next_call(context, now, link, out);
            }
            Phase::Starting | Phase::Pause { .. } | Phase::Connecting { .. } => {}
        }
    }

    fn send_next_call(&mut self, context: &mut MdsContext<'_>, now: Now, link: LinkId, out: &mut Effects) {
        if let Some((_, _, sent)) = self.outstanding {
            let call_max = if planted!("cs_leaves_a_busy_leader") { ANSWER_PATIENCE } else { CALL_MAX };
            if now.mono >= self.heard + ANSWER_PATIENCE || now.mono >= sent + call_max {
                self.note_silent(now.mono);
                self.disconnect(context, now, "no answer in time", out);
            } else if now.mono >= self.ping_at() {
                self.pinged = now.mono;
                self.send(now, link, MdsRequest::MdsStatus, out);
            }
            return;
        }
        if now.mono < self.ask_at {
            return;
        }
        if self.labelling {
            self.heartbeat_at = now.mono + HEARTBEAT_EVERY;
            return;
        }
        let is_batched = self.cluster_supports(Level::COMPARISON);
        if is_batched {
            self.send_periodic_mark(context.storage.store(), context.admission, now, link, out);
        }
        let (asked, request) = match self.cs.filter(|_| self.registered) {
            None => (Asked::Register, self.registration(context)),
            Some(cs) if self.marked < self.relied_on => {
                mark_request(context.storage.store(), context.admission, cs, false)
            }
            Some(cs) if let Some(blocks) = self.unreadable.front().cloned() => (
                Asked::Unreadable,
                MdsRequest::Damage(DamageRequest::Unreadable { cs, boot: context.admission.boot(), blocks }),
            ),
            Some(cs) if self.urgent || now.mono >= self.heartbeat_at => {
                self.urgent = false;
                self.heartbeat_at = now.mono + HEARTBEAT_EVERY;
                self.heartbeat(context, cs)
            }
            Some(_) if self.topology_wanted && now.mono >= self.topology_at => {
                self.topology_wanted = false;
                self.topology_at = now.mono + TOPOLOGY_EVERY;
                (
                    Asked::Topology,
                    if self.cluster_supports(Level::COMPARISON) {
                        MdsRequest::MdsTopology
                    } else {
                        MdsRequest::Topology
                    },
                )
            }
            Some(cs) if !is_batched && self.is_mark_due(context.storage.store(), now) => {
                self.mark_at = now.mono + MARK_EVERY;
                mark_request(context.storage.store(), context.admission, cs, false)
            }
            Some(cs)
                if self.cluster_supports(Level::BUSY)
                    && now.mono >= self.busy_at
                    && context.traffic.has_utilization_changed() =>
            {
                self.busy_at = now.mono + BUSY_EVERY;
                (Asked::Busy, MdsRequest::CsBusy { cs, busy: context.traffic.report_utilization() })
            }
            Some(cs) if self.cluster_supports(Level::BUSY) && now.mono >= self.hot_at => {
                self.hot_at = now.mono + HOT_EVERY;
                match context.traffic.take_hot_chunks() {
                    chunks if chunks.is_empty() => return,
                    chunks => (Asked::Busy, MdsRequest::CsHot { cs, chunks }),
                }
            }
            Some(cs) => match self
                .next_report(context, now, cs)
                .or_else(|| self.sweep(context.storage.store(), context.health, now))
            {
                Some(page) => page,
                None => return,
            },
        };
        let id = self.send(now, link, request, out);
        (self.outstanding, self.heard) = (Some((id, asked, now.mono)), now.mono);
    }

    /// What came with a level is said only to a cluster at that level (I15).
    pub(super) fn cluster_supports(&self, what: Level) -> bool {
        let level = if planted!("used_before_finalize") { self.own_level } else { self.level };
        level >= what
    }

    pub(super) fn send(&mut self, now: Now, link: LinkId, request: MdsRequest, out: &mut Effects) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: now.wall_ns, request };
        out.send(link, FrameKind::MdsCall, id, cairn_wire::encode(&call));
        id
    }

    fn is_mark_due(&self, store: &Store, now: Now) -> bool {
        store.durable_lsn() > self.marked && now.mono >= self.mark_at
    }

    /// The leader collects these for a while, so other calls do not wait for the answer.
    fn send_periodic_mark(&mut self, store: &Store, admission: &Admission, now: Now, link: LinkId, out: &mut Effects) {
        if let Some(cs) = self.cs.filter(|_| self.registered && self.periodic_mark.is_none())
            && self.is_mark_due(store, now)
        {
            self.mark_at = now.mono + MARK_EVERY;
            let durable = store.durable_lsn();
            let id = self.send(now, link, MdsRequest::CsDurable { cs, boot: admission.boot(), durable }, out);
            self.periodic_mark = Some((id, durable));
        }
    }

    /// Before a planned stop: what is durable by now.
    pub(super) fn send_last_mark(&mut self, store: &Store, admission: &Admission, now: Now, out: &mut Effects) {
        if let Phase::Up { link } = self.phase
            && let Some(cs) = self.cs
            && self.registered
        {
            let (_, request) = mark_request(store, admission, cs, true);
            self.last_mark = Some(self.send(now, link, request, out));
        }
    }

    fn registration(&self, context: &mut MdsContext<'_>) -> MdsRequest {
        let durable = Lineage::decode(&context.storage.store().label()) == context.admission.lineage();
        assert!(
            durable || context.health.is_failed(),
            "I7: a start is told before it is durable: {:?}",
            context.admission.lineage()
        );
        MdsRequest::CsJoin {
            server: CsProfile {
                cs: self.cs,
                store: context.config.store,
                addr: context.config.addr,
                location: context.config.location.clone(),
                tier: context.config.tier,
                capacity: context.traffic.stats(context.storage.store(), context.health).capacity,
                repository: context.config.repository.clone(),
            },
            lineage: context.admission.lineage().told(context.admission.boot()),
        }
    }

    fn heartbeat(&mut self, context: &mut MdsContext<'_>, cs: CsId) -> (Asked, MdsRequest) {
        let done_max = if std::mem::take(&mut self.withholds_done) { 0 } else { HEARTBEAT_LIST_MAX };
        let done: Vec<OrderDone> = self.done.iter().take(done_max).cloned().collect();
        let damaged: Vec<(ChunkId, u32)> = self.damaged.iter().take(HEARTBEAT_LIST_MAX).copied().collect();
        let asked = Asked::Heartbeat { done: done.len(), damaged: damaged.len() };
        let failed = context.health.failure().map(str::to_owned);
        (
            asked,
            MdsRequest::CsHeartbeat {
                cs,
                boot: context.admission.boot(),
                stats: context.traffic.stats(context.storage.store(), context.health),
                done,
                damaged,
                failed,
            },
        )
    }

    pub(super) fn on_frame(
        &mut self,
        context: &mut MdsContext<'_>,
        now: Now,
        frame: &Frame,
        out: &mut Effects,
    ) -> Option<MdsWork> {
        let mut work = None;
        self.heard = now.mono;
        self.stop_redial(out);
        let problem = match frame.kind {
            FrameKind::MdsReply if frame.id == RELAY_ID => {
                self.detour.note_relayed();
                None
            }
            FrameKind::MdsPush => match cairn_wire::decode::<Push>("push", &frame.prefix) {
                Ok(Push::OrdersWaiting) => {
                    self.urgent = true;
                    None
                }
                Ok(Push::TopologyChanged) => {
                    self.topology_wanted = true;
                    None
                }
                Ok(_) => None,
                Err(error) => Some(error.to_string()),
            },
            FrameKind::MdsReply => match cairn_wire::decode("metadata server reply", &frame.prefix) {
                Ok(reply) if self.network_report == Some(frame.id) => {
                    self.on_network_answer(context, now, reply, out);
                    None
                }
                Ok(reply) => {
                    // If it was refused, the next heartbeat will tell why.
                    if let Some((_, durable)) = self.periodic_mark.take_if(|(id, _)| *id == frame.id)
                        && reply == Ok(MdsReply::Done)
                    {
                        self.marked = self.marked.max(durable);
                    }
                    match self.outstanding.take() {
                        Some((id, asked, _)) if id == frame.id => work = self.on_reply(context, now, asked, reply, out),
                        other => self.outstanding = other,
                    }
                    self.last_mark.take_if(|id| *id == frame.id);
                    None
                }
                Err(error) => Some(error.to_string()),
            },
            kind => Some(format!("unexpected frame of kind {kind:?}")),
        };
        if let Some(problem) = problem {
            self.disconnect(context, now, &problem, out);
        }
        work
    }

    fn on_reply(
        &mut self,
        context: &mut MdsContext<'_>,
        now: Now,
        asked: Asked,
        reply: Result<MdsReply, MdsError>,
        out: &mut Effects,
    ) -> Option<MdsWork> {
        let put_off = std::mem::take(&mut self.put_off);
        match (asked, reply) {
            (Asked::Register, Ok(MdsReply::CsRegistered { cs, cluster, disk })) => {
                if cluster != context.config.cluster || self.cs.is_some_and(|own| own != cs) {
                    let own = context.config.cluster;
                    let reason = format!(
                        "the metadata servers identify as cluster {cluster} and call this server {cs}, but its store \
                         belongs to cluster {own}; check the server directory and the addresses of the metadata \
                         servers"
                    );
                    context.health.exit(reason, out);
                    return None;
                }
                (self.cs, self.disk) = (Some(cs), disk);
                if !context.admission.lineage().is_acknowledged() && !context.health.is_failed() {
                    self.labelling = true;
                    context.storage.write_label(context.admission.lineage().acknowledge(disk), true);
                    return None;
                }
                if !self.ever_registered {
                    out.log.push(format!("registered as {cs}"));
                }
                context.admission.on_registered();
                self.registered = true;
                self.reporter.report_soon(now.mono);
                self.ever_registered = true;
                self.hops = 0;
                self.backoff = BACKOFF[0];
                self.last_trouble.clear();
                self.urgent = true;
                self.topology_wanted = true;
                self.report_at = now.mono;
                self.report = None;
            }
            (Asked::Heartbeat { done, damaged }, Ok(MdsReply::Orders(orders))) => {
                self.done.drain(..done);
                self.damaged.drain(..damaged);
                self.urgent |= !self.done.is_empty();
                return Some(MdsWork::Orders(orders));
            }
            (Asked::Report { last }, Ok(MdsReply::Orders(orders))) => {
                if last {
                    self.report = None;
                    self.report_at = now.mono + REPORT_EVERY;
                }
                return Some(MdsWork::Orders(orders));
            }
            (Asked::Created { listed }, Ok(MdsReply::Replicas(_))) => {
                self.created.retain(|chunk| listed.binary_search(chunk).is_err());
            }
            (Asked::Comparison { listed }, Ok(MdsReply::Replicas(reply))) => {
                if let ReplicaReply::Compared { upto } = reply {
                    self.created.retain(|chunk| *chunk > upto || listed.binary_search(chunk).is_err());
                }
                self.comparison.answered(now.mono, &reply);
            }
            (Asked::Unreadable, Ok(MdsReply::Done) | Err(MdsError::Refused(_))) => drop(self.unreadable.pop_front()),
            (Asked::Mark { durable }, Ok(MdsReply::Done)) => self.marked = self.marked.max(durable),
            (Asked::Topology, Ok(MdsReply::Topology { mds, disks, .. })) if !mds.is_empty() => {
                self.disks = Some(disks);
                if planted!("servers_of_the_start_only") {
                    return None;
                }
                self.servers = mds.iter().map(|info| info.addr).take(SERVERS_MAX).collect();
            }
            (Asked::Gone, Ok(MdsReply::VolumesGone { volumes })) => {
                return Some(MdsWork::DeletedVolumes(volumes));
            }
            (_, Ok(MdsReply::CsTurnedAway { reason })) => {
                self.disconnect(context, now, "rejected", out);
                context.health.exit(reason, out);
            }
            (_, Err(MdsError::NotLeader { leader })) => self.follow_redirect(context, now, leader, out),
            (asked, Err(MdsError::Busy { retry_after_ms })) => {
                self.withholds_done = matches!(asked, Asked::Heartbeat { .. });
                let pause = Duration::from_millis(retry_after_ms.into()).clamp(BACKOFF[0], PING_EVERY);
                self.retry_later(context.rng, now, &asked, pause, put_off.max(1));
            }
            // It is told again when it has changed, and they are asked again.
            (Asked::Busy, Ok(MdsReply::Done) | Err(_)) | (Asked::Gone, Err(_)) => {}
            // They are asked again; the link is good for everything else.
            (Asked::Topology, Err(_)) => self.topology_wanted = true,
            (Asked::Register, Err(MdsError::Refused(reason))) if !self.ever_registered => {
                let reason = format!("the metadata servers refuse this chunk server: {reason}");
                context.health.exit(reason, out);
            }
            (asked, Err(MdsError::Unavailable(_) | MdsError::Unknown)) if put_off < PUT_OFF_MAX => {
                self.retry_later(context.rng, now, &asked, (BACKOFF[0] * (1 << put_off)).min(PING_EVERY), put_off + 1);
            }
            (_, Err(error)) => self.disconnect(context, now, &error.to_string(), out),
            (asked, Ok(other)) => {
                let name = format!("{other:?}");
                let name = name.split([' ', '(']).next().unwrap_or_default();
                self.disconnect(context, now, &format!("{asked:?} was answered with {name}"), out);
            }
        }
        None
    }

    pub(super) fn send_metrics(&mut self, now: Now, source: String, body: Vec<u8>, out: &mut Effects) {
        if let Phase::Up { link } = self.phase
            && self.registered
            && self.cluster_supports(Level::SERVICES)
        {
            self.send(now, link, MdsRequest::Service(ServiceRequest::Report { source, body }), out);
        }
    }
}

fn mark_request(store: &Store, admission: &Admission, cs: CsId, stopping: bool) -> (Asked, MdsRequest) {
    let durable = store.durable_lsn();
    (Asked::Mark { durable }, MdsRequest::CsMark { cs, boot: admission.boot(), durable, stopping })
}
