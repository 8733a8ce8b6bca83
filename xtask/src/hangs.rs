//! The times after which the gate takes a test to hang. They grow on a machine that is slower than the budget's.

/// A wait of a system test fails after this time, so that it can say what it waited for before nextest ends the test.
const WAIT_SECONDS: u64 = 150;
/// Nextest ends a test after three of these; see `.config/nextest.toml`.
const PERIOD_SECONDS: u64 = 58;
const SLOWNESS_MAX: f64 = 3.0;

/// The limits for one machine.
#[derive(Clone, Copy)]
pub struct HangLimits {
    slowness: f64,
}

impl HangLimits {
    /// Those of the budget's machine.
    pub const UNSCALED: Self = Self { slowness: 1.0 };

    /// For a machine that takes `slowness` times as long as the budget's.
    pub fn scaled(slowness: f64) -> Self {
        Self { slowness: slowness.clamp(1.0, SLOWNESS_MAX) }
    }

    fn scale(self, seconds: u64) -> u64 {
        (seconds as f64 * self.slowness) as u64
    }

    /// The limit of one wait of a system test.
    pub fn wait_seconds(self) -> u64 {
        self.scale(WAIT_SECONDS)
    }

    /// How many of `count` waiting tests fit beside the others. On a slower machine each takes more of the cores.
    pub fn waiting_tests(self, count: usize) -> usize {
        (count as f64 / self.slowness).round() as usize
    }

    /// The configuration of nextest with the limit of a whole test.
    pub fn apply(self, config: &str) -> String {
        let period = |seconds: u64| format!("period = \"{seconds}s\"");
        config.replacen(&period(PERIOD_SECONDS), &period(self.scale(PERIOD_SECONDS)), 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_limits_grow_with_the_slowness_within_bounds() {
        let config = std::fs::read_to_string(crate::root().join(".config/nextest.toml")).unwrap();
        for (slowness, wait, period) in [(0.5, 150, 58), (2.0, 300, 116), (10.0, 450, 174)] {
            let limits = HangLimits::scaled(slowness);
            assert_eq!(limits.wait_seconds(), wait);
            assert!(limits.apply(&config).contains(&format!("period = \"{period}s\", terminate-after = 3")));
        }
    }

    #[test]
    fn a_slower_machine_runs_fewer_waiting_tests() {
        assert_eq!([0.5, 1.0, 1.5, 10.0].map(|slowness| HangLimits::scaled(slowness).waiting_tests(7)), [7, 7, 5, 2]);
    }
}
