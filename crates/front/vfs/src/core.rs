//! The state of one mount, on the client's thread.
//!
//! The threads of the front end send closures here through [`with_core`]. Every operation calls `done` exactly once,
//! with a result or an errno. Nothing blocks, and operations are ordered only per file (see [`crate::file::table`]). No
//! `RefCell` stays borrowed across a call into the backend or a completion, because both may call back at once.

use crate::backend::{Backend, Commit, Overwrites};
use crate::context::Context;
use crate::convert::TTL_SHARED;
use crate::file::attr_updates::DirtyFiles;
use crate::file::blocks::BlockCounter;
use crate::file::handles::HandleTable;
use crate::file::io::FileIo;
use crate::file::leases::Leases;
use crate::file::table::{File, FileTable};
use crate::kernel::cut_off::{self, CutOff};
use crate::kernel::interrupts::Waits;
use crate::kernel::notifier::Notifier;
use crate::kernel::writeback::KernelInodes;
use crate::locks::{LockedFiles, Locks};
use crate::log::Log;
use crate::metadata::MetadataCalls;
use crate::ops::attr_cache::AttrCache;
use crate::ops::dir::Directories;
use crate::ops::stale_lookup::Retries;
use crate::ops::survival::BulkWriters;
use crate::ops::xattr::Xattrs;
use crate::quotas::{QuotaRetries, Quotas};
use crate::sharing::{Forwarder, GuestPages, LockFileOpens, LockFiles};
use crate::snapshots::Snapshots;
use crate::{Errno, quotas, snapshots};
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind, MdsError, MdsReply, MdsRequest};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::mpsc;
use std::time::Duration;

/// Called once with the outcome of an operation.
pub type Done<T> = Box<dyn FnOnce(Result<T, Errno>)>;
/// The rest of an operation, which runs when what it waits for has happened.
pub type Later = Box<dyn FnOnce()>;

/// An inode's attributes and how long the kernel may cache them.
#[derive(Clone, Debug)]
pub struct Stat {
    pub attr: Attr,
    pub ttl: Duration,
}

/// A cache invalidation for the kernel. Another thread sends it, because the kernel may wait for locked pages, and
/// those wait for replies from the client's thread.
pub struct Notice {
    /// The inode whose cached attributes are invalidated.
    pub inode: InodeId,
    /// The offset and length of pages to invalidate as well. A length of zero reaches to EOF.
    pub content: Option<(u64, u64)>,
    /// Instead of invalidating anything, stores a byte at this offset in the page cache.
    pub store: Option<(u64, u8)>,
    /// Reported back to [`Core::noticed`] when the kernel has done it.
    pub token: u64,
}

/// The attributes that were last sent to the kernel, kept for at least [`TTL_SHARED`].
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct Told {
    pub size: u64,
    pub mode: u32,
}

/// An open file description of the kernel.
pub struct Handle {
    pub file: Rc<File>,
    /// True if it was opened for writing.
    pub writer: bool,
    /// Its I/O bypasses the page cache.
    pub direct: bool,
    /// The value of [`File::fences`] at its first I/O. A writer whose lease was lost after that gets `EIO`.
    pub fences: Cell<u64>,
    /// The value of [`File::fences`] when it was opened.
    pub opened_after: u64,
    /// How many of the file's losses of writes predate this handle, or were reported through it.
    pub losses: Cell<u64>,
    /// Something was read or written through it.
    pub used: Cell<bool>,
    /// The process that opened it, if the kernel caches writes; zero otherwise.
    pub opener: Cell<u32>,
    /// Generation of the kernel's inode that it belongs to.
    pub generation: u64,
    /// A lock that was taken through it ended with the session.
    pub has_lost_locks: Cell<bool>,
    /// The thread that has written a small file through it.
    pub buffered_by: Cell<Option<u32>>,
}

