//! The leader's periodic tasks: expiring sessions, adding and removing members, and driving
//! the state machine's background work.
//!
//! The state of these tasks is volatile. A new leader starts as if it had just heard from every session.

use crate::accusations::Accusations;
use crate::contests::Contests;
use crate::core::MdsCore;
use crate::ticks::{Demand, Ticks};
use cairn_consensus::{Change, Member, PeerStatus};
use cairn_meta::{Command, Recipient};
use cairn_stdx::planted;
use cairn_types::{ClientId, CsId, Duration, Instant, Level, MdsId, VolumeId};
use cairn_wire::mds::{CsOrder, CsState, LEASE_TERM, LIST_MAX, MdsInfo, Push, SESSION_TERM};
use cairn_wire::{Effects, LinkId, Now};
use std::collections::{BTreeMap, BTreeSet};

/// Chunk servers that are heard have so long to fence what a revoked client held; then its leases pass on without that.
const FENCE_PATIENCE: Duration = SESSION_TERM;
/// Of the time between two looks, so much counts at most.
const LOOK_COUNTS_MAX: Duration = Duration::from_millis(300);
/// Everybody is told this often at most that the topology has changed.
const TOPOLOGY_PERIOD: Duration = Duration::from_millis(100);
/// A learner this close to the end of the log becomes a voter.
const PROMOTE_LAG_MAX: u64 = 256;

/// A learner that may vote: it has taken entries, lately, and lacks few. One that was admitted and never started has
/// taken none, however short the log is.
fn has_caught_up(peer: &PeerStatus) -> bool {
    peer.active && peer.matched > 0 && peer.lag <= PROMOTE_LAG_MAX && !peer.in_snapshot
}

/// A session that has ended and still has its leases.
struct Ended {
    /// Last renewal.
    renewed: Instant,
    /// How far chunk servers have fenced what it held; none where it was silent for its whole term: then it is the next
    /// holder who fences, and a client that was only stopped may find that nobody came.
    fences: Option<BTreeMap<CsId, Fencing>>,
}

/// Volumes a chunk server was told to fence.
struct Fencing {
    /// Over which link: its next heartbeat there says that it has done so.
    link: LinkId,
    upto: VolumeId,
    done: bool,
}

/// The leader's volatile knowledge.
#[derive(Default)]
pub(crate) struct LeaderTasks {
    sessions: BTreeMap<ClientId, Instant>,
    ended: BTreeMap<ClientId, Ended>,
    /// Sessions whose end is proposed.
    expiring: BTreeSet<ClientId>,
    pub contests: Contests,
    /// Sessions that this server has ended early for a successor, since it started.
    pub take_overs: u64,
    looked: Option<Instant>,
    /// When the first contested session runs out. Somebody waits for that, so it is not left to the periodic look.
    contest_ends: Option<Instant>,
    pub ticks: Ticks,
    /// The topology has changed since everybody was told, and when they may be told again.
    has_topology_news: bool,
    topology_at: Instant,
    /// Metadata servers that are to leave, and how much of the log was applied when this leader first saw that.
    leaving: BTreeMap<MdsId, u64>,
}

impl LeaderTasks {
    /// The time since the last look, if the next one is due.
    pub fn due(&mut self, now: Instant, period: Duration) -> Option<Duration> {
        let is_due = self.contest_ends.take_if(|at| now >= *at).is_some() || now >= self.next(period);
        is_due.then(|| self.looked.replace(now).map_or(Duration::ZERO, |at| now.saturating_since(at)))
    }

    /// Nobody could be heard for so long. Passing a lease on later is always safe.
    fn excuse(&mut self, now: Instant, lost: Duration) {
        let ended = self.ended.values_mut().map(|ended| &mut ended.renewed);
        self.sessions.values_mut().chain(ended).for_each(|heard| *heard = now.min(*heard + lost));
    }

    pub fn is_expiring(&self, client: ClientId) -> bool {
        self.expiring.contains(&client)
    }

    pub fn next(&self, period: Duration) -> Instant {
        let periodic = self.looked.map_or(Instant(0), |at| at + period);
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
}

impl MdsCore {
    /// True when the state counts a chunk server as active or being drained.
    pub(crate) fn is_active(&self, cs: CsId) -> bool {
        self.meta.cs_state(cs).is_some_and(CsState::serves)
    }

