//! Counts the operations of one disk, client or volume, and remembers its last seconds.

use crate::counters::{Counter, Counters, Kind, Totals, bucket_of};
use cairn_types::Instant;
use std::collections::VecDeque;

/// Samples that [`Figures::window`] covers, at one sample a second.
pub const WINDOW_SECONDS: usize = 20;

/// What happened in a period of time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// Length of the period.
    pub elapsed_us: u64,
    /// The longest read, write or flush that ended in it.
    pub latency_max_us: u64,
    /// How much each counter rose.
    pub counters: Counters,
}

/// What a report says of one disk, client or volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Since the meter was created.
    pub total: Totals,
    /// Since the sample before.
    pub second: Span,
    /// Over the last [`WINDOW_SECONDS`] samples.
    pub window: Span,
}

#[derive(Clone, Debug)]
struct Sample {
    at: Instant,
    counters: Counters,
    latency_max_us: u64,
}

/// Counts operations as they begin and end.
#[derive(Clone, Debug)]
pub struct Meter {
    total: Totals,
    in_flight: u64,
    /// Busy time and queue depth are counted up to here.
    counted: Instant,
    latency_max_us: u64,
    /// Oldest first; never empty.
    samples: VecDeque<Sample>,
}

impl Meter {
    /// A meter whose first period begins at `start`.
    pub fn new(start: Instant) -> Self {
        let samples = [Sample { at: start, counters: Counters::default(), latency_max_us: 0 }].into();
        Self { total: Totals::default(), in_flight: 0, counted: start, latency_max_us: 0, samples }
    }

    fn advance(&mut self, now: Instant) {
        let passed = now.0.saturating_sub(self.counted.0);
        self.counted = self.counted.max(now);
        if self.in_flight > 0 {
            self.total.counters.add(Counter::BusyNs, passed);
            self.total.counters.add(Counter::QueueNs, passed.wrapping_mul(self.in_flight));
        }
    }

    pub fn begin(&mut self, now: Instant) {
        self.advance(now);
        self.in_flight += 1;
    }

    /// An operation ends. `bytes` is none if it failed.
    pub fn end(&mut self, now: Instant, began: Instant, kind: Kind, bytes: Option<u64>) {
        self.advance(now);
        self.in_flight = self.in_flight.saturating_sub(1);
        let counters = &mut self.total.counters;
        let (count, volume, time) = kind.counters();
        counters.add(count, 1);
        match (bytes, volume) {
            (None, _) => counters.add(Counter::Errors, 1),
            (Some(bytes), Some(volume)) => counters.add(volume, bytes),
            (Some(_), None) => {}
        }
        if let Some(time) = time {
            let latency_ns = now.0.saturating_sub(began.0);
            let latency_us = latency_ns.div_ceil(1000);
            counters.add(time, latency_ns);
            self.total.buckets[kind as usize][bucket_of(latency_us)] += 1;
            self.latency_max_us = self.latency_max_us.max(latency_us);
        }
    }

    /// The counters, for those that are not about single operations.
    pub fn counters_mut(&mut self) -> &mut Counters {
        &mut self.total.counters
    }

    /// True when nothing is in progress and nothing was counted since the oldest sample.
    pub fn is_idle(&self) -> bool {
        self.in_flight == 0 && self.samples[0].counters == self.total.counters
    }

    /// Ends a period. Call it once a second.
    pub fn sample(&mut self, now: Instant) -> Figures {
        self.advance(now);
        let latency_max_us = std::mem::take(&mut self.latency_max_us);
        if self.samples.len() > WINDOW_SECONDS {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { at: now, counters: self.total.counters, latency_max_us });
        let since = |first: usize| Span {
            elapsed_us: now.0.saturating_sub(self.samples[first].at.0) / 1000,
            latency_max_us: self.samples.range(first + 1..).map(|sample| sample.latency_max_us).max().unwrap_or(0),
            counters: self.total.counters.since(&self.samples[first].counters),
        };
        Figures { total: self.total.clone(), second: since(self.samples.len() - 2), window: since(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Instant {
        Instant(count * 1_000_000)
    }

    #[test]
    fn overlapping_operations_count_once_as_busy_and_each_in_the_queue() {
        let mut meter = Meter::new(ms(0));
        meter.begin(ms(100));
        meter.begin(ms(200));
        meter.end(ms(201), ms(200), Kind::Write, None);
        meter.end(ms(400), ms(100), Kind::Read, Some(4096));
        let Figures { total, second, window } = meter.sample(ms(1000));
        assert_eq!(second, window);
        let counted = [Counter::BusyNs, Counter::QueueNs, Counter::ReadBytes, Counter::WriteBytes, Counter::Errors];
        assert_eq!(counted.map(|counter| second.counters[counter]), [ms(300).0, ms(301).0, 4096, 0, 1]);
        assert_eq!((second.elapsed_us, second.latency_max_us), (1_000_000, 300_000));
        assert_eq!((total.buckets[0][12], total.buckets[1][4]), (1, 1), "a bound belongs to its own bucket");
    }

    #[test]
    fn the_window_forgets_after_twenty_samples_but_not_an_operation_that_hangs() {
        let mut meter = Meter::new(ms(0));
        meter.begin(ms(1));
        meter.end(ms(8), ms(1), Kind::Read, Some(1));
        for second in 1..=20 {
            let window = meter.sample(ms(second * 1000)).window;
            assert_eq!((window.counters[Counter::Reads], window.latency_max_us), (1, 7000));
        }
        let Figures { total, window, .. } = meter.sample(ms(21_000));
        assert_eq!((total.counters[Counter::Reads], window), (1, Span { elapsed_us: 20_000_000, ..Span::default() }));
        assert!(meter.is_idle());
        meter.begin(ms(21_000));
        assert_eq!(meter.sample(ms(22_000)).second.counters[Counter::BusyNs], ms(1000).0);
        assert!(!meter.is_idle());
    }
}
