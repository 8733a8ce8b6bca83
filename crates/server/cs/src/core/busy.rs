//! The utilization of this server (the smoothed share of time with client requests in flight), and its hottest chunks.

use cairn_stdx::FixedMap;
use cairn_types::{ChunkId, Duration, Instant};

/// The length of one sample.
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// The moving average gives each new sample a weight of one in this many.
const SMOOTHING: u32 = 8;
/// The smallest change that is reported, in thousandths. Each report costs an entry in the metadata log.
const CHANGE_MIN: u32 = 20;

#[derive(Debug, Default)]
pub(super) struct Utilization {
    /// The time of the last update.
    until: Option<Instant>,
    since: Instant,
    worked: Duration,
    /// The moving average in thousandths, multiplied by `SMOOTHING` to keep its fraction.
    average: Option<u32>,
    reported: Option<u32>,
}

impl Utilization {
    /// Accounts the time since the last call as busy or idle.
    pub(super) fn advance(&mut self, now: Instant, busy: bool) {
        let Some(until) = self.until.replace(now) else {
            self.since = now;
            return;
        };
        if busy {
            self.worked += now.saturating_since(until);
        }
        let passed = now.saturating_since(self.since);
        if passed >= SAMPLE_PERIOD {
            let sample =
                (u128::from(self.worked.as_nanos() as u64) * 1000 / u128::from(passed.as_nanos() as u64)) as u32;
            let scaled = sample.min(1000) * SMOOTHING;
            self.average = Some(self.average.map_or(scaled, |old| old - old / SMOOTHING + scaled / SMOOTHING));
            self.since = now;
            self.worked = Duration::ZERO;
        }
    }

    /// True if the utilization was never reported, or has changed enough since.
    pub(super) fn has_changed(&self) -> bool {
        let now = self.average.map(|average| average / SMOOTHING);
        now.is_some_and(|now| self.reported.is_none_or(|reported| now.abs_diff(reported) >= CHANGE_MIN))
    }

    /// The utilization in thousandths, which counts as reported from now on.
    pub(super) fn report(&mut self) -> u16 {
        let average = self.average.unwrap_or_default() / SMOOTHING;
        self.reported = Some(average);
        average as u16
    }
}

/// Chunks that are counted.
const COUNTED_MAX: usize = 64;
/// Hot chunks in one report.
const REPORTED_MAX: usize = 4;
/// Hot chunks are reported only from this utilization on, in thousandths.
const BUSY_MIN: u32 = 500;

/// Which chunks clients ask for most.
///
/// Source: Misra and Gries, "Finding repeated elements" (1982): whatever takes more than one part in 64 of all requests
/// is among those counted.
#[derive(Debug, Default)]
pub(super) struct HotChunks {
    counts: FixedMap<ChunkId, u32>,
    total: u32,
}

impl HotChunks {
    pub(super) fn note(&mut self, chunk: ChunkId) {
        self.total = self.total.saturating_add(1);
        if let Some(count) = self.counts.get_mut(&chunk) {
            *count = count.saturating_add(1);
        } else if self.counts.len() < COUNTED_MAX {
            self.counts.insert(chunk, 1);
        } else {
            self.counts.values_mut().for_each(|count| *count -= 1);
            self.counts.retain(|_, count| *count > 0);
        }
    }

    /// The busiest chunks since the last call, with their share of the server's time in thousandths; none while it is
    /// not busy.
    pub(super) fn take(&mut self, busy: &Utilization) -> Vec<(ChunkId, u16)> {
        let Self { counts, total } = std::mem::take(self);
        let average = busy.average.unwrap_or_default() / SMOOTHING;
        if average < BUSY_MIN {
            return Vec::new();
        }
        let share = |count: u32| (u64::from(average) * u64::from(count) / u64::from(total.max(1))) as u16;
        let mut chunks: Vec<(ChunkId, u16)> = counts.into_iter().map(|(chunk, count)| (chunk, share(count))).collect();
        chunks.sort_by_key(|(chunk, share)| (std::cmp::Reverse(*share), *chunk));
        chunks.truncate(REPORTED_MAX);
        chunks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_the_load_and_small_moves_are_no_news() {
        let mut busy = Utilization::default();
        let mut now = 0;
        let mut run = |busy: &mut Utilization, seconds: u64, share: u64| {
            for _ in 0..seconds {
                busy.advance(Instant(now + 1_000_000 * share), true);
                now += 1_000_000_000;
                busy.advance(Instant(now), false);
            }
        };
        busy.advance(Instant(0), false);
        assert!(!busy.has_changed());
        run(&mut busy, 2, 300);
        assert!(busy.has_changed());
        let first = busy.report();
        assert!((295..=300).contains(&first), "{first}");
        run(&mut busy, 30, 310);
        assert!(!busy.has_changed());
        run(&mut busy, 60, 1000);
        assert!(busy.has_changed());
        let last = busy.report();
        assert!((980..=1000).contains(&last), "{last}");
        run(&mut busy, 90, 0);
        assert!(busy.report() < 10);
    }

    #[test]
    fn the_busiest_chunks_are_found_among_many() {
        let mut hot = HotChunks::default();
        let mut busy = Utilization::default();
        let ask = |hot: &mut HotChunks| {
            for round in 0..1000 {
                hot.note(ChunkId(7));
                hot.note(ChunkId(1000 + round));
                hot.note(ChunkId(if round % 2 == 0 { 8 } else { 2000 + round }));
            }
        };
        ask(&mut hot);
        assert!(hot.take(&busy).is_empty(), "nobody is busy");
        busy.average = Some(900 * SMOOTHING);
        ask(&mut hot);
        let reported = hot.take(&busy);
        assert_eq!((reported[0].0, reported[1].0, reported.len()), (ChunkId(7), ChunkId(8), REPORTED_MAX));
        assert!(
            (250..=300).contains(&reported[0].1),
            "a third of 900 thousandths, less what was not counted: {reported:?}"
        );
        assert!(hot.take(&busy).is_empty(), "it begins anew");
    }
}
