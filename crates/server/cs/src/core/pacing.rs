//! How much rebuild data may be in flight on this server, controlled by the latency of its clients.
//!
//! Client requests are measured in periods. A period in which rebuilds were absent, or held to the smallest window,
//! updates the *baseline*. After any other period the window is halved if the p99 exceeded twice the baseline's, and
//! grows by a step if it did not. The limit is below the goal of three times, because clients also wait in queues that
//! a server cannot see. See `docs/design/chunk-server.md`.
//!
//! Source: additive increase and multiplicative decrease, as in TCP congestion avoidance (RFC 5681, section 3.1).

use cairn_types::{Duration, Instant};

/// The window in blocks without clients: 16 MiB.
const WINDOW_IDLE: u32 = 4096;
/// The largest window with clients: 4 MiB.
const WINDOW_MAX: u32 = 1024;
/// The window at the start, and the smallest while writes wait for a rebuild: 1 MiB.
const WINDOW_START: u32 = 256;
/// The smallest window: one read of 256 KiB. Smaller writes would make a new store fill its file with zeros first.
pub(super) const WINDOW_MIN: u32 = 64;
const WINDOW_STEP: u32 = 32;
const _: () = assert!(WINDOW_MIN <= WINDOW_START && WINDOW_START <= WINDOW_MAX && WINDOW_MAX <= WINDOW_IDLE);
/// Without a request for this long, there are no clients. It outlasts their wait for a flush on another server.
const CLIENTS_GONE: Duration = Duration::from_millis(250);

/// A period ends after this time if it has `PERIOD_REQUESTS_MIN` requests.
const PERIOD_MIN: Duration = Duration::from_millis(50);
const PERIOD_REQUESTS_MIN: u32 = 200;
/// A period with fewer requests ends after this time.
const PERIOD_MAX: Duration = Duration::from_secs(1);
/// After this many periods the baseline is measured again, because the clients' load may have fallen.
const PROBE_EVERY: u32 = 32;
/// The baseline is mostly made of this many periods.
const BASELINE_PERIODS: u64 = 8;

/// Buckets for each doubling of the latency.
const BUCKETS_PER_DOUBLING: usize = 4;
/// They reach from 4 µs to a minute.
const BUCKET_COUNT: usize = 24 * BUCKETS_PER_DOUBLING;

#[derive(Debug)]
pub(super) struct Histogram([u64; BUCKET_COUNT]);

impl Histogram {
    pub(super) const EMPTY: Self = Self([0; BUCKET_COUNT]);

    pub(super) fn record(&mut self, latency: Duration) {
        self.0[Self::bucket(latency)] += 1;
    }

    pub(super) fn bucket(latency: Duration) -> usize {
        let micros = (latency.as_micros() as u64).max(4);
        let doublings = micros.ilog2() - 2;
        let bucket = doublings as usize * BUCKETS_PER_DOUBLING + (micros >> doublings) as usize % BUCKETS_PER_DOUBLING;
        bucket.min(BUCKET_COUNT - 1)
    }

    /// Adds a period, and lets the earlier ones fade.
    pub(super) fn blend(&mut self, period: &Self) {
        for (old, new) in self.0.iter_mut().zip(period.0) {
            // Scaled, so that a single request fades gradually.
            *old = *old - old.div_ceil(BASELINE_PERIODS) + (new << 8);
        }
    }

    /// The bucket of the 99th percentile; none without requests.
    pub(super) fn p99(&self) -> Option<usize> {
        let allowed = self.0.iter().sum::<u64>() / 100;
        let mut slower = 0;
        (0..BUCKET_COUNT).rev().find(|bucket| {
            slower += self.0[*bucket];
            slower > allowed
        })
    }
}

#[derive(Debug)]
struct Period {
    began: Instant,
    requests: u32,
    latency: Histogram,
    has_rebuild: bool,
}

impl Period {
    fn new(began: Instant) -> Self {
        Self { began, requests: 0, latency: Histogram::EMPTY, has_rebuild: false }
    }
}

/// The controller of the rebuild window.
#[derive(Debug)]
pub(super) struct Pacer {
    /// In blocks, while there are clients.
    window: u32,
    client_seen: Option<Instant>,
    period: Period,
    baseline: Histogram,
    /// The previous period had no rebuild or the smallest window, so no larger window is still in flight.
    was_calm: bool,
    /// Periods until the window drops to its minimum to measure the baseline.
    probe_in: u32,
}

impl Default for Pacer {
    fn default() -> Self {
        Self {
            window: WINDOW_START,
            client_seen: None,
            period: Period::new(Instant(0)),
            baseline: Histogram::EMPTY,
            was_calm: true,
            probe_in: 1,
        }
    }
}

/// What else the server is doing.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// Client requests are in flight.
    pub has_requests: bool,
    /// Writes wait for one of the rebuilds, so slowing it would not help their clients.
    pub is_urgent: bool,
}

impl Pacer {
    /// Blocks that rebuilds may have in flight.
    pub(super) fn window(&self, now: Instant, load: Load) -> u32 {
        if !load.has_requests && !self.has_seen_clients(now) {
            return WINDOW_IDLE;
        }
        let window = if self.probe_in == 0 { WINDOW_MIN } else { self.window };
        if load.is_urgent { window.max(WINDOW_START) } else { window }
    }

    fn has_seen_clients(&self, now: Instant) -> bool {
        self.client_seen.is_some_and(|seen| now < seen + CLIENTS_GONE)
    }

    /// A client's request has arrived.
    pub(super) fn arrived(&mut self, now: Instant) {
        if !self.has_seen_clients(now) {
            // It may meet the window of an idle server.
            self.was_calm = false;
            self.period.began = now;
        }
        self.client_seen = Some(now);
    }

