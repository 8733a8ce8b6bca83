//! The client on a tokio `current_thread` runtime: [`ClientCore`] driven by the real reactor.
//!
//! Callbacks run after the turn in which their work ended, outside of every borrow: they may submit again, which goes
//! out with the next turn. All that is submitted within one turn leaves with one write per socket.

mod borrowed;
mod gateways;
mod hand_over;
mod take_over;

use crate::close_report::CloseError;
use crate::cluster::ClusterFiles;
use crate::config::{ClientConfig, ConnectError, OpenError, PATIENCE_MAX, SizeRule};
use crate::core::{ClientCore, Completion, Notice, OpenDone, VolumeHandle};
use crate::frozen::{FrozenDone, FrozenRead};
use crate::reporting::Reporting;
use crate::roster::{self, Follower};
use crate::stall;
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockResult};
use cairn_env_real::trust::Trust;
use cairn_env_real::{Identity, InBackground, Reactor, ReactorConfig, ReactorOptions, random_bytes, runtime};
use cairn_stdx::Rng;
use cairn_types::{ClientId, ClusterId, Duration, Epoch, NodeId, Reserve, VolumeId};
use cairn_wire::mds::ask::Request;
use cairn_wire::mds::{LeaseGrant, LeaseMode, MdsError, MdsReply, MdsRequest, Push, SessionKind};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use tokio::sync::oneshot;

/// How often a connecting client checks whether it should give up.
const CONNECT_LOOK_EVERY: Duration = Duration::from_millis(500);
/// Shutting down takes at most this long; the core itself gives up sooner, and much sooner when nobody answers.
const CLOSE_DEADLINE: Duration = Duration::from_secs(12);

/// The advice when the metadata servers have no quorum.
const MAJORITY_HINT: &str = "; a majority of them must be running: start those that are unreachable, or, if they \
     are permanently lost, see disaster.md in the guide";

/// The advice when all metadata servers that this host knows may have been replaced.
fn replaced_hint(cluster: &str) -> String {
    format!(
        "; if all metadata servers were replaced while this host was down, name a current one: cairn -c {cluster} \
         node auth -b ADDRESS"
    )
}

type PushHook = Box<dyn FnMut(&Push)>;
/// Called when the session has ended.
type EndHook = Rc<dyn Fn()>;

struct Inner {
    reactor: Reactor<ClientCore>,
    volumes: RefCell<Opens<VolumeInner>>,
    push_hooks: RefCell<Vec<PushHook>>,
    end_hooks: RefCell<Vec<EndHook>>,
    connecting: RefCell<Option<Connecting>>,
    keep: Option<Keep>,
    cluster_dir: Option<PathBuf>,
    /// It only follows the roster for a server.
    serves_roster: bool,
    reporting: Option<Rc<Reporting>>,
    session_lock: take_over::SessionLock,
    /// The handles of dropped opens, and whether each was closed first. They are cleaned up in the next turn, because a
    /// drop can happen anywhere.
    dropped: RefCell<Vec<(VolumeHandle, bool)>>,
}

/// The opens that are there, by handle: opens of one volume share one.
struct Opens<T>(BTreeMap<VolumeHandle, Vec<Weak<T>>>);

impl<T> Default for Opens<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> Opens<T> {
    fn add(&mut self, handle: VolumeHandle, open: &Rc<T>) {
        self.0.entry(handle).or_default().push(Rc::downgrade(open));
    }

    fn of(&self, handle: VolumeHandle) -> Vec<Rc<T>> {
        self.0.get(&handle).into_iter().flatten().filter_map(Weak::upgrade).collect()
    }

    /// Forgets the opens of a handle that are gone.
    fn forget_dropped(&mut self, handle: VolumeHandle) {
        if let Some(opens) = self.0.get_mut(&handle) {
            opens.retain(|open| open.strong_count() > 0);
            if opens.is_empty() {
                self.0.remove(&handle);
            }
        }
    }
}

/// The file that saves the addresses of the metadata servers, and the last saved list.
struct Keep {
    files: ClusterFiles,
    kept: RefCell<Vec<SocketAddr>>,
    background: RefCell<InBackground>,
}

