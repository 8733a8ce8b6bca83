//! The machine under one real process: its clock, its tasks, and a node of the world for each of its reactors.

use super::streams::Streams;
use crate::world::{NodeIndex, World};
use cairn_env_real::simulated::{self, Driven, Host};
use cairn_stdx::Rng;
use cairn_types::{ClientId, Duration, NodeId};
use cairn_vfs::core::Core;
use cairn_wire::{Effects, Event, Now, Process};
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use tokio::io::DuplexStream;
use tokio::sync::oneshot;

/// Nodes of a machine: one for its byte streams, and one each for two clients and a listener.
pub(super) const NODES: usize = 4;
/// The same where volumes arrive: each client also fetches, and a filler listens.
pub(super) const NODES_WITH_ARRIVALS: usize = 7;

/// The tasks that were woken. They run in the order of their ids, because tokio's channels wake in a random one.
type Woken = Arc<Mutex<BTreeSet<u64>>>;

/// A reactor that is about to start, with its slot and its identity.
type Starting = (usize, NodeId, Box<dyn Driven>);

struct TaskWaker(u64, Woken);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.1.lock().expect("one thread uses it").insert(self.0);
    }
}

/// See the module. It outlives its processes.
pub(super) struct Machine {
    pub name: String,
    pub nodes: Vec<NodeIndex>,
    pub addrs: Vec<SocketAddr>,
    pub streams: Rc<Streams>,
    /// The true time at which it was frozen.
    pub paused_since: Cell<Option<u64>>,
    rng: RefCell<Rng>,
    now: Cell<Now>,
    /// True time in nanoseconds.
    time: Cell<u64>,
    last_id: Cell<u64>,
    tasks: RefCell<BTreeMap<u64, (LocalBoxFuture<'static, ()>, Waker)>>,
    woken: Woken,
    /// By true time and id.
    timers: RefCell<BTreeMap<(u64, u64), oneshot::Sender<()>>>,
    wake_at: Cell<u64>,
    is_busy: Vec<Cell<bool>>,
    starting: RefCell<Vec<Starting>>,
    /// One of its nodes was stepped, so tasks may be ready.
    is_stirred: Cell<bool>,
    /// The mounts of the running process, including those of NFS servers and backups.
    mounts: RefCell<Vec<Weak<Core>>>,
}

/// A process of the world that belongs to a machine.
struct Hosted(Rc<Machine>, Box<dyn Driven>);

impl Process for Hosted {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        self.0.now.set(now);
        self.0.is_stirred.set(true);
        simulated::enter(Rc::clone(&self.0) as _, || self.1.step(now, event, out));
    }
}

impl Host for Machine {
    fn now(&self) -> Now {
        self.now.get()
    }

    fn fill(&self, bytes: &mut [u8]) {
        self.rng.borrow_mut().fill(bytes);
    }

    fn timer(&self, duration: Duration) -> oneshot::Receiver<()> {
        let (sender, expired) = oneshot::channel();
        // As tokio's, it has a resolution of a millisecond. That also outlasts the drift of short waits.
        let after = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).saturating_add(1).saturating_mul(1_000_000);
        self.timers.borrow_mut().insert((self.time.get().saturating_add(after), self.new_id()), sender);
        expired
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        let id = self.new_id();
        let waker = Waker::from(Arc::new(TaskWaker(id, Arc::clone(&self.woken))));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(id, (task, waker));
    }

    fn drive(&self, node: NodeId, process: Box<dyn Driven>) {
        let slot = self.free_slot();
        self.is_busy[slot].set(true);
        self.starting.borrow_mut().push((slot, node, process));
    }

    fn next_address(&self) -> SocketAddr {
        self.addrs[self.free_slot()]
    }

    fn connect(&self, address: &str) -> oneshot::Receiver<io::Result<DuplexStream>> {
        self.streams.connect(address)
    }
}

impl Machine {
    pub fn new(world: &mut World, name: String, node_count: usize, mut rng: Rng) -> Rc<Self> {
        let first = world.nodes.len();
        let addrs = Vec::from_iter(
            (0..node_count).map(|slot| SocketAddr::from(([127, 9, 0, 1], (7000 + first + slot) as u16))),
        );
        let nodes =
            Vec::from_iter(addrs.iter().map(|addr| world.add_node(*addr, NodeId::Client(ClientId(0)), Vec::new())));
        world.set_clock(nodes[0], rng.below(40_000) as i64 - 20_000, 0);
        for node in &nodes {
            world.share_clock(nodes[0], *node);
        }
        Rc::new(Self {
            now: Cell::new(world.local_now(nodes[0])),
            name,
            nodes,
            addrs,
            streams: Rc::default(),
            paused_since: Cell::new(None),
            rng: RefCell::new(rng),
            time: Cell::new(world.now()),
            last_id: Cell::new(0),
            tasks: RefCell::default(),
            woken: Woken::default(),
            timers: RefCell::default(),
            wake_at: Cell::new(u64::MAX),
            is_busy: vec![Cell::new(false); node_count],
            starting: RefCell::default(),
            is_stirred: Cell::new(false),
            mounts: RefCell::default(),
        })
    }

