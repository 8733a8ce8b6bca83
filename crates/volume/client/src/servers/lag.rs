//! Finds the server that keeps delaying writes, by comparing it with the other replicas of the same writes.
//!
//! A deep queue builds up entirely at the slowest server, however small the difference. So servers are compared by
//! their time per outstanding request, and not by latency.

use super::{HeldUp, Packet, Sent, Servers};
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};
use std::cell::Cell;
use std::ops::Range;

/// A server delays a write when it answers at least this much later than all others, and takes `COST_RATIO_MIN` times
/// as long per request.
pub(super) const LAG_MIN: Duration = Duration::from_millis(100);
pub(super) const COST_RATIO_MIN: u32 = 10;
/// A server is slow when it delays most writes of a period this long, or delays writes for a third of it.
const PERIOD: Duration = Duration::from_secs(15);
/// It must also have stalled on this many separate occasions.
const STALLS_MIN: u32 = 4;
/// Reads avoid a server that has delayed one, so delays for the period divided by this are enough.
const READ_SHARE: u32 = 20;

/// The timing of one server's answer.
#[derive(Clone, Copy)]
pub(super) struct ReplyTiming {
    pub at: Instant,
    /// The latency, divided by the number of requests that were outstanding there.
    pub cost: Duration,
    pub is_remote: bool,
    pub tier: u8,
}

/// The answers of the replicas to one write or flush.
#[derive(Default)]
pub(crate) struct ReplicaTimings {
    /// The chunk, for a write.
    pub index: u64,
    replies_pending: Cell<u32>,
    /// The worst timing among the replicas that have answered.
    slowest_other: Cell<Option<ReplyTiming>>,
}

impl ReplicaTimings {
    pub(super) fn enter(&self) {
        self.replies_pending.set(self.replies_pending.get() + 1);
    }

    /// False for a request that went to one server only.
    pub(super) fn has_several_replicas(&self) -> bool {
        self.replies_pending.get() > 1 || self.slowest_other.get().is_some()
    }

    /// Notes an answer, and returns by how much it has held the request up. While the client `is_congested`, a remote
    /// server is not compared with local ones only: the slow port may be the client's own.
    pub(super) fn finish(&self, own: ReplyTiming, is_congested: bool) -> Option<Duration> {
        self.replies_pending.set(self.replies_pending.get() - 1);
        let others = self.slowest_other.take();
        if self.replies_pending.get() > 0 {
            let mut slowest = own;
            if let Some(others) = others {
                slowest.cost = own.cost.max(others.cost);
                slowest.is_remote |= others.is_remote;
                slowest.tier = own.tier.min(others.tier);
            }
            self.slowest_other.set(Some(slowest));
            return None;
        }
        // The hard disk of a hybrid chunk is expected to trail its SSDs.
        let others = others.filter(|others| others.tier <= own.tier)?;
        if is_congested && own.is_remote && !others.is_remote {
            return None;
        }
        let lag = own.at.saturating_since(others.at);
        (lag > LAG_MIN && own.cost > others.cost * COST_RATIO_MIN).then_some(lag)
    }
}

/// The statistics of one server since it began to delay writes, or reads.
#[derive(Default)]
pub(super) struct Lag {
    period: Option<Period>,
    slow_until: Instant,
}

#[derive(Default)]
struct Period {
    begun: Instant,
    answers: u64,
    held: u64,
    stalls: u32,
    /// The time during which it had outstanding reads.
    busy_for: Duration,
    /// The time for which it held up any request, and when it last did.
    held_for: Duration,
    held_until: Instant,
    /// The time between the last two stalls.
    gap: Range<Instant>,
}

impl Period {
    /// Adds the part of a delay that no earlier answer has covered.
    fn add_delay(&mut self, begun: Instant, now: Instant) {
        if begun > self.held_until {
            self.gap = self.held_until..begun;
        }
        // Answers come in any order, so the stall may have begun earlier than its first answer showed.
        let gap_end = begun.clamp(self.gap.start, self.gap.end);
        self.held_for += self.gap.end.saturating_since(gap_end);
        self.gap.end = gap_end;
        self.begun = self.begun.min(begun);
        self.held_for += now.saturating_since(begun.max(self.held_until));
        self.held_until = now;
    }
}

impl Lag {
    /// Counts an answer that held its write up by `lag`, if at all. True when it did and the server is slow.
    pub fn note(&mut self, now: Instant, lag: Option<Duration>) -> bool {
        self.count(now, lag, Duration::ZERO, |period, length| 3 * period.held_for >= length)
    }

    /// The same for a read, which has kept the server busy for `cost`.
    pub fn note_read(&mut self, now: Instant, lag: Option<Duration>, cost: Duration) -> bool {
        let is_excessive =
            |period: &Period, length| 2 * period.held_for >= period.busy_for && READ_SHARE * period.held_for >= length;
        self.count(now, lag, cost, is_excessive)
    }

    /// `is_excessive` decides whether the total delay is excessive for a period of the given length.
    fn count(
        &mut self,
        now: Instant,
        lag: Option<Duration>,
        cost: Duration,
        is_excessive: impl FnOnce(&Period, Duration) -> bool,
    ) -> bool {
        if let Some(lag) = lag {
            self.period.get_or_insert(Period { begun: now - lag, ..Period::default() });
        }
        let Some(period) = &mut self.period else { return false };
        period.answers += 1;
        period.busy_for += cost;
        let Some(begun) = lag.map(|lag| now - lag) else { return false };
        period.held += 1;
        period.stalls += u32::from(begun + LAG_MIN / 2 >= period.held_until);
        period.add_delay(begun, now);
        let length = now.saturating_since(period.begun);
        let is_mostly_late = 2 * period.held > period.answers || is_excessive(period, length);
        // With a deep queue the writes overlap, and are one long stall. No single request takes that long.
        let is_repeated = period.stalls >= STALLS_MIN || 2 * period.held_for >= PERIOD;
        if length >= PERIOD && (is_repeated || !is_mostly_late) {
            self.slow_until = if is_mostly_late { now + 2 * PERIOD } else { Instant(0) };
            self.period = None;
        }
        now < self.slow_until
    }
}