/// Why a client has not started.
struct Unconnected {
    error: ConnectError,
    /// While other servers answer, the error has the refusal of the leader only among its reasons.
    is_password_refused: bool,
}

struct Connecting {
    kind: SessionKind,
    servers: u64,
    done: oneshot::Sender<Result<(), ConnectError>>,
    cluster: String,
}

/// A client on this thread. Clones are handles to the same one.
#[derive(Clone)]
pub struct LocalClient(Rc<Inner>);

/// Called when somebody else wants the lease.
type RecallHook = Box<dyn FnMut(LeaseMode)>;

/// What the operations of an open count for in the metrics.
#[derive(Clone, Copy)]
enum Measure {
    Nothing,
    Client,
    ClientAndVolume,
}

struct VolumeInner {
    client: LocalClient,
    handle: VolumeHandle,
    id: VolumeId,
    size: Cell<u64>,
    read_only: bool,
    has_remains: bool,
    measure: Cell<Measure>,
    fenced: Cell<bool>,
    closed: Cell<bool>,
    recall_hooks: RefCell<Vec<RecallHook>>,
    lost_hooks: RefCell<Vec<Box<dyn FnOnce()>>>,
}

impl Drop for VolumeInner {
    fn drop(&mut self) {
        self.client.0.dropped.borrow_mut().push((self.handle, self.closed.get()));
    }
}

/// An open volume. Clones are handles to the same open; the last one to go closes it if nobody did.
#[derive(Clone)]
pub struct LocalVolume(Rc<VolumeInner>);

impl LocalClient {
    /// Connects to the cluster. A client that holds leases returns with a session, and any other with a link.
    ///
    /// # Errors
    /// [`ConnectError`]; a wrong password or another cluster is told at once, that too few metadata servers answer
    /// after [`ClientConfig::patience`], anything else after [`PATIENCE_MAX`]. Servers that are running and
    /// stall are waited for a minute, unless the patience is zero.
    pub async fn connect(config: ClientConfig) -> Result<Self, ConnectError> {
        let node = roster::node_of(&config);
        let may_write = config.kind == SessionKind::Client;
        let trust = Trust::of(&config.key)?;
        let mut started = Self::start(config.clone(), false).await;
        if matches!(&started, Err(Unconnected { error: ConnectError::Unreachable { .. }, is_password_refused: true }))
            && Box::pin(roster::catch_up(&config, &trust)).await
        {
            started = Self::start(config, false).await;
        }
        let client = started.map_err(|failure| failure.error)?;
        if client.cluster_dir().is_some() {
            let mut follower = Follower::new(&trust, node, may_write);
            follower.register_once(&client).await;
            client.keep_following(follower);
        }
        Ok(client)
    }

    /// A client without log lines, metrics or a follower of its own.
    pub(crate) async fn connect_for_roster(config: ClientConfig) -> Result<Self, ConnectError> {
        Self::start(config, true).await.map_err(|failure| failure.error)
    }

    pub(crate) fn serves_roster(&self) -> bool {
        self.0.serves_roster
    }

    fn keep_following(&self, mut follower: Follower) {
        let weak = Rc::downgrade(&self.0);
        let reactor = self.0.reactor.clone();
        let follow = async move {
            while let Some(client) = weak.upgrade().map(Self) {
                // A failure is retried at the next poll.
                let _ = follower.look(&client).await;
                drop(client);
                follower.pause().await;
            }
        };
        tokio::task::spawn_local(async move {
            tokio::select! {
                biased;
                _ = reactor.stopped() => {}
                () = follow => {}
            }
        });
    }

    /// The hosts that this client trusts, and its own host's key.
    pub fn trust(&self) -> Arc<Trust> {
        self.0.reactor.trust()
    }

    /// Boxed, so that the reactor is compiled once, in this crate.
    fn start(config: ClientConfig, serves_roster: bool) -> Pin<Box<dyn Future<Output = Result<Self, Unconnected>>>> {
        Box::pin(Self::start_reactor(config, serves_roster))
    }

