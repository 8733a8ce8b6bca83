//! The client library as the mount sees it. The real client implements these traits, and so do the tests.
//!
//! A [`Runner`] is reachable from every kernel session thread and starts jobs on the client's own thread. The other two
//! traits live on that thread only. Completions may come before the call that asked for them returns.

use crate::core::Done;
use crate::hand_over::Obstacle;
use cairn_client::{CloseError, LocalClient};
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockOp};
use cairn_service::{Handle, Store};
use cairn_types::{ClientId, InodeId, Reserve, Timestamp, VolumeId};
use cairn_wire::mds::directory_snapshots::SnapshotNews;
use cairn_wire::mds::quotas::QuotaNews;
use cairn_wire::mds::small_files::Pointer;
use cairn_wire::mds::{LeaseGrant, LeaseMode, MdsError, MdsReply, MdsRequest};
use std::rc::Rc;

/// The outcome of [`Backend::listen`].
pub type Listening<'a> = std::pin::Pin<Box<dyn Future<Output = std::io::Result<cairn_target::Links>> + 'a>>;
/// Called once with the answer of the metadata servers.
pub type CallDone = Box<dyn FnOnce(Result<MdsReply, MdsError>)>;
/// Called once with an open volume, or why there is none.
pub type OpenDone = Box<dyn FnOnce(Result<Rc<dyn Volume>, OpenFailure>)>;
/// Called once when a volume has been closed or released.
pub type CloseDone = Box<dyn FnOnce()>;
/// Called once with the outcome of work on layers or packs.
pub type LayersDone<T> = Box<dyn FnOnce(Result<T, cairn_export::Error>)>;
/// A job for the client's thread.
pub type Job = Box<dyn FnOnce() + Send>;

/// Why the content of a file could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenFailure {
    /// Another client holds the lease and did not give it back in time.
    #[error("another client holds the lease: {0}")]
    Held(String),
    /// The metadata servers refused.
    #[error("metadata: {0}")]
    Mds(#[from] MdsError),
    /// The file is encrypted, and this host cannot get its key.
    #[error("it is encrypted, and {0}")]
    NoKey(String),
    /// Any other failure, with its message.
    #[error("{0}")]
    Other(String),
}

/// Why a file may soon be overwritten in place, which must not depend on the metadata servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overwrites {
    /// Its writer has asked for durability.
    AfterSync,
    /// It was opened for reading and writing, or for synchronous writes.
    AfterOpen,
    /// It is open for writing. This hint is repeated once a second.
    WhileOpen,
}

/// What [`Backend::commit`] is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commit {
    /// Make the current state of the file visible to other mounts.
    Report,
    /// Make the file durable.
    Data,
    /// Make the inode durable, and all earlier changes.
    All,
    /// Make all changes durable that `async-metadata` has deferred.
    Deferred,
    /// As `Deferred`, but an error is not consumed, so the next commit reports it again.
    Barrier,
}

/// The content of one file under a lease.
pub trait Volume {
    /// Size of the file when the lease was granted, or what [`Volume::set_size`] said since.
    fn size(&self) -> u64;

    /// Sets EOF. The volume drops its map of the chunks past it.
    fn set_size(&self, size: u64);

    /// The mode of the lease, which may be more than was asked for.
    fn mode(&self) -> LeaseMode;

    /// True when there may be content past the end: see [`LeaseGrant::remains`].
    fn has_remains(&self) -> bool;

    /// True when that content is what the last writer has appended, so that it belongs to the file.
    fn has_unreported_appends(&self) -> bool {
        self.has_remains()
    }

    /// Starts an operation; `done` is called exactly once, perhaps before this returns.
    fn submit(&self, op: BlockOp, done: BlockDone);

    /// Sets how much of the reserved space of full chunk servers later writes may use.
    fn set_reserve(&self, _reserve: Reserve) {}

    /// Calls `notify` whenever somebody else asks for the lease.
    fn on_recall(&self, notify: Box<dyn FnMut(LeaseMode)>);

    /// Calls `notify` once when the lease is lost, before operations fail for it; at once when it is lost already.
    fn on_lost(&self, notify: Box<dyn FnOnce()>);

    /// Calls `report` before the content is frozen for a clone. It reports the size, and then calls its argument.
    fn on_cut(&self, _report: Rc<dyn Fn(CloseDone)>) {}

    /// The lease was recalled, and stays for a writer. The recall may be a request to freeze the content.
    fn keep_despite_recall(&self) {}

    /// Hints that the file will be overwritten, so that a packed file moves to its own volume beforehand. True if it
    /// has begun to move. A flush then ends after the move.
    fn expect_overwrites(&self, _when: Overwrites) -> bool {
        false
    }

    /// True for a file that is read without a lease. It is not kept beyond its last close.
    fn is_unleased(&self) -> bool {
        false
    }

    /// True while written data is only in this mount's memory. The report of the size stores it.
    fn is_buffered(&self) -> bool {
        false
    }

    /// True while the content is in a pack. No replica then checks the lease for a read.
    fn is_packed(&self) -> bool {
        false
    }

    /// True when a truncation to zero needs no discard before it: the file is packed or buffered, and is not moving.
    fn is_emptied_by_size(&self) -> bool {
        false
    }

    /// Gives an encrypted file that is empty or packed its layers, so that it can be written. True when it has them.
    fn take_layers(&self, done: Box<dyn FnOnce(bool)>) {
        done(false);
    }

    /// Flushes the volume and marks it clean. The lease is released later, in a batch.
    fn close(&self, done: CloseDone);

    /// Flushes the volume, marks it clean and releases the lease at once.
    fn release(&self, done: CloseDone);
}

/// The client on its own thread.
pub trait Backend {
    /// Calls the metadata servers; repeats until they answered.
    fn call(&self, request: MdsRequest, done: CallDone);

