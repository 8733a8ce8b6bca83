//! The table of open files and their leases.
//!
//! There is one [`File`] per inode in use, and all its handles share one volume. The lease is exclusive if any handle
//! is writable, and shared otherwise. It is kept for a while after the last close, so that the next open needs no call
//! and the kernel's cached pages stay valid. A lease moves through these states:
//!
//! ```text
//! None --open--> Opening --granted--> Held --recall, upgrade, idle--> Invalidating --> Draining --> Releasing --> None
//! ```
//!
//! Invariants:
//! - F1: the kernel's cached pages of an inode were read under the file's current lease, or no other client has held
//!   the lease since. So the pages are invalidated before a lease is released. Whether any remain is decided at the
//!   release, when no request is in flight: pages may remain unless every reply that could have filled one preceded the
//!   start of the last invalidation. If pages may remain, the next open waits until they are invalidated under the next
//!   lease.
//! - F2: while the lease is exclusive, this mount owns the size and the modification time. It sends them to the
//!   metadata servers on fsync and close, within one second otherwise, and always before it releases the lease. These
//!   updates are never reordered with a truncation.
//! - F3: the mount requests `Exclusive` whenever a handle is writable. So a write, during which the kernel holds page
//!   locks, never waits for the kernel to invalidate those pages.
//! - F4: no page outlives a write to it. The kernel copies written data into the cache before it sends the write, so a
//!   page that is invalidated and read again in between holds the old data. So no open invalidates pages, and an open
//!   for writing waits until a release in progress has finished. Guests and unlocks must invalidate beside writers. A
//!   write whose page may have been read again after that is followed by another invalidation.
//! - F5: data written to cached pages before their lease was lost never reaches the file. Data that an old handle
//!   writes to them later may reach it while a newer handle is open for writing, because a page does not record its
//!   writer. The kernel writes pages back at any time, through any writable handle. So writeback is accepted only while
//!   a writable handle exists that was opened after the last loss: that open was answered after the kernel had
//!   invalidated all older pages. Before Linux 6.16 the writeback of those pages can arrive even later, so there it is
//!   accepted only through such a handle.
//! - F6: everything past EOF is zero, so a file can grow without a write. A dead writer, or the source of a clone, may
//!   have written beyond the recorded size (`remains`). What F8 does not take into the file is stale, and is zeroed
//!   before the next change. If the end of the file is lost or damaged, only changes that do not extend the
//!   file proceed without zeroing.
//! - F7: a size is sent to the metadata servers only after the changes before it are durable.
//! - F8: the first exclusive lease after a dead writer extends the file over what that writer has appended, before it
//!   serves any operation. What it could not find is reported before the write returns ([`crate::ops::survival`]).

use crate::Errno;
use crate::backend::{Overwrites, Volume};
use crate::core::{Core, Later};
use crate::file::append_order::AppendOrder;
use crate::file::change_time::ChangeTime;
use crate::file::state::attributes::Attributes;
use crate::file::state::handles::Handles;
use crate::file::state::lease::Lease;
use crate::file::state::pages::PageCache;
use crate::file::state::protection::Protection;
use crate::file::state::sharing::Sharing;
use crate::file::state::writes::Writes;
use crate::invariants::CHECKED_MAX;
use crate::snapshots::content::SharedCut;
use crate::snapshots::gate::Clearance;
use cairn_stdx::FixedMap;
use cairn_types::{InodeId, Timestamp};
use cairn_wire::mds::{Attr, InodeKind, LeaseMode};
use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;

/// Seconds for which attributes are cached under an exclusive lease.
const ATTR_TICKS: u64 = 30;

/// Called with the volume once the lease suffices.
pub type WithVolume = Box<dyn FnOnce(Result<Rc<dyn Volume>, Errno>)>;
/// Resumes an operation with the outcome of its wait, such as that for a pin.
pub type Kept = Box<dyn FnOnce(Result<(), Errno>)>;
/// What waits for a lease.
pub struct Waiter {
    /// The weakest lease that suffices.
    pub need: LeaseMode,
    /// True for an open, which times out if another client keeps the lease. Other operations wait indefinitely.
    pub opens: bool,
    pub then: WithVolume,
}

/// Why a lease is released, which decides how.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReleaseReason {
    /// It was recalled, or has to be upgraded. Pages are invalidated, and it is released at once.
    Contended,
    /// The file has been closed for a while. Pages are invalidated, and the client releases the lease in a batch.
    Idle,
    /// The file lost its last name and its last handle.
    Orphan,
}

/// When attributes were requested from the metadata servers.
#[derive(Clone, Copy)]
pub struct AttrAge {
    /// Seconds since the mount started.
    pub tick: u64,
    /// How many renames the mount had completed.
    pub renames: u64,
}

