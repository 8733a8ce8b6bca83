//! Tells retention which snapshots have files that this mount has open, or has just read.

use super::{Place, place_of};
use crate::core::Core;
use cairn_env_real::runtime;
use cairn_records::snapshot_readers::{MOUNTS, MountReads};
use cairn_service::Batch;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// A copy of a tree has no file open now and then, and NFS version 3 never has one.
const LINGER_TICKS: u64 = 15;
/// The record ends with its session, so it is written again this often.
const RENEWAL_TICKS: u64 = 30;

#[derive(Default)]
pub(crate) struct Readers {
    /// The tick of the last use of each snapshot.
    used: RefCell<BTreeMap<u64, u64>>,
    /// What the record has, and the tick at which it was written.
    published: RefCell<(MountReads, u64)>,
    /// A failed commit or a predecessor may have left another record.
    is_doubtful: Cell<bool>,
    is_publishing: Cell<bool>,
}

impl Readers {
    pub fn note_predecessor(&self) {
        self.is_doubtful.set(true);
    }
}

pub(super) fn note_use(core: &Rc<Core>, place: Place) {
    let earlier = core.snapshots.readers.used.borrow_mut().insert(place.snapshot.0, core.context.now_tick());
    if earlier.is_none() {
        publish(core);
    }
}

pub(crate) fn tick(core: &Rc<Core>) {
    let readers = &core.snapshots.readers;
    if !readers.used.borrow().is_empty() || readers.is_doubtful.get() {
        let now = core.context.now_tick();
        let mut used = readers.used.borrow_mut();
        let files = core.files.all();
        let open = files.values().filter(|file| file.is_open()).filter_map(|file| place_of(core, file.inode));
        used.extend(open.map(|place| (place.snapshot.0, now)));
        used.retain(|_, last| now - *last <= LINGER_TICKS);
    }
    publish(core);
}

fn publish(core: &Rc<Core>) {
    let readers = &core.snapshots.readers;
    let now = core.context.now_tick();
    let reads = MountReads { snapshots: readers.used.borrow().keys().copied().collect() };
    let is_current = {
        let (published, tick) = &*readers.published.borrow();
        *published == reads && (reads.snapshots.is_empty() || now - tick < RENEWAL_TICKS)
    };
    if (is_current && !readers.is_doubtful.get()) || readers.is_publishing.get() {
        return;
    }
    let Some(store) = core.backend.store() else { return readers.is_doubtful.set(false) };
    let key = format!("{MOUNTS}{:016x}", core.context.id);
    let batch =
        if reads.snapshots.is_empty() { Batch::new().delete(key) } else { Batch::new().put_ephemeral(key, &reads) };
    readers.published.replace((reads, now));
    readers.is_publishing.set(true);
    let snapshots = Rc::clone(&core.snapshots);
    runtime::spawn(async move {
        snapshots.readers.is_doubtful.set(store.commit(batch).await.is_err_and(|error| error.is_unavailable()));
        snapshots.readers.is_publishing.set(false);
    });
}
