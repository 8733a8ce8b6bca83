//! The simulated world: nodes, links, disks and time. One thread, one seed, one trace.
//!
//! A node is any [`Process`] of ours, exactly as the shipped daemons run it. The world carries out its effects: links
//! that delay, stall, break and deliver late; disks that tear, lose and fail; clocks that drift. Everything random
//! comes from generators split off the seed, so that one more draw in one place does not reshuffle another.

mod costs;
mod half_faults;
mod wires;

pub(crate) use costs::{Costs, Speeds};
pub(crate) use half_faults::Rejection;

use crate::checkers::sent::{Sender, Sent};
use crate::net::{Network, Outgoing};
use cairn_env::{DiskDone, IoId};
use cairn_env_sim::SimDisk;
use cairn_stdx::{Rng, checksum::crc64};
use cairn_types::{Instant, Level, NodeId};
use cairn_wire::flow::Transfer;
use cairn_wire::{DiskIndex, Effects, Event, FrameKind, LinkId, NetEffect, NetEvent, Now, Process};
use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

/// Nanoseconds in a millisecond and a second, for readable schedules.
pub const MS: u64 = 1_000_000;
/// Nanoseconds in a second.
pub const SECOND: u64 = 1_000 * MS;

/// Index of a node in the world.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeIndex(pub usize);

/// A process the simulator can look into.
pub trait SimProcess: Process {
    /// Itself, to be cast to the concrete core.
    fn as_any(&mut self) -> &mut dyn Any;
}

impl<P: Process + 'static> SimProcess for P {
    fn as_any(&mut self) -> &mut dyn Any {
        self
    }
}

/// A request to a disk without an answer for this long has failed, as the shells of all daemons see to
/// (`DiskOptions::deadline` of `cairn-env-real`).
const DISK_DEADLINE: u64 = 30 * SECOND;
/// How often a request that is stuck is looked at.
const STUCK_LOOK: u64 = 100 * MS;

/// What a right wall clock shows at the virtual time zero.
pub(crate) const WALL_ORIGIN: u64 = 1_790_000_000 * SECOND;

/// In seeds with these remainders effects wait for the end of the turn, as those of the real reactor do
/// (`cairn-env-real`); in the others they leave after each step.
const SEEDS_TURNS_OF: u64 = 79;
const SEEDS_TURNS: [u64; 30] = [
    7, 8, 9, 12, 13, 21, 25, 26, 27, 31, 40, 43, 44, 47, 48, 53, 56, 57, 60, 62, 63, 64, 65, 67, 69, 71, 72, 75, 76, 78,
];

/// What the world does at a point of time.
#[derive(Debug)]
pub(crate) enum Happening {
    /// An event for a node; dropped when its incarnation has passed.
    Node { node: NodeIndex, incarnation: u32, event: Event },
    /// The next queued frame of a connection, in one direction, is due.
    Deliver { conn: u64, to_acceptor: bool },
    /// One side learns that a connection is gone.
    Broken { conn: u64, acceptor_side: bool, reason: &'static str },
    /// A connection attempt ends.
    Connected { conn: u64 },
    /// A disk finishes one of its requests, unless it is stuck.
    Disk { node: NodeIndex, incarnation: u32, at: DiskWork },
    /// The time a node asked for has come; void when it asked for another time since.
    Wake { node: NodeIndex, incarnation: u32 },
    /// The CPU of a node is free for the next event that waits.
    Free { node: NodeIndex },
    /// A piece of a frame has passed a port.
    Wire(wires::Piece),
    /// A wake-up of the scenario driver.
    Driver { token: u64 },
}

/// A request on its way through a disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskWork {
    disk: u8,
    io: IoId,
    /// When the device is done with it.
    ready: u64,
    /// When whoever asked gives it up.
    expires: u64,
}

#[derive(Clone)]
struct Clock {
    origin: u64,
    /// Parts per million the monotonic clock runs fast.
    drift_ppm: i64,
    wall_offset_ns: i64,
}