    /// A client's read or write is answered, with or without a rebuild going on.
    pub(super) fn answered(&mut self, now: Instant, arrived: Instant, has_rebuild: bool) {
        let period = &mut self.period;
        period.latency.record(now.saturating_since(arrived));
        period.requests += 1;
        period.has_rebuild |= has_rebuild;
        let length_min = if period.requests >= PERIOD_REQUESTS_MIN { PERIOD_MIN } else { PERIOD_MAX };
        if now.saturating_since(period.began) >= length_min {
            let period = std::mem::replace(period, Period::new(now));
            self.adjust(&period);
        }
    }

    fn adjust(&mut self, period: &Period) {
        let is_probe = self.probe_in == 0;
        let is_calm = !period.has_rebuild || is_probe || self.window == WINDOW_MIN;
        if std::mem::replace(&mut self.was_calm, is_calm) && is_calm {
            self.baseline.blend(&period.latency);
            self.probe_in = PROBE_EVERY;
        } else {
            self.probe_in = self.probe_in.saturating_sub(1);
        }
        if !period.has_rebuild {
            self.window = self.window.min(WINDOW_START);
        } else if !is_probe && let (Some(p99), Some(baseline)) = (period.latency.p99(), self.baseline.p99()) {
            let is_slow = p99 > baseline + BUCKETS_PER_DOUBLING;
            let window = if is_slow { self.window / 2 } else { self.window + WINDOW_STEP };
            self.window = window.clamp(WINDOW_MIN, WINDOW_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NORMAL: Load = Load { has_requests: false, is_urgent: false };

    /// One client with one request in flight.
    #[derive(Default)]
    struct Client {
        pacer: Pacer,
        now: Instant,
    }

    struct Outcome {
        p99_us: u64,
        window_mean: u64,
        window_min: u32,
    }

    impl Client {
        /// A request takes `base_us`, and `block_us` more for each block that a rebuild has in flight.
        fn run(&mut self, seconds: u64, base_us: u64, block_us: Option<u64>) -> Outcome {
            let end = self.now + Duration::from_secs(seconds);
            let mut latencies = Vec::new();
            let mut windows = Vec::new();
            while self.now < end {
                let arrived = self.now;
                self.pacer.arrived(arrived);
                let window = self.pacer.window(arrived, NORMAL);
                let latency_us = base_us + block_us.unwrap_or(0) * u64::from(window);
                self.now = arrived + Duration::from_micros(latency_us);
                self.pacer.answered(self.now, arrived, block_us.is_some());
                latencies.push(latency_us);
                windows.push(window);
            }
            latencies.sort_unstable();
            Outcome {
                p99_us: latencies[latencies.len() * 99 / 100],
                window_mean: windows.iter().copied().map(u64::from).sum::<u64>() / windows.len() as u64,
                window_min: windows.into_iter().min().unwrap(),
            }
        }
    }

    #[test]
    fn the_p99_stays_within_three_times_with_or_without_an_earlier_baseline() {
        for has_baseline in [true, false] {
            let mut client = Client::default();
            if has_baseline {
                client.run(5, 1000, None);
            }
            let outcome = client.run(60, 1000, Some(2));
            assert!(outcome.p99_us <= 3000, "{} us", outcome.p99_us);
            assert!(outcome.window_mean > u64::from(WINDOW_START), "{} blocks", outcome.window_mean);
        }
    }

    #[test]
    fn the_window_shrinks_on_a_slow_disk_and_grows_on_a_fast_one() {
        let mut client = Client::default();
        client.run(5, 100, None);
        client.run(1, 100, Some(2));
        let slow = client.run(2, 100, Some(2));
        assert!(slow.window_mean < u64::from(WINDOW_START), "{} blocks", slow.window_mean);
        client.run(5, 100, Some(0));
        let fast = client.run(5, 100, Some(0));
        assert!(fast.window_mean > u64::from(WINDOW_MAX) * 9 / 10, "{} blocks", fast.window_mean);
    }

    #[test]
    fn a_rebuild_never_stops_and_recovers_when_clients_are_slow_for_another_reason() {
        let mut client = Client::default();
        client.run(5, 100, None);
        assert_eq!(client.run(20, 5000, Some(0)).window_min, WINDOW_MIN);
        assert!(client.run(20, 5000, Some(0)).window_mean > u64::from(WINDOW_START));
    }

    #[test]
    fn the_baseline_follows_a_load_that_falls() {
        let mut client = Client::default();
        client.run(10, 4000, None);
        client.run(600, 500, Some(1));
        let outcome = client.run(30, 500, Some(1));
        assert!(outcome.p99_us <= 1500, "{} us", outcome.p99_us);
    }

    #[test]
    fn an_idle_server_and_waiting_writes_get_larger_windows() {
        let mut client = Client::default();
        assert_eq!(client.pacer.window(client.now, NORMAL), WINDOW_IDLE);
        client.run(5, 100, None);
        while client.pacer.window(client.now, NORMAL) > WINDOW_MIN {
            client.pacer.answered(client.now + PERIOD_MAX, client.now, true);
            client.now = client.now + PERIOD_MAX;
            client.pacer.client_seen = Some(client.now);
        }
        assert_eq!(client.pacer.window(client.now, Load { is_urgent: true, ..NORMAL }), WINDOW_START);
        let later = client.now + CLIENTS_GONE;
        assert_eq!(client.pacer.window(later, Load { has_requests: true, ..NORMAL }), WINDOW_MIN);
        assert_eq!(client.pacer.window(later, NORMAL), WINDOW_IDLE);
    }
}