    async fn start_reactor(config: ClientConfig, serves_roster: bool) -> Result<Self, Unconnected> {
        let at_once = |error: ConnectError| Unconnected { error, is_password_refused: false };
        if config.mds.is_empty() {
            return Err(at_once(ConnectError::NoServers));
        }
        let mut core = ClientCore::new(config.core(), Rng::new(u64::from_le_bytes(random_bytes())));
        core.workers = crate::Workers::of_process();
        // A flush frees the data of all unsettled writes at once.
        cairn_env::buf::allow_reuse_of(crate::config::UNSETTLED_BYTES_MAX as usize);
        let cluster_dir = config.key.dir().map(Path::to_owned);
        let identity = Identity {
            key: config.key,
            cluster_name: config.cluster_name.clone(),
            cluster: config.cluster,
            node: NodeId::Client(ClientId(0)),
        };
        let repairs = config.purpose == cairn_wire::mds::jobs::AGENT_PURPOSE;
        let mut options =
            ReactorOptions { repairs, handshake_deadline: crate::config::HANDSHAKE_MAX, ..ReactorOptions::default() };
        if serves_roster {
            options.log = Box::new(|_| ());
        }
        let reactor = ReactorConfig { identity, listen: Vec::new(), disks: Vec::new(), options };
        let (done, connected) = oneshot::channel();
        let connecting = Connecting {
            kind: config.kind,
            servers: config.mds.len() as u64,
            done,
            cluster: config.cluster_name.clone(),
        };
        let client = Self(Rc::new(Inner {
            reactor: Reactor::start(reactor, core).map_err(|error| at_once(error.into()))?,
            volumes: RefCell::default(),
            push_hooks: RefCell::default(),
            end_hooks: RefCell::default(),
            connecting: RefCell::new(Some(connecting)),
            keep: config.keep_servers.map(|files| Keep {
                files,
                kept: RefCell::default(),
                background: RefCell::default(),
            }),
            cluster_dir,
            serves_roster,
            reporting: Reporting::start().filter(|_| !serves_roster),
            session_lock: take_over::SessionLock::default(),
            dropped: RefCell::default(),
        }));
        let weak = Rc::downgrade(&client.0);
        client.0.reactor.after_turn(move |_| {
            if let Some(inner) = weak.upgrade() {
                Self(inner).after_turn();
            }
        });
        if let Err(error) = client.wait_until_connected(connected, config.patience, config.cluster_name).await {
            let is_password_refused = client.0.reactor.peek(ClientCore::is_password_refused);
            client.0.reactor.stop();
            return Err(Unconnected { error, is_password_refused });
        }
        if let Some(reporting) = client.0.reporting.as_ref().map(Rc::downgrade) {
            client.0.reactor.report_each_second(move |reactor| {
                if let Some(reporting) = reporting.upgrade() {
                    reporting.tick(reactor);
                }
            });
        }
        Ok(client)
    }

    /// Waits for the outcome of connecting, and gives up when nobody has let this client in for too long.
    async fn wait_until_connected(
        &self,
        mut connected: oneshot::Receiver<Result<(), ConnectError>>,
        patience: Duration,
        cluster: String,
    ) -> Result<(), ConnectError> {
        let begun = cairn_env_real::clock::monotonic();
        let mut is_stall = false;
        let mut waited = Duration::ZERO;
        let mut check_after = CONNECT_LOOK_EVERY;
        loop {
            if let Ok(outcome) = runtime::timeout(check_after, &mut connected).await {
                return outcome.unwrap_or_else(|_| Err(self.unreachable(cluster)));
            }
            waited += check_after;
            if waited < PATIENCE_MAX && (waited < patience || !self.0.reactor.peek(ClientCore::lacks_majority)) {
                continue;
            }
            let servers = self.0.reactor.peek(ClientCore::servers_after_timeout);
            if patience.is_zero() || !stall::majority_accepts(servers).await {
                return connected.try_recv().unwrap_or_else(|_| Err(self.unreachable(cluster)));
            }
            if runtime::since(begun) >= stall::WAIT_MAX {
                let (_, reason, refused) = self.0.reactor.peek(ClientCore::failures);
                return Err(ConnectError::Unreachable { cluster, reason: reason + stall::HINT, refused });
            }
            if !std::mem::replace(&mut is_stall, true) && !self.0.serves_roster {
                cairn_env_real::log::write_line(&stall::notice());
            }
            // Each probe is a connection that a stalled server will have to accept, so they are rare.
            check_after = stall::PROBE_EVERY;
        }
    }

