//! A cluster in one thread: the real metadata state machine, volumes in memory. Several mounts can share it.
//!
//! Answers come late and out of order by chance, as they do over a network; the order in which operations take effect
//! is the order in which they were submitted.

use cairn_env::block::{BlockDone, BlockError, BlockOp, BlockReply, BlockResult, Extent};
use cairn_env::{Buf, BufMut};
use cairn_fuse::backend::{Backend, CallDone, CloseDone, Job, OpenDone, OpenFailure, Runner, Volume};
use cairn_meta::{Command, MemKv, Meta, MetaEffect, Recipient};
use cairn_stdx::Rng;
use cairn_types::{ClientId, ClusterId, Epoch, HostId, Level, MdsId, Timestamp, VolumeId};
use cairn_wire::mds::{Call, LeaseGrant, LeaseMode, MdsError, MdsInfo, MdsReply, MdsRequest, Push, SessionKind};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

const BLOCK: u64 = 4096;
/// How long it takes until the metadata servers keep a file that they have to be asked for again and again.
const ASKED_AGAIN: std::time::Duration = std::time::Duration::from_millis(300);

type RecallHook = Box<dyn FnMut(LeaseMode)>;
type WorldJob = Box<dyn FnOnce(&Rc<World>) + Send>;

/// The cluster, from outside its thread.
#[derive(Clone)]
pub struct Cluster {
    jobs: UnboundedSender<WorldJob>,
    calls: Arc<AtomicU64>,
}

/// One mount's way into the cluster.
struct MountRunner {
    cluster: Cluster,
}

#[derive(Default)]
struct Content {
    blocks: BTreeMap<u64, Vec<u8>>,
    fenced: BTreeSet<Epoch>,
    /// Written since the last flush; and lost without having been flushed.
    unflushed: bool,
    doubtful: bool,
}

type Later = Box<dyn FnOnce()>;

struct World {
    meta: RefCell<Meta>,
    index: Cell<u64>,
    contents: RefCell<BTreeMap<VolumeId, Content>>,
    sessions: RefCell<BTreeMap<ClientId, Rc<Session>>>,
    released: tokio::sync::Notify,
    rng: RefCell<Rng>,
    nonce: Cell<u64>,
    full: Cell<bool>,
    /// Answers that are held back, while that is so.
    held: RefCell<Option<Vec<Later>>>,
    /// Changes of content that wait for copies, while these are missing.
    lacking: RefCell<Option<Vec<Later>>>,
    loses_next: Cell<bool>,
    keeps_late: Cell<bool>,
    ends_before_removal: Cell<bool>,
    /// How often those who wait for a lease gave up.
    gave_up: Cell<u64>,
    /// Losses of leases that the mounts have yet to hear of.
    unheard: RefCell<Vec<Later>>,
    calls: Arc<AtomicU64>,
}

struct Session {
    client: Cell<ClientId>,
    sequence: Cell<u64>,
    volumes: RefCell<BTreeMap<VolumeId, Weak<MemVolume>>>,
    ended: RefCell<Option<Box<dyn Fn()>>>,
}

struct SessionBackend {
    world: Rc<World>,
    defers_closes: Cell<bool>,
    session: Rc<Session>,
}

struct MemVolume {
    world: Rc<World>,
    session: Rc<Session>,
    id: VolumeId,
    epoch: Epoch,
    size: Cell<u64>,
    mode: LeaseMode,
    remains: bool,
    recall: RefCell<Option<RecallHook>>,
    lost: RefCell<Option<Box<dyn FnOnce()>>>,
}

