//! The loop that drives one process.
//!
//! Events are stepped where they arise: a link's task steps the frames it has read, the timer its event. Each of them
//! then *schedules a turn*. The turn's task runs behind all tasks that are ready now, so one turn serves everything
//! that had arrived: it collects disk completions, steps [`Event::Turn`], carries out the effects of all steps in
//! order, writes every link that has output and submits the ring once.

mod driven;

use crate::awake::{self, Awake};
use crate::clock;
use crate::disk::Disk;
use crate::event_loop::{self, Watch};
use crate::link::{Closing, Handshakes, Links};
use crate::log::{LogLimiter, LogSink, stderr_sink};
use crate::metrics::DiskMeter;
use crate::ring::Ring;
use crate::shared_memory::loans::Loan;
use crate::socket::Listener;
use crate::sys;
use crate::timer::Timer;
use crate::trust::Trust;
use cairn_env::{DiskDone, DiskOp, DiskRequest};
use cairn_stdx::repeats::Repeats;
use cairn_types::{ClusterId, Duration, Instant, NodeId};
use cairn_wire::auth::ClusterKey;
use cairn_wire::{DiskIndex, Effects, Event, NetEffect, Now, Process, ReadForLink};
use futures::future::AbortHandle;
use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::io;
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::Notify;

/// All links receive into one buffer of this size, one after the other.
const SCRATCH_SIZE: usize = 256 << 10;
/// An idle disk gets this many reads before the turn.
const EARLY_READS: usize = 8;
/// A turn takes tens of microseconds; the usual slice is milliseconds.
pub(crate) const SLICE: Duration = Duration::from_micros(200);

/// Who this node is to its peers.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The secret of the cluster.
    pub key: ClusterKey,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Identity of the cluster; learnt from the first peer that proves itself when not known.
    pub cluster: Option<ClusterId>,
    pub node: NodeId,
}

/// Knobs of a reactor.
pub struct ReactorOptions {
    /// Most links in their handshake at a time; for another one the oldest is closed.
    pub unauthenticated_max: usize,
    /// A handshake must end within this time.
    pub handshake_deadline: Duration,
    /// A connection must be made within this time.
    pub connect_deadline: Duration,
    /// A link with more unsent bytes than this after a turn is closed.
    pub output_max: usize,
    /// In each turn writes the links before it submits to the disks: for a process whose peers have more to do with a
    /// message than its own disk, such as the leader of a consensus group.
    pub send_first: bool,
    /// Its links to chunk servers belong on the repair network, as those between chunk servers do.
    pub repairs: bool,
    /// The process is a client that checks the rights of limited hosts, so it may have links with them.
    pub checks_rights: bool,
    /// Where log lines go.
    pub log: LogSink,
}

impl Default for ReactorOptions {
    fn default() -> Self {
        Self {
            unauthenticated_max: 64,
            handshake_deadline: Duration::from_secs(5),
            connect_deadline: Duration::from_secs(3),
            output_max: cairn_wire::flow::OUTPUT_MAX,
            send_first: false,
            repairs: false,
            checks_rights: false,
            log: stderr_sink(),
        }
    }
}

/// What a reactor starts with.
pub struct ReactorConfig {
    /// Who this node is.
    pub identity: Identity,
    /// Sockets to accept links on, already listening.
    pub listen: Vec<std::net::TcpListener>,
    /// The disks, by [`DiskIndex`].
    pub disks: Vec<Disk>,
    pub options: ReactorOptions,
}

/// Why a reactor has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stopped {
    /// The process cannot go on, for this reason.
    Fatal(String),
    /// The owner called [`Reactor::stop`].
    Asked,
}

/// What a reactor has done since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub turns: u64,
    pub frames_in: u64,
    pub frames_out: u64,
    pub disk_requests: u64,
    pub disk_completions: u64,
}

/// A process being driven on this thread. Clones are handles to the same one.
pub struct Reactor<P: Process>(pub(crate) Rc<Inner<P>>);

impl<P: Process> Clone for Reactor<P> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

/// Runs something that is done to its end or ends this process. A runtime catches the panics of its tasks; a core that
/// was interrupted in the middle of a change must not go on, nor a process without its turns look alive.
fn whole<R>(work: impl FnOnce() -> R) -> R {
    struct Interrupted;
    impl Drop for Interrupted {
        fn drop(&mut self) {
            // The simulator reports the panic as a broken invariant.
            if crate::simulated::host().is_none() {
                std::process::abort();
            }
        }
    }
    let interrupted = Interrupted;
    let result = work();
    std::mem::forget(interrupted);
    result
}

