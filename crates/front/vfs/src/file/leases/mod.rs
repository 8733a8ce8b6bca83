//! Acquires and releases the leases of open files. [`crate::file::table`] defines the states and the invariants F1 to
//! F8.

mod holder_search;
mod idle;
mod loss;
mod pins;
mod recovery;
mod reports;

use crate::Errno;
use crate::backend::{CloseDone, OpenFailure, Volume};
use crate::context::Context;
use crate::convert::open_errno;
use crate::core::Later;
use crate::file::attr_updates::DirtyFiles;
use crate::file::state::lease::Phase;
use crate::file::state::writes::Tail;
use crate::file::table::{File, FileTable, ReleaseReason, Waiter};
use crate::file::turns::YIELD_TIME;
use crate::invariants::CHECKED_MAX;
use crate::kernel::notifier::Notifier;
use crate::locks::LockedFiles;
use crate::metadata::MetadataCalls;
use crate::operation::{self, callback};
use crate::sharing::{FORWARD, Forwarder, LockFiles};
use cairn_env_real::runtime;
use cairn_stdx::planted;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::LeaseMode;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// How often an invalidation is repeated because of concurrent reads. After that, the lease is released anyway.
const INVALIDATION_ROUNDS_MAX: u32 = 16;

/// Takes each file through the states of its lease.
pub(crate) struct Leases {
    /// For each lease that is being acquired, the tick at which the opens that wait for it fail.
    open_deadlines: RefCell<BTreeMap<InodeId, u64>>,
    /// The handles of all files, including opens in progress.
    open_count: Cell<u64>,
    /// Closed files that still have their lease, with the tick of the last close, oldest first.
    idle: RefCell<VecDeque<(InodeId, u64)>>,
    /// Files whose lease was lost with unflushed writes. Only the client can tell whether those are durable.
    doubtful: RefCell<BTreeSet<InodeId>>,
    /// Open files that have to be pinned again, because the session has ended.
    pin_queue: RefCell<VecDeque<Rc<File>>>,
    pins_in_flight: Cell<usize>,
    /// Guards `send_queued_pins` against recursion.
    is_sending_pins: Cell<bool>,

    context: Rc<Context>,
    files: Rc<FileTable>,
    notifier: Rc<Notifier>,
    mds: Rc<MetadataCalls>,
    dirty: Rc<DirtyFiles>,
    forwarder: Rc<Forwarder>,
    lock_files: Rc<LockFiles>,
    locked_files: Rc<LockedFiles>,
}

impl Leases {
    #[expect(clippy::too_many_arguments, reason = "it names each part that it uses")]
    pub(crate) fn new(
        context: &Rc<Context>,
        files: &Rc<FileTable>,
        notifier: &Rc<Notifier>,
        mds: &Rc<MetadataCalls>,
        dirty: &Rc<DirtyFiles>,
        forwarder: &Rc<Forwarder>,
        lock_files: &Rc<LockFiles>,
        locked_files: &Rc<LockedFiles>,
    ) -> Rc<Self> {
        Rc::new(Self {
            open_deadlines: RefCell::default(),
            open_count: Cell::default(),
            idle: RefCell::default(),
            doubtful: RefCell::default(),
            pin_queue: RefCell::default(),
            pins_in_flight: Cell::default(),
            is_sending_pins: Cell::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
            notifier: Rc::clone(notifier),
            mds: Rc::clone(mds),
            dirty: Rc::clone(dirty),
            forwarder: Rc::clone(forwarder),
            lock_files: Rc::clone(lock_files),
            locked_files: Rc::clone(locked_files),
        })
    }

    pub fn check(&self) {
        let counted: u64 =
            self.files.all().values().take(CHECKED_MAX).map(|file| u64::from(file.handles.count())).sum();
        assert!(counted <= self.open_count.get(), "an unlink could overlook an open file");
        let latest = self.context.now_tick() + 1 + self.context.settings.lease_wait_seconds;
        for (inode, deadline) in self.open_deadlines.borrow().iter().take(CHECKED_MAX) {
            assert!(*deadline <= latest, "an open of {inode} would wait too long");
        }
        assert!(!self.is_sending_pins.get(), "no further pin could be sent");
        assert!(self.pin_queue.borrow().is_empty() || self.pins_in_flight.get() > 0, "the queue of pins has stalled");
    }

