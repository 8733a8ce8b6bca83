//! The leader's side of the comparison of replicas: it sets the pace, compares outside the log, and logs what differs.
//! See `docs/design/replica-reports.md`.

use crate::calls::{ReplyTo, send_answer};
use crate::core::MdsCore;
use cairn_types::{Duration, Instant};
use cairn_wire::mds::replicas::{RANGE_REPLICAS_MAX, ReplicaReply, ReplicaRequest};
use cairn_wire::mds::{Call, MdsError, MdsReply, MdsRequest};
use cairn_wire::{Effects, Now};

/// The time that is booked for a replica in a digest, and for one in a list: several times what comparing it takes.
const BOOKED: [Duration; 2] = [Duration::from_micros(4), Duration::from_micros(40)];
/// After a range, comparisons pause for `REST_FACTOR` times as long as it took, up to `REST_MAX`.
const REST_FACTOR: u32 = 3;
const REST_MAX: Duration = Duration::from_secs(10);
/// Bookings do not reach further ahead.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// When the leader is free for the next digest, and for the next list. Digests do not wait for lists.
#[derive(Default)]
pub(crate) struct Pace {
    free_at: [Instant; 2],
    /// When the range of this turn was begun.
    begun: Option<Instant>,
    rest_until: Instant,
}

impl Pace {
    /// False when a range has to be booked again. Bookings are estimates, and the image may be on a slow disk.
    fn begin(&mut self, now: Instant) -> bool {
        let may_begin = now >= self.rest_until && self.begun.is_none();
        if may_begin {
            self.begun = Some(now);
        }
        may_begin
    }

    pub fn end_turn(&mut self, now: Instant) {
        if let Some(begun) = self.begun.take() {
            self.rest_until = now + (now.saturating_since(begun) * REST_FACTOR).min(REST_MAX);
        }
    }

    /// Books a range, and returns how long it has to wait.
    fn book(&mut self, now: Instant, replicas: u32, listed: bool) -> Duration {
        let free_at = &mut self.free_at[usize::from(listed)];
        let wait = self.rest_until.max(*free_at).saturating_since(now).min(WAIT_MAX);
        *free_at = now + wait + BOOKED[usize::from(listed)] * replicas.min(RANGE_REPLICAS_MAX as u32);
        wait
    }
}

impl MdsCore {
    /// Compares with the state as it is applied. A state that lags only delays a finding until the next round, and
    /// what is found is checked again when it is applied.
    pub(crate) fn compare(&mut self, now: Now, reply_to: ReplyTo, call: Call, effects: &mut Effects) {
        let MdsRequest::Replicas(request) = &call.request else { unreachable!("only comparisons come here") };
        let book = |pace: &mut Pace, replicas, listed| {
            Ok(ReplicaReply::Booked {
                wait_ms: pace.book(now.mono, replicas, listed).as_micros().div_ceil(1000) as u32,
            })
        };
        let reply = match *request {
            ReplicaRequest::Book { replicas, listed } => book(&mut self.pace, replicas, listed),
            ReplicaRequest::Digest { digest, .. } if !self.pace.begin(now.mono) => {
                book(&mut self.pace, digest.count, false)
            }
            ReplicaRequest::List { ref chunks, .. } if !self.pace.begin(now.mono) => {
                book(&mut self.pace, chunks.len() as u32, true)
            }
            ReplicaRequest::Digest { cs, after, upto, digest } => self.meta.expected(cs).map(|expected| {
                if expected.has_digest(after, upto, digest) {
                    ReplicaReply::Compared { upto }
                } else {
                    ReplicaReply::Differs
                }
            }),
            ReplicaRequest::List { cs, after, upto, ref chunks } => {
                self.meta.expected(cs).and_then(|expected| expected.compare(after, upto, chunks))
            }
            // The server has abandoned that link, and may have reported newer replicas since.
            ReplicaRequest::Differences { cs, .. } if self.calls.server_link(cs) != Some(reply_to.link) => {
                Err(MdsError::Unavailable(format!("{cs} is not registered over this link")))
            }
            ReplicaRequest::Differences { .. } => return self.propose_call(now, reply_to, call, effects),
        };
        send_answer(reply_to, &reply.map(MdsReply::Replicas), effects);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_ask_at_once_get_their_turns_one_after_the_other() {
        let mut pace = Pace::default();
        let now = Instant(0);
        let waits: Vec<u128> = (0..3).map(|_| pace.book(now, 1000, true).as_millis()).collect();
        assert_eq!(waits, [0, 40, 80]);
        assert_eq!(pace.book(now, 1000, false), Duration::ZERO, "a digest does not wait for lists");
        assert_eq!(pace.book(now + Duration::from_secs(1), u32::MAX, true), Duration::ZERO);
        assert!(pace.book(now + Duration::from_secs(1), 1, true) < Duration::from_millis(50));
    }

    #[test]
    fn a_range_that_takes_long_is_followed_by_a_longer_rest() {
        let mut pace = Pace::default();
        let at = |ms| Instant(0) + Duration::from_millis(ms);
        assert!(pace.begin(at(0)) && !pace.begin(at(0)), "one in a turn");
        pace.end_turn(at(200));
        assert!(!pace.begin(at(700)));
        assert_eq!(pace.book(at(700), 1, true), Duration::from_millis(100));
        assert!(pace.begin(at(800)));
    }
}