impl Cluster {
    /// A new, empty cluster.
    pub fn start(seed: u64) -> Self {
        let (jobs, mut received) = unbounded_channel::<WorldJob>();
        let calls = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&calls);
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            let local = tokio::task::LocalSet::new();
            local.block_on(&runtime, async move {
                let world = World::new(seed, counted);
                while let Some(job) = received.recv().await {
                    job(&world);
                }
            });
        };
        std::thread::Builder::new().name("cluster".into()).spawn(run).expect("a thread");
        Self { jobs, calls }
    }

    /// A runner for one more mount.
    pub fn runner(&self) -> Arc<dyn Runner> {
        Arc::new(MountRunner { cluster: self.clone() })
    }

    /// Calls of metadata servers so far.
    pub fn calls(&self) -> u64 {
        self.calls.load(Ordering::SeqCst)
    }

    /// From here on there is no room for any write, or there is again.
    pub fn set_full(&self, full: bool) {
        self.change(move |world| world.full.set(full));
    }

    /// From here on nothing is answered, as without a majority of metadata servers, or everything is again.
    pub fn set_silent(&self, silent: bool) {
        self.change(move |world| {
            let held = world.held.replace(silent.then(Vec::new));
            held.into_iter().flatten().for_each(|answer| answer());
        });
    }

    /// How many answers are held back.
    pub fn held_back(&self) -> usize {
        self.change(|world| world.held.borrow().as_ref().map_or(0, Vec::len))
    }

    /// From here on chunks lack copies, so nothing changes them, or they have enough again.
    pub fn set_lacking(&self, lacking: bool) {
        self.change(move |world| {
            let waiting = world.lacking.replace(lacking.then(Vec::new));
            waiting.into_iter().flatten().for_each(|operation| operation());
        });
    }

    /// How many changes wait for copies.
    pub fn waiting_for_copies(&self) -> usize {
        self.change(|world| world.lacking.borrow().as_ref().map_or(0, Vec::len))
    }

    /// What was written and not flushed is lost, as with the last server that had it; the leases stay.
    pub fn lose_unflushed(&self) {
        self.change(|world| {
            for content in world.contents.borrow_mut().values_mut() {
                content.doubtful |= std::mem::take(&mut content.unflushed);
            }
        });
    }

    /// Takes every lease away from whoever holds it, as a takeover after a long silence would.
    pub fn fence_all(&self) {
        self.change(|world| world.fence_all().into_iter().for_each(|lost| lost()));
    }

    /// The same while the mounts are stopped: they hear of it with the answer to their next call.
    pub fn fence_unheard(&self) {
        self.change(|world| {
            let losses = world.fence_all();
            world.unheard.borrow_mut().extend(losses);
        });
    }

    /// Every mount has been silent for so long that its session is over, and begins the next one.
    pub fn end_sessions(&self) {
        self.change(World::end_sessions);
    }

    /// The same happens before the next call that removes a name is sent.
    pub fn end_sessions_before_a_removal(&self) {
        self.change(|world| world.ends_before_removal.set(true));
    }

    /// The next lease is lost before its holder has it.
    pub fn lose_next_lease(&self) {
        self.change(|world| world.loses_next.set(true));
    }

    /// From here on it takes a while until the metadata servers keep a file, as when they cannot answer at first.
    pub fn delay_keeping(&self) {
        self.change(|world| world.keeps_late.set(true));
    }

    /// Whoever waits for a lease gives up, as after a minute.
    pub fn give_up_on_leases(&self) {
        self.change(|world| {
            world.gave_up.set(world.gave_up.get() + 1);
            world.released.notify_waiters();
        });
    }

    /// Number of inodes, with those that have no name any more and are kept for somebody.
    pub fn inodes(&self) -> u64 {
        self.change(|world| match world.meta.borrow().query(&MdsRequest::StatFs) {
            Ok(MdsReply::StatFs { inodes, .. }) => inodes,
            other => panic!("{other:?}"),
        })
    }

    /// Changes the cluster in its thread, or asks it something, and returns when that is done.
    fn change<T: Send + 'static>(&self, change: impl FnOnce(&Rc<World>) -> T + Send + 'static) -> T {
        let (done, wait) = std::sync::mpsc::channel();
        let job = move |world: &Rc<World>| done.send(change(world)).expect("somebody waits");
        assert!(self.jobs.send(Box::new(job)).is_ok());
        wait.recv().expect("the cluster lives")
    }
}

impl Runner for MountRunner {
    fn start(&self, job: Box<dyn FnOnce(Rc<dyn Backend>) + Send>) {
        let start = move |world: &Rc<World>| {
            let session = world.open_session();
            job(Rc::new(SessionBackend { defers_closes: Cell::new(false), world: Rc::clone(world), session }));
        };
        assert!(self.cluster.jobs.send(Box::new(start)).is_ok());
    }

