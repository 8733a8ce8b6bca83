//! How much the copy asks of the source at a time, so that the reads of guests do not queue behind it.

use crate::blocks::PIECE;
use cairn_types::{BLOCK_SIZE_U64, Duration, Instant};
use std::cell::Cell;

/// Reads in flight while no guest reads, and the most while one does.
const DEPTH_ALONE: usize = 8;
const DEPTH_MAX: u64 = 32;
/// A guest that has read within this time is likely to read again.
const GUEST_LINGER: Duration = Duration::from_millis(200);

pub(super) struct Pace {
    /// Bytes of a read while guests read.
    small_size: u64,
    bandwidth_limit: u64,
    guests_until: Cell<Instant>,
    /// The shortest time that reading and storing a small piece has taken.
    fastest: Cell<Option<Duration>>,
    /// When the bytes so far have had their time.
    paid: Cell<Instant>,
    /// Bytes per second, lately.
    pub rate: Cell<u64>,
}

impl Pace {
    pub fn new(small_size: u64, bandwidth_limit: u64) -> Self {
        let never = Cell::new(Instant(0));
        Self {
            small_size,
            bandwidth_limit,
            guests_until: never.clone(),
            fastest: Cell::new(None),
            paid: never,
            rate: Cell::new(0),
        }
    }

    pub fn note_guest(&self, now: Instant) {
        self.guests_until.set(now + GUEST_LINGER);
    }

    pub fn note_piece(&self, size: u64, took: Duration) {
        if size == self.small_size {
            self.fastest.set(Some(self.fastest.get().map_or(took, |fastest| fastest.min(took))));
        }
    }

    /// The blocks of the next read, and how many reads may be in flight with it.
    ///
    /// Beside guests, the copy keeps twice as much in flight as its rate needs on an idle path. That lets the rate grow
    /// until the path is full, and then queues one more round trip.
    pub fn next(&self, now: Instant) -> (u64, usize) {
        if now >= self.guests_until.get() && self.bandwidth_limit == 0 {
            return (PIECE, DEPTH_ALONE);
        }
        let needed = self.rate.get() as f64 * self.fastest.get().unwrap_or_default().as_secs_f64();
        let depth = (2.0 * needed / self.small_size as f64).ceil() as u64;
        (self.small_size / BLOCK_SIZE_U64, depth.clamp(1, DEPTH_MAX) as usize)
    }

    /// Counts a read against the limit, and returns how long it must wait.
    pub fn charge(&self, now: Instant, size: u64) -> Duration {
        if self.bandwidth_limit == 0 {
            return Duration::ZERO;
        }
        let start = self.paid.get().max(now);
        self.paid.set(start + Duration::from_secs_f64(size as f64 / self.bandwidth_limit as f64));
        start.saturating_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: u64 = 64 << 10;

    #[test]
    fn beside_a_guest_the_copy_keeps_twice_the_capacity_of_the_path_in_flight() {
        let pace = Pace::new(SMALL, 0);
        assert_eq!(pace.next(Instant(1)), (PIECE, DEPTH_ALONE));
        pace.note_guest(Instant(1));
        assert_eq!(pace.next(Instant(2)), (16, 1));
        pace.note_piece(SMALL, Duration::from_millis(10));
        pace.note_piece(SMALL, Duration::from_millis(30));
        pace.rate.set(250 * SMALL);
        assert_eq!(pace.next(Instant(2)), (16, 5));
        assert_eq!(pace.next(Instant(1) + GUEST_LINGER), (PIECE, DEPTH_ALONE));
    }

    #[test]
    fn a_limit_spaces_the_reads_and_saves_nothing_up() {
        let pace = Pace::new(SMALL, 4 * SMALL);
        let now = Instant(0) + Duration::from_secs(100);
        assert_eq!([0; 3].map(|_| pace.charge(now, SMALL).as_millis()), [0, 250, 500]);
    }
}