    fn new_id(&self) -> u64 {
        self.last_id.replace(self.last_id.get() + 1)
    }

    fn free_slot(&self) -> usize {
        self.is_busy.iter().position(|it| !it.get()).expect("a process has no more reactors than its machine has nodes")
    }

    pub fn is_running(&self) -> bool {
        self.is_busy[0].get()
    }

    /// Tells the machine the time before the world steps one of its nodes.
    pub fn set_time(&self, time: u64) {
        self.time.set(time);
    }

    /// Starts a process whose first task is `main`.
    pub fn start(&self, main: LocalBoxFuture<'static, ()>) {
        assert!(!self.is_running(), "{} runs already", self.name);
        self.drive(NodeId::Client(ClientId(0)), Box::new(super::streams::Endpoint(Rc::clone(&self.streams))));
        self.spawn(main);
    }

    /// Ends the process as `kill -9` does: its destructors reach nobody.
    pub fn kill(self: &Rc<Self>, world: &mut World) {
        simulated::enter(Rc::clone(self) as _, || {
            self.nodes.iter().for_each(|node| world.kill(*node));
            while !self.tasks.borrow().is_empty() || !self.starting.borrow().is_empty() {
                drop((self.tasks.take(), self.starting.take()));
            }
            self.streams.reset();
        });
        self.timers.take();
        self.mounts.take();
        self.is_busy.iter().for_each(|it| it.set(false));
        self.paused_since.set(None);
    }

    pub fn pause(&self, world: &mut World, is_paused: bool) {
        self.nodes.iter().for_each(|node| world.pause(*node, is_paused));
        self.paused_since.set(is_paused.then(|| self.paused_since.get().unwrap_or(world.now())));
    }

    /// Runs tasks until all of them wait. Returns false if there was nothing to do.
    pub fn run(self: &Rc<Self>, world: &mut World) -> bool {
        let time = world.now();
        let has_woken = || !self.woken.lock().expect("one thread uses it").is_empty();
        if self.paused_since.get().is_some() || !(self.is_stirred.take() || self.wake_at.get() <= time || has_woken()) {
            return false;
        }
        self.now.set(world.local_now(self.nodes[0]));
        self.time.set(time);
        simulated::enter(Rc::clone(self) as _, || self.poll_tasks());
        self.check_mounts();
        for (slot, identity, process) in self.starting.take() {
            world.nodes[self.nodes[slot].0].identity = identity;
            world.start(self.nodes[slot], Box::new(Hosted(Rc::clone(self), process)));
        }
        for (node, is_busy) in self.nodes.iter().zip(&self.is_busy).filter(|(_, is_busy)| is_busy.get()) {
            match world.inspect(*node, |hosted: &mut Hosted| hosted.1.take_turn()) {
                Some(true) => drop(world.with(*node, |_: &mut Hosted, _, _| ())),
                Some(false) => {}
                None => is_busy.set(false),
            }
        }
        let mut timers = self.timers.borrow_mut();
        while timers.first_entry().filter(|first| first.get().is_closed()).map(|first| first.remove()).is_some() {}
        let next = timers.first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
        if self.wake_at.replace(next) != next && next != u64::MAX {
            world.wake_driver(next - time, 0);
        }
        true
    }

    /// Every step of a node is followed by [`Self::run`], so this sees the effects of both messages and tasks.
    fn check_mounts(&self) {
        let mut mounts = self.mounts.borrow_mut();
        mounts.extend(cairn_vfs::invariants::take_new_mounts());
        mounts.retain(|mount| mount.strong_count() > 0);
        for mount in mounts.iter().filter_map(Weak::upgrade) {
            mount.check_invariants();
        }
    }

    fn poll_tasks(&self) {
        let later = self.timers.borrow_mut().split_off(&(self.time.get() + 1, 0));
        self.timers.replace(later).into_values().for_each(|timer| _ = timer.send(()));
        let mut ready = VecDeque::new();
        loop {
            ready.extend(std::mem::take(&mut *self.woken.lock().expect("one thread uses it")));
            let Some(id) = ready.pop_front() else { return };
            let Some((mut task, waker)) = self.tasks.borrow_mut().remove(&id) else { continue };
            if task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                self.tasks.borrow_mut().insert(id, (task, waker));
            }
        }
    }
}