/// How a front end wants its files to behave.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// The kernel caches writes.
    pub writeback: bool,
    /// The kernel invalidates a page only after its write was answered (F5).
    pub writes_before_it_forgets: bool,
    /// Writes fail when the cluster is full, instead of waiting.
    pub fail_on_no_space: bool,
    /// How long an open waits for another client's lease.
    pub lease_wait_seconds: u64,
    /// The front end checks permissions itself, so attributes are cached only briefly.
    pub checks_permissions: bool,
    /// Writes are forwarded to a mount that has the file open for writing, instead of waiting for it.
    pub shared: bool,
    /// After a lock was lost, the mount stays read-only even when that lock is released.
    pub read_only_on_lost_lock: bool,
    /// Allocated blocks are counted instead of estimated. That needs a tokio runtime.
    pub counts_blocks: bool,
    /// The front end opens a file for each call, and its clients validate their caches by change times. So those are
    /// exact, a recalled lease is never kept, and no truncation outlasts the session in which it began.
    pub is_stateless: bool,
}

/// One mount: its parts, and the operations that span several of them.
///
/// Dropping it stops the periodic work and the notices to the kernel, even while calls are in flight.
pub struct Core {
    pub backend: Rc<dyn Backend>,
    pub log: Log,
    /// The directory that the front end shows as its root.
    pub root: Rc<Cell<InodeId>>,
    pub(crate) lock_files: Rc<LockFiles>,

    pub kernel_inodes: Rc<KernelInodes>,
    pub handles: Rc<HandleTable>,
    pub(crate) notifier: Rc<Notifier>,
    pub(crate) quota_retries: Rc<QuotaRetries>,
    pub(crate) snapshots: Rc<Snapshots>,
    pub(crate) mds: Rc<MetadataCalls>,
    pub dirty: Rc<DirtyFiles>,
    pub(crate) forwarder: Rc<Forwarder>,
    pub(crate) leases: Rc<Leases>,
    pub(crate) io: Rc<FileIo>,
    pub(crate) blocks: Rc<BlockCounter>,
    pub(crate) guest_pages: Rc<GuestPages>,
    pub(crate) lock_file_opens: Rc<LockFileOpens>,
    pub(crate) locks: Rc<Locks>,
    pub(crate) xattrs: Rc<Xattrs>,
    pub(crate) attrs: Rc<AttrCache>,
    pub retries: Rc<Retries>,
    pub waits: Rc<Waits>,
    pub(crate) directories: Rc<Directories>,
    pub(crate) quotas: Quotas,
    pub(crate) bulk_writers: BulkWriters,
    pub(crate) cut_off: CutOff,
    // These are last, so that the backend and then the files are dropped after all parts that use them.
    pub(crate) context: Rc<Context>,
    pub files: Rc<FileTable>,
}

