//! Acquires and releases the leases of open files. [`crate::file::table`] defines the states and the invariants F1 to
//! F6.

use crate::Errno;
use crate::backend::{CloseDone, OpenFailure, Volume};
use crate::convert::open_errno;
use crate::core::{Core, Later};
use crate::file::state::lease::Phase;
use crate::file::state::writes::Tail;
use crate::file::table::{Departure, File, Waiter};
use crate::file::turns::YIELD_TIME;
use crate::sharing::FORWARD;
use cairn_env_real::runtime;
use cairn_stdx::planted;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::{LeaseMode, MdsError, MdsRequest};
use std::rc::Rc;
use std::time::Duration;

/// How often pages are dropped again because reads were answered meanwhile, before the lease goes regardless.
const FORGET_ROUNDS_MAX: u32 = 16;
/// Most files the metadata servers are asked to keep at the same time after a session ended. The client takes only so
/// many calls at once, and other work needs some of them.
const KEEPS_MAX: usize = 256;

impl Core {
    /// Ends opens that waited too long for another client. While no metadata server answers it is not that client that
    /// keeps them waiting.
    pub fn expire_opens(self: &Rc<Self>, now: u64) {
        if !self.backend.is_served() {
            let until = now + 1 + self.lease_wait;
            return self.opening.borrow_mut().values_mut().for_each(|end| *end = until);
        }
        let late: Vec<InodeId> =
            self.opening.borrow().iter().filter(|(_, until)| **until <= now).map(|(inode, _)| *inode).collect();
        for inode in late {
            self.opening.borrow_mut().remove(&inode);
            let Some(file) = self.file_if_known(inode) else { continue };
            let opens = file.lease.take_waiters(&|waiter| waiter.opens);
            if !opens.is_empty() {
                self.log.line(format_args!("{inode}: another client did not release its lease in time"));
            }
            for waiter in opens {
                (waiter.then)(self, Err(Errno::EBUSY));
            }
        }
    }

    /// Takes over the lease of a file just created: it is empty, and the kernel has no page of it.
    pub fn adopt(self: &Rc<Self>, file: &Rc<File>, volume: Rc<dyn Volume>) {
        self.hold(file, volume, LeaseMode::Exclusive);
        file.capabilities.set(Some(false));
        file.protection.confirm_flags();
    }

    fn hold(self: &Rc<Self>, file: &Rc<File>, volume: Rc<dyn Volume>, mode: LeaseMode) {
        file.attributes.note_new_lease(volume.size());
        let is_stale = volume.has_remains() && !planted!("remains_stay_past_the_end");
        file.writes.note_new_lease(volume.size(), if is_stale { Tail::Stale } else { Tail::Settled });
        file.clearance.note_new_lease();
        file.sharing.note_new_lease();
        file.protection.expire_flags();
        file.capabilities.set(None);
        file.lease.grant(Rc::clone(&volume), mode);
        file.check();
        self.clean_pages(file);
        let core = Rc::downgrade(self);
        let recalled = Rc::downgrade(file);
        let held = Rc::downgrade(&volume);
        volume.on_recall(Box::new(move |wanted| {
            if let (Some(core), Some(file), Some(volume)) = (core.upgrade(), recalled.upgrade(), held.upgrade()) {
                core.recall(&file, &volume, wanted);
            }
        }));
        let core = Rc::downgrade(self);
        let cut = Rc::downgrade(file);
        volume.on_cut(Rc::new(move |done: CloseDone| match core.upgrade().zip(cut.upgrade()) {
            Some((core, file)) => core.report(&file, Box::new(|_| done())),
            None => done(),
        }));
        let core = Rc::downgrade(self);
        let lost = Rc::downgrade(file);
        let held = Rc::downgrade(&volume);
        // At once when it is lost already, so it has to be the present one by now.
        volume.on_lost(Box::new(move || {
            if let (Some(core), Some(file), Some(volume)) = (core.upgrade(), lost.upgrade(), held.upgrade()) {
                core.fenced(&file, &volume);
            }
        }));
    }

