//! Keeps the kernel's size and modification time of regular files correct on a `writeback` mount.
//!
//! With `FUSE_WRITEBACK_CACHE` Linux takes both from the file system only when it creates its in-memory inode, and
//! ignores them in every later reply. After another mount has changed the file, the kernel would append at the old end
//! and overwrite data. This module tracks what the kernel believes, and corrects it in one of two ways:
//!
//! - *Extend.* A `FUSE_NOTIFY_STORE` of the file's last byte raises the size. Open descriptors keep working.
//! - *Replace.* An entry reply with a new generation makes the kernel discard its inode and create another. This is the
//!   only way to lower the size or to update the time. Descriptors of the old inode fail, so an inode that is open is
//!   replaced only when it is too long: they would read zeros that the file does not hold.
//!
//! Invariant W1: an open succeeds only when the kernel's size equals the size under the lease. While a writer is open
//! and its lease is unbroken, the kernel's size is the authority and nothing is corrected.

use crate::Errno;
use crate::context::Context;
use crate::core::{Core, Done, Later, Stat};
use crate::file::concat::join;
use crate::file::table::{File, FileTable};
use crate::hand_over::KernelInodeState;
use crate::invariants::CHECKED_MAX;
use cairn_env::Buf;
use cairn_stdx::FixedMap;
use cairn_types::{InodeId, Timestamp};
use cairn_wire::mds::{Attr, InodeKind, LeaseMode, SetAttr};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// How long `stat` waits for an extension, which needs the lease. Another mount may hold that for a long time.
const GETATTR_WAIT_TICKS: u64 = 2;
/// How long the second lookup of a replacement is awaited. None comes if the first was not a revalidation.
const REPLACE_WAIT_TICKS: u64 = 2;
/// Every page size is a multiple of this.
const PAGE_SIZE_MIN: u64 = 4096;

/// The kernel's view of one regular file.
#[derive(Clone, Copy, Default)]
struct KernelInode {
    /// Entry replies that the kernel has not yet returned with `FUSE_FORGET`.
    lookups: u64,
    generation: u64,
    size: u64,
    /// The modification time that the metadata servers have unless another mount changed the file.
    mtime_ns: u64,
    /// The modification time that the kernel has sent last, or has created its inode with.
    cached_mtime_ns: u64,
    /// Attributes with an earlier change time predate this view.
    ctime: Timestamp,
    /// Attribute changes of this mount that are in flight.
    updates: u32,
    /// Notifications in flight that extend the size.
    extensions: u32,
    /// A `FUSE_GETATTR` has started an extension that has not ended.
    is_refreshing: bool,
    /// The size is wrong and cannot be corrected in place; the next lookup replaces the inode.
    must_replace: bool,
    /// This mount has stored a time for a guest, so the kernel has another one than `mtime_ns`.
    has_old_mtime: bool,
    /// Until this tick, or the next entry reply, the kernel may still use the inode of the previous generation. A
    /// lookup that revalidates a name only drops the name; the inode is discarded by the lookup that follows.
    replacing_until: u64,
}

type DelayedReply = Rc<Cell<Option<Box<dyn FnOnce()>>>>;

/// An entry reply. Pass it to [`Core::entry_sent`] if the kernel receives it.
pub struct Entry {
    /// The attributes to send.
    pub stat: Stat,
    /// The generation to send.
    pub generation: u64,
}

/// The regular files that the kernel has an inode for. Empty unless the mount has `writeback`.
pub struct KernelInodes {
    inodes: RefCell<FixedMap<InodeId, KernelInode>>,
    /// Replies to `FUSE_GETATTR` that wait for an extension, with the tick at which they are sent regardless.
    delayed: RefCell<Vec<(u64, DelayedReply)>>,

    context: Rc<Context>,
    files: Rc<FileTable>,
}

impl KernelInodes {
    pub(crate) fn new(context: &Rc<Context>, files: &Rc<FileTable>) -> Rc<Self> {
        Rc::new(Self {
            inodes: RefCell::default(),
            delayed: RefCell::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
        })
    }

