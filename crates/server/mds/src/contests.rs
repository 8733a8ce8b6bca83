//! Sessions whose volumes others wait for. They end as soon as their leases may pass on, not after their whole term.
//!
//! This decides only when to stop waiting. What keeps the data safe is [`LEASE_TERM`] and the next epoch, as for any
//! session that ends. Design: `docs/design/take-over.md`.

use crate::leader_tasks::LeaderTasks;
use cairn_meta::Command;
use cairn_stdx::planted;
use cairn_types::{ClientId, Duration, Instant, VolumeId};
use cairn_wire::mds::{Call, LEASE_TERM, MdsRequest, SESSION_TERM};
use std::collections::{BTreeMap, BTreeSet};

/// A contest that is not repeated is over after this time.
const CONTEST_TERM: Duration = Duration::from_secs(2);
/// A client that lives opens its link again within this time.
const RETURN_MAX: Duration = Duration::from_secs(1);
/// Waiters that are woken for one session. Further ones ask again by themselves.
const WAITERS_MAX: usize = 1024;

/// The session that has made this command.
pub(crate) fn caller(command: &Command) -> Option<ClientId> {
    if let Command::Call { call, .. } = command { Some(call.session) } else { None }
}

/// The session for whose death this command has a proof.
pub(crate) fn reported_dead(command: &Command) -> Option<ClientId> {
    match command {
        Command::Call { call: Call { request: MdsRequest::SessionDead { client, .. }, .. }, .. } => Some(*client),
        _ => None,
    }
}

#[derive(Default)]
struct Contest {
    link_lost: Option<Instant>,
    wanted_until: Instant,
    unresponsive_until: Instant,
    next_check: Instant,
    /// Sessions that were refused one of its volumes.
    waiters: BTreeSet<(ClientId, VolumeId)>,
}

#[derive(Default)]
pub(crate) struct Contests {
    contest: BTreeMap<ClientId, Contest>,
    /// Sessions whose early end is proposed.
    lost: BTreeSet<ClientId>,
}

impl Contests {
    pub fn contest(&mut self, client: ClientId, is_unresponsive: bool, now: Instant) {
        let contest = self.contest.entry(client).or_default();
        contest.wanted_until = now + CONTEST_TERM;
        if is_unresponsive {
            contest.unresponsive_until = now + CONTEST_TERM;
        }
    }

    /// True if the client may be asked to probe its network now.
    pub fn may_check(&mut self, client: ClientId, now: Instant) -> bool {
        let Some(contest) = self.contest.get_mut(&client).filter(|contest| now >= contest.next_check) else {
            return false;
        };
        contest.next_check = now + CONTEST_TERM;
        true
    }

    pub fn link_lost(&mut self, client: ClientId, now: Instant) {
        self.contest.entry(client).or_default().link_lost = Some(now);
    }

    /// Notes that `waiter` was refused a volume, if its holder is contested.
    pub fn note_refusal(&mut self, holder: ClientId, waiter: (ClientId, VolumeId), now: Instant) {
        if let Some(contest) = self.contest.get_mut(&holder)
            && now < contest.wanted_until
            && contest.waiters.len() < WAITERS_MAX
        {
            contest.waiters.insert(waiter);
        }
    }

    pub fn take_waiters(&mut self, holder: ClientId) -> BTreeSet<(ClientId, VolumeId)> {
        self.contest.get_mut(&holder).map(|contest| std::mem::take(&mut contest.waiters)).unwrap_or_default()
    }

    /// How long a session lasts after its last renewal.
    pub fn term(&self, client: ClientId, is_linked: bool, now: Instant) -> Duration {
        let is_presumed_dead = |contest: &Contest| {
            let has_left = !is_linked && contest.link_lost.is_some_and(|at| now >= at + RETURN_MAX);
            now < contest.unresponsive_until || (has_left && now < contest.wanted_until)
        };
        if !self.contest.get(&client).is_some_and(is_presumed_dead) || planted!("silent_holder_is_waited_for") {
            return SESSION_TERM;
        }
        if planted!("contested_lease_passes_at_once") { Duration::ZERO } else { LEASE_TERM }
    }

    /// Forgets all sessions but these, which are in ascending order.
    pub fn retain(&mut self, live: &[ClientId]) {
        self.contest.retain(|client, _| live.binary_search(client).is_ok());
        self.lost.retain(|client| live.binary_search(client).is_ok());
    }

    /// Notes that the early end of a session is proposed. True the first time.
    pub fn mark_lost(&mut self, client: ClientId) -> bool {
        self.lost.insert(client)
    }

    /// True if a session that has now ended was ended early.
    pub fn take_lost(&mut self, client: ClientId) -> bool {
        self.lost.remove(&client)
    }

    pub fn check(&self, leader_tasks: &LeaderTasks) {
        for client in &self.lost {
            assert!(leader_tasks.is_expiring(*client), "session {client} has lost a contest but does not expire");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLDER: ClientId = ClientId(1);

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    #[test]
    fn a_reset_shortens_a_session_only_while_it_is_away_and_somebody_waits() {
        let mut contests = Contests::default();
        contests.contest(HOLDER, false, at(0));
        assert_eq!(contests.term(HOLDER, false, at(100)), SESSION_TERM, "this leader saw no reset");
        contests.link_lost(HOLDER, at(100));
        assert_eq!(contests.term(HOLDER, false, at(1000)), SESSION_TERM, "it may yet return");
        assert_eq!(contests.term(HOLDER, false, at(1100)), LEASE_TERM);
        assert_eq!(contests.term(HOLDER, true, at(1100)), SESSION_TERM, "it has returned");
        assert_eq!(contests.term(HOLDER, false, at(2000)), SESSION_TERM, "nobody waits any more");
    }

    #[test]
    fn a_holder_that_answers_no_gateway_needs_no_reset() {
        let mut contests = Contests::default();
        contests.contest(HOLDER, true, at(0));
        assert_eq!(contests.term(HOLDER, true, at(1900)), LEASE_TERM);
        assert_eq!(contests.term(ClientId(2), true, at(1900)), SESSION_TERM);
        assert_eq!(contests.term(HOLDER, true, at(2000)), SESSION_TERM);
    }
}