    fn recall(self: &Rc<Self>, file: &Rc<File>, recalled: &Rc<dyn Volume>, wanted: LeaseMode) {
        let Some(mode) = file.lease.mode().filter(|_| file.lease.is_of(recalled)) else { return };
        if mode == LeaseMode::Shared && wanted == LeaseMode::Shared {
            return;
        }
        file.lease.note_recall();
        // Under a shared lease the only writers are former guests, which cache nothing.
        let has_guests = self.settings.shared || self.lock_files.contains(file.inode);
        if file.handles.writers() == 0 || (mode == LeaseMode::Shared && has_guests) {
            self.depart(file, Departure::Wanted);
        } else if mode == LeaseMode::Exclusive {
            recalled.keep_despite_recall();
            // This may be the mount's own cut, for which nobody forwards. The recalls of others repeat.
            if !file.clearance.is_awaited() && !self.settings.is_stateless {
                self.announce(file);
            }
        }
    }

    /// Runs `then` as soon as F1 holds for the pages the kernel has.
    pub fn with_valid_pages(self: &Rc<Self>, file: &Rc<File>, then: Later) {
        if file.pages.is_valid() {
            return then(self);
        }
        file.pages.wait_until_valid(then);
        self.clean_pages(file);
    }

    /// Makes the kernel forget pages for which F1 does not hold. Reads under way end under the present lease; where
    /// there is none, nobody has the file open.
    pub(crate) fn clean_pages(self: &Rc<Self>, file: &Rc<File>) {
        if !file.pages.begin_invalidation() {
            return;
        }
        let cleaned = Rc::clone(file);
        let then = move |core: &Rc<Self>| {
            let Some(waiters) = cleaned.pages.end_invalidation() else { return core.clean_pages(&cleaned) };
            waiters.into_iter().for_each(|then| then(core));
            core.drop_if_unused(&cleaned);
        };
        self.notify(file.inode, true, Box::new(then));
    }

    /// Runs `then` with the volume as soon as the lease allows `need`.
    pub fn with_volume(
        self: &Rc<Self>,
        file: &Rc<File>,
        need: LeaseMode,
        then: impl FnOnce(&Rc<Self>, Result<Rc<dyn Volume>, Errno>) + 'static,
    ) {
        if let Some(volume) = file.held(need) {
            then(self, Ok(volume));
            return;
        }
        self.wait_for_lease(file, Waiter { need, opens: false, then: Box::new(then) });
    }

    /// As [`Core::with_volume`], for who begins to use a file. While pages are being forgotten nobody may begin to
    /// write (F4): that one has the next lease.
    pub fn begin_use(self: &Rc<Self>, file: &Rc<File>, waiter: Waiter) {
        let has_to_wait = waiter.need == LeaseMode::Exclusive && file.lease.is_departing();
        match file.held(waiter.need).filter(|_| !has_to_wait) {
            Some(volume) => (waiter.then)(self, Ok(volume)),
            None => self.wait_for_lease(file, waiter),
        }
    }

    /// As [`Core::with_volume`], under the next lease when the present one is on its way out or does not suffice.
    pub(crate) fn wait_for_lease(self: &Rc<Self>, file: &Rc<File>, mut waiter: Waiter) {
        if self.is_forwarded(file, waiter.need) {
            return (waiter.then)(self, Err(FORWARD));
        }
        // A write to a lock file has the time limit that its open was spared.
        waiter.opens |= waiter.need == LeaseMode::Exclusive && self.lock_files.contains(file.inode);
        if !file.lease.is_awaited() {
            // A guest's request can be long under way, and the time limit is that of this waiter.
            self.opening.borrow_mut().remove(&file.inode);
        }
        file.lease.wait(waiter);
        if file.lease.phase() == Phase::Opening {
            self.search_holder(file);
            let until = self.now_tick.get() + 1 + self.lease_wait;
            self.opening.borrow_mut().entry(file.inode).or_insert(until);
        }
        if file.lease.phase() == Phase::None {
            self.start_open(file);
        } else if file.is_held() {
            // Shared, and exclusive is wanted: there is no upgrade in place, others may have to give theirs back first.
            self.depart(file, Departure::Wanted);
        }
    }

    pub(crate) fn start_open(self: &Rc<Self>, file: &Rc<File>) {
        self.start_open_after(file, None);
    }

    fn start_open_after(self: &Rc<Self>, file: &Rc<File>, pause: Option<Duration>) {
        let mode = file.lease.needed_mode(&file.handles);
        file.lease.begin_open();
        self.opening.borrow_mut().insert(file.inode, self.now_tick.get() + 1 + self.lease_wait);
        self.search_holder(file);
        let core = Rc::clone(self);
        let opened = Rc::clone(file);
        let backend = Rc::clone(&self.backend);
        let volume = VolumeId::of_inode(file.inode);
        let ask = move || backend.open(volume, mode, Box::new(move |result| core.opened(&opened, mode, result)));
        let Some(pause) = pause else { return ask() };
        runtime::spawn(async move {
            runtime::sleep(pause).await;
            ask();
        });
    }