type Hook<P> = Box<dyn FnMut(&Reactor<P>)>;

/// Shared by the handle and the tasks of one reactor.
pub(crate) struct Inner<P: Process> {
    ring_ready: OnceCell<Watch<OwnedFd>>,
    state: RefCell<State<P>>,
    hooks: RefCell<Vec<Hook<P>>>,
    turn_due: Cell<bool>,
    turn_waker: RefCell<Option<Waker>>,
    timer_at: Cell<Instant>,
    timer_changed: Notify,
    stop_signal: Notify,
    pub(crate) handshakes: RefCell<Handshakes>,
    /// Numbers them in the order they began, whatever they came over.
    pub(crate) next_handshake: Cell<u64>,
    tasks: RefCell<Vec<AbortHandle>>,
    pub(crate) trust: Arc<Trust>,
}

/// Everything behind the one borrow that a step needs.
pub(crate) struct State<P> {
    pub(crate) process: P,
    pub(crate) effects: Effects,
    pub(crate) identity: Identity,
    pub(crate) options: ReactorOptions,
    pub(crate) links: Links,
    closing: Closing,
    pub(crate) scratch: Box<[u8]>,
    pub(crate) stats: Stats,
    pub(crate) limiter: LogLimiter,
    repeats: Repeats,
    /// Events that arose while effects were carried out; stepped at the start of the next turn.
    pub(crate) deferred: VecDeque<Event>,
    ring: Option<Ring>,
    /// By disk and id, while the requests of a turn are enqueued.
    loans: BTreeMap<(u8, u64), Loan>,
    disk_meter: Option<DiskMeter>,
    completions: Vec<(DiskIndex, DiskDone)>,
    awake: Awake,
    wake_at: Option<Instant>,
    stopped: Option<Stopped>,
}

impl<P: Process> State<P> {
    /// Steps the process, unless the event is of a link that it has asked to close.
    pub(crate) fn step(&mut self, now: Now, event: Event) {
        let is_over = matches!(&event, Event::Net(net) if self.closing.has(net.link(), &self.effects.net));
        if self.stopped.is_none() && !is_over {
            whole(|| self.process.step(now, event, &mut self.effects));
        }
    }

    /// Lets an idle disk begin with the first reads of a batch while the others are still being taken in.
    pub(crate) fn submit_reads_early(&mut self, now: Now) {
        let is_read = |(_, request): &(DiskIndex, DiskRequest)| matches!(request.op, DiskOp::Read { .. });
        if self.effects.disk.len() == EARLY_READS
            && self.effects.fatal.is_none()
            && self.ring.as_ref().is_some_and(Ring::is_idle)
            && self.effects.disk.iter().all(is_read)
        {
            self.enqueue_disk_requests(now);
            // The turn submits again, and reports a failure.
            let _ = self.ring.as_mut().map(|ring| ring.submit(now.mono));
        }
    }

    fn enqueue_disk_requests(&mut self, now: Now) {
        let Effects { disk: requests, reads_for_links, .. } = &mut self.effects;
        if requests.is_empty() {
            return;
        }
        let ring = self.ring.as_mut().expect("a process with disk requests was started with disks");
        self.stats.disk_requests += requests.len() as u64;
        for ReadForLink { disk, pieces, link } in reads_for_links.drain(..) {
            let lengths = pieces.iter().map(|(_, len)| *len as usize);
            if let Some(loan) = self.links.take_loan(link, lengths.clone().sum()) {
                self.loans.extend(pieces.iter().map(|(io, _)| (disk.0, io.0)).zip(loan.split(lengths)));
            }
        }
        for (index, request) in requests.drain(..) {
            if let Some(meter) = &mut self.disk_meter {
                meter.begin(now.mono, index, &request);
            }
            let loan = if self.loans.is_empty() { None } else { self.loans.remove(&(index.0, request.io.0)) };
            ring.enqueue_into(now.mono, index, request, loan);
        }
        self.loans.clear();
    }

