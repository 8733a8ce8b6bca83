//! Paces the ticks that drive the background work of the state.
//!
//! A server answers nothing while it applies a tick, not even its peers. How long that takes depends on the disk of
//! the image, so the leader measures it: work begins with the shortest ticks, and they grow while they are quick.

use cairn_meta::{Command, TICK_HALVINGS_MAX};
use cairn_types::{Duration, Instant, Level};
use cairn_wire::Now;

/// Background work of the state is asked for this often while there is some.
const PERIOD: Duration = Duration::from_millis(100);
/// ... and this often otherwise, so that work with a time of its own comes up.
const PERIOD_IDLE: Duration = Duration::from_secs(1);
/// After a tick that took less, the next does twice the work.
const QUICK: Duration = Duration::from_millis(40);
/// After one that took more, it does half. An election begins after five times as long.
const SLOW: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Ticks {
    proposed: Option<Instant>,
    /// The last one was proposed for work, and is not applied yet.
    is_pending: bool,
    /// When this server began to apply it, until the time that it took is known.
    applying: Option<Instant>,
    /// How often the work of the shortest tick is doubled.
    doublings: u8,
}

impl Ticks {
    /// The tick to propose now, if one is due.
    pub fn next(&mut self, now: Now, has_work: bool, level: Level) -> Option<Command> {
        // Ticks that pile up would hold up all calls behind them.
        let period = if has_work && !self.is_pending { PERIOD } else { PERIOD_IDLE };
        if self.proposed.is_some_and(|at| now.mono < at + period) {
            return None;
        }
        if !has_work || self.is_pending {
            self.doublings = 0;
        }
        (self.proposed, self.is_pending) = (Some(now.mono), has_work);
        Some(match TICK_HALVINGS_MAX - self.doublings {
            halvings @ 1.. if has_work && level >= Level::COMPARISON => {
                Command::ShortTick { wall_ns: now.wall_ns, halvings }
            }
            _ => Command::Tick { wall_ns: now.wall_ns },
        })
    }

    /// A tick is being applied. True when [`Ticks::woken`] is to follow as soon as possible.
    pub fn apply(&mut self, now: Instant) -> bool {
        self.applying = std::mem::take(&mut self.is_pending).then_some(now);
        self.applying.is_some()
    }

    pub fn woken(&mut self, now: Instant) {
        match self.applying.take().map(|begun| now.saturating_since(begun)) {
            Some(took) if took < QUICK => self.doublings = (self.doublings + 1).min(TICK_HALVINGS_MAX),
            Some(took) if took > SLOW => self.doublings = self.doublings.saturating_sub(1),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono: Instant(ms * 1_000_000), wall_ns: 0 }
    }

    /// The halvings of ticks that take so many milliseconds each.
    fn halvings(level: Level, took: &[u64]) -> Vec<u8> {
        let mut ticks = Ticks::default();
        let tick = |(took, second): (&u64, u64)| {
            let command = ticks.next(at(1000 * second), true, level).expect("it is due");
            assert!(ticks.apply(at(1000 * second).mono));
            ticks.woken(at(1000 * second + took).mono);
            if let Command::ShortTick { halvings, .. } = command { halvings } else { 0 }
        };
        took.iter().zip(0..).map(tick).collect()
    }

    #[test]
    fn ticks_grow_while_they_are_quick_and_shrink_when_they_are_slow() {
        assert_eq!(halvings(Level::COMPARISON, &[1, 1, 1, 1, 1, 300, 70, 1]), [4, 3, 2, 1, 0, 0, 1, 1]);
        assert_eq!(halvings(Level::SERVICES, &[300, 300]), [0, 0]);
    }

    #[test]
    fn a_tick_waits_a_second_for_the_one_before() {
        let mut ticks = Ticks::default();
        let due = [0, 100, 900, 1000].map(|ms| ticks.next(at(ms), true, Level::CURRENT).is_some());
        assert_eq!(due, [true, false, false, true]);
    }
}
