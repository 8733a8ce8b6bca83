//! What happens to a call: decoded, answered at once, proposed, or kept until its read index is applied.

use crate::accusations::Accusation;
use crate::base::store;
use crate::context::context;
use crate::core::MdsCore;
use crate::feed::LogBounds;
use crate::lost_writes;
use cairn_consensus::ProposeError;
use cairn_meta::{Command, Recipient};
use cairn_stdx::{FixedMap, planted};
use cairn_types::{ClientId, CsId, Level, MdsId, NodeId, Timestamp};
use cairn_wire::mds::clocks::ClockRequest;
use cairn_wire::mds::network;
use cairn_wire::mds::quotas::QuotaNews;
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::{Call, ClusterHealth, CsOrder, CsProfile, MdsError, MdsReply, MdsRequest, ORDERS_MAX, Push};
use cairn_wire::{Effects, FrameKind, LinkId, Now};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Calls under way at most, over all links; beyond it a caller is told to come again.
const CALLS_MAX: usize = 65_536;

type Answer = Result<MdsReply, MdsError>;

/// Where an answer goes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Asked {
    pub link: LinkId,
    pub id: u64,
}

/// Calls under way and the links they came by.
#[derive(Default)]
pub(crate) struct Calls {
    token: u64,
    writes: FixedMap<u64, Asked>,
    reads: FixedMap<u64, (Asked, Call)>,
    /// Metadata servers that spoke and are not in the state, with their links: whether that is so is a read, too.
    strangers: BTreeMap<u64, (MdsId, LinkId)>,
    /// Reads whose index is known, until it is applied.
    ready: VecDeque<(u64, u64)>,
    /// Removals of metadata servers that are about to be refused, each with the log index that must be applied first.
    removals: VecDeque<(u64, MdsId, Asked, Call)>,
    peers: BTreeMap<LinkId, (NodeId, Level)>,
    sessions: BTreeMap<ClientId, LinkId>,
    servers: BTreeMap<CsId, LinkId>,
    /// The inverse of `servers`.
    server_links: BTreeMap<LinkId, CsId>,
    /// Who has asked to register over a link. It may yet be turned away.
    joining: BTreeMap<LinkId, CsId>,
}

impl Calls {
    pub fn next_token(&mut self) -> u64 {
        self.token += 1;
        self.token
    }

    pub fn link_up(&mut self, link: LinkId, peer: NodeId, level: Level) {
        self.peers.insert(link, (peer, level));
    }

    pub fn peer(&self, link: LinkId) -> Option<NodeId> {
        self.peers.get(&link).map(|(peer, _)| *peer)
    }

    /// The release level of whoever is at the other end.
    pub fn level(&self, link: LinkId) -> Option<Level> {
        self.peers.get(&link).map(|(_, level)| *level)
    }

    /// The link a session spoke over last.
    pub fn session_link(&self, client: ClientId) -> Option<LinkId> {
        self.sessions.get(&client).copied()
    }

    /// Why a proof of death is not believed. It may come from a clone of the holder's machine.
    fn disproof(&self, request: &MdsRequest) -> Option<String> {
        let MdsRequest::SessionDead { client, .. } = request else { return None };
        self.session_link(*client).map(|_| format!("session {client} is still connected"))
    }

    /// The link a chunk server spoke over last.
    pub fn server_link(&self, cs: CsId) -> Option<LinkId> {
        self.servers.get(&cs).copied()
    }

    /// True for a link that no session and no chunk server speaks over.
    pub fn is_unused(&self, link: LinkId) -> bool {
        !self.server_links.contains_key(&link) && !self.sessions.values().any(|other| *other == link)
    }

    /// Forgets a link that has served only a probe.
    pub fn forget_peer(&mut self, link: LinkId) {
        self.peers.remove(&link);
    }

    /// Forgets a link; gives the chunk server that spoke over it.
    pub fn forget_link(&mut self, link: LinkId) -> Option<CsId> {
        self.peers.remove(&link);
        self.joining.remove(&link);
        self.sessions.retain(|_, other| *other != link);
        let server = self.server_links.remove(&link)?;
        self.servers.remove(&server);
        Some(server)
    }