    pub fn has_open_files(&self) -> bool {
        self.open_count.get() > 0
    }

    /// Fails the opens that have waited too long for another client's lease. An outage of the metadata servers restarts
    /// their timeouts.
    pub fn expire_opens(&self, now: u64) {
        if !self.context.backend.is_served() {
            let until = now + 1 + self.context.settings.lease_wait_seconds;
            return self.open_deadlines.borrow_mut().values_mut().for_each(|end| *end = until);
        }
        let late: Vec<InodeId> =
            self.open_deadlines.borrow().iter().filter(|(_, until)| **until <= now).map(|(inode, _)| *inode).collect();
        for inode in late {
            self.open_deadlines.borrow_mut().remove(&inode);
            let Some(file) = self.files.get(inode) else { continue };
            let opens = file.lease.take_waiters(&|waiter| waiter.opens);
            if !opens.is_empty() {
                self.context.log.line(format_args!("{inode}: another client did not release its lease in time"));
            }
            for waiter in opens {
                (waiter.then)(Err(Errno::EBUSY));
            }
        }
    }

    /// Takes over the lease of a file just created: it is empty, and the kernel has no page of it.
    pub fn adopt(self: &Rc<Self>, file: &Rc<File>, volume: Rc<dyn Volume>) {
        self.install(file, volume, LeaseMode::Exclusive);
        file.capabilities.set(Some(false));
        file.protection.confirm_flags();
    }

    fn install(self: &Rc<Self>, file: &Rc<File>, volume: Rc<dyn Volume>, mode: LeaseMode) {
        file.attributes.note_new_lease(volume.size());
        let is_stale = volume.has_remains() && !planted!("remains_stay_past_the_end");
        file.writes.note_new_lease(volume.size(), if is_stale { Tail::Stale } else { Tail::Settled });
        file.clearance.note_new_lease();
        file.sharing.note_new_lease();
        file.protection.expire_flags();
        file.capabilities.set(None);
        file.lease.grant(Rc::clone(&volume), mode);
        file.check();
        self.invalidate_stale_pages(file);
        let this = Rc::downgrade(self);
        let recalled = Rc::downgrade(file);
        let held = Rc::downgrade(&volume);
        volume.on_recall(Box::new(move |wanted| {
            if let (Some(this), Some(file), Some(volume)) = (this.upgrade(), recalled.upgrade(), held.upgrade()) {
                this.on_recall(&file, &volume, wanted);
            }
        }));
        let this = Rc::downgrade(self);
        let cut = Rc::downgrade(file);
        volume.on_cut(Rc::new(move |done: CloseDone| match this.upgrade().zip(cut.upgrade()) {
            Some((this, file)) => this.report(&file, Box::new(|_| done())),
            None => done(),
        }));
        let this = Rc::downgrade(self);
        let lost = Rc::downgrade(file);
        let held = Rc::downgrade(&volume);
        // The hook runs at once if the lease is already lost, so it is set after the lease is installed.
        volume.on_lost(Box::new(move || {
            if let (Some(this), Some(file), Some(volume)) = (this.upgrade(), lost.upgrade(), held.upgrade()) {
                this.on_lost(&file, &volume);
            }
        }));
    }

    /// Writers from before a lost lock cannot write, so they must not keep the file from other mounts.
    pub fn has_only_barred_writers(&self, file: &File) -> bool {
        self.context.is_read_only() && file.handles.new_writers() == 0
    }

    fn on_recall(self: &Rc<Self>, file: &Rc<File>, recalled: &Rc<dyn Volume>, wanted: LeaseMode) {
        let Some(mode) = file.lease.mode().filter(|_| file.lease.is_of(recalled)) else { return };
        if mode == LeaseMode::Shared && wanted == LeaseMode::Shared {
            return;
        }
        file.lease.note_recall();
        // Under a shared lease the only writers are former guests, which cache nothing.
        let has_guests = self.context.settings.shared || self.lock_files.contains(file.inode);
        if file.handles.writers() == 0
            || self.has_only_barred_writers(file)
            || (mode == LeaseMode::Shared && has_guests)
        {
            self.begin_release(file, ReleaseReason::Contended);
        } else if mode == LeaseMode::Exclusive {
            recalled.keep_despite_recall();
            // The recall may come from this mount's own preparation for a snapshot, which needs no forwarding. Other
            // clients repeat their recalls.
            if !file.clearance.is_awaited() && !self.context.settings.is_stateless {
                self.forwarder.announce(file);
            }
        }
    }

