//! flock(2) and fcntl(2) locks that hold across mounts. Design: `docs/design/files.md`.
//!
//! Each mount decides between its own processes, and keeps the union of their locks in an ephemeral record. Changes to
//! the locks of one file take turns in the order of their arrival. The record keeps released locks until another host
//! recalls them.

mod cache;
mod caching;
mod cluster;
mod hand_over;
mod lost;
mod read_locks;
mod recall;
mod table;

pub use cluster::{GUARD_COUNT, PREFIX, commit_guarded, guard_key, prefix};
pub use read_locks::ReadLocks;
pub use recall::{ForeignLocks, Obstacle, Recall};
pub use table::{Lock, LockRecord, Span, Table};

use crate::backend::Commit;
use crate::context::Context;
use crate::core::{Core, Done};
use crate::file::handles::HandleTable;
use crate::file::leases::Leases;
use crate::file::table::FileTable;
use crate::invariants::CHECKED_MAX;
use crate::kernel::interrupts::Signals;
use crate::kernel::notifier::Notifier;
use crate::sharing::GuestPages;
use crate::{Errno, completion};
use cache::LockCache;
use cairn_types::InodeId;
use recall::{Listener, StoredLocks};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};

/// Locks of one mount on one file. Their record must fit in a transaction.
pub const LOCKS_MAX: usize = 8192;
/// A waiter looks for signals, and at the locks of other mounts, at intervals that double between these.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(160);
/// Longest chain of waiting processes that is searched for a deadlock, as in Linux.
const CHAIN_MAX: usize = 10;
/// After this many unanswered recalls, a cached lock counts as held. They take longer than the session of a dead mount
/// lasts.
const RECALLS_MAX: u32 = 60;
/// The last byte that Linux can lock. NFS clients can name higher ones.
const OFFSET_MAX: u64 = i64::MAX as u64;

/// The files with a lock, a request for one, or a recent history of either.
#[derive(Default)]
pub(crate) struct LockedFiles(RefCell<BTreeMap<InodeId, Rc<FileLocks>>>);

impl LockedFiles {
    /// True when a process here has a write lock on all of the file.
    pub fn holds_whole_file(&self, inode: InodeId) -> bool {
        let is_whole = |lock: &Lock| lock.span.exclusive && lock.span.start == 0 && lock.span.end >= OFFSET_MAX;
        self.0.borrow().get(&inode).is_some_and(|locks| locks.granted.borrow().0.iter().any(is_whole))
    }
}

/// Grants the locks of one mount, and keeps its records in the cluster up to date.
pub(crate) struct Locks {
    /// The last known revision of each guard.
    guards: RefCell<BTreeMap<u64, u64>>,
    /// For each owner that waits for a local fcntl(2) lock, the owner of that lock.
    waits_for: RefCell<BTreeMap<u64, u64>>,
    /// How many sessions have ended.
    session: Cell<u64>,
    listener: Cell<Listener>,
    read_locks: RefCell<ReadLocks>,
    waiters: hand_over::Waiters,
    /// The locks that have ended with a session, and that their programs have not released.
    lost: RefCell<BTreeMap<InodeId, Table>>,

    context: Rc<Context>,
    files: Rc<FileTable>,
    handles: Rc<HandleTable>,
    notifier: Rc<Notifier>,
    leases: Rc<Leases>,
    guest_pages: Rc<GuestPages>,
    locked_files: Rc<LockedFiles>,
}

impl Locks {
    pub(crate) fn new(
        context: &Rc<Context>,
        files: &Rc<FileTable>,
        handles: &Rc<HandleTable>,
        notifier: &Rc<Notifier>,
        leases: &Rc<Leases>,
        guest_pages: &Rc<GuestPages>,
        locked_files: &Rc<LockedFiles>,
    ) -> Rc<Self> {
        Rc::new(Self {
            guards: RefCell::default(),
            waits_for: RefCell::default(),
            session: Cell::default(),
            listener: Cell::default(),
            read_locks: RefCell::default(),
            waiters: hand_over::Waiters::default(),
            lost: RefCell::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
            handles: Rc::clone(handles),
            notifier: Rc::clone(notifier),
            leases: Rc::clone(leases),
            guest_pages: Rc::clone(guest_pages),
            locked_files: Rc::clone(locked_files),
        })
    }

    pub fn check(&self) {
        let has_lost_lock = !self.lost.borrow().is_empty();
        assert!(has_lost_lock || !self.context.awaits_lost_lock(), "the mount would stay read-only without a reason");
        for (inode, locks) in self.locked_files.0.borrow().iter().take(CHECKED_MAX) {
            let granted = locks.granted.borrow();
            if let Some(newest) = granted.0.last() {
                assert_eq!(granted.conflict(newest), None, "{inode} has conflicting locks");
            }
            let hears_recalls = self.listener.get() == Listener::Listening;
            assert!(
                hears_recalls || self.cached_spans(locks).is_empty(),
                "the cached locks of {inode} cannot be recalled"
            );
        }
    }