    pub fn bind_session(&mut self, client: ClientId, link: LinkId) {
        if client.0 != 0 {
            self.sessions.insert(client, link);
        }
    }

    pub fn bind_server(&mut self, cs: CsId, link: LinkId) {
        if let Some(other) = self.server_links.insert(link, cs) {
            self.servers.remove(&other);
        }
        if let Some(earlier) = self.servers.insert(cs, link) {
            self.server_links.remove(&earlier);
        }
        assert_eq!(self.servers.len(), self.server_links.len(), "each chunk server has one link");
    }

    /// The chunk servers that wait for an answer, and so send no heartbeat.
    pub fn waiting_servers(&self) -> BTreeSet<CsId> {
        let asked = self.writes.values().chain(self.reads.values().map(|(asked, _)| asked));
        let of = |asked: &Asked| self.server_links.get(&asked.link).or(self.joining.get(&asked.link)).copied();
        asked.filter_map(of).collect()
    }

    pub fn answer(&mut self, token: u64, answer: &Answer, effects: &mut Effects) -> Option<Asked> {
        let asked = self.writes.remove(&token)?;
        if let Ok(MdsReply::Session { client, .. }) = answer {
            self.bind_session(*client, asked.link);
        }
        if let Ok(MdsReply::CsRegistered { cs, .. }) = answer {
            self.bind_server(*cs, asked.link);
        }
        send_answer(asked, answer, effects);
        Some(asked)
    }

    /// True when a read could be answered with this much applied.
    pub fn has_ready(&self, applied: u64) -> bool {
        self.ready.front().is_some_and(|(_, index)| *index <= applied)
    }

    pub fn drop_read(&mut self, token: u64, error: &MdsError, effects: &mut Effects) {
        self.strangers.remove(&token);
        if let Some((asked, _)) = self.reads.remove(&token) {
            send_answer(asked, &Err(error.clone()), effects);
        }
    }

    /// Proposals of a leader that no longer leads: each will come back as committed or dropped, nothing to do for
    /// those; pushes have no addressee any more.
    pub fn lost_leadership(&mut self, effects: &mut Effects) {
        // Sessions follow the leader: closing their links makes them look for it at once.
        for (_, link) in std::mem::take(&mut self.sessions) {
            effects.net.push(cairn_wire::NetEffect::Close { link });
            self.peers.remove(&link);
        }
        self.server_links.clear();
        self.joining.clear();
        for (_, link) in std::mem::take(&mut self.servers) {
            effects.net.push(cairn_wire::NetEffect::Close { link });
            self.peers.remove(&link);
        }
    }

    pub fn push(&self, to: Recipient, push: &Push, effects: &mut Effects) {
        let prefix = cairn_wire::encode(push);
        let mut send = |link: LinkId| effects.send(link, FrameKind::MdsPush, 0, prefix.clone());
        match to {
            Recipient::Session(client) => {
                if let Some(link) = self.sessions.get(&client) {
                    send(*link);
                }
            }
            Recipient::Cs(cs) => {
                if let Some(link) = self.servers.get(&cs) {
                    send(*link);
                }
            }
            Recipient::Everyone => {
                self.sessions.values().chain(self.servers.values()).copied().for_each(&mut send);
            }
        }
    }

    pub fn strangers(&self) -> impl Iterator<Item = MdsId> {
        self.strangers.values().map(|(mds, _)| *mds)
    }

    pub fn add_stranger(&mut self, token: u64, mds: MdsId, link: LinkId) {
        self.strangers.insert(token, (mds, link));
    }

    pub fn take_stranger(&mut self, token: u64) -> Option<(MdsId, LinkId)> {
        self.strangers.remove(&token)
    }

    pub fn has_issued(&self, token: u64) -> bool {
        token <= self.token
    }

    pub fn check(&self) {
        assert_eq!(self.servers.len(), self.server_links.len(), "each chunk server has one link");
        assert!(self.ready.back().is_none_or(|(token, _)| self.has_issued(*token)), "a read has an unknown token");
    }
}

pub(crate) fn send_answer(asked: Asked, answer: &Answer, effects: &mut Effects) {
    effects.send(asked.link, FrameKind::MdsReply, asked.id, cairn_wire::encode(answer));
}