    /// Why no metadata server serves this client, one by one, and what to do.
    fn unreachable(&self, cluster: String) -> ConnectError {
        let (_, mut reason, refused) = self.0.reactor.peek(ClientCore::failures);
        let nobody_answers = self.0.reactor.peek(ClientCore::answering) == 0;
        // Not each one may have been tried by now.
        if nobody_answers || self.0.reactor.peek(ClientCore::lacks_majority) {
            reason += MAJORITY_HINT;
        }
        if nobody_answers {
            reason += &replaced_hint(&cluster);
        }
        ConnectError::Unreachable { cluster, reason, refused }
    }

    fn after_turn(&self) {
        let dropped = std::mem::take(&mut *self.0.dropped.borrow_mut());
        for (handle, closed) in dropped {
            self.0.volumes.borrow_mut().forget_dropped(handle);
            if !closed {
                self.0.reactor.with(|core, now, out| core.close(now, handle, Box::new(|| ()), out));
            }
        }
        self.keep_servers();
        // Peeking does not schedule a turn of the reactor if nothing has completed.
        let mut completions = self.0.reactor.peek_mut(ClientCore::take_completions);
        for completion in completions.drain(..) {
            match completion {
                Completion::Notice(notice) => self.notice(notice),
                other => other.run(),
            }
        }
        self.0.reactor.peek_mut(|core| core.reuse(completions));
    }

    /// Keeps the addresses of the metadata servers for the next start, when they changed.
    fn keep_servers(&self) {
        let Some(keep) = &self.0.keep else { return };
        let mut kept = keep.kept.borrow_mut();
        if self.0.reactor.peek(|core| core.mds_servers() == *kept) {
            return;
        }
        *kept = self.0.reactor.peek(|core| core.mds_servers().to_vec());
        // If this fails, the operator's `bs.list` still applies.
        let log = |error: &dyn std::fmt::Display| {
            cairn_env_real::log::write_line(&format!("could not save the addresses of the metadata servers: {error}"));
        };
        let files = keep.files.clone();
        let servers = kept.clone();
        let write = move || files.keep_servers(&servers).unwrap_or_else(|error| log(&error));
        keep.background.borrow_mut().run(write).unwrap_or_else(|error| log(&error));
    }

    fn notice(&self, notice: Notice) {
        match notice {
            Notice::SessionEnded => {
                let hooks = self.0.end_hooks.borrow().clone();
                hooks.iter().for_each(|hook| hook());
            }
            Notice::Session(client, cluster) => {
                self.0.reactor.set_identity_node(NodeId::Client(client));
                self.0.reactor.set_cluster(cluster);
                self.lock_session(cluster, client);
                self.connected(Ok(()));
            }
            Notice::Refused(error) => self.connected(Err(ConnectError::Refused(error))),
            Notice::Linked => {
                if matches!(&*self.0.connecting.borrow(), Some(c) if c.kind == SessionKind::Client) {
                    return;
                }
                self.connected(Ok(()));
            }
            Notice::Unlinked => {
                let (count, reason, refused) = self.0.reactor.peek(ClientCore::failures);
                let tried_all = |connecting: &Connecting| count >= connecting.servers && refused.is_some();
                let cluster = self.0.connecting.borrow().as_ref().filter(|c| tried_all(c)).map(|c| c.cluster.clone());
                if let Some(cluster) = cluster {
                    self.connected(Err(ConnectError::Unreachable { cluster, reason, refused }));
                }
            }
            Notice::Push(push) => {
                // A hook may add hooks: those run from the next push on.
                let mut hooks = std::mem::take(&mut *self.0.push_hooks.borrow_mut());
                hooks.iter_mut().for_each(|hook| hook(&push));
                let mut list = self.0.push_hooks.borrow_mut();
                hooks.append(&mut list);
                *list = hooks;
            }
            Notice::Recall(handle, mode) => {
                for volume in self.opens(handle) {
                    let mut hooks = std::mem::take(&mut *volume.recall_hooks.borrow_mut());
                    hooks.iter_mut().for_each(|hook| hook(mode));
                    let mut list = volume.recall_hooks.borrow_mut();
                    hooks.append(&mut list);
                    *list = hooks;
                }
            }
            Notice::Fenced(handle) => {
                for volume in self.opens(handle) {
                    volume.fenced.set(true);
                    let hooks = std::mem::take(&mut *volume.lost_hooks.borrow_mut());
                    hooks.into_iter().for_each(|hook| hook());
                }
            }
            Notice::Resized(handle, size) => {
                self.opens(handle).iter().for_each(|volume| volume.size.set(size));
            }
        }
    }

