//! `cairn-layers` over a simulated client: a [`Backend`] and the executor of its tasks.
//!
//! The world owns the client core. Requests are therefore queued and handed over in order at the same virtual instant,
//! and what the backend answers without waiting is copied from the core before tasks run.

use crate::world::{NodeIndex, World};
use cairn_client::{
    CallDone, ClientCore, Completion, FrozenDone, FrozenRead, Notice, OpenDone, SizeRule, VolumeHandle,
};
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp};
use cairn_layers::{Backend, CipherFuture, Cluster, Lease, LeaseDone, Xts};
use cairn_stdx::Rng;
use cairn_types::{Duration, Epoch, Instant, Reserve, VolumeId};
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::jobs::JobRequest;
use cairn_wire::mds::layers::{LayerRequest, Marker};
use cairn_wire::mds::{LeaseMode, MdsRequest};
use cairn_wire::{Effects, Now};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::executor::{LocalPool, LocalSpawner};
use futures::future::LocalBoxFuture;
use futures::task::LocalSpawnExt;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

type Request = Box<dyn FnOnce(&mut ClientCore, Now, &mut Effects)>;

/// A good moment for a fault.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    /// A cut, a rollback or a job has started.
    Start,
    /// A vote for a cut was answered, so the old head may be closing.
    Vote,
}

/// What the core says about an open volume.
#[derive(Clone, Copy, Default)]
struct Facts {
    epoch: Epoch,
    size: u64,
    read_only: bool,
    is_fenced: bool,
}

impl Facts {
    fn of(core: &ClientCore, handle: VolumeHandle) -> Self {
        let (_, epoch, size) = core.volume(handle).unwrap_or_default();
        Self { epoch, size, read_only: core.is_read_only(handle), is_fenced: core.is_fenced(handle) }
    }
}

/// What the tasks of a client share with its [`Host`].
pub(crate) struct Link {
    /// None once the process is dead.
    requests: RefCell<Option<Vec<Request>>>,
    /// By true time and serial number.
    timers: RefCell<BTreeMap<(u64, u64), oneshot::Sender<()>>>,
    last_timer: Cell<u64>,
    log: RefCell<Vec<String>>,
    leases: RefCell<Vec<Weak<Opened>>>,
    /// Of the volume whose open is being completed.
    opening: Cell<Facts>,
    time: Cell<u64>,
    clock: Cell<Instant>,
    is_served: Cell<bool>,
    step: Cell<Option<Step>>,
    vote_waiters: RefCell<Vec<oneshot::Sender<()>>>,
    rng: RefCell<Rng>,
    spawner: LocalSpawner,
}

impl Link {
    fn request(&self, request: impl FnOnce(&mut ClientCore, Now, &mut Effects) + 'static) {
        if let Some(requests) = &mut *self.requests.borrow_mut() {
            requests.push(Box::new(request));
        }
    }

    fn leases(&self) -> Vec<Rc<Opened>> {
        let mut leases = self.leases.borrow_mut();
        leases.retain(|lease| lease.strong_count() > 0);
        leases.iter().filter_map(Weak::upgrade).collect()
    }

    /// True time in nanoseconds.
    pub fn time(&self) -> u64 {
        self.time.get()
    }

    /// Ends when the next vote of this client for a cut is answered, which may have switched a head.
    pub async fn next_vote(&self) {
        let (sender, answered) = oneshot::channel();
        self.vote_waiters.borrow_mut().push(sender);
        let _ = answered.await;
    }
}

/// The tasks of one client process. Dropping it ends them as `kill -9` does: their destructors reach nobody.
pub(crate) struct Host {
    node: NodeIndex,
    pool: LocalPool,
    pub link: Rc<Link>,
    pub cluster: Cluster,
    has_run: bool,
    wake_at: u64,
}

impl Drop for Host {
    fn drop(&mut self) {
        drop(self.link.requests.take());
    }
}

