//! When compaction and discards may take their next step. Design: `docs/design/compaction.md`.
//!
//! A step cannot be made smaller, so the throttle bounds how many requests it delays: at most one in 200, which leaves
//! the 99th percentile among the others.

use super::pacing::Histogram;
use cairn_types::{Duration, Instant};

const DAY: Duration = Duration::from_secs(86_400);
/// An SSD is rated for 30 % of its size a day, or more. A drive that claims to rotate may be one too.
const BUDGET_PERCENT: u64 = 5;
/// Read and written, this is two thirds of the 550 TB a year that a hard disk is rated for.
const ROTATIONAL_BYTES_MAX: u64 = 480 << 30;
/// All of it passes through the journal's SSD, which a dozen disks may share.
const JOURNALED_BYTES_MAX: u64 = 48 << 30;
const BUDGET_BYTES_MIN: u64 = 8 << 30;
const STEP_PAUSE_MIN: Duration = Duration::from_millis(4);
const REQUESTS_PER_DELAYED: u64 = 200;
/// A request is delayed if it ends more buckets than this above the usual p99, which is at about 1.5 times that.
const DELAY_BUCKETS: usize = 2;
const BASELINE_REQUESTS: u32 = 256;
/// After this long without a request, steps no longer wait for `requests_owed`.
const CLIENTS_GONE: Duration = Duration::from_secs(10);
/// On an SSD, clients that write `BUSY_BYTES` within `BUSY_TIME` write at least this many bytes for each moved one.
const WRITTEN_PER_MOVED: u64 = 16;
const BUSY_BYTES: u64 = 1 << 20;
const BUSY_TIME: Duration = Duration::from_secs(1);

/// Bytes a day that compaction may move on a drive of `size` bytes, unless an operator says otherwise.
pub(super) fn default_compaction_budget(size: u64, is_rotational: bool, has_journal: bool) -> u64 {
    let mut bytes = size / 100 * BUDGET_PERCENT;
    if has_journal {
        bytes = bytes.min(JOURNALED_BYTES_MAX);
    } else if is_rotational {
        bytes = bytes.min(ROTATIONAL_BYTES_MAX);
    }
    bytes.max(BUDGET_BYTES_MIN)
}

/// Paces steps by a budget of bytes, and by what they cost the clients.
#[derive(Debug)]
pub struct Throttle {
    is_rotational: bool,
    began: Instant,
    /// None during a step.
    ended: Option<Instant>,
    /// When the budget has recovered from the last step that moved data.
    paid_at: Instant,
    /// Latencies of requests that overlapped no step.
    baseline: Histogram,
    recent: Histogram,
    recent_count: u32,
    usual_p99: Option<usize>,
    requests_owed: u64,
    answered_at: Instant,
    bytes_owed: u64,
    /// Bytes that clients have written since `counted_since`, below `BUSY_BYTES`.
    counted_bytes: u64,
    counted_since: Instant,
}

impl Throttle {
    /// On an SSD, steps are also limited by what clients write, to bound the wear.
    pub fn new(is_rotational: bool) -> Self {
        Self {
            is_rotational,
            began: Instant(0),
            ended: Some(Instant(0)),
            paid_at: Instant(0),
            baseline: Histogram::EMPTY,
            recent: Histogram::EMPTY,
            recent_count: 0,
            usual_p99: None,
            requests_owed: 0,
            answered_at: Instant(0),
            bytes_owed: 0,
            counted_bytes: 0,
            counted_since: Instant(0),
        }
    }

    /// When the clients allow the next step; none during one.
    pub fn step_at(&self) -> Option<Instant> {
        let at = self.ended? + STEP_PAUSE_MIN;
        Some(if self.requests_owed > 0 { at.max(self.answered_at + CLIENTS_GONE) } else { at })
    }