/// One simulated machine with one process.
pub struct Node {
    pub addr: SocketAddr,
    /// Who it is, as its peers learn after the handshake.
    pub identity: NodeId,
    /// Its key, if it is a limited host.
    pub limited_key: Option<cairn_wire::pass::HostKey>,
    /// Release level of its process, as its peers learn too.
    pub level: Level,
    /// Its disks; they outlive the process.
    pub disks: Vec<SimDisk>,
    /// The process, while it runs.
    pub process: Option<Box<dyn SimProcess>>,
    /// Events wait while the node is paused.
    pub paused: bool,
    /// How many times the node has started.
    pub incarnation: u32,
    /// Extra time each disk request takes, in ns (a slow disk).
    pub disk_delay_ns: u64,
    /// Its disks answer nothing at all.
    pub disk_stuck: bool,
    waiting: VecDeque<Event>,
    clock: Clock,
    wake: Option<u64>,
    turn_due: bool,
    /// What its steps since the last turn want, where effects wait for the end of the turn.
    held: Effects,
}

impl Node {
    /// True when a `Close` of the link waits: the process hears no more of it.
    fn is_closing(&self, link: LinkId) -> bool {
        self.held.net.iter().any(|effect| matches!(effect, NetEffect::Close { link: closing } if *closing == link))
    }
}

pub struct World {
    now: u64,
    tick: u64,
    queue: BTreeMap<(u64, u64), Happening>,
    /// All nodes ever added.
    pub nodes: Vec<Node>,
    pub(crate) net: Network,
    rng_disk: Rng,
    rng_time: Rng,
    trace: u64,
    pub steps: u64,
    /// The last events, for the report of a failure.
    pub recent: VecDeque<String>,
    /// Print every event as it happens.
    pub verbose: bool,
    /// Prints every frame delivered as well, but for those of Raft.
    pub frames: bool,
    /// A process declared that it cannot go on: (node, why).
    pub fatal: Vec<(NodeIndex, String)>,
    /// Looks at what the processes send.
    pub sent: Sent,
    /// Effects wait for the end of the turn.
    by_turns: bool,
    /// Without them a step takes no time, a frame has no size, and a disk has no queue.
    pub(crate) costs: Option<Costs>,
    half_faults: half_faults::HalfFaults,
}

/// How many past events a failure report shows.
const RECENT_MAX: usize = 200;

impl World {
    /// An empty world whose whole future follows from `seed`.
    pub fn new(seed: u64) -> Self {
        let rng = Rng::new(seed);
        Self {
            now: 1_000 * SECOND,
            tick: 0,
            queue: BTreeMap::new(),
            nodes: Vec::new(),
            net: Network::new(rng.split(1)),
            rng_disk: rng.split(2),
            rng_time: rng.split(3),
            trace: seed,
            steps: 0,
            recent: VecDeque::new(),
            verbose: false,
            frames: false,
            fatal: Vec::new(),
            sent: Sent::default(),
            by_turns: SEEDS_TURNS.contains(&(seed % SEEDS_TURNS_OF)),
            costs: None,
            half_faults: half_faults::HalfFaults::default(),
        }
    }

    /// True time in nanoseconds.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// The hash of everything that happened so far (I20).
    pub fn trace_hash(&self) -> u64 {
        self.trace
    }

    /// Adds a machine; its process starts with [`World::start`].
    pub fn add_node(&mut self, addr: SocketAddr, identity: NodeId, disks: Vec<SimDisk>) -> NodeIndex {
        let drift_ppm = self.rng_time.below(200) as i64 - 100;
        let clock = Clock { origin: self.rng_time.below(1 << 40), drift_ppm, wall_offset_ns: 0 };
        self.nodes.push(Node {
            addr,
            identity,
            limited_key: None,
            level: Level::CURRENT,
            disks,
            process: None,
            paused: false,
            incarnation: 0,
            disk_delay_ns: 0,
            disk_stuck: false,
            waiting: VecDeque::new(),
            clock,
            wake: None,
            turn_due: false,
            held: Effects::default(),
        });
        NodeIndex(self.nodes.len() - 1)
    }