    /// Runs `then` once the kernel has no stale pages of the file (F1).
    pub fn with_valid_pages(self: &Rc<Self>, file: &Rc<File>, then: Later) {
        if file.pages.is_valid() {
            return then();
        }
        file.pages.wait_until_valid(then);
        self.invalidate_stale_pages(file);
    }

    /// Invalidates pages that may be older than the lease (F1). Reads in flight finish under the current lease.
    pub fn invalidate_stale_pages(self: &Rc<Self>, file: &Rc<File>) {
        if !file.pages.begin_invalidation() {
            return;
        }
        let cleaned = Rc::clone(file);
        let this = Rc::clone(self);
        let then = move || {
            let Some(waiters) = cleaned.pages.end_invalidation() else { return this.invalidate_stale_pages(&cleaned) };
            for then in waiters {
                then();
            }
            this.drop_if_unused(&cleaned);
        };
        self.notifier.invalidate(file.inode, true, Box::new(then));
    }

    /// Runs `then` with the volume as soon as the lease allows `need`.
    pub fn with_volume(
        self: &Rc<Self>,
        file: &Rc<File>,
        need: LeaseMode,
        then: impl FnOnce(Result<Rc<dyn Volume>, Errno>) + 'static,
    ) {
        if let Some(volume) = file.held(need) {
            then(Ok(volume));
            return;
        }
        self.wait_for_lease(file, Waiter { need, opens: false, then: Box::new(then) });
    }

    /// As [`Self::with_volume`], in an operation.
    pub async fn volume(self: &Rc<Self>, file: &Rc<File>, need: LeaseMode) -> Result<Rc<dyn Volume>, Errno> {
        match file.held(need) {
            Some(volume) => Ok(volume),
            None => callback(|then| self.wait_for_lease(file, Waiter { need, opens: false, then })).await,
        }
    }

    /// As [`Self::with_volume`], for an open or a truncation. A new writer must not start while pages are being
    /// invalidated (F4), so it waits for the next lease.
    pub fn begin_use(self: &Rc<Self>, file: &Rc<File>, waiter: Waiter) {
        let has_to_wait = waiter.need == LeaseMode::Exclusive && file.lease.is_invalidating();
        match file.held(waiter.need).filter(|_| !has_to_wait) {
            Some(volume) => (waiter.then)(Ok(volume)),
            None => self.wait_for_lease(file, waiter),
        }
    }

    /// As [`Self::begin_use`], but also recalls the writer of a packed file. An open that is already under way may
    /// still give `waiter` a volume without a lease.
    pub fn begin_leased_use(self: &Rc<Self>, file: &Rc<File>, waiter: Waiter) {
        file.lease.require();
        if file.lease.is_unleased() { self.wait_for_lease(file, waiter) } else { self.begin_use(file, waiter) }
    }

    /// Queues `waiter` for the next lease, and releases the current one if there is any.
    pub fn wait_for_lease(self: &Rc<Self>, file: &Rc<File>, mut waiter: Waiter) {
        if self.is_forwarded(file, waiter.need) {
            return (waiter.then)(Err(FORWARD));
        }
        // The open of a lock file did not wait for the lease, so its write gets the timeout of an open.
        waiter.opens |= waiter.need == LeaseMode::Exclusive && self.lock_files.contains(file.inode);
        if !file.lease.is_awaited() {
            // A guest's request for the lease may be old, so the timeout restarts for this waiter.
            self.open_deadlines.borrow_mut().remove(&file.inode);
        }
        file.lease.wait(waiter);
        if file.lease.phase() == Phase::Opening {
            self.search_holder(file);
            let until = self.context.now_tick() + 1 + self.context.settings.lease_wait_seconds;
            self.open_deadlines.borrow_mut().entry(file.inode).or_insert(until);
        }
        if file.lease.phase() == Phase::None {
            self.acquire(file);
        } else if file.is_held() {
            // A shared lease cannot be upgraded in place, because other clients may have to release theirs first.
            self.begin_release(file, ReleaseReason::Contended);
        }
    }

    pub fn acquire(self: &Rc<Self>, file: &Rc<File>) {
        self.acquire_after(file, None);
    }

