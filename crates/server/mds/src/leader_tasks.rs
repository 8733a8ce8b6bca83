//! The leader's periodic tasks: expiring sessions, fencing their volumes, and driving
//! the state machine's background work.
//!
//! The state of these tasks is volatile. A new leader starts as if it had just heard from every session.

use crate::accusations::Accusations;
use crate::calls::Calls;
use crate::contests::Contests;
use crate::context::{Context, context};
use crate::core::MdsCore;
use crate::liveness::Liveness;
use crate::membership::Membership;
use crate::network::Network;
use crate::raise::Raise;
use crate::ticks::{Demand, Ticks};
use cairn_consensus::Consensus;
use cairn_meta::{Command, Meta, Recipient};
use cairn_stdx::planted;
use cairn_types::{ClientId, CsId, Duration, Instant, VolumeId};
use cairn_wire::mds::{CsOrder, LEASE_TERM, LIST_MAX, Push, SESSION_TERM};
use cairn_wire::{Effects, LinkId, Now};
use std::collections::{BTreeMap, BTreeSet};

/// How long reachable chunk servers get to fence a revoked client's volumes. Its leases are then freed anyway.
const FENCE_TIMEOUT: Duration = SESSION_TERM;
/// Any time beyond this between two runs of the periodic tasks is a stall of this server.
const STALL_THRESHOLD: Duration = Duration::from_millis(300);
/// Everybody is told this often at most that the topology has changed.
const TOPOLOGY_PERIOD: Duration = Duration::from_millis(100);

/// A session that has ended and still has its leases.
struct Ended {
    renewed: Instant,
    /// How far each chunk server has fenced its volumes. None if the session timed out: the next holder fences then, so
    /// a client that was only paused can continue if there is none.
    fences: Option<BTreeMap<CsId, Fencing>>,
}

/// Volumes a chunk server was told to fence.
struct Fencing {
    /// The link that carried the order. The next heartbeat on it confirms the order.
    link: LinkId,
    upto: VolumeId,
    done: bool,
}

/// The leader's timers for sessions and for its periodic tasks.
#[derive(Default)]
pub(crate) struct LeaderTasks {
    sessions: BTreeMap<ClientId, Instant>,
    ended: BTreeMap<ClientId, Ended>,
    /// Sessions whose end is proposed.
    expiring: BTreeSet<ClientId>,
    /// Sessions that this server has ended early for a successor, since it started.
    take_overs: u64,
    polled_at: Option<Instant>,
    /// When the first contested session expires. A client waits for that, so it has its own timer.
    contest_ends: Option<Instant>,
    /// The topology has changed since the last push. The next one may be sent at `topology_at`.
    has_topology_news: bool,
    topology_at: Instant,
}

impl LeaderTasks {
    /// The time since the periodic tasks last ran, if they are due.
    pub fn due(&mut self, now: Instant, period: Duration) -> Option<Duration> {
        let is_due = self.contest_ends.take_if(|at| now >= *at).is_some() || now >= self.next(period);
        is_due.then(|| self.polled_at.replace(now).map_or(Duration::ZERO, |at| now.saturating_since(at)))
    }

    /// Extends all sessions by the time in which this leader could not receive renewals. Freeing a lease later is
    /// always safe.
    fn extend_timeouts(&mut self, now: Instant, lost: Duration) {
        let ended = self.ended.values_mut().map(|ended| &mut ended.renewed);
        self.sessions.values_mut().chain(ended).for_each(|heard| *heard = now.min(*heard + lost));
    }

    pub fn is_expiring(&self, client: ClientId) -> bool {
        self.expiring.contains(&client)
    }

    pub fn next(&self, period: Duration) -> Instant {
        let periodic = self.polled_at.map_or(Instant(0), |at| at + period);
        self.contest_ends.map_or(periodic, |at| at.min(periodic))
    }

    /// Sessions whose terms are watched, those that have ended included.
    #[cfg(test)]
    pub fn sessions_noted(&self) -> usize {
        self.sessions.len() + self.ended.len()
    }

    pub fn heard_session(&mut self, client: ClientId, now: Instant) {
        if client.0 != 0 {
            let heard = self.sessions.entry(client).or_insert(now);
            *heard = now.max(*heard);
        }
    }

    pub fn topology_changed(&mut self) {
        self.has_topology_news = true;
    }

    pub fn take_overs(&self) -> u64 {
        self.take_overs
    }

    pub fn count_take_over(&mut self) {
        self.take_overs += 1;
    }