    /// Sets how fast a node's monotonic clock runs, in parts per million, and shifts its wall clock.
    pub fn set_clock(&mut self, node: NodeIndex, drift_ppm: i64, wall_offset_ns: i64) {
        let before = self.local_mono(node);
        let now = self.now;
        let clock = &mut self.nodes[node.0].clock;
        clock.drift_ppm = drift_ppm;
        clock.wall_offset_ns = wall_offset_ns;
        // Keep the monotonic clock continuous across the change.
        let scaled = Self::scaled(now, drift_ppm);
        clock.origin = before.wrapping_sub(scaled);
    }

    /// Gives a node the clock of another one, as parts of one process have it.
    pub(crate) fn share_clock(&mut self, from: NodeIndex, to: NodeIndex) {
        self.nodes[to.0].clock = self.nodes[from.0].clock.clone();
    }

    fn scaled(now: u64, drift_ppm: i64) -> u64 {
        let extra = i128::from(now) * i128::from(drift_ppm) / 1_000_000;
        (i128::from(now) + extra) as u64
    }

    fn local_mono(&self, node: NodeIndex) -> u64 {
        let clock = &self.nodes[node.0].clock;
        clock.origin.wrapping_add(Self::scaled(self.now, clock.drift_ppm))
    }

    /// What the two clocks of a node say now.
    pub fn local_now(&self, node: NodeIndex) -> Now {
        let clock = &self.nodes[node.0].clock;
        let wall_ns = (WALL_ORIGIN + self.now).saturating_add_signed(clock.wall_offset_ns);
        Now { mono: Instant(self.local_mono(node)), wall_ns }
    }

    /// Starts (again) the process of a node.
    pub fn start(&mut self, node: NodeIndex, process: Box<dyn SimProcess>) {
        let state = &mut self.nodes[node.0];
        assert!(state.process.is_none(), "node {} runs already", node.0);
        // A process that gave up has left requests behind; nobody opens the disk before the kernel is done with them.
        for disk in &mut state.disks {
            disk.kill(&mut self.rng_disk);
        }
        state.process = Some(process);
        state.incarnation += 1;
        state.wake = None;
        state.turn_due = false;
        state.waiting.clear();
        self.note(format_args!("start {node:?}"));
        self.deliver(node, Event::Start);
    }

    /// Ends the process of a node as `kill -9` does: completed writes stay, those in flight may or may not be on disk.
    pub fn kill(&mut self, node: NodeIndex) {
        self.note(format_args!("kill {node:?}"));
        self.stop_process(node);
        for disk in &mut self.nodes[node.0].disks {
            disk.kill(&mut self.rng_disk);
        }
    }

    /// Cuts the power of a node: any subset of unflushed sectors is lost.
    pub fn power_cut(&mut self, node: NodeIndex) {
        self.note(format_args!("power cut {node:?}"));
        self.stop_process(node);
        for disk in &mut self.nodes[node.0].disks {
            disk.power_cut(&mut self.rng_disk);
        }
    }