    pub(crate) fn log(&mut self, line: &str) {
        if let Some(line) = self.repeats.pass(clock::monotonic().0, line) {
            (self.options.log)(&line);
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.is_some()
    }
}

/// Runs `future` and everything it spawns on this thread: a runtime for one reactor and its front ends.
///
/// # Errors
/// When the runtime cannot be built (no descriptors left).
pub fn block_on_local<F: Future>(future: F) -> io::Result<F::Output> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut output = None;
    crate::run_local(&runtime, Box::pin(async { output = Some(future.await) }).as_mut());
    // What blocks in a broken device must not be waited for.
    runtime.shutdown_background();
    crate::log::drain();
    Ok(output.expect("the future has ended"))
}

impl<P: Process + 'static> Reactor<P> {
    /// Starts driving `process` on this thread, inside a `LocalSet` ([`block_on_local`]). Its first event is
    /// [`Event::Start`].
    ///
    /// # Errors
    /// When a listener cannot be used or a disk cannot be added.
    pub fn start(config: ReactorConfig, process: P) -> io::Result<Reactor<P>> {
        let node = config.identity.node;
        let inner = Rc::new(Inner {
            trust: Trust::of(&config.identity.key)?,
            ring_ready: OnceCell::new(),
            state: RefCell::new(State {
                process,
                effects: Effects::default(),
                identity: config.identity,
                options: config.options,
                links: Links::default(),
                closing: Closing::default(),
                scratch: vec![0; SCRATCH_SIZE].into_boxed_slice(),
                stats: Stats::default(),
                limiter: LogLimiter::new(),
                repeats: Repeats::default(),
                deferred: VecDeque::new(),
                ring: None,
                loans: BTreeMap::new(),
                disk_meter: DiskMeter::start(),
                completions: Vec::new(),
                awake: Awake::default(),
                wake_at: None,
                stopped: None,
            }),
            hooks: RefCell::default(),
            turn_due: Cell::new(false),
            turn_waker: RefCell::default(),
            timer_at: Cell::new(Instant(u64::MAX)),
            timer_changed: Notify::new(),
            stop_signal: Notify::new(),
            handshakes: RefCell::default(),
            next_handshake: Cell::new(0),
            tasks: RefCell::default(),
        });
        let reactor = Reactor(inner);
        if let Some(host) = crate::simulated::host() {
            reactor.0.state().step(clock::now(), Event::Start);
            host.drive(node, Box::new(driven::Adapter(Rc::clone(&reactor.0))));
            return Ok(reactor);
        }
        sys::tune_allocator();
        sys::raise_file_limit();
        event_loop::start_if_enabled()?;
        let timer = Timer::new()?;
        sys::ask_for_short_slices(SLICE);
        for disk in config.disks {
            reactor.add_disk(disk)?;
        }
        for listener in config.listen {
            listener.set_nonblocking(true)?;
            sys::widen_backlog(std::os::fd::AsFd::as_fd(&listener))?;
            let listener = tokio::net::TcpListener::from_std(listener)?;
            reactor.0.spawn(Rc::clone(&reactor.0).accept_on_other_network(listener.local_addr()?));
            match Listener::beside(&listener) {
                Ok(near) => reactor.0.spawn(Rc::clone(&reactor.0).accept_links(near)),
                Err(error) => reactor.0.state().log(&format!("links on this host will use TCP: {error}")),
            }
            reactor.0.spawn(Rc::clone(&reactor.0).accept_links(Listener::Tcp(listener)));
        }
        reactor.0.spawn(Rc::clone(&reactor.0).enforce_roster());
        reactor.0.spawn(Rc::clone(&reactor.0).run_turns());
        reactor.0.spawn(Rc::clone(&reactor.0).run_timer(timer));
        reactor.0.start_offload();
        crate::polling::start(&reactor);
        reactor.0.state().step(clock::now(), Event::Start);
        reactor.0.schedule_turn();
        Ok(reactor)
    }

    /// Adds a disk to a running process; the caller tells the process its index.
    ///
    /// # Errors
    /// When there are too many, or no descriptor or thread is left.
    pub fn add_disk(&self, disk: Disk) -> io::Result<DiskIndex> {
        let mut state = self.0.state.borrow_mut();
        if state.ring.is_none() {
            let ring = Ring::new()?;
            let ready = ring.watch()?;
            assert!(self.0.ring_ready.set(ready).is_ok(), "a reactor has one ring");
            state.ring = Some(ring);
        }
        let index = state.ring.as_mut().expect("made above").add_disk(disk)?;
        self.0.schedule_turn();
        Ok(index)
    }

    /// Runs `f` on the process; what it leaves in the effects is carried out at the end of the turn that follows.
    ///
    /// # Panics
    /// When called from inside a step of the same process; use [`Reactor::after_turn`] for what a step brings about.
    pub fn with<R>(&self, f: impl FnOnce(&mut P, Now, &mut Effects) -> R) -> R {
        let mut state = self.0.state.borrow_mut();
        let State { process, effects, .. } = &mut *state;
        let result = whole(|| f(process, clock::now(), effects));
        if state.is_stopped() {
            // Nobody carries them out any more, and they must not pile up.
            state.effects = Effects::default();
        }
        self.0.schedule_turn();
        result
    }

    /// Looks at the process without giving it anything to do: no turn follows.
    ///
    /// # Panics
    /// As [`Reactor::with`].
    pub fn peek<R>(&self, f: impl FnOnce(&P) -> R) -> R {
        f(&self.0.state.borrow().process)
    }

    /// As [`Reactor::peek`], to take out what the process has finished.
    ///
    /// # Panics
    /// As [`Reactor::with`].
    pub fn peek_mut<R>(&self, f: impl FnOnce(&mut P) -> R) -> R {
        f(&mut self.0.state.borrow_mut().process)
    }

    /// Who this node is to its peers.
    pub fn identity(&self) -> Identity {
        self.0.state.borrow().identity.clone()
    }

    /// Sets the id this node has been given; links made from now on carry it.
    pub fn set_identity_node(&self, node: NodeId) {
        self.0.state.borrow_mut().identity.node = node;
    }

    /// Sets the cluster this node has joined; other clusters are refused from now on.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.0.state.borrow_mut().identity.cluster = Some(cluster);
    }

    /// The cluster this node belongs to, as set or learnt.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.0.state.borrow().identity.cluster
    }

    /// Whom it lets in.
    pub fn trust(&self) -> Arc<Trust> {
        Arc::clone(&self.0.trust)
    }

    /// Counters since the start.
    pub fn stats(&self) -> Stats {
        self.0.state.borrow().stats
    }

    /// The counters of a link to another host; none for any other.
    pub fn transfer(&self, link: cairn_wire::LinkId) -> Option<cairn_wire::flow::Transfer> {
        self.0.state.borrow().links.transfer(link)
    }

    /// How many of its links use rings in shared memory.
    pub fn ring_links(&self) -> usize {
        self.0.state.borrow().links.ring_links()
    }

    /// Runs `f` on the meter of the disk requests; none when metrics are off.
    pub fn with_disk_meter<R>(&self, f: impl FnOnce(&mut cairn_metrics::Meter) -> R) -> Option<R> {
        self.0.state.borrow_mut().disk_meter.as_mut().map(|disks| f(&mut disks.meter))
    }

    /// Admits requests up to `size` on a disk that has grown.
    pub fn grow_disk(&self, disk: DiskIndex, size: u64) {
        self.0.state.borrow_mut().ring.iter_mut().for_each(|ring| ring.grow_disk(disk, size));
    }

    /// Runs `tick` at each whole second of the wall clock until the reactor stops, unless metrics are off.
    pub fn report_each_second(&self, mut tick: impl FnMut(&Reactor<P>) + 'static) {
        if crate::metrics::is_enabled() && !self.0.state.borrow().is_stopped() {
            let reactor = self.clone();
            self.0.spawn(async move {
                loop {
                    crate::metrics::next_second(Duration::ZERO).await;
                    tick(&reactor);
                }
            });
        }
    }

    /// Runs `hook` after every turn, outside of any borrow: it may call [`Reactor::with`].
    pub fn after_turn(&self, hook: impl FnMut(&Reactor<P>) + 'static) {
        self.0.hooks.borrow_mut().push(Box::new(hook));
    }

    /// Stops: links are written out once and closed, nothing is stepped any more. Disk writes already given to the
    /// kernel complete.
    pub fn stop(&self) {
        self.0.halt(&mut self.0.state.borrow_mut(), Stopped::Asked);
    }

    /// Waits until the process has failed or [`Reactor::stop`] was called.
    pub async fn stopped(&self) -> Stopped {
        loop {
            let signal = self.0.stop_signal.notified();
            if let Some(stopped) = self.0.state.borrow().stopped.clone() {
                return stopped;
            }
            signal.await;
        }
    }
}

