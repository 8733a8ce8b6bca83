//! How long to poll: about as long as recent waits took, and not at all while that fails or the cores are taken.
//!
//! A *wait* lasts from the end of a turn with data traffic to the begin of the next one.

use cairn_types::{Duration, Instant};

/// The longest polling for a reply or a disk. Beside a longer wait, a wake-up costs little.
const IN_FLIGHT_MAX: Duration = Duration::from_micros(250);
/// The longest polling for the next request, which may never come.
const ANSWERED_MAX: Duration = Duration::from_micros(120);
/// A wait without polling includes the wake-ups of this thread and of its peers, so the two limits grow by these
/// numbers of them. Otherwise a host with slow wake-ups would never begin to poll.
const WAKE_UPS_IN_FLIGHT: u32 = 4;
const WAKE_UPS_ANSWERED: u32 = 2;
/// A thread that runs later than this has waited for a core.
const WAKE_UP_MAX: Duration = Duration::from_micros(200);
/// Added to each window, so that the shortest waits may vary too.
const MARGIN: Duration = Duration::from_micros(10);
/// A spare core is taken for granted for this long.
const LOAD_CHECK_PERIOD: Duration = Duration::from_millis(1);
/// A thread that keeps a core for longer is not serving a small request.
const YIELD_MAX: Duration = Duration::from_micros(500);
/// A miss adds this to the debt and a hit takes one off, so polling goes on while three in four are hits.
const MISS_COST: u32 = 3;
const DEBT_MAX: u32 = 4 * MISS_COST;
/// Each pause is twice as long as the one before, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(256);

/// What a wait is for. The two take different times, and other threads run during them.
#[derive(Clone, Copy, Debug)]
pub(super) enum Phase {
    /// A reply, or the disk.
    InFlight,
    /// A request was answered, and the next one is awaited.
    Answered,
}

/// The record of the waits of one phase.
struct History {
    window_max: Duration,
    /// A moving average of past waits.
    typical: Duration,
    debt: u32,
    next_pause: Duration,
    paused_until: Instant,
    check_load_at: Instant,
}

impl History {
    fn new(window_max: Duration) -> Self {
        let paused_until = Instant(0);
        let check_load_at = Instant(0);
        Self { window_max, typical: 2 * window_max, debt: 0, next_pause: PAUSE_MIN, paused_until, check_load_at }
    }

    fn set_limit(&mut self, window_max: Duration) {
        // Long waits are recorded as twice the limit, and must not look short under a higher one.
        if self.typical > self.window_max * 3 / 2 {
            self.typical = 2 * window_max;
        }
        self.window_max = window_max;
    }

    fn window(&mut self, now: Instant, has_spare_core: impl FnOnce() -> bool) -> Option<Duration> {
        if self.typical >= self.window_max || now < self.paused_until {
            return None;
        }
        if now >= self.check_load_at {
            if !has_spare_core() {
                self.pause(now);
                return None;
            }
            self.check_load_at = now + LOAD_CHECK_PERIOD;
        }
        Some((2 * self.typical + MARGIN).min(self.window_max))
    }

    fn record(&mut self, now: Instant, waited: Duration, window: Option<Duration>) {
        self.typical = (3 * self.typical + waited.min(2 * self.window_max)) / 4;
        match window {
            None => {}
            Some(window) if waited <= window => {
                self.debt = self.debt.saturating_sub(1);
                if self.debt == 0 {
                    self.next_pause = (self.next_pause - self.next_pause / 64).max(PAUSE_MIN);
                }
            }
            // That includes a thread that lost its core while it polled.
            Some(_) => {
                self.debt += MISS_COST;
                if self.debt >= DEBT_MAX {
                    self.pause(now);
                }
            }
        }
    }

    fn pause(&mut self, now: Instant) {
        self.debt = 0;
        self.paused_until = now + self.next_pause;
        self.next_pause = (2 * self.next_pause).min(PAUSE_MAX);
    }
}

/// Decides on each wait. It reads no clock.
pub(crate) struct Policy {
    /// One history for each [`Phase`].
    histories: [History; 2],
    /// The present wait: its phase, its begin, and how long it is polled for.
    wait: Option<(Phase, Instant, Option<Duration>)>,
    /// A moving average of the time that a wake-up takes.
    wake_up: Duration,
}

impl Default for Policy {
    fn default() -> Self {
        Self { histories: [IN_FLIGHT_MAX, ANSWERED_MAX].map(History::new), wait: None, wake_up: Duration::ZERO }
    }
}

impl Policy {
    /// How long to poll from `now` on.
    pub(super) fn begin_wait(
        &mut self,
        now: Instant,
        phase: Phase,
        has_spare_core: impl FnOnce() -> bool,
    ) -> Option<Duration> {
        let window = self.histories[phase as usize].window(now, has_spare_core);
        self.wait = Some((phase, now, window));
        window
    }

