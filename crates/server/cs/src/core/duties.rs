//! When the background duties of a chunk server are visited.
//!
//! A turn that follows only reads and writes of clients is *short*: it serves those and leaves the duties alone. Any
//! other event makes the next turn a full one, and so does the time.

use cairn_types::{Duration, Instant};

/// While clients keep the server busy, a turn is full this long after the last full one.
const VISIT_EVERY: Duration = Duration::from_millis(10);
/// A read or write may give a duty work, so a short turn is followed by a full one within this time.
const DELAY_MAX: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Duties {
    /// Turns are short before this time.
    rest_until: Instant,
    visited_at: Instant,
    /// A request or a disk's answer has come since the last turn. Any other turn follows a call of the shell.
    has_traffic: bool,
}

impl Duties {
    /// Something other than a client's read or write has happened.
    pub(super) fn wake(&mut self) {
        self.rest_until = Instant(0);
    }

    pub(super) fn note_traffic(&mut self) {
        self.has_traffic = true;
    }

    /// True if this turn is to visit them.
    pub(super) fn take_due(&mut self, now: Instant) -> bool {
        let is_due = !std::mem::take(&mut self.has_traffic) || now >= self.rest_until;
        if is_due {
            self.visited_at = now;
            self.rest_until = now + VISIT_EVERY;
        }
        is_due
    }

    /// When the timer must fire after a short turn.
    pub(super) fn wake_at(&self) -> Instant {
        self.visited_at + DELAY_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_turns_that_follow_traffic_alone_are_short_and_only_for_a_while() {
        let mut duties = Duties::default();
        let mut turn = |ms: u64, before: fn(&mut Duties)| {
            before(&mut duties);
            (duties.take_due(Instant(ms * 1_000_000)), duties.wake_at().0 / 1_000_000)
        };
        assert_eq!(turn(100, Duties::note_traffic), (true, 150));
        assert_eq!(turn(109, Duties::note_traffic), (false, 150));
        assert_eq!(turn(110, Duties::note_traffic), (true, 160));
        assert_eq!(turn(111, |_| ()), (true, 161));
        let both = |duties: &mut Duties| {
            duties.wake();
            duties.note_traffic();
        };
        assert_eq!(turn(112, both), (true, 162));
    }
}