/// A regular file in use.
pub struct File {
    pub inode: InodeId,
    /// How often a lease of this file was lost to a fence.
    pub fences: Cell<u64>,
    /// The file is pinned at the metadata servers, or the pin is in flight. An open file is pinned before it loses its
    /// last name or its lease, and after the session ends.
    pub orphan: Cell<bool>,
    /// `Some(false)` once it is known that the file has no `security.capability`.
    pub capabilities: Cell<Option<bool>>,
    pub(crate) change_time: ChangeTime,
    pub(crate) handles: Handles,
    pub(crate) lease: Lease,
    pub(crate) pages: PageCache,
    pub(crate) writes: Writes,
    pub(crate) append_order: AppendOrder,
    pub(crate) sharing: Sharing,
    pub(crate) attributes: Attributes,
    pub(crate) protection: Protection,
    pub(crate) clearance: Clearance,
    pub(crate) shared_cut: SharedCut,
}

impl File {
    /// Asserts the invariants of all parts.
    pub(crate) fn check(&self) {
        self.handles.check(self.inode);
        self.lease.check(self.inode, &self.handles);
        self.pages.check(self.inode, &self.lease);
        self.writes.check(self.inode, &self.lease);
        self.sharing.check(self.inode, &self.lease);
        self.attributes.check(self.inode);
    }

    fn new(inode: InodeId) -> Self {
        Self {
            inode,
            fences: Cell::new(0),
            orphan: Cell::new(false),
            capabilities: Cell::new(None),
            change_time: ChangeTime::default(),
            handles: Handles::default(),
            lease: Lease::default(),
            pages: PageCache::default(),
            writes: Writes::default(),
            append_order: AppendOrder::default(),
            sharing: Sharing::default(),
            attributes: Attributes::default(),
            protection: Protection::default(),
            clearance: Clearance::default(),
            shared_cut: SharedCut::default(),
        }
    }

    pub(crate) fn held(&self, need: LeaseMode) -> Option<Rc<dyn Volume>> {
        self.lease.volume_for(need)
    }

    pub(crate) fn expect_overwrites(&self, when: Overwrites) {
        let is_moving = self.held(LeaseMode::Exclusive).is_some_and(|volume| volume.expect_overwrites(when));
        // The sync must wait for the move, which needs the metadata servers, even if all writes are durable.
        if is_moving && when == Overwrites::AfterSync {
            self.writes.note_answered();
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        self.lease.is_held()
    }

    /// True while this mount is the only one that may write the file.
    pub fn is_exclusive(&self) -> bool {
        self.lease.mode() == Some(LeaseMode::Exclusive)
    }

    /// True when a handle is open.
    pub fn is_open(&self) -> bool {
        self.handles.count() > 0
    }

    /// The size as this mount knows it; meaningful under a lease.
    pub fn size(&self) -> u64 {
        self.attributes.size()
    }

    /// Rises when a local change of attributes begins or ends. A reply is stale if this has risen since its request.
    pub fn attr_changes(&self) -> u64 {
        self.attributes.invalidations()
    }

    /// Notes that an attribute change begins or ends.
    pub fn attr_changing(&self) {
        self.attributes.invalidate();
    }

    /// Caches attributes from the metadata servers, without overwriting local changes.
    pub fn learn(&self, attr: &Attr, age: AttrAge) {
        self.attributes.learn(attr, age);
    }

    /// Replaces the size, times and allocation in `attr` if this mount owns them (F2).
    pub fn overlay(&self, attr: &mut Attr) {
        // A lease that is leaving may not have reported its size yet.
        if self.is_held() || self.attributes.is_owned() {
            attr.size = self.attributes.size();
        }
        self.attributes.overlay(attr);
    }

    /// The cached attributes, if the lease is exclusive. An unlink or a rename changes an inode without naming it, so
    /// there are none for a file with several links, or after any rename. With `must_be_fresh`, they must be from the
    /// current second.
    pub fn known_attr(&self, now: AttrAge, must_be_fresh: bool) -> Option<Attr> {
        if !self.is_exclusive() {
            return None;
        }
        let known = self.attributes.cached();
        let (attr, since) = known.as_ref()?;
        let ticks = if must_be_fresh { 0 } else { ATTR_TICKS };
        (now.tick - since.tick <= ticks && now.renames == since.renames && attr.nlink == 1).then(|| attr.clone())
    }

    /// Permission bits, if known.
    pub fn mode(&self) -> Option<u32> {
        self.attributes.cached().as_ref().map(|(attr, _)| attr.mode)
    }

    /// Where the file ends once the writes under way have ended. The kernel does not wait for those of killed callers.
    pub fn coming_end(&self) -> u64 {
        self.writes.coming_end(self.size())
    }

    /// Where an append that starts now has to write.
    pub fn append_offset(&self, len: u64) -> u64 {
        self.writes.reserve_append(self.size(), len)
    }

    pub(crate) fn touch(&self, now: Timestamp) {
        self.attributes.touch(now);
        self.change_time.note_change(now);
    }

    /// Records a modification time that a program has set, so that no older one is reported.
    pub fn mtime_set(&self, mtime_ns: u64) {
        self.attributes.set_mtime(mtime_ns);
    }

    /// Lowers the estimate of allocated blocks after a hole was punched.
    pub fn range_punched(&self, len: u64, now: Timestamp) {
        self.attributes.note_punched(len);
        self.touch(now);
    }
}

/// Every file that has a handle, a lease or an operation in progress.
pub struct FileTable {
    by_inode: RefCell<FixedMap<InodeId, Rc<File>>>,
    /// Set while the mount shuts down. It runs when the last file has left the table.
    closing: RefCell<Option<Later>>,
}

impl FileTable {
    pub(crate) fn new() -> Rc<Self> {
        Rc::new(Self { by_inode: RefCell::default(), closing: RefCell::default() })
    }

