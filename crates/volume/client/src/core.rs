//! The client as a sans-IO process: session, chunk servers, volumes, and what ties them together.
//!
//! Users hand in closures. They are never called from within a step: finished work is kept in order and taken with
//! [`ClientCore::take_completions`] after the step, so that a callback may use the core again.

mod events;
mod forwarding_stalls;
pub(crate) mod hand_over;
mod idle_leases;
mod network;
mod shutdown;

use crate::close_report::Left;
use crate::config::{CoreConfig, OpenError, SizeRule};
use crate::frozen::{FrozenDone, FrozenRead, FrozenReads};
use crate::io::{Ctx, Io, Links};
use crate::locality::{Locality, ReplicaReads};
use crate::log_reports::LogReports;
use crate::servers::Servers;
use crate::session::{CallDone, Session, Waiter};
use crate::slow_reports::SlowReports;
use crate::snapshots::Snapshots;
use crate::timers::Timers;
use crate::unflushed::UnflushedWrites;
use crate::volume::Volume;
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockError, BlockOp, BlockResult};
use cairn_stdx::{Rng, Slab};
use cairn_types::{BLOCK_SIZE, ClientId, ClusterId, CsId, Duration, Epoch, Instant, Reserve, VolumeId};
use cairn_wire::auth::AuthError;
use cairn_wire::data::DATA_BLOCKS_MAX;
use cairn_wire::flow::Transfer;
use cairn_wire::mds::{HeardLog, LeaseGrant, LeaseMode, MdsError, MdsReply, MdsRequest, Push};
use cairn_wire::{Effects, Event, FrameKind, LinkId, NetEvent, Now, Process};
use network::NetworkReports;
use shutdown::Closing;
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;

/// Called with the outcome of an open.
pub type OpenDone = Box<dyn FnOnce(Result<VolumeHandle, OpenError>)>;

/// How long a call is retried before it fails. Calls the data path makes for itself are retried for ever.
const CALL_DEADLINE: Duration = Duration::from_secs(60);
/// How long a lease is requested while another client holds it. A dead client's lease lasts 14 s, and each new metadata
/// leader restarts that time.
const OPEN_DEADLINE: Duration = Duration::from_secs(60);
/// Bounds the cost of checking invariants in a client that has many files open.
const CHECKED_VOLUMES_MAX: usize = 8;

/// An open volume of a core. It is invalid once it has been closed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct VolumeHandle(pub(crate) u64);

/// How a volume is to be opened.
#[derive(Clone, Copy)]
pub(crate) struct OpenAs {
    mode: LeaseMode,
    rule: SizeRule,
    is_layer: bool,
}

/// An event that is not the answer to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Another client wants the lease of an open volume in this mode.
    Recall(VolumeHandle, LeaseMode),
    /// The lease of a volume is lost; its operations answer [`BlockError::Fenced`].
    Fenced(VolumeHandle),
    /// The size of an open volume changed.
    Resized(VolumeHandle, u64),
    /// A notification from the metadata servers, unchanged.
    Push(Push),
    /// The session has ended, and with it every lease and every [`MdsRequest::OpenHandle`]. Later calls use the next
    /// session. Until the user has received this notice, a call that depends on the old session fails with
    /// [`MdsError::SessionEnded`], and one that may unlink the last name of a file with [`MdsError::NotSent`].
    SessionEnded,
    /// The session is open, or open again under another id.
    Session(ClientId, ClusterId),
    /// The session could not be opened, says a metadata server.
    Refused(MdsError),
    /// A link to a metadata server is established.
    Linked,
    /// An attempt to reach a metadata server failed, see [`ClientCore::failures`].
    Unlinked,
}

/// Finished work: a callback and its argument.
pub enum Completion {
    /// An operation on a volume.
    Block(BlockDone, BlockResult),
    /// A call to the metadata servers.
    Call(CallDone, Result<MdsReply, MdsError>),
    /// The opening of a volume.
    Open(OpenDone, Result<VolumeHandle, OpenError>),
    /// A close or release.
    Closed(Box<dyn FnOnce()>),
    /// A notice has no callback, so [`Completion::run`] ignores it.
    Notice(Notice),
}

impl Completion {
    /// Passes the result to its callback. Call it outside any borrow of the core, which the callback may use.
    pub fn run(self) {
        match self {
            Self::Block(done, result) => done(result),
            Self::Call(done, result) => done(result),
            Self::Open(done, result) => done(result),
            Self::Closed(done) => done(),
            Self::Notice(_) => {}
        }
    }
}