    /// The locks of a file, with those that the front end has granted meanwhile.
    fn of_file(&self, inode: InodeId) -> Rc<FileLocks> {
        let locks = Rc::clone(self.locked_files.0.borrow_mut().entry(inode).or_default());
        if let Some(table) = self.read_locks.borrow().take_back(inode) {
            locks.granted.replace(table.clone());
            *locks.table.try_lock().expect("a table is lent out only while it has no request") = table;
        }
        locks
    }

    /// Runs `work` on the locks of a file, and forgets the file once it has none.
    fn on_locks<T: 'static>(
        self: &Rc<Self>,
        inode: InodeId,
        done: Done<T>,
        work: impl AsyncFnOnce(&Rc<Self>, &FileLocks) -> Result<T, Errno> + 'static,
    ) {
        let this = Rc::clone(self);
        let locks = self.of_file(inode);
        cairn_env_real::runtime::spawn(async move {
            let outcome = work(&this, &locks).await;
            if Rc::strong_count(&locks) == 2 {
                this.after_last_request(inode, &locks);
            }
            drop(locks);
            done(outcome);
        });
    }

    /// A lock that would prevent `wanted`.
    pub fn test_lock(self: &Rc<Self>, inode: InodeId, wanted: Lock, done: Done<Option<Lock>>) {
        self.on_locks(inode, done, async move |this: &Rc<Self>, locks: &FileLocks| {
            if let Some(held) = locks.table.lock().await.conflict(&wanted) {
                return Ok(Some(held));
            }
            if this.is_lock_cached(locks, &wanted.span) {
                return Ok(None);
            }
            let mut recalls = 0;
            let span = loop {
                match this.foreign_locks(inode).await?.obstacle(&[wanted.span]) {
                    None => return Ok(None),
                    Some(Obstacle::Held(span)) => break span,
                    Some(Obstacle::Cached(recall)) if recalls == RECALLS_MAX => break recall.span,
                    Some(Obstacle::Cached(recall)) => this.recall_locks(&recall).await?,
                }
                recalls += 1;
            };
            Ok(Some(Lock { span: Span { end: span.end.min(OFFSET_MAX), ..span }, owner: 0, handle: 0, pid: 0 }))
        });
    }

    /// Takes a lock, or fails with `EAGAIN`. With a `waiter`, it waits until that thread gets a signal.
    pub fn lock(self: &Rc<Self>, inode: InodeId, wanted: Lock, waiter: Option<u32>, done: Done<()>) {
        self.listen_for_lock_recalls();
        self.on_locks(inode, done, async move |this: &Rc<Self>, locks: &FileLocks| {
            // While its creation is deferred, another mount can put another file under the same name, and lock that.
            let backend = &this.context.backend;
            if backend.defers_closes() && backend.uncommitted_inodes().contains(&inode) {
                completion(|done| backend.commit(inode, Commit::Data, done)).await?;
            }
            let outcome = this.wait_for_lock(inode, locks, wanted, waiter.map(Signals::of)).await;
            this.waits_for.borrow_mut().remove(&wanted.owner);
            outcome?;
            this.revalidate(inode).await
        });
    }

    /// Lets the new holder of a lock see what the previous one wrote on another mount.
    async fn revalidate(&self, inode: InodeId) -> Result<(), Errno> {
        let Some(file) = self.files.get(inode).filter(|file| !file.is_held()) else { return Ok(()) };
        if file.sharing.is_guest() {
            self.guest_pages.invalidate_after_lock(&file).await?;
        }
        completion(|done| self.notifier.invalidate(inode, false, Box::new(|| done(Ok(()))))).await
    }

    async fn wait_for_lock(
        &self,
        inode: InodeId,
        locks: &FileLocks,
        wanted: Lock,
        mut signals: Option<Signals>,
    ) -> Result<(), Errno> {
        let mut pause = PAUSE_MIN;
        let mut recalls = 0;
        while let Some(conflict) = self.try_lock(inode, locks, wanted).await? {
            if signals.is_some() && self.waiters.is_paused() {
                self.waiters.wait_while_paused().await;
                continue;
            }
            if let Conflict::OtherHost(Obstacle::Cached(recall)) = &conflict
                && (signals.is_some() || recalls < RECALLS_MAX)
            {
                if signals.as_mut().is_some_and(Signals::is_interrupted) {
                    return Err(Errno::EINTR);
                }
                self.recall_locks(recall).await?;
                recalls += 1;
                continue;
            }
            // close(2) returns before its flock(2) lock is released here, so such a conflict is checked twice.
            let checks_again = wanted.span.flock && pause == PAUSE_MIN;
            match (&mut signals, conflict) {
                (None, _) if !checks_again => return Err(Errno::EAGAIN),
                (Some(_), Conflict::Owner(holder)) if !wanted.span.flock => self.note_wait(wanted.owner, holder)?,
                _ => _ = self.waits_for.borrow_mut().remove(&wanted.owner),
            }
            if signals.as_mut().is_some_and(Signals::is_interrupted) {
                return Err(Errno::EINTR);
            }
            let _ = cairn_env_real::runtime::timeout(pause, locks.changed.notified()).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
        Ok(())
    }

    fn note_wait(&self, waiter: u64, holder: u64) -> Result<(), Errno> {
        let mut waits_for = self.waits_for.borrow_mut();
        let next = |owner: &u64| waits_for.get(owner).copied();
        if std::iter::successors(Some(holder), next).take(CHAIN_MAX).any(|owner| owner == waiter) {
            return Err(Errno::EDEADLK);
        }
        waits_for.insert(waiter, holder);
        Ok(())
    }

    /// Replaces the table of a file and wakes its waiters, which then note again whom they wait for.
    fn set_locks(&self, locks: &FileLocks, table: &mut Table, new: Table) {
        for added in &new.difference(table) {
            assert_eq!(new.conflict(added), None, "{added:?} is granted beside a lock that excludes it");
        }
        let released: Vec<u64> = table.difference(&new).iter().map(|old| old.owner).collect();
        self.waits_for.borrow_mut().retain(|_, holder| !released.contains(holder));
        locks.granted.replace(new.clone());
        *table = new;
        locks.changed.notify_waiters();
    }

    async fn try_lock(&self, inode: InodeId, locks: &FileLocks, wanted: Lock) -> Result<Option<Conflict>, Errno> {
        let session = self.session.get();
        let mut table = locks.table.lock().await;
        // The caller may have been killed, and its file closed.
        self.handles.get(wanted.handle)?;
        locks.used_at.set(self.context.now_tick());
        let conflict = match table.conflict(&wanted) {
            Some(held) => Conflict::Owner(held.owner),
            None => {
                let mut new = table.clone();
                new.insert(wanted);
                if new.0.len() > LOCKS_MAX {
                    return Err(Errno::ENOLCK);
                }
                if !wanted.span.exclusive && ends_write_lock(&table, &new) {
                    self.notifier.write_back_before_unlock(inode, &table, &new).await;
                    self.publish_writes(inode).await;
                }
                let Some(obstacle) = self.record_lock(inode, locks, &table, &new, wanted.span).await? else {
                    self.set_locks(locks, &mut table, new);
                    if self.session.get() != session {
                        // The lock may have ended with that session, and the reclaim may still wait for its turn.
                        self.note_lost(inode, &table);
                    }
                    return Ok(None);
                };
                Conflict::OtherHost(obstacle)
            }
        };
        if wanted.span.flock && !matches!(conflict, Conflict::OtherHost(Obstacle::Cached(_))) {
            // As in Linux, a conversion that must wait gives up the old lock. Two of them would otherwise deadlock.
            self.release_locks(inode, locks, &mut table, Unlock::Range(wanted)).await?;
        }
        Ok(Some(conflict))
    }

    /// Releases locks, after other mounts can see the size of the file.
    pub fn unlock(self: &Rc<Self>, inode: InodeId, which: Unlock, done: Done<()>) {
        self.release_lost(inode, which);
        if !self.locked_files.0.borrow().contains_key(&inode) {
            return done(Ok(()));
        }
        self.on_locks(inode, done, async move |this: &Rc<Self>, locks: &FileLocks| {
            let mut table = locks.table.lock().await;
            // An earlier request may have found the locks lost meanwhile.
            this.release_lost(inode, which);
            let new = without(&table, which);
            this.notifier.write_back_before_unlock(inode, &table, &new).await;
            // Whoever wants a cached read lock recalls it first, and that publishes the writes.
            let is_exact = locks.cache.borrow().is_exact();
            if ends_write_lock(&table, &new) || (is_exact && new != *table) {
                this.publish_writes(inode).await;
            }
            this.release_locks(inode, locks, &mut table, which).await
        });
    }

    /// Lets the next holder of a lock see what was written here.
    async fn publish_writes(&self, inode: InodeId) {
        if let Some(file) = self.files.get(inode) {
            // A failure is reported by `close` and `fsync`.
            let _ = completion(|done| self.leases.report(&file, done)).await;
        }
    }

    async fn release_locks(
        &self,
        inode: InodeId,
        locks: &FileLocks,
        table: &mut Table,
        which: Unlock,
    ) -> Result<(), Errno> {
        let new = without(table, which);
        if new == *table {
            return Ok(());
        }
        let is_cached = !self.cached_spans(locks).is_empty();
        let stored = if is_cached || new.record() == table.record() {
            Ok(())
        } else {
            self.store_fewer_locks(inode, &new).await
        };
        self.set_locks(locks, table, new);
        stored
    }

    /// The session has ended, and its records with it. Its locks count as lost, because another mount may have had
    /// them in between. The locks that are still free are taken again.
    pub fn reclaim(self: &Rc<Self>) {
        self.session.set(self.session.get() + 1);
        let inodes: Vec<InodeId> = self.locked_files.0.borrow().keys().copied().collect();
        for inode in inodes {
            let locks = self.of_file(inode);
            self.note_lost(inode, &locks.granted.borrow());
            self.on_locks(inode, Box::new(|_| ()), async move |this: &Rc<Self>, locks: &FileLocks| {
                let mut table = locks.table.lock().await;
                this.note_lost(inode, &table);
                let kept = this.store_free_locks(inode, &table).await?;
                locks.cache.borrow_mut().set_exact();
                if kept != *table {
                    this.context
                        .log
                        .line(format_args!("{inode}: another mount took locks while this one had no session"));
                }
                this.set_locks(locks, &mut table, kept);
                Ok(())
            });
        }
    }

    /// Stores and returns those locks of `table` that no other host has taken.
    async fn store_free_locks(&self, inode: InodeId, table: &Table) -> Result<Table, Errno> {
        let none = Table::default();
        if table.0.is_empty() {
            self.store_fewer_locks(inode, &none).await?;
            return Ok(none);
        }
        // A recall gives up in time, so sending a single one during the turn cannot deadlock.
        if let Some(Obstacle::Cached(recall)) = self.foreign_locks(inode).await?.obstacle(&table.record().locks) {
            self.recall_locks(&recall).await?;
        }
        let choose = |foreign: &ForeignLocks| {
            let mut record = StoredLocks::exact(table);
            record.locks.retain(|span| foreign.obstacle(&[*span]).is_none());
            Ok(record)
        };
        let Ok(stored) = self.store_more_locks(inode, &none, &choose).await? else { return Ok(none) };
        Ok(Table(table.0.iter().filter(|lock| stored.locks.contains(&lock.span)).copied().collect()))
    }
}

