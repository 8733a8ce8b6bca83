//! The changes of one file's content: those in flight, those behind a truncation, and how many are durable.

use super::lease::Lease;
use crate::Errno;
use crate::core::Later;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};

/// What lies past EOF (F6).
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Tail {
    /// It is zero, or is being zeroed.
    #[default]
    Settled,
    Stale,
    /// Zeroing it has failed, so the file must not grow.
    Unzeroed(Errno),
}

#[derive(Default)]
pub(crate) struct Writes {
    /// The offset and length of each write in flight.
    in_flight: RefCell<Vec<(u64, u64)>>,
    append_end: Cell<u64>,
    tail: Cell<Tail>,
    /// Truncations in progress. Zeroing a stale tail counts as one.
    truncations: Cell<u32>,
    /// The kernel sends no change during a truncation, unless its caller was killed.
    after_truncations: RefCell<Vec<Later>>,
    answered: Cell<u64>,
    flushed: Cell<u64>,
    losses: Cell<u64>,
    told_losses: Cell<u64>,
}

pub(crate) struct WriteInFlight<'a> {
    writes: &'a Writes,
    write: (u64, u64),
}

impl Drop for WriteInFlight<'_> {
    fn drop(&mut self) {
        let mut in_flight = self.writes.in_flight.borrow_mut();
        let index = in_flight.iter().position(|other| *other == self.write).expect("the write is in flight");
        in_flight.swap_remove(index);
    }
}

impl Writes {
    pub fn check(&self, inode: InodeId, lease: &Lease) {
        let count = self.in_flight.borrow().len();
        assert!(count <= lease.in_flight() as usize, "F2: a write could change the size of {inode} after its lease");
        assert!(self.flushed.get() <= self.answered(), "{inode} counts an unanswered write as durable");
        let has_waiters = !self.after_truncations.borrow().is_empty();
        assert!(self.is_truncating() || !has_waiters, "F2: a change of {inode} waits for no truncation");
    }

    /// Asserts that a write may begin.
    pub fn check_writable(&self, inode: InodeId) {
        assert!(!self.is_truncating(), "F2: a write to {inode} overtakes a truncation");
        assert!(!self.has_stale_tail(), "F6: {inode} is written before its end is zeroed");
    }

    pub fn note_new_lease(&self, size: u64, tail: Tail) {
        self.reset_appends(size);
        self.tail.set(tail);
    }

    pub fn has_stale_tail(&self) -> bool {
        self.tail.get() == Tail::Stale
    }

    /// Returns true if the caller has to zero the tail.
    pub fn take_stale_tail(&self) -> bool {
        let is_stale = self.has_stale_tail();
        if is_stale {
            self.tail.set(Tail::Settled);
        }
        is_stale
    }

    pub fn note_unzeroed_tail(&self, errno: Errno) {
        self.tail.set(Tail::Unzeroed(errno));
    }

    /// Why the tail could not be zeroed. The next change tries again.
    pub fn take_tail_failure(&self) -> Option<Errno> {
        let Tail::Unzeroed(errno) = self.tail.get() else { return None };
        self.tail.set(Tail::Stale);
        Some(errno)
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight.borrow().is_empty()
    }

    /// Counts a write as in flight until the result is dropped.
    pub fn track(&self, write: (u64, u64)) -> WriteInFlight<'_> {
        self.in_flight.borrow_mut().push(write);
        WriteInFlight { writes: self, write }
    }

    pub fn coming_end(&self, size: u64) -> u64 {
        self.in_flight.borrow().iter().map(|(offset, len)| offset + len).fold(size, u64::max)
    }

    /// The ranges past `size` in which a failed write may have left data that no other write replaces. Writes overlap
    /// when a caller was killed, because the kernel then does not wait for its write.
    pub fn stale_ranges_past_eof(&self, size: u64, offset: u64, len: u64) -> Vec<(u64, u64)> {
        let end = offset + len;
        let mut others = self.in_flight.borrow().clone();
        others.sort_unstable();
        others.push((end, 0));
        let mut from = offset.max(size);
        let mut left = Vec::new();
        for (other, len) in others {
            let to = other.min(end);
            if from < to {
                left.push((from, to - from));
            }
            from = from.max(other + len);
        }
        left
    }

    pub fn next_append_offset(&self, size: u64) -> u64 {
        self.append_end.get().max(size)
    }

    pub fn reserve_append(&self, size: u64, len: u64) -> u64 {
        let offset = self.next_append_offset(size);
        self.append_end.set(offset + len);
        offset
    }

    pub fn reset_appends(&self, size: u64) {
        self.append_end.set(size);
    }

    pub fn is_truncating(&self) -> bool {
        self.truncations.get() > 0
    }

    pub fn begin_truncation(&self) {
        self.truncations.update(|count| count + 1);
    }

    pub fn wait_for_truncations(&self, then: Later) {
        self.after_truncations.borrow_mut().push(then);
    }

    #[must_use]
    pub fn end_truncation(&self) -> Vec<Later> {
        self.truncations.update(|count| count - 1);
        if self.is_truncating() { Vec::new() } else { self.after_truncations.take() }
    }

    pub fn answered(&self) -> u64 {
        self.answered.get()
    }

    pub fn note_answered(&self) {
        self.answered.update(|count| count + 1);
    }

    pub fn needs_flush(&self) -> bool {
        self.flushed.get() < self.answered()
    }

    /// Records a successful flush. `answered` is the value of [`Self::answered`] when it began.
    pub fn note_flushed(&self, answered: u64) {
        self.flushed.update(|flushed| flushed.max(answered));
    }

    /// How often a flush has reported lost writes.
    pub fn losses(&self) -> u64 {
        self.losses.get()
    }

    /// How many of the losses some program has heard of. A new handle reports the others, as on Linux.
    pub fn told_losses(&self) -> u64 {
        self.told_losses.get()
    }

    /// Returns true if no program had heard of the last loss.
    pub fn tell_losses(&self) -> bool {
        self.told_losses.replace(self.losses()) != self.losses()
    }

    /// Concurrent flushes report the same loss, so each passes the count at which it began.
    pub fn note_loss(&self, losses_before: u64) {
        self.losses.update(|losses| losses.max(losses_before + 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_failed_write_leaves_past_the_end_does_not_count_where_others_write() {
        let left = |size: u64, others: &[(u64, u64)]| {
            let writes = Writes::default();
            let _in_flight: Vec<_> = others.iter().map(|write| writes.track(*write)).collect();
            writes.stale_ranges_past_eof(size, 50, 150)
        };
        assert_eq!(left(100, &[]), [(100, 100)]);
        assert_eq!(left(100, &[(300, 10), (0, 80)]), [(100, 100)]);
        assert_eq!(left(100, &[(155, 10), (90, 20), (150, 10)]), [(110, 40), (165, 35)]);
        assert!(left(100, &[(0, 1000)]).is_empty());
        assert!(left(200, &[]).is_empty());
    }
}
