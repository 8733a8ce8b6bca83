//! The size, times and allocation of one file, and the order in which the metadata servers learn of them (F2).

use crate::core::Later;
use crate::file::table::AttrAge;
use cairn_types::{BLOCK_SIZE_U64, InodeId, Timestamp};
use cairn_wire::mds::{Attr, SetAttr};
use std::cell::{Cell, Ref, RefCell};
use std::collections::VecDeque;

/// Who knows the modification time and the allocation.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Authority {
    #[default]
    MetadataServers,
    /// The content was changed under the present lease.
    Mount,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum UpdateState {
    #[default]
    Idle,
    Running,
    SendingSize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Accuracy {
    #[default]
    Exact,
    Estimated,
}

/// What the next report has to carry.
#[derive(Clone, Copy, Default)]
struct Dirty {
    size: bool,
    mtime: bool,
}

#[derive(Default)]
pub(crate) struct Attributes {
    authority: Cell<Authority>,
    size: Cell<u64>,
    /// Programs can set a time before 1970, which is held in two's complement.
    mtime_ns: Cell<u64>,
    /// When this mount last changed the content: a lower bound of the change time.
    modified_at: Cell<Timestamp>,
    /// The highest change time that the metadata servers were seen to have.
    stored_ctime: Cell<Timestamp>,
    /// When another mount last set the times through this one, by this host's clock.
    times_set_at: Cell<Option<Timestamp>>,
    allocated: Cell<u64>,
    accuracy: Cell<Accuracy>,
    next_count_tick: Cell<u64>,
    dirty: Cell<Dirty>,
    cached: RefCell<Option<(Attr, AttrAge)>>,
    invalidations: Cell<u64>,
    update: Cell<UpdateState>,
    queued_updates: RefCell<VecDeque<Later>>,
}

fn whole_blocks(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_SIZE_U64)
}

impl Attributes {
    pub fn check(&self, inode: InodeId) {
        assert!(self.is_updating() || self.queued_updates.borrow().is_empty(), "F2: updates of {inode} are stalled");
        if let Some((attr, _)) = &*self.cached() {
            assert_eq!(attr.inode, inode, "F2: a file has the attributes of another");
        }
    }

    pub fn note_new_lease(&self, size: u64) {
        self.size.set(size);
        self.authority.set(Authority::MetadataServers);
        // What was read without the lease may lack the changes of its last holder.
        self.invalidate();
    }

    pub fn note_lease_gone(&self) {
        self.accuracy.set(Accuracy::Exact);
        self.dirty.take();
        self.authority.set(Authority::MetadataServers);
        self.invalidate();
    }

    pub fn size(&self) -> u64 {
        self.size.get()
    }

    /// For a file in a snapshot, which has no lease to take its size from.
    pub fn set_frozen_size(&self, size: u64) {
        self.size.set(size);
    }

    pub fn is_owned(&self) -> bool {
        self.authority.get() == Authority::Mount
    }

