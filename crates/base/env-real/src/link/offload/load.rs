//! Decides from the load of a reactor whether link threads drive its links. It does no I/O.

use cairn_types::Duration;

/// Requests in flight that start the use of threads. One write has as many as it has replicas, and a reactor that
/// polls looks saturated at any depth.
pub(super) const DEPTH_MIN: u64 = 8;
/// The share of its time in which a saturated reactor runs.
const SATURATED_PERCENT: u32 = 75;

/// The replies to data requests that came over TCP in a period.
#[derive(Clone, Copy, Default)]
pub(super) struct Window {
    pub replies: u64,
    /// The sum, over these replies, of the requests that were in flight.
    pub depth_sum: u64,
}

#[derive(Default)]
pub(super) struct Policy {
    /// Replies a second that saturated the reactor; none while it drives its links itself.
    saturating_rate: Option<f64>,
}

impl Policy {
    /// Decides after a window of `length`, in which the reactor ran for `cpu`.
    ///
    /// Threads relieve the reactor, so its CPU time does not tell when the load has ended. The depth and the rate do.
    pub fn uses_threads(&mut self, window: Window, length: Duration, cpu: Duration) -> bool {
        let depth = window.depth_sum.checked_div(window.replies).unwrap_or(0);
        let rate = window.replies as f64 / length.as_secs_f64();
        self.saturating_rate = match self.saturating_rate {
            None => (depth >= DEPTH_MIN && cpu * 100 >= length * SATURATED_PERCENT).then_some(rate),
            Some(saturating) => (depth >= DEPTH_MIN / 2 && rate >= saturating / 2.0).then_some(saturating),
        };
        self.saturating_rate.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The decisions after windows of 100 ms, each with its replies, their depth and milliseconds of CPU time.
    fn decide<const N: usize>(windows: [(u64, u64, u64); N]) -> [bool; N] {
        let mut policy = Policy::default();
        windows.map(|(replies, depth, cpu_ms)| {
            let window = Window { replies, depth_sum: replies * depth };
            policy.uses_threads(window, Duration::from_millis(100), Duration::from_millis(cpu_ms))
        })
    }

    #[test]
    fn threads_need_both_a_deep_queue_and_a_saturated_reactor() {
        let windows = [(0, 0, 100), (3000, 1, 100), (3000, 7, 100), (8000, 32, 74), (8000, 8, 75)];
        assert_eq!(decide(windows), [false, false, false, false, true]);
    }

    #[test]
    fn a_relieved_reactor_keeps_its_threads_until_the_depth_or_the_rate_falls() {
        let saturated = (8000, 32, 100);
        assert_eq!(decide([saturated, (20_000, 32, 10), (4000, 4, 5), (8000, 3, 100)]), [true, true, true, false]);
        assert_eq!(decide([saturated, (3999, 32, 20), (3999, 32, 50), saturated]), [true, false, false, true]);
        assert_eq!(decide([saturated, (0, 0, 0)]), [true, false]);
    }
}
