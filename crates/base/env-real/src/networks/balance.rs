//! Spreads the bytes of the links that one process has opened over both networks.

use super::Side;
use cairn_types::{Duration, Instant};

/// A link with fewer bytes a second is not worth a move.
pub(super) const RATE_MIN: u64 = 16 << 10;
/// The networks are even while they differ by less than this share of all traffic.
const TOLERANCE: f64 = 0.1;
/// One network may get ahead by so many seconds of all traffic. Then a link moves although that only turns the
/// imbalance around, as it does for a single busy link.
const LEAD_SECONDS_MAX: f64 = 1.5;
const STEP_MAX: Duration = Duration::from_secs(2);

pub(super) struct Balance {
    /// By how much the first network is ahead.
    lead_seconds: f64,
    updated: Instant,
}

impl Balance {
    pub const fn new() -> Self {
        Self { lead_seconds: 0.0, updated: Instant(0) }
    }

    /// Decides on a link with `rate` bytes a second on `side`. The `totals` of both networks include it.
    pub fn should_move(&mut self, now: Instant, totals: [u64; 2], side: Side, rate: u64) -> bool {
        let [first, second] = totals.map(|total| total as f64);
        let all = (first + second).max(1.0);
        let excess = (first - second) / all;
        let elapsed = now.saturating_since(self.updated).min(STEP_MAX).as_secs_f64();
        self.updated = now;
        self.lead_seconds = (self.lead_seconds + excess * elapsed).clamp(-LEAD_SECONDS_MAX, LEAD_SECONDS_MAX);
        let sign = if side == Side::First { 1.0 } else { -1.0 };
        let evens_out = rate as f64 / all < 0.75 * sign * excess;
        sign * excess > TOLERANCE && (evens_out || sign * self.lead_seconds >= LEAD_SECONDS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs links that begin on the first network for 30 s. Returns its share in percent, and the number of moves.
    fn run(rates: &[u64]) -> (u64, u32) {
        let mut balance = Balance::new();
        let mut sides = vec![Side::First; rates.len()];
        let mut totals = [rates.iter().sum(), 0];
        let mut first_bytes = 0;
        let mut moves = 0;
        for second in 1..=30 {
            first_bytes += totals[0];
            for (side, rate) in sides.iter_mut().zip(rates) {
                if balance.should_move(Instant(0) + Duration::from_secs(second), totals, *side, *rate) {
                    totals[*side as usize] -= rate;
                    *side = side.other();
                    totals[*side as usize] += rate;
                    moves += 1;
                }
            }
        }
        (100 * first_bytes / (30 * (totals[0] + totals[1])), moves)
    }

    #[test]
    fn each_network_carries_about_half_whatever_the_links() {
        for rates in [&[9][..], &[9, 9], &[9, 9, 9], &[90, 9], &[9, 90, 1], &[5, 7, 11, 13, 17], &[9; 40]] {
            let (percent, _) = run(rates);
            assert!((42..=58).contains(&percent), "{percent} % for {rates:?}");
        }
    }

    #[test]
    fn links_that_can_be_spread_evenly_move_once() {
        assert_eq!(run(&[9, 9]).1, 1);
        assert_eq!(run(&[9; 6]).1, 3);
    }
}