    /// A new leader counts every session as renewed now. The previous leader cannot have granted a later renewal, since
    /// a majority confirms each.
    fn restart_sessions(&mut self, meta: &Meta, now: Now) {
        let (alive, ended): (Vec<_>, Vec<_>) = meta.sessions().partition(|(_, alive)| *alive);
        let renewed = now.mono;
        self.sessions = alive.into_iter().map(|(client, _)| (client, renewed)).collect();
        let ended = ended.into_iter().map(|(client, _)| (client, Ended { renewed, fences: Some(BTreeMap::new()) }));
        self.ended = ended.collect();
        self.expiring.clear();
        self.polled_at = None;
    }

    pub fn session_ended(
        &mut self,
        context: &mut Context<'_>,
        contests: &mut Contests,
        now: Now,
        client: ClientId,
        effects: &mut Effects,
    ) {
        // Counted from its last renewal, or from now when that is not known.
        let renewed = self.sessions.remove(&client).unwrap_or(now.mono);
        let was_contested = contests.take_lost(client);
        self.take_overs += u64::from(was_contested);
        let was_revoked = now.mono <= renewed + SESSION_TERM && !was_contested;
        self.ended.insert(client, Ended { renewed, fences: was_revoked.then(BTreeMap::new) });
        if was_contested && now.mono > renewed + LEASE_TERM {
            context.propose_own(&Command::LeasesFree { client });
            // Their next attempt follows that command in the log.
            for (waiter, volume) in contests.take_waiters(client) {
                context.calls.push(Recipient::Session(waiter), &Push::MapChanged { volume }, effects);
            }
            effects.wake_at(now.mono);
        }
    }

    /// What a chunk server that sends a heartbeat over this link has to fence, because clients were revoked.
    pub fn fence_orders(&mut self, meta: &Meta, link: LinkId, cs: CsId) -> Option<CsOrder> {
        let mut volumes = Vec::new();
        for (client, ended) in &mut self.ended {
            let Some(fences) = &mut ended.fences else { continue };
            let fencing = fences.entry(cs).or_insert(Fencing { link, upto: VolumeId(0), done: false });
            if fencing.link != link {
                // Nobody knows whether the last answer arrived, or whether this is the same start of the server.
                *fencing = Fencing { link, upto: VolumeId(0), done: false };
            }
            if fencing.done || volumes.len() >= LIST_MAX {
                continue;
            }
            let (more, last) = meta.fences(*client, cs, fencing.upto, LIST_MAX - volumes.len());
            match last {
                Some(last) => fencing.upto = last,
                None => fencing.done = true,
            }
            volumes.extend(more);
        }
        (!volumes.is_empty()).then_some(CsOrder::Fence(volumes))
    }

    /// True when all connected chunk servers have fenced a revoked client's volumes. It reminds those that have not.
    fn is_fenced(&self, context: &Context<'_>, client: ClientId, effects: &mut Effects) -> bool {
        let Some(Ended { fences: Some(fences), .. }) = self.ended.get(&client) else { return true };
        let has_done =
            |cs: CsId, link: LinkId| fences.get(&cs).is_some_and(|fencing| fencing.done && fencing.link == link);
        let active = context.meta.servers().filter(|(_, state)| state.serves());
        let heard = active.filter_map(|(cs, _)| Some((cs, context.calls.server_link(cs)?)));
        let late: Vec<CsId> = heard.filter(|(cs, link)| !has_done(*cs, *link)).map(|(cs, _)| cs).collect();
        late.iter().for_each(|cs| context.calls.push(Recipient::Cs(*cs), &Push::OrdersWaiting, effects));
        late.is_empty()
    }

    /// When hundreds of servers come or go at once, one push stands for many changes.
    pub fn push_topology(&mut self, calls: &Calls, now: Now, effects: &mut Effects) {
        if self.has_topology_news && now.mono >= self.topology_at {
            self.has_topology_news = false;
            self.topology_at = now.mono + TOPOLOGY_PERIOD;
            calls.push(Recipient::Everyone, &Push::TopologyChanged, effects);
        }
    }