    fn connected(&self, outcome: Result<(), ConnectError>) {
        if let Some(connecting) = self.0.connecting.borrow_mut().take() {
            let _ = connecting.done.send(outcome);
        }
    }

    fn opens(&self, handle: VolumeHandle) -> Vec<Rc<VolumeInner>> {
        self.0.volumes.borrow().of(handle)
    }

    /// The id of the cluster that this client is connected to.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.0.reactor.cluster()
    }

    /// Its key and its cluster, for further links of this process.
    pub fn identity(&self) -> Identity {
        self.0.reactor.identity()
    }

    /// The directory of the cluster files in which this client's key was found.
    pub fn cluster_dir(&self) -> Option<&Path> {
        self.0.cluster_dir.as_deref()
    }

    /// The session's id, while one is open.
    pub fn session(&self) -> Option<ClientId> {
        self.0.reactor.peek(|core| core.session())
    }

    /// The session that an operator revoked; see [`ClientCore::revoked`].
    pub fn revoked(&self) -> Option<ClientId> {
        self.0.reactor.peek(ClientCore::revoked)
    }

    /// Calls the metadata servers; `done` is called with the answer.
    pub fn call_with(&self, request: MdsRequest, done: impl FnOnce(Result<MdsReply, MdsError>) + 'static) {
        self.0.reactor.with(|core, now, out| core.call(now, request, Box::new(done), out));
    }

    /// As [`LocalClient::call_with`], for as long as it takes them to answer.
    pub fn call_until_answered(&self, request: MdsRequest, done: impl FnOnce(Result<MdsReply, MdsError>) + 'static) {
        self.0.reactor.with(|core, now, out| core.call_until(now, request, None, Box::new(done), out));
    }

    /// False while no majority of the metadata servers answers.
    pub fn is_served(&self) -> bool {
        self.0.reactor.peek(|core| core.is_served(cairn_env_real::clock::monotonic()))
    }

    /// True when writes to this volume that were not flushed may be lost: the next flush tells.
    pub fn is_doubtful(&self, volume: VolumeId) -> bool {
        self.0.reactor.peek(|core| core.is_doubtful(volume))
    }

    /// As [`LocalClient::is_doubtful`], but the caller takes it upon itself to report the loss.
    pub fn take_doubt(&self, volume: VolumeId) -> bool {
        self.0.reactor.with(|core, _, _| core.take_doubt(volume))
    }

    /// See [`ClientCore::guard_sessions`].
    pub fn guard_sessions(&self, guard: crate::SessionGuard) {
        self.0.reactor.with(|core, now, out| core.guard_sessions(now, guard, out));
    }

    /// Makes unsent changes fail when their session ends; see [`ClientCore::bind_changes_to_session`].
    pub fn bind_changes_to_session(&self) {
        self.0.reactor.peek_mut(ClientCore::bind_changes_to_session);
    }

    /// Allows exclusive opens of files that a snapshot borrows; see [`ClientCore::promise_to_preserve_files`].
    pub fn promise_to_preserve_files(&self) {
        self.0.reactor.peek_mut(ClientCore::promise_to_preserve_files);
    }

    /// False as long as no snapshot of a directory can have borrowed a file that this client holds exclusively.
    pub fn has_met_snapshots(&self) -> bool {
        self.0.reactor.peek(ClientCore::has_met_snapshots)
    }

    /// Calls the metadata servers.
    ///
    /// # Errors
    /// Theirs, or [`MdsError::Unavailable`] at the deadline.
    pub async fn call(&self, request: MdsRequest) -> Result<MdsReply, MdsError> {
        let (done, answer) = oneshot::channel();
        self.call_with(request, move |result| drop(done.send(result)));
        answer.await.unwrap_or_else(|_| Err(MdsError::Unavailable("the client was closed".to_owned())))
    }

    /// As [`LocalClient::call`], for a request that names its reply.
    ///
    /// # Errors
    /// As [`LocalClient::call`].
    pub async fn ask<R: Request>(&self, request: R) -> Result<R::Reply, MdsError> {
        R::read(self.call(request.into()).await?)
    }

    /// Opens a volume; `done` is called with it. A file that is stored in a pack is moved to its own volume first.
    pub fn open_with(
        &self,
        volume: VolumeId,
        mode: LeaseMode,
        rule: SizeRule,
        done: impl FnOnce(Result<LocalVolume, OpenError>) + 'static,
    ) {
        let client = Rc::downgrade(&self.0);
        let done = Box::new(done) as Box<dyn FnOnce(_)>;
        self.open_unless_packed(volume, mode, rule, move |result| match (result, client.upgrade().map(Self)) {
            (Err(OpenError::Mds(MdsError::Packed(file))), Some(client)) => runtime::spawn(async move {
                match crate::unpack::unpack(&client, file).await {
                    Ok(()) => client.open_unless_packed(volume, mode, rule, done),
                    Err(error) => done(Err(error)),
                }
            }),
            (result, _) => done(result),
        });
    }

    /// As [`LocalClient::open_with`], but a file that is stored in a pack fails with [`MdsError::Packed`].
    pub fn open_unless_packed(
        &self,
        volume: VolumeId,
        mode: LeaseMode,
        rule: SizeRule,
        done: impl FnOnce(Result<LocalVolume, OpenError>) + 'static,
    ) {
        let done = self.attaching(rule, move |result: Result<LocalVolume, OpenError>| match result {
            Ok(opened) if mode == LeaseMode::Exclusive => borrowed::refuse_if_borrowed(opened, Box::new(done)),
            result => done(result),
        });
        self.0.reactor.with(|core, now, out| core.open(now, volume, mode, rule, done, out));
    }

    /// Opens the data volume of one layer, and passes it to `done`; see [`ClientCore::open_layer`].
    pub fn open_layer_with(
        &self,
        data: VolumeId,
        mode: LeaseMode,
        done: impl FnOnce(Result<LocalVolume, OpenError>) + 'static,
    ) {
        let done = self.attaching(SizeRule::Fixed, done);
        self.0.reactor.with(|core, now, out| core.open_layer(now, data, mode, done, out));
    }

    /// Reads from a frozen layer, without a lease.
    pub fn read_frozen(&self, read: FrozenRead, done: FrozenDone) {
        self.0.reactor.with(|core, now, out| core.read_frozen(now, read, done, out));
    }

    fn attaching(&self, rule: SizeRule, done: impl FnOnce(Result<LocalVolume, OpenError>) + 'static) -> OpenDone {
        let weak = Rc::downgrade(&self.0);
        Box::new(move |result: Result<VolumeHandle, OpenError>| {
            done(match (result, weak.upgrade()) {
                (Ok(handle), Some(inner)) => Ok(Self(inner).attach(handle, rule)),
                (Ok(_), None) => Err(OpenError::Closed),
                (Err(error), _) => Err(error),
            });
        })
    }

    /// Opens a volume.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(&self, volume: VolumeId, mode: LeaseMode, rule: SizeRule) -> Result<LocalVolume, OpenError> {
        let (done, opened) = oneshot::channel();
        self.open_with(volume, mode, rule, move |result| drop(done.send(result)));
        opened.await.unwrap_or(Err(OpenError::Closed))
    }

    /// Takes over a lease that came with another call.
    pub fn adopt(&self, grant: LeaseGrant, rule: SizeRule) -> LocalVolume {
        let handle = self.0.reactor.with(|core, now, out| core.adopt(now, grant, rule, out));
        self.attach(handle, rule)
    }

    fn attach(&self, handle: VolumeHandle, rule: SizeRule) -> LocalVolume {
        let (known, read_only) = self.0.reactor.peek(|core| (core.volume(handle), core.is_read_only(handle)));
        let (id, _, size) = known.unwrap_or_default();
        let volume = LocalVolume(Rc::new(VolumeInner {
            client: self.clone(),
            handle,
            id,
            size: Cell::new(size),
            read_only,
            has_remains: self.0.reactor.peek(|core| core.has_remains(handle)),
            measure: Cell::new(if rule == SizeRule::File { Measure::Client } else { Measure::ClientAndVolume }),
            fenced: Cell::new(false),
            closed: Cell::new(false),
            recall_hooks: RefCell::default(),
            lost_hooks: RefCell::default(),
        }));
        self.0.volumes.borrow_mut().add(handle, &volume.0);
        volume
    }

    /// Counts an operation in the metrics of this client, and of `volume`, until the returned callback is called. It is
    /// for wrappers whose own opens are [`LocalVolume::unmeasured`].
    pub fn measure(&self, volume: Option<VolumeId>, op: &BlockOp, done: BlockDone) -> BlockDone {
        match &self.0.reporting {
            Some(reporting) => reporting.measure(volume, op, done),
            None => done,
        }
    }

    /// Adds one to a counter in the metrics of this client.
    pub fn count(&self, counter: cairn_metrics::Counter) {
        if let Some(reporting) = &self.0.reporting {
            reporting.count(counter);
        }
    }

    /// Calls `hook` with everything the metadata servers push.
    pub fn on_push(&self, hook: impl FnMut(&Push) + 'static) {
        self.0.push_hooks.borrow_mut().push(Box::new(hook));
    }

    /// Calls `hook` each time the session has ended, before the calls are answered that ended with it.
    pub fn on_session_end(&self, hook: impl Fn() + 'static) {
        self.0.end_hooks.borrow_mut().push(Rc::new(hook));
    }

    /// Flushes, settles and gives back everything, ends the session and the links. Takes five seconds when the cluster
    /// does not answer, and twelve at most. What is left then is in the log.
    ///
    /// # Errors
    /// [`CloseError`] when something acknowledged could not be flushed, or this client was revoked.
    pub async fn close(self) -> Result<(), CloseError> {
        let (done, closed) = oneshot::channel::<()>();
        let told = Box::new(move || {
            let _ = done.send(());
        });
        self.0.reactor.with(|core, now, out| core.shutdown(now, told, out));
        let ended = runtime::timeout(CLOSE_DEADLINE, closed).await;
        let left = || self.0.reactor.peek(|core| core.left().check());
        let outcome = if ended.is_ok() { left() } else { Err(CloseError::BrokeOff) };
        self.0.reactor.stop();
        self.0.session_lock.release();
        outcome
    }
}