#[derive(Default)]
struct FileLocks {
    table: Mutex<Table>,
    changed: Notify,
    cache: RefCell<LockCache>,
    /// The tick of the last request for a lock.
    used_at: Cell<u64>,
    /// A task is about to make the record exact.
    is_dropping_cache: Cell<bool>,
    /// A copy of `table` for code that cannot wait for the mutex.
    granted: RefCell<Table>,
}

/// Which locks to release.
#[derive(Clone, Copy, Debug)]
pub enum Unlock {
    /// Those of an owner within a range.
    Range(Lock),
    /// The fcntl(2) locks of a process that has closed a descriptor.
    Process(u64),
    /// Those that were taken through an open file that is gone.
    Handle(u64),
}

/// Why a lock was not granted.
enum Conflict {
    Owner(u64),
    OtherHost(Obstacle),
}

impl Core {
    /// A lock that would prevent `wanted`.
    pub fn test_lock(&self, inode: InodeId, wanted: Lock, done: Done<Option<Lock>>) {
        self.locks.test_lock(inode, wanted, done);
    }

    /// Takes a lock, or fails with `EAGAIN`. With a `waiter`, it waits until that thread gets a signal.
    pub fn lock(&self, inode: InodeId, wanted: Lock, waiter: Option<u32>, done: Done<()>) {
        self.locks.lock(inode, wanted, waiter, done);
    }

    /// Releases locks, after other mounts can see the size of the file.
    pub fn unlock(&self, inode: InodeId, which: Unlock, done: Done<()>) {
        self.locks.unlock(inode, which, done);
    }
}

fn ends_write_lock(old: &Table, new: &Table) -> bool {
    old.difference(new).iter().any(|lock| lock.span.exclusive)
}

fn without(table: &Table, which: Unlock) -> Table {
    let mut new = table.clone();
    match which {
        Unlock::Range(range) => new.remove(&range),
        Unlock::Process(owner) => new.0.retain(|lock| lock.span.flock || lock.owner != owner),
        Unlock::Handle(handle) => new.0.retain(|lock| lock.handle != handle),
    }
    new
}