impl MdsCore {
    /// A call arrived.
    pub(crate) fn call(&mut self, now: Now, link: LinkId, id: u64, bytes: &[u8], effects: &mut Effects) {
        let asked = Asked { link, id };
        let call: Call = match cairn_wire::decode("call", bytes) {
            Ok(call) => call,
            Err(error) => {
                effects.log.push(format!("link {link:?}: {error}"));
                send_answer(asked, &Err(MdsError::Invalid(error.to_string())), effects);
                return;
            }
        };
        self.note_caller(now, link, &call);
        // Before all that refuses: whoever reports expects no answer, and would close its only link to this server.
        if let MdsRequest::MdsReport { mds, short, free, state_wanted, stopping, repository } = call.request {
            let report = crate::free_space::Report { heard: now.mono, short, free, state_wanted, stopping, repository };
            return self.free_space.room_reported(&mut context!(self), &mut self.images, link, mds, report, effects);
        }
        if let (Some(NodeId::Mds(mds)), MdsRequest::Clock(ClockRequest::Tell)) = (self.calls.peer(link), &call.request)
        {
            return self.clocks.told(mds, Timestamp::from_nanos(call.wall_ns), now.mono);
        }
        if self.config.level >= network::LEVEL
            && let MdsRequest::Network(request) = call.request
        {
            return self.network_call(now, asked, request, effects);
        }
        if matches!(self.calls.peer(link), Some(NodeId::Mds(_)))
            && let MdsRequest::Service(ServiceRequest::Report { source, body }) = call.request
        {
            if source == crate::group::ADDRESS_REPORT {
                return self.address_reported(link, &body);
            }
            if source == lost_writes::REPORT {
                return lost_writes::handle_report(&mut context!(self), now, link, &body);
            }
            if source == crate::liveness::CALLERS_REPORT {
                return self.liveness.callers_reported(&context!(self), now, link, &body);
            }
            return self.reports.member_metrics(&context!(self), now, source, body);
        }
        let waiting = self.calls.removals.len() + self.directory_leases.parked();
        let call_count = self.calls.writes.len() + self.calls.reads.len();
        assert!(call_count <= CALLS_MAX, "{call_count} calls are under way");
        if call_count + waiting >= CALLS_MAX {
            let error = MdsError::Unavailable("too many calls are in progress".to_owned());
            return send_answer(asked, &Err(error), effects);
        }
        if let Some(refused) = self.level_gate().refuse_level(link, &call.request) {
            return send_answer(asked, &Err(refused), effects);
        }
        // Earlier releases do not know the answer.
        if let Some(busy) = self.admission.refusal(now.mono, &call.request)
            && self.calls.level(link) >= Some(Level::BRAKES)
        {
            self.refused += 1;
            return send_answer(asked, &Err(busy), effects);
        }
        self.admit_call(now, asked, call, effects);
    }

    /// A call is a sign of life as soon as it arrives, however long its answer takes.
    fn note_caller(&mut self, now: Now, link: LinkId, call: &Call) {
        if !self.leading {
            if let MdsRequest::CsJoin { server: CsProfile { cs: Some(cs), .. }, .. } = call.request {
                self.liveness.note_caller(cs);
            }
            return;
        }
        match &call.request {
            MdsRequest::SessionRenew if self.meta.session_alive(call.session) => {
                self.leader_tasks.heard_session(call.session, now.mono);
                self.clocks.note_caller(NodeId::Client(call.session), Timestamp::from_nanos(call.wall_ns), now);
            }
            MdsRequest::CsHeartbeat { cs, .. } => {
                self.clocks.note_caller(NodeId::Cs(*cs), Timestamp::from_nanos(call.wall_ns), now)
            }
            MdsRequest::CsJoin { server, .. } => self.calls.joining.extend(server.cs.map(|cs| (link, cs))),
            _ => {}
        }
        self.hear_server_at(now, link);
    }

    fn hear_server_at(&mut self, now: Now, link: LinkId) {
        if let Some(cs) = self.calls.server_links.get(&link).filter(|_| !planted!("only_heartbeats_are_heard")) {
            self.liveness.server_is_alive(*cs, now.mono);
        }
    }