impl LocalVolume {
    /// True when the file may have stale data past EOF.
    pub fn has_remains(&self) -> bool {
        self.0.has_remains
    }

    /// Leaves the operations of this open out of the metrics.
    #[must_use]
    pub fn unmeasured(self) -> Self {
        self.0.measure.set(Measure::Nothing);
        self
    }

    /// The id of the data volume that the lease covers.
    pub fn id(&self) -> VolumeId {
        self.0.id
    }

    /// The epoch of the lease.
    pub fn epoch(&self) -> Epoch {
        self.0.client.0.reactor.peek(|core| core.volume(self.0.handle)).map_or(Epoch(0), |(_, epoch, _)| epoch)
    }

    /// Tells a new size, after the metadata servers have it. Shrinking forgets the map past the end.
    pub fn set_size(&self, size: u64) {
        self.0.size.set(size);
        self.0.client.0.reactor.with(|core, now, out| core.set_size(now, self.0.handle, size, out));
    }

    /// Starts an operation that may use the reserve of full chunk servers.
    pub fn submit_reserved(&self, op: BlockOp, reserve: Reserve, done: BlockDone) {
        if self.0.closed.get() {
            done(Err(BlockError::Closed));
            return;
        }
        let done = match self.0.measure.get() {
            Measure::Nothing => done,
            Measure::Client => self.0.client.measure(None, &op, done),
            Measure::ClientAndVolume => self.0.client.measure(Some(self.0.id), &op, done),
        };
        self.0
            .client
            .0
            .reactor
            .with(|core, now, out| core.submit_reserved(now, self.0.handle, (op, reserve), done, out));
    }

