//! Packs, directory leases and deferred changes, as a [`Backend`] over the client's. Design:
//! `docs/design/small-files.md`.
//!
//! The file logic above it knows none of this: it sees calls that are answered and volumes that hold bytes.
//!
//! Invariants:
//! - S1: what the cache has is current. Replies update it in the order in which they arrive, before their callers run.
//! - S2: a change is deferred only under an exclusive lease, which is released only after the change has committed.
//! - S3: deferred changes commit in order, and no change that is sent by itself overtakes them in an asynchronous
//!   mount. Only the writes to an open file do, and their report if the queue is stalled.
//! - S4: a file that is read without a lease is covered by a directory lease, and gets its own before that one ends.
//! - S5: a name that the kernel has cached is current.

mod cache;
mod changes;
mod content;
mod hand_over;
mod leases;
mod names;
mod opening;
mod queries;
mod queue;

use crate::backend::{Backend, CallDone, Commit, LayersDone, Listening, OpenDone, Volume};
use crate::client::ClientBackend;
use crate::core::Done;
use crate::hand_over::Obstacle;
use crate::log::Log;
use cache::Cache;
use cairn_env::Buf;
use cairn_env_real::runtime;
use cairn_export::Cluster;
use cairn_export::packs::{PackReader, PackWriter, index_packs};
use cairn_service::Store;
use cairn_stdx::{FixedMap, FixedSet};
use cairn_types::{ClientId, InodeId, Timestamp, VolumeId};
use cairn_wire::mds::directory_snapshots::SnapshotNews;
use cairn_wire::mds::quotas::QuotaNews;
use cairn_wire::mds::small_files::Pointer;
use cairn_wire::mds::{LeaseGrant, LeaseMode, MdsError, MdsRequest, Push, ask};
use changes::Reserved;
use content::Content;
use queue::Queue;
use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// How long the first calls wait for the files that a recovery has left in packs.
const INDEX_WAIT_MAX: Duration = Duration::from_secs(10);

/// How a front end wants small files to be handled.
#[derive(Clone, Default)]
pub struct Options {
    /// Creates, closes and unlinks are answered before they commit.
    pub async_metadata: bool,
    /// The front end opens a file for each call, so no descriptor must outlast an outage of the metadata servers.
    pub is_stateless: bool,
    /// A close fails when the cluster is full, instead of waiting.
    pub fail_on_no_space: bool,
    /// Where late errors are logged.
    pub log: Log,
}

pub struct SmallFiles(Rc<Shared>);

type Later = Box<dyn FnOnce()>;

struct Shared {
    inner: Rc<ClientBackend>,
    options: Options,
    names: RefCell<names::KernelNames>,
    /// The files that were last described as [`cairn_wire::mds::small_files::Content::Unsized`].
    unsized_files: RefCell<FixedSet<InodeId>>,
    /// Calls that wait until the packs are indexed. `None` afterwards.
    early_calls: RefCell<Option<Vec<Later>>>,
    cache: RefCell<Cache>,
    queue: RefCell<Queue>,
    reserved: RefCell<Reserved>,
    reader: PackReader,
    /// Dropping it closes the open packs.
    writer: RefCell<Option<Rc<PackWriter>>>,
    /// An entry for each change of attributes that is not deferred and has no answer yet.
    updating: RefCell<Vec<InodeId>>,
    /// The change times that were set with [`Backend::date_updates`].
    ctime_overrides: RefCell<FixedMap<InodeId, Timestamp>>,
    contents: RefCell<FixedMap<InodeId, Weak<Content>>>,
    /// The file whose creation is being answered, until the file logic adopts it.
    created: RefCell<Option<Rc<Content>>>,
}

/// Starts an operation and waits for its callback. None if that is dropped.
async fn callback<T: 'static>(start: impl FnOnce(Box<dyn FnOnce(T)>)) -> Option<T> {
    let (sender, outcome) = tokio::sync::oneshot::channel();
    start(Box::new(move |value| drop(sender.send(value))));
    outcome.await.ok()
}

