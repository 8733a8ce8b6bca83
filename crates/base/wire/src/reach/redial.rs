//! Opens a second connection beside a link whose bytes the peer's host does not acknowledge.
//!
//! The host of a slow or stopped server goes on acknowledging, so such a server gets no extra handshakes. A new source
//! port may take another member of a bond.

use crate::flow::Transfer;
use crate::process::LinkId;
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};
use std::net::SocketAddr;

/// How often a link that owes an answer is looked at.
pub const LOOK_EVERY: Duration = Duration::from_millis(125);
/// Longer than the first retransmission timeout of TCP, which is 200 ms.
const STUCK_AFTER: Duration = Duration::from_millis(250);
/// Connections that are tried for one stuck link. They begin one look apart.
const DIALS_MAX: u32 = 8;
/// So many of them go to the same server, where others can relay.
const SAME_SERVER_DIALS: u32 = 3;
/// A link that gets stuck again so soon has more wrong with it than one connection.
const SWITCH_PAUSE: Duration = Duration::from_secs(5);
/// The pause between two pings doubles up to so many times.
const PING_DOUBLINGS_MAX: u32 = 3;

/// What the owner of the link is to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedialStep {
    /// Send anything harmless. All earlier bytes have arrived, and the link may have died since.
    Ping,
    /// Connect again, and tell [`Redial::dialed`].
    Dial,
}

#[derive(Clone, Copy, Debug, Default)]
enum Seen {
    #[default]
    Nothing,
    Delivered,
    /// Bytes are unacknowledged, and the counters have been the same since then.
    Unacknowledged(Instant, Transfer),
}

/// The watch on one link, from when it owes an answer until it gives one.
#[derive(Debug, Default)]
pub struct Redial {
    seen: Seen,
    ping_count: u32,
    dial_count: u32,
    next_ping: Instant,
    next_dial: Instant,
    attempts: Vec<(LinkId, SocketAddr)>,
    switched: Option<Instant>,
}

impl Redial {
    /// Takes the counters of the link, which has owed an answer for a while. A link within a host has none.
    pub fn observe(&mut self, now: Instant, transfer: Option<Transfer>) {
        self.seen = match (transfer, self.seen) {
            (None, _) => Seen::Nothing,
            (Some(transfer), _) if transfer.unacknowledged == 0 => Seen::Delivered,
            (Some(transfer), Seen::Unacknowledged(_, before)) if !has_moved(before, transfer) => self.seen,
            (Some(transfer), _) => Seen::Unacknowledged(now, transfer),
        };
    }

    /// For how long the link is known not to have moved.
    pub fn stuck_for(&self, now: Instant) -> Option<Duration> {
        match self.seen {
            Seen::Unacknowledged(since, _) => Some(now.saturating_since(since)),
            Seen::Nothing | Seen::Delivered => None,
        }
    }

    /// What is due after [`Redial::observe`].
    pub fn next_step(&mut self, now: Instant) -> Option<RedialStep> {
        if matches!(self.seen, Seen::Delivered) && now >= self.next_ping {
            self.next_ping = now + STUCK_AFTER * (1 << self.ping_count.min(PING_DOUBLINGS_MAX));
            self.ping_count += 1;
            return Some(RedialStep::Ping);
        }
        let has_just_switched = self.switched.is_some_and(|at| now < at + SWITCH_PAUSE);
        let is_due = self.stuck_for(now) >= Some(STUCK_AFTER) && now >= self.next_dial;
        if !is_due || has_just_switched || self.dial_count >= DIALS_MAX || planted!("no_second_connection") {
            return None;
        }
        self.next_dial = now + LOOK_EVERY / 2;
        self.dial_count += 1;
        Some(RedialStep::Dial)
    }

    /// Where the second connection that is due goes: first to `present`, and then to the `others` in turn.
    pub fn choose(&self, present: SocketAddr, others: impl Iterator<Item = SocketAddr>) -> SocketAddr {
        let others: Vec<SocketAddr> = others.filter(|other| *other != present).collect();
        match self.dial_count.checked_sub(SAME_SERVER_DIALS + 1) {
            Some(turn) if !others.is_empty() => others[turn as usize % others.len()],
            _ => present,
        }
    }

