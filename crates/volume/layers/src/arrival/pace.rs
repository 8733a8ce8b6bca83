//! How much the copy asks of the source at a time, so that the reads of guests do not queue behind it.

use crate::blocks::PIECE;
use cairn_types::{BLOCK_SIZE_U64, Duration, Instant};
use std::cell::Cell;

const PIECE_SIZE: u64 = PIECE * BLOCK_SIZE_U64;
/// Most bytes in flight while no guest reads, and most reads while one does.
const WINDOW_MAX: u64 = 8 * PIECE_SIZE;
const DEPTH_MAX: u64 = 32;
/// How long the first read of a guest may queue behind the copy.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(100);
/// A guest that has read within this time is likely to read again.
const GUEST_LINGER: Duration = Duration::from_millis(200);

pub(super) struct Pace {
    /// Bytes of a read while guests read.
    small_size: u64,
    bandwidth_limit: u64,
    guests_until: Cell<Instant>,
    /// The shortest time that reading and storing a small piece has taken.
    fastest: Cell<Option<Duration>>,
    /// Bytes in flight while no guest reads.
    window: Cell<u64>,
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
            window: Cell::new(small_size),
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
        let has_queued = took > QUEUE_TIME_MAX + 2 * self.fastest.get().unwrap_or_default();
        let window = if has_queued { self.window.get().saturating_sub(size / 2) } else { self.window.get() + size };
        self.window.set(window.clamp(self.small_size, WINDOW_MAX));
    }

    /// The blocks of the next read, and how many reads may be in flight with it.
    ///
    /// Beside guests, the copy keeps twice as much in flight as its rate needs on an idle path. That lets the rate grow
    /// until the path is full, and then queues one more round trip.
    pub fn next(&self, now: Instant) -> (u64, usize) {
        if now >= self.guests_until.get() && self.bandwidth_limit == 0 {
            let size = (self.window.get() / 8).next_power_of_two().clamp(self.small_size, PIECE_SIZE);
            return (size / BLOCK_SIZE_U64, (self.window.get() / size) as usize);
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
        pace.note_guest(Instant(1));
        assert_eq!(pace.next(Instant(2)), (16, 1));
        pace.note_piece(SMALL, Duration::from_millis(10));
        pace.note_piece(SMALL, Duration::from_millis(30));
        pace.rate.set(250 * SMALL);
        assert_eq!(pace.next(Instant(2)), (16, 5));
        assert_eq!(pace.next(Instant(1) + GUEST_LINGER), (16, 3));
    }

    #[test]
    fn alone_the_copy_fills_a_fast_path_and_keeps_the_queue_of_a_slow_one_short() {
        let in_flight_at = |rate: u64| {
            let pace = Pace::new(SMALL, 0);
            let mut in_flight = 0;
            for _ in 0..1000 {
                let (blocks, depth) = pace.next(Instant(1));
                in_flight = blocks * BLOCK_SIZE_U64 * depth as u64;
                pace.note_piece(blocks * BLOCK_SIZE_U64, Duration::from_micros(in_flight * 1_000_000 / rate));
            }
            in_flight
        };
        assert_eq!(in_flight_at(1 << 30), WINDOW_MAX);
        assert!((1 << 19..2 << 20).contains(&in_flight_at(10 << 20)));
    }

    #[test]
    fn a_limit_spaces_the_reads_and_saves_nothing_up() {
        let pace = Pace::new(SMALL, 4 * SMALL);
        let now = Instant(0) + Duration::from_secs(100);
        assert_eq!([0; 3].map(|_| pace.charge(now, SMALL).as_millis()), [0, 250, 500]);
    }
}