    pub(super) fn note_wake_up(&mut self, took: Duration) {
        self.wake_up = (7 * self.wake_up + took.min(WAKE_UP_MAX)) / 8;
        self.histories[Phase::InFlight as usize].set_limit(IN_FLIGHT_MAX + WAKE_UPS_IN_FLIGHT * self.wake_up);
        self.histories[Phase::Answered as usize].set_limit(ANSWERED_MAX + WAKE_UPS_ANSWERED * self.wake_up);
    }

    /// The thread has offered its core, and got it back after `away`. Sleeping would have let it in sooner.
    pub(super) fn has_yielded(&mut self, now: Instant, away: Duration) {
        if away > YIELD_MAX {
            self.histories.iter_mut().for_each(|history| history.pause(now));
        }
    }

    pub(super) fn end_wait(&mut self, now: Instant) {
        if let Some((phase, began, window)) = self.wait.take() {
            self.histories[phase as usize].record(now, now.saturating_since(began), window);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Run {
        policy: Policy,
        now: Instant,
        is_contended: bool,
        load_checks: usize,
    }

    impl Run {
        /// Plays waits, each of `waited_us(is_polled)`, and returns their windows in microseconds.
        fn play(&mut self, phase: Phase, count: usize, waited_us: impl Fn(bool) -> u64) -> Vec<Option<u128>> {
            let play = |_| {
                let window = self.policy.begin_wait(self.now, phase, || {
                    self.load_checks += 1;
                    !self.is_contended
                });
                self.now = self.now + Duration::from_micros(waited_us(window.is_some()));
                self.policy.end_wait(self.now);
                window.map(|window| window.as_micros())
            };
            (0..count).map(play).collect()
        }
    }

    #[test]
    fn the_window_follows_the_waits_of_its_own_phase() {
        let mut run = Run::default();
        let windows = run.play(Phase::InFlight, 100, |_| 40);
        assert_eq!((windows[0], windows[99]), (None, Some(90)));
        assert!(windows[5..].iter().all(Option::is_some));
        assert_eq!(run.play(Phase::Answered, 100, |_| 10)[99], Some(30));
        assert_eq!(run.play(Phase::InFlight, 100, |_| 200)[99], Some(250));
    }

    #[test]
    fn a_host_with_slow_wake_ups_begins_to_poll_although_its_waits_include_them() {
        let waited_us = |is_polled| if is_polled { 60 } else { 300 };
        let mut run = Run::default();
        assert_eq!(run.play(Phase::InFlight, 100, waited_us)[99], None);
        (0..20).for_each(|_| run.policy.note_wake_up(Duration::from_micros(60)));
        assert_eq!(run.play(Phase::InFlight, 100, waited_us)[99], Some(130));
        assert_eq!(run.play(Phase::Answered, 100, |_| 1000), [None; 100]);
    }

    #[test]
    fn slow_disks_and_rare_requests_are_not_polled_for() {
        let mut run = Run::default();
        assert_eq!(run.play(Phase::InFlight, 100, |_| 300), [None; 100]);
        assert_eq!(run.play(Phase::Answered, 100, |_| 1000), [None; 100]);
        assert_eq!(run.load_checks, 0);
    }

    #[test]
    fn a_contended_host_is_not_polled_on_and_rarely_asked_until_it_has_a_core_again() {
        let mut run = Run { is_contended: true, ..Run::default() };
        assert!(run.play(Phase::InFlight, 50_000, |_| 40).iter().all(Option::is_none));
        assert!(run.load_checks < 20, "{} checks in two seconds", run.load_checks);
        run.is_contended = false;
        assert!(run.play(Phase::InFlight, 10_000, |_| 40)[6500..].iter().all(Option::is_some));
        run.is_contended = true;
        assert!(run.play(Phase::InFlight, 1000, |_| 40)[25..].iter().all(Option::is_none));
    }

    #[test]
    fn a_core_that_another_thread_keeps_is_rarely_polled_on() {
        let polled = |away_us: u64| {
            let mut run = Run::default();
            let mut count = 0;
            for _ in 0..50_000 {
                if run.play(Phase::InFlight, 1, |_| 40)[0].is_some() {
                    run.policy.has_yielded(run.now, Duration::from_micros(away_us));
                    count += 1;
                }
            }
            count
        };
        assert!(polled(30) > 49_900);
        assert!((1..20).contains(&polled(3000)));
    }

    #[test]
    fn polling_that_keeps_the_peer_from_its_core_is_given_up() {
        let windows = Run::default().play(Phase::InFlight, 50_000, |is_polled| if is_polled { 260 } else { 30 });
        let polled = windows.iter().flatten().count();
        assert!((1..100).contains(&polled), "{polled} waits were polled for");
    }
}