    fn acquire_after(self: &Rc<Self>, file: &Rc<File>, pause: Option<Duration>) {
        let mode = file.lease.needed_mode(&file.handles);
        file.lease.begin_open();
        self.open_deadlines
            .borrow_mut()
            .insert(file.inode, self.context.now_tick() + 1 + self.context.settings.lease_wait_seconds);
        self.search_holder(file);
        let this = Rc::clone(self);
        let opened = Rc::clone(file);
        let backend = Rc::clone(&self.context.backend);
        let volume = VolumeId::of_inode(file.inode);
        let is_required = file.lease.take_required();
        let ask = move || {
            let finish = Box::new(move |result| this.on_opened(opened, mode, result));
            if is_required { backend.open_leased(volume, mode, finish) } else { backend.open(volume, mode, finish) }
        };
        let Some(pause) = pause else { return ask() };
        runtime::spawn(async move {
            runtime::sleep(pause).await;
            ask();
        });
    }

    fn on_opened(self: &Rc<Self>, file: Rc<File>, mode: LeaseMode, result: Result<Rc<dyn Volume>, OpenFailure>) {
        let recovers = |volume: &&Rc<dyn Volume>| {
            volume.mode() == LeaseMode::Exclusive
                && volume.has_unreported_appends()
                && !planted!("appends_die_with_their_mount")
        };
        let Some(volume) = result.as_ref().ok().filter(recovers).cloned() else {
            return self.finish_acquire(&file, mode, result);
        };
        operation::start(self, Box::new(|_| ()), async move |this| {
            if let Err(errno) = this.recover_size(file.inode, &*volume).await {
                this.context.log.line(format_args!("{}: cannot recover its last appends: {errno}", file.inode));
            }
            this.finish_acquire(&file, mode, Ok(volume));
            Ok(())
        });
    }

    fn finish_acquire(self: &Rc<Self>, file: &Rc<File>, mode: LeaseMode, result: Result<Rc<dyn Volume>, OpenFailure>) {
        self.open_deadlines.borrow_mut().remove(&file.inode);
        let failed = match result {
            Ok(volume) => {
                // A volume that its last holder left unclean is granted exclusively, whatever was asked for.
                let mode = if volume.mode() == LeaseMode::Exclusive { LeaseMode::Exclusive } else { mode };
                self.install(file, volume, mode);
                None
            }
            Err(error) => {
                file.lease.clear();
                let errno = open_errno(&error);
                let is_guest = errno == Errno::EBUSY && file.sharing.is_guest() && !file.lease.is_awaited();
                // A revocation of this mount has been logged already.
                if errno != Errno::ENOENT && errno != Errno::ESHUTDOWN && !is_guest {
                    self.context.log.line(format_args!("{}: cannot be opened: {error}", file.inode));
                }
                Some(errno)
            }
        };
        let waiters = file.lease.take_waiters(&|_| true);
        for waiter in waiters {
            match failed {
                // Another client still has the lease. Only opens time out, so this operation keeps waiting.
                Some(Errno::EBUSY) if !waiter.opens => self.wait_for_lease(file, waiter),
                Some(errno) => (waiter.then)(Err(errno)),
                None if file.held(waiter.need).is_none() => self.wait_for_lease(file, waiter),
                None => self.with_volume(file, waiter.need, waiter.then),
            }
        }
        self.idle_if_closed(file);
    }

    fn begin_release(self: &Rc<Self>, file: &Rc<File>, reason: ReleaseReason) {
        if !file.is_held() {
            return self.drop_if_unused(file);
        }
        if file.lease.is_invalidating() {
            return;
        }
        file.lease.begin_invalidation();
        file.check();
        match reason {
            ReleaseReason::Contended | ReleaseReason::Idle => self.invalidate_before_release(file, reason, 0),
            ReleaseReason::Orphan => self.begin_drain(file, ReleaseReason::Orphan),
        }
    }

    /// Invalidates the kernel's pages. Reads continue under the old lease, because the kernel waits for the pages that
    /// they have locked. Such a read may refill a page, so the invalidation is repeated. If readers never pause, the
    /// lease is released anyway; see [`Self::release_if_drained`].
    fn invalidate_before_release(self: &Rc<Self>, file: &Rc<File>, reason: ReleaseReason, round: u32) {
        let before = file.pages.fills();
        let leaving = Rc::clone(file);
        let this = Rc::clone(self);
        let then = move || {
            leaving.pages.note_dropped(before);
            let late = leaving.pages.may_remain() || leaving.pages.is_being_read();
            if late && round < INVALIDATION_ROUNDS_MAX {
                this.invalidate_before_release(&leaving, reason, round + 1);
            } else {
                this.begin_drain(&leaving, reason);
            }
        };
        self.notifier.invalidate(file.inode, true, Box::new(then));
    }

