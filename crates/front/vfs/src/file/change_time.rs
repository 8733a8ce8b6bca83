//! The change time of a file as a stateless front end shows it. Design: `docs/design/files.md`, "Change times".
//!
//! A write gets its change time when it is answered, and its report stores that very time. So the time rises with each
//! change, whatever the clocks say, and does not move otherwise.

use std::cell::Cell;

#[derive(Default)]
pub(crate) struct ChangeTime {
    /// The highest that the metadata servers were seen to have.
    stored_ns: Cell<u64>,
    /// That of the last change made here.
    local_ns: Cell<u64>,
    /// That of the last update sent from here.
    sent_ns: Cell<u64>,
}

impl ChangeTime {
    pub fn get(&self) -> u64 {
        self.stored_ns.get().max(self.local_ns.get())
    }

    pub fn is_unreported(&self) -> bool {
        self.local_ns.get() > self.stored_ns.get()
    }

    fn next(&self, now_ns: u64) -> u64 {
        now_ns.max(self.get().max(self.sent_ns.get()).saturating_add(1))
    }

    pub fn forget_local_change(&self) {
        self.local_ns.set(0);
    }

    pub fn note_change(&self, now_ns: u64) {
        self.local_ns.set(self.next(now_ns));
    }

    /// Takes in a time from the metadata servers. Another's change must neither hide one made here nor hide behind it.
    pub fn observe(&self, stored_ns: u64) {
        let before_ns = self.stored_ns.get();
        let local_ns = self.local_ns.get();
        if stored_ns > before_ns && self.is_unreported() && stored_ns != self.sent_ns.get() {
            let is_first_look = before_ns == 0;
            self.local_ns.set(local_ns.saturating_add((!is_first_look).into()).max(stored_ns.saturating_add(1)));
        }
        self.stored_ns.set(before_ns.max(stored_ns));
    }

    /// The time for an update to store. With `changed_ns`, the update is a change itself.
    pub fn send(&self, changed_ns: Option<u64>) -> u64 {
        self.sent_ns.set(changed_ns.map_or(self.get(), |now_ns| self.next(now_ns)));
        self.sent_ns.get()
    }

    /// Takes in the answer to that update.
    pub fn confirm(&self, stored_ns: u64) {
        if self.local_ns.get() <= self.sent_ns.get() {
            self.stored_ns.set(self.stored_ns.get().max(stored_ns));
        }
        self.observe(stored_ns);
    }
}

/// What an update of attributes is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Update {
    /// It tells of earlier changes.
    Report,
    Change,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored_at(stored_ns: u64) -> ChangeTime {
        let time = ChangeTime::default();
        time.observe(stored_ns);
        time
    }

    #[test]
    fn it_rises_with_each_write_and_not_with_a_report_whether_the_clock_is_behind_or_ahead() {
        for (now_ns, first) in [(5, 101), (500, 500)] {
            let time = stored_at(100);
            time.note_change(now_ns);
            assert_eq!((time.get(), time.send(None)), (first, first));
            time.note_change(now_ns);
            time.observe(first);
            time.confirm(first);
            assert_eq!((time.get(), time.is_unreported()), (first + 1, true));
            time.confirm(time.send(None));
            assert_eq!((time.get(), time.is_unreported()), (first + 1, false));
        }
    }

    #[test]
    fn a_write_shows_although_the_stored_time_was_unknown_and_is_ahead() {
        let time = ChangeTime::default();
        time.note_change(5);
        time.observe(100);
        assert_eq!((time.get(), time.is_unreported()), (101, true));
    }

    #[test]
    fn a_change_of_attributes_shows_beside_an_unreported_write() {
        let time = stored_at(100);
        time.note_change(500);
        time.observe(101);
        assert_eq!(time.get(), 501, "by a host whose clock is behind");
        time.confirm(time.send(Some(500)));
        assert_eq!((time.get(), time.is_unreported()), (502, false), "from here");
    }
}