    /// Sets the change time that [`MdsRequest::SetAttr`] stores for this inode. With `None`, it stores the time of the
    /// call.
    fn date_updates(&self, _inode: InodeId, _ctime: Option<Timestamp>) {}

    /// Acquires a lease, waiting for a recall when somebody else holds it.
    fn open(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone);

    /// As [`Backend::open`], but even a small file that is only read gets a lease.
    fn open_leased(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone) {
        self.open(volume, mode, done);
    }

    /// Starts to give up the state that a hand-over does not pass on. Succeeds when none is left.
    fn come_to_rest(&self) -> Result<(), Obstacle> {
        Ok(())
    }

    /// The client whose session a hand-over passes on.
    fn local_client(&self) -> Option<LocalClient> {
        None
    }

    /// Takes over a lease that came with the answer to a create.
    fn adopt(&self, grant: LeaseGrant) -> Rc<dyn Volume>;

    /// Waits for changes that were answered before they committed, and reports those that failed.
    fn commit(&self, _inode: InodeId, _what: Commit, done: Done<()>) {
        done(Ok(()));
    }

    /// True if the last answer about this file said that its writer has died, and its size is not recovered yet.
    fn is_unsized(&self, _inode: InodeId) -> bool {
        false
    }

    /// True with `async-metadata`, where a close promises nothing.
    fn defers_closes(&self) -> bool {
        false
    }

    /// How many changes were answered, and have not committed.
    fn uncommitted(&self) -> u64 {
        0
    }

    /// The files and directories that those changes concern.
    fn uncommitted_inodes(&self) -> Vec<InodeId> {
        Vec::new()
    }

    /// How long a name is guaranteed to resolve to `inode`. `None` for a backend without directory leases.
    fn name_ttl(&self, _parent: InodeId, _name: &[u8], _inode: Option<InodeId>) -> Option<std::time::Duration> {
        None
    }

    /// This backend with packs and directory leases, if it can have them.
    fn with_small_files(self: Rc<Self>, _options: crate::small::Options) -> Option<Rc<dyn Backend>> {
        None
    }

    /// False while the metadata servers do not answer.
    fn is_served(&self) -> bool {
        true
    }

    /// True when acknowledged but unflushed writes to this volume may be lost, although no operation has failed. The
    /// next flush reports whether they are.
    fn is_doubtful(&self, _volume: VolumeId) -> bool {
        false
    }

    /// Calls `notify` whenever the session with the metadata servers ends, before the calls that end with it are
    /// answered. All leases and each [`MdsRequest::OpenHandle`] end with the session.
    fn on_session_end(&self, notify: Box<dyn Fn()>);

    /// Makes a change fail with its session instead of being sent in the next one.
    fn bind_changes_to_session(&self) {}

    /// Calls `notify` with what the metadata servers say about quotas.
    fn on_quota_news(&self, _notify: Box<dyn Fn(QuotaNews)>) {}

    /// Calls `notify` when a snapshot of a directory waits for this client. The caller thereby promises what
    /// [`cairn_client::ClientCore::promise_to_preserve_files`] says.
    fn on_snapshot_news(&self, _notify: Box<dyn Fn(SnapshotNews)>) {}

    /// False as long as no snapshot of a directory can share content with this client's files.
    fn has_met_snapshots(&self) -> bool {
        false
    }

    /// Saves the current content of a file for the snapshots that still share it.
    fn preserve(&self, _file: InodeId, done: LayersDone<()>) {
        done(Err(cairn_export::Error::Failed("this client has no snapshots of directories".to_owned())));
    }

    /// Reads the content of a small file from its pack.
    fn read_record(&self, _file: InodeId, _pointer: Pointer, done: LayersDone<Buf>) {
        done(Err(cairn_export::Error::Failed("this client reads no packs".to_owned())));
    }

    /// The session's id, while one is open.
    fn session(&self) -> Option<ClientId> {
        None
    }

    /// The services' table, through which mounts know of each other. Without it, locks apply within one mount.
    fn store(&self) -> Option<Store> {
        None
    }

    /// The handle behind [`Backend::store`], for the change feed. Without it, no lock is cached.
    fn service_handle(&self) -> Option<Handle> {
        None
    }

    /// True when this client can exchange requests with other mounts.
    fn can_listen(&self) -> bool {
        false
    }

    /// Tells whether another mount may read and write a file for this one: not if this host lacks its key.
    fn may_forward(&self, _volume: VolumeId, done: Box<dyn FnOnce(bool)>) {
        done(true);
    }

    /// Listens for other mounts, under the name `mount`.
    ///
    /// # Errors
    /// When no port can be bound.
    fn listen(&self, _mount: u64) -> Listening<'_> {
        Box::pin(async { Err(std::io::ErrorKind::Unsupported.into()) })
    }

    /// The wall clock, nanoseconds since 1970: times of files come from it.
    fn wall_ns(&self) -> u64 {
        crate::convert::wall_ns()
    }

    /// [`Self::wall_ns`] as a point in time.
    fn wall(&self) -> Timestamp {
        Timestamp::from_nanos(self.wall_ns())
    }
}

/// Starts jobs on the client's thread. Jobs run in the order in which one thread submits them.
pub trait Runner: Send + Sync {
    /// Runs `job` on the client's thread, inside its `LocalSet`, and gives it the backend.
    fn start(&self, job: Box<dyn FnOnce(Rc<dyn Backend>) + Send>);

    /// Runs `job` on the client's thread.
    fn run(&self, job: Job);

    /// Stops the client, after the mount has shut down or has failed to.
    ///
    /// # Errors
    /// [`CloseError`] when something acknowledged could not be flushed.
    fn shutdown(&self) -> Result<(), CloseError>;
}