impl<P: Process + 'static> Inner<P> {
    pub(crate) fn state(&self) -> RefMut<'_, State<P>> {
        self.state.borrow_mut()
    }

    /// Spawns a task that ends with the reactor.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let mut task = Box::pin(task);
        let task = poll_fn(move |cx| whole(|| task.as_mut().poll(cx)));
        self.tasks.borrow_mut().push(event_loop::spawn_abortable(task));
    }

    /// Asks for a turn behind all tasks that are ready now.
    pub(crate) fn schedule_turn(&self) {
        if !self.turn_due.replace(true)
            && let Some(waker) = self.turn_waker.borrow().as_ref()
        {
            waker.wake_by_ref();
        }
    }

    pub(crate) fn is_turn_due(&self) -> bool {
        self.turn_due.get()
    }

    /// Asks for a turn if a disk has answered, without waiting for epoll to say so.
    pub(crate) fn poll_disks(&self) {
        if self.state().ring.as_mut().is_some_and(Ring::poll_completions) {
            self.schedule_turn();
        }
    }

    pub(crate) fn halt(&self, state: &mut State<P>, why: Stopped) {
        if state.stopped.is_some() {
            return;
        }
        state.stopped = Some(why);
        state.links.close_all();
        self.tasks.borrow_mut().drain(..).for_each(|task| task.abort());
        // Hooks often hold a handle to this reactor; with them it would never be freed, nor its disks unlocked.
        self.hooks.borrow_mut().clear();
        self.stop_signal.notify_waiters();
        self.schedule_turn();
    }

    /// Serves turns for ever.
    async fn run_turns(self: Rc<Self>) {
        loop {
            poll_fn(|cx| self.poll_work(cx)).await;
            self.turn();
        }
    }

    /// Ends the wakefulness of the cores when there was no work for a while.
    async fn let_cores_sleep(inner: Weak<Self>) {
        loop {
            tokio::time::sleep(awake::REST).await;
            // A reactor that is gone has let go with its state.
            match inner.upgrade() {
                Some(inner) if !inner.state.borrow_mut().awake.lets_go(clock::monotonic()) => {}
                _ => return,
            }
        }
    }

    /// Ready when a turn is due. A readable ring makes one due behind the tasks that are ready now.
    fn poll_work(&self, cx: &mut Context<'_>) -> Poll<()> {
        {
            let mut waker = self.turn_waker.borrow_mut();
            if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                *waker = Some(cx.waker().clone());
            }
        }
        if self.turn_due.replace(false) {
            return Poll::Ready(());
        }
        if let Some(ready) = self.ring_ready.get()
            && let Poll::Ready(readiness) = ready.poll_ready(cx)
        {
            match readiness {
                Ok(readiness) => readiness.clear(),
                Err(error) => {
                    self.halt(&mut self.state.borrow_mut(), Stopped::Fatal(format!("watch the disk ring: {error}")));
                }
            }
            // Registers for the next edge. What is here now may already have been collected by an earlier turn.
            let again = ready.poll_ready(cx).is_ready();
            if again || self.state.borrow_mut().ring.as_mut().is_some_and(Ring::poll_completions) {
                self.schedule_turn();
            }
        }
        Poll::Pending
    }

    fn turn(self: &Rc<Self>) {
        {
            let state = &mut *self.state.borrow_mut();
            if state.is_stopped() {
                return;
            }
            state.stats.turns += 1;
            let now = clock::now();
            if state.awake.turn(now.mono) {
                event_loop::spawn(Box::pin(Self::let_cores_sleep(Rc::downgrade(self))));
            }
            self.step_completions(state, now);
            for _ in 0..state.deferred.len() {
                let event = state.deferred.pop_front().expect("counted");
                state.step(now, event);
            }
            state.step(now, Event::Turn);
            self.carry_out(state, now);
            self.finish_turn(state, now);
            state.links.poller.end_turn(now.mono);
        }
        self.run_hooks();
    }

    fn step_completions(&self, state: &mut State<P>, now: Now) {
        let Some(ring) = &mut state.ring else { return };
        let mut completions = std::mem::take(&mut state.completions);
        ring.drain(&mut completions);
        state.stats.disk_completions += completions.len() as u64;
        for (disk, done) in completions.drain(..) {
            if let Some(meter) = &mut state.disk_meter {
                meter.end(now.mono, disk, &done);
            }
            state.step(now, Event::Disk(disk, done));
        }
        state.completions = completions;
    }

    /// Carries out the effects of all steps since the last turn.
    fn carry_out(self: &Rc<Self>, state: &mut State<P>, now: Now) {
        if !state.effects.log.is_empty() {
            std::mem::take(&mut state.effects.log).iter().for_each(|line| state.log(line));
        }
        if let Some(reason) = state.effects.fatal.take() {
            return self.halt(state, Stopped::Fatal(reason));
        }
        if let Some(at) = state.effects.wake_at.take() {
            state.wake_at = Some(state.wake_at.map_or(at, |earlier| earlier.min(at)));
        }
        state.enqueue_disk_requests(now);
        let mut net = std::mem::take(&mut state.effects.net);
        state.closing.clear();
        for effect in net.drain(..) {
            match effect {
                NetEffect::Connect { link, addr } => self.connect(state, link, addr),
                NetEffect::Close { link } => state.links.close(link),
                NetEffect::Send { link, kind, id, prefix, payload } => {
                    self.send_frame(state, link, kind, id, &prefix, payload);
                }
            }
        }
        state.effects.net = net;
    }

    /// Writes the links, submits the ring, sets the timer.
    fn finish_turn(self: &Rc<Self>, state: &mut State<P>, now: Now) {
        if state.is_stopped() {
            return;
        }
        // The disks first: they work while the sockets are written.
        if state.options.send_first {
            self.flush_links(state);
        }
        if let Err(error) = state.ring.as_mut().map_or(Ok(()), |ring| ring.submit(now.mono)) {
            return self.halt(state, Stopped::Fatal(format!("submit to the disk ring: {error}")));
        }
        self.flush_links(state);
        if let Some(ring) = &mut state.ring {
            if ring.has_work() {
                self.schedule_turn();
            }
            if ring.has_log() {
                ring.take_log().iter().for_each(|line| state.log(line));
            }
        }
        if !state.deferred.is_empty() {
            self.schedule_turn();
        }
        self.set_timer(state);
    }

    fn run_hooks(self: &Rc<Self>) {
        if self.hooks.borrow().is_empty() {
            return;
        }
        let mut hooks = self.hooks.take();
        let handle = Reactor(Rc::clone(self));
        hooks.iter_mut().for_each(|hook| hook(&handle));
        if self.state.borrow().is_stopped() {
            return;
        }
        let added = std::mem::replace(&mut *self.hooks.borrow_mut(), hooks);
        if !added.is_empty() {
            self.hooks.borrow_mut().extend(added);
        }
    }

    fn set_timer(&self, state: &State<P>) {
        let disks = state.ring.as_ref().and_then(Ring::check_at);
        let at = [state.wake_at, disks].into_iter().flatten().min().unwrap_or(Instant(u64::MAX));
        // A timer that is too early looks again; only one that is too late must be changed.
        if at < self.timer_at.get() {
            self.timer_at.set(at);
            self.timer_changed.notify_one();
        }
    }

    async fn run_timer(self: Rc<Self>, mut timer: Timer) {
        loop {
            let at = self.timer_at.get();
            if at == Instant(u64::MAX) {
                self.timer_changed.notified().await;
                continue;
            }
            let slept = tokio::select! {
                slept = timer.sleep_until(at) => slept,
                () = self.timer_changed.notified() => continue,
            };
            self.timer_at.set(Instant(u64::MAX));
            let state = &mut *self.state.borrow_mut();
            match slept {
                Ok(late) => state.links.poller.note_wake_up(late),
                Err(error) => return self.halt(state, Stopped::Fatal(format!("wait for the timer: {error}"))),
            }
            let now = clock::now();
            self.step_completions(state, now);
            if let Some(ring) = &mut state.ring {
                ring.expire(now.mono);
            }
            if state.wake_at.is_some_and(|at| at <= now.mono) {
                state.wake_at = None;
                let State { process, links, .. } = &mut *state;
                process.observe_links(now, &|link| links.transfer(link));
                state.step(now, Event::Timer);
            }
            // The turn carries out what was asked and sets the timer anew.
            self.schedule_turn();
        }
    }
}