    /// When the budget allows the next step of compaction.
    pub fn budget_at(&self) -> Instant {
        if self.bytes_owed > 0 { self.paid_at.max(self.counted_since + BUSY_TIME) } else { self.paid_at }
    }

    pub fn begin(&mut self, now: Instant) {
        self.began = now;
        self.ended = None;
        self.requests_owed = 0;
    }

    pub fn end(&mut self, now: Instant) {
        self.ended = Some(now);
    }

    /// Charges the last step to a budget of `bytes_per_day`.
    pub fn charge(&mut self, moved_bytes: u64, bytes_per_day: u64) {
        let nanos = (DAY.as_nanos() * u128::from(moved_bytes)).checked_div(bytes_per_day.into()).unwrap_or(0);
        self.paid_at = self.began + Duration::from_nanos(nanos.min(DAY.as_nanos()) as u64);
        self.bytes_owed = if self.is_rotational { 0 } else { moved_bytes * WRITTEN_PER_MOVED };
    }

    /// Counts the payload of a client's request.
    pub fn written(&mut self, now: Instant, bytes: u64) {
        self.bytes_owed = self.bytes_owed.saturating_sub(bytes);
        self.counted_bytes += bytes;
        if self.counted_bytes >= BUSY_BYTES {
            self.counted_bytes = 0;
            self.counted_since = now;
        }
    }

    /// A client's read or write is answered.
    pub fn answered(&mut self, now: Instant, arrived: Instant) {
        let latency = now.saturating_since(arrived);
        self.answered_at = now;
        self.requests_owed = self.requests_owed.saturating_sub(1);
        if self.ended.is_none_or(|ended| arrived < ended) {
            if self.usual_p99.is_none_or(|p99| Histogram::bucket(latency) > p99 + DELAY_BUCKETS) {
                self.requests_owed += REQUESTS_PER_DELAYED;
            }
            return;
        }
        self.recent.record(latency);
        self.recent_count += 1;
        if self.recent_count == BASELINE_REQUESTS {
            let recent = std::mem::replace(&mut self.recent, Histogram::EMPTY);
            self.baseline.blend(&recent);
            self.recent_count = 0;
            // The baseline alone would let steps run freely for long after a checkpoint's burst of slow requests.
            self.usual_p99 = self.baseline.p99().min(recent.p99());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTS: u64 = 100_000;

    /// Steps of 1 MiB beside requests of 1 ms. The request that meets a step takes `delayed_us`.
    fn steps(mut throttle: Throttle, bytes_per_day: u64, write_bytes: u64, delayed_us: u64) -> u64 {
        let mut now = Instant(0);
        let mut steps = 0;
        for _ in 0..REQUESTS {
            let arrived = now;
            if throttle.step_at().is_some_and(|at| at.max(throttle.budget_at()) <= now) {
                throttle.begin(now);
                now = now + Duration::from_micros(delayed_us);
                throttle.end(now);
                throttle.charge(1 << 20, bytes_per_day);
                steps += 1;
            } else {
                now = now + Duration::from_millis(1);
            }
            throttle.written(now, write_bytes);
            throttle.answered(now, arrived);
        }
        steps
    }

    #[test]
    fn steps_delay_one_request_in_200_and_are_free_when_they_delay_none() {
        assert!((490..=500).contains(&steps(Throttle::new(true), u64::MAX, 0, 2000)));
        assert!(steps(Throttle::new(true), u64::MAX, 0, 1200) > REQUESTS / 6);
    }

    #[test]
    fn steps_keep_to_the_budget_and_on_an_ssd_to_a_sixteenth_of_the_writes() {
        let one_step_a_second = 86_400 << 20;
        assert_eq!(steps(Throttle::new(true), one_step_a_second, 4096, 1000), 100);
        assert_eq!(steps(Throttle::new(false), one_step_a_second, 0, 1000), 100);
        assert_eq!(steps(Throttle::new(false), one_step_a_second, 4096, 1000), REQUESTS.div_ceil(256 * 16));
    }
}
