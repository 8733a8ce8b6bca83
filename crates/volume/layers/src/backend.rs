//! What this crate needs of the client and of its runtime.

use crate::{Error, Xts};
use cairn_client::{CallDone, FrozenDone, FrozenRead, OpenError, SizeRule, Workers};
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockResult};
use cairn_types::{Duration, Epoch, Instant, LayerId, Reserve, VolumeId};
use cairn_wire::mds::arrivals::Server;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::layers::Marker;
use cairn_wire::mds::{LeaseMode, MdsRequest};
use futures::future::LocalBoxFuture;
use std::rc::Rc;

/// The outcome of [`Backend::cipher`].
pub type CipherFuture<'a> = LocalBoxFuture<'a, Result<Rc<Xts>, Error>>;

/// Called with the outcome of [`Backend::open`].
pub type LeaseDone = Box<dyn FnOnce(Result<Box<dyn Lease>, OpenError>)>;

/// A client and the single thread that drives it. Requests reach the client in the order in which they are made.
pub trait Backend {
    /// Calls the metadata servers, as [`cairn_client::ClientCore::call`] does.
    fn call(&self, request: MdsRequest, done: CallDone);
    /// Opens a data volume with [`SizeRule::Fixed`]: by [`cairn_client::ClientCore::open_layer`] if `as_layer`, else by
    /// [`cairn_client::ClientCore::open`].
    fn open(&self, data: VolumeId, mode: LeaseMode, as_layer: bool, done: LeaseDone);
    /// Reads from a frozen layer, without a lease.
    fn read_frozen(&self, read: FrozenRead, done: FrozenDone);
    /// Asks the filler of an arriving layer for blocks or extents. Only [`BlockError::Damaged`] is a final error.
    fn fetch(&self, _server: Server, _layer: LayerId, _op: BlockOp) -> LocalBoxFuture<'_, BlockResult> {
        Box::pin(async { Err(BlockError::Other("this program cannot read a volume that is arriving".to_owned())) })
    }
    /// False while no majority of the metadata servers has answered for the term of a lease.
    fn is_served(&self) -> bool;
    /// True if unflushed writes to the volume may be lost. The caller must then report that.
    fn take_doubt(&self, _volume: VolumeId) -> bool {
        false
    }
    fn now(&self) -> Instant;
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()>;
    /// Runs a task on this thread. It is not polled before this returns.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
    /// Bytes that a guest cannot guess.
    fn random_marker(&self) -> Marker;
    /// A line for the operator.
    fn log(&self, line: &str);
    /// Counts a user's operation in the metrics until the returned callback is called. A snapshot has no `volume`.
    fn measure(&self, _volume: Option<VolumeId>, _op: &BlockOp, done: BlockDone) -> BlockDone {
        done
    }
    /// The threads that share the cipher of large transfers; none by default.
    fn workers(&self) -> Workers {
        Workers::default()
    }
    /// The cipher of an encrypted volume, from the keys of this host.
    fn cipher(&self, _encryption: Encryption) -> CipherFuture<'_> {
        Box::pin(async { Err(Error::Failed("this program cannot open encrypted volumes".to_owned())) })
    }
}

/// An open data volume.
pub trait Lease: BlockDevice {
    /// Starts an operation that may use the reserve of full chunk servers.
    fn submit_reserved(&self, op: BlockOp, _reserve: Reserve, done: BlockDone) {
        self.submit(op, done);
    }
    fn epoch(&self) -> Epoch;
    /// True when the lease is lost or was given back.
    fn is_fenced(&self) -> bool;
    /// Changes how the ranges of operations are checked.
    fn set_rule(&self, rule: SizeRule);
    /// Calls `hook` whenever the metadata servers recall the lease.
    fn on_recall(&self, hook: Box<dyn FnMut()>);
    /// Calls `hook` when the lease is lost, before operations fail for it.
    fn on_lost(&self, hook: Box<dyn FnOnce()>);
    /// Flushes and gives the lease back; later operations fail as closed. It may be called more than once.
    fn release(&self, done: Box<dyn FnOnce()>);
    /// See [`cairn_client::ClientCore::abandon`]. It has no effect after a release.
    fn abandon(&self);
}
