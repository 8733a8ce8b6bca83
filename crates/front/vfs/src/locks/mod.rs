//! flock(2) and fcntl(2) locks that hold across mounts. Design: `docs/design/files.md`.
//!
//! Each mount decides between its own processes, and keeps the union of their locks in an ephemeral record. Changes to
//! the locks of one file take turns in the order of their arrival.

mod cluster;
mod table;

pub use cluster::{GUARD_COUNT, PREFIX, commit_guarded, guard_key, prefix};
pub use table::{Lock, LockRecord, Span, Table};

use crate::core::{Core, Done};
use crate::kernel::dirty_pages;
use crate::kernel::interrupts::Signals;
use crate::{Errno, completion};
use cairn_types::InodeId;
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

/// The locks of a mount.
#[derive(Default)]
pub(crate) struct Locks {
    /// Files with a lock or a request.
    files: RefCell<BTreeMap<InodeId, Rc<FileLocks>>>,
    /// The last known revision of each guard.
    guards: RefCell<BTreeMap<u64, u64>>,
    /// For each owner that waits for a local fcntl(2) lock, the owner of that lock.
    waits_for: RefCell<BTreeMap<u64, u64>>,
    /// A lock was lost, and the mount is to change nothing after that.
    forbids_changes: Cell<bool>,
}

impl Locks {
    pub fn forbids_changes(&self) -> bool {
        self.forbids_changes.get()
    }
}

#[derive(Default)]
struct FileLocks {
    table: Mutex<Table>,
    changed: Notify,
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
    OtherMount,
}

