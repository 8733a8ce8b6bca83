//! How busy this server is: the share of time with requests of clients under way, smoothed; and which chunks do it.

use cairn_stdx::FixedMap;
use cairn_types::{ChunkId, Duration, Instant};

/// One reading is taken over this time.
const READING: Duration = Duration::from_secs(1);
/// Readings that make up most of the figure.
const SMOOTH: u32 = 8;
/// A figure that has moved by less is not worth a command in the log of the metadata servers, in thousandths.
const NEWS: u32 = 20;

/// The figure, and what it is made of.
#[derive(Debug, Default)]
pub(super) struct Busy {
    /// Up to when time was counted, and since when it counts for the present reading.
    until: Option<Instant>,
    since: Instant,
    worked: Duration,
    /// Thousandths, smoothed, with the fraction that whole numbers would lose.
    figure: Option<u32>,
    told: Option<u32>,
}

impl Busy {
    /// Time has passed, with something to do or without.
    pub(super) fn pass(&mut self, now: Instant, busy: bool) {
        let Some(until) = self.until.replace(now) else {
            self.since = now;
            return;
        };
        if busy {
            self.worked += now.saturating_since(until);
        }
        let passed = now.saturating_since(self.since);
        if passed >= READING {
            let reading =
                (u128::from(self.worked.as_nanos() as u64) * 1000 / u128::from(passed.as_nanos() as u64)) as u32;
            let scaled = reading.min(1000) * SMOOTH;
            self.figure = Some(self.figure.map_or(scaled, |old| old - old / SMOOTH + scaled / SMOOTH));
            (self.since, self.worked) = (now, Duration::ZERO);
        }
    }

    /// True when the figure was not told yet, or has moved since.
    pub(super) fn is_news(&self) -> bool {
        let now = self.figure.map(|figure| figure / SMOOTH);
        now.is_some_and(|now| self.told.is_none_or(|told| now.abs_diff(told) >= NEWS))
    }

    /// The figure in thousandths, which is told now.
    pub(super) fn tell(&mut self) -> u16 {
        let figure = self.figure.unwrap_or_default() / SMOOTH;
        self.told = Some(figure);
        figure as u16
    }
}

/// Chunks that are counted.
const COUNTED_MAX: usize = 64;
/// Chunks that are told of.
const TOLD_MAX: usize = 4;
/// Thousandths of the time from which on it is told what keeps the server busy.
const BUSY_MIN: u32 = 500;

/// Which chunks clients ask for most.
///
/// Source: Misra and Gries, "Finding repeated elements" (1982): whatever takes more than one part in 64 of all requests
/// is among those counted.
#[derive(Debug, Default)]
pub(super) struct Hot {
    counts: FixedMap<ChunkId, u32>,
    total: u32,
}

impl Hot {
    /// A client asks for something of a chunk.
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
    pub(super) fn take(&mut self, busy: &Busy) -> Vec<(ChunkId, u16)> {
        let Self { counts, total } = std::mem::take(self);
        let figure = busy.figure.unwrap_or_default() / SMOOTH;
        if figure < BUSY_MIN {
            return Vec::new();
        }
        let share = |count: u32| (u64::from(figure) * u64::from(count) / u64::from(total.max(1))) as u16;
        let mut chunks: Vec<(ChunkId, u16)> = counts.into_iter().map(|(chunk, count)| (chunk, share(count))).collect();
        chunks.sort_unstable_by_key(|(chunk, share)| (std::cmp::Reverse(*share), *chunk));
        chunks.truncate(TOLD_MAX);
        chunks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_the_load_and_small_moves_are_no_news() {
        let mut busy = Busy::default();
        let mut now = 0;
        let mut run = |busy: &mut Busy, seconds: u64, share: u64| {
            for _ in 0..seconds {
                busy.pass(Instant(now + 1_000_000 * share), true);
                now += 1_000_000_000;
                busy.pass(Instant(now), false);
            }
        };
        busy.pass(Instant(0), false);
        assert!(!busy.is_news());
        run(&mut busy, 2, 300);
        assert!(busy.is_news());
        let first = busy.tell();
        assert!((295..=300).contains(&first), "{first}");
        run(&mut busy, 30, 310);
        assert!(!busy.is_news());
        run(&mut busy, 60, 1000);
        assert!(busy.is_news());
        let last = busy.tell();
        assert!((980..=1000).contains(&last), "{last}");
        run(&mut busy, 90, 0);
        assert!(busy.tell() < 10);
    }

    #[test]
    fn the_busiest_chunks_are_found_among_many() {
        let mut hot = Hot::default();
        let mut busy = Busy::default();
        let ask = |hot: &mut Hot| {
            for round in 0..1000 {
                hot.note(ChunkId(7));
                hot.note(ChunkId(1000 + round));
                hot.note(ChunkId(if round % 2 == 0 { 8 } else { 2000 + round }));
            }
        };
        ask(&mut hot);
        assert!(hot.take(&busy).is_empty(), "nobody is busy");
        busy.figure = Some(900 * SMOOTH);
        ask(&mut hot);
        let told = hot.take(&busy);
        assert_eq!((told[0].0, told[1].0, told.len()), (ChunkId(7), ChunkId(8), TOLD_MAX));
        assert!((250..=300).contains(&told[0].1), "a third of 900 thousandths, less what was not counted: {told:?}");
        assert!(hot.take(&busy).is_empty(), "it begins anew");
    }
}