    /// Carries out a call that no directory lease holds back.
    pub(crate) fn start_call(&mut self, now: Now, asked: Asked, call: Call, effects: &mut Effects) {
        match &call.request {
            MdsRequest::Levels => send_answer(asked, &self.levels(call.session), effects),
            MdsRequest::MdsStatus => send_answer(asked, &Ok(self.own_status()), effects),
            &MdsRequest::Probe { addr } => self.probes.probe(&mut self.group, now, asked, addr, effects),
            &MdsRequest::StatePage { token, page } => {
                let answer = self.backups.state_page(&context!(self), now, token, page);
                send_answer(asked, &answer, effects);
            }
            MdsRequest::Service(
                ServiceRequest::Changes { .. }
                | ServiceRequest::Watch { .. }
                | ServiceRequest::Report { .. }
                | ServiceRequest::Reports { .. },
            )
            | MdsRequest::Replicas(_)
            | MdsRequest::SessionContest { .. }
            | MdsRequest::Clock(ClockRequest::Status | ClockRequest::Tell)
            | MdsRequest::CsDurable { .. } => self.leader_call(now, asked, call, effects),
            MdsRequest::SessionRenew if !self.leading => send_answer(asked, &Err(context!(self).not_leader()), effects),
            MdsRequest::CsHeartbeat { .. } if self.leading => self.heartbeat(now, asked, call, effects),
            request if request.is_read() && self.state_lost => {
                let error =
                    MdsError::Unavailable("this metadata server is waiting for a copy of the metadata".to_owned());
                send_answer(asked, &Err(error), effects);
            }
            // A leader that was frozen may have a successor, and that one may have given the leases to others: a
            // renewal, like a read, is answered once a majority has confirmed who leads.
            request
                if request.is_read()
                    || matches!(request, MdsRequest::SessionRenew)
                    || self.repeated_join(request).is_some() =>
            {
                let token = self.calls.next_token();
                self.calls.reads.insert(token, (asked, call));
                if let Err(error) = self.consensus.read_index(token, &mut self.out) {
                    self.calls.drop_read(token, &MdsError::Unavailable(error.to_string()), effects);
                }
            }
            &MdsRequest::MdsRemove { mds } if self.leading && self.would_lose_majority(mds).is_some() => {
                self.calls.removals.push_back((self.consensus.status().last, mds, asked, call));
                self.decide_removals(now, effects);
            }
            _ => self.propose_call(now, asked, call, effects),
        }
    }

    /// The answer to a chunk server that registers as the state knows it. Such a call is a read.
    fn repeated_join(&self, request: &MdsRequest) -> Option<MdsReply> {
        let MdsRequest::CsJoin { server, lineage } = request else { return None };
        self.meta.repeated_join(server, lineage).filter(|_| self.leading && self.meta.level() >= Level::COMPARISON)
    }

    /// The leader takes these in its memory. They need no read index: a stale answer is only a late one.
    fn leader_call(&mut self, now: Now, asked: Asked, call: Call, effects: &mut Effects) {
        let answer = match call.request {
            _ if !self.leading => Err(context!(self).not_leader()),
            ref request if let Some(why) = self.level_gate().needs_finalize(request) => Err(MdsError::Refused(why)),
            MdsRequest::SessionContest { client, is_unresponsive } => {
                if self.meta.session_alive(client) {
                    self.contests.contest(client, is_unresponsive, now.mono);
                    self.ask_to_check_network(now.mono, client, effects);
                    self.idle.note_activity(now);
                }
                Ok(MdsReply::Done)
            }
            MdsRequest::Clock(_) => Ok(MdsReply::Clocks(self.clocks.clock_status(&context!(self), &self.network, now))),
            MdsRequest::Replicas(_) => return self.compare(now, asked, call, effects),
            MdsRequest::CsDurable { cs, boot, durable } => {
                return self.marks.queue_mark(&self.meta, asked, (cs, boot, durable), effects);
            }
            MdsRequest::Service(ServiceRequest::Changes { after }) => {
                return self.feed.subscribe(now.mono, asked, after, None, self.log_bounds(), effects);
            }
            MdsRequest::Service(ServiceRequest::Watch { after, filter }) => {
                return self.feed.subscribe(now.mono, asked, Some(after), Some(filter), self.log_bounds(), effects);
            }
            MdsRequest::Service(ServiceRequest::Report { source, body }) => {
                self.reports.put(now.mono, self.consensus.status().term, source, body).map(|()| MdsReply::Done)
            }
            MdsRequest::Service(ServiceRequest::Reports { after }) => {
                Ok(MdsReply::Service(self.reports.page(now.mono, after)))
            }
            _ => unreachable!("only unlogged requests come here"),
        };
        send_answer(asked, &answer, effects);
    }