    fn stop_process(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node.0];
        state.process = None;
        state.paused = false;
        state.waiting.clear();
        state.wake = None;
        state.held = Effects::default();
        for (id, acceptor_side) in self.net.conns_of(node) {
            self.break_side(id, !acceptor_side, "connection reset by peer");
            self.net.forget_side(id, acceptor_side);
        }
    }

    /// Freezes a node (SIGSTOP) or lets it go on; its packets and completions wait meanwhile.
    pub fn pause(&mut self, node: NodeIndex, paused: bool) {
        self.note(format_args!("pause {node:?} {paused}"));
        self.nodes[node.0].paused = paused;
        if !paused && self.costs.is_some() {
            self.await_cpu(node);
        } else if !paused {
            while let Some(event) = self.nodes[node.0].waiting.pop_front() {
                self.schedule_node(0, node, event);
            }
        }
    }

    /// Cuts or heals one direction of the path between two nodes.
    pub fn set_blocked(&mut self, from: NodeIndex, to: NodeIndex, blocked: bool) {
        self.note(format_args!("path {from:?}->{to:?} blocked {blocked}"));
        let released = self.net.set_blocked(from, to, blocked);
        if blocked {
            for id in self.net.conns_between(from, to) {
                // A stalled connection is given up by each side after some seconds of silence, as TCP_USER_TIMEOUT
                // does.
                for acceptor_side in [false, true] {
                    let after = self.rng_time.range(3 * SECOND, 12 * SECOND);
                    self.schedule(after, Happening::Broken { conn: id, acceptor_side, reason: "timed out" });
                }
            }
        }
        for (conn, to_acceptor) in released {
            self.schedule(self.now_latency(), Happening::Deliver { conn, to_acceptor });
        }
    }

    fn now_latency(&self) -> u64 {
        MS / 10
    }

    /// Resets every connection between two nodes, as a middlebox may at any time.
    pub fn reset_connections(&mut self, a: NodeIndex, b: NodeIndex) {
        self.note(format_args!("reset {a:?}<->{b:?}"));
        for id in self.net.conns_between(a, b) {
            for acceptor_side in [false, true] {
                self.break_side(id, acceptor_side, "connection reset");
            }
        }
    }

    /// One side of every connection between two nodes gives it up and may begin a new one; what it had sent arrives up
    /// to `late` later, when the new one may be in use, and only then the other side hears of the end.
    pub fn strand_connections(&mut self, a: NodeIndex, b: NodeIndex, late: u64, acceptor_first: bool) {
        self.note(format_args!("{a:?}<->{b:?} delivers {} ms late and is given up", late / MS));
        for id in self.net.conns_between(a, b) {
            // Frames go on to the side that has not heard.
            let to_acceptor = !acceptor_first;
            for due in self.net.detain(id, to_acceptor, self.now, late) {
                self.schedule(due - self.now.min(due), Happening::Deliver { conn: id, to_acceptor });
            }
            self.break_side(id, acceptor_first, "connection reset");
        }
    }

    /// What one node sends to another takes so much longer from now on; 0 ends it.
    pub fn delay_path(&mut self, from: NodeIndex, to: NodeIndex, by: u64) {
        self.note(format_args!("{from:?}->{to:?} takes {} ms longer", by / MS));
        self.net.set_detour(from, to, by);
    }

    fn break_side(&mut self, conn: u64, acceptor_side: bool, reason: &'static str) {
        let after = self.rng_time.range(1, 5 * MS);
        self.schedule(after, Happening::Broken { conn, acceptor_side, reason });
    }

    /// Wakes the scenario driver after `after` nanoseconds with `token`.
    pub fn wake_driver(&mut self, after: u64, token: u64) {
        self.schedule(after, Happening::Driver { token });
    }

    /// Runs `f` on the process of a node and carries out what it wants; none when the node is down or frozen.
    pub fn with<P: 'static, R>(
        &mut self,
        node: NodeIndex,
        f: impl FnOnce(&mut P, Now, &mut Effects) -> R,
    ) -> Option<R> {
        let now = self.local_now(node);
        let state = &mut self.nodes[node.0];
        if state.paused {
            return None;
        }
        let process = state.process.as_mut()?.as_any().downcast_mut::<P>().expect("the node runs that kind of process");
        let seen = state.held.net.len();
        let result = f(process, now, &mut state.held);
        self.after_step(node, seen, false);
        self.ask_for_turn(node);
        Some(result)
    }

    /// Looks at the process of a node without stepping it.
    pub fn inspect<P: 'static, R>(&mut self, node: NodeIndex, f: impl FnOnce(&mut P) -> R) -> Option<R> {
        let process = self.nodes[node.0].process.as_mut()?.as_any().downcast_mut::<P>()?;
        Some(f(process))
    }

    /// The true time of the next [`World::step`].
    pub(crate) fn next_time(&self) -> Option<u64> {
        self.queue.first_key_value().map(|((time, _), _)| *time)
    }

    /// Lets the next thing happen; gives a token when it concerns the driver. None: nothing will ever happen again.
    pub fn step(&mut self) -> Option<Option<u64>> {
        let ((time, _), happening) = self.queue.pop_first()?;
        debug_assert!(time >= self.now);
        self.now = time;
        self.steps += 1;
        match happening {
            Happening::Driver { token } => return Some(Some(token)),
            Happening::Node { node, incarnation, event } => {
                if self.nodes[node.0].incarnation == incarnation && self.nodes[node.0].process.is_some() {
                    self.deliver(node, event);
                }
            }
            Happening::Wake { node, incarnation } => {
                let state = &self.nodes[node.0];
                if state.incarnation == incarnation && state.wake == Some(self.now) {
                    self.deliver(node, Event::Timer);
                }
            }
            Happening::Disk { node, incarnation, at } => {
                if self.nodes[node.0].incarnation == incarnation && self.nodes[node.0].process.is_some() {
                    self.disk_ends(node, at);
                }
            }
            Happening::Free { node } => self.on_cpu_free(node),
            Happening::Wire(piece) => self.on_piece(piece),
            Happening::Connected { conn } => self.connected(conn),
            Happening::Deliver { conn, to_acceptor } => self.deliver_frame(conn, to_acceptor),
            Happening::Broken { conn, acceptor_side, reason } => self.broken(conn, acceptor_side, reason),
        }
        Some(None)
    }

    /// A request to a disk is answered, or has been waited for too long, or is stuck and looked at again later.
    fn disk_ends(&mut self, node: NodeIndex, at: DiskWork) {
        let now = self.now;
        let state = &mut self.nodes[node.0];
        let incarnation = state.incarnation;
        let disk = &mut state.disks[usize::from(at.disk)];
        let stuck = state.disk_stuck || disk.hangs(at.io);
        let done: Option<DiskDone> = if stuck || now < at.ready {
            let done = if now < at.expires { None } else { disk.expire(at.io) };
            let next = if stuck { now + STUCK_LOOK } else { at.ready };
            let next = if now < at.expires { next.min(at.expires) } else { next };
            self.schedule(next - now, Happening::Disk { node, incarnation, at });
            done
        } else {
            disk.complete(at.io)
        };
        let Some(done) = done else { return };
        if done.result.as_ref().is_err_and(|error| error.operation == "flush") {
            self.sent.flush_failed(node, incarnation);
        }
        self.deliver(node, Event::Disk(DiskIndex(at.disk), done));
    }

    fn connected(&mut self, id: u64) {
        let Some(conn) = self.net.conn(id) else { return };
        let from = conn.initiator.0;
        let to = conn.acceptor_node;
        let link = conn.initiator.1;
        let reachable = !self.net.is_blocked(from, to) && !self.net.is_blocked(to, from);
        let is_closed = self.rejection(from, to).is_some();
        if self.nodes[to.0].process.is_none() || !reachable || is_closed || self.nodes[to.0].paused {
            let reason = if reachable { "connection refused" } else { "connection timed out" };
            self.net.remove(id);
            self.deliver(from, Event::Net(NetEvent::Down { link, reason: reason.into() }));
            return;
        }
        let accepted = self.net.accept(id);
        let from_identity = self.nodes[from.0].identity;
        let to_identity = self.nodes[to.0].identity;
        let from_level = self.nodes[from.0].level;
        let to_level = self.nodes[to.0].level;
        self.deliver(to, Event::Net(NetEvent::Up { link: accepted, peer: from_identity, level: from_level }));
        if let Some(key) = self.nodes[from.0].limited_key {
            self.deliver(to, Event::Net(key.announce(accepted)));
        }
        self.deliver(from, Event::Net(NetEvent::Up { link, peer: to_identity, level: to_level }));
        if let Some(key) = self.nodes[to.0].limited_key {
            self.deliver(from, Event::Net(key.announce(link)));
        }
    }

    fn deliver_frame(&mut self, id: u64, to_acceptor: bool) {
        if let Some((node, link, frame)) = self.net.pop_frame(id, to_acceptor, self.now) {
            if self.frames && !matches!(frame.kind, FrameKind::Raft) {
                let from = self.net.peer_of(id, to_acceptor);
                let what = cairn_wire::describe(&frame);
                println!("{:>14.6} {from:?} -> {node:?} {what}", (self.now as f64) / SECOND as f64);
            }
            if frame.kind == FrameKind::Data {
                self.sent.arrived(id, frame.id, &mut self.nodes[node.0].process);
            }
            self.deliver(node, Event::Net(NetEvent::Frame { link, frame }));
        }
    }

    fn broken(&mut self, id: u64, acceptor_side: bool, reason: &'static str) {
        // A timeout that was scheduled when the path was cut does nothing once the path has healed.
        if reason == "timed out" && !self.net.is_stalled(id) {
            return;
        }
        let heard = self.net.heard_at(id);
        if heard > self.now && reason == "connection reset by peer" {
            self.schedule(heard - self.now, Happening::Broken { conn: id, acceptor_side, reason });
            return;
        }
        if let Some((node, link)) = self.net.forget_side(id, acceptor_side) {
            self.deliver(node, Event::Net(NetEvent::Down { link, reason: reason.into() }));
            self.break_side(id, !acceptor_side, "connection reset by peer");
        }
    }

    /// Steps a node with an event, now, unless it is frozen or busy.
    fn deliver(&mut self, node: NodeIndex, event: Event) {
        let is_busy = self.is_busy(node);
        let state = &mut self.nodes[node.0];
        if state.process.is_some() && (state.paused || is_busy) {
            state.waiting.push_back(event);
            return self.await_cpu(node);
        }
        self.step_node(node, event);
    }

    fn step_node(&mut self, node: NodeIndex, event: Event) {
        let now = self.local_now(node);
        let state = &mut self.nodes[node.0];
        if matches!(&event, Event::Net(net) if state.is_closing(net.link())) {
            return;
        }
        let Some(process) = state.process.as_mut() else { return };
        let is_turn = matches!(event, Event::Turn);
        if is_turn {
            state.turn_due = false;
        }
        if matches!(event, Event::Timer) {
            state.wake = None;
            if let Some(costs) = &self.costs {
                process.observe_links(now, &|link| {
                    self.net.find(node, link).map(|(conn, acceptor_side)| costs.transfer(conn, acceptor_side))
                });
            } else {
                // Frames have no size here, so only a link that is cut has counters, and they stand still.
                let stalled = Transfer { acknowledged: 0, unacknowledged: 1, received: 0 };
                let is_stalled = |link| self.net.find(node, link).is_some_and(|(conn, _)| self.net.is_stalled(conn));
                process.observe_links(now, &|link| is_stalled(link).then_some(stalled));
            }
        }
        let digest = digest_of(&event);
        let seen = state.held.net.len();
        let cost = self.costs.as_mut().map(|costs| costs.of_event(node, &event));
        process.step(now, event, &mut state.held);
        process.check_invariants();
        if let (Some(costs), Some(cost)) = (&mut self.costs, cost) {
            costs.charge(self.now, node, cost, process.as_mut(), &state.held.net[seen..]);
        }
        self.trace = crc64(&[self.trace, self.now, node.0 as u64, digest].map(u64::to_le_bytes).concat());
        self.after_step(node, seen, is_turn);
        if !is_turn {
            self.ask_for_turn(node);
        }
    }

    fn ask_for_turn(&mut self, node: NodeIndex) {
        if !self.nodes[node.0].turn_due && self.nodes[node.0].process.is_some() {
            self.nodes[node.0].turn_due = true;
            // Sometimes at once, sometimes after more events have gathered: batches of every size are met.
            let after = if self.rng_time.chance(1, 2) { 1 } else { self.rng_time.range(1, 60_000) };
            self.schedule_node(after, node, Event::Turn);
        }
    }

    /// A node was stepped, and wants what it wanted before, up to the `seen` first effects on the network, and more.
    fn after_step(&mut self, node: NodeIndex, seen: usize, ends_turn: bool) {
        let mut effects = std::mem::take(&mut self.nodes[node.0].held);
        // What is sent is held against the process as it was when it said so.
        self.watch(node, &effects.net[seen..]);
        if !self.by_turns {
            self.carry_out(node, &mut effects);
        } else if ends_turn {
            self.end_turn(node, &mut effects);
        } else {
            self.nodes[node.0].held = effects;
            return;
        }
        // Empty by now, with room for the next ones.
        self.nodes[node.0].held = effects;
    }

    /// Shows the checker the frames that a node sends.
    fn watch(&mut self, node: NodeIndex, effects: &[NetEffect]) {
        for effect in effects {
            if let NetEffect::Send { link, kind, id, prefix, payload } = effect {
                let conn = self.net.find(node, *link).map(|(conn, _)| conn);
                let state = &mut self.nodes[node.0];
                let sender = Sender { node, incarnation: state.incarnation, process: &mut state.process };
                self.sent.sends(sender, conn, *id, *kind, prefix, payload);
            }
        }
    }

    /// Carries out what a whole turn left: the disks first, and nothing at all when the process cannot go on.
    fn end_turn(&mut self, node: NodeIndex, effects: &mut Effects) {
        let mut net = std::mem::take(&mut effects.net);
        if effects.fatal.is_some() {
            net.clear();
            effects.disk.clear();
            effects.wake_at = None;
        }
        self.carry_out(node, effects);
        for effect in net.drain(..) {
            self.net_effect(node, effect);
        }
        effects.net = net;
    }

    fn carry_out(&mut self, node: NodeIndex, effects: &mut Effects) {
        // Simulated links share no memory.
        effects.reads_for_links.clear();
        for line in effects.log.drain(..) {
            if self.verbose {
                println!("{:>14.6} {node:?} log: {line}", (self.now as f64) / SECOND as f64);
            }
            self.remember(format!("{node:?} log: {line}"));
        }
        for effect in effects.net.drain(..) {
            self.net_effect(node, effect);
        }
        for (index, request) in effects.disk.drain(..) {
            let io = request.io;
            let state = &mut self.nodes[node.0];
            let incarnation = state.incarnation;
            let queued = self.costs.as_mut().map_or(0, |costs| costs.queue_at_disk(self.now, node, index, &request.op));
            let delay = state.disk_delay_ns + queued;
            state.disks[usize::from(index.0)].submit(request);
            let took = self.rng_disk.range(20_000, 200_000) + delay;
            let ready = self.now + took;
            let expires = self.now + DISK_DEADLINE;
            let at = DiskWork { disk: index.0, io, ready, expires };
            self.schedule(took.min(DISK_DEADLINE), Happening::Disk { node, incarnation, at });
        }
        if let Some(at) = effects.wake_at.take() {
            let local = self.local_mono(node);
            let after = at.0.saturating_sub(local).max(1);
            let due = self.now + after;
            if self.nodes[node.0].wake.is_none_or(|wake| due < wake || wake <= self.now) {
                self.nodes[node.0].wake = Some(due);
                let incarnation = self.nodes[node.0].incarnation;
                self.schedule(after, Happening::Wake { node, incarnation });
            }
        }
        if let Some(why) = effects.fatal.take() {
            self.note(format_args!("{node:?} fatal: {why}"));
            self.fatal.push((node, why));
            self.stop_process(node);
        }
    }

    fn net_effect(&mut self, node: NodeIndex, effect: NetEffect) {
        match effect {
            NetEffect::Connect { link, addr } => {
                let to = self.nodes.iter().position(|other| other.addr == addr).map(NodeIndex);
                let Some(to) = to else {
                    let reason = format!("nobody listens at {addr}").into();
                    self.schedule_node(MS, node, Event::Net(NetEvent::Down { link, reason }));
                    return;
                };
                let blocked = self.net.is_blocked(node, to) || self.net.is_blocked(to, node);
                let blocked = blocked || self.rejection(node, to) == Some(Rejection::Dropped);
                let after = if blocked { 3 * SECOND } else { self.rng_time.range(50_000, MS) };
                let conn = self.net.connect(node, link, to);
                self.schedule(after, Happening::Connected { conn });
            }
            NetEffect::Send { link, kind, id, prefix, payload } => {
                let Some((conn, acceptor_side)) = self.net.find(node, link) else { return };
                let frame = Outgoing { kind, id, prefix: prefix.into_vec(), payload: payload.into_vec() };
                match self.costs {
                    Some(_) => self.put_on_wire(node, (conn, !acceptor_side), frame),
                    None => self.propagate(conn, !acceptor_side, frame),
                }
            }
            NetEffect::Close { link } => {
                if let Some((conn, acceptor_side)) = self.net.find(node, link) {
                    let is_lost = self.costs.is_some() && self.is_cut((conn, !acceptor_side));
                    self.net.forget_side(conn, acceptor_side);
                    self.tell_of_close(conn, !acceptor_side, is_lost);
                }
            }
        }
    }

    /// Lets a frame travel.
    fn propagate(&mut self, conn: u64, to_acceptor: bool, frame: Outgoing) {
        if let Some(due) = self.net.send(self.now, conn, to_acceptor, frame) {
            self.schedule(due.saturating_sub(self.now), Happening::Deliver { conn, to_acceptor });
        }
    }

    fn schedule_node(&mut self, after: u64, node: NodeIndex, event: Event) {
        let incarnation = self.nodes[node.0].incarnation;
        self.schedule(after, Happening::Node { node, incarnation, event });
    }

    pub(crate) fn schedule(&mut self, after: u64, happening: Happening) {
        self.tick += 1;
        self.queue.insert((self.now + after, self.tick), happening);
    }

    /// Adds a line to the recent events.
    pub fn note(&mut self, line: std::fmt::Arguments<'_>) {
        let text = line.to_string();
        if self.verbose {
            println!("{:>14.6} {text}", (self.now as f64) / SECOND as f64);
        }
        self.remember(text);
    }

    fn remember(&mut self, text: String) {
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(format!("{:.6} {text}", (self.now as f64) / SECOND as f64));
    }
}

/// A number that stands for an event in the trace.
fn digest_of(event: &Event) -> u64 {
    match event {
        Event::Start => 1,
        Event::Turn => 2,
        Event::Timer => 3,
        Event::Disk(disk, done) => {
            4 ^ (u64::from(disk.0) << 8) ^ (done.io.0 << 16) ^ u64::from(done.result.is_ok()).rotate_left(60)
        }
        Event::Net(NetEvent::Up { link, .. }) => 5 ^ link.0.rotate_left(8),
        Event::Net(NetEvent::Down { link, .. }) => 6 ^ link.0.rotate_left(8),
        Event::Net(NetEvent::Frame { link, frame }) => {
            7 ^ link.0.rotate_left(8) ^ frame.id.rotate_left(32) ^ crc64(&frame.prefix) ^ (frame.kind as u64)
        }
    }
}