    pub(crate) fn check(&self) {
        for (inode, known) in self.inodes.borrow().iter().take(CHECKED_MAX) {
            assert!(self.context.settings.writeback, "{inode} is tracked although the kernel caches no writes");
            assert!(known.lookups > 0, "{inode} is tracked although the kernel has forgotten it");
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.inodes.borrow().len()
    }

    /// No change and no notification may be in flight.
    pub(crate) fn describe(&self) -> Vec<KernelInodeState> {
        let mut all = Vec::new();
        for (inode, known) in self.inodes.borrow().iter() {
            all.push(KernelInodeState {
                inode: *inode,
                lookups: known.lookups,
                generation: known.generation,
                size: known.size,
                mtime: Timestamp::from_nanos(known.mtime_ns),
                ctime: known.ctime,
                must_replace: known.must_replace,
                has_old_mtime: known.has_old_mtime,
                is_replacing: self.is_replacing(known),
            });
        }
        all
    }

    pub(crate) fn restore(&self, all: Vec<KernelInodeState>) {
        for saved in all {
            let known = KernelInode {
                lookups: saved.lookups,
                generation: saved.generation,
                size: saved.size,
                mtime_ns: saved.mtime.as_nanos(),
                cached_mtime_ns: saved.mtime.as_nanos(),
                ctime: saved.ctime,
                must_replace: saved.must_replace,
                has_old_mtime: saved.has_old_mtime,
                replacing_until: if saved.is_replacing { self.context.now_tick() + REPLACE_WAIT_TICKS } else { 0 },
                ..KernelInode::default()
            };
            self.inodes.borrow_mut().insert(saved.inode, known);
        }
    }

    fn get(&self, inode: InodeId) -> Option<KernelInode> {
        self.inodes.borrow().get(&inode).copied()
    }

    fn update(&self, inode: InodeId, change: impl FnOnce(&mut KernelInode)) {
        self.inodes.borrow_mut().get_mut(&inode).map(change);
    }

    /// The generation of the kernel's current inode.
    pub fn generation(&self, inode: InodeId) -> u64 {
        self.get(inode).map_or(0, |known| known.generation)
    }

    /// The kernel has returned `lookups` references.
    pub fn forget(&self, inode: InodeId, lookups: u64) {
        self.update(inode, |known| known.lookups = known.lookups.saturating_sub(lookups));
        if self.get(inode).is_some_and(|known| known.lookups == 0) {
            self.inodes.borrow_mut().remove(&inode);
        }
    }

    /// An operation of this mount has made the kernel's size at least `size`.
    pub fn extended(&self, inode: InodeId, size: u64) {
        self.update(inode, |known| known.size = known.size.max(size));
    }

    /// The kernel is being told that its truncation succeeded.
    pub fn truncated(&self, inode: InodeId, size: u64) {
        // An extension in flight may take effect after the truncation.
        self.update(inode, |known| known.size = if known.extensions > 0 { known.size.max(size) } else { size });
    }

    /// The kernel's size is not known any more.
    pub fn invalidate(&self, inode: InodeId) {
        self.update(inode, |known| known.must_replace = true);
    }

    pub(crate) fn note_foreign_mtime(&self, inode: InodeId) {
        self.update(inode, |known| known.has_old_mtime = true);
    }

    /// Sends the delayed replies that are due at tick `now`.
    pub fn send_due_replies(&self, now: u64) {
        let due: Vec<_> = self.delayed.borrow_mut().extract_if(.., |(at, _)| *at <= now).collect();
        due.into_iter().filter_map(|(_, reply)| reply.take()).for_each(|send| send());
    }

    /// This mount is sending a change of attributes.
    pub fn update_started(&self, inode: InodeId) {
        self.update(inode, |known| known.updates += 1);
    }

    /// The change has been answered, with the new attributes if it succeeded.
    pub fn update_ended(&self, inode: InodeId, sets_mtime: bool, attr: Option<&Attr>) {
        self.update(inode, |known| {
            known.updates = known.updates.saturating_sub(1);
            if let Some(attr) = attr {
                known.ctime = Timestamp::from_nanos(attr.ctime_ns);
                known.mtime_ns = if sets_mtime { attr.mtime_ns } else { known.mtime_ns };
            }
        });
    }

    /// The entry reply for `stat`. It replaces the kernel's inode if that is outdated and `may_replace` is set.
    pub(crate) fn entry(&self, mut stat: Stat, may_replace: bool) -> Entry {
        let Some(known) = self.get(stat.attr.inode) else { return Entry { stat, generation: 0 } };
        let file = self.files.get(stat.attr.inode);
        let is_open = file.as_ref().is_some_and(|file| file.is_open());
        let has_writer = file.as_ref().is_some_and(|file| file.handles.new_writers() > 0);
        let differs = (stat.attr.size, stat.attr.mtime_ns) != (known.size, known.mtime_ns);
        let is_outdated = known.has_old_mtime || (differs && self.is_current(&known, &stat.attr));
        // A replacement is completed before the next begins, or a file that keeps changing could not be opened.
        let is_busy = is_open || self.is_replacing(&known);
        if may_replace && !has_writer && (known.must_replace || (is_outdated && !is_busy)) {
            return Entry { stat, generation: known.generation + 1 };
        }
        if is_outdated && stat.attr.size > known.size {
            // The kernel will ask for the attributes, which extends the size.
            stat.ttl = Duration::ZERO;
        }
        // The kernel may have just evicted the inode. It then takes the size from this reply.
        stat.attr.size = known.size;
        Entry { stat, generation: known.generation }
    }

    /// Counts a reference that the kernel has received.
    pub(crate) fn entry_sent(&self, entry: &Entry) {
        let Entry { stat: Stat { attr, .. }, generation } = entry;
        if !self.context.settings.writeback || attr.kind != InodeKind::File {
            return;
        }
        let mut inodes = self.inodes.borrow_mut();
        let known = inodes.entry(attr.inode).or_default();
        let replaces = known.lookups > 0 && known.generation != *generation;
        known.replacing_until = if replaces { self.context.now_tick() + REPLACE_WAIT_TICKS } else { 0 };
        if known.lookups == 0 || replaces {
            // An extension in flight may reach the new inode.
            known.size = if known.extensions > 0 { known.size.max(attr.size) } else { attr.size };
            known.mtime_ns = attr.mtime_ns;
            known.cached_mtime_ns = attr.mtime_ns;
            known.ctime = Timestamp::from_nanos(attr.ctime_ns);
            known.generation = *generation;
            known.must_replace = false;
            known.has_old_mtime = false;
        }
        known.lookups += 1;
    }

    fn is_replacing(&self, known: &KernelInode) -> bool {
        self.context.now_tick() < known.replacing_until
    }

    /// True when a difference between `attr` and the kernel's view cannot come from this mount's own changes.
    fn is_current(&self, known: &KernelInode, attr: &Attr) -> bool {
        let is_ours =
            self.files.get(attr.inode).is_some_and(|file| file.attributes.is_owned() || file.handles.writers() > 0);
        !is_ours && known.updates == 0 && attr.ctime_ns >= known.ctime.as_nanos()
    }

    /// The file, if it is open here and longer than the kernel believes. Otherwise a lookup replaces it.
    fn extended_elsewhere(&self, attr: &Attr) -> Option<Rc<File>> {
        let known = self.get(attr.inode)?;
        let is_longer = attr.size > known.size && !known.is_refreshing && self.is_current(&known, attr);
        self.files.get(attr.inode).filter(|file| is_longer && file.is_open())
    }

    /// True when the kernel would fill the page cache with zeros between the end of the file and `end`.
    pub(crate) fn would_pad_with_zeros(&self, file: &File, end: u64) -> bool {
        let kernel_size = self.get(file.inode).map_or(0, |known| known.size);
        file.handles.new_writers() == 0 && end.min(kernel_size) > file.size()
    }

    /// True when `set` only repeats the kernel's cached modification time. The kernel writes it back after a rename or
    /// a link, which would undo the time of a newer write on another mount.
    pub(crate) fn repeats_cached_mtime(&self, inode: InodeId, set: &SetAttr) -> bool {
        let Some(known) = self.get(inode).filter(|known| known.updates == 0) else { return false };
        let is_ours = self.files.get(inode).is_some_and(|file| file.attributes.is_owned());
        !is_ours && *set == SetAttr { mtime_ns: Some(known.mtime_ns), ..SetAttr::default() }
    }
}

/// What is left to say of a file that is gone.
fn removed_file(inode: InodeId, known: &KernelInode) -> Stat {
    let attr = Attr {
        inode,
        kind: InodeKind::File,
        mode: 0,
        uid: 0,
        gid: 0,
        nlink: 0,
        size: known.size,
        allocated: 0,
        rdev: 0,
        atime_ns: known.cached_mtime_ns,
        mtime_ns: known.cached_mtime_ns,
        ctime_ns: known.ctime.as_nanos(),
    };
    Stat { attr, ttl: Duration::ZERO }
}

impl Core {
    /// The entry reply for `stat`. It replaces the kernel's inode if that is outdated and `may_replace` is set.
    pub fn entry(&self, stat: Stat, may_replace: bool) -> Entry {
        self.kernel_inodes.entry(stat, may_replace)
    }