    /// Refuses removals that would cost the majority. A refusal tells the operator that the server stays, but the call
    /// may be a retry whose first attempt is already in the log. So it waits until that part of the log is applied.
    fn decide_removals(&mut self, now: Now, effects: &mut Effects) {
        while let Some((_, mds, asked, call)) =
            self.calls.removals.pop_front_if(|(index, ..)| *index <= self.applied || !self.leading)
        {
            match self.would_lose_majority(mds).filter(|_| self.leading) {
                Some(why) => send_answer(asked, &Err(MdsError::Refused(why)), effects),
                None => self.propose_call(now, asked, call, effects),
            }
        }
    }

    /// Why the metadata servers that would remain without one of them could not go on, if so: too few of them answer.
    fn would_lose_majority(&self, leaves: MdsId) -> Option<String> {
        let leaving: Vec<MdsId> = self.meta.members_leaving().collect();
        // The removal was accepted earlier, or there is nothing to remove: the state machine has the answer.
        if leaving.contains(&leaves) || !self.meta.members().any(|member| member.mds == leaves) {
            return None;
        }
        let status = self.consensus.status();
        let stay = |id: &MdsId| *id != leaves && !leaving.contains(id);
        let rest: Vec<MdsId> = status.members.voters.keys().copied().filter(stay).collect();
        let unheard = self.silent_peers();
        let is_silent = |id: &MdsId| *id != self.config.id && (unheard.contains(id) || !self.group.reaches(*id));
        let silent: Vec<MdsId> = rest.iter().copied().filter(is_silent).collect();
        let answer = rest.len() - silent.len();
        let majority = rest.len() / 2 + 1;
        // The last one that votes is refused by the state itself.
        if rest.is_empty() || answer >= majority {
            return None;
        }
        let silent: Vec<String> = silent.iter().map(ToString::to_string).collect();
        Some(format!(
            "without {leaves} {} metadata servers would vote and only {answer} of them answer, a majority is {majority}: \
             first bring {silent} back, or remove {silent} instead and add a new one",
            rest.len(),
            silent = silent.join(" and ")
        ))
    }

    pub(crate) fn propose_call(&mut self, now: Now, asked: Asked, call: Call, effects: &mut Effects) {
        if self.applying.is_catching_up() {
            return send_answer(
                asked,
                &Err(MdsError::Unavailable("the new leader is catching up".to_owned())),
                effects,
            );
        }
        let session = call.session;
        self.calls.bind_session(session, asked.link);
        let refusal = || self.level_gate().refuse_to_log(&call.request).or_else(|| self.calls.disproof(&call.request));
        if let Some(why) = self.leading.then(refusal).flatten() {
            let refusal = Err(MdsError::Refused(why));
            self.directory_leases.end(now.mono, asked, &refusal);
            return send_answer(asked, &refusal, effects);
        }
        let accusation = Accusation::of(&call.request);
        if let Some(answer) = self.accusations.hold_accusation(
            &mut context!(self),
            &self.liveness,
            &mut self.network,
            now.mono,
            &call,
            effects,
        ) {
            if let Some(accusation) = &accusation {
                self.liveness.missed_server(accusation.cs);
            }
            self.directory_leases.end(now.mono, asked, &answer);
            return send_answer(asked, &answer, effects);
        }
        let token = self.calls.next_token();
        let command = Command::Call { call, wall_ns: now.wall() };
        self.calls.writes.insert(token, asked);
        let error = match self.consensus.propose(token, command.encode()) {
            // Only a leader looks after what it has heard.
            Ok(()) => {
                self.admission.proposed(token, now.mono);
                if let Some(accusation) = accusation {
                    self.liveness.missed_server(accusation.cs);
                    self.accusations.proposed(token, accusation);
                }
                return self.leader_tasks.heard_session(session, now.mono);
            }
            Err(ProposeError::NotLeader(_)) => context!(self).not_leader(),
            Err(ProposeError::Size { size, max }) => {
                MdsError::Invalid(format!("the call takes {size} bytes, at most {max} are allowed"))
            }
            Err(other) => MdsError::Unavailable(other.to_string()),
        };
        self.answer_call(now, token, &Err(error), effects);
    }

