//! The state of one mount, on the client's thread.
//!
//! Kernel session threads send closures here through [`with_core`]; every operation is a method that calls `done`
//! exactly once, with the answer or an errno. Nothing here blocks and nothing waits its turn: what must be ordered is
//! ordered per file (see [`crate::file::table`]). No `RefCell` stays borrowed across a call into the backend or into a
//! completion, because both may come straight back.

use crate::Errno;
use crate::backend::{Backend, Commit, Overwrites};
use crate::convert::{TTL_SHARED, mds_errno};
use crate::file::out_of_space::Waiting;
use crate::file::table::{AttrAge, File};
use crate::kernel::interrupts::Waits;
use crate::kernel::writeback::KernelInodes;
use crate::locks::Locks;
use crate::log::Log;
use crate::ops::acl::AclCache;
use crate::ops::dir::Directory;
use crate::ops::stale_lookup::Retries;
use crate::quotas::{self, Quotas};
use crate::sharing::{LockFiles, Peers};
use crate::snapshots::{self, Snapshots};
use cairn_stdx::FixedMap;
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind, MdsError, MdsReply, MdsRequest};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

/// Called once with the outcome of an operation.
pub type Done<T> = Box<dyn FnOnce(Result<T, Errno>)>;
/// Something to do on the core later.
pub type Later = Box<dyn FnOnce(&Rc<Core>)>;

/// An inode's attributes and how long the kernel may believe them.
#[derive(Clone, Debug)]
pub struct Stat {
    pub attr: Attr,
    /// How long they hold.
    pub ttl: Duration,
}

/// News for the kernel, sent by a thread of its own: the kernel may wait for pages of the inode to be unlocked, which
/// takes answers from the client's thread.
pub struct Notice {
    /// The inode whose attributes are to be forgotten.
    pub inode: InodeId,
    /// Its cached content too: offset and length, zero for all that follows.
    pub content: Option<(u64, u64)>,
    /// Instead of forgetting anything, stores a byte at this offset in the page cache.
    pub store: Option<(u64, u8)>,
    /// Reported back to [`Core::noticed`] when the kernel has done it.
    pub token: u64,
}

/// What the kernel was last told of an inode, kept for at least [`TTL_SHARED`].
#[derive(Clone, Copy, Debug)]
pub struct Told {
    /// Size in bytes.
    pub size: u64,
    /// Permission bits.
    pub mode: u32,
}

/// An open file description of the kernel.
pub struct Handle {
    pub file: Rc<File>,
    /// Opened for writing.
    pub writer: bool,
    /// What goes through it passes the page cache by.
    pub direct: bool,
    /// Value of [`File::fences`] at open, or later while it was not used: a writer whose lease was lost since must not
    /// go on as if nothing had happened.
    pub fences: Cell<u64>,
    /// Value of [`File::fences`] at open, whatever was done since.
    pub opened_after: u64,
    /// The file's count of lost writes at open, or later when it was told of them.
    pub losses: Cell<u64>,
    /// Something was read or written through it.
    pub used: Cell<bool>,
    /// The process that opened it, where the kernel gathers writes; zero otherwise.
    pub opener: Cell<u32>,
    /// Generation of the kernel's inode that it belongs to.
    pub generation: u64,
    /// A lock that was taken through it ended with the session.
    pub has_lost_locks: Cell<bool>,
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
    /// Nothing may be changed any more once a lock was lost.
    pub read_only_on_lost_lock: bool,
    /// Allocated blocks are counted instead of estimated. That needs a tokio runtime.
    pub counts_blocks: bool,
    /// The front end opens a file for each call, and its clients validate their caches by change times. So those are
    /// exact, a recalled lease is never kept, and no truncation outlasts the session in which it began.
    pub is_stateless: bool,
}

