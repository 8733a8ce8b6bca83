//! Whether a server on this host keeps up with the reads that it gets. See `docs/design/locality.md`.
//!
//! It is judged by the time that its store reports. A round trip would also count the time in which this process did
//! not run, and that is no reason to ask another host.

use cairn_types::{Duration, Instant};

/// A local server is preferred while its store takes at most this, or at most the round trip to other hosts.
const PROMPT: Duration = Duration::from_millis(2);
/// A request may wait this much longer for each MiB that the server delivers meanwhile.
const PER_MIB: Duration = Duration::from_millis(1);
/// After a read this slow, other hosts are preferred for [`REMEMBER_FOR`].
const SLOW_READ: Duration = Duration::from_millis(100);
const REMEMBER_FOR: Duration = Duration::from_secs(5);

/// A time that was measured lately.
#[derive(Default)]
struct Recent {
    time: Duration,
    valid_until: Instant,
}

impl Recent {
    fn set(&mut self, now: Instant, time: Duration) {
        *self = Self { time, valid_until: now + REMEMBER_FOR };
    }

    fn get(&self, now: Instant) -> Duration {
        if now < self.valid_until { self.time } else { Duration::ZERO }
    }
}

/// The mean round trip of the recent reads from other hosts.
#[derive(Default)]
pub(crate) struct RemotePace(Recent);

impl RemotePace {
    pub fn answered(&mut self, now: Instant, mean: Duration) {
        self.0.set(now, mean);
    }
}

/// The recent reads from a server on this host.
#[derive(Default)]
pub(crate) struct ReadPace {
    pub delivered: u64,
    /// The part of the last read's time in the store that the transfers meanwhile do not explain.
    delay: Recent,
}

impl ReadPace {
    /// The read was sent when the server had delivered `delivered_before` bytes.
    pub fn answered(&mut self, now: Instant, delivered_before: u64, bytes: usize, store_time: Duration) {
        self.delivered += bytes as u64;
        let delay = match u32::try_from((self.delivered - delivered_before) >> 20).unwrap_or(u32::MAX) {
            0 => store_time,
            mib => store_time.saturating_sub(PER_MIB * mib),
        };
        self.delay.set(now, delay);
    }

    pub fn is_prompt(&self, now: Instant, remote: &RemotePace) -> bool {
        self.delay.get(now) <= PROMPT.max(remote.0.get(now))
    }

    pub fn is_sluggish(&self, now: Instant) -> bool {
        self.delay.get(now) > SLOW_READ
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    /// Whether a server is prompt after each answer to eight reads that were sent together.
    fn verdicts(bytes: usize, each_us: u64) -> Vec<bool> {
        let mut pace = ReadPace::default();
        let answer = |count: u64| {
            pace.answered(at(count), 0, bytes, Duration::from_micros(count * each_us));
            pace.is_prompt(at(count), &RemotePace::default())
        };
        (1..=8).map(answer).collect()
    }

    #[test]
    fn a_queue_of_large_reads_stays_on_a_fast_disk_and_leaves_a_slow_one() {
        assert_eq!(verdicts(1 << 20, 600), [true; 8]);
        assert_eq!(verdicts(1 << 20, 2000), [true, true, false, false, false, false, false, false]);
        assert_eq!(verdicts(4096, 600), [true, true, true, false, false, false, false, false]);
    }

    #[test]
    fn a_slow_disk_stays_preferred_while_other_hosts_are_slower() {
        let mut pace = ReadPace::default();
        let mut remote = RemotePace::default();
        remote.answered(at(0), Duration::from_millis(9));
        pace.answered(at(1000), 0, 4096, Duration::from_millis(8));
        assert!(pace.is_prompt(at(1000), &remote));
        assert!(!pace.is_prompt(at(5000), &remote));
    }

    #[test]
    fn a_slow_read_is_remembered_for_a_while() {
        let mut pace = ReadPace::default();
        pace.answered(at(200), 0, 4096, Duration::from_millis(200));
        assert!(pace.is_sluggish(at(5000)) && !pace.is_prompt(at(5000), &RemotePace::default()));
        assert!(!pace.is_sluggish(at(5200)) && pace.is_prompt(at(5200), &RemotePace::default()));
    }
}
