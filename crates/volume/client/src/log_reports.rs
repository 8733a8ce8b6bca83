//! Schedules the reports of chunk server log lengths to the metadata servers, after which settled writes may leave the
//! tails.
//!
//! A write is settled when its servers confirm that it is durable. A server may later restart without the end of its
//! log, because its disk acknowledged a flush that it did not perform, or because it was started from an older copy of
//! its directory. While the write is in the tails of the other replicas, the next holder restores it. After that, the
//! loss can be detected only from the earlier length of the log, and the client that knew it may have crashed with the
//! server. So a settled write is first *reported*: the metadata servers record log lengths that include it, and reject
//! a server with a shorter log. Chunk servers receive only the reported mark (`docs/design/chunk-server.md`,
//! "Lineage").
//!
//! The only user operation that waits for a report is releasing a lease. One call is in flight at a time, and it covers
//! all volumes.

use crate::timers::{Timer, Timers};
use cairn_types::{Duration, Instant};
use std::collections::BTreeSet;

/// The delay of a report that is not urgent. It batches reports, because each is an entry in the metadata log.
const REPORT_AFTER: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct LogReports {
    /// Volumes with settled writes that are not reported, by key.
    waiting: BTreeSet<u64>,
    is_due: bool,
    is_armed: bool,
    /// A call is under way.
    is_asked: bool,
}

impl LogReports {
    /// A volume has settled writes that are not reported.
    pub(crate) fn want(&mut self, now: Instant, timers: &mut Timers, key: u64, is_urgent: bool) {
        self.waiting.insert(key);
        self.is_due |= is_urgent;
        if !std::mem::replace(&mut self.is_armed, true) {
            timers.after(now, REPORT_AFTER, Timer::LogReport);
        }
    }

    pub(crate) fn on_timer(&mut self) {
        self.is_armed = false;
        self.is_due = !self.waiting.is_empty();
    }

    /// The volumes to call for, if it is time to; [`LogReports::answered`] has to follow.
    pub(crate) fn begin(&mut self) -> Option<BTreeSet<u64>> {
        if self.is_asked || !std::mem::take(&mut self.is_due) {
            return None;
        }
        self.is_asked = true;
        Some(std::mem::take(&mut self.waiting))
    }

    pub(crate) fn answered(&mut self) {
        self.is_asked = false;
    }
}
