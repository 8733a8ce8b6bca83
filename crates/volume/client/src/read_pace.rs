//! Whether a server on this host keeps up with the reads that it gets. See `docs/design/locality.md`.

use cairn_types::{Duration, Instant};

/// A local server is preferred while its latency is at most this.
const PROMPT: Duration = Duration::from_millis(2);
/// A request may wait this much longer for each MiB that the server delivers meanwhile.
const PER_MIB: Duration = Duration::from_millis(1);
/// After a read this slow, other hosts are preferred for [`AVOID_FOR`].
const SLOW_READ: Duration = Duration::from_millis(100);
const AVOID_FOR: Duration = Duration::from_secs(5);

/// When a request was sent, and how many bytes its server had delivered by then.
#[derive(Clone, Copy)]
pub(crate) struct Asked(pub Instant, pub u64);

/// The recent reads from one server.
#[derive(Default)]
pub(crate) struct ReadPace {
    pub delivered: u64,
    /// When it last answered a read, and that read's delay.
    last: Option<(Instant, Duration)>,
}

impl ReadPace {
    pub fn answered(&mut self, now: Instant, asked: Asked, bytes: usize) {
        self.delivered += bytes as u64;
        self.last = Some((now, self.delay(now, asked)));
    }

    /// `oldest` is the oldest request that it has not answered.
    pub fn is_prompt(&self, now: Instant, oldest: Option<Asked>) -> bool {
        self.last_delay(now) <= PROMPT && oldest.is_none_or(|asked| self.delay(now, asked) <= PROMPT)
    }

    pub fn is_sluggish(&self, now: Instant) -> bool {
        self.last_delay(now) > SLOW_READ
    }

    fn last_delay(&self, now: Instant) -> Duration {
        self.last.filter(|(at, _)| now < *at + AVOID_FOR).map_or(Duration::ZERO, |(_, delay)| delay)
    }

    /// The part of a request's wait that the transfers meanwhile do not explain.
    fn delay(&self, now: Instant, Asked(at, delivered): Asked) -> Duration {
        let mib = u32::try_from((self.delivered - delivered) >> 20).unwrap_or(u32::MAX);
        now.saturating_since(at).saturating_sub(PER_MIB * mib)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a server is prompt after each answer to eight reads that were sent together.
    fn verdicts(bytes: usize, each_us: u64) -> Vec<bool> {
        let mut pace = ReadPace::default();
        let asked = Asked(Instant(0), 0);
        let answer = |count: u64| {
            let now = Instant(count * each_us * 1000);
            pace.answered(now, asked, bytes);
            pace.is_prompt(now, (count < 8).then_some(asked))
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
    fn a_server_that_owes_an_answer_is_not_prompt_and_a_slow_read_is_remembered_for_a_while() {
        let mut pace = ReadPace::default();
        let asked = Asked(Instant(0), 0);
        let at = |ms: u64| Instant(ms * 1_000_000);
        assert!(pace.is_prompt(at(3), None) && !pace.is_prompt(at(3), Some(asked)));
        pace.answered(at(200), asked, 4096);
        assert!(pace.is_sluggish(at(5000)) && !pace.is_sluggish(at(5200)) && pace.is_prompt(at(5200), None));
    }
}