    fn run(&self, job: Job) {
        let _ = self.cluster.jobs.send(Box::new(move |_| job()));
    }

    fn shutdown(&self) -> Result<(), cairn_client::CloseError> {
        Ok(())
    }
}

impl World {
    fn new(seed: u64, calls: Arc<AtomicU64>) -> Rc<Self> {
        let world = Rc::new(Self {
            meta: RefCell::new(Meta::open(MemKv::new())),
            index: Cell::new(0),
            contents: RefCell::default(),
            sessions: RefCell::default(),
            released: tokio::sync::Notify::new(),
            rng: RefCell::new(Rng::new(seed)),
            nonce: Cell::new(1),
            full: Cell::new(false),
            held: RefCell::new(None),
            lacking: RefCell::new(None),
            loses_next: Cell::new(false),
            keeps_late: Cell::new(false),
            ends_before_removal: Cell::new(false),
            gave_up: Cell::new(0),
            unheard: RefCell::default(),
            calls,
        });
        let first = MdsInfo {
            mds: MdsId(1),
            addr: "127.0.0.1:1".parse().expect("an address"),
            voter: true,
            repository: String::new(),
        };
        let command = Command::Bootstrap {
            cluster: ClusterId([7; 16]),
            name: "test".into(),
            first,
            wall_ns: Timestamp::from_nanos(1),
        };
        world.apply(&command).expect("bootstrap");
        world.raise_level();
        world
    }

    /// The state machine starts at the first level, and a leader raises it before it serves.
    fn raise_level(self: &Rc<Self>) {
        let session = self.open_session();
        while self.meta.borrow().level() < Level::CURRENT {
            let level = self.meta.borrow().level().next();
            self.call(&session, MdsRequest::LevelRaise { level }).expect("raise the level");
        }
    }

    fn apply(self: &Rc<Self>, command: &Command) -> Result<MdsReply, MdsError> {
        let index = self.index.get() + 1;
        self.index.set(index);
        let applied = self.meta.borrow_mut().apply(index, command.level(), command.clone());
        for effect in applied.effects {
            if let MetaEffect::Push { to: Recipient::Session(client), push: Push::LeaseRecall { volume, wanted } } =
                effect
            {
                let world = Rc::clone(self);
                tokio::task::spawn_local(async move { world.recall(client, volume, wanted) });
            }
        }
        applied.reply
    }

    fn recall(&self, client: ClientId, volume: VolumeId, wanted: LeaseMode) {
        let session = self.sessions.borrow().get(&client).cloned();
        let holder = session.and_then(|session| session.volumes.borrow().get(&volume).and_then(Weak::upgrade));
        let Some(holder) = holder else { return };
        let notify = holder.recall.borrow_mut().take();
        if let Some(mut notify) = notify {
            notify(wanted);
            *holder.recall.borrow_mut() = Some(notify);
        }
    }