    fn begin_drain(self: &Rc<Self>, file: &Rc<File>, reason: ReleaseReason) {
        if !file.is_held() {
            return;
        }
        let waiting = file.lease.is_awaited();
        let recalled = file.lease.is_recalled();
        if reason == ReleaseReason::Idle && (file.handles.count() > 0 || waiting || recalled) {
            // The file was opened or recalled during the invalidation, so it is no longer idle.
            file.lease.cancel_invalidation();
            if waiting || (recalled && file.handles.writers() == 0) {
                self.begin_release(file, ReleaseReason::Contended);
            } else {
                self.idle_if_closed(file);
            }
            return;
        }
        file.lease.begin_drain(reason);
        self.release_if_drained(file);
    }

    pub fn release_if_drained(self: &Rc<Self>, file: &Rc<File>) {
        let Some((volume, reason)) = file.lease.begin_release() else { return };
        file.check();
        if file.pages.may_remain() {
            // The remaining pages may become stale (F1). They are invalidated under the next lease, because the kernel
            // would now wait for reads that need that lease.
            file.pages.mark_stale();
        }
        // The client may reuse the lease for the next open, without asking the metadata servers for the size.
        volume.set_size(file.size());
        let leaving = Rc::clone(file);
        let this = Rc::clone(self);
        let gone = Box::new(move || this.finish_release(&leaving));
        // F2: the size goes first, then the lease.
        let this = Rc::clone(self);
        let open = Rc::clone(file);
        self.report(
            file,
            Box::new(move |_| match reason {
                ReleaseReason::Idle => volume.close(gone),
                ReleaseReason::Contended => this.pin_if_open(&open, Box::new(move || volume.release(gone))),
                ReleaseReason::Orphan => volume.release(gone),
            }),
        );
    }

    fn finish_release(self: &Rc<Self>, file: &Rc<File>) {
        file.check();
        let yields = file.lease.is_recalled() && self.context.settings.is_stateless;
        let flushers = file.lease.end_release();
        self.drop_local_attributes(file);
        // Giving a lease back flushes.
        file.writes.note_flushed(file.writes.answered());
        for then in flushers {
            then();
        }
        let readers_see_old_pages = file.handles.count() > 0 && !file.pages.is_valid();
        // A flush may have asked for the next lease already.
        let has_no_lease = file.lease.phase() == Phase::None;
        if has_no_lease && (readers_see_old_pages || file.lease.is_awaited()) {
            self.acquire_after(file, yields.then_some(YIELD_TIME));
        } else {
            self.drop_if_unused(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::completion;
    use crate::core::Settings;
    use crate::snapshots::tests::{FILE, mount_with, open, run};

    #[test]
    fn dropping_a_replaced_entry_leaves_the_newer_one_dirty() {
        run(async {
            let (_world, core) = mount_with(Settings::default());
            let replaced = core.files.get_or_insert(FILE);
            core.leases.drop_if_unused(&replaced);
            open(&core, FILE, libc::O_WRONLY).await;
            core.dirty.insert(FILE);
            core.leases.drop_if_unused(&replaced);
            assert_eq!(core.dirty.count(), 1);
        });
    }

    #[test]
    fn times_that_were_read_before_a_lease_are_not_served_under_it() {
        run(async {
            let (world, core) = mount_with(Settings::default());
            let mtime_ns = async || completion(|done| core.attrs.getattr(FILE, done)).await.unwrap().attr.mtime_ns;
            // The file is in use without a lease, as while another mount writes to it.
            core.leases.add_handle(&core.files.get_or_insert(FILE), false);
            world.mtime_ns.set(1);
            assert_eq!(mtime_ns().await, 1);
            world.mtime_ns.set(2);
            open(&core, FILE, libc::O_WRONLY).await;
            assert_eq!(mtime_ns().await, 2);
            world.mtime_ns.set(3);
            assert_eq!(mtime_ns().await, 2, "what was read under the lease needs no further call");
        });
    }
}