    /// Begins to lead: everybody is heard just now. Whoever led before answered no renewal that was sent later, since a
    /// majority confirms each.
    pub(crate) fn begin_duty(&mut self, now: Now) {
        let (alive, ended): (Vec<_>, Vec<_>) = self.meta.sessions().partition(|(_, alive)| *alive);
        let renewed = now.mono;
        self.leader_tasks.sessions = alive.into_iter().map(|(client, _)| (client, renewed)).collect();
        let ended = ended.into_iter().map(|(client, _)| (client, Ended { renewed, fences: Some(BTreeMap::new()) }));
        self.leader_tasks.ended = ended.collect();
        self.leader_tasks.expiring.clear();
        self.leader_tasks.contests = Contests::default();
        self.leader_tasks.looked = None;
        self.leader_tasks.leaving.clear();
        self.leader_tasks.ticks = Ticks::default();
        self.accusations = Accusations::default();
        self.network.begin_to_lead(now.mono);
        self.liveness.begin(now.mono, &self.meta.cs_infos());
    }

    pub(crate) fn session_ended(&mut self, now: Now, client: ClientId, effects: &mut Effects) {
        // Counted from its last renewal, or from now when that is not known.
        let renewed = self.leader_tasks.sessions.remove(&client).unwrap_or(now.mono);
        let was_contested = self.leader_tasks.contests.lost.remove(&client);
        self.leader_tasks.take_overs += u64::from(was_contested);
        let was_revoked = now.mono <= renewed + SESSION_TERM && !was_contested;
        self.leader_tasks.ended.insert(client, Ended { renewed, fences: was_revoked.then(BTreeMap::new) });
        if was_contested && now.mono > renewed + LEASE_TERM {
            self.propose_own(&Command::LeasesFree { client });
            // Their next attempt follows that command in the log.
            for (waiter, volume) in self.leader_tasks.contests.take_waiters(client) {
                self.calls.push(Recipient::Session(waiter), &Push::MapChanged { volume }, effects);
            }
            effects.wake_at(now.mono);
        }
    }

    /// What a chunk server that sends a heartbeat over this link has to fence, because clients were revoked.
    pub(crate) fn fence_orders(&mut self, link: LinkId, cs: CsId) -> Option<CsOrder> {
        let mut volumes = Vec::new();
        if self.meta.level() < Level::FENCE_ORDERS {
            return None;
        }
        for (client, ended) in &mut self.leader_tasks.ended {
            let Some(fences) = &mut ended.fences else { continue };
            let told = fences.entry(cs).or_insert(Fencing { link, upto: VolumeId(0), done: false });
            if told.link != link {
                // Nobody knows whether the last answer arrived, or whether this is the same start of the server.
                *told = Fencing { link, upto: VolumeId(0), done: false };
            }
            if told.done || volumes.len() >= LIST_MAX {
                continue;
            }
            let (more, last) = self.meta.fences(*client, cs, told.upto, LIST_MAX - volumes.len());
            match last {
                Some(last) => told.upto = last,
                None => told.done = true,
            }
            volumes.extend(more);
        }
        (!volumes.is_empty()).then_some(CsOrder::Fence(volumes))
    }

    /// Asks chunk servers that are heard and have yet to fence what a revoked client held; true when there is none.
    fn is_fenced(&self, client: ClientId, effects: &mut Effects) -> bool {
        let Some(Ended { fences: Some(fences), .. }) = self.leader_tasks.ended.get(&client) else { return true };
        if self.meta.level() < Level::FENCE_ORDERS {
            return true;
        }
        let has_done = |cs: CsId, link: LinkId| fences.get(&cs).is_some_and(|told| told.done && told.link == link);
        let active = self.meta.servers().filter(|(_, state)| state.serves());
        let heard = active.filter_map(|(cs, _)| Some((cs, self.calls.server_link(cs)?)));
        let late: Vec<CsId> = heard.filter(|(cs, link)| !has_done(*cs, *link)).map(|(cs, _)| cs).collect();
        late.iter().for_each(|cs| self.calls.push(Recipient::Cs(*cs), &Push::OrdersWaiting, effects));
        late.is_empty()
    }

    pub(crate) fn look_at_duties(&mut self, now: Now, passed: Duration, effects: &mut Effects) {
        let lost = self.lost_time(passed);
        if !lost.is_zero() {
            self.leader_tasks.excuse(now.mono, lost);
        }
        self.liveness.excuse(now.mono, lost);
        self.look_at_bootstrap(now);
        self.look_at_network(now, effects);
        self.look_at_sessions(now, effects);
        let is_wanted = crate::liveness::look(self, now, effects);
        self.look_at_members(now);
        self.push_topology(now, effects);
        let has_work = self.meta.has_work();
        let is_held = self.liveness.is_unsettled();
        if has_work || is_wanted || is_held {
            self.stay_alert(now);
        }
        let token = self.calls.next_token();
        let demand = Demand { has_work, is_wanted, is_held };
        if self.meta.identity().is_some()
            && let Some(tick) = self.leader_tasks.ticks.next(now, token, demand, self.meta.level())
            && self.consensus.propose(token, tick.encode()).is_ok()
        {
            self.admission.proposed(token, now.mono);
        }
    }