    fn call(self: &Rc<Self>, session: &Session, request: MdsRequest) -> Result<MdsReply, MdsError> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        if request.is_read() {
            return self.meta.borrow().query(&request);
        }
        let is_release = matches!(request, MdsRequest::LeaseRelease { .. });
        let sequence = session.sequence.get() + 1;
        session.sequence.set(sequence);
        let wall_ns = wall_ns();
        let session = session.client.get();
        let call = Call { session, sequence, acknowledged: sequence - 1, wall_ns, request };
        let reply = self.apply(&Command::Call { call, wall_ns: Timestamp::from_nanos(wall_ns) });
        if is_release {
            self.released.notify_waiters();
        }
        reply
    }

    fn open_session(self: &Rc<Self>) -> Rc<Session> {
        let client = self.new_client();
        let session = Rc::new(Session {
            client: Cell::new(client),
            sequence: Cell::new(0),
            volumes: RefCell::default(),
            ended: RefCell::default(),
        });
        self.sessions.borrow_mut().insert(client, Rc::clone(&session));
        session
    }

    fn end_sessions(self: &Rc<Self>) {
        let losses = self.fence(|_, _| ());
        let sessions: Vec<Rc<Session>> = self.sessions.borrow().values().cloned().collect();
        sessions.iter().for_each(|session| self.end_session(session));
        losses.into_iter().for_each(|lost| lost());
    }

    fn end_session(self: &Rc<Self>, session: &Rc<Session>) {
        let client = session.client.get();
        for command in [Command::SessionExpired { client }, Command::LeasesFree { client }] {
            self.apply(&command).expect("the metadata servers judge that alone");
        }
        let next = self.new_client();
        session.client.set(next);
        session.sequence.set(0);
        self.sessions.borrow_mut().remove(&client);
        self.sessions.borrow_mut().insert(next, Rc::clone(session));
        if let Some(ended) = &*session.ended.borrow() {
            ended();
        }
    }

    /// Opens a session of the metadata servers.
    fn new_client(self: &Rc<Self>) -> ClientId {
        let nonce = self.nonce.get();
        self.nonce.set(nonce + 1);
        let request = MdsRequest::SessionOpen {
            kind: SessionKind::Client,
            host: HostId([nonce as u8; 16]),
            host_name: format!("host{nonce}"),
            purpose: "test".into(),
            nonce,
        };
        let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: wall_ns(), request };
        let reply = self.apply(&Command::Call { call, wall_ns: Timestamp::from_nanos(wall_ns()) });
        let Ok(MdsReply::Session { client, .. }) = reply else { panic!("session refused: {reply:?}") };
        client
    }

    /// Fences and frees every lease; gives what tells the holders.
    fn fence_all(self: &Rc<Self>) -> Vec<Later> {
        self.fence(|session, lease| drop(self.call(session, MdsRequest::LeaseRelease { leases: vec![lease] })))
    }

    fn fence(&self, each: impl Fn(&Session, (VolumeId, Epoch))) -> Vec<Later> {
        let mut losses = Vec::new();
        let sessions: Vec<Rc<Session>> = self.sessions.borrow().values().cloned().collect();
        for session in sessions {
            let volumes: Vec<Rc<MemVolume>> = session.volumes.borrow().values().filter_map(Weak::upgrade).collect();
            for volume in volumes {
                let mut contents = self.contents.borrow_mut();
                let content = contents.entry(volume.id).or_default();
                content.fenced.insert(volume.epoch);
                content.doubtful |= std::mem::take(&mut content.unflushed);
                drop(contents);
                each(&session, (volume.id, volume.epoch));
                losses.extend(volume.lost.borrow_mut().take());
            }
        }
        losses
    }

    /// Carries out a call and answers it.
    fn serve(self: &Rc<Self>, session: &Session, request: MdsRequest, done: CallDone) {
        let reply = self.call(session, request);
        let losses = self.unheard.take();
        self.answer(move || {
            losses.into_iter().for_each(|lost| lost());
            done(reply);
        });
    }

    /// Runs `answer` now, or after a few turns of the loop.
    fn answer(&self, answer: impl FnOnce() + 'static) {
        if let Some(held) = &mut *self.held.borrow_mut() {
            held.push(Box::new(answer));
            return;
        }
        let turns = self.rng.borrow_mut().below(4);
        if turns == 0 {
            answer();
            return;
        }
        tokio::task::spawn_local(async move {
            for _ in 0..turns {
                tokio::task::yield_now().await;
            }
            answer();
        });
    }
}

