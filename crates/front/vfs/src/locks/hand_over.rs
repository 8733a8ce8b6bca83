//! The locks of a mount, and the requests that wait for them, on their way to another process.

use super::{Locks, Table};
use crate::core::{Core, Done};
use crate::hand_over::{FileLockState, WaitingLock};
use crate::kernel::interrupts::Caller;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

/// The requests that may wait indefinitely. A hand-over stops them between two attempts.
#[derive(Default)]
pub(super) struct Waiters {
    unanswered: RefCell<BTreeMap<u64, WaitingLock>>,
    is_paused: Cell<bool>,
    paused_count: Cell<usize>,
    resumed: Notify,
}

impl Waiters {
    pub fn is_paused(&self) -> bool {
        self.is_paused.get()
    }

    pub async fn wait_while_paused(&self) {
        while self.is_paused.get() {
            self.paused_count.update(|count| count + 1);
            self.resumed.notified().await;
            self.paused_count.update(|count| count - 1);
        }
    }
}

impl Locks {
    pub fn set_paused(&self, is_paused: bool) {
        self.waiters.is_paused.set(is_paused);
        self.waiters.resumed.notify_waiters();
        for locks in self.locked_files.0.borrow().values() {
            locks.changed.notify_waiters();
        }
    }

    /// True if every task that works on locks is a paused waiter. Each task holds a reference to its file's locks.
    pub fn is_at_rest(&self) -> bool {
        let tasks: usize = self.locked_files.0.borrow().values().map(|locks| Rc::strong_count(locks) - 1).sum();
        tasks == self.waiters.paused_count.get()
    }

    pub fn waiting(&self) -> Vec<WaitingLock> {
        self.waiters.unanswered.borrow().values().copied().collect()
    }

    pub fn describe(&self) -> Vec<FileLockState> {
        let inodes: Vec<InodeId> = self.locked_files.0.borrow().keys().copied().collect();
        let describe = |inode| {
            let locks = self.of_file(inode);
            FileLockState { inode, held: locks.granted.borrow().0.clone(), is_cached: !locks.cache.borrow().is_exact() }
        };
        inodes.into_iter().map(describe).filter(|state| state.is_cached || !state.held.is_empty()).collect()
    }

    /// The records are still in the cluster. Those with cached locks are reduced to what is held.
    pub fn restore(self: &Rc<Self>, all: Vec<FileLockState>) {
        for FileLockState { inode, held, is_cached } in all {
            let locks = self.of_file(inode);
            self.set_locks(&locks, &mut locks.table.try_lock().expect("no request has come yet"), Table(held));
            if is_cached {
                locks.cache.borrow_mut().invalidate();
                self.listen_for_lock_recalls();
                self.drop_cached_locks(inode);
            }
        }
    }
}

impl Core {
    /// As [`Core::lock`] with a waiter, for a request that a successor can answer.
    pub fn wait_for_lock(self: &Rc<Self>, waiting: WaitingLock, done: Done<()>) {
        self.locks.waiters.unanswered.borrow_mut().insert(waiting.request, waiting);
        let locks = Rc::clone(&self.locks);
        let answer = move |result| {
            locks.waiters.unanswered.borrow_mut().remove(&waiting.request);
            done(result);
        };
        let done = self.answer_to(Caller::Thread(waiting.thread), Box::new(answer));
        self.lock(waiting.inode, waiting.lock, Some(waiting.thread), done);
    }
}