    /// The last answer of the metadata servers, unless it may be outdated.
    pub fn cached(&self) -> Ref<'_, Option<(Attr, AttrAge)>> {
        self.cached.borrow()
    }

    pub fn invalidations(&self) -> u64 {
        self.invalidations.get()
    }

    pub fn invalidate(&self) {
        self.invalidations.update(|count| count + 1);
        self.cached.take();
    }

    /// Takes over a modification time that was stored after the last report.
    pub fn observe(&self, attr: &Attr) {
        let ctime = Timestamp::from_nanos(attr.ctime_ns);
        if ctime > self.stored_ctime.get() && !self.is_dirty() && !self.is_updating() {
            self.stored_ctime.set(ctime);
            self.mtime_ns.set(attr.mtime_ns);
        }
    }

    pub fn note_times_set(&self, now: Timestamp) {
        self.times_set_at.set(Some(now));
    }

    pub fn were_times_set_since(&self, time: Timestamp) -> bool {
        self.times_set_at.get().is_some_and(|set_at| time <= set_at)
    }

    pub fn learn(&self, attr: &Attr, age: AttrAge) {
        self.stored_ctime.update(|stored| stored.max(Timestamp::from_nanos(attr.ctime_ns)));
        if !self.is_owned() {
            self.allocated.set(attr.allocated);
            self.mtime_ns.set(attr.mtime_ns);
        }
        self.cached.replace(Some((attr.clone(), age)));
    }

    pub fn learn_allocated(&self, allocated: u64) {
        if !self.is_owned() {
            self.allocated.set(allocated);
        }
    }

    pub fn overlay(&self, attr: &mut Attr) {
        if self.is_owned() {
            attr.allocated = self.allocated();
            attr.mtime_ns = self.mtime_ns.get();
            attr.ctime_ns = attr.ctime_ns.max(self.modified_at.get().as_nanos());
        }
    }

    pub fn touch(&self, now: Timestamp) {
        self.authority.set(Authority::Mount);
        self.mtime_ns.set(now.as_nanos());
        self.modified_at.set(now);
        self.mark_mtime_dirty();
    }

    pub fn set_mtime(&self, mtime_ns: u64) {
        self.mtime_ns.set(mtime_ns);
    }

    pub fn grow_to(&self, size: u64) {
        if size > self.size() {
            self.size.set(size);
            self.mark_size_dirty();
        }
    }

    /// Estimates the allocation: bytes past the end are new, and bytes inside count only while holes are left.
    pub fn note_written(&self, offset: u64, len: u64) {
        let end = offset + len;
        let inside = self.size().min(end).saturating_sub(offset);
        let first_new_block = whole_blocks(self.size()).max(offset - offset % BLOCK_SIZE_U64);
        let beyond = whole_blocks(end).saturating_sub(first_new_block);
        let filled = if self.is_sparse() { whole_blocks(inside) } else { 0 };
        // The first block is reported like a new size, because programs assume that a file without blocks is all zeros.
        if self.allocated() == 0 {
            self.mark_size_dirty();
        }
        self.grow_to(end);
        self.allocated.set((self.allocated() + beyond + filled).min(whole_blocks(self.size())));
    }

    pub fn note_punched(&self, len: u64) {
        // A file that may hold data keeps one block, because programs assume that a file without blocks is all zeros.
        let left = self.allocated().saturating_sub(len).max(BLOCK_SIZE_U64);
        self.allocated.set(if self.size() > 0 { left } else { 0 });
        self.mark_size_dirty();
    }

    /// The metadata servers have answered a truncation with `attr`.
    pub fn note_truncated(&self, size: u64, attr: &Attr) {
        self.size.set(size);
        self.dirty.take();
        self.authority.set(Authority::Mount);
        self.allocated.set(attr.allocated.min(whole_blocks(size)));
        self.mtime_ns.set(attr.mtime_ns);
    }

    pub fn allocated(&self) -> u64 {
        self.allocated.get()
    }

    pub fn is_sparse(&self) -> bool {
        self.allocated() < whole_blocks(self.size())
    }

    pub fn is_estimated(&self) -> bool {
        self.accuracy.get() == Accuracy::Estimated
    }

    /// Returns true if the allocation was exact until now.
    pub fn mark_estimated(&self) -> bool {
        self.accuracy.replace(Accuracy::Estimated) == Accuracy::Exact
    }

    /// Returns true if the count has changed the allocation.
    pub fn note_counted(&self, allocated: u64, accuracy: Accuracy) -> bool {
        self.accuracy.set(accuracy);
        self.allocated.replace(allocated) != allocated
    }

    pub fn is_count_due(&self, now_tick: u64) -> bool {
        now_tick >= self.next_count_tick.get()
    }

    pub fn defer_count_until(&self, tick: u64) {
        self.next_count_tick.set(tick);
    }

    pub fn is_dirty(&self) -> bool {
        let dirty = self.dirty.get();
        dirty.size || dirty.mtime
    }

    pub fn is_size_stored(&self) -> bool {
        !self.dirty.get().size && self.update.get() != UpdateState::SendingSize
    }

    fn mark_size_dirty(&self) {
        self.dirty.update(|dirty| Dirty { size: true, ..dirty });
    }

    pub fn mark_mtime_dirty(&self) {
        self.dirty.update(|dirty| Dirty { mtime: true, ..dirty });
    }

    /// What the running update has to report. From here on it counts as reported.
    pub fn take_dirty(&self, inode: InodeId) -> SetAttr {
        assert!(self.is_updating(), "F2: the size of {inode} could overtake a truncation");
        let dirty = self.dirty.take();
        self.update.set(if dirty.size { UpdateState::SendingSize } else { UpdateState::Running });
        SetAttr {
            grow_to: dirty.size.then(|| self.size()),
            allocated: (dirty.size || dirty.mtime).then(|| self.allocated()),
            mtime_ns: dirty.mtime.then(|| self.mtime_ns.get()),
            ..SetAttr::default()
        }
    }

    pub fn restore_dirty(&self, unsent: &SetAttr) {
        if unsent.grow_to.is_some() {
            self.mark_size_dirty();
        }
        if unsent.mtime_ns.is_some() {
            self.mark_mtime_dirty();
        }
    }

    pub fn is_updating(&self) -> bool {
        self.update.get() != UpdateState::Idle
    }

    /// Returns false while another update is in progress.
    pub fn try_begin_update(&self) -> bool {
        let is_free = !self.is_updating();
        if is_free {
            self.update.set(UpdateState::Running);
        }
        is_free
    }

    pub fn queue_update(&self, then: Later) {
        self.queued_updates.borrow_mut().push_back(then);
    }

    /// Returns the next update to run.
    pub fn end_update(&self, inode: InodeId) -> Option<Later> {
        assert!(self.is_updating(), "F2: a change of the attributes of {inode} ends twice");
        let next = self.queued_updates.borrow_mut().pop_front();
        self.update.set(if next.is_some() { UpdateState::Running } else { UpdateState::Idle });
        next
    }
}
