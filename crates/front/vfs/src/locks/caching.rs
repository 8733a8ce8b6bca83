//! Fills the [`super::LockCache`] of a file, and empties it when it is recalled or unused.
//!
//! Invariants:
//! - L1: the stored record covers every lock that is held, and every span that the cache would grant.
//! - L2: a cached span is granted only in the session that stored it, and while that is known to stand.

use super::cache::{LockCache, covers, extended};
use super::recall::{ForeignLocks, Listener, Obstacle, StoredLocks};
use super::{FileLocks, ReadLocks, Span, Table, recall};
use crate::Errno;
use crate::core::Core;
use crate::locks::Locks;
use cairn_stdx::planted;
use cairn_types::InodeId;
use std::cell::Ref;
use std::rc::Rc;

/// Seconds for which an unused lock stays cached.
const IDLE_TICKS: u64 = 60;
/// A mount that has locks on more files begins to cache no others.
const CACHED_FILES_MAX: usize = 1024;
/// Files whose unused locks are dropped in one tick.
const EXPIRIES_MAX: usize = 128;

impl Locks {
    /// Lets the front end grant cached read locks through `read_locks`. Call it before the first lock.
    pub fn share_read_locks(&self, read_locks: ReadLocks) {
        assert!(self.locked_files.0.borrow().is_empty(), "a table may be lent out already");
        self.read_locks.replace(read_locks);
    }

    pub(super) fn listen_for_lock_recalls(self: &Rc<Self>) {
        if self.listener.get() == Listener::NotStarted
            && let Some(handle) = self.context.backend.service_handle()
        {
            self.listener.set(Listener::Starting);
            let listening = recall::listen(Rc::downgrade(self), handle, self.context.id);
            cairn_env_real::runtime::spawn(async move { _ = listening.await });
        }
    }

    pub(super) fn cached_spans<'a>(&self, locks: &'a FileLocks) -> Ref<'a, [Span]> {
        Ref::map(locks.cache.borrow(), |cache| cache.spans(self.session.get()))
    }

    pub(super) fn is_lock_cached(&self, locks: &FileLocks, wanted: &Span) -> bool {
        covers(&self.cached_spans(locks), wanted) && self.context.backend.is_served()
    }

    fn may_cache(&self, cache: &LockCache) -> bool {
        let has_space = !cache.is_exact() || self.locked_files.0.borrow().len() <= CACHED_FILES_MAX;
        self.listener.get() == Listener::Listening && has_space && !cache.is_contended(self.context.now_tick())
    }

    /// Makes the record cover `new`, which is `held` with `wanted`, unless another host is in the way.
    pub(super) async fn record_lock(
        &self,
        inode: InodeId,
        locks: &FileLocks,
        held: &Table,
        new: &Table,
        wanted: Span,
    ) -> Result<Option<Obstacle>, Errno> {
        if self.is_lock_cached(locks, &wanted) || new.record() == held.record() {
            return Ok(None);
        }
        let session = self.session.get();
        let was_exact = locks.cache.borrow().is_exact();
        let may_cache = self.may_cache(&locks.cache.borrow());
        let cached = self.cached_spans(locks).to_vec();
        locks.cache.borrow_mut().invalidate();
        if !was_exact {
            // The new record may lack some of the cached spans.
            self.publish_writes(inode).await;
        }
        let choose = |foreign: &ForeignLocks| {
            if let Some(obstacle) = foreign.obstacle(&[wanted]) {
                return Err(obstacle);
            }
            // Others can have taken cached spans if an earlier attempt has failed, or the session has ended.
            if !may_cache || foreign.obstacle(&cached).is_some() {
                return Ok(StoredLocks::exact(new));
            }
            let added = locks.cache.borrow().widen(wanted, &foreign.spans());
            Ok(StoredLocks { locks: extended(&cached, added, new), cached: true })
        };
        match self.store_more_locks(inode, held, &choose).await? {
            Ok(record) if record.cached => locks.cache.borrow_mut().set_cached(record.locks, session),
            Ok(_) => locks.cache.borrow_mut().set_exact(),
            Err(obstacle) => {
                if !was_exact {
                    self.store_fewer_locks(inode, held).await?;
                }
                let mut cache = locks.cache.borrow_mut();
                cache.set_exact();
                cache.note_contention(self.context.now_tick());
                return Ok(Some(obstacle));
            }
        }
        Ok(None)
    }

    /// After the last request for a file: forgets the file, or lends its table to the front end.
    pub(super) fn after_last_request(&self, inode: InodeId, locks: &FileLocks) {
        let Ok(table) = locks.table.try_lock() else { return };
        let cache = locks.cache.borrow();
        let is_idle = locks.used_at.get() + IDLE_TICKS <= self.context.now_tick();
        if table.0.is_empty() && (cache.is_blank() || (cache.is_exact() && is_idle)) {
            self.locked_files.0.borrow_mut().remove(&inode);
            return;
        }
        // Without the lease, each lock must invalidate what the kernel has cached.
        let has_lease = self.files.get(inode).is_some_and(|file| file.is_held());
        let cached = self.cached_spans(locks);
        // The release of a lost lock must be seen here.
        let is_lost = self.lost.borrow().contains_key(&inode);
        if has_lease && !is_lost && !cached.is_empty() && self.context.backend.is_served() {
            self.read_locks.borrow().lend(inode, table.clone(), cached.to_vec());
        }
    }

    pub(super) fn answer_lock_recall(self: &Rc<Self>, inode: InodeId) {
        let locks = self.of_file(inode);
        locks.cache.borrow_mut().note_contention(self.context.now_tick());
        locks.used_at.set(self.context.now_tick());
        self.drop_cached_locks(inode);
    }

    pub fn expire_cached(self: &Rc<Self>, now: u64) {
        let mut unused = Vec::new();
        for (inode, locks) in self.locked_files.0.borrow().iter() {
            let has_cache = !locks.cache.borrow().is_exact();
            let is_expirable = locks.table.try_lock().is_ok_and(|table| has_cache || table.0.is_empty());
            if is_expirable && locks.used_at.get() + IDLE_TICKS <= now && unused.len() < EXPIRIES_MAX {
                unused.push(*inode);
            }
        }
        // During an outage, the commit would hold up every close of the file.
        for inode in unused.into_iter().filter(|_| self.context.backend.is_served()) {
            self.drop_cached_locks(inode);
        }
    }

    /// Reduces the record to the locks that are held.
    pub(super) fn drop_cached_locks(self: &Rc<Self>, inode: InodeId) {
        if self.of_file(inode).is_dropping_cache.replace(true) {
            return;
        }
        // A failure is logged, and the next recall or tick tries again.
        self.on_locks(inode, Box::new(|_| ()), async move |this: &Rc<Self>, locks: &FileLocks| {
            let table = locks.table.lock().await;
            locks.is_dropping_cache.set(false);
            if locks.cache.borrow().is_exact() {
                return Ok(());
            }
            if planted!("recalled_lock_stays_cached") {
                return this.store_fewer_locks(inode, &table).await;
            }
            locks.cache.borrow_mut().invalidate();
            this.publish_writes(inode).await;
            let held = if planted!("recall_drops_held_locks") { &Table::default() } else { &*table };
            this.store_fewer_locks(inode, held).await?;
            locks.cache.borrow_mut().set_exact();
            Ok(())
        });
    }
}

impl Core {
    /// Lets the front end grant cached read locks through `read_locks`. Call it before the first lock.
    pub fn share_read_locks(&self, read_locks: ReadLocks) {
        self.locks.share_read_locks(read_locks);
    }
}