    /// Answers a call that was proposed.
    pub(crate) fn answer_call(&mut self, now: Now, token: u64, answer: &Answer, effects: &mut Effects) {
        self.liveness.proposal_ended(token);
        self.accusations.answered(token);
        if let Some(asked) = self.calls.answer(token, answer, effects) {
            // Its silence counts from now: it could not send a heartbeat while it waited.
            self.hear_server_at(now, asked.link);
            self.directory_leases.end(now.mono, asked, answer);
        }
    }

    /// A majority has confirmed who leads. A renewal need not wait until `index` is applied, if this leader has applied
    /// all of the earlier terms: in its own, leases pass on only after the end of their session is applied.
    pub(crate) fn read_ready(&mut self, now: Now, token: u64, index: u64, effects: &mut Effects) {
        let is_renewal = |(_, call): &(Asked, Call)| {
            call.request == MdsRequest::SessionRenew
                && self.meta.session_alive(call.session)
                && !self.leader_tasks.is_expiring(call.session)
        };
        if index > self.applied
            && self.calls.reads.get(&token).is_some_and(is_renewal)
            && self.applying.term() == self.consensus.status().term
            && let Some((asked, call)) = self.calls.reads.remove(&token)
        {
            return send_answer(asked, &self.renew(now, asked.link, call.session), effects);
        }
        self.calls.ready.push_back((token, index));
    }

    fn renew(&mut self, now: Now, link: LinkId, client: ClientId) -> Answer {
        if !self.leading {
            return Err(context!(self).not_leader());
        }
        if !self.meta.session_alive(client) {
            return Err(self.meta.why_ended(client));
        }
        self.calls.bind_session(client, link);
        self.leader_tasks.heard_session(client, now.mono);
        Ok(MdsReply::Done)
    }

    /// A heartbeat enters the log only when it says something that must last.
    fn heartbeat(&mut self, now: Now, asked: Asked, call: Call, effects: &mut Effects) {
        let MdsRequest::CsHeartbeat { cs, boot, stats, done, damaged, failed } = &call.request else {
            unreachable!("only heartbeats come here")
        };
        self.calls.bind_server(*cs, asked.link);
        if let Some(logged) = self.meta.logged_stats(*cs, *boot).filter(|_| self.meta.level() >= Level::COMPARISON) {
            self.liveness.resume_server(*cs, *boot, logged, now.mono);
        }
        let lasting = !done.is_empty() || !damaged.is_empty() || failed.is_some() || !context!(self).is_active(*cs);
        // One that was started from another copy of its store meanwhile is told so by the state.
        let lasting = lasting || !self.meta.is_of_last_start(*cs, *boot);
        if self.liveness.heard_server(*cs, *boot, stats, lasting, now.mono) {
            return self.propose_call(now, asked, call, effects);
        }
        let mut orders = self.meta.orders_for(*cs, ORDERS_MAX);
        // Told every time: the server keeps no parameters, and it may have started a moment ago.
        let chunks_per_minute = u32::try_from(self.meta.config("mds.wd.verify_chunks")).unwrap_or(u32::MAX);
        orders.push(CsOrder::VerifyRate { chunks_per_minute });
        if self.meta.level() > Level::FIRST {
            orders.push(CsOrder::Level(self.meta.level()));
        }
        orders.extend(self.leader_tasks.fence_orders(&self.meta, asked.link, *cs));
        send_answer(asked, &Ok(MdsReply::Orders(orders)), effects);
    }

