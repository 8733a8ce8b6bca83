//! Has the kernel write back the dirty pages of a file that stays open. Design: `docs/design/files.md`, "Dirty pages".
//!
//! FUSE offers one way to do that: an invalidation writes each dirty page before it drops it. It drops clean pages too,
//! so the ranges are kept as small as the promises allow. The kernel reports a failed write at `fsync` and `close`.

use crate::core::{Core, Done};
use crate::file::table::File;
use crate::locks::{Lock, Table};
use crate::ops::file::{Opened, WriteArgs};
use std::rc::Rc;

/// Offset and length, as in `Notifier::invalidate_range`.
pub(crate) const WHOLE_FILE: (u64, u64) = (0, 0);

/// Notes a handle that the kernel has received.
pub fn note_open(core: &Core, opened: &Opened) {
    let can_dirty_pages = match opened.flags & libc::O_ACCMODE {
        libc::O_RDONLY => false,
        libc::O_WRONLY => core.context.settings.writeback,
        _ => true,
    };
    if can_dirty_pages && let Ok(handle) = core.handles.get(opened.handle) {
        handle.file.pages.add_dirtying_handle(opened.handle);
    }
}

/// Notes that the kernel handles some locks itself, so that their release is not seen here.
pub fn note_local_locks(core: &Core) {
    core.notifier.note_local_locks();
}

/// Wraps the reply to a write of the kernel. If its page was invalidated and read again while the write was on its way,
/// that page has the old data and is dropped (F4).
pub fn guard_write(core: &Rc<Core>, number: u64, write: &WriteArgs, done: Done<u32>) -> Done<u32> {
    let Some(handle) = core.handles.get(number).ok().filter(|handle| !handle.direct && !write.from_cache) else {
        return done;
    };
    let core = Rc::clone(core);
    let offset = write.offset;
    let len = write.data.len() as u64;
    Box::new(move |result| {
        if handle.file.pages.end_cached_write(offset..offset.saturating_add(len)) {
            // The reply cannot wait for this, because the write may hold the lock of a page.
            core.notifier.invalidate_range(handle.file.inode, Some((offset, len)), Box::new(|| ()));
        }
        done(result);
    })
}

pub(crate) fn may_exist(file: &File) -> bool {
    file.is_exclusive() && file.pages.may_be_dirty()
}

/// One range that covers the exclusive locks of which `new` lacks a part.
pub(super) fn released_range(old: &Table, new: &Table) -> Option<(u64, u64)> {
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
