//! Deadlines of the core: one heap, one wake-up asked of the shell at a time.

use cairn_types::{Duration, Instant};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// What to check when a deadline passes. Timers are never cancelled, so each handler checks its own state first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Timer {
    /// The session with the metadata servers.
    Session,
    /// The link to a chunk server.
    Server(u32),
    /// Upkeep of a volume: idle settling, lazy release.
    Volume(u64),
    /// Ask for the lease again.
    Acquire(u64),
    /// Try a chunk again.
    Chunk(u64, u64),
    /// Try a part of an operation again.
    Part(u64, u64),
    /// Ask for the entry of a chunk below its minimum again.
    Minimum(u64, u64),
    /// Send the requests of a flush again.
    Flush(u64, u64, u16),
    /// Begin a reconciliation again.
    Reconcile(u64),
    /// End the wait for the answers to a liveness probe.
    Probe(u64),
    /// Report the log positions that cover the settled writes.
    LogReport,
    /// Look for leases to give back.
    Idle,
    /// Shutting down has taken long enough.
    Shutdown,
    /// Act on the recalls of files that this client has removed.
    Removed,
    /// Look for reads that are late.
    LateReads,
    /// A probe ends, or a report on the network is due.
    Network,
}

#[derive(Default)]
pub(crate) struct Timers {
    heap: BinaryHeap<Reverse<(Instant, u64, Timer)>>,
    count: u64,
    asked: Option<Instant>,
}

impl Timers {
    /// Fires `timer` once, `after` from `now`.
    pub(crate) fn after(&mut self, now: Instant, after: Duration, timer: Timer) {
        self.count += 1;
        self.heap.push(Reverse((now + after, self.count, timer)));
    }

    /// The next timer that is due.
    pub(crate) fn due(&mut self, now: Instant) -> Option<Timer> {
        if self.heap.peek()?.0.0 > now {
            return None;
        }
        self.heap.pop().map(|Reverse((_, _, timer))| timer)
    }

    /// Notes that the requested wake-up has happened.
    pub(crate) fn woken(&mut self) {
        self.asked = None;
    }

    /// The next wake-up, unless the shell has been asked for it already.
    pub(crate) fn next_wake_request(&mut self) -> Option<Instant> {
        let at = self.heap.peek()?.0.0;
        if self.asked.is_some_and(|asked| asked <= at) {
            return None;
        }
        self.asked = Some(at);
        Some(at)
    }
}