    /// Answers the reads whose index has been applied.
    pub(crate) fn answer_reads(&mut self, now: Now, effects: &mut Effects) {
        self.decide_removals(now, effects);
        while let Some(&(token, index)) = self.calls.ready.front() {
            if index > self.applied || !self.applying.may_read() {
                return;
            }
            self.calls.ready.pop_front();
            self.answer_stranger(token, effects);
            if let Some((asked, call)) = self.calls.reads.remove(&token) {
                let answer = match call.request {
                    MdsRequest::SessionRenew => self.renew(now, asked.link, call.session),
                    MdsRequest::CsJoin { .. } => match self.repeated_join(&call.request) {
                        Some(reply @ MdsReply::CsRegistered { cs, .. }) => {
                            self.calls.bind_server(cs, asked.link);
                            Ok(reply)
                        }
                        _ => {
                            self.propose_call(now, asked, call, effects);
                            continue;
                        }
                    },
                    ref request if let Some(why) = self.level_gate().needs_finalize(request) => {
                        Err(MdsError::Refused(why))
                    }
                    ref request => {
                        self.work.reads += 1;
                        let before = store(&self.meta).operations();
                        let mut answer = self.meta.query(request);
                        let listed = match &answer {
                            Ok(MdsReply::Stat(stat)) => stat.cs.len() + stat.clients.len(),
                            Ok(MdsReply::Topology { cs, .. }) => cs.len(),
                            _ => 0,
                        };
                        self.applying.count_read(store(&self.meta).operations() - before + listed as u64);
                        self.directory_leases.add_lease_to_answer(&mut context!(self), now, asked, &call, &mut answer);
                        self.add_volatile(now, &mut answer);
                        if *request == MdsRequest::StatFs && self.meta.may_have_quota_limits() {
                            let news = cairn_wire::encode(&Push::Quota(QuotaNews::InUse));
                            effects.send(asked.link, FrameKind::MdsPush, 0, news);
                        }
                        answer
                    }
                };
                self.hear_server_at(now, asked.link);
                send_answer(asked, &answer, effects);
            }
        }
    }

    /// Adds to an answer what only this server knows: who leads, figures of the last heartbeats.
    fn add_volatile(&self, now: Now, answer: &mut Answer) {
        let leader = self.consensus.status().leader;
        match answer {
            Ok(MdsReply::Stat(stat)) => {
                stat.leader = leader;
                stat.mds_silent = self.silent_peers();
                let has_trouble =
                    !stat.mds_silent.is_empty() || (self.leading && self.network.has_network_trouble(now.mono));
                if has_trouble && stat.health == ClusterHealth::Healthy {
                    stat.health = ClusterHealth::Degraded;
                }
                let awaits = self.leading && self.liveness.is_in_doubt(&stat.cs, now.mono);
                if awaits && stat.health != ClusterHealth::Failed {
                    stat.health = ClusterHealth::Unknown;
                }
                self.liveness.freshen(&mut stat.cs);
            }
            Ok(MdsReply::Topology { cs, .. }) => self.liveness.freshen(cs),
            _ => {}
        }
    }

    /// Metadata servers that have not answered this leader lately; a follower cannot tell.
    fn silent_peers(&self) -> Vec<MdsId> {
        let peers = self.consensus.status().peers;
        peers
            .iter()
            .filter(|peer| self.leading && !peer.active && peer.id != self.config.id)
            .map(|peer| peer.id)
            .collect()
    }

    pub(crate) fn own_status(&self) -> MdsReply {
        let status = self.consensus.status();
        MdsReply::MdsStatus {
            mds: self.config.id,
            term: status.term,
            leader: status.leader,
            last: status.last,
            committed: status.committed,
            applied: self.applied,
        }
    }

    /// A link went down, whoever had opened it.
    pub(crate) fn link_down(&mut self, now: Now, link: LinkId) {
        self.idle.note_activity(now);
        if let Some(NodeId::Mds(peer)) = self.calls.peer(link).filter(|_| self.group.has_link(link)) {
            self.consensus.link_lost(peer);
        }
        if self.group.forget_wrong_move(link) {
            self.group.refresh_group(&self.meta);
        }
        self.group.link_down(link, now.mono);
        for (client, _) in self.calls.sessions.iter().filter(|(_, other)| self.leading && **other == link) {
            self.contests.link_lost(*client, now.mono);
        }
        if let Some(cs) = self.calls.forget_link(link) {
            self.liveness.lost_server(cs, now.mono);
        }
        self.images.link_down(link);
    }

    fn log_bounds(&self) -> LogBounds {
        LogBounds { applied: self.applied, last: self.consensus.status().last }
    }
}