impl Backend for SessionBackend {
    fn call(&self, request: MdsRequest, done: CallDone) {
        if request.takes_name() && self.world.ends_before_removal.take() {
            let ended = self.session.client.get();
            self.world.end_sessions();
            return self.world.answer(move || done(Err(MdsError::NotSent(ended))));
        }
        if !self.world.keeps_late.get() || !matches!(request, MdsRequest::OpenHandle { .. }) {
            return self.world.serve(&self.session, request, done);
        }
        let world = Rc::clone(&self.world);
        let session = Rc::clone(&self.session);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(ASKED_AGAIN).await;
            world.serve(&session, request, done);
        });
    }

    fn is_served(&self) -> bool {
        self.world.unheard.borrow().is_empty()
    }

    fn with_small_files(self: Rc<Self>, options: cairn_vfs::small::Options) -> Option<Rc<dyn Backend>> {
        self.defers_closes.set(options.async_metadata);
        None
    }

    fn defers_closes(&self) -> bool {
        self.defers_closes.get()
    }

    fn is_doubtful(&self, volume: VolumeId) -> bool {
        self.world.contents.borrow().get(&volume).is_some_and(|content| content.doubtful)
    }

    fn on_session_end(&self, notify: Box<dyn Fn()>) {
        *self.session.ended.borrow_mut() = Some(notify);
    }

    fn open(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone) {
        let world = Rc::clone(&self.world);
        let session = Rc::clone(&self.session);
        tokio::task::spawn_local(async move {
            let gave_up = world.gave_up.get();
            loop {
                let released = world.released.notified();
                match world.call(&session, MdsRequest::LeaseAcquire { volume, mode }) {
                    Ok(MdsReply::Lease(grant)) => return done(Ok(MemVolume::open(&world, &session, grant))),
                    Err(error @ MdsError::Held { .. }) => {
                        released.await;
                        if world.gave_up.get() != gave_up {
                            return done(Err(OpenFailure::Held(error.to_string())));
                        }
                    }
                    Ok(other) => return done(Err(OpenFailure::Other(format!("{other:?}")))),
                    Err(error) => return done(Err(OpenFailure::Mds(error))),
                }
            }
        });
    }

    fn adopt(&self, grant: LeaseGrant) -> Rc<dyn Volume> {
        MemVolume::open(&self.world, &self.session, grant)
    }
}

impl MemVolume {
    fn open(world: &Rc<World>, session: &Rc<Session>, grant: LeaseGrant) -> Rc<dyn Volume> {
        let volume = Rc::new(Self {
            world: Rc::clone(world),
            session: Rc::clone(session),
            id: grant.volume,
            epoch: grant.epoch,
            size: Cell::new(grant.size),
            mode: grant.mode,
            remains: grant.remains,
            recall: RefCell::new(None),
            lost: RefCell::new(None),
        });
        session.volumes.borrow_mut().insert(grant.volume, Rc::downgrade(&volume));
        if world.loses_next.take() {
            world.contents.borrow_mut().entry(grant.volume).or_default().fenced.insert(grant.epoch);
        }
        volume
    }

    fn execute(world: &World, volume: VolumeId, epoch: Epoch, op: BlockOp) -> BlockResult {
        let mut contents = world.contents.borrow_mut();
        let content = contents.entry(volume).or_default();
        if content.fenced.contains(&epoch) {
            return Err(BlockError::Fenced);
        }
        match op {
            BlockOp::Read { offset, len } => {
                // In two pieces, as a read across chunks would come.
                let first = len / 2;
                let pieces = [(offset, first), (offset + u64::from(first), len - first)];
                Ok(BlockReply::Data(pieces.iter().map(|&(offset, len)| content.read(offset, len as usize)).collect()))
            }
            BlockOp::Write { .. } if world.full.get() => Err(BlockError::NoSpace),
            BlockOp::Write { offset, data, .. } => {
                content.write(offset, &data);
                content.unflushed = true;
                Ok(BlockReply::Done)
            }
            BlockOp::Flush if std::mem::take(&mut content.doubtful) => Err(BlockError::LostWrites),
            BlockOp::Flush => {
                content.unflushed = false;
                Ok(BlockReply::Done)
            }
            BlockOp::Discard { offset, len } | BlockOp::WriteZeroes { offset, len, .. } => {
                content.zero(offset, len);
                Ok(BlockReply::Done)
            }
            BlockOp::ZeroRest { offset, .. } => {
                content.zero(offset, u64::MAX - offset);
                Ok(BlockReply::Done)
            }
            BlockOp::CompareAndWrite { offset, compare, data, fua } => {
                if content.read(offset, compare.len())[..] != compare[..] {
                    return Err(BlockError::Miscompare { offset: 0 });
                }
                drop(contents);
                Self::execute(world, volume, epoch, BlockOp::Write { offset, data, fua })
            }
            BlockOp::Extents { offset, len } => Ok(BlockReply::Extents(content.extents(offset, len))),
        }
    }