thread_local! {
    static CORES: RefCell<BTreeMap<u64, Rc<Core>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Runs `f` on mount `id`, if it still exists. Call this on the client's thread only.
pub fn with_core(id: u64, f: impl FnOnce(&Rc<Core>)) {
    let core = CORES.with(|cores| cores.borrow().get(&id).cloned());
    if let Some(core) = core {
        f(&core);
    }
}

/// Registers a mount for [`with_core`] and starts its clock. The thread must run a tokio `LocalSet`.
pub fn install(id: u64, core: Rc<Core>) {
    core.start_clock();
    CORES.with(|cores| cores.borrow_mut().insert(id, core));
}

/// Unregisters a mount that [`install`] has registered.
pub fn remove(id: u64) {
    let core = CORES.with(|cores| cores.borrow_mut().remove(&id));
    drop(core);
}

impl Drop for Core {
    fn drop(&mut self) {
        self.notifier.disconnect();
    }
}

impl Core {
    /// A mount without open files. A front end that caches nothing drops the receiver of `notices`.
    pub fn new(backend: Rc<dyn Backend>, log: Log, options: Settings, notices: mpsc::Sender<Notice>) -> Rc<Self> {
        Self::with_id(u64::from_le_bytes(cairn_env_real::random_bytes()), backend, log, options, notices)
    }

    /// As [`Core::new`]. `id` names the mount in the records that other mounts read, and a successor inherits it.
    pub fn with_id(
        id: u64,
        backend: Rc<dyn Backend>,
        log: Log,
        options: Settings,
        notices: mpsc::Sender<Notice>,
    ) -> Rc<Self> {
        let core = Rc::new_cyclic(|weak| Self::assemble(Weak::clone(weak), id, backend, log, options, notices));
        let weak = Rc::downgrade(&core);
        core.backend.on_quota_news(Box::new(move |news| {
            if let Some(core) = weak.upgrade() {
                quotas::on_news(&core, news);
            }
        }));
        let weak = Rc::downgrade(&core);
        core.backend.on_snapshot_news(Box::new(move |news| {
            if let Some(core) = weak.upgrade() {
                snapshots::pause::on_news(&core, news);
            }
        }));
        let weak = Rc::downgrade(&core);
        core.backend.on_session_end(Box::new(move || {
            if let Some(core) = weak.upgrade() {
                core.locks.reclaim();
                core.leases.session_ended();
            }
        }));
        crate::invariants::register(&core);
        core
    }

    /// Builds the parts from the bottom up. Only the requests of other mounts lead from a part back to the core.
    fn assemble(
        weak: Weak<Self>,
        id: u64,
        backend: Rc<dyn Backend>,
        log: Log,
        settings: Settings,
        notices: mpsc::Sender<Notice>,
    ) -> Self {
        let serve_guest = Box::new(move |peers, link, frame| {
            if let Some(core) = weak.upgrade() {
                core.serve_guest(peers, link, frame);
            }
        });
        let root = Rc::new(Cell::new(InodeId::ROOT));
        let lock_files = Rc::new(LockFiles::default());
        let locked_files = Rc::new(LockedFiles::default());
        let context = Context::new(id, Rc::clone(&backend), log.clone(), settings);
        let files = FileTable::new();
        let kernel_inodes = KernelInodes::new(&context, &files);
        let handles = HandleTable::new(&kernel_inodes);
        let notifier = Notifier::new(&context, &files, notices);
        let quota_retries = QuotaRetries::new(&context);
        let snapshots = Snapshots::new(&context, &quota_retries);
        let mds = MetadataCalls::new(&context, &kernel_inodes, &snapshots);
        let dirty = DirtyFiles::new(&context, &files, &kernel_inodes, &mds);
        let forwarder = Forwarder::new(&context, &mds, serve_guest);
        let leases = Leases::new(&context, &files, &notifier, &mds, &dirty, &forwarder, &lock_files, &locked_files);
        let guest_pages = GuestPages::new(&context, &files, &notifier, &leases);
        let lock_file_opens = LockFileOpens::new(&context, &forwarder, &leases, &lock_files);
        let locks = Locks::new(&context, &files, &handles, &notifier, &leases, &guest_pages, &locked_files);
        let xattrs = Xattrs::new(&context, &files, &mds);
        let attrs = AttrCache::new(&context, &files, &mds, &forwarder, &xattrs);
        let retries = Retries::new(&context, &files, &mds, &leases, &attrs);
        let waits = Waits::new(&context, &handles, &retries);
        let directories = Directories::new(&context, &mds, &attrs, &root);
        let io = FileIo::new(&context, &files, &snapshots, &mds, &dirty, &leases, &waits);
        let blocks = BlockCounter::new(&context, &notifier, &dirty, &io);
        Self {
            backend,
            log,
            root,
            lock_files,
            context,
            files,
            kernel_inodes,
            handles,
            notifier,
            quota_retries,
            snapshots,
            mds,
            dirty,
            forwarder,
            leases,
            io,
            blocks,
            guest_pages,
            lock_file_opens,
            locks,
            xattrs,
            attrs,
            retries,
            waits,
            directories,
            quotas: Quotas::default(),
            bulk_writers: BulkWriters::default(),
            cut_off: CutOff::default(),
        }
    }

    /// Panics if an invariant of a part is broken. The simulator calls it after every step.
    pub fn check_invariants(&self) {
        self.context.check();
        self.files.check();
        self.kernel_inodes.check();
        self.handles.check();
        self.notifier.check();
        self.snapshots.check();
        self.mds.check();
        self.dirty.check();
        self.forwarder.check();
        self.leases.check();
        self.guest_pages.check();
        self.locks.check();
        self.retries.check();
        self.waits.check();
        self.directories.check();
        self.io.check();
        self.lock_files.check(&self.handles);
        self.quotas.check();
    }

    /// Rises whenever writes that were acknowledged but not flushed may have been lost.
    pub fn write_losses(&self) -> u64 {
        self.context.write_losses()
    }

    /// Calls [`Core::tick`] once a second. The thread must run a tokio `LocalSet`.
    pub fn start_clock(self: &Rc<Self>) {
        let weak = Rc::downgrade(self);
        cairn_env_real::runtime::spawn(async move {
            while let Some(core) = weak.upgrade() {
                core.tick();
                drop(core);
                cairn_env_real::runtime::sleep(Duration::from_secs(1)).await;
            }
        });
    }

    /// Records that unflushed writes may have been lost.
    pub fn count_write_loss(&self) {
        self.context.count_write_loss();
    }

    /// Calls the metadata servers.
    pub fn call(&self, request: MdsRequest, then: impl FnOnce(Result<MdsReply, MdsError>) + 'static) {
        self.mds.call(request, then);
    }

    /// How long the kernel may cache that a name leads to an inode, or to none. Programs on several mounts create,
    /// replace and remove files under a lock, so no name may be outdated. `shared` does not rely on timing for that.
    pub fn name_ttl(&self, parent: InodeId, name: &[u8], found: Option<(InodeId, InodeKind)>) -> Duration {
        if let Some(ttl) = snapshots::name_ttl(self, parent, name, found.map(|(inode, _)| inode)) {
            return ttl;
        }
        let kind = found.map(|(_, kind)| kind);
        if self.context.settings.shared && matches!(kind, Some(InodeKind::File) | None) {
            return Duration::ZERO;
        }
        match self.backend.name_ttl(parent, name, found.map(|(inode, _)| inode)) {
            _ if cairn_stdx::planted!("names_outlive_their_lease") => TTL_SHARED,
            Some(ttl) => ttl,
            None if kind == Some(InodeKind::Directory) => TTL_SHARED,
            None => Duration::ZERO,
        }
    }

    /// A number for a new handle.
    pub fn new_handle(&self) -> u64 {
        self.handles.next_number()
    }

    /// The kernel has acted on a notice.
    pub fn noticed(&self, token: u64) {
        self.notifier.complete(token);
    }

    /// Call it once a second. It reports sizes, releases idle leases, and expires caches and waits.
    pub fn tick(self: &Rc<Self>) {
        let now = self.context.advance_tick();
        self.mds.expire_parents();
        self.retries.expire();
        self.kernel_inodes.send_due_replies(now);
        self.attrs.expire();
        self.bulk_writers.decay();
        for inode in self.dirty.inodes() {
            // One report at a time, or they would pile up during an outage of the metadata servers.
            if let Some(file) = self.files.get(inode).filter(|file| !file.attributes.is_updating()) {
                self.leases.report(&file, Box::new(|_| ()));
            }
        }
        let written: Vec<Rc<Handle>> = self.handles.all().values().filter(|handle| handle.writer).cloned().collect();
        written.iter().for_each(|handle| handle.file.expect_overwrites(Overwrites::WhileOpen));
        self.xattrs.forget_acls();
        self.snapshots.expire();
        snapshots::readers::tick(self);
        self.quotas.expire(|inode| self.files.get(inode).is_some());
        self.blocks.count_in_background(now);
        self.guest_pages.expire();
        cut_off::tick(self);
        self.waits.interrupt_killed();
        self.io.resume_writes(Ok(()));
        self.leases.expire_opens(now);
        self.leases.expire_idle(now);
        self.locks.expire_cached(now);
    }

    /// Closes all files and releases their leases. `done` gets the error of any deferred change that was not reported
    /// yet. The kernel must have disconnected already.
    pub fn close_all(self: &Rc<Self>, done: Done<()>) {
        let backend = Rc::clone(&self.backend);
        let commit = move || backend.commit(InodeId::ROOT, Commit::All, done);
        self.files.begin_close(Box::new(commit));
        self.io.resume_writes(Err(Errno::ENOSPC));
        self.retries.end_all();
        let numbers: Vec<u64> = self.handles.all().keys().copied().collect();
        for number in numbers {
            self.release(number);
        }
        let files: Vec<Rc<File>> = self.files.all().values().cloned().collect();
        for file in files {
            self.leases.release_if_closed(&file);
        }
        self.files.finish_close_if_empty();
    }
}
