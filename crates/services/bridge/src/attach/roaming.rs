//! An open volume that follows its data between clusters.
//!
//! When a move is about to switch, it holds new operations back, drains, flushes and closes. It then opens the volume
//! wherever that is, and goes on. If anything else ends the open, the lease is lost as any other would be.

use super::primary::Primary;
use super::remote::Remote;
use crate::site::{Site, unavailable};
use crate::tracked::{self, Role};
use cairn_admin::locks::{self, Mark};
use cairn_admin::{Error, Result};
use cairn_client::{OpenError, SizeRule};
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp};
use cairn_export::Volume;
use cairn_layers::Lease;
use cairn_service::{Batch, Subscription};
use cairn_types::{Epoch, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a first open waits for a switch, and how long operations wait for the volume after one.
const OPEN_WAIT: Duration = Duration::from_secs(10);
const FOLLOW_WAIT: Duration = Duration::from_secs(300);
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(500);

/// The key by which a client says that it waits for a volume that moves.
pub(crate) fn paused_key(volume: VolumeId, client: &str) -> String {
    format!("bridge/paused/{}/{client}", volume.0)
}

type Hook = Box<dyn FnOnce()>;

#[derive(Clone)]
enum Backing {
    Local(Volume),
    Remote(Rc<Remote>),
    Mirrored(Rc<Primary>),
}

impl Backing {
    fn size(&self) -> u64 {
        match self {
            Self::Local(volume) => volume.size(),
            Self::Mirrored(primary) => primary.size(),
            Self::Remote(remote) => remote.state.size.get(),
        }
    }

    async fn close(self) -> Result<(), BlockError> {
        match self {
            Self::Local(volume) => Ok(volume.close().await?),
            Self::Remote(remote) => remote.detach().await,
            Self::Mirrored(primary) => primary.close().await,
        }
    }
}

struct Roaming {
    site: Site,
    volume: VolumeId,
    read_only: bool,
    backing: RefCell<Option<Backing>>,
    /// Present while operations are held back.
    waiting: RefCell<Option<VecDeque<(BlockOp, BlockDone)>>>,
    in_flight: Cell<usize>,
    size: Cell<u64>,
    /// Front ends compare epochs to tell whether others had the volume in between. This one never rules that out.
    epoch: Epoch,
    end: RefCell<Option<BlockError>>,
    lost_hooks: RefCell<Vec<Hook>>,
    /// Called when the backing is closed; none from then on.
    release_hooks: RefCell<Option<Vec<Hook>>>,
    /// Told of the end, and when the last operation in flight has ended.
    wake: Notify,
    /// The key that shows it as a user of the stand-in, once it has forwarded.
    forwarder_key: RefCell<Option<String>>,
}

pub(super) async fn open(site: Site, volume: VolumeId, read_only: bool) -> Result<Box<dyn Lease>> {
    let changes = site.handle.subscribe().await?;
    let roaming = Rc::new(Roaming {
        site,
        volume,
        read_only,
        backing: RefCell::default(),
        waiting: RefCell::default(),
        in_flight: Cell::new(0),
        size: Cell::new(0),
        epoch: Epoch(cairn_env_real::clock::wall_ns()),
        end: RefCell::default(),
        lost_hooks: RefCell::default(),
        release_hooks: RefCell::new(Some(Vec::new())),
        wake: Notify::new(),
        forwarder_key: RefCell::default(),
    });
    roaming.open_within(OPEN_WAIT).await?;
    roaming.note_forwarding().await;
    tokio::task::spawn_local(Rc::clone(&roaming).run(changes));
    Ok(Box::new(Handle(roaming)))
}

impl Roaming {
    async fn open_within(self: &Rc<Self>, wait: Duration) -> Result<()> {
        let begun = Instant::now();
        loop {
            use cairn_export::Error::{Failed, Open};
            let error = match self.open_once().await {
                Ok(backing) => {
                    self.size.set(backing.size());
                    self.backing.replace(Some(backing));
                    return Ok(());
                }
                Err(error) => error,
            };
            let may_pass = match &error {
                Error::Service(cairn_service::Error::Cluster(Failed(_))) => true,
                // The lock of a switch that has just begun. A first open is refused at once, as that of a replica is.
                Error::Service(cairn_service::Error::Cluster(Open(OpenError::Mds(_)))) => wait == FOLLOW_WAIT,
                Error::Service(error) => error.is_unavailable(),
                _ => false,
            };
            if !may_pass || begun.elapsed() > wait || self.end.borrow().is_some() {
                return Err(error);
            }
            tokio::time::sleep((begun.elapsed() / 20).clamp(POLL_MIN, POLL_MAX)).await;
        }
    }

    async fn open_once(self: &Rc<Self>) -> Result<Backing> {
        let weak = Rc::downgrade(self);
        let lost = move || weak.upgrade().iter().for_each(|roaming| roaming.finish(BlockError::Fenced));
        match tracked::get(&self.site.store, self.volume).await?.map(|it| (it.role, it.global_id)) {
            Some((Role::Switching { is_move: true }, _)) => Err(unavailable("the volume is moving to another cluster")),
            Some((Role::Mirrored, _)) => {
                Ok(Backing::Mirrored(Rc::new(Primary::open(&self.site, self.volume, false, lost).await?)))
            }
            Some((Role::Remote { peer, .. }, global_id)) => {
                let attached = Remote::attach(&self.site, (&peer, global_id), self.read_only, lost).await;
                // The peer no longer knows a volume whose move here has ended since its role was read.
                if attached.is_err()
                    && let Some(tracked) = tracked::get(&self.site.store, self.volume).await?
                    && !matches!(tracked.role, Role::Remote { .. })
                {
                    return Err(unavailable("the volume has just moved here"));
                }
                let remote = attached?;
                self.follow_size(remote.state.size.get()).await;
                Ok(Backing::Remote(Rc::new(remote)))
            }
            _ => {
                let volume = self.site.cluster.open(ChainOf::Volume(self.volume), self.read_only).await?;
                volume.on_lost(lost);
                Ok(Backing::Local(volume))
            }
        }
    }

    /// Keeps the stand-in from being deleted by mistake. I/O does not depend on it.
    async fn note_forwarding(&self) {
        if matches!(*self.backing.borrow(), Some(Backing::Remote(_))) && self.forwarder_key.borrow().is_none() {
            let key = locks::forwarder_key(self.volume, &cairn_admin::access::new_id());
            self.forwarder_key.replace(Some(key.clone()));
            let _ = self.site.store.commit(Batch::new().put_ephemeral(key, &Mark {})).await;
        }
    }

    /// Gives the stand-in the size of the volume, for listings and for targets that read it there.
    async fn follow_size(&self, size: u64) {
        if self.site.info(self.volume).await.is_ok_and(|info| info.size < size) {
            let request = cairn_wire::mds::MdsRequest::VolumeResize { volume: self.volume, size, shrink: false };
            let _ = self.site.cluster.call(request).await;
        }
    }

    async fn run(self: Rc<Self>, mut changes: Subscription) {
        while self.end.borrow().is_none() {
            tokio::select! {
                () = self.wake.notified() => continue,
                () = self.recalled(&mut changes) => {}
            }
            if let Err(error) = self.follow().await {
                tracing::warn!("{} could not follow its move: {error}", self.volume);
                self.finish(BlockError::Fenced);
            }
            self.note_forwarding().await;
        }
        if *self.end.borrow() == Some(BlockError::Closed) {
            let _ = self.close_backing().await;
        }
        // A lost backing is dropped only when it has failed its operations.
        self.drained().await;
        self.backing.take();
        if let Some(key) = self.forwarder_key.take() {
            let _ = self.site.store.commit(Batch::new().delete(key)).await;
        }
        self.release_hooks.take().into_iter().flatten().for_each(|hook| hook());
    }

    /// Ends when the volume is about to switch.
    async fn recalled(&self, changes: &mut Subscription) {
        let backing = self.backing.borrow().clone();
        if let Some(Backing::Mirrored(primary)) = &backing {
            return primary.recalled().await;
        }
        if let Some(Backing::Remote(remote)) = backing {
            while !remote.state.is_recalled.get() {
                remote.state.news.notified().await;
                if !remote.state.is_recalled.get() {
                    self.follow_size(remote.state.size.get()).await;
                }
            }
            return;
        }
        while changes.key_changed(&tracked::key(self.volume)).await.is_ok() {
            // If this fails, the switch times out and is tried again.
            let tracked = tracked::get(&self.site.store, self.volume).await.ok().flatten();
            if tracked.is_some_and(|it| matches!(it.role, Role::Switching { is_move: true } | Role::Mirrored)) {
                return;
            }
        }
        std::future::pending().await
    }

    async fn follow(self: &Rc<Self>) -> Result<()> {
        let (store, key) = (&self.site.store, paused_key(self.volume, &cairn_admin::access::new_id()));
        // Before the lease goes back, so that the bridge sees it.
        let is_local = matches!(*self.backing.borrow(), Some(Backing::Local(_)));
        if is_local && store.commit(Batch::new().put_ephemeral(&key, &Mark {})).await.is_err() {
            return Ok(());
        }
        let begun = Instant::now();
        self.waiting.replace(Some(VecDeque::new()));
        self.close_backing().await.map_err(cairn_export::Error::Block)?;
        let opened = self.open_within(FOLLOW_WAIT).await;
        if opened.is_ok() {
            tracing::info!("{} was paused for {} ms by a move", self.volume, begun.elapsed().as_millis());
            self.resume();
        }
        let _ = store.commit(Batch::new().delete(key)).await;
        opened
    }

    async fn drained(&self) {
        while self.in_flight.get() > 0 {
            self.wake.notified().await;
        }
    }

    async fn close_backing(&self) -> Result<(), BlockError> {
        self.drained().await;
        let Some(backing) = self.backing.take() else { return Ok(()) };
        self.size.set(backing.size());
        backing.close().await
    }

    /// Passes on what was held back. What a callback submits meanwhile does not overtake it.
    fn resume(self: &Rc<Self>) {
        loop {
            let next = self.waiting.borrow_mut().as_mut().and_then(VecDeque::pop_front);
            let Some((op, done)) = next else { break };
            self.pass(op, done);
        }
        self.waiting.take();
    }

    fn pass(self: &Rc<Self>, op: BlockOp, done: BlockDone) {
        let (end, backing) = (self.end.borrow().clone(), self.backing.borrow().clone());
        let Some(backing) = backing.filter(|_| end.is_none()) else {
            return done(Err(end.unwrap_or(BlockError::Closed)));
        };
        self.in_flight.set(self.in_flight.get() + 1);
        let roaming = Rc::clone(self);
        let done: BlockDone = Box::new(move |result| {
            roaming.in_flight.set(roaming.in_flight.get() - 1);
            let is_awaited = roaming.waiting.borrow().is_some() || roaming.end.borrow().is_some();
            if roaming.in_flight.get() == 0 && is_awaited {
                roaming.wake.notify_one();
            }
            done(result);
        });
        match backing {
            Backing::Local(volume) => volume.submit(op, done),
            Backing::Mirrored(primary) => primary.submit(op, done),
            Backing::Remote(remote) => {
                let done = self.site.cluster.backend().measure(Some(self.volume), &op, done);
                remote.submit(op, done);
            }
        }
    }

    fn finish(self: &Rc<Self>, why: BlockError) {
        if self.end.borrow().is_some() {
            return;
        }
        let is_lost = why != BlockError::Closed;
        self.end.replace(Some(why));
        self.lost_hooks.take().into_iter().filter(|_| is_lost).for_each(|hook| hook());
        self.wake.notify_one();
        self.resume();
    }
}

struct Handle(Rc<Roaming>);

impl BlockDevice for Handle {
    fn size(&self) -> u64 {
        self.0.backing.borrow().as_ref().map_or(self.0.size.get(), Backing::size)
    }

    fn read_only(&self) -> bool {
        self.0.read_only
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        if self.0.end.borrow().is_none()
            && let Some(waiting) = &mut *self.0.waiting.borrow_mut()
        {
            return waiting.push_back((op, done));
        }
        self.0.pass(op, done);
    }
}

impl Lease for Handle {
    fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    fn is_fenced(&self) -> bool {
        self.0.end.borrow().is_some()
    }

    fn set_rule(&self, _: SizeRule) {}

    fn on_recall(&self, _: Box<dyn FnMut()>) {}

    fn on_lost(&self, hook: Box<dyn FnOnce()>) {
        let end = self.0.end.borrow().clone();
        match end {
            None => self.0.lost_hooks.borrow_mut().push(hook),
            Some(BlockError::Closed) => {}
            Some(_) => hook(),
        }
    }

    fn release(&self, done: Box<dyn FnOnce()>) {
        self.0.finish(BlockError::Closed);
        if let Some(hooks) = &mut *self.0.release_hooks.borrow_mut() {
            return hooks.push(done);
        }
        done();
    }

    fn abandon(&self) {
        self.0.finish(BlockError::Closed);
    }
}