    /// Counts a reference that the kernel has received.
    pub fn entry_sent(&self, entry: &Entry) {
        self.kernel_inodes.entry_sent(entry);
    }

    /// Wraps the reply to `FUSE_GETATTR`, so that the kernel first learns that another mount has extended the file.
    pub fn with_size_extended(self: &Rc<Self>, done: Done<Stat>) -> Done<Stat> {
        if !self.context.settings.writeback {
            return done;
        }
        let core = Rc::clone(self);
        Box::new(move |result| {
            let Some(file) = result.as_ref().ok().and_then(|stat| core.kernel_inodes.extended_elsewhere(&stat.attr))
            else {
                return done(result);
            };
            let reply: DelayedReply = Rc::new(Cell::new(Some(Box::new(move || done(result)))));
            let inode = file.inode;
            let due = core.context.now_tick() + GETATTR_WAIT_TICKS;
            core.kernel_inodes.delayed.borrow_mut().push((due, Rc::clone(&reply)));
            core.kernel_inodes.update(inode, |known| known.is_refreshing = true);
            let extended = {
                let core = Rc::clone(&core);
                move || {
                    core.kernel_inodes.update(inode, |known| known.is_refreshing = false);
                    if let Some(send) = reply.take() {
                        send();
                    }
                }
            };
            core.extend(file, Box::new(extended));
        })
    }