    /// How much of the time since the last look does not count as anybody's silence: this server was stalled, or it is
    /// not sure that it still leads.
    fn lost_time(&self, passed: Duration) -> Duration {
        let status = self.consensus.status();
        let voters = &status.members.voters;
        let answering = status.peers.iter().filter(|peer| peer.active && voters.contains_key(&peer.id)).count();
        match 2 * (answering + 1) > voters.len() {
            _ if planted!("stalled_leader_convicts") => Duration::ZERO,
            true => passed.saturating_sub(LOOK_COUNTS_MAX),
            false => passed,
        }
    }

    /// When hundreds of servers come or go at once, one push stands for many changes.
    pub(crate) fn push_topology(&mut self, now: Now, effects: &mut Effects) {
        let tasks = &mut self.leader_tasks;
        if tasks.has_topology_news && now.mono >= tasks.topology_at {
            (tasks.has_topology_news, tasks.topology_at) = (false, now.mono + TOPOLOGY_PERIOD);
            self.calls.push(Recipient::Everyone, &Push::TopologyChanged, effects);
        }
    }

    fn look_at_bootstrap(&mut self, now: Now) {
        if self.config.bootstrap && self.meta.identity().is_none() {
            let first = self.config.servers.iter().find(|info| info.mds == self.config.id);
            let bootstrap = Command::Bootstrap {
                cluster: self.config.cluster,
                name: self.config.cluster_name.clone(),
                first: first.expect("the list of servers contains this one").clone(),
                wall_ns: now.wall_ns,
            };
            // A cluster begins at the level of its first server.
            let token = self.calls.next_token();
            let _ = self.consensus.propose(token, bootstrap.encode_at(self.config.level));
        }
    }

    fn look_at_sessions(&mut self, now: Now, effects: &mut Effects) {
        let (known, ended): (Vec<_>, Vec<_>) = self.meta.sessions().partition(|(_, alive)| *alive);
        let known: Vec<ClientId> = known.into_iter().map(|(client, _)| client).collect();
        let ended: Vec<ClientId> = ended.into_iter().map(|(client, _)| client).collect();
        self.leader_tasks.sessions.retain(|client, _| known.binary_search(client).is_ok());
        self.leader_tasks.expiring.retain(|client| known.binary_search(client).is_ok());
        self.leader_tasks.contests.retain(&known);
        self.leader_tasks.contest_ends = None;
        let mut doubts_itself = None;
        for client in known {
            let heard = *self.leader_tasks.sessions.entry(client).or_insert(now.mono);
            let term = self.leader_tasks.contests.term(client, self.calls.session_link(client).is_some(), now.mono);
            let is_due = now.mono > heard + term;
            if is_due
                && !self.leader_tasks.is_expiring(client)
                && *doubts_itself.get_or_insert_with(|| self.doubts_itself(now.mono))
            {
                self.leader_tasks.heard_session(client, now.mono);
            } else if is_due {
                if term < SESSION_TERM && self.leader_tasks.contests.lost.insert(client) {
                    let silence_ms = now.mono.saturating_since(heard).as_millis();
                    effects.log.push(format!(
                        "session {client} ends early: it has not renewed for {silence_ms} ms, and another client waits \
                         for its volume"
                    ));
                }
                self.leader_tasks.expiring.insert(client);
                self.propose_own(&Command::SessionExpired { client });
            } else if term < SESSION_TERM {
                let end = heard + term + Duration::from_millis(1);
                self.leader_tasks.contest_ends = Some(self.leader_tasks.contest_ends.map_or(end, |at| at.min(end)));
            }
        }
        self.leader_tasks.ended.retain(|client, _| ended.binary_search(client).is_ok());
        for client in ended {
            let new = || Ended { renewed: now.mono, fences: Some(BTreeMap::new()) };
            let renewed = self.leader_tasks.ended.entry(client).or_insert_with(new).renewed;
            // Clients of the first release read alone for nearly as long as a session lasts.
            let term = if self.meta.level() < Level::FENCE_ORDERS { SESSION_TERM } else { LEASE_TERM };
            let is_fenced = self.is_fenced(client, effects) || now.mono > renewed + term + FENCE_PATIENCE;
            let is_planted = planted!("lease_of_revoked_passes_at_once") || planted!("contested_lease_passes_at_once");
            let is_over = now.mono > renewed + term || is_planted;
            if is_fenced && is_over {
                self.propose_own(&Command::LeasesFree { client });
            }
        }
    }