impl Host {
    pub fn new(node: NodeIndex, rng: Rng) -> Self {
        let pool = LocalPool::new();
        let link = Rc::new(Link {
            requests: RefCell::new(Some(Vec::new())),
            timers: RefCell::default(),
            last_timer: Cell::new(0),
            log: RefCell::default(),
            leases: RefCell::default(),
            opening: Cell::default(),
            time: Cell::new(0),
            clock: Cell::default(),
            is_served: Cell::new(false),
            step: Cell::new(None),
            vote_waiters: RefCell::default(),
            rng: RefCell::new(rng),
            spawner: pool.spawner(),
        });
        let cluster = Cluster::new(Simulated(Rc::clone(&link)));
        Self { node, pool, link, cluster, has_run: false, wake_at: 0 }
    }

    /// Runs tasks until all of them wait; `token` wakes the driver for their timers. Returns the step just taken.
    pub fn run(&mut self, world: &mut World, token: u64) -> Option<Step> {
        while !world.nodes[self.node.0].paused {
            let completions = world.inspect(self.node, ClientCore::take_completions).unwrap_or_default();
            if completions.is_empty() && self.has_run && world.now() < self.wake_at {
                break;
            }
            self.has_run = true;
            self.complete(world, completions);
            let later = self.link.timers.borrow_mut().split_off(&(world.now() + 1, 0));
            for timer in self.link.timers.replace(later).into_values() {
                let _ = timer.send(());
            }
            self.pool.run_until_stalled();
            self.carry_out(world, token);
        }
        self.link.step.take()
    }

    fn complete(&self, world: &mut World, completions: Vec<Completion>) {
        let link = &self.link;
        let clock = world.local_now(self.node).mono;
        link.time.set(world.now());
        link.clock.set(clock);
        world.inspect(self.node, |core: &mut ClientCore| {
            link.is_served.set(core.is_served(clock));
            link.leases().iter().for_each(|lease| lease.facts.set(Facts::of(core, lease.handle)));
            let opens = |handle| link.leases().into_iter().filter(move |lease| lease.handle == handle);
            for completion in completions {
                match completion {
                    Completion::Notice(Notice::Recall(handle, _)) => {
                        opens(handle).for_each(|lease| lease.on_recall.borrow_mut().iter_mut().for_each(|hook| hook()));
                    }
                    Completion::Notice(Notice::Fenced(handle)) => {
                        opens(handle).flat_map(|lease| lease.on_lost.take()).for_each(|hook| hook());
                    }
                    Completion::Open(done, Ok(handle)) => {
                        link.opening.set(Facts::of(core, handle));
                        done(Ok(handle));
                    }
                    other => other.run(),
                }
            }
        });
    }

    fn carry_out(&mut self, world: &mut World, token: u64) {
        for line in self.link.log.take() {
            world.note(format_args!("{:?} {line}", self.node));
        }
        for request in self.link.requests.replace(Some(Vec::new())).unwrap_or_default() {
            world.with(self.node, request);
        }
        let next = self.link.timers.borrow().first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
        if std::mem::replace(&mut self.wake_at, next) != next && next != u64::MAX {
            world.wake_driver(next - world.now(), token);
        }
    }
}

struct Simulated(Rc<Link>);

impl Backend for Simulated {
    fn call(&self, request: MdsRequest, done: CallDone) {
        let is_vote = matches!(request, MdsRequest::Layer(LayerRequest::CutReady { .. }));
        let is_critical = is_vote
            || matches!(request, MdsRequest::Layer(LayerRequest::CutBegin { .. } | LayerRequest::Rollback { .. }))
            || matches!(request, MdsRequest::Job(JobRequest::Claim | JobRequest::ClaimRepair));
        let link = Rc::clone(&self.0);
        let done: CallDone = Box::new(move |result| {
            if is_critical && result.is_ok() {
                link.step.set(Some(if is_vote { Step::Vote } else { Step::Start }));
            }
            done(result);
            if is_vote {
                link.vote_waiters.take();
            }
        });
        self.0.request(move |core, now, out| core.call(now, request, done, out));
    }

    fn open(&self, data: VolumeId, mode: LeaseMode, as_layer: bool, done: LeaseDone) {
        let link = Rc::clone(&self.0);
        let done: OpenDone = Box::new(move |opened| done(opened.map(|handle| SimulatedLease::attach(link, handle))));
        self.0.request(move |core, now, out| {
            if as_layer {
                core.open_layer(now, data, mode, done, out)
            } else {
                core.open(now, data, mode, SizeRule::Fixed, done, out)
            }
        });
    }