    /// Changes how the ranges of operations are checked, for all opens of this volume.
    pub fn set_rule(&self, rule: SizeRule) {
        self.0.client.0.reactor.peek_mut(|core| core.set_rule(self.0.handle, rule));
    }

    /// Carries out an operation.
    ///
    /// # Errors
    /// [`BlockError`].
    pub async fn run(&self, op: BlockOp) -> BlockResult {
        let (done, ended) = oneshot::channel();
        self.submit(op, Box::new(move |result| drop(done.send(result))));
        ended.await.unwrap_or(Err(BlockError::Closed))
    }

    /// Closes this open: flushes, then `done`. The lease is given back later, or when somebody wants it.
    /// `done` also comes when the flush failed or the lease was lost: whoever has to know flushes first.
    pub fn close_with(self, done: impl FnOnce() + 'static) {
        if self.0.closed.replace(true) {
            done();
            return;
        }
        let handle = self.0.handle;
        self.0.client.0.reactor.with(|core, now, out| core.close(now, handle, Box::new(done), out));
    }

    /// Closes this open and gives the lease back as soon as no other open of the volume is left; then `done`, which
    /// says nothing about the flush, as with [`LocalVolume::close_with`].
    pub fn release_with(self, done: impl FnOnce() + 'static) {
        if self.0.closed.replace(true) {
            done();
            return;
        }
        let handle = self.0.handle;
        self.0.client.0.reactor.with(|core, now, out| core.release(now, handle, Box::new(done), out));
    }