impl SmallFiles {
    /// Wraps a client. Call it on the client's thread.
    pub fn over(inner: impl Into<Rc<ClientBackend>>, options: Options) -> Rc<Self> {
        let inner: Rc<ClientBackend> = inner.into();
        let shared = Rc::new(Shared {
            reader: PackReader::new(inner.cluster()),
            writer: RefCell::default(),
            inner,
            options,
            names: RefCell::default(),
            unsized_files: RefCell::default(),
            updating: RefCell::default(),
            ctime_overrides: RefCell::default(),
            early_calls: RefCell::new(Some(Vec::new())),
            cache: RefCell::default(),
            queue: RefCell::default(),
            reserved: RefCell::default(),
            contents: RefCell::default(),
            created: RefCell::default(),
        });
        let pushed = Rc::downgrade(&shared);
        let ended = Rc::downgrade(&shared);
        shared.inner.client().on_push(move |push| {
            if let (Push::DirectoryRecall { inode, lease }, Some(shared)) = (push, pushed.upgrade()) {
                leases::recalled(&shared, *inode, *lease);
            }
        });
        shared.inner.on_session_end(Box::new(move || ended.upgrade().iter().for_each(Shared::session_ended)));
        runtime::spawn(start(Rc::downgrade(&shared), shared.inner.cluster().clone()));
        Rc::new(Self(shared))
    }
}

/// Indexes the packs that a recovery has left, and then lets the first calls through.
async fn start(shared: Weak<Shared>, cluster: Cluster) {
    let (indexing, indexed) = tokio::sync::oneshot::channel();
    // An agent tries again, and reports what fails.
    runtime::spawn(async move { drop(indexing.send(index_packs(&cluster).await)) });
    let _ = runtime::timeout(INDEX_WAIT_MAX, indexed).await;
    if let Some(shared) = shared.upgrade() {
        shared.early_calls.take().into_iter().flatten().for_each(|call| call());
    }
}

impl Shared {
    fn when_started(self: &Rc<Self>, then: impl FnOnce(&Rc<Self>) + 'static) {
        if let Some(early) = &mut *self.early_calls.borrow_mut() {
            let shared = Rc::clone(self);
            return early.push(Box::new(move || then(&shared)));
        }
        then(self);
    }

    fn writer(&self) -> Rc<PackWriter> {
        Rc::clone(self.writer.borrow_mut().get_or_insert_with(|| Rc::new(PackWriter::new(self.inner.cluster()))))
    }

    fn content(&self, inode: InodeId) -> Option<Rc<Content>> {
        self.contents.borrow().get(&inode)?.upgrade()
    }

    fn send<R: ask::Request>(&self, request: R, done: impl FnOnce(Result<R::Reply, MdsError>) + 'static) {
        self.inner.call(request.into(), Box::new(move |answer| done(answer.and_then(R::read))));
    }

    async fn ask<R: ask::Request<Reply: 'static>>(&self, request: R) -> Result<R::Reply, MdsError> {
        callback(|done| self.send(request, done)).await.unwrap_or(Err(MdsError::Unknown))
    }

    fn session_ended(self: &Rc<Self>) {
        *self.reserved.borrow_mut() = Reserved::default();
        queue::discard(self);
        leases::give_up_all(self);
    }
}

impl Backend for SmallFiles {
    fn call(&self, request: MdsRequest, done: CallDone) {
        self.0.when_started(move |shared| {
            if request.is_read() {
                queries::answer(shared, request, done);
            } else {
                changes::make(shared, request, done);
            }
        });
    }

    fn date_updates(&self, inode: InodeId, changed_at: Option<Timestamp>) {
        match changed_at {
            Some(changed_at) => self.0.ctime_overrides.borrow_mut().insert(inode, changed_at),
            None => self.0.ctime_overrides.borrow_mut().remove(&inode),
        };
    }

    fn open(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone) {
        self.0.when_started(move |shared| opening::open(shared, InodeId(volume.0), mode, done));
    }

