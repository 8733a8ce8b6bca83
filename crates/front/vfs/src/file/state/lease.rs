//! The lease of one file, the operations that run under it, and those that wait for it.

use super::handles::Handles;
use crate::backend::Volume;
use crate::core::Later;
use crate::file::table::{ReleaseReason, Waiter};
use cairn_types::InodeId;
use cairn_wire::mds::LeaseMode;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    None,
    Opening,
    Held,
    /// The kernel is invalidating its pages. Reads still use the lease.
    Invalidating,
    /// The operations in flight are ending. New ones wait for the next lease.
    Draining(ReleaseReason),
    /// The size is being reported, and the lease returned.
    Releasing,
}

struct Grant {
    volume: Rc<dyn Volume>,
    mode: LeaseMode,
    is_recalled: bool,
}

#[derive(Default)]
pub(crate) struct Lease {
    phase: Cell<Phase>,
    grant: RefCell<Option<Grant>>,
    in_flight: Cell<u32>,
    waiters: RefCell<Vec<Waiter>>,
    /// Flushes that the release in progress carries out.
    after_release: RefCell<Vec<Later>>,
    /// Opens that wait for their turn; see [`crate::file::turns`].
    next_writers: RefCell<Vec<Later>>,
    /// The next open takes a lease even if the file could be read without one.
    is_required: Cell<bool>,
}

impl Lease {
    pub fn check(&self, inode: InodeId, handles: &Handles) {
        let phase = self.phase();
        let is_granted = self.is_held() || self.is_leaving();
        assert_eq!(self.grant.borrow().is_some(), is_granted, "the lease of {inode} is {phase:?}");
        if phase == Phase::Releasing {
            assert_eq!(self.in_flight(), 0, "F1: {inode} is used while its lease is given back");
        }
        if phase == Phase::Invalidating && self.mode() == Some(LeaseMode::Exclusive) {
            assert_eq!(handles.new_writers(), 0, "F4: {inode} is open for writing");
        }
        assert!(self.is_leaving() || self.after_release.borrow().is_empty(), "a flush of {inode} waits for nothing");
    }

    pub fn phase(&self) -> Phase {
        self.phase.get()
    }

    pub fn is_held(&self) -> bool {
        matches!(self.phase(), Phase::Held | Phase::Invalidating)
    }

    /// True while a small file is read under the lease of its directory. It may have a writer elsewhere.
    pub fn is_unleased(&self) -> bool {
        self.volume_for(LeaseMode::Shared).is_some_and(|volume| volume.is_unleased())
    }

    pub fn require(&self) {
        self.is_required.set(true);
    }

    pub fn take_required(&self) -> bool {
        self.is_required.take()
    }

    pub fn is_invalidating(&self) -> bool {
        self.phase() == Phase::Invalidating
    }

    pub fn is_leaving(&self) -> bool {
        matches!(self.phase(), Phase::Draining(_) | Phase::Releasing)
    }

    pub fn is_recalled(&self) -> bool {
        self.grant.borrow().as_ref().is_some_and(|grant| grant.is_recalled)
    }

    /// False for the volume of an earlier lease.
    pub fn is_of(&self, volume: &Rc<dyn Volume>) -> bool {
        self.grant.borrow().as_ref().is_some_and(|grant| Rc::ptr_eq(&grant.volume, volume))
    }

    /// The mode, while operations may begin.
    pub fn mode(&self) -> Option<LeaseMode> {
        self.grant.borrow().as_ref().filter(|_| self.is_held()).map(|grant| grant.mode)
    }

    /// The volume, if an operation with this `need` may begin.
    pub fn volume_for(&self, need: LeaseMode) -> Option<Rc<dyn Volume>> {
        if self.mode()? == LeaseMode::Exclusive || need == LeaseMode::Shared { self.volume() } else { None }
    }

    /// The volume, also while the lease leaves.
    pub fn volume(&self) -> Option<Rc<dyn Volume>> {
        self.grant.borrow().as_ref().map(|grant| Rc::clone(&grant.volume))
    }

    fn advance(&self, from: Phase, to: Phase) {
        assert_eq!(self.phase.replace(to), from, "a lease cannot become {to:?}");
    }

    pub fn begin_open(&self) {
        self.advance(Phase::None, Phase::Opening);
    }

    pub fn grant(&self, volume: Rc<dyn Volume>, mode: LeaseMode) {
        self.phase.set(Phase::Held);
        self.grant.replace(Some(Grant { volume, mode, is_recalled: false }));
    }

    pub fn note_recall(&self) {
        self.grant.borrow_mut().as_mut().expect("only a granted lease is recalled").is_recalled = true;
    }

    pub fn begin_invalidation(&self) {
        self.advance(Phase::Held, Phase::Invalidating);
    }

    pub fn cancel_invalidation(&self) {
        assert!(self.is_held());
        self.phase.set(Phase::Held);
    }

    pub fn begin_drain(&self, reason: ReleaseReason) {
        assert!(self.is_held());
        self.phase.set(Phase::Draining(reason));
    }

    /// Returns the volume to release, once, when the lease has drained.
    pub fn begin_release(&self) -> Option<(Rc<dyn Volume>, ReleaseReason)> {
        let Phase::Draining(reason) = self.phase() else { return None };
        if self.in_flight() > 0 {
            return None;
        }
        self.phase.set(Phase::Releasing);
        Some((self.volume()?, reason))
    }

    pub fn wait_for_release(&self, then: Later) {
        self.after_release.borrow_mut().push(then);
    }

    #[must_use]
    pub fn end_release(&self) -> Vec<Later> {
        self.clear();
        self.after_release.take()
    }

    /// The lease was refused or lost.
    pub fn clear(&self) {
        self.phase.set(Phase::None);
        self.grant.take();
    }

    pub fn in_flight(&self) -> u32 {
        self.in_flight.get()
    }

    pub fn begin_io(&self) {
        self.in_flight.update(|count| count + 1);
    }

    pub fn end_io(&self) {
        self.in_flight.update(|count| count - 1);
    }

    pub fn wait(&self, waiter: Waiter) {
        self.waiters.borrow_mut().push(waiter);
    }

    pub fn is_awaited(&self) -> bool {
        !self.waiters.borrow().is_empty()
    }

    #[must_use]
    pub fn take_waiters(&self, is_chosen: &dyn Fn(&Waiter) -> bool) -> Vec<Waiter> {
        self.waiters.borrow_mut().extract_if(.., |waiter| is_chosen(waiter)).collect()
    }

    /// The mode to request (F3).
    pub fn needed_mode(&self, handles: &Handles) -> LeaseMode {
        let has_waiting_writer = self.waiters.borrow().iter().any(|waiter| waiter.need == LeaseMode::Exclusive);
        if handles.writers() > 0 || has_waiting_writer { LeaseMode::Exclusive } else { LeaseMode::Shared }
    }

    pub fn wait_for_turn(&self, open: Later) {
        self.next_writers.borrow_mut().push(open);
    }

    #[must_use]
    pub fn take_next_writers(&self) -> Vec<Later> {
        self.next_writers.take()
    }
}
