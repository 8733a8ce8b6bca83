//! Finds the server that keeps holding up writes, by comparing it with the other replicas of the same writes.
//!
//! Under a deep queue, all of it stands at the slowest server, however little slower that is. So servers are compared
//! by their time for each request that they owed, and not by latency.

use cairn_types::{Duration, Instant};
use std::cell::Cell;

/// A server holds a write up when it answers so much later than all others, and needs so many times their time.
const LAG_MIN: Duration = Duration::from_millis(100);
const COST_TIMES: u32 = 10;
/// It is slow when it did so in most writes of this time, or for a third of this time,
const PERIOD: Duration = Duration::from_secs(15);
/// and on so many separate occasions.
const STALLS_MIN: u32 = 4;

/// How one server answered a request.
#[derive(Clone, Copy)]
pub(super) struct Finish {
    pub at: Instant,
    /// Its latency, divided by the requests that it owed with this one.
    pub cost: Duration,
    pub is_remote: bool,
}

/// The answers of the replicas to one write or flush.
#[derive(Default)]
pub(crate) struct Race {
    /// The chunk, for a write.
    pub index: u64,
    owed: Cell<u32>,
    /// The worst of those that have answered.
    field: Cell<Option<Finish>>,
}

impl Race {
    pub(super) fn enter(&self) {
        self.owed.set(self.owed.get() + 1);
    }

    /// False for a request that went to one server only.
    pub(super) fn is_contested(&self) -> bool {
        self.owed.get() > 1 || self.field.get().is_some()
    }

    /// Notes an answer, and returns by how much it has held the request up. While the client `is_congested`, a remote
    /// server is not compared with local ones only: the slow port may be the client's own.
    pub(super) fn finish(&self, own: Finish, is_congested: bool) -> Option<Duration> {
        self.owed.set(self.owed.get() - 1);
        let field = self.field.get();
        let worst =
            |it: Finish| Finish { cost: it.cost.max(own.cost), is_remote: it.is_remote || own.is_remote, ..own };
        self.field.set((self.owed.get() > 0).then(|| field.map_or(own, worst)));
        let field = field.filter(|it| self.owed.get() == 0 && !(is_congested && own.is_remote && !it.is_remote))?;
        Some(own.at.saturating_since(field.at)).filter(|lag| *lag > LAG_MIN && own.cost > field.cost * COST_TIMES)
    }
}

/// What one server did since it began to hold up writes.
#[derive(Default)]
pub(super) struct Lag {
    period: Option<Period>,
    slow_until: Instant,
}

struct Period {
    begun: Instant,
    writes: u64,
    held_writes: u64,
    stalls: u32,
    /// The time for which it held up any write, and when it last did.
    held_for: Duration,
    held_until: Instant,
}

impl Lag {
    /// Counts an answer that held its write up by `lag`, if at all. True when it did and the server is slow.
    pub fn note(&mut self, now: Instant, lag: Option<Duration>) -> bool {
        let Some(lag) = lag else {
            self.period.iter_mut().for_each(|period| period.writes += 1);
            return false;
        };
        let (begun, held_for) = (now - lag, Duration::ZERO);
        let new = Period { begun, writes: 0, held_writes: 0, stalls: 0, held_for, held_until: Instant(0) };
        let period = self.period.get_or_insert(new);
        period.writes += 1;
        period.held_writes += 1;
        period.stalls += u32::from(begun + LAG_MIN / 2 >= period.held_until);
        period.held_for += now.saturating_since(begun.max(period.held_until));
        period.held_until = now;
        let length = now.saturating_since(period.begun);
        let is_mostly_late = 2 * period.held_writes > period.writes || 3 * period.held_for >= length;
        // With a deep queue the writes overlap, and are one long stall. No single request takes that long.
        let is_repeated = period.stalls >= STALLS_MIN || 2 * period.held_for >= PERIOD;
        if length >= PERIOD && (is_repeated || !is_mostly_late) {
            self.slow_until = if is_mostly_late { now + 2 * PERIOD } else { Instant(0) };
            self.period = None;
        }
        now < self.slow_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// After how many seconds a server is slow that in each round answers `prompt` writes, and then holds one up.
    fn slow_after(round_ms: u64, prompt: u32, lag_ms: u64) -> Option<u64> {
        let mut lag = Lag::default();
        let is_slow = |at_ms: &u64| {
            let now = Instant(0) + ms(60_000 + *at_ms);
            (0..prompt).for_each(|_| assert!(!lag.note(now, None)));
            lag.note(now, Some(ms(lag_ms)))
        };
        (0..600_000).step_by(round_ms as usize).find(is_slow).map(|at_ms| at_ms / 1000)
    }

    #[test]
    fn a_server_is_slow_by_most_writes_or_by_much_time_and_not_by_hiccups() {
        assert_eq!(slow_after(1100, 500, 1000), Some(14), "it runs for a tenth of the time");
        assert_eq!(slow_after(10, 0, 300), Some(14), "a deep queue");
        assert_eq!(slow_after(20_000, 0, 300), Some(60), "rare writes, all of them late");
        assert_eq!(slow_after(3000, 100, 200), None);
        assert_eq!(slow_after(60_000, 1000, 2900), None);
    }

    #[test]
    fn only_the_last_replica_is_blamed_and_not_for_its_queue_or_the_port_of_the_client() {
        let last = |cost_ms: u64, others_are_remote: bool, is_congested: bool| {
            let race = Race::default();
            (0..3).for_each(|_| race.enter());
            let early = Finish { at: Instant(0) + ms(5), cost: ms(5), is_remote: others_are_remote };
            (0..2).for_each(|_| assert_eq!(race.finish(early, is_congested), None));
            race.finish(Finish { at: Instant(0) + ms(400), cost: ms(cost_ms), is_remote: true }, is_congested)
        };
        assert_eq!([last(400, true, true), last(400, false, false)], [Some(ms(395)); 2]);
        assert_eq!([last(6, true, false), last(400, false, true)], [None; 2]);
    }
}