impl Servers {
    /// A hard disk that `is_catching_up` is late by design. Moving its replicas would only add to its load.
    pub(super) fn note_latency(&mut self, now: Instant, number: u32, sent: &Sent, is_catching_up: bool) {
        let Packet { reply_size, timings, .. } = &*sent.packet;
        let (queued, load) = sent.queued;
        let server = &self.servers[number as usize];
        let cost = now.saturating_since(queued) / load;
        let cs = server.cs;
        if *reply_size > 0 {
            let lag = self.read_lag(now, server, sent, cost).filter(|_| !planted!("slow_reads_name_nobody"));
            let lag = lag.filter(|_| !is_catching_up);
            self.late_reads.answered(*reply_size);
            let server = &mut self.servers[number as usize];
            server.read_latency.note(now, now.saturating_since(sent.at), sent.owner.is_none());
            if server.host != self.host {
                self.remote_reads.answered(now, server.read_latency.mean());
            }
            server.read_cost.note(now, cost, *reply_size);
            if let (true, Some(lag)) = (server.read_lag.note_read(now, lag, cost), lag) {
                self.held_up.push_back(HeldUp { write: None, cs, lag });
            }
        } else if timings.has_several_replicas() {
            let own = ReplyTiming { at: now, cost, is_remote: server.host != self.host, tier: server.tier };
            let lag =
                timings.finish(own, self.is_congested(now)).filter(|_| !planted!("slow_server_holds_every_write"));
            let lag = lag.filter(|_| !is_catching_up);
            if let (true, Some(lag), Some(owner)) = (self.at(number).write_lag.note(now, lag), lag, sent.owner) {
                self.held_up.push_back(HeldUp { write: Some((owner.volume, timings.index)), cs, lag });
            }
        }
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
    fn a_stall_counts_once_and_in_full_in_any_order_of_its_answers() {
        for lags_ms in [[2000, 1000, 500], [500, 1000, 2000], [500, 2000, 2000]] {
            let mut period = Period::default();
            for now in [Instant(0) + ms(60_000), Instant(0) + ms(63_000)] {
                lags_ms.into_iter().for_each(|lag_ms| period.add_delay(now - ms(lag_ms), now));
            }
            assert_eq!(period.held_for, ms(4000), "{lags_ms:?}");
        }
    }

    #[test]
    fn a_server_is_slow_for_reads_when_most_of_its_time_goes_to_late_ones() {
        // In each round it answers reads for `prompt_ms`, holds one up, and is avoided for the rest.
        let slow_after = |round_ms: u64, prompt_ms: u64, lag_ms: u64| {
            let mut lag = Lag::default();
            let is_slow = |at_ms: &u64| {
                let now = Instant(0) + ms(60_000 + *at_ms);
                (0..prompt_ms).for_each(|_| assert!(!lag.note_read(now, None, ms(1))));
                lag.note_read(now, Some(ms(lag_ms)), ms(lag_ms))
            };
            (0..600_000).step_by(round_ms as usize).find(is_slow).map(|at_ms| at_ms / 1000)
        };
        assert_eq!([slow_after(5000, 50, 500), slow_after(5000, 0, 150)], [Some(15); 2]);
        assert_eq!(slow_after(7000, 2000, 400), None, "the tail of a busy hard disk");
        assert_eq!(slow_after(60_000, 20, 600), None, "rare hiccups of an idle server");
    }

    #[test]
    fn a_replica_is_not_blamed_for_trailing_higher_tiers() {
        let blames_last = |tiers: [u8; 3]| {
            let timings = ReplicaTimings::default();
            (0..3).for_each(|_| timings.enter());
            let finish = |tier, cost| {
                timings.finish(ReplyTiming { at: Instant(0) + cost, cost, is_remote: true, tier }, false).is_some()
            };
            !finish(tiers[0], ms(5)) && !finish(tiers[1], ms(5)) && finish(tiers[2], ms(400))
        };
        assert_eq!([[1, 1, 0], [0, 1, 0], [0, 0, 1]].map(blames_last), [false, true, true]);
    }

    #[test]
    fn only_the_last_replica_is_blamed_and_not_for_its_queue_or_the_port_of_the_client() {
        let last = |cost_ms: u64, others_are_remote: bool, is_congested: bool| {
            let timings = ReplicaTimings::default();
            (0..3).for_each(|_| timings.enter());
            let early = ReplyTiming { at: Instant(0) + ms(5), cost: ms(5), is_remote: others_are_remote, tier: 0 };
            (0..2).for_each(|_| assert_eq!(timings.finish(early, is_congested), None));
            timings.finish(
                ReplyTiming { at: Instant(0) + ms(400), cost: ms(cost_ms), is_remote: true, tier: 0 },
                is_congested,
            )
        };
        assert_eq!([last(400, true, true), last(400, false, false)], [Some(ms(395)); 2]);
        assert_eq!([last(6, true, false), last(400, false, true)], [None; 2]);
    }
}
