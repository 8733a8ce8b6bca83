//! The rate of a transfer and the time to its end.

use cairn_records::recovery::TransferProgress;
use cairn_types::{Duration, Instant};
use std::collections::VecDeque;

/// The rate is averaged over this time.
const HORIZON: Duration = Duration::from_secs(10);

/// The recent samples of one transfer: the time, the bytes sent and the bytes that remained.
#[derive(Default)]
pub struct Meter(VecDeque<(Instant, u64, u64)>);

impl Meter {
    /// Takes a sample. Call it a few times each second at most.
    pub fn note(&mut self, now: Instant, sent_bytes: u64, remaining_bytes: u64) -> TransferProgress {
        self.0.push_back((now, sent_bytes, remaining_bytes));
        while self.0.len() > 2 && now.saturating_since(self.0[0].0) > HORIZON {
            self.0.pop_front();
        }
        let (since, sent_before, remaining_before) = self.0[0];
        let seconds = now.saturating_since(since).as_secs_f64().max(0.001);
        // Holes and equal blocks bring the end nearer, and send nothing.
        let done = remaining_before.saturating_sub(remaining_bytes);
        TransferProgress {
            sent_bytes,
            remaining_bytes,
            bytes_per_second: (sent_bytes.saturating_sub(sent_before) as f64 / seconds) as u64,
            seconds_left: (done > 0).then(|| (remaining_bytes as f64 * seconds / done as f64).ceil() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_that_stalls_loses_its_rate_and_its_end() {
        let mut meter = Meter::default();
        let mut note = |second: u64, sent: u64| {
            let progress = meter.note(Instant(0) + Duration::from_secs(second), sent, 1000 - sent);
            (progress.bytes_per_second, progress.seconds_left)
        };
        assert_eq!([note(0, 0), note(2, 200)], [(0, None), (100, Some(8))]);
        assert_eq!([note(8, 200), note(13, 200)], [(25, Some(32)), (0, None)]);
    }
}
