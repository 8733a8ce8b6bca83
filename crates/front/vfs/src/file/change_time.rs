//! The change time of a file as a stateless front end shows it. Design: `docs/design/files.md`, "Change times".
//!
//! A write gets its change time when it is answered, and its report stores that very time. So the time rises with each
//! change, whatever the clocks say, and does not move otherwise.

use cairn_types::Timestamp;
use std::cell::Cell;
use std::time::Duration;

/// The smallest difference between two change times.
const STEP: Duration = Duration::from_nanos(1);

#[derive(Default)]
pub(crate) struct ChangeTime {
    /// The latest change time seen from the metadata servers.
    stored: Cell<Timestamp>,
    /// The time of this mount's last change.
    local: Cell<Timestamp>,
    /// The time in this mount's last update.
    sent: Cell<Timestamp>,
}

impl ChangeTime {
    pub fn get(&self) -> Timestamp {
        self.stored.get().max(self.local.get())
    }

    pub fn is_unreported(&self) -> bool {
        self.local.get() > self.stored.get()
    }

    fn next(&self, now: Timestamp) -> Timestamp {
        let latest = self.get().max(self.sent.get());
        now.max(latest + STEP)
    }

    pub fn forget_local_change(&self) {
        self.local.set(Timestamp::EPOCH);
    }

    pub fn note_change(&self, now: Timestamp) {
        self.local.set(self.next(now));
    }

    /// Records a time from the metadata servers. If another client has changed the file while a local change is
    /// unreported, the result rises above both.
    pub fn observe(&self, stored: Timestamp) {
        let before = self.stored.get();
        let local = self.local.get();
        if stored > before && self.is_unreported() && stored != self.sent.get() {
            let is_first_observation = before == Timestamp::EPOCH;
            let raised = if is_first_observation { local } else { local + STEP };
            self.local.set(raised.max(stored + STEP));
        }
        self.stored.set(before.max(stored));
    }

    /// The time for an update to store. With `changed_at`, the update is a change itself.
    pub fn send(&self, changed_at: Option<Timestamp>) -> Timestamp {
        self.sent.set(changed_at.map_or(self.get(), |now| self.next(now)));
        self.sent.get()
    }

    /// Records the reply to the last update.
    pub fn confirm(&self, stored: Timestamp) {
        if self.local.get() <= self.sent.get() {
            self.stored.set(self.stored.get().max(stored));
        }
        self.observe(stored);
    }
}

/// What an update of attributes is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Update {
    /// It reports earlier changes, and is not a change itself.
    Report,
    Change,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(nanos: u64) -> Timestamp {
        Timestamp::from_nanos(nanos)
    }

    fn stored_at(stored: Timestamp) -> ChangeTime {
        let time = ChangeTime::default();
        time.observe(stored);
        time
    }

    #[test]
    fn it_rises_with_each_write_and_not_with_a_report_whether_the_clock_is_behind_or_ahead() {
        for (now, first) in [(at(5), at(101)), (at(500), at(500))] {
            let time = stored_at(at(100));
            time.note_change(now);
            assert_eq!((time.get(), time.send(None)), (first, first));
            time.note_change(now);
            time.observe(first);
            time.confirm(first);
            assert_eq!((time.get(), time.is_unreported()), (first + STEP, true));
            time.confirm(time.send(None));
            assert_eq!((time.get(), time.is_unreported()), (first + STEP, false));
        }
    }

    #[test]
    fn a_write_shows_although_the_stored_time_was_unknown_and_is_ahead() {
        let time = ChangeTime::default();
        time.note_change(at(5));
        time.observe(at(100));
        assert_eq!((time.get(), time.is_unreported()), (at(101), true));
    }

    #[test]
    fn a_change_of_attributes_shows_beside_an_unreported_write() {
        let time = stored_at(at(100));
        time.note_change(at(500));
        time.observe(at(101));
        assert_eq!(time.get(), at(501), "by a host whose clock is behind");
        time.confirm(time.send(Some(at(500))));
        assert_eq!((time.get(), time.is_unreported()), (at(502), false), "from here");
    }
}
