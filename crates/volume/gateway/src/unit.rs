//! The interface between a target's protocol and a volume.

use crate::reservations::{Attention, Command, Reservations};
use crate::{Nexus, UnitError};
use cairn_env::block::{BlockOp, BlockReply};
use futures::future::LocalBoxFuture;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Tells a unit that the initiator no longer waits for some operations, so that they are not started or sent again.
/// They still complete, and a target answers an abort or a reset only after that. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Abort(Arc<AtomicBool>);

impl Abort {
    pub fn abort(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// True once the flag is set.
    pub fn is_aborted(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Receives the outcome of an operation, perhaps before [`Unit::submit`] returns.
pub type UnitDone = Box<dyn FnOnce(Result<BlockReply, UnitError>)>;

/// An event that a target passes on as a unit attention or an asynchronous event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The value of [`Unit::size`] has changed.
    Resized,
    /// [`Unit::optimized_port`] or [`Unit::is_reachable`] has changed.
    PathsChanged,
    /// The command of another initiator has affected this one.
    Reservation(Nexus, Attention),
}

/// Is called with each notice until it returns false.
pub type Watcher = Box<dyn FnMut(&Notice) -> bool>;

/// A volume as a target sees it. It lives on one thread. Dropping the last handle closes the volume.
pub trait Unit {
    /// Size in bytes, a multiple of 4096.
    fn size(&self) -> u64;

    /// True when writes are refused.
    fn read_only(&self) -> bool;

    /// The same on every gateway, and unique across clusters. Serial numbers and world-wide names derive from it.
    fn identity(&self) -> [u8; 16];

    /// The port of the gateway that holds the lease, if it serves this protocol. Other ports work, but forward.
    fn optimized_port(&self) -> Option<u16>;

    /// False while this gateway cannot reach the volume, so that initiators should use another path.
    fn is_reachable(&self) -> bool {
        true
    }

    /// Starts an operation, unless a reservation forbids it. A failover delays it and does not fail it.
    fn submit(&self, nexus: &Rc<Nexus>, op: BlockOp, abort: &Abort, done: UnitDone);

    /// Carries out a reservation command. It completes once the result is durable and no operation that it forbids is
    /// still in progress.
    fn reserve(&self, nexus: &Rc<Nexus>, command: Command) -> LocalBoxFuture<'static, Result<(), UnitError>>;

    /// The current registrations and reservation.
    fn reservations(&self) -> LocalBoxFuture<'static, Result<Reservations, UnitError>>;

    fn watch(&self, watcher: Watcher);
}

/// The watchers of one unit.
#[derive(Default)]
pub(crate) struct Watchers(RefCell<Vec<Watcher>>);

impl Watchers {
    pub fn add(&self, watcher: Watcher) {
        self.0.borrow_mut().push(watcher);
    }

    pub fn tell(&self, notice: &Notice) {
        let mut watchers = self.0.take();
        watchers.retain_mut(|watcher| watcher(notice));
        self.0.borrow_mut().extend(watchers);
    }
}

/// True for the operations that change data or make it durable.
pub(crate) fn is_write(op: &BlockOp) -> bool {
    !matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. })
}
