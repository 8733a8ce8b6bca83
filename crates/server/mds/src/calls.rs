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

/// Most calls in progress, over all links. Further callers are told to retry.
const CALLS_MAX: usize = 65_536;

type Answer = Result<MdsReply, MdsError>;

/// Where an answer goes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReplyTo {
    pub link: LinkId,
    pub id: u64,
}

/// Calls in progress and the links they came by.
#[derive(Default)]
pub(crate) struct Calls {
    token: u64,
    writes: FixedMap<u64, ReplyTo>,
    reads: FixedMap<u64, (ReplyTo, Call)>,
    /// Metadata servers that sent a message but are not registered, by the token of the read that will confirm that.
    unknown_peers: BTreeMap<u64, (MdsId, LinkId)>,
    /// Reads whose index is known, until it is applied.
    ready: VecDeque<(u64, u64)>,
    /// Removals of metadata servers that are about to be refused, each with the log index that must be applied first.
    removals: VecDeque<(u64, MdsId, ReplyTo, Call)>,
    peers: BTreeMap<LinkId, (NodeId, Level)>,
    sessions: BTreeMap<ClientId, LinkId>,
    servers: BTreeMap<CsId, LinkId>,
    /// The inverse of `servers`.
    server_links: BTreeMap<LinkId, CsId>,
    /// The chunk server that has asked to register over each link. It may still be rejected.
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

    /// The link that a session used last.
    pub fn session_link(&self, client: ClientId) -> Option<LinkId> {
        self.sessions.get(&client).copied()
    }

    /// Why a proof of death is not believed. It may come from a clone of the holder's machine.
    fn refuse_death_report(&self, request: &MdsRequest) -> Option<String> {
        let MdsRequest::SessionDead { client, .. } = request else { return None };
        self.session_link(*client).map(|_| format!("session {client} is still connected"))
    }

    /// The link that a chunk server used last.
    pub fn server_link(&self, cs: CsId) -> Option<LinkId> {
        self.servers.get(&cs).copied()
    }

    /// True for a link that no session and no chunk server uses.
    pub fn is_unused(&self, link: LinkId) -> bool {
        !self.server_links.contains_key(&link) && !self.sessions.values().any(|other| *other == link)
    }

    /// Forgets a link that has served only a probe.
    pub fn forget_peer(&mut self, link: LinkId) {
        self.peers.remove(&link);
    }

    /// Forgets a link, and returns the chunk server that used it.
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
        let reply_to = self.writes.values().chain(self.reads.values().map(|(reply_to, _)| reply_to));
        let of =
            |reply_to: &ReplyTo| self.server_links.get(&reply_to.link).or(self.joining.get(&reply_to.link)).copied();
        reply_to.filter_map(of).collect()
    }

    pub fn answer(&mut self, token: u64, answer: &Answer, effects: &mut Effects) -> Option<ReplyTo> {
        let reply_to = self.writes.remove(&token)?;
        if let Ok(MdsReply::Session { client, .. }) = answer {
            self.bind_session(*client, reply_to.link);
        }
        if let Ok(MdsReply::CsRegistered { cs, .. }) = answer {
            self.bind_server(*cs, reply_to.link);
        }
        send_answer(reply_to, answer, effects);
        Some(reply_to)
    }

    /// True when a read could be answered with this much applied.
    pub fn has_ready(&self, applied: u64) -> bool {
        self.ready.front().is_some_and(|(_, index)| *index <= applied)
    }

    pub fn drop_read(&mut self, token: u64, error: &MdsError, effects: &mut Effects) {
        self.unknown_peers.remove(&token);
        if let Some((reply_to, _)) = self.reads.remove(&token) {
            send_answer(reply_to, &Err(error.clone()), effects);
        }
    }

    /// Closes the links of sessions and chunk servers. Pending proposals need nothing, because consensus reports each
    /// as committed or dropped.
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

    pub fn unknown_peers(&self) -> impl Iterator<Item = MdsId> {
        self.unknown_peers.values().map(|(mds, _)| *mds)
    }

    pub fn add_unknown_peer(&mut self, token: u64, mds: MdsId, link: LinkId) {
        self.unknown_peers.insert(token, (mds, link));
    }

    pub fn take_unknown_peer(&mut self, token: u64) -> Option<(MdsId, LinkId)> {
        self.unknown_peers.remove(&token)
    }

    pub fn has_issued(&self, token: u64) -> bool {
        token <= self.token
    }

    pub fn check(&self) {
        assert_eq!(self.servers.len(), self.server_links.len(), "each chunk server has one link");
        assert!(self.ready.back().is_none_or(|(token, _)| self.has_issued(*token)), "a read has an unknown token");
    }
}