    /// Wraps the reply to `FUSE_SETATTR`. After an unlink or a rename, the kernel writes back the unchanged time of the
    /// file that has lost its name. That succeeds although the file is gone, because Linux would keep the error for the
    /// next syncfs(2).
    pub fn with_times_of_removed_file(&self, inode: InodeId, set: &SetAttr, done: Done<Stat>) -> Done<Stat> {
        let Some(known) = self.kernel_inodes.get(inode) else { return done };
        if let Some(mtime_ns) = set.mtime_ns {
            self.kernel_inodes.update(inode, |known| known.cached_mtime_ns = mtime_ns);
        }
        if *set != (SetAttr { mtime_ns: Some(known.cached_mtime_ns), ..SetAttr::default() }) {
            return done;
        }
        Box::new(move |result| match result {
            Err(Errno::ENOENT | Errno::ESTALE) => done(Ok(removed_file(inode, &known))),
            result => done(result),
        })
    }

    /// Establishes W1 for an open that has its lease. On `ESTALE` the kernel looks the name up and opens it again.
    pub fn with_kernel_size(
        self: &Rc<Self>,
        file: Rc<File>,
        writer: bool,
        then: impl FnOnce(Result<(), Errno>) + 'static,
    ) {
        let Some(known) = self.kernel_inodes.get(file.inode).filter(|_| file.handles.new_writers() == 0) else {
            return then(Ok(()));
        };
        let inode = file.inode;
        let checked = Rc::clone(&file);
        if writer && !file.is_exclusive() {
            // The lease was lost while the open waited, so the size is not known.
            then(Err(Errno::ESTALE))
        } else if self.kernel_inodes.is_replacing(&known) {
            // This may be an open of the old inode, which has the old size. The retry's lookup ends the replacement.
            then(Err(Errno::ESTALE))
        } else if known.must_replace || known.size > file.size() {
            self.kernel_inodes.invalidate(inode);
            then(Err(Errno::ESTALE))
        } else if known.size < file.size() {
            let core = Rc::clone(self);
            self.extend(file, Box::new(move || core.with_kernel_size(checked, writer, then)));
        } else if known.extensions > 0 {
            let core = Rc::clone(self);
            // Notifications of one inode are ordered, so this one ends after the extensions.
            self.notifier.invalidate(inode, false, Box::new(move || core.with_kernel_size(checked, writer, then)));
        } else {
            assert_eq!(known.size, file.size(), "W1: the kernel has another size of {inode}");
            then(Ok(()))
        }
    }