impl Core {
    /// Runs `work` on the locks of a file, and forgets the file once it has none.
    fn on_locks<T: 'static>(
        self: &Rc<Self>,
        inode: InodeId,
        done: Done<T>,
        work: impl AsyncFnOnce(&Rc<Self>, &FileLocks) -> Result<T, Errno> + 'static,
    ) {
        let (core, locks) = (Rc::clone(self), Rc::clone(self.locks.files.borrow_mut().entry(inode).or_default()));
        cairn_env_real::runtime::spawn(async move {
            let outcome = work(&core, &locks).await;
            if Rc::strong_count(&locks) == 2 && locks.table.try_lock().is_ok_and(|table| table.0.is_empty()) {
                core.locks.files.borrow_mut().remove(&inode);
            }
            done(outcome);
        });
    }

    /// A lock that would prevent `wanted`.
    pub fn test_lock(self: &Rc<Self>, inode: InodeId, wanted: Lock, done: Done<Option<Lock>>) {
        self.on_locks(inode, done, async move |core: &Rc<Self>, locks: &FileLocks| {
            if let Some(held) = locks.table.lock().await.conflict(&wanted) {
                return Ok(Some(held));
            }
            let foreign = core.foreign_locks(inode).await?.into_iter().find(|span| span.conflicts(&wanted.span));
            Ok(foreign.map(|span| Lock { span, owner: 0, handle: 0, pid: 0 }))
        });
    }

    /// Takes a lock, or fails with `EAGAIN`. With a `waiter`, it waits until that thread gets a signal.
    pub fn lock(self: &Rc<Self>, inode: InodeId, wanted: Lock, waiter: Option<u32>, done: Done<()>) {
        self.on_locks(inode, done, async move |core: &Rc<Self>, locks: &FileLocks| {
            let outcome = core.wait_for_lock(inode, locks, wanted, waiter.map(Signals::of)).await;
            core.locks.waits_for.borrow_mut().remove(&wanted.owner);
            outcome?;
            core.revalidate(inode).await
        });
    }

    /// Lets the new holder of a lock see what the previous one wrote on another mount.
    async fn revalidate(self: &Rc<Self>, inode: InodeId) -> Result<(), Errno> {
        let Some(file) = self.file_if_known(inode).filter(|file| !file.is_held()) else { return Ok(()) };
        if file.sharing.is_guest() {
            completion(|done| self.with_valid_pages(&file, Box::new(|_| done(Ok(()))))).await?;
        }
        completion(|done| self.notify(inode, false, Box::new(|_| done(Ok(()))))).await
    }

    async fn wait_for_lock(
        &self,
        inode: InodeId,
        locks: &FileLocks,
        wanted: Lock,
        mut signals: Option<Signals>,
    ) -> Result<(), Errno> {
        let mut pause = PAUSE_MIN;
        while let Some(conflict) = self.try_lock(inode, locks, wanted).await? {
            // close(2) returns before its flock(2) lock is released here, so such a conflict is checked twice.
            let is_patient = wanted.span.flock && pause == PAUSE_MIN;
            match (&mut signals, conflict) {
                (None, _) if !is_patient => return Err(Errno::EAGAIN),
                (Some(_), Conflict::Owner(holder)) if !wanted.span.flock => self.note_wait(wanted.owner, holder)?,
                _ => _ = self.locks.waits_for.borrow_mut().remove(&wanted.owner),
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
        let mut waits_for = self.locks.waits_for.borrow_mut();
        let next = |owner: &u64| waits_for.get(owner).copied();
        if std::iter::successors(Some(holder), next).take(CHAIN_MAX).any(|owner| owner == waiter) {
            return Err(Errno::EDEADLK);
        }
        waits_for.insert(waiter, holder);
        Ok(())
    }

    /// Replaces the table of a file and wakes its waiters, which then note again whom they wait for.
    fn set_locks(&self, locks: &FileLocks, table: &mut Table, new: Table) {
        for added in new.0.iter().filter(|lock| !table.0.contains(lock)) {
            assert_eq!(new.conflict(added), None, "{added:?} is granted beside a lock that excludes it");
        }
        let released: Vec<u64> = table.0.iter().filter(|old| !new.0.contains(old)).map(|old| old.owner).collect();
        self.locks.waits_for.borrow_mut().retain(|_, holder| !released.contains(holder));
        *table = new;
        locks.changed.notify_waiters();
    }

    async fn try_lock(&self, inode: InodeId, locks: &FileLocks, wanted: Lock) -> Result<Option<Conflict>, Errno> {
        let mut table = locks.table.lock().await;
        // The caller may have been killed, and its file closed.
        self.handle(wanted.handle)?;
        let conflict = match table.conflict(&wanted) {
            Some(held) => Conflict::Owner(held.owner),
            None => {
                let mut new = table.clone();
                new.insert(wanted);
                if new.0.len() > LOCKS_MAX {
                    return Err(Errno::ENOLCK);
                }
                let choose = |all: &[Span]| (!all.iter().any(|it| it.conflicts(&wanted.span))).then(|| new.clone());
                if new.record() == table.record() || self.store_more_locks(inode, &table, choose).await?.is_some() {
                    self.set_locks(locks, &mut table, new);
                    return Ok(None);
                }
                Conflict::OtherMount
            }
        };
        if wanted.span.flock {
            // As in Linux, a conversion that must wait gives up the old lock. Two of them would otherwise deadlock.
            self.release_locks(inode, locks, &mut table, Unlock::Range(wanted)).await?;
        }
        Ok(Some(conflict))
    }

    /// Releases locks, after other mounts can see the size of the file.
    pub fn unlock(self: &Rc<Self>, inode: InodeId, which: Unlock, done: Done<()>) {
        if !self.locks.files.borrow().contains_key(&inode) {
            return done(Ok(()));
        }
        self.on_locks(inode, done, async move |core: &Rc<Self>, locks: &FileLocks| {
            let mut table = locks.table.lock().await;
            dirty_pages::before_unlock(core, inode, &table, &without(&table, which)).await;
            if let Some(file) = core.file_if_known(inode).filter(|_| without(&table, which) != *table) {
                // A failure is reported by `close` and `fsync`.
                let _ = completion(|done| core.report(&file, done)).await;
            }
            core.release_locks(inode, locks, &mut table, which).await
        });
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
        let stored = if new.record() == table.record() { Ok(()) } else { self.store_fewer_locks(inode, &new).await };
        self.set_locks(locks, table, new);
        stored
    }

    /// The session has ended, and its records with it. Writers that held a lock fail from now on, because another mount
    /// may have had it in between. The locks that are still free are taken again.
    pub(crate) fn reclaim_locks(self: &Rc<Self>) {
        let files: Vec<(InodeId, Rc<FileLocks>)> = self.locks.files.borrow().clone().into_iter().collect();
        for (inode, locks) in files {
            // Where a change is in progress, this is done as soon as that has ended.
            locks.table.try_lock().iter().for_each(|table| self.fail_lock_holders(table));
            self.on_locks(inode, Box::new(|_| ()), async move |core: &Rc<Self>, locks: &FileLocks| {
                let mut table = locks.table.lock().await;
                core.fail_lock_holders(&table);
                let choose = |all: &[Span]| {
                    let is_free = |lock: &&Lock| !all.iter().any(|it| it.conflicts(&lock.span));
                    Some(Table(table.0.iter().filter(is_free).copied().collect()))
                };
                let kept = core.store_more_locks(inode, &Table::default(), choose).await?.unwrap_or_default();
                if kept != *table {
                    core.log.line(format_args!("{inode}: another mount took locks while this one had no session"));
                }
                core.set_locks(locks, &mut table, kept);
                Ok(())
            });
        }
    }

    fn fail_lock_holders(&self, table: &Table) {
        if self.settings.read_only_on_lost_lock && !table.0.is_empty() && !self.locks.forbids_changes.replace(true) {
            self.log.line(format_args!("a lock was lost; this mount changes nothing until it is mounted again"));
        }
        let handles = table.0.iter().filter_map(|lock| self.handle(lock.handle).ok());
        handles.for_each(|handle| handle.has_lost_locks.set(!cairn_stdx::planted!("writer_outlives_its_lock")));
    }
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