    fn read_frozen(&self, read: FrozenRead, done: FrozenDone) {
        self.0.request(move |core, now, out| core.read_frozen(now, read, done, out));
    }

    fn is_served(&self) -> bool {
        self.0.is_served.get()
    }

    fn now(&self) -> Instant {
        self.0.clock.get()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()> {
        let link = &self.0;
        let (sender, expired) = oneshot::channel();
        link.last_timer.set(link.last_timer.get() + 1);
        let at = link.time() + (duration.as_nanos() as u64).max(1);
        link.timers.borrow_mut().insert((at, link.last_timer.get()), sender);
        Box::pin(expired.map(drop))
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        // It fails only when the process is dead.
        let _ = self.0.spawner.spawn_local(task);
    }

    fn random_marker(&self) -> Marker {
        let mut marker = Marker::default();
        self.0.rng.borrow_mut().fill(&mut marker);
        marker
    }

    fn cipher(&self, Encryption { salt, .. }: Encryption) -> CipherFuture<'_> {
        let key = std::array::from_fn(|at| salt[at % salt.len()] ^ at as u8);
        Box::pin(async move { Ok(Rc::new(Xts::new(&key))) })
    }

    fn log(&self, line: &str) {
        self.0.log.borrow_mut().push(line.to_owned());
    }
}

struct Opened {
    handle: VolumeHandle,
    facts: Cell<Facts>,
    on_recall: RefCell<Vec<Box<dyn FnMut()>>>,
    on_lost: RefCell<Vec<Box<dyn FnOnce()>>>,
}

struct SimulatedLease {
    link: Rc<Link>,
    opened: Rc<Opened>,
    is_closed: Cell<bool>,
}

impl SimulatedLease {
    fn attach(link: Rc<Link>, handle: VolumeHandle) -> Box<dyn Lease> {
        let facts = link.opening.clone();
        let opened = Rc::new(Opened { handle, facts, on_recall: RefCell::default(), on_lost: RefCell::default() });
        link.leases.borrow_mut().push(Rc::downgrade(&opened));
        Box::new(Self { link, opened, is_closed: Cell::new(false) })
    }
}

impl BlockDevice for SimulatedLease {
    fn size(&self) -> u64 {
        self.opened.facts.get().size
    }

    fn read_only(&self) -> bool {
        self.opened.facts.get().read_only
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        self.submit_reserved(op, Reserve::None, done);
    }
}

impl Lease for SimulatedLease {
    fn submit_reserved(&self, op: BlockOp, reserve: Reserve, done: BlockDone) {
        if self.is_closed.get() {
            return done(Err(BlockError::Closed));
        }
        let handle = self.opened.handle;
        self.link.request(move |core, now, out| core.submit_reserved(now, handle, (op, reserve), done, out));
    }

    fn epoch(&self) -> Epoch {
        self.opened.facts.get().epoch
    }

    fn is_fenced(&self) -> bool {
        self.opened.facts.get().is_fenced
    }

    fn set_rule(&self, rule: SizeRule) {
        let handle = self.opened.handle;
        self.link.request(move |core, _, _| core.set_rule(handle, rule));
    }

    fn on_recall(&self, hook: Box<dyn FnMut()>) {
        self.opened.on_recall.borrow_mut().push(hook);
    }

    fn on_lost(&self, hook: Box<dyn FnOnce()>) {
        if self.is_fenced() { hook() } else { self.opened.on_lost.borrow_mut().push(hook) }
    }

    fn release(&self, done: Box<dyn FnOnce()>) {
        if self.is_closed.replace(true) {
            return done();
        }
        let handle = self.opened.handle;
        self.link.request(move |core, now, out| core.release(now, handle, done, out));
    }

    fn abandon(&self) {
        if !self.is_closed.replace(true) {
            let handle = self.opened.handle;
            self.link.request(move |core, now, out| core.abandon(now, handle, out));
        }
    }
}
