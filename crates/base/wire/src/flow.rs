//! Flow control: how many bytes may be asked of a link, and how far they have come. Design: `docs/design/overload.md`.

use crate::frame::FRAME_PAYLOAD_MAX;
use cairn_types::{Duration, Instant};

/// A link with more unsent bytes is closed, unless its process has chosen another limit.
pub const OUTPUT_MAX: usize = 64 << 20;
/// The largest [`Window`], in bytes.
pub const WINDOW_MAX: usize = 16 << 20;
/// The most that one request and its answer count in a window, in bytes.
pub const REQUEST_MAX: usize = 2 * FRAME_PAYLOAD_MAX;
// Whoever keeps to a window never fills its own output, nor that of its peer.
const _: () = assert!(2 * (WINDOW_MAX + REQUEST_MAX) < OUTPUT_MAX);

/// A window is what its link has lately delivered in this time.
const HORIZON: Duration = Duration::from_secs(1);

/// The counters of a link's transport, in bytes. They include its overhead, so only changes are exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// What the peer's host has acknowledged since the link came up.
    pub acknowledged: u64,
    /// What was sent and is not acknowledged, whether it has left this process or not.
    pub unacknowledged: u64,
    /// What has arrived since the link came up, parts of frames included.
    pub received: u64,
}

/// The place of one request in a [`Window`].
#[derive(Debug)]
#[must_use = "it is given back by `Window::answered` or `Window::cancel`"]
pub struct Ticket {
    sent: Instant,
    size: usize,
    /// [`Window::answered_bytes`] at that time.
    answered_before: u64,
}

/// Limits the bytes of unanswered requests, and of their expected answers, to about a second of the measured rate.
///
/// It grows by the size of each prompt answer, as TCP does in slow start. One request may always go, however large.
#[derive(Debug)]
pub struct Window {
    size_min: usize,
    size: usize,
    in_flight: usize,
    answered_bytes: u64,
}

impl Window {
    /// A window of `size` bytes that never shrinks below `size_min`.
    pub fn new(size_min: usize, size: usize) -> Self {
        assert!(0 < size_min && size_min <= size && size <= WINDOW_MAX, "a window of {size_min} to {size} bytes");
        Self { size_min, size, in_flight: 0, answered_bytes: 0 }
    }

    /// Its present size in bytes.
    pub fn size(&self) -> usize {
        self.size
    }

    /// True when another request may be sent.
    pub fn is_open(&self) -> bool {
        self.in_flight < self.size
    }

    /// Counts a request that is sent now.
    pub fn take(&mut self, now: Instant, size: usize) -> Ticket {
        assert!(self.is_open(), "a request beyond the window: {} of {} bytes", self.in_flight, self.size);
        assert!(size <= REQUEST_MAX, "a request of {size} bytes");
        self.in_flight += size;
        Ticket { sent: now, size, answered_before: self.answered_bytes }
    }

    /// Takes an answered request out, and adapts the size to the time that it took.
    pub fn answered(&mut self, now: Instant, ticket: Ticket) {
        self.answered_bytes += ticket.size as u64;
        // The largest window stays so after a prompt answer.
        if self.size == WINDOW_MAX && now < ticket.sent + HORIZON {
            return self.cancel(ticket);
        }
        let took = now.saturating_since(ticket.sent);
        let bytes = self.answered_bytes - ticket.answered_before;
        let fitting = u128::from(bytes) * HORIZON.as_nanos() / took.as_nanos().max(1);
        let fitting = usize::try_from(fitting).unwrap_or(usize::MAX).clamp(self.size_min, WINDOW_MAX);
        if took < HORIZON {
            self.size = self.size.max(fitting.min(self.size + ticket.size));
        } else if ticket.size > 0 {
            self.size = self.size.min(fitting);
        }
        self.cancel(ticket);
    }

    /// Takes a request out that will get no answer.
    pub fn cancel(&mut self, ticket: Ticket) {
        self.in_flight = self.in_flight.checked_sub(ticket.size).expect("a ticket is of this window");
    }

    /// The link has failed. The next one begins with the smallest window, so that a retry adds little to the load.
    pub fn collapse(&mut self) {
        self.size = self.size_min;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Keeps the window full for 2,000 answers on a link of `rate` bytes a second. Returns the last one's latency.
    fn drive(window: &mut Window, now: &mut Instant, rate: u64, size: usize) -> Duration {
        let mut sent = VecDeque::new();
        let mut latency = Duration::ZERO;
        for _ in 0..2000 {
            while window.is_open() {
                sent.push_back(window.take(*now, size));
            }
            let ticket = sent.pop_front().unwrap();
            *now = *now + Duration::from_nanos(size as u64 * 1_000_000_000 / rate);
            latency = now.saturating_since(ticket.sent);
            window.answered(*now, ticket);
        }
        sent.into_iter().for_each(|ticket| window.cancel(ticket));
        latency
    }

    #[test]
    fn a_window_follows_the_rate_of_its_link_in_both_directions() {
        let mut window = Window::new(64 << 10, 64 << 10);
        let mut now = Instant(0);
        for rate in [1 << 30, 250_000, 4 << 20, 100_000] {
            let latency = drive(&mut window, &mut now, rate, 32 << 10);
            let fitting = (rate as usize).min(WINDOW_MAX);
            assert!(window.size().abs_diff(fitting) <= fitting / 8, "{} at {rate}", window.size());
            assert!(latency < HORIZON * 3 / 2, "{latency:?} at {rate}");
        }
    }

    #[test]
    fn one_request_always_goes_and_a_failure_leaves_room_for_little() {
        let mut window = Window::new(4096, WINDOW_MAX);
        window.collapse();
        let ticket = window.take(Instant(0), 1 << 20);
        assert!(!window.is_open());
        window.answered(Instant(0) + Duration::from_secs(600), ticket);
        assert_eq!((window.is_open(), window.size()), (true, 4096));
    }
}