    pub(crate) fn check(&self) {
        for (inode, file) in self.all().iter().take(CHECKED_MAX) {
            assert_eq!(*inode, file.inode, "a file is listed under another inode");
            file.check();
        }
    }

    pub fn all(&self) -> Ref<'_, FixedMap<InodeId, Rc<File>>> {
        self.by_inode.borrow()
    }

    /// Leaves a newer entry of the same inode alone.
    pub(crate) fn remove(&self, file: &Rc<File>) {
        let mut files = self.by_inode.borrow_mut();
        if files.get(&file.inode).is_some_and(|known| Rc::ptr_eq(known, file)) {
            files.remove(&file.inode);
        }
        drop(files);
        if self.is_closing() {
            self.finish_close_if_empty();
        }
    }

    pub(crate) fn begin_close(&self, done: Later) {
        *self.closing.borrow_mut() = Some(done);
    }

    /// True once [`Core::close_all`] began.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.borrow().is_some()
    }

    /// Ends [`Core::close_all`] when the last file has gone.
    pub(crate) fn finish_close_if_empty(&self) {
        // A guest's request for the lease can outlast its use of the file. It ends with the client.
        let only_asks = |file: &Rc<File>| file.sharing.is_guest() && !file.is_open();
        if self.all().values().all(only_asks) {
            let done = self.closing.borrow_mut().take();
            if let Some(done) = done {
                done();
            }
        }
    }

    /// The file of an inode, which is added to the table if necessary.
    pub(crate) fn get_or_insert(&self, inode: InodeId) -> Rc<File> {
        Rc::clone(self.by_inode.borrow_mut().entry(inode).or_insert_with(|| Rc::new(File::new(inode))))
    }

    /// The file of an inode in use.
    pub(crate) fn get(&self, inode: InodeId) -> Option<Rc<File>> {
        self.by_inode.borrow().get(&inode).cloned()
    }

    /// A file without a name exists only for those who have it open, also while a snapshot keeps it.
    pub(crate) fn unless_removed(&self, attr: Attr) -> Result<Attr, Errno> {
        let is_open = || self.get(attr.inode).is_some_and(|file| file.is_open());
        if attr.kind == InodeKind::File && attr.nlink == 0 && !is_open() { Err(Errno::ENOENT) } else { Ok(attr) }
    }
}

impl Core {
    /// The file of an inode, which is added to the table if necessary.
    pub fn file(&self, inode: InodeId) -> Rc<File> {
        self.files.get_or_insert(inode)
    }

    /// The file of an inode in use.
    pub fn file_if_known(&self, inode: InodeId) -> Option<Rc<File>> {
        self.files.get(inode)
    }

    /// Counts a handle that is being opened, so that a sufficient lease is requested (F3).
    pub fn add_handle(&self, file: &File, writer: bool) {
        self.leases.add_handle(file, writer);
    }

    /// Undoes [`Core::add_handle`].
    pub fn drop_handle(&self, file: &Rc<File>, writer: bool) {
        self.leases.drop_handle(file, writer);
    }

    /// Makes an open file survive its removal by another host. One with a lease is pinned when that is recalled.
    pub fn pin_unless_leased(&self, file: &Rc<File>) {
        if !file.is_held() {
            self.leases.queue_pin(file);
        }
    }
}