    fn give_back(&self, done: CloseDone) {
        let leases = vec![(self.id, self.epoch)];
        let _ = self.world.call(&self.session, MdsRequest::LeaseRelease { leases });
        self.world.answer(done);
    }
}

impl Volume for MemVolume {
    fn mode(&self) -> LeaseMode {
        self.mode
    }

    fn has_remains(&self) -> bool {
        self.remains
    }

    fn size(&self) -> u64 {
        self.size.get()
    }

    fn set_size(&self, size: u64) {
        self.size.set(size);
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let volume = self.id;
        let epoch = self.epoch;
        let changes = !matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. } | BlockOp::Flush);
        if changes && let Some(waiting) = &mut *self.world.lacking.borrow_mut() {
            let world = Rc::clone(&self.world);
            waiting.push(Box::new(move || done(Self::execute(&world, volume, epoch, op))));
            return;
        }
        let result = Self::execute(&self.world, volume, epoch, op);
        self.world.answer(move || done(result));
    }

    fn on_recall(&self, notify: Box<dyn FnMut(LeaseMode)>) {
        *self.recall.borrow_mut() = Some(notify);
    }

    fn on_lost(&self, notify: Box<dyn FnOnce()>) {
        let contents = self.world.contents.borrow();
        let is_lost = contents.get(&self.id).is_some_and(|content| content.fenced.contains(&self.epoch));
        drop(contents);
        if is_lost {
            notify();
        } else {
            *self.lost.borrow_mut() = Some(notify);
        }
    }

    fn close(&self, done: CloseDone) {
        self.give_back(done);
    }

    fn release(&self, done: CloseDone) {
        self.give_back(done);
    }
}

impl Content {
    fn read(&self, offset: u64, len: usize) -> Buf {
        let mut data = BufMut::zeroed(len);
        self.each(offset, len as u64, |block, at, range| {
            if let Some(bytes) = self.blocks.get(&block) {
                data[range.clone()].copy_from_slice(&bytes[at..at + range.len()]);
            }
        });
        data.freeze()
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        let mut parts = Vec::new();
        self.each(offset, data.len() as u64, |block, at, range| parts.push((block, at, range)));
        for (block, at, range) in parts {
            let bytes = self.blocks.entry(block).or_insert_with(|| vec![0; BLOCK as usize]);
            bytes[at..at + range.len()].copy_from_slice(&data[range]);
        }
    }

    fn zero(&mut self, offset: u64, len: u64) {
        let end = offset.saturating_add(len);
        let inside: Vec<u64> =
            self.blocks.range(offset / BLOCK..end.div_ceil(BLOCK)).map(|(block, _)| *block).collect();
        for block in inside {
            let start = offset.max(block * BLOCK);
            let stop = end.min((block + 1) * BLOCK);
            if stop - start == BLOCK {
                self.blocks.remove(&block);
            } else if let Some(bytes) = self.blocks.get_mut(&block) {
                bytes[(start - block * BLOCK) as usize..(stop - block * BLOCK) as usize].fill(0);
            }
        }
    }

    fn extents(&self, offset: u64, len: u64) -> Vec<Extent> {
        let mut extents: Vec<Extent> = Vec::new();
        // It may end early, as the client does.
        let last_block = self.blocks.last_key_value().map_or(0, |(block, _)| *block);
        let stored = ((last_block + 1) * BLOCK).saturating_sub(offset);
        if stored == 0 {
            return vec![Extent { offset, len, data: false }];
        }
        self.each(offset, len.min(stored), |block, at, range| {
            let data = self.blocks.contains_key(&block);
            let offset = block * BLOCK + at as u64;
            let len = range.len() as u64;
            match extents.last_mut() {
                Some(last) if last.data == data => last.len += len,
                _ => extents.push(Extent { offset, len, data }),
            }
        });
        extents
    }

    fn each(&self, offset: u64, len: u64, mut part: impl FnMut(u64, usize, std::ops::Range<usize>)) {
        let mut at = offset;
        while at < offset + len {
            let block = at / BLOCK;
            let end = ((block + 1) * BLOCK).min(offset + len);
            part(block, (at % BLOCK) as usize, (at - offset) as usize..(end - offset) as usize);
            at = end;
        }
    }
}

fn wall_ns() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as u64)
}