/// The client as a state machine without I/O: one session, its links to chunk servers, and its open volumes.
pub struct ClientCore {
    config: CoreConfig,
    rng: Rng,
    timers: Timers,
    links: Links,
    session: Session,
    servers: Servers,
    unflushed_writes: UnflushedWrites,
    log_reports: LogReports,
    locality: Locality,
    slow_reports: SlowReports,
    network: NetworkReports,
    pub(crate) snapshots: Snapshots,
    frozen: FrozenReads,
    volumes: Slab<Box<Volume>>,
    by_id: BTreeMap<VolumeId, u64>,
    done: Vec<Completion>,
    zeros: Buf,
    /// Threads for checksums. There are none unless the shell provides them.
    pub(crate) workers: crate::Workers,
    /// Bytes of unsettled writes of all volumes.
    unsettled: Rc<Cell<u64>>,
    release: VecDeque<u64>,
    /// Calls under way that give leases back. Further leases wait for them, and share the next call.
    releasing: usize,
    known_client: Option<ClientId>,
    known_linked: bool,
    known_failures: u64,
    topology: crate::topology::Topology,
    topology_asked: bool,
    topology_at: Option<Instant>,
    idle_armed: bool,
    next_wake: Option<Instant>,
    shutdown: Option<Closing>,
    stopped: bool,
    left: Left,
}

impl ClientCore {
    /// A client that has not begun: step it with [`Event::Start`].
    pub fn new(config: CoreConfig, rng: Rng) -> Self {
        Self {
            session: Session::new(&config),
            servers: Servers::on(config.host),
            config,
            rng,
            timers: Timers::default(),
            links: Links::default(),
            unflushed_writes: UnflushedWrites::default(),
            log_reports: LogReports::default(),
            locality: Locality::default(),
            slow_reports: SlowReports::default(),
            network: NetworkReports::default(),
            snapshots: Snapshots::default(),
            frozen: FrozenReads::default(),
            volumes: Slab::default(),
            by_id: BTreeMap::new(),
            done: Vec::new(),
            zeros: Buf::zeroed(DATA_BLOCKS_MAX as usize * BLOCK_SIZE),
            workers: crate::Workers::default(),
            unsettled: Rc::default(),
            release: VecDeque::new(),
            releasing: 0,
            known_client: None,
            known_linked: false,
            known_failures: 0,
            topology: crate::topology::Topology::default(),
            topology_asked: false,
            topology_at: None,
            idle_armed: false,
            next_wake: None,
            shutdown: None,
            stopped: false,
            left: Left::default(),
        }
    }

    /// The work that has finished since the last call, in order. The caller must have run all earlier completions.
    pub fn take_completions(&mut self) -> Vec<Completion> {
        self.session.tell();
        std::mem::take(&mut self.done)
    }

    /// Takes back the emptied list of [`ClientCore::take_completions`], for its memory.
    pub(crate) fn reuse(&mut self, empty: Vec<Completion>) {
        if self.done.is_empty() {
            self.done = empty;
        }
    }

    /// The last reported addresses of the metadata servers, or none yet. The shell saves them for the next start.
    pub fn mds_servers(&self) -> &[SocketAddr] {
        self.session.servers()
    }

    /// The session's id, while one is open.
    pub fn session(&self) -> Option<ClientId> {
        self.session.client()
    }

    /// The random number that tells this session from any other with its id.
    pub fn session_nonce(&self) -> u64 {
        self.session.nonce()
    }

    /// The session that an operator revoked: this client opens no other one, and every call and every open is refused
    /// with [`MdsError::SessionRevoked`].
    pub fn revoked(&self) -> Option<ClientId> {
        self.session.revoked()
    }

    /// False while no majority of the metadata servers has answered for the term of a lease.
    pub fn is_served(&self, now: Instant) -> bool {
        self.session.is_fresh(now)
    }