    /// Brings the group in line with the registry: admitted servers become learners, then voters; removed ones leave.
    fn look_at_members(&mut self, now: Now) {
        let status = self.consensus.status();
        let registry: Vec<_> = self.meta.registry().cloned().collect();
        for entry in registry {
            let id = entry.info.mds;
            self.look_where_it_is(now, &entry.info);
            let votes = status.members.voters.contains_key(&id);
            let learns = status.members.learners.contains_key(&id);
            if entry.leaving {
                self.move_out(now, id, votes || learns);
            } else if !votes && !learns {
                let member = Member { id, instance: entry.nonce };
                let token = self.calls.next_token();
                let _ = self.consensus.propose_change(token, Change::AddLearner(member));
            } else if learns {
                let caught_up = status.peers.iter().any(|p| p.id == id && has_caught_up(p));
                if caught_up {
                    let member = Member { id, instance: entry.nonce };
                    let token = self.calls.next_token();
                    let _ = self.consensus.propose_change(token, Change::AddVoter(member));
                }
            } else if !entry.info.voter {
                self.propose_own(&Command::MdsVoter { mds: id, voter: true, wall_ns: now.wall_ns });
            }
        }
    }

    /// A metadata server is where `mds set` moved it to, and in the directory that it says itself.
    fn look_where_it_is(&mut self, now: Now, info: &MdsInfo) {
        let addr = self.group.moved_to(info).unwrap_or(info.addr);
        let repository = self.repository_of(info.mds, now.mono).unwrap_or_else(|| info.repository.clone());
        if self.meta.level() >= Level::MDS_MOVES && self.meta.has_moved(info.mds, addr, &repository) {
            self.propose_own(&Command::MdsMoved { mds: info.mds, addr, repository, wall_ns: now.wall_ns });
        }
    }

    /// True once a majority of the other voters has taken the log up to where this one was asked to leave. One that
    /// died a moment before that still counts as active, and the group could not go on with it.
    fn can_do_without(&mut self, id: MdsId) -> bool {
        let asked_at = *self.leader_tasks.leaving.entry(id).or_insert(self.applied);
        let status = self.consensus.status();
        let rest = || status.members.voters.keys().filter(|voter| **voter != id);
        let is_there = |peer: &&PeerStatus| peer.active && peer.matched >= asked_at;
        let has_taken = |voter: MdsId| status.peers.iter().filter(is_there).any(|peer| peer.id == voter);
        rest().filter(|voter| **voter == self.config.id || has_taken(**voter)).count() > rest().count() / 2
    }

    fn move_out(&mut self, now: Now, id: MdsId, is_member: bool) {
        if !is_member {
            self.leader_tasks.leaving.remove(&id);
            self.propose_own(&Command::MdsLeft { mds: id, wall_ns: now.wall_ns });
        } else if !self.can_do_without(id) {
            // It stays, and votes, until they are back.
        } else if id == self.config.id {
            // A leader cannot remove itself: it hands over first, and the next leader goes on.
            // To one that is there and stays: leadership would come back, or go to and fro.
            let leaving: Vec<MdsId> = self.meta.members_leaving().collect();
            let status = self.consensus.status();
            let fits = |peer: &&PeerStatus| {
                status.members.voters.contains_key(&peer.id) && !leaving.contains(&peer.id) && has_caught_up(peer)
            };
            let next = status.peers.iter().filter(fits).max_by_key(|peer| peer.matched);
            if let Some(next) = next.map(|peer| peer.id) {
                let _ = self.consensus.transfer_leader(next);
            }
        } else {
            let token = self.calls.next_token();
            let _ = self.consensus.propose_change(token, Change::Remove(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_learner_that_took_entries_gets_a_vote() {
        let peer = |matched, lag, active| PeerStatus { id: MdsId(2), matched, lag, active, in_snapshot: false };
        assert!(has_caught_up(&peer(90, 10, true)));
        assert!(!has_caught_up(&peer(0, 10, true)), "admitted, and never started");
        assert!(!has_caught_up(&peer(90, 10, false)) && !has_caught_up(&peer(90, 1000, true)));
    }
}
