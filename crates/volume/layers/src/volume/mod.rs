//! An open volume or snapshot.
//!
//! An operation passes the [limits](limits), then the [gate](gate) that a cut closes. On a plain volume it then goes
//! straight to the client; on a layered one it takes a range lock and runs as a task ([`ops`]). A second task follows
//! the metadata and carries out cuts ([`upkeep`]).

pub(crate) mod cipher;
mod continuity;
mod file;
mod gate;
mod limits;
mod live_merge;
mod opening;
mod ops;
mod place;
mod reclaim;
mod upkeep;

pub use continuity::Intent;
pub use file::FileHolder;
pub(crate) use opening::OpenVolumes;

use crate::read::{Cancel, View};
use crate::{Cluster, Error};
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockReply};
use cairn_types::{Epoch, Reserve};
use cairn_wire::mds::LeaseMode;
use cairn_wire::mds::layers::ChainOf;
use futures::channel::mpsc;
use futures::lock::Mutex;
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

type LostHook = Box<dyn FnOnce()>;

/// What all opens of one volume in one client share.
pub(crate) struct Shared {
    cluster: Cluster,
    of: ChainOf,
    /// The lease of the head; none for a snapshot.
    mode: Option<LeaseMode>,
    view: RefCell<Rc<View>>,
    /// Set for an encrypted volume by the first open that does I/O; to none if that open copies ciphertext.
    cipher: OnceCell<Option<Rc<crate::Xts>>>,
    /// Set when a mount has opened it as a file.
    file: OnceCell<Box<dyn FileHolder>>,
    /// Size in bytes of a layered volume.
    size: Cell<u64>,
    limiter: limits::Limiter,
    gate: gate::Gate,
    locks: RefCell<ops::Locks>,
    /// Held while the chain is read and the view replaced.
    reloading: Mutex<()>,
    /// Held during a round of upkeep.
    working: Mutex<()>,
    wake: RefCell<mpsc::Sender<()>>,
    /// Stops the reads of frozen layers. It is set together with `end`.
    cancel: Cancel,
    /// Why every operation fails from now on.
    end: RefCell<Option<BlockError>>,
    lost_hooks: RefCell<Vec<LostHook>>,
    /// Writes to an earlier head may be lost; the next flush of a user fails for it.
    lost_writes: Cell<bool>,
    /// Calls of `open` that were not closed or dropped.
    opens: Cell<usize>,
    /// A `close` waits for the round of upkeep to end.
    is_closing: Cell<bool>,
    /// What writes may use of the reserve.
    reserve: Cell<Reserve>,
    reclaim: reclaim::Reclaim,
    live_merger: live_merge::LiveMerger,
}

impl Shared {
    fn view(&self) -> Rc<View> {
        Rc::clone(&self.view.borrow())
    }

    fn ended(&self) -> Result<(), Error> {
        self.end.borrow().clone().map_or(Ok(()), |error| Err(error.into()))
    }

    /// Fails all waiting and future operations.
    fn finish(self: &Rc<Self>, why: BlockError) {
        if self.cancel.replace(true) {
            return;
        }
        let hooks = self.lost_hooks.take();
        let is_lost = why != BlockError::Closed;
        if let (true, ChainOf::Volume(volume), None) = (is_lost, self.of, self.file.get()) {
            self.cluster.open_volumes().note_loss(volume, &self.view());
        }
        *self.end.borrow_mut() = Some(why);
        hooks.into_iter().filter(|_| is_lost).for_each(|hook| hook());
        self.wake_upkeep();
        self.open_gate();
    }

    fn wake_upkeep(&self) {
        let _ = self.wake.borrow_mut().try_send(());
    }

    fn size(&self) -> u64 {
        let view = self.view.borrow();
        if view.marker.is_some() { self.size.get() } else { view.open[0].lease.size() }
    }
}

/// One call of `open`.
struct Open {
    shared: Rc<Shared>,
    read_only: bool,
    is_closed: Cell<bool>,
}

impl Open {
    /// Returns true when this was the last open of the volume.
    fn leave(&self) -> bool {
        if self.is_closed.replace(true) {
            return false;
        }
        self.shared.opens.set(self.shared.opens.get() - 1);
        self.shared.opens.get() == 0
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if self.leave() {
            self.shared.finish(BlockError::Closed);
            self.shared.view().open.iter().for_each(|layer| layer.lease.release(Box::new(|| ())));
        }
    }
}