    fn opened(self: &Rc<Self>, file: &Rc<File>, mode: LeaseMode, result: Result<Rc<dyn Volume>, OpenFailure>) {
        self.opening.borrow_mut().remove(&file.inode);
        let failed = match result {
            Ok(volume) => {
                // A volume that its last holder left unclean is granted exclusively, whatever was asked for.
                let mode = if volume.mode() == LeaseMode::Exclusive { LeaseMode::Exclusive } else { mode };
                self.hold(file, volume, mode);
                None
            }
            Err(error) => {
                file.lease.clear();
                let errno = open_errno(&error);
                let is_guest = errno == Errno::EBUSY && file.sharing.is_guest() && !file.lease.is_awaited();
                // That this mount was revoked is in the log already.
                if errno != Errno::ENOENT && errno != Errno::ESHUTDOWN && !is_guest {
                    self.log.line(format_args!("{}: cannot be opened: {error}", file.inode));
                }
                Some(errno)
            }
        };
        let waiters = file.lease.take_waiters(&|_| true);
        for waiter in waiters {
            match failed {
                // Another client still has it, and this one had it open before: it goes on waiting.
                Some(Errno::EBUSY) if !waiter.opens => self.wait_for_lease(file, waiter),
                Some(errno) => (waiter.then)(self, Err(errno)),
                None if file.held(waiter.need).is_none() => self.wait_for_lease(file, waiter),
                None => self.with_volume(file, waiter.need, waiter.then),
            }
        }
        self.rest(file);
    }

    /// Starts giving the lease away.
    pub(crate) fn depart(self: &Rc<Self>, file: &Rc<File>, why: Departure) {
        if !file.is_held() {
            return self.drop_if_unused(file);
        }
        if file.lease.is_departing() {
            return;
        }
        file.lease.begin_departure();
        file.check();
        match why {
            Departure::Wanted | Departure::Idle => self.forget_pages(file, why, 0),
            Departure::Orphan => self.leave(file, Departure::Orphan),
        }
    }

    /// Drops the kernel's pages. Reads go on under the old lease meanwhile, because the kernel waits for pages locked
    /// by reads under way. A read answered meanwhile, or still under way now, may fill a page where the kernel has
    /// already been: so once more. When readers never pause the lease goes regardless, see
    /// [`Core::leave_when_drained`].
    fn forget_pages(self: &Rc<Self>, file: &Rc<File>, why: Departure, round: u32) {
        let before = file.pages.fills();
        let leaving = Rc::clone(file);
        let then = move |core: &Rc<Self>| {
            leaving.pages.note_dropped(before);
            let late = leaving.pages.may_remain() || leaving.pages.is_being_read();
            if late && round < FORGET_ROUNDS_MAX {
                core.forget_pages(&leaving, why, round + 1);
            } else {
                core.leave(&leaving, why);
            }
        };
        self.notify(file.inode, true, Box::new(then));
    }

    fn leave(self: &Rc<Self>, file: &Rc<File>, why: Departure) {
        if !file.is_held() {
            return;
        }
        let waiting = file.lease.is_awaited();
        let recalled = file.lease.is_recalled();
        if why == Departure::Idle && (file.handles.count() > 0 || waiting || recalled) {
            // Things changed while the kernel was told: the lease stays, or goes the way that drops pages.
            file.lease.cancel_departure();
            if waiting || (recalled && file.handles.writers() == 0) {
                self.depart(file, Departure::Wanted);
            } else {
                self.rest(file);
            }
            return;
        }
        file.lease.begin_drain(why);
        self.leave_when_drained(file);
    }

    pub(crate) fn leave_when_drained(self: &Rc<Self>, file: &Rc<File>) {
        let Some((volume, why)) = file.lease.begin_release() else { return };
        file.check();
        if file.pages.may_remain() {
            // From here on they may be older than the file (F1). They are forgotten under the next lease: now, the
            // kernel would wait for reads that themselves wait for that lease.
            file.pages.mark_stale();
        }
        // Whoever opens the volume next from this client may get it without a question to the metadata servers.
        volume.set_size(file.size());
        let leaving = Rc::clone(file);
        let core = Rc::clone(self);
        let gone = Box::new(move || core.left(&leaving));
        // F2: the size goes first, then the lease.
        let core = Rc::clone(self);
        let open = Rc::clone(file);
        self.report(
            file,
            Box::new(move |_| match why {
                Departure::Idle => volume.close(gone),
                Departure::Wanted => core.keep_while_open(&open, Box::new(move |_| volume.release(gone))),
                Departure::Orphan => volume.release(gone),
            }),
        );
    }