    /// The cluster's identity, once a session was opened.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.session.cluster()
    }

    /// True while an authenticated link to a metadata server is up.
    pub fn is_linked(&self) -> bool {
        self.session.is_linked()
    }

    /// The number of failed attempts to reach a metadata server since the last success, the last error at each server,
    /// and the permanent authentication error among them, if any.
    pub fn failures(&self) -> (u64, String, Option<AuthError>) {
        let words = self.session.describe_failures().trim_start_matches("; ").to_owned();
        (self.session.failed_attempts, words, self.session.permanent_refusal().cloned())
    }

    pub(crate) fn is_password_refused(&self) -> bool {
        self.session.is_password_refused()
    }

    /// How many of the known metadata servers answer while none serves this client.
    pub fn answering(&self) -> usize {
        self.session.answering()
    }

    /// True when each known metadata server was tried and fewer than a majority of them answer.
    pub fn lacks_majority(&self) -> bool {
        self.session.lacks_majority()
    }

    /// The known metadata servers, if one of them has left a handshake or a call unanswered.
    pub(crate) fn servers_after_timeout(&self) -> Vec<std::net::SocketAddr> {
        self.session.servers_after_timeout().to_vec()
    }

    /// True after [`ClientCore::shutdown`] has finished.
    pub fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// The work that a shutdown left unfinished. It is empty until the shutdown has ended.
    pub fn left(&self) -> &Left {
        &self.left
    }

    /// The reads that chunk servers have served since the start, and how many of them on this host.
    pub fn replica_reads(&self) -> ReplicaReads {
        self.locality.reads
    }

    /// Hands all requests on the short path to the long one, and returns their number. That changes nothing that can
    /// be seen from outside, which the tests check.
    #[doc(hidden)]
    pub fn fold_lanes(&mut self) -> usize {
        let keys = self.volumes.keys().into_iter();
        keys.map(|key| self.volumes.get_mut(key).expect("just listed").fold()).sum()
    }

    /// Describes what each busy volume waits for.
    pub fn explain(&self) -> Vec<String> {
        self.volumes.iter().flat_map(|(_, volume)| volume.explain(&self.servers)).collect()
    }

    /// True when writes to this volume that were not flushed may be lost: the next flush tells, under this lease or a
    /// later one.
    pub fn is_doubtful(&self, volume: VolumeId) -> bool {
        self.unflushed_writes.has(volume)
    }

    /// As [`ClientCore::is_doubtful`], but the caller takes it upon itself to report the loss.
    pub fn take_doubt(&mut self, volume: VolumeId) -> bool {
        self.unflushed_writes.take(volume)
    }

    /// Volume, epoch and size of an open volume.
    pub fn volume(&self, handle: VolumeHandle) -> Option<(VolumeId, Epoch, u64)> {
        self.volumes.get(handle.0).map(|volume| (volume.lease.id(), volume.lease.epoch(), volume.lease.size()))
    }

    /// The last known log position of a chunk server, and whether this client has reported it to the metadata servers.
    /// The simulator's checkers use it.
    pub fn heard_log(&self, cs: CsId) -> Option<(HeardLog, bool)> {
        let number = self.servers.known(cs)?;
        let log = self.servers.heard(number);
        (log.durable > 0).then(|| (log, self.servers.news(number).is_none()))
    }

    /// True when the volume of this handle takes no writes.
    pub fn is_read_only(&self, handle: VolumeHandle) -> bool {
        self.volumes.get(handle.0).is_none_or(|volume| volume.lease.mode() != LeaseMode::Exclusive)
    }

    /// True when the file of this handle may have content past its end: see [`LeaseGrant::remains`].
    pub fn has_remains(&self, handle: VolumeHandle) -> bool {
        self.volumes.get(handle.0).is_some_and(|volume| volume.lease.has_data_past_eof())
    }

    /// True when the lease of this handle is lost; also when the volume was closed and its lease given back.
    pub fn is_fenced(&self, handle: VolumeHandle) -> bool {
        self.volumes.get(handle.0).is_none_or(|volume| volume.lease.death().is_some())
    }

    fn ctx<'a>(&'a mut self, now: Now, out: &'a mut Effects) -> (Ctx<'a>, &'a mut Slab<Box<Volume>>) {
        let io = Io {
            now: now.mono,
            wall: now.wall(),
            out,
            timers: &mut self.timers,
            links: &mut self.links,
            rng: &mut self.rng,
        };
        let ctx = Ctx {
            io,
            session: &mut self.session,
            servers: &mut self.servers,
            unflushed_writes: &mut self.unflushed_writes,
            locality: &mut self.locality,
            snapshots: &mut self.snapshots,
            done: &mut self.done,
            config: &self.config,
            zeros: &self.zeros,
            workers: self.workers,
        };
        (ctx, &mut self.volumes)
    }

    /// Any event but a user's operation or a server's answer reaches a volume here, after a fold of its lane.
    fn with_volume(&mut self, now: Now, out: &mut Effects, key: u64, f: impl FnOnce(&mut Volume, &mut Ctx<'_>)) {
        let (mut ctx, volumes) = self.ctx(now, out);
        if let Some(volume) = volumes.get_mut(key) {
            volume.fold();
            f(volume, &mut ctx);
        }
        self.after_volume_event(now, out, key);
    }

    /// Runs after each event of a volume. Removes it if it is dead, schedules its log report, or releases its lease.
    fn after_volume_event(&mut self, now: Now, out: &mut Effects, key: u64) {
        let Some(volume) = self.volumes.get_mut(key) else { return };
        if volume.lease.death().is_some() {
            let id = volume.lease.id();
            let refs = volume.handles.count();
            if self.by_id.get(&id) == Some(&key) {
                self.by_id.remove(&id);
            }
            if refs == 0 && !volume.lease.is_releasing() {
                self.remove_volume(now, out, key);
            }
        } else if let Some(report) = volume.pending_report() {
            self.log_reports.want(now.mono, &mut self.timers, key, report.is_urgent);
        } else if volume.check_idle(now.mono) && volume.handles.is_release_wanted() {
            self.start_release(now, out, key);
        }
    }

    fn remove_volume(&mut self, now: Now, out: &mut Effects, key: u64) {
        let Some(mut volume) = self.volumes.remove(key) else { return };
        if self.by_id.get(&volume.lease.id()) == Some(&key) {
            self.by_id.remove(&volume.lease.id());
        }
        volume.handles.notify_released(&mut self.done);
        for (how, done) in volume.handles.take_successors() {
            self.open_now(now, volume.lease.id(), how, done, out);
        }
    }

    fn start_release(&mut self, now: Now, out: &mut Effects, key: u64) {
        let (mut ctx, volumes) = self.ctx(now, out);
        let volume = volumes.get_mut(key).expect("the caller looked");
        volume.begin_release(&mut ctx);
        self.release.push_back(key);
    }

    // The requests of users.

    /// From now on, a change of a name or an attribute that was not sent in its session fails with
    /// [`MdsError::NotSent`]. This is for a server whose successor may have served the same request since.
    pub fn bind_changes_to_session(&mut self) {
        self.session.binds_changes = true;
    }

    /// From now on, a session changes nothing until `guard` has admitted it. One that it refuses counts as revoked.
    pub fn guard_sessions(&mut self, now: Now, guard: crate::SessionGuard, out: &mut Effects) {
        let (mut ctx, _) = self.ctx(now, out);
        ctx.session.set_guard(&mut ctx.io, guard);
        self.settle(now, out);
    }

    /// Calls the metadata servers. Retried, taking effect once, until it is answered or the deadline has passed.
    pub fn call(&mut self, now: Now, request: MdsRequest, done: CallDone, out: &mut Effects) {
        self.call_until(now, request, Some(now.mono + CALL_DEADLINE), done, out);
    }

    /// As [`ClientCore::call`]; without a deadline it waits for as long as nobody answers.
    pub fn call_until(
        &mut self,
        now: Now,
        request: MdsRequest,
        deadline: Option<Instant>,
        done: CallDone,
        out: &mut Effects,
    ) {
        let (mut ctx, _) = self.ctx(now, out);
        ctx.session.call(&mut ctx.io, request, Waiter::User(done), deadline);
        self.settle(now, out);
    }

    /// Opens a volume: takes the lease, waiting for its holder to give it back, fences its servers, reconciles its
    /// replicas. Opening again what is open shares the lease; each open wants its close.
    ///
    /// It may wait 60 s for another holder. The lease may be stronger than asked for, when this client has that one
    /// already. `rule` replaces that of the opens before. [`LeaseMode::Exclusive`] is [`OpenError::InUse`] while the
    /// volume is open here as [`LeaseMode::Shared`].
    pub fn open(&mut self, now: Now, id: VolumeId, mode: LeaseMode, rule: SizeRule, done: OpenDone, out: &mut Effects) {
        self.open_now(now, id, OpenAs { mode, rule, is_layer: false }, done, out);
        self.settle(now, out);
    }

    /// As [`ClientCore::open`] for the data volume of one layer, which is only a part of what its block volume holds.
    /// `cairn-layers` puts the parts together, and raises the continuity before it writes.
    pub fn open_layer(&mut self, now: Now, id: VolumeId, mode: LeaseMode, done: OpenDone, out: &mut Effects) {
        self.open_now(now, id, OpenAs { mode, rule: SizeRule::Fixed, is_layer: true }, done, out);
        self.settle(now, out);
    }

    /// Changes how the ranges of an open volume are checked.
    pub fn set_rule(&mut self, handle: VolumeHandle, rule: SizeRule) {
        if let Some(volume) = self.volumes.get_mut(handle.0) {
            volume.lease.set_rule(rule);
        }
    }

    /// Reads from a frozen layer, without a lease.
    pub fn read_frozen(&mut self, now: Now, read: FrozenRead, done: FrozenDone, out: &mut Effects) {
        self.with_frozen(now, out, |frozen, ctx| frozen.start(ctx, read, done));
        self.settle(now, out);
    }

    fn with_frozen(&mut self, now: Now, out: &mut Effects, f: impl FnOnce(&mut FrozenReads, &mut Ctx<'_>)) {
        let mut frozen = std::mem::take(&mut self.frozen);
        f(&mut frozen, &mut self.ctx(now, out).0);
        self.frozen = frozen;
    }

    fn open_now(&mut self, now: Now, id: VolumeId, how: OpenAs, done: OpenDone, out: &mut Effects) {
        let OpenAs { mode, rule, is_layer } = how;
        if self.is_shutting_down() {
            self.done.push(Completion::Open(done, Err(OpenError::Closed)));
            return;
        }
        if let Some(&key) = self.by_id.get(&id) {
            let volume = self.volumes.get_mut(key).expect("the table names living volumes");
            // Only the metadata servers can tell a plain open whether the volume has got layers meanwhile.
            let is_alike = is_layer || !volume.lease.is_layer();
            let enough = is_alike && (volume.lease.mode() == mode || volume.lease.mode() == LeaseMode::Exclusive);
            // A mount goes on with an open file through its layers, and closes the plain open only afterwards.
            let takes_over = is_layer && !volume.lease.is_layer() && volume.handles.count() > 0;
            let going = volume.lease.is_releasing() || (volume.handles.is_release_wanted() && !takes_over);
            if !going && enough {
                let (mut ctx, volumes) = self.ctx(now, out);
                let volume = volumes.get_mut(key).expect("just seen");
                volume.lease.set_layer(is_layer);
                volume.add_opener(&mut ctx, rule, done);
            } else if going || volume.handles.count() == 0 {
                volume.handles.request_release();
                volume.handles.open_after_release(how, done);
                self.after_volume_event(now, out, key);
            } else {
                self.done.push(Completion::Open(done, Err(OpenError::InUse(id))));
            }
            return;
        }
        let deadline = now.mono + OPEN_DEADLINE;
        let key = self.volumes.insert(Box::new(Volume::new(id, mode, rule, deadline, self.unsettled.clone())));
        self.by_id.insert(id, key);
        self.with_volume(now, out, key, |volume, ctx| {
            volume.lease.set_key(key);
            volume.lease.set_layer(is_layer);
            volume.add_opener(ctx, rule, done);
            volume.lease.acquire(ctx);
        });
        self.arm_idle(now);
    }

    /// Takes over a lease that came along with another call (a file just created). Operations may be submitted at once.
    pub fn adopt(&mut self, now: Now, grant: LeaseGrant, rule: SizeRule, out: &mut Effects) -> VolumeHandle {
        if let Some(old) = self.by_id.get(&grant.volume).copied() {
            // A new grant for the same volume supersedes the older epoch.
            self.with_volume(now, out, old, |volume, ctx| volume.die(ctx, BlockError::Fenced));
        }
        let id = grant.volume;
        let key = self.volumes.insert(Box::new(Volume::new(id, grant.mode, rule, now.mono, self.unsettled.clone())));
        self.by_id.insert(id, key);
        self.with_volume(now, out, key, |volume, ctx| {
            volume.lease.set_key(key);
            volume.handles.open_one();
            volume.begin(ctx, grant);
        });
        self.arm_idle(now);
        self.settle(now, out);
        VolumeHandle(key)
    }

    /// Starts an operation. The queue behind it is the front end's own: it bounds what it has in flight.
    pub fn submit(&mut self, now: Now, handle: VolumeHandle, op: BlockOp, done: BlockDone, out: &mut Effects) {
        self.submit_reserved(now, handle, (op, Reserve::None), done, out);
    }

    /// As [`ClientCore::submit`] for an operation that may use the reserve of full chunk servers.
    pub fn submit_reserved(
        &mut self,
        now: Now,
        handle: VolumeHandle,
        request: (BlockOp, Reserve),
        done: BlockDone,
        out: &mut Effects,
    ) {
        let (op, reserve) = request;
        let (mut ctx, volumes) = self.ctx(now, out);
        match volumes.get_mut(handle.0) {
            Some(volume) => {
                // The lane starts timers, but leaves nothing else for the core to do.
                if volume.submit(&mut ctx, op, reserve, done) && ctx.servers.is_quiet() {
                    return self.request_wake(out);
                }
            }
            None => ctx.done.push(Completion::Block(done, Err(BlockError::Closed))),
        }
        self.after_volume_event(now, out, handle.0);
        self.settle(now, out);
    }

    /// Gives a handle up, and flushes. The lease itself is kept for a while, in case the volume is opened
    /// again, and given back when somebody else wants it. `done` also comes when the flush failed or the lease was
    /// lost: whoever has to know flushes first.
    pub fn close(&mut self, now: Now, handle: VolumeHandle, done: Box<dyn FnOnce()>, out: &mut Effects) {
        if self.volumes.get(handle.0).is_none() {
            self.done.push(Completion::Closed(done));
            return;
        }
        self.with_volume(now, out, handle.0, |volume, ctx| volume.close(ctx, done));
        self.settle(now, out);
    }

    /// Gives a handle up, and the lease with it as soon as no other open of the volume is left. `done` follows the
    /// release; as with [`ClientCore::close`] it says nothing about the flush.
    pub fn release(&mut self, now: Now, handle: VolumeHandle, done: Box<dyn FnOnce()>, out: &mut Effects) {
        if self.volumes.get(handle.0).is_none() {
            self.done.push(Completion::Closed(done));
            return;
        }
        self.with_volume(now, out, handle.0, |volume, ctx| {
            if volume.lease.death().is_some() {
                volume.close(ctx, done);
                return;
            }
            volume.handles.request_release();
            volume.handles.call_after_release(done);
            volume.close(ctx, Box::new(|| ()));
        });
        self.settle(now, out);
    }

    /// Gives a volume up at once, for all its opens: operations in flight fail, and unflushed writes are forgotten. The
    /// lease is not given back, so this is only for a volume that is being deleted.
    pub fn abandon(&mut self, now: Now, handle: VolumeHandle, out: &mut Effects) {
        self.with_volume(now, out, handle.0, |volume, ctx| volume.die(ctx, BlockError::Closed));
        self.release(now, handle, Box::new(|| ()), out);
    }

    /// The front end knows a new size of the volume.
    pub fn set_size(&mut self, now: Now, handle: VolumeHandle, size: u64, out: &mut Effects) {
        self.with_volume(now, out, handle.0, |volume, ctx| volume.set_size(ctx, size));
        self.settle(now, out);
    }
}

impl Process for ClientCore {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        if self.stopped {
            return;
        }
        match event {
            Event::Start => {
                let (mut ctx, _) = self.ctx(now, out);
                ctx.session.start(&mut ctx.io);
            }
            Event::Net(event) => {
                let is_data = matches!(&event, NetEvent::Frame { frame, .. } if frame.kind == FrameKind::DataReply);
                self.on_net(now, event, out);
                // The turn that follows keeps house once for all replies.
                if is_data && self.servers.events.is_empty() && self.session.ended.is_none() {
                    return;
                }
            }
            Event::Timer => self.on_timer(now, out),
            Event::Disk(..) | Event::Turn => {}
        }
        self.settle(now, out);
    }

    fn check_invariants(&self) {
        for (_, volume) in self.volumes.iter().take(CHECKED_VOLUMES_MAX) {
            volume.check();
        }
    }

    fn observe_links(&mut self, now: Now, transfer: &dyn Fn(LinkId) -> Option<Transfer>) {
        self.servers.observe(now.mono, transfer);
        self.session.observe(now.mono, transfer);
    }
}
