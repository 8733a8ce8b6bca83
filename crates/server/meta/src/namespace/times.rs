//! Change times. They come from the clocks of the callers, and yet must rise with each change of an inode, because NFS
//! clients validate their caches by them.

use crate::storage::record::Inode;
use crate::tx::Tx;
use cairn_types::{Duration, Level, Timestamp};
use cairn_wire::mds::{InodeKind, SetAttr};

/// From this level on, change times only rise.
const RISING: Level = Level(5);

fn advance(tx: &Tx, record: &mut Inode, now: Timestamp, step: Duration) {
    let must_rise = tx.level() >= RISING && record.kind != InodeKind::Volume;
    record.set_ctime(if must_rise { now.max(record.ctime_ns() + step) } else { now });
}

/// The inode has changed.
pub(crate) fn note_change(tx: &Tx, record: &mut Inode, now: Timestamp) {
    advance(tx, record, now, Duration::from_nanos(1));
}

/// Its content or its entries have changed.
pub(crate) fn touch(tx: &Tx, record: &mut Inode, now: Timestamp) {
    record.set_mtime(now);
    note_change(tx, record, now);
}

/// The storage policy has changed. No client caches that, so the change time need not rise.
pub(crate) fn note_new_policy(tx: &Tx, record: &mut Inode, now: Timestamp) {
    advance(tx, record, now, Duration::ZERO);
}

/// True for an update that only corrects the number of allocated bytes, and so is no change.
pub(super) fn is_recount(tx: &Tx, set: &SetAttr) -> bool {
    tx.level() >= RISING
        && set.allocated.is_some()
        && *set == SetAttr { allocated: set.allocated, ..SetAttr::default() }
}
