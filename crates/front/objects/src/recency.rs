//! Lets a gateway use one read of the catalog's generation for a moment, instead of asking for each request.
//!
//! A read serves the requests that arrive within [`VALID_FOR`] of its start. Whoever changes the catalog waits longer
//! than that before it answers. So a request still sees every change that was answered before it was sent.

use cairn_types::{Duration, Instant};

const VALID_FOR: Duration = Duration::from_millis(10);
/// From the commit of a change to its answer. The excess is for clocks that run at different rates.
pub const CHANGE_WAIT: Duration = Duration::from_millis(11);
/// The cluster's level is asked for this often, until it is high enough.
const ASK_EVERY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Recency {
    /// No process runs that answers a change without waiting.
    is_allowed: bool,
    asked: Option<Instant>,
    /// When the last read that succeeded was started.
    read: Option<Instant>,
}

impl Recency {
    /// True if the last read serves a request that arrived at that time.
    pub fn covers(&self, arrived: Instant) -> bool {
        self.read.is_some_and(|begun| arrived < begun + VALID_FOR)
    }

    pub fn note_read(&mut self, begun: Instant) {
        self.read = self.is_allowed.then_some(begun);
    }

    /// True if the caller is to ask for the level of the cluster.
    pub fn wants_level(&mut self, now: Instant) -> bool {
        let is_due = !self.is_allowed && self.asked.is_none_or(|at| now >= at + ASK_EVERY);
        if is_due {
            self.asked = Some(now);
        }
        is_due
    }

    pub fn allow(&mut self) {
        self.is_allowed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant(1_000_000_000);

    #[test]
    fn a_read_serves_no_request_that_follows_the_answer_to_a_later_change() {
        let mut recency = Recency::default();
        recency.allow();
        assert!(!recency.covers(START));
        recency.note_read(START);
        assert!(recency.covers(Instant(0)) && recency.covers(START + VALID_FOR / 2));
        // The change is committed just after the read, and the clock of its maker is 5 % fast.
        assert!(!recency.covers(START + CHANGE_WAIT * 100 / 105));
    }

    #[test]
    fn no_read_is_used_again_while_an_earlier_release_may_make_changes() {
        let mut recency = Recency::default();
        recency.note_read(START);
        assert!(!recency.covers(START));
        assert_eq!([START, START, START + ASK_EVERY].map(|now| recency.wants_level(now)), [true, false, true]);
        recency.allow();
        assert!(!recency.covers(START) && !recency.wants_level(START + 10 * ASK_EVERY));
    }
}
