//! Has the kernel write back the dirty pages of a file that stays open. Design: `docs/design/files.md`, "Dirty pages".
//!
//! FUSE offers one way to do that: an invalidation writes each dirty page before it drops it. It drops clean pages too,
//! so the ranges are kept as small as the promises allow. The kernel reports a failed write at `fsync` and `close`.

use crate::completion;
use crate::core::{Core, Done};
use crate::file::table::File;
use crate::locks::{Lock, Table};
use crate::ops::file::{Opened, WriteArgs};
use crate::sharing::message::FileAction;
use cairn_types::InodeId;
use std::rc::Rc;

/// Offset and length, as in [`Core::forget`].
pub(crate) const WHOLE_FILE: (u64, u64) = (0, 0);
/// How far past EOF a guest's question for the size looks. A writer can append faster than pages are invalidated.
const TAIL_SIZE_MAX: u64 = 256 << 10;

/// Notes a handle that the kernel has received.
pub fn note_open(core: &Core, opened: &Opened) {
    let can_dirty_pages = match opened.flags & libc::O_ACCMODE {
        libc::O_RDONLY => false,
        libc::O_WRONLY => core.writeback,
        _ => true,
    };
    if can_dirty_pages && let Ok(handle) = core.handle(opened.handle) {
        handle.file.pages.add_dirtying_handle(opened.handle);
    }
}

/// Notes that the kernel handles some locks itself, so that their release is not seen here.
pub fn note_local_locks(core: &Core) {
    core.has_local_locks.set(true);
}

/// Wraps the reply to a write of the kernel. If its page was invalidated and read again while the write was on its way,
/// that page has the old data and is dropped (F4).
pub fn guard_write(core: &Rc<Core>, number: u64, write: &WriteArgs, done: Done<u32>) -> Done<u32> {
    let Some(handle) = core.handle(number).ok().filter(|handle| !handle.direct && !write.from_cache) else {
        return done;
    };
    let core = Rc::clone(core);
    let offset = write.offset;
    let len = write.data.len() as u64;
    Box::new(move |result| {
        if handle.file.pages.end_cached_write(offset..offset.saturating_add(len)) {
            // The reply cannot wait for this, because the write may hold the lock of a page.
            core.forget(handle.file.inode, Some((offset, len)), Box::new(|_| ()));
        }
        done(result);
    })
}

pub(crate) fn may_exist(file: &File) -> bool {
    file.is_exclusive() && file.pages.may_be_dirty()
}

pub(crate) async fn write_back(core: &Rc<Core>, file: &File, range: (u64, u64)) {
    if may_exist(file) {
        // It fails only if the mount ends.
        let _ = completion(|done| core.forget(file.inode, Some(range), Box::new(|_| done(Ok(()))))).await;
    }
}

/// Call it before the locks of a file change from `old` to `new`, and before the size is reported. It returns at once
/// unless an exclusive lock is released or downgraded.
pub(crate) async fn before_unlock(core: &Rc<Core>, inode: InodeId, old: &Table, new: &Table) {
    let Some(file) = core.file_if_known(inode).filter(|file| may_exist(file)) else { return };
    let Some(range) = released_range(old, new) else { return };
    if core.writeback || range == WHOLE_FILE {
        return write_back(core, &file, WHOLE_FILE).await;
    }
    // Databases lock bytes that stand for other data, and would lose their whole cache with each commit.
    file.pages.defer_write_back();
    if range.0 < file.size() {
        write_back(core, &file, range).await;
    }
}

/// One range that covers the exclusive locks of which `new` lacks a part.
fn released_range(old: &Table, new: &Table) -> Option<(u64, u64)> {
    let covers = |kept: &Lock, lock: &Lock| {
        let is_same_kind = kept.owner == lock.owner && kept.span.flock == lock.span.flock && kept.span.exclusive;
        is_same_kind && kept.span.start <= lock.span.start && lock.span.end <= kept.span.end
    };
    let changed = old.difference(new);
    let released = changed.iter().filter(|lock| lock.span.exclusive && !new.0.iter().any(|kept| covers(kept, lock)));
    let start = released.clone().map(|lock| lock.span.start).min()?;
    let last = released.map(|lock| lock.span.end).max()?;
    let len = if last >= i64::MAX as u64 { 0 } else { last - start + 1 };
    Some((start, len))
}

/// Writes back the pages that a guest's request has to see, or that would undo it later.
pub(crate) async fn before_guest(core: &Rc<Core>, file: &File, action: FileAction) {
    if let Some(count) = file.pages.deferred_write_backs() {
        write_back(core, file, WHOLE_FILE).await;
        file.pages.note_written_back(count);
    }
    let range = match action {
        FileAction::Read { offset, len } if core.writeback || core.has_local_locks.get() => (offset, len.into()),
        FileAction::Size | FileAction::Report if core.writeback => (file.size(), TAIL_SIZE_MAX),
        FileAction::Append => (file.size(), 0),
        FileAction::Truncate { size } => (size, 0),
        FileAction::Allocate { offset, len, .. } => (offset, len),
        FileAction::SetTimes { .. } => WHOLE_FILE,
        // A seek writes back by itself, and a write is merged into the pages that follow it.
        _ => return,
    };
    write_back(core, file, range).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::Span;

    fn table(exclusive: bool, start: u64, end: u64) -> Table {
        Table(vec![Lock { span: Span { flock: false, exclusive, start, end }, owner: 1, handle: 1, pid: 1 }])
    }

    #[test]
    fn only_the_release_or_downgrade_of_an_exclusive_lock_writes_back() {
        let none = Table::default();
        let held = table(true, 10, 19);
        assert_eq!(released_range(&held, &none), Some((10, 10)));
        assert_eq!(released_range(&held, &table(false, 10, 19)), Some((10, 10)));
        assert_eq!(released_range(&held, &table(true, 15, 19)), Some((10, 10)));
        assert_eq!(released_range(&held, &table(true, 10, 30)), None);
        assert_eq!(released_range(&table(false, 10, 19), &none), None);
        assert_eq!(released_range(&table(true, 0, i64::MAX as u64), &none), Some(WHOLE_FILE));
    }
}