    fn open_leased(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone) {
        self.0.when_started(move |shared| {
            let shared = Rc::clone(shared);
            runtime::spawn(async move { done(opening::with_lease(&shared, InodeId(volume.0), mode).await) });
        });
    }

    fn come_to_rest(&self) -> Result<(), Obstacle> {
        hand_over::come_to_rest(&self.0)
    }

    fn local_client(&self) -> Option<cairn_client::LocalClient> {
        self.0.inner.local_client()
    }

    fn adopt(&self, grant: LeaseGrant) -> Rc<dyn Volume> {
        let shared = &self.0;
        let inode = InodeId(grant.volume.0);
        let created = shared.created.take().filter(|content| content.inode == inode);
        let content = created.unwrap_or_else(|| Content::empty(shared, inode, None));
        if grant.epoch != changes::DEFERRED_EPOCH {
            content.attach(shared.inner.adopt(grant));
        }
        content.into_volume()
    }

    fn commit(&self, inode: InodeId, what: Commit, done: Done<()>) {
        queue::commit(&self.0, inode, what, done);
    }

    fn is_unsized(&self, inode: InodeId) -> bool {
        self.0.unsized_files.borrow().contains(&inode)
    }

    fn defers_closes(&self) -> bool {
        self.0.options.async_metadata
    }

    fn uncommitted(&self) -> u64 {
        self.0.queue.borrow().len()
    }

    fn uncommitted_inodes(&self) -> Vec<InodeId> {
        self.0.queue.borrow().inodes()
    }

    fn name_ttl(&self, parent: InodeId, name: &[u8], inode: Option<InodeId>) -> Option<Duration> {
        let shared = &self.0;
        let now = cairn_env_real::clock::monotonic();
        let is_covered = shared.cache.borrow().usable(parent, now).and_then(|held| held.entry(name)) == Some(inode);
        Some(if is_covered { shared.names.borrow_mut().grant_ttl(parent, now) } else { Duration::ZERO })
    }

    fn is_served(&self) -> bool {
        self.0.inner.is_served()
    }

    fn is_doubtful(&self, volume: VolumeId) -> bool {
        self.0.inner.is_doubtful(volume)
    }

    fn on_session_end(&self, notify: Box<dyn Fn()>) {
        self.0.inner.on_session_end(notify);
    }

    fn bind_changes_to_session(&self) {
        self.0.queue.borrow_mut().binds_changes = true;
        self.0.inner.bind_changes_to_session();
    }

    fn on_quota_news(&self, notify: Box<dyn Fn(QuotaNews)>) {
        let shared = Rc::downgrade(&self.0);
        self.0.inner.on_quota_news(Box::new(move |news| match news {
            // The next lease of a directory whose quota is used up allows no deferred creates.
            QuotaNews::Overrun => shared.upgrade().iter().for_each(leases::give_up_all),
            _ => notify(news),
        }));
    }

    fn on_snapshot_news(&self, notify: Box<dyn Fn(SnapshotNews)>) {
        self.0.inner.on_snapshot_news(notify);
    }

    fn has_met_snapshots(&self) -> bool {
        self.0.inner.has_met_snapshots()
    }

    fn preserve(&self, file: InodeId, done: LayersDone<()>) {
        self.0.inner.preserve(file, done);
    }

    fn read_record(&self, file: InodeId, pointer: Pointer, done: LayersDone<Buf>) {
        let shared = Rc::clone(&self.0);
        runtime::spawn(async move { done(shared.reader.read(file, pointer).await) });
    }

    fn session(&self) -> Option<ClientId> {
        self.0.inner.session()
    }

    fn store(&self) -> Option<Store> {
        self.0.inner.store()
    }

    fn service_handle(&self) -> Option<cairn_service::Handle> {
        self.0.inner.service_handle()
    }

    fn can_listen(&self) -> bool {
        self.0.inner.can_listen()
    }

    fn may_forward(&self, volume: VolumeId, done: Box<dyn FnOnce(bool)>) {
        self.0.inner.may_forward(volume, done);
    }

    fn listen(&self, mount: u64) -> Listening<'_> {
        self.0.inner.listen(mount)
    }
}
