//! Runs the periodic tasks less often while nothing happens. Wake-ups are most of what an idle server costs.

use cairn_types::{Duration, Instant};
use cairn_wire::Now;

const BUSY_PERIOD: Duration = Duration::from_millis(100);
pub(crate) const IDLE_PERIOD: Duration = Duration::from_millis(200);
/// The server is idle after this long without activity.
const IDLE_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct IdleTimer {
    idle_from: Instant,
}

impl IdleTimer {
    pub fn note_activity(&mut self, now: Now) {
        self.idle_from = now.mono + IDLE_AFTER;
    }

    /// The interval between two runs of the periodic tasks.
    pub fn period(&self, now: Now) -> Duration {
        if now.mono < self.idle_from { BUSY_PERIOD } else { IDLE_PERIOD }
    }
}
