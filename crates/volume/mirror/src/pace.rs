//! How fast a catch-up may use its link: within a limit, and without a queue in which writes and heartbeats would wait.

use cairn_types::{Duration, Instant};
use cairn_wire::flow::{Ticket, Window};

/// The most bytes that are copied or compared with one request.
pub(crate) const PIECE_SIZE_MAX: u64 = 512 << 10;
/// Pieces are multiples of this.
const PIECE_SIZE_MIN: u64 = 32 << 10;
const WINDOW_MIN: usize = 2 * PIECE_SIZE_MIN as usize;
/// A [`Window`] queues one second of data. A catch-up runs its window on a clock this many times as fast, to queue
/// less.
const CLOCK_FACTOR: u64 = 4;
/// From this round trip on, one piece at a time leaves the link idle, and its window does not grow.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(100);
/// How much of a pause a limited transfer makes up for.
const BURST: Duration = Duration::from_millis(200);
/// The unit of a balance, chosen so that nanoseconds times bytes per second needs no division.
const NANOBYTES_PER_BYTE: i128 = 1_000_000_000;

/// Keeps a transfer to a rate. A new rate also applies to the bytes that are still being waited for.
#[derive(Debug, Default)]
pub struct Throttle {
    /// Bytes per second; 0 for no limit.
    rate: u64,
    /// In billionths of a byte. It is negative while the transfer must wait.
    balance: i128,
    updated: Option<Instant>,
}

impl Throttle {
    /// Sets the rate in bytes per second; 0 for no limit.
    pub fn set_rate(&mut self, now: Instant, rate: u64) {
        self.refill(now);
        self.rate = rate;
    }

    /// Counts bytes that were sent.
    pub fn charge(&mut self, now: Instant, size: u64) {
        self.refill(now);
        self.balance -= i128::from(size) * NANOBYTES_PER_BYTE;
    }

    /// How long the next bytes must wait at the present rate.
    pub fn wait(&mut self, now: Instant) -> Duration {
        self.refill(now);
        let wait_ns = (-self.balance).max(0).unsigned_abs().div_ceil(u128::from(self.rate.max(1)));
        Duration::from_nanos(u64::try_from(wait_ns).unwrap_or(u64::MAX))
    }

    fn refill(&mut self, now: Instant) {
        let passed = now.saturating_since(self.updated.replace(now).unwrap_or(now));
        let earned = |time: Duration| i128::from(self.rate).saturating_mul(time.as_nanos() as i128);
        self.balance = if self.rate == 0 { 0 } else { self.balance.saturating_add(earned(passed)).min(earned(BURST)) };
    }
}

/// The place of a piece in the window.
pub(crate) struct Permit {
    ticket: Ticket,
    /// The most bytes of data that the piece may carry.
    pub size: u64,
}

pub(crate) struct Pace {
    /// Other mirrors are using the link.
    pub is_queued: bool,
    pub throttle: Throttle,
    window: Window,
    /// The shortest round trip on this link, which is no sign of a queue.
    round_trip: Option<Duration>,
}

impl Default for Pace {
    fn default() -> Self {
        let window = Window::new(WINDOW_MIN, WINDOW_MIN);
        Self { is_queued: false, throttle: Throttle::default(), window, round_trip: None }
    }
}

fn fast(now: Instant) -> Instant {
    Instant(now.0.saturating_mul(CLOCK_FACTOR))
}

impl Pace {
    pub(crate) fn note_round_trip(&mut self, time: Duration) {
        self.round_trip = Some(self.round_trip.map_or(time, |best| best.min(time)));
    }

    pub(crate) fn has_long_round_trip(&self) -> bool {
        self.round_trip.is_some_and(|time| time >= LONG_ROUND_TRIP)
    }

    /// Admits a piece of at most `wanted` bytes, if the window and the limit have room.
    pub(crate) fn admit(&mut self, now: Instant, wanted: u64) -> Option<Permit> {
        if !self.window.is_open() || !self.throttle.wait(now).is_zero() {
            return None;
        }
        let by_rate = if self.throttle.rate == 0 { u64::MAX } else { self.throttle.rate / 8 };
        let size = (self.window.size() as u64 / 2).min(by_rate).clamp(PIECE_SIZE_MIN, PIECE_SIZE_MAX);
        let size = (size - size % PIECE_SIZE_MIN).min(wanted);
        Some(Permit { ticket: self.window.take(fast(now), size as usize), size })
    }

    /// The secondary has the data of a piece.
    pub(crate) fn answered(&mut self, now: Instant, permit: Permit) {
        let round_trip_ns = self.round_trip.unwrap_or_default().as_nanos() as u64;
        self.window.answered(fast(Instant(now.0.saturating_sub(round_trip_ns))), permit.ticket);
    }

    /// A piece has ended without data on the link, so it says nothing about the rate.
    pub(crate) fn cancel(&mut self, permit: Permit) {
        self.window.cancel(permit.ticket);
    }

    pub(crate) fn lose_link(&mut self) {
        self.window.collapse();
        self.round_trip = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_rate_shortens_the_wait_for_bytes_that_were_already_sent() {
        let mut throttle = Throttle::default();
        let now = Instant(0);
        throttle.set_rate(now, 1000);
        throttle.charge(now, 8000);
        assert_eq!(throttle.wait(now + Duration::from_secs(2)), Duration::from_secs(6));
        throttle.set_rate(now + Duration::from_secs(2), 6000);
        assert_eq!(throttle.wait(now + Duration::from_secs(2)), Duration::from_secs(1));
        throttle.set_rate(now + Duration::from_secs(2), 0);
        assert_eq!(throttle.wait(now + Duration::from_secs(2)), Duration::ZERO);
    }

    #[test]
    fn a_long_pause_earns_only_a_short_burst() {
        let mut throttle = Throttle::default();
        let later = Instant(0) + Duration::from_secs(3600);
        throttle.set_rate(Instant(0), 1000);
        throttle.charge(later, 1200);
        assert_eq!(throttle.wait(later), Duration::from_secs(1));
    }
}