    fn expire_sessions(
        &mut self,
        context: &mut Context<'_>,
        contests: &mut Contests,
        liveness: &Liveness,
        network: &Network,
        now: Now,
        effects: &mut Effects,
    ) {
        let (known, ended): (Vec<_>, Vec<_>) = context.meta.sessions().partition(|(_, alive)| *alive);
        let known: Vec<ClientId> = known.into_iter().map(|(client, _)| client).collect();
        let ended: Vec<ClientId> = ended.into_iter().map(|(client, _)| client).collect();
        self.sessions.retain(|client, _| known.binary_search(client).is_ok());
        self.expiring.retain(|client| known.binary_search(client).is_ok());
        contests.retain(&known);
        self.contest_ends = None;
        let mut suspects_own_network = None;
        for client in known {
            let heard = *self.sessions.entry(client).or_insert(now.mono);
            let term = contests.term(client, context.calls.session_link(client).is_some(), now.mono);
            let is_due = now.mono > heard + term;
            if is_due
                && !self.is_expiring(client)
                && *suspects_own_network
                    .get_or_insert_with(|| network.suspects_own_network(context, liveness, now.mono))
            {
                self.heard_session(client, now.mono);
            } else if is_due {
                if term < SESSION_TERM && contests.mark_lost(client) {
                    let silence_ms = now.mono.saturating_since(heard).as_millis();
                    effects.log.push(format!(
                        "session {client} ends early: it has not renewed for {silence_ms} ms, and another client waits \
                         for its volume"
                    ));
                }
                self.expiring.insert(client);
                context.propose_own(&Command::SessionExpired { client });
            } else if term < SESSION_TERM {
                let end = heard + term + Duration::from_millis(1);
                self.contest_ends = Some(self.contest_ends.map_or(end, |at| at.min(end)));
            }
        }
        self.ended.retain(|client, _| ended.binary_search(client).is_ok());
        for client in ended {
            let new = || Ended { renewed: now.mono, fences: Some(BTreeMap::new()) };
            let renewed = self.ended.entry(client).or_insert_with(new).renewed;
            let is_fenced = self.is_fenced(context, client, effects) || now.mono > renewed + LEASE_TERM + FENCE_TIMEOUT;
            let is_planted = planted!("lease_of_revoked_passes_at_once") || planted!("contested_lease_passes_at_once");
            let is_over = now.mono > renewed + LEASE_TERM || is_planted;
            if is_fenced && is_over {
                context.propose_own(&Command::LeasesFree { client });
            }
        }
    }

    pub fn check(&self) {
        assert!(!self.sessions.contains_key(&ClientId(0)), "calls without a session have no term");
    }
}

/// How much of `passed` does not count toward timeouts, because this server was stalled or had no quorum.
fn lost_time(consensus: &Consensus, passed: Duration) -> Duration {
    let status = consensus.status();
    let voters = &status.members.voters;
    let answering = status.peers.iter().filter(|peer| peer.active && voters.contains_key(&peer.id)).count();
    let has_quorum = 2 * (answering + 1) > voters.len();
    if planted!("stalled_leader_convicts") {
        return Duration::ZERO;
    }
    if has_quorum { passed.saturating_sub(STALL_THRESHOLD) } else { passed }
}

fn propose_bootstrap(context: &mut Context<'_>, now: Now) {
    if context.config.bootstrap && context.meta.identity().is_none() {
        let first = context.config.servers.iter().find(|info| info.mds == context.config.id);
        let bootstrap = Command::Bootstrap {
            cluster: context.config.cluster,
            name: context.config.cluster_name.clone(),
            first: first.expect("the list of servers contains this one").clone(),
            wall_ns: now.wall(),
        };
        // A cluster begins at the level of its first server.
        let token = context.calls.next_token();
        let _ = context.consensus.propose(token, bootstrap.encode_at(context.config.level));
    }
}

impl MdsCore {
    /// Resets what only a leader knows.
    pub(crate) fn begin_to_lead(&mut self, now: Now) {
        self.leader_tasks.restart_sessions(&self.meta, now);
        self.contests = Contests::default();
        self.membership = Membership::default();
        self.ticks = Ticks::default();
        self.archive.begin_to_lead();
        self.raise = Raise::default();
        self.accusations = Accusations::default();
        self.network.begin_to_lead(now.mono);
        self.liveness.begin(now.mono, &self.meta.cs_infos());
    }

    pub(crate) fn run_leader_tasks(&mut self, now: Now, passed: Duration, effects: &mut Effects) {
        let lost = lost_time(&self.consensus, passed);
        if !lost.is_zero() {
            self.leader_tasks.extend_timeouts(now.mono, lost);
        }
        self.liveness.extend_timeouts(now.mono, lost);
        propose_bootstrap(&mut context!(self), now);
        if self.meta.level() < self.raise_target() {
            self.idle.note_activity(now);
            return self.advance_raise(now);
        }
        self.network.poll(&mut context!(self), &self.admission, &self.liveness, now, effects);
        self.leader_tasks.expire_sessions(
            &mut context!(self),
            &mut self.contests,
            &self.liveness,
            &self.network,
            now,
            effects,
        );
        let is_wanted = self.liveness.propose_verdicts(&mut context!(self), &self.admission, now, effects);
        self.membership.reconcile(&mut context!(self), &self.free_space, now);
        self.leader_tasks.push_topology(&self.calls, now, effects);
        let has_work = self.meta.has_work();
        let is_held = self.liveness.is_unsettled();
        if has_work || is_wanted || is_held {
            self.idle.note_activity(now);
        }
        let token = self.calls.next_token();
        let demand = Demand { has_work, is_wanted, is_held };
        if let Some(tick) = self.ticks.next(now, token, demand)
            && self.consensus.propose(token, tick.encode()).is_ok()
        {
            self.admission.proposed(token, now.mono);
        }
    }
}
