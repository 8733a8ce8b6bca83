//! When the metadata servers hear how long the logs of chunk servers are, so that settled writes may leave the tails.
//!
//! A write is settled on the word of its servers. One of them may come back without the end of its log: its disk lied,
//! or it was started from an older copy. While the write is in the tails of the others, the next holder puts it back.
//! Once it has left them, only somebody who knows how long that log was can tell, and the client may have died with the
//! server. So a settled write is *reported* first: the metadata servers have heard of logs that contain it, and turn a
//! shorter one away. Chunk servers are told of the reported mark only (`docs/design/chunk-server.md`, "Lineage").
//!
//! Nothing a user asks for waits for this but giving a lease back. One call at a time speaks for all volumes.

use crate::timers::{Timer, Timers};
use cairn_types::{Duration, Instant};
use std::collections::BTreeSet;

/// What is settled is reported so much later, unless a volume is in a hurry. Each time is a command in the metadata
/// servers' log.
const REPORT_AFTER: Duration = Duration::from_millis(500);

/// See the module.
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
