//! Keeps a mount from changing anything while one of its programs believes in a lock that has ended with the session.
//!
//! A lock may guard any file, and the program may have passed its work to other processes. So the whole mount stops.

use super::{Locks, Table, Unlock, without};
use crate::core::Core;
use cairn_stdx::planted;
use cairn_types::InodeId;

impl Core {
    /// Says whether a program still believes in a lock of the previous mount at this place.
    pub fn set_has_earlier_lost_lock(&self, has_lost_lock: bool) {
        self.context.set_has_earlier_lost_lock(has_lost_lock);
    }
}

impl Locks {
    /// Another mount may have held the locks in `table`.
    pub(super) fn note_lost(&self, inode: InodeId, table: &Table) {
        if planted!("writer_outlives_its_lock") {
            return;
        }
        if self.context.settings.read_only_on_lost_lock && !table.0.is_empty() && self.context.make_read_only() {
            self.context
                .log
                .line(format_args!("a lock was lost; this mount changes nothing until it is mounted again"));
        }
        for lock in &table.0 {
            let Some(handle) = self.handles.all().get(&lock.handle).cloned() else { continue };
            handle.has_lost_locks.set(true);
            let mut lost = self.lost.borrow_mut();
            let lost = lost.entry(inode).or_default();
            if lost.0.iter().all(|known| known.handle != lock.handle) {
                self.context.log.line(format_args!(
                    "{inode}: process {} has lost its lock; this mount refuses all changes until that lock is released \
                     or its file is closed",
                    lock.pid
                ));
            }
            lost.insert(*lock);
            self.context.set_has_lost_lock(!planted!("mount_outlives_its_lock"));
        }
    }

    pub(super) fn release_lost(&self, inode: InodeId, which: Unlock) {
        let mut lost = self.lost.borrow_mut();
        let Some(left) = lost.remove(&inode).map(|table| without(&table, which)) else { return };
        if !left.0.is_empty() {
            lost.insert(inode, left);
        }
        if lost.is_empty() {
            self.context.set_has_lost_lock(false);
            if !self.context.is_read_only() {
                self.context.log.line(format_args!("all lost locks are released; this mount accepts changes again"));
            }
        }
    }
}