    /// A second connection was begun.
    pub fn dialed(&mut self, link: LinkId, addr: SocketAddr) {
        self.attempts.push((link, addr));
        assert!(self.attempts.len() <= DIALS_MAX as usize, "{} second connections", self.attempts.len());
    }

    /// A link has come up or failed. Returns its address if it was a second connection, which is the caller's now.
    pub fn take(&mut self, link: LinkId) -> Option<SocketAddr> {
        let position = self.attempts.iter().position(|(attempt, _)| *attempt == link)?;
        Some(self.attempts.remove(position).1)
    }

    /// True when a second connection that has come up is to replace the link. The caller then calls
    /// [`Redial::reset`]. Otherwise the link has moved again, and the caller closes the second one.
    pub fn should_switch(&mut self, now: Instant) -> bool {
        let is_stuck = self.stuck_for(now) >= Some(STUCK_AFTER);
        if is_stuck {
            self.switched = Some(now);
        }
        is_stuck
    }

    /// The link has answered or has ended. Returns the second connections, which the caller closes.
    pub fn reset(&mut self) -> Vec<LinkId> {
        self.seen = Seen::Nothing;
        self.ping_count = 0;
        self.dial_count = 0;
        self.attempts.drain(..).map(|(link, _)| link).collect()
    }
}

fn has_moved(before: Transfer, now: Transfer) -> bool {
    now.acknowledged != before.acknowledged || now.received != before.received
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks at a link once for each pair of acknowledged and unacknowledged bytes.
    fn steps(redial: &mut Redial, first_look: u32, counters: &[(u64, u64)]) -> Vec<Option<RedialStep>> {
        let mut steps = Vec::new();
        for (look, &(acknowledged, unacknowledged)) in (first_look..).zip(counters) {
            let now = Instant(0) + LOOK_EVERY * look;
            redial.observe(now, Some(Transfer { acknowledged, unacknowledged, received: 0 }));
            steps.push(redial.next_step(now));
        }
        steps
    }

    #[test]
    fn a_link_is_dialed_again_only_when_nothing_is_acknowledged() {
        let dial = Some(RedialStep::Dial);
        assert_eq!(steps(&mut Redial::default(), 1, &[(5, 9); 4]), [None, None, dial, dial]);
        assert_eq!(steps(&mut Redial::default(), 1, &[(5, 9), (6, 9), (6, 9), (7, 9)]), [None; 4]);
    }

    #[test]
    fn a_server_that_is_only_slow_gets_ever_fewer_pings_and_no_handshake() {
        let steps = steps(&mut Redial::default(), 1, &[(5, 0); 24]);
        let pings = steps.iter().enumerate().filter(|(_, step)| **step == Some(RedialStep::Ping));
        assert_eq!(pings.map(|(look, _)| look).collect::<Vec<_>>(), [0, 2, 6, 14]);
        assert!(!steps.contains(&Some(RedialStep::Dial)));
    }

    #[test]
    fn a_link_that_has_moved_is_kept_and_one_that_was_just_replaced_is_not_replaced_again() {
        let mut redial = Redial::default();
        steps(&mut redial, 1, &[(5, 9), (5, 9), (5, 9), (6, 8)]);
        assert!(!redial.should_switch(Instant(0) + LOOK_EVERY * 4));
        steps(&mut redial, 5, &[(6, 8), (6, 8)]);
        redial.dialed(LinkId(7), SocketAddr::from(([10, 0, 0, 1], 2510)));
        assert!(redial.should_switch(Instant(0) + LOOK_EVERY * 6));
        assert_eq!(redial.reset(), [LinkId(7)]);
        assert_eq!(steps(&mut redial, 7, &[(1, 9); 20]), [None; 20]);
    }
}