/// An open volume or snapshot. Clones are handles to the same open; dropping the last one closes it.
#[derive(Clone)]
pub struct Volume(Rc<Open>);

impl Volume {
    fn new(shared: Rc<Shared>, read_only: bool) -> Self {
        shared.opens.set(shared.opens.get() + 1);
        Self(Rc::new(Open { shared, read_only, is_closed: Cell::new(false) }))
    }

    /// Carries out an operation.
    ///
    /// # Errors
    /// [`Error::Block`].
    pub async fn run(&self, op: BlockOp) -> Result<BlockReply, Error> {
        Ok(crate::cluster::callback(|done| self.submit(op, done)).await??)
    }

    /// Lets all writes from now on use the reserve of full chunk servers, or not.
    pub fn set_reserve(&self, reserve: Reserve) {
        self.0.shared.reserve.set(reserve);
    }

    /// The data volume of the head and the epoch of its lease; none for a snapshot.
    pub fn lease(&self) -> Option<(cairn_types::VolumeId, Epoch)> {
        self.0.shared.view().open.first().map(|head| (head.data, head.lease.epoch()))
    }

    /// Calls `hook` when the lease is lost or the snapshot is deleted, before operations fail for it.
    pub fn on_lost(&self, hook: impl FnOnce() + 'static) {
        let end = self.0.shared.end.borrow().clone();
        match end {
            None => self.0.shared.lost_hooks.borrow_mut().push(Box::new(hook)),
            Some(BlockError::Closed) => {}
            Some(_) => hook(),
        }
    }

    /// True when the lease is lost or the snapshot was deleted.
    pub fn is_lost(&self) -> bool {
        self.0.shared.cancel.get()
    }

    /// Does now what the volume otherwise does in the background: reads its size, limits and chain, finishes a
    /// snapshot that is closing, and writes the header of its head.
    ///
    /// # Errors
    /// Whatever failed.
    pub async fn refresh(&self) -> Result<(), Error> {
        self.0.shared.upkeep().await
    }

    /// Flushes, and gives the lease back if this is the last open.
    ///
    /// # Errors
    /// Those of the flush.
    pub async fn close(self) -> Result<(), Error> {
        let shared = &self.0.shared;
        shared.is_closing.set(true);
        // A reader has nothing to finish, and may be waiting to get back a lease that it no longer needs.
        let _working = if shared.mode == Some(LeaseMode::Shared) { None } else { Some(shared.working.lock().await) };
        shared.is_closing.set(false);
        let flushed = self.run(BlockOp::Flush).await.map(drop);
        if self.0.leave() {
            shared.reclaim_at_close();
            shared.finish(BlockError::Closed);
            for layer in shared.view().open.iter().rev() {
                layer.release().await;
            }
        }
        flushed
    }

    /// The header that the head gets, for a layer that is being received.
    pub(crate) async fn write_header(&self, header: cairn_wire::layer_header::LayerHeader) -> Result<(), Error> {
        self.0.shared.view().open[0].write_header(header).await
    }
}

impl BlockDevice for Volume {
    fn size(&self) -> u64 {
        self.0.shared.size()
    }

    fn read_only(&self) -> bool {
        self.0.read_only
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let shared = &self.0.shared;
        let volume = if let ChainOf::Volume(volume) = shared.of { Some(volume) } else { None };
        let done = shared.cluster.backend().measure(volume.filter(|_| shared.file.get().is_none()), &op, done);
        match op {
            _ if self.0.is_closed.get() => done(Err(BlockError::Closed)),
            BlockOp::Flush if self.0.read_only => done(shared.ended().map(|()| BlockReply::Done).map_err(Into::into)),
            // It covers only writes that were answered, so nothing holds it back.
            BlockOp::Flush => shared.flush(done),
            BlockOp::Read { .. } | BlockOp::Extents { .. } => shared.limit(op, done),
            _ if self.0.read_only => done(Err(BlockError::ReadOnly)),
            _ => shared.limit(op, done),
        }
    }
}