/// State of one mount.
pub struct Core {
    pub backend: Rc<dyn Backend>,
    /// Where lines for the operator go.
    pub log: Log,
    /// The kernel caches writes: it alone knows sizes and times of open files.
    pub writeback: bool,
    /// The sizes and times that the kernel believes, if it caches writes.
    pub kernel_inodes: KernelInodes,
    /// The kernel forgets a page only when its write was answered (F5).
    pub writes_before_it_forgets: bool,
    /// Writes fail when the cluster is full, instead of waiting.
    pub fail_on_no_space: bool,
    /// Writes that wait for room.
    pub no_room: RefCell<Vec<Waiting>>,
    /// Requests without an answer.
    pub waits: Waits,
    /// Seconds an open waits for another client to give its lease back.
    pub lease_wait: u64,
    /// Every file with handles, a lease, or something under way.
    pub files: RefCell<FixedMap<InodeId, Rc<File>>>,
    /// Open files by handle number.
    pub handles: RefCell<FixedMap<u64, Rc<Handle>>>,
    /// Open directories by handle number; entered at the first read.
    pub directories: RefCell<FixedMap<u64, Directory>>,
    /// Files with sizes or times the metadata servers do not know yet.
    pub dirty: RefCell<BTreeSet<InodeId>>,
    /// Files whose lease was lost before all was flushed: only the client knows whether a later flush may vouch for it.
    pub doubtful: RefCell<BTreeSet<InodeId>>,
    /// Files without handles that keep their lease for a while: inode and tick of the last close, oldest first.
    pub idle: RefCell<VecDeque<(InodeId, u64)>>,
    /// Files whose open is under way, by inode, with the tick at which it gives up.
    pub opening: RefCell<BTreeMap<InodeId, u64>>,
    /// Seconds since the mount, as far as anything here cares.
    pub now_tick: Cell<u64>,
    /// Number of open file handles.
    pub open_count: Cell<u64>,
    /// Directories in which files were created or removed in this second, as they were right after that: the kernel
    /// forgets its own attributes of a directory it has changed, and asks for them with the next name it uses there.
    pub parents: RefCell<FixedMap<InodeId, Attr>>,
    /// Changing calls sent or answered, except those whose answers go into `parents`.
    pub changes: Cell<u64>,
    /// [`MdsRequest::UnlinkIn`] calls sent or answered.
    pub(crate) unlinks: Cell<u64>,
    /// The cluster has refused that call, because it is not upgraded.
    pub(crate) lacks_unlink_in: Cell<bool>,
    /// Renames answered. Each moves the change time of an inode that the request does not name.
    pub renames: Cell<u64>,
    /// Threads that walk a path once more, because what they had found was replaced.
    pub retries: Retries,
    /// Open files the metadata servers have yet to be asked to keep since the last session ended.
    pub to_keep: RefCell<VecDeque<Rc<File>>>,
    /// For how many of them they are being asked.
    pub keeps: Cell<usize>,
    /// More of them are being begun right now.
    pub keeps_more: Cell<bool>,
    /// Rises whenever writes that were answered but not flushed may have been lost.
    pub write_losses: Cell<u64>,
    pub(crate) settings: Settings,
    /// Random; names this mount in the records that other mounts read.
    pub(crate) id: u64,
    pub(crate) locks: Locks,
    pub(crate) has_local_locks: Cell<bool>,
    pub(crate) lock_files: LockFiles,
    pub(crate) acls: AclCache,
    pub(crate) quotas: Rc<Quotas>,
    pub(crate) snapshots: Snapshots,
    /// The directory that the front end shows as its root.
    pub root: Cell<InodeId>,
    /// Files whose blocks are to be counted.
    pub(crate) estimated: RefCell<BTreeSet<InodeId>>,
    pub(crate) peers: tokio::sync::OnceCell<Rc<Peers>>,
    /// Files of which the kernel has cached pages that came from another mount.
    pub(crate) forwarded_pages: RefCell<BTreeSet<InodeId>>,
    told_new: RefCell<FixedMap<InodeId, Told>>,
    told_old: RefCell<FixedMap<InodeId, Told>>,
    next_handle: Cell<u64>,
    notices: mpsc::Sender<Notice>,
    noticed: RefCell<FixedMap<u64, Later>>,
    next_token: Cell<u64>,
    closing: RefCell<Option<Box<dyn FnOnce()>>>,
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

/// Makes a mount known on this thread and starts its clock; the thread must run a tokio `LocalSet`.
pub fn install(id: u64, core: Rc<Core>) {
    core.start_clock();
    CORES.with(|cores| cores.borrow_mut().insert(id, core));
}

/// Forgets a mount.
pub fn remove(id: u64) {
    let core = CORES.with(|cores| cores.borrow_mut().remove(&id));
    drop(core);
}

impl Core {
    /// A mount without open files. A front end that caches nothing drops the receiver of `notices`.
    pub fn new(backend: Rc<dyn Backend>, log: Log, options: Settings, notices: mpsc::Sender<Notice>) -> Rc<Self> {
        let core = Rc::new(Self {
            backend,
            log,
            writeback: options.writeback,
            kernel_inodes: KernelInodes::default(),
            writes_before_it_forgets: options.writes_before_it_forgets,
            fail_on_no_space: options.fail_on_no_space,
            no_room: RefCell::default(),
            waits: Waits::default(),
            lease_wait: options.lease_wait_seconds,
            files: RefCell::default(),
            handles: RefCell::default(),
            directories: RefCell::default(),
            dirty: RefCell::default(),
            doubtful: RefCell::default(),
            idle: RefCell::default(),
            opening: RefCell::default(),
            now_tick: Cell::new(0),
            open_count: Cell::new(0),
            parents: RefCell::default(),
            changes: Cell::new(0),
            unlinks: Cell::new(0),
            lacks_unlink_in: Cell::new(false),
            renames: Cell::new(0),
            retries: Retries::default(),
            to_keep: RefCell::default(),
            keeps: Cell::new(0),
            keeps_more: Cell::new(false),
            write_losses: Cell::new(0),
            settings: options,
            id: u64::from_le_bytes(cairn_env_real::random_bytes()),
            locks: Locks::default(),
            has_local_locks: Cell::new(false),
            lock_files: LockFiles::default(),
            acls: AclCache::default(),
            quotas: Rc::default(),
            snapshots: Snapshots::default(),
            root: Cell::new(InodeId::ROOT),
            estimated: RefCell::default(),
            peers: tokio::sync::OnceCell::new(),
            forwarded_pages: RefCell::default(),
            told_new: RefCell::default(),
            told_old: RefCell::default(),
            next_handle: Cell::new(1),
            notices,
            noticed: RefCell::default(),
            next_token: Cell::new(1),
            closing: RefCell::new(None),
        });
        let told = Rc::downgrade(&core);
        core.backend.on_quota_news(Box::new(move |news| told.upgrade().iter().for_each(|it| quotas::hear(it, news))));
        let told = Rc::downgrade(&core);
        core.backend.on_snapshot_news(Box::new(move |news| {
            told.upgrade().iter().for_each(|core| snapshots::pause::hear(core, news));
        }));
        let told = Rc::downgrade(&core);
        core.backend.on_session_end(Box::new(move || {
            if let Some(core) = told.upgrade() {
                core.reclaim_locks();
                core.session_ended();
            }
        }));
        core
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

    pub(crate) fn count_write_loss(&self) {
        self.write_losses.set(self.write_losses.get() + 1);
    }

    /// True when the successor of a stateless front end may have served a call that began at these `losses`.
    pub(crate) fn may_be_superseded(&self, losses: u64) -> bool {
        self.settings.is_stateless && self.write_losses.get() != losses
    }

    /// Calls the metadata servers.
    pub fn call(
        self: &Rc<Self>,
        request: MdsRequest,
        then: impl FnOnce(&Rc<Self>, Result<MdsReply, MdsError>) + 'static,
    ) {
        if self.locks.forbids_changes() && request.changes_files() {
            return then(self, Err(MdsError::Posix(libc::EROFS)));
        }
        let core = Rc::clone(self);
        // Creating and removing files tells what became of the directory; any other change may make that untrue.
        let is_unlink = matches!(request, MdsRequest::UnlinkIn { .. });
        let opens =
            matches!(request, MdsRequest::Create { lease: true, .. } | MdsRequest::CreateWith { lease: true, .. });
        // Only files have a count of blocks. A `shared` mount asks again anyway, to see other writers sooner.
        let reports_writes = matches!(&request, MdsRequest::SetAttr { set, .. } if set.allocated.is_some());
        let keeps_directories = reports_writes && !self.settings.shared;
        let changes = !request.is_read() && !is_unlink && !opens && !keeps_directories;
        self.unlinks.set(self.unlinks.get() + u64::from(is_unlink));
        if changes {
            self.forget_parents();
        }
        let is_rename = matches!(request, MdsRequest::Rename { .. });
        let update = match &request {
            MdsRequest::SetAttr { inode, set } => Some((*inode, set.mtime_ns.is_some())),
            _ => None,
        };
        if let Some((inode, _)) = update {
            self.kernel_inodes.update_started(inode);
        }
        let then = move |result: Result<MdsReply, MdsError>| {
            core.renames.set(core.renames.get() + u64::from(is_rename));
            core.unlinks.set(core.unlinks.get() + u64::from(is_unlink));
            if let Some((inode, sets_mtime)) = update {
                let attr = if let Ok(MdsReply::Attr(attr)) = &result { Some(attr) } else { None };
                core.kernel_inodes.update_ended(inode, sets_mtime, attr);
            }
            if changes {
                core.forget_parents();
            }
            then(&core, result);
        };
        snapshots::tree::send(self, request, Box::new(then));
    }

    /// The age to record for attributes that are requested now.
    pub fn attr_age(&self) -> AttrAge {
        AttrAge { tick: self.now_tick.get(), renames: self.renames.get() }
    }

    pub(crate) fn forget_parents(&self) {
        self.changes.set(self.changes.get() + 1);
        self.parents.borrow_mut().clear();
    }

    /// Makes a call whose answer carries attributes.
    pub fn call_attr(
        self: &Rc<Self>,
        request: MdsRequest,
        then: impl FnOnce(&Rc<Self>, Result<Attr, Errno>) + 'static,
    ) {
        self.call(request, move |core, result| then(core, core.attr_of(result)));
    }

    pub(crate) fn attr_of(&self, answer: Result<MdsReply, MdsError>) -> Result<Attr, Errno> {
        match answer {
            Ok(MdsReply::Attr(attr) | MdsReply::CreatedIn { attr, .. }) => Ok(attr),
            Ok(other) => Err(self.unexpected(&other)),
            Err(error) => Err(self.refused(&error)),
        }
    }

    /// Makes a call whose answer says nothing but yes.
    pub fn call_done(self: &Rc<Self>, request: MdsRequest, done: Done<()>) {
        self.call(request, move |core, result| {
            done(result.map(|_| ()).map_err(|error| core.refused(&error)));
        });
    }

    /// Errno of a refused call; what no program can explain from its errno goes to the log.
    pub fn refused(&self, error: &MdsError) -> Errno {
        if self.settings.is_stateless && matches!(error, MdsError::NotSent(_)) {
            return Errno::EBUSY;
        }
        let errno = mds_errno(error);
        if errno == Errno::EIO || matches!(error, MdsError::NoSpace(_) | MdsError::Refused(_)) {
            self.log.line(format_args!("the metadata servers refused a request: {error}"));
        }
        errno
    }

    /// Errno for an answer of the wrong kind.
    pub fn unexpected(&self, reply: &MdsReply) -> Errno {
        self.log.line(format_args!("unexpected reply from the metadata servers: {reply:?}"));
        Errno::EIO
    }

    /// How long the kernel may cache that a name leads to an inode, or to none. Programs on several mounts create,
    /// replace and remove files under a lock, so no name may be outdated. `shared` does not rely on timing for that.
    pub fn name_ttl(&self, parent: InodeId, name: &[u8], found: Option<(InodeId, InodeKind)>) -> Duration {
        if let Some(ttl) = snapshots::name_ttl(self, parent, name) {
            return ttl;
        }
        let kind = found.map(|(_, kind)| kind);
        if self.settings.shared && matches!(kind, Some(InodeKind::File) | None) {
            return Duration::ZERO;
        }
        match self.backend.name_ttl(parent, name, found.map(|(inode, _)| inode)) {
            _ if cairn_stdx::planted!("names_outlive_their_lease") => TTL_SHARED,
            Some(ttl) => ttl,
            None if kind == Some(InodeKind::Directory) => TTL_SHARED,
            None => Duration::ZERO,
        }
    }

    /// Puts what this mount knows better over `attr`, remembers it as told, and says how long it holds.
    pub fn stat(self: &Rc<Self>, mut attr: Attr) -> Stat {
        let file = if attr.kind == InodeKind::File { self.files.borrow().get(&attr.inode).cloned() } else { None };
        let mut ttl = TTL_SHARED;
        if let Some(file) = file {
            self.observe(&file, &attr);
            let stored_ctime_ns = attr.ctime_ns;
            file.overlay(&mut attr);
            if self.settings.is_stateless {
                file.change_time.observe(stored_ctime_ns);
                if file.attributes.is_owned() || file.change_time.is_unreported() {
                    attr.ctime_ns = file.change_time.get();
                }
            }
            if attr.ctime_ns != stored_ctime_ns && !self.writeback {
                // The change time is provisional until the write is reported. If the kernel cached it, the file would
                // appear to change again long after it was closed.
                ttl = Duration::ZERO;
            } else if file.sharing.is_guest() {
                ttl = Duration::ZERO;
            }
        }
        self.tell(&attr);
        Stat { attr, ttl }
    }

    fn tell(&self, attr: &Attr) {
        let told = Told { size: attr.size, mode: attr.mode };
        self.told_new.borrow_mut().insert(attr.inode, told);
    }

    /// What the kernel may still believe of an inode that no file here knows better.
    pub fn told(&self, inode: InodeId) -> Option<Told> {
        self.told_new.borrow().get(&inode).or(self.told_old.borrow().get(&inode)).copied()
    }

    /// A number for a new handle.
    pub fn new_handle(&self) -> u64 {
        let number = self.next_handle.get();
        self.next_handle.set(number + 1);
        number
    }

    /// An open file by handle.
    pub fn handle(&self, number: u64) -> Result<Rc<Handle>, Errno> {
        let handle = self.handles.borrow().get(&number).cloned().ok_or(Errno::EBADF)?;
        let is_replaced = handle.generation != self.kernel_inodes.generation(handle.file.inode);
        if is_replaced { Err(Errno::ESTALE) } else { Ok(handle) }
    }

    /// Tells the kernel to forget attributes, and content with `content`; `then` runs when it has.
    pub fn notify(self: &Rc<Self>, inode: InodeId, content: bool, then: Later) {
        self.forget(inode, content.then_some((0, 0)), then);
    }

    /// As [`Core::notify`], of the content only this range: offset and length.
    pub fn forget(self: &Rc<Self>, inode: InodeId, content: Option<(u64, u64)>, then: Later) {
        let is_written_through =
            |file: &Rc<File>| content.is_some() && !self.writeback && file.handles.new_writers() > 0;
        let Some(file) = self.file_if_known(inode).filter(is_written_through) else {
            return self.send_notice(inode, content, None, then);
        };
        file.pages.begin_live_invalidation();
        let ended = move |core: &Rc<Self>| {
            file.pages.end_live_invalidation();
            then(core);
        };
        self.send_notice(inode, content, None, Box::new(ended));
    }

    /// Stores a byte in the page cache, which raises the kernel's size to include it; `then` runs when that is done.
    pub fn store_byte(self: &Rc<Self>, inode: InodeId, offset: u64, byte: u8, then: Later) {
        self.send_notice(inode, None, Some((offset, byte)), then);
    }

    fn send_notice(
        self: &Rc<Self>,
        inode: InodeId,
        content: Option<(u64, u64)>,
        store: Option<(u64, u8)>,
        then: Later,
    ) {
        let token = self.next_token.get();
        self.next_token.set(token + 1);
        self.noticed.borrow_mut().insert(token, then);
        if self.notices.send(Notice { inode, content, store, token }).is_err() {
            // No notifier any more: the kernel's side of the mount is gone, and its caches with it.
            self.noticed(token);
        }
    }

    /// The kernel has acted on a notice.
    pub fn noticed(self: &Rc<Self>, token: u64) {
        let then = self.noticed.borrow_mut().remove(&token);
        if let Some(then) = then {
            then(self);
        }
    }

    /// Once a second: reports sizes, lets go of idle leases, ends waits that took too long.
    pub fn tick(self: &Rc<Self>) {
        let now = self.now_tick.get() + 1;
        self.now_tick.set(now);
        self.parents.borrow_mut().clear();
        self.expire_retries();
        self.kernel_inodes.send_due_replies(now);
        let recent = std::mem::take(&mut *self.told_new.borrow_mut());
        *self.told_old.borrow_mut() = recent;
        let dirty: Vec<InodeId> = self.dirty.borrow().iter().copied().collect();
        for inode in dirty {
            // One after the other: while no metadata server answers they would only pile up.
            if let Some(file) = self.file_if_known(inode).filter(|file| !file.attributes.is_updating()) {
                self.report(&file, Box::new(|_| ()));
            }
        }
        let written: Vec<Rc<Handle>> = self.handles.borrow().values().filter(|it| it.writer).cloned().collect();
        written.iter().for_each(|handle| handle.file.expect_overwrites(Overwrites::WhileOpen));
        self.acls.clear();
        self.snapshots.expire();
        self.quotas.expire(|inode| self.file_if_known(inode).is_some());
        self.count_in_background(now);
        self.drop_forwarded_pages();
        self.end_waits_of_killed();
        self.try_for_room();
        self.expire_opens(now);
        self.expire_idle(now);
        self.expire_cached_locks(now);
    }

    /// Closes everything; `done` runs when nothing is left, with the error of a deferred change that nobody was told.
    /// The kernel's side must be gone already.
    pub fn close_all(self: &Rc<Self>, done: Done<()>) {
        let backend = Rc::clone(&self.backend);
        let commit = move || backend.commit(InodeId::ROOT, Commit::All, done);
        *self.closing.borrow_mut() = Some(Box::new(commit));
        self.give_up_on_room();
        self.end_all_retries();
        let numbers: Vec<u64> = self.handles.borrow().keys().copied().collect();
        for number in numbers {
            self.release(number);
        }
        let files: Vec<Rc<File>> = self.files.borrow().values().cloned().collect();
        for file in files {
            self.let_go(&file);
        }
        self.check_closed();
    }

    /// True once [`Core::close_all`] began.
    pub fn is_closing(&self) -> bool {
        self.closing.borrow().is_some()
    }

    /// Ends [`Core::close_all`] when the last file has gone.
    pub fn check_closed(&self) {
        // A guest's request for the lease can outlast its use of the file. It ends with the client.
        let only_asks = |file: &Rc<File>| file.sharing.is_guest() && !file.is_open();
        if self.files.borrow().values().all(only_asks) {
            let done = self.closing.borrow_mut().take();
            if let Some(done) = done {
                done();
            }
        }
    }
}