pub(crate) fn send_answer(reply_to: ReplyTo, answer: &Answer, effects: &mut Effects) {
    effects.send(reply_to.link, FrameKind::MdsReply, reply_to.id, cairn_wire::encode(answer));
}

impl MdsCore {
    pub(crate) fn call(&mut self, now: Now, link: LinkId, id: u64, bytes: &[u8], effects: &mut Effects) {
        let reply_to = ReplyTo { link, id };
        let call: Call = match cairn_wire::decode("call", bytes) {
            Ok(call) => call,
            Err(error) => {
                effects.log.push(format!("link {link:?}: {error}"));
                send_answer(reply_to, &Err(MdsError::Invalid(error.to_string())), effects);
                return;
            }
        };
        self.note_caller(now, link, &call);
        // Reports come before any refusal. Their sender expects no reply, and would close its only link to this server.
        if let MdsRequest::MdsReport { mds, short, free, state_wanted, stopping, repository } = call.request {
            let report = crate::free_space::Report { heard: now.mono, short, free, state_wanted, stopping, repository };
            return self.free_space.handle_report(&mut context!(self), &mut self.images, link, mds, report, effects);
        }
        if let (Some(NodeId::Mds(mds)), MdsRequest::Clock(ClockRequest::Tell)) = (self.calls.peer(link), &call.request)
        {
            return self.clocks.note_member(mds, Timestamp::from_nanos(call.wall_ns), now.mono);
        }
        if self.config.level >= network::LEVEL
            && let MdsRequest::Network(request) = call.request
        {
            return self.network_call(now, reply_to, request, effects);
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
            return send_answer(reply_to, &Err(error), effects);
        }
        if let Some(refused) = self.level_gate().refuse_level(link, &call.request) {
            return send_answer(reply_to, &Err(refused), effects);
        }
        // Earlier releases do not know the answer.
        if let Some(busy) = self.admission.refusal(now.mono, &call.request)
            && self.calls.level(link) >= Some(Level::BRAKES)
        {
            self.refused += 1;
            return send_answer(reply_to, &Err(busy), effects);
        }
        self.admit_call(now, reply_to, call, effects);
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
    pub(crate) fn start_call(&mut self, now: Now, reply_to: ReplyTo, call: Call, effects: &mut Effects) {
        match &call.request {
            MdsRequest::Levels => send_answer(reply_to, &self.levels(call.session), effects),
            MdsRequest::MdsStatus => send_answer(reply_to, &Ok(self.own_status()), effects),
            &MdsRequest::Probe { addr } => self.probes.probe(&mut self.group, now, reply_to, addr, effects),
            &MdsRequest::StatePage { token, page } => {
                let answer = self.backups.state_page(&context!(self), now, token, page);
                send_answer(reply_to, &answer, effects);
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
            | MdsRequest::CsDurable { .. } => self.leader_call(now, reply_to, call, effects),
            MdsRequest::SessionRenew if !self.leading => {
                send_answer(reply_to, &Err(context!(self).not_leader()), effects)
            }
            MdsRequest::CsHeartbeat { .. } if self.leading => self.heartbeat(now, reply_to, call, effects),
            request if request.is_read() && self.state_lost => {
                let error =
                    MdsError::Unavailable("this metadata server is waiting for a copy of the metadata".to_owned());
                send_answer(reply_to, &Err(error), effects);
            }
            // A leader that was frozen may have a successor, and that one may have given the leases to others: a
            // renewal, like a read, is answered once a majority has confirmed who leads.
            request
                if request.is_read()
                    || matches!(request, MdsRequest::SessionRenew)
                    || self.repeated_join(request).is_some() =>
            {
                let token = self.calls.next_token();
                self.calls.reads.insert(token, (reply_to, call));
                if let Err(error) = self.consensus.read_index(token, &mut self.out) {
                    self.calls.drop_read(token, &MdsError::Unavailable(error.to_string()), effects);
                }
            }
            &MdsRequest::MdsRemove { mds } if self.leading && self.would_lose_majority(mds).is_some() => {
                self.calls.removals.push_back((self.consensus.status().last, mds, reply_to, call));
                self.decide_removals(now, effects);
            }
            _ => self.propose_call(now, reply_to, call, effects),
        }
    }

    /// The answer to a chunk server that registers as the state knows it. Such a call is a read.
    fn repeated_join(&self, request: &MdsRequest) -> Option<MdsReply> {
        let MdsRequest::CsJoin { server, lineage } = request else { return None };
        self.meta.repeated_join(server, lineage).filter(|_| self.leading && self.meta.level() >= Level::COMPARISON)
    }

    /// Handles the calls that use only the leader's memory. They need no read index, because a stale answer is
    /// harmless.
    fn leader_call(&mut self, now: Now, reply_to: ReplyTo, call: Call, effects: &mut Effects) {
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
            MdsRequest::Replicas(_) => return self.compare(now, reply_to, call, effects),
            MdsRequest::CsDurable { cs, boot, durable } => {
                return self.marks.queue_mark(&self.meta, reply_to, (cs, boot, durable), effects);
            }
            MdsRequest::Service(ServiceRequest::Changes { after }) => {
                return self.feed.subscribe(now.mono, reply_to, after, None, self.log_bounds(), effects);
            }
            MdsRequest::Service(ServiceRequest::Watch { after, filter }) => {
                return self.feed.subscribe(now.mono, reply_to, Some(after), Some(filter), self.log_bounds(), effects);
            }
            MdsRequest::Service(ServiceRequest::Report { source, body }) => {
                self.reports.put(now.mono, self.consensus.status().term, source, body).map(|()| MdsReply::Done)
            }
            MdsRequest::Service(ServiceRequest::Reports { after }) => {
                Ok(MdsReply::Service(self.reports.page(now.mono, after)))
            }
            _ => unreachable!("only unlogged requests come here"),
        };
        send_answer(reply_to, &answer, effects);
    }

    /// Refuses removals that would cost the majority. A refusal tells the operator that the server stays, but the call
    /// may be a retry whose first attempt is already in the log. So it waits until that part of the log is applied.
    fn decide_removals(&mut self, now: Now, effects: &mut Effects) {
        while let Some((_, mds, reply_to, call)) =
            self.calls.removals.pop_front_if(|(index, ..)| *index <= self.applied || !self.leading)
        {
            match self.would_lose_majority(mds).filter(|_| self.leading) {
                Some(why) => send_answer(reply_to, &Err(MdsError::Refused(why)), effects),
                None => self.propose_call(now, reply_to, call, effects),
            }
        }
    }

    /// The reason to refuse a removal, if too few of the remaining voters are reachable for a quorum.
    fn would_lose_majority(&self, leaves: MdsId) -> Option<String> {
        let leaving: Vec<MdsId> = self.meta.members_leaving().collect();
        // The removal was accepted earlier, or there is nothing to remove: the state machine has the answer.
        if leaving.contains(&leaves) || !self.meta.members().any(|member| member.mds == leaves) {
            return None;
        }
        let status = self.consensus.status();
        let stay = |id: &MdsId| *id != leaves && !leaving.contains(id);
        let rest: Vec<MdsId> = status.members.voters.keys().copied().filter(stay).collect();
        let unheard = self.unreachable_peers();
        let is_silent = |id: &MdsId| *id != self.config.id && (unheard.contains(id) || !self.group.reaches(*id));
        let silent: Vec<MdsId> = rest.iter().copied().filter(is_silent).collect();
        let answer = rest.len() - silent.len();
        let majority = rest.len() / 2 + 1;
        // The state machine refuses to remove the last voter.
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

    pub(crate) fn propose_call(&mut self, now: Now, reply_to: ReplyTo, call: Call, effects: &mut Effects) {
        if self.applying.is_catching_up() {
            return send_answer(
                reply_to,
                &Err(MdsError::Unavailable("the new leader is catching up".to_owned())),
                effects,
            );
        }
        let session = call.session;
        self.calls.bind_session(session, reply_to.link);
        let refusal =
            || self.level_gate().refuse_to_log(&call.request).or_else(|| self.calls.refuse_death_report(&call.request));
        if let Some(why) = self.leading.then(refusal).flatten() {
            let refusal = Err(MdsError::Refused(why));
            self.directory_leases.end(now.mono, reply_to, &refusal);
            return send_answer(reply_to, &refusal, effects);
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
            self.directory_leases.end(now.mono, reply_to, &answer);
            return send_answer(reply_to, &answer, effects);
        }
        let token = self.calls.next_token();
        let command = Command::Call { call, wall_ns: now.wall() };
        self.calls.writes.insert(token, reply_to);
        let error = match self.consensus.propose(token, command.encode()) {
            // Only a leader tracks sessions and servers, and a successful proposal shows that this is one.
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
        if let Some(reply_to) = self.calls.answer(token, answer, effects) {
            // Its silence counts from now: it could not send a heartbeat while it waited.
            self.hear_server_at(now, reply_to.link);
            self.directory_leases.end(now.mono, reply_to, answer);
        }
    }

    /// A majority has confirmed who leads. A renewal need not wait until `index` is applied, if this leader has applied
    /// all of the earlier terms: in its own, leases pass on only after the end of their session is applied.
    pub(crate) fn read_ready(&mut self, now: Now, token: u64, index: u64, effects: &mut Effects) {
        let is_renewal = |(_, call): &(ReplyTo, Call)| {
            call.request == MdsRequest::SessionRenew
                && self.meta.session_alive(call.session)
                && !self.leader_tasks.is_expiring(call.session)
        };
        if index > self.applied
            && self.calls.reads.get(&token).is_some_and(is_renewal)
            && self.applying.term() == self.consensus.status().term
            && let Some((reply_to, call)) = self.calls.reads.remove(&token)
        {
            return send_answer(reply_to, &self.renew(now, reply_to.link, call.session), effects);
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

    /// A heartbeat enters the log only when it has something that must be durable.
    fn heartbeat(&mut self, now: Now, reply_to: ReplyTo, call: Call, effects: &mut Effects) {
        let MdsRequest::CsHeartbeat { cs, boot, stats, done, damaged, failed } = &call.request else {
            unreachable!("only heartbeats come here")
        };
        self.calls.bind_server(*cs, reply_to.link);
        if let Some(logged) = self.meta.logged_stats(*cs, *boot).filter(|_| self.meta.level() >= Level::COMPARISON) {
            self.liveness.resume_server(*cs, *boot, logged, now.mono);
        }
        let lasting = !done.is_empty() || !damaged.is_empty() || failed.is_some() || !context!(self).is_active(*cs);
        // The state machine rejects a process whose server was started from another copy of its store.
        let lasting = lasting || !self.meta.is_of_last_start(*cs, *boot);
        if self.liveness.heard_server(*cs, *boot, stats, lasting, now.mono) {
            return self.propose_call(now, reply_to, call, effects);
        }
        let mut orders = self.meta.orders_for(*cs, ORDERS_MAX);
        // Told every time: the server keeps no parameters, and it may have started a moment ago.
        let chunks_per_minute = u32::try_from(self.meta.config("mds.wd.verify_chunks")).unwrap_or(u32::MAX);
        orders.push(CsOrder::VerifyRate { chunks_per_minute });
        if self.meta.level() > Level::FIRST {
            orders.push(CsOrder::Level(self.meta.level()));
        }
        orders.extend(self.leader_tasks.fence_orders(&self.meta, reply_to.link, *cs));
        send_answer(reply_to, &Ok(MdsReply::Orders(orders)), effects);
    }

    /// Answers the reads whose index has been applied.
    pub(crate) fn answer_reads(&mut self, now: Now, effects: &mut Effects) {
        self.decide_removals(now, effects);
        while let Some(&(token, index)) = self.calls.ready.front() {
            if index > self.applied || !self.applying.may_read() {
                return;
            }
            self.calls.ready.pop_front();
            self.answer_unknown_peer(token, effects);
            if let Some((reply_to, call)) = self.calls.reads.remove(&token) {
                let answer = match call.request {
                    MdsRequest::SessionRenew => self.renew(now, reply_to.link, call.session),
                    MdsRequest::CsJoin { .. } => match self.repeated_join(&call.request) {
                        Some(reply @ MdsReply::CsRegistered { cs, .. }) => {
                            self.calls.bind_server(cs, reply_to.link);
                            Ok(reply)
                        }
                        _ => {
                            self.propose_call(now, reply_to, call, effects);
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
                        self.directory_leases.add_lease_to_answer(
                            &mut context!(self),
                            now,
                            reply_to,
                            &call,
                            &mut answer,
                        );
                        self.add_volatile(now, &mut answer);
                        if *request == MdsRequest::StatFs && self.meta.may_have_quota_limits() {
                            let news = cairn_wire::encode(&Push::Quota(QuotaNews::InUse));
                            effects.send(reply_to.link, FrameKind::MdsPush, 0, news);
                        }
                        answer
                    }
                };
                self.hear_server_at(now, reply_to.link);
                send_answer(reply_to, &answer, effects);
            }
        }
    }

    /// Adds to an answer what only this server knows: who leads, statistics of the last heartbeats.
    fn add_volatile(&self, now: Now, answer: &mut Answer) {
        let leader = self.consensus.status().leader;
        match answer {
            Ok(MdsReply::Stat(stat)) => {
                stat.leader = leader;
                stat.mds_silent = self.unreachable_peers();
                let has_trouble =
                    !stat.mds_silent.is_empty() || (self.leading && self.network.has_network_trouble(now.mono));
                if has_trouble && stat.health == ClusterHealth::Healthy {
                    stat.health = ClusterHealth::Degraded;
                }
                let awaits = self.leading && self.liveness.is_in_doubt(&stat.cs, now.mono);
                if awaits && stat.health != ClusterHealth::Failed {
                    stat.health = ClusterHealth::Unknown;
                }
                self.liveness.overlay_stats(&mut stat.cs);
            }
            Ok(MdsReply::Topology { cs, .. }) => self.liveness.overlay_stats(cs),
            _ => {}
        }
    }

    /// Metadata servers that have not answered this leader recently; a follower cannot tell.
    fn unreachable_peers(&self) -> Vec<MdsId> {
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
            self.group.refresh(&self.meta);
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