    /// Without a lease nothing keeps a file whose last name goes, so a file open here is kept by a handle from now on.
    /// Opens that come later wait for the next lease.
    fn keep_while_open(self: &Rc<Self>, file: &Rc<File>, then: Later) {
        if file.is_open() { self.keep(file, move |core, _| then(core)) } else { then(self) }
    }

    /// Has the metadata servers keep a file that is open here until it is closed, also without a name and a lease. They
    /// count how often they are asked and hear of one close only, so whoever comes meanwhile waits for the same answer.
    pub fn keep(self: &Rc<Self>, file: &Rc<File>, then: impl FnOnce(&Rc<Self>, Result<(), Errno>) + 'static) {
        if file.orphan.get() && !file.handles.is_keep_pending() {
            return then(self, Ok(()));
        }
        if file.handles.wait_until_kept(Box::new(then)) {
            file.orphan.set(true);
            self.ask_to_keep(file);
        }
    }

    fn ask_to_keep(self: &Rc<Self>, file: &Rc<File>) {
        let kept = Rc::clone(file);
        self.call(MdsRequest::OpenHandle { inode: file.inode }, move |core, result| {
            let answer = match result {
                // That session keeps nothing any more.
                Err(MdsError::SessionEnded(_)) if kept.is_open() => return core.ask_to_keep(&kept),
                Err(error) => Err(core.refused(&error)),
                Ok(_) => Ok(()),
            };
            kept.orphan.set(answer.is_ok());
            let keepers = kept.handles.take_keepers();
            keepers.into_iter().for_each(|then| then(core, answer));
            core.drop_if_unused(&kept);
        });
    }

    /// With the session the metadata servers have forgotten which files they keep for this mount: the next one is asked
    /// for all that are open. Where they are being asked already, the answer or another call comes from the next one.
    pub(crate) fn session_ended(self: &Rc<Self>) {
        self.count_write_loss();
        let mut files: Vec<Rc<File>> = self.files.borrow().values().cloned().collect();
        files.retain(|file| !file.handles.is_keep_pending());
        files.iter().for_each(|file| file.orphan.set(false));
        files.retain(|file| file.is_open());
        *self.to_keep.borrow_mut() = files.into();
        self.keep_more();
    }

    /// Goes on with the files to keep since the session ended; each answer makes room for the next.
    fn keep_more(self: &Rc<Self>) {
        // An answer may come straight back: then the loop below goes on, and not one inside it for each file.
        if self.keeps_more.replace(true) {
            return;
        }
        while self.keeps.get() < KEEPS_MAX {
            let next = self.to_keep.borrow_mut().pop_front();
            let Some(file) = next else { break };
            self.keeps.set(self.keeps.get() + 1);
            let kept = |core: &Rc<Self>| {
                core.keeps.set(core.keeps.get() - 1);
                core.keep_more();
            };
            self.keep_while_open(&file, Box::new(kept));
        }
        self.keeps_more.set(false);
    }

    fn left(self: &Rc<Self>, file: &Rc<File>) {
        file.check();
        let yields = file.lease.is_recalled() && self.settings.is_stateless;
        let flushers = file.lease.end_release();
        self.disown(file);
        // Giving a lease back flushes.
        file.writes.note_flushed(file.writes.answered());
        flushers.into_iter().for_each(|then| then(self));
        let readers_see_old_pages = file.handles.count() > 0 && !file.pages.is_valid();
        // A flush may have asked for the next lease already.
        let has_no_lease = file.lease.phase() == Phase::None;
        if has_no_lease && (readers_see_old_pages || file.lease.is_awaited()) {
            self.start_open_after(file, yields.then_some(YIELD_TIME));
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
    fn times_that_were_read_before_a_lease_are_not_served_under_it() {
        run(async {
            let (world, core) = mount_with(Settings::default());
            let mtime_ns = async || completion(|done| core.getattr(FILE, done)).await.unwrap().attr.mtime_ns;
            // The file is in use without a lease, as while another mount writes to it.
            core.add_handle(&core.file(FILE), false);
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
