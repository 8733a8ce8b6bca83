//! Making answered writes durable: one flush of the device at a time, and who waits for it.

use super::{CsCore, Pending};
use crate::links::Caller;
use cairn_store::{StoreError, StoreReply, StoreRequest};
use cairn_types::{Duration, Instant, VolumeId};
use cairn_wire::data::DataStatus;
use cairn_wire::{Effects, Now};

/// Writes answered and not durable are flushed after this time at the latest; with the flush itself it stays within the
/// second that rule 3 of the design allows.
const SELF_FLUSH_AFTER: Duration = Duration::from_millis(750);
/// So many answered and undurable writes are flushed at once.
const UNDURABLE_MAX: u32 = 8192;

/// Who waits for the store to be durable: a client's flush, or a duplicate of a write that asked for durability.
#[derive(Debug)]
pub(super) struct FlushWaiter {
    pub caller: Caller,
    pub volume: VolumeId,
}

/// How far the store's log was answered, how far it is durable, and the flush that brings them together.
#[derive(Default)]
pub(super) struct Flushes {
    pub durable_lsn: u64,
    pub answered_lsn: u64,
    /// Writes answered since the last flush began.
    pub undurable: u32,
    undurable_since: Option<Instant>,
    pub is_running: bool,
    /// Writes answered with a number up to this one were complete when the flush under way began.
    pub covers: u64,
    /// They came while that flush was under way, and it covers what they ask for.
    pub joined: Vec<FlushWaiter>,
    /// Somebody is about to ask for a flush.
    pub expected: bool,
    pub waiters: Vec<FlushWaiter>,
}

impl Flushes {
    /// A write that is not durable is answered.
    pub(super) fn answered(&mut self, now: Instant, lsn: u64) {
        self.answered_lsn = self.answered_lsn.max(lsn);
        self.undurable_since.get_or_insert(now);
    }

    /// At the end of a turn.
    pub(super) fn assert_bound(&self) {
        assert!(self.is_running || self.undurable < UNDURABLE_MAX, "{} writes wait for no flush", self.undurable);
    }

    /// When answered writes are flushed though nobody asks for it.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.undurable_since.filter(|_| !self.is_running).map(|since| since + SELF_FLUSH_AFTER)
    }
}

impl CsCore {
    pub(super) fn on_flushed(
        &mut self,
        waiters: Vec<FlushWaiter>,
        issued: Instant,
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        self.flushes.is_running = false;
        if let Ok(StoreReply::Flushed { lsn }) = result {
            self.flushes.durable_lsn = self.flushes.durable_lsn.max(lsn);
            self.flushes.undurable_since = (self.flushes.answered_lsn > self.flushes.durable_lsn).then_some(issued);
        }
        let ok = self.failed.is_none();
        let joined = std::mem::take(&mut self.flushes.joined);
        for waiter in waiters.into_iter().chain(joined) {
            if ok {
                self.answer_ok(waiter.caller, waiter.volume, out)
            } else {
                self.refuse(waiter.caller, DataStatus::DiskFailed, 0, out)
            }
        }
    }

    /// Starts a device flush when somebody waits for one or is about to, or answered writes have been undurable for
    /// long enough. One runs at a time, so everybody who comes while it runs, and is not covered by it, shares the
    /// next.
    pub(super) fn flush_if_due(&mut self, now: Now) {
        if self.flushes.is_running || self.failed.is_some() {
            return;
        }
        let overdue = self.flushes.undurable_since.is_some_and(|since| now.mono >= since + SELF_FLUSH_AFTER);
        let expected = std::mem::take(&mut self.flushes.expected);
        if self.flushes.waiters.is_empty() && !overdue && !expected && self.flushes.undurable < UNDURABLE_MAX {
            return;
        }
        self.flushes.is_running = true;
        self.flushes.covers = self.flushes.answered_lsn;
        self.flushes.undurable = 0;
        let waiters = std::mem::take(&mut self.flushes.waiters);
        self.submit(Pending::Flush { waiters, issued: now.mono }, StoreRequest::Flush);
    }
}
