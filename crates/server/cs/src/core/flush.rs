//! Makes answered writes durable. One device flush runs at a time, and clients share it.

use super::health::Health;
use super::storage::{Pending, Storage};
use crate::links::Caller;
use crate::marks::Marks;
use cairn_stdx::planted;
use cairn_store::{StoreError, StoreReply, StoreRequest};
use cairn_types::{Duration, Instant, Sequence, VolumeId};
use cairn_wire::Now;

/// Answered writes are flushed after this time at the latest, so that they are durable within a second.
const SELF_FLUSH_AFTER: Duration = Duration::from_millis(750);
/// This many answered, unflushed writes trigger a flush.
const UNDURABLE_MAX: u32 = 8192;

/// A client's flush, or a duplicate of a durable write, that waits for a device flush.
#[derive(Debug)]
pub(super) struct FlushWaiter {
    pub caller: Caller,
    pub volume: VolumeId,
}

/// The answered and the durable position of the store's log, and the flush in flight.
#[derive(Default)]
pub(super) struct Flushes {
    durable_lsn: u64,
    answered_lsn: u64,
    /// Writes answered since the last flush began.
    undurable: u32,
    undurable_since: Option<Instant>,
    is_running: bool,
    /// The running flush covers writes up to this log sequence number.
    covers: u64,
    /// Waiters that arrived during the running flush and are covered by it.
    joined: Vec<FlushWaiter>,
    /// A client is predicted to request a flush.
    expected: bool,
    waiters: Vec<FlushWaiter>,
}

impl Flushes {
    /// A write that is not durable is answered.
    pub(super) fn answered(&mut self, now: Instant, lsn: u64) {
        self.answered_lsn = self.answered_lsn.max(lsn);
        self.undurable_since.get_or_insert(now);
    }

    /// Holds at the end of each turn.
    pub(super) fn assert_bound(&self) {
        assert!(self.is_running || self.undurable < UNDURABLE_MAX, "{} writes wait for no flush", self.undurable);
    }

    /// The deadline for flushing answered writes without a client's request.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.undurable_since.filter(|_| !self.is_running).map(|since| since + SELF_FLUSH_AFTER)
    }

    pub(super) fn durable_lsn(&self) -> u64 {
        self.durable_lsn
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    /// True if a client waits and no flush is running.
    pub(super) fn is_wanted(&self) -> bool {
        !self.waiters.is_empty() && !self.is_running
    }

    pub(super) fn on_store_opened(&mut self, lsn: u64) {
        self.durable_lsn = lsn;
    }

    pub(super) fn on_client_write(&mut self, now: Instant, lsn: u64, expects_flush: bool) {
        self.answered(now, lsn);
        self.undurable += 1;
        self.expected |= expects_flush;
    }

    pub(super) fn take_waiters(&mut self) -> Vec<FlushWaiter> {
        std::mem::take(&mut self.waiters)
    }

    /// Takes a client's flush. Returns false if all its writes are durable, so that it need not wait.
    pub(super) fn wait_for_marks(&mut self, waiter: FlushWaiter, marks: &mut Marks) -> bool {
        if marks.is_clean(self.durable_lsn) {
            return false;
        }
        if self.is_running && marks.all_durable(self.covers) {
            // Everything this volume has answered was complete when the running flush began.
            self.joined.push(waiter);
        } else {
            self.waiters.push(waiter);
        }
        true
    }

    pub(super) fn wait_for_next(&mut self, waiter: FlushWaiter) {
        self.waiters.push(waiter);
    }

    /// Lets the durable mark pass a write that was sent again, once its blocks are durable.
    pub(super) fn count_duplicate(&self, marks: &mut Marks, sequence: Sequence) {
        if planted!("cs_duplicate_uncounted") {
            // The planted bug: the mark never passes a duplicate.
        } else if marks.is_clean(self.durable_lsn) && self.answered_lsn <= self.durable_lsn {
            marks.repeated(sequence);
        } else {
            // Its blocks may stand under a later write that is not durable yet, or come from a rebuild, which the marks
            // do not track.
            marks.submitted(sequence);
            marks.done(sequence, self.answered_lsn);
        }
    }

    /// Ends the running flush, and returns the waiters that joined it.
    pub(super) fn finish(&mut self, issued: Instant, result: Result<StoreReply, StoreError>) -> Vec<FlushWaiter> {
        self.is_running = false;
        if let Ok(StoreReply::Flushed { lsn }) = result {
            self.durable_lsn = self.durable_lsn.max(lsn);
            self.undurable_since = (self.answered_lsn > self.durable_lsn).then_some(issued);
        }
        std::mem::take(&mut self.joined)
    }

    pub(super) fn check(&self) {
        assert!(self.is_running || self.joined.is_empty(), "clients wait for a flush that has ended");
        assert!(self.covers <= self.answered_lsn, "a flush covers writes that were never answered");
        let is_durable = self.answered_lsn <= self.durable_lsn;
        assert!(is_durable || self.undurable_since.is_some(), "no timer will flush the answered writes");
    }

    /// Starts a device flush if a client waits or is predicted to, or if unflushed writes are too old or too many.
    /// Requests that the running flush does not cover share the next.
    pub(super) fn start_if_due(&mut self, storage: &mut Storage, health: &Health, now: Now) {
        if self.is_running || health.is_failed() {
            return;
        }
        let overdue = self.undurable_since.is_some_and(|since| now.mono >= since + SELF_FLUSH_AFTER);
        let expected = std::mem::take(&mut self.expected);
        if self.waiters.is_empty() && !overdue && !expected && self.undurable < UNDURABLE_MAX {
            return;
        }
        self.is_running = true;
        self.covers = self.answered_lsn;
        self.undurable = 0;
        let waiters = std::mem::take(&mut self.waiters);
        storage.submit(Pending::Flush { waiters, issued: now.mono }, StoreRequest::Flush);
    }
}