    /// Raises the kernel's size to that under the lease. An empty store would do on older kernels, but newer ones
    /// ignore it. The byte enters the page cache, so it is read like any other page (F1).
    fn extend(self: &Rc<Self>, file: Rc<File>, then: Later) {
        let core = Rc::clone(self);
        self.leases.with_volume(&Rc::clone(&file), LeaseMode::Shared, move |volume| {
            let size = file.size();
            if volume.is_err() || size == 0 {
                core.kernel_inodes.invalidate(file.inode);
                return then();
            }
            let reader = Rc::clone(&core);
            let read = Rc::clone(&file);
            let store =
                move |result: Result<Vec<Buf>, Errno>| reader.store_last_byte(&read, size, result.map(join), then);
            core.read_file(&file, size - 1, 1, Box::new(store));
        });
    }

    fn store_last_byte(self: &Rc<Self>, file: &File, size: u64, read: Result<Buf, Errno>, then: Later) {
        let inode = file.inode;
        let is_behind = self.kernel_inodes.get(inode).is_some_and(|known| known.size < size);
        if !is_behind || file.size() != size || file.handles.new_writers() > 0 {
            return then();
        }
        let Some(byte) = read.ok().and_then(|data| data.first().copied()) else {
            self.kernel_inodes.invalidate(inode);
            return then();
        };
        self.kernel_inodes.update(inode, |known| {
            known.size = size;
            known.extensions += 1;
        });
        let core = Rc::clone(self);
        let stored = move || {
            core.kernel_inodes.update(inode, |known| known.extensions = known.extensions.saturating_sub(1));
            then();
        };
        if size % PAGE_SIZE_MIN != 1 {
            return self.notifier.store_byte(inode, size - 1, byte, Box::new(stored));
        }
        // The byte starts a page. Kernels without the fix for CVE-2024-44947 mark that page up to date without zeroing
        // the rest, so it is dropped at once. Writers wait for the extension, so F4 holds.
        self.notifier.store_byte(inode, size - 1, byte, Box::new(|| ()));
        self.notifier.invalidate_range(inode, Some((size - 1, 1)), Box::new(stored));
    }

    /// True when `set` only repeats the kernel's cached modification time. The kernel writes it back after a rename or
    /// a link, which would undo the time of a newer write on another mount.
    pub fn repeats_cached_mtime(&self, inode: InodeId, set: &SetAttr) -> bool {
        self.kernel_inodes.repeats_cached_mtime(inode, set)
    }
}