    /// See [`ClientCore::abandon`]. It has no effect after a close or a release.
    pub fn abandon(&self) {
        if !self.0.closed.replace(true) {
            let handle = self.0.handle;
            self.0.client.0.reactor.with(|core, now, out| core.abandon(now, handle, out));
        }
    }

    /// Calls `hook` when another client wants the lease, with the mode it wants.
    pub fn on_recall(&self, hook: impl FnMut(LeaseMode) + 'static) {
        self.0.recall_hooks.borrow_mut().push(Box::new(hook));
    }

    /// Calls `hook` when the lease is lost, before the operations under way fail for it; at once when it is lost
    /// already. To go on, open the volume again; its new epoch is the next one if nobody else had it in between.
    pub fn on_lost(&self, hook: impl FnOnce() + 'static) {
        if self.is_fenced() {
            hook();
        } else {
            self.0.lost_hooks.borrow_mut().push(Box::new(hook));
        }
    }

    /// True when the lease is lost: every operation answers [`BlockError::Fenced`]. Also true when the volume was
    /// closed and its lease given back.
    pub fn is_fenced(&self) -> bool {
        self.0.fenced.get() || self.0.client.0.reactor.peek(|core| core.is_fenced(self.0.handle))
    }
}

impl BlockDevice for LocalVolume {
    fn size(&self) -> u64 {
        self.0.size.get()
    }

    fn read_only(&self) -> bool {
        self.0.read_only
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        self.submit_reserved(op, Reserve::None, done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_that_share_a_handle_all_hear_news_and_leave_nothing_behind() {
        let mut opens = Opens::default();
        let handle = VolumeHandle(7);
        let first = Rc::new(1);
        let second = Rc::new(2);
        opens.add(handle, &first);
        opens.add(handle, &second);
        assert_eq!(opens.of(handle), [Rc::clone(&first), Rc::clone(&second)]);
        drop(second);
        opens.forget_dropped(handle);
        assert_eq!(opens.of(handle), [Rc::clone(&first)], "one that goes takes no news from the other");
        drop(first);
        opens.forget_dropped(handle);
        assert!(opens.0.is_empty());
    }
}
