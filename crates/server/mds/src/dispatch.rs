//! What happens to a call: decoded, answered at once, proposed, or kept until its read index is applied.

use crate::accusations::Accusation;
use crate::archive;
use crate::base::store;
use crate::calls::{Removal, ReplyTo, send_answer};
use crate::context::context;
use crate::core::MdsCore;
use crate::feed::{Audience, LogBounds};
use crate::lost_writes;
use crate::raise;
use cairn_consensus::ProposeError;
use cairn_meta::{Answer, Command};
use cairn_stdx::planted;
use cairn_types::{ClientId, MdsId, NodeId, Timestamp};
use cairn_wire::mds::archive::{ArchiveReply, ArchiveRequest};
use cairn_wire::mds::clocks::ClockRequest;
use cairn_wire::mds::parameters::CAPACITY_QUOTA;
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::quotas::QuotaNews;
use cairn_wire::mds::services::{Filter, ServiceRequest};
use cairn_wire::mds::{Call, ClusterHealth, CsOrder, CsProfile, MdsError, MdsReply, MdsRequest, ORDERS_MAX, Push};
use cairn_wire::{Effects, FrameKind, LinkId, Now};

/// Most calls in progress, over all links. Further callers are told to retry.
const CALLS_MAX: usize = 65_536;

impl MdsCore {
    pub(crate) fn call(&mut self, now: Now, link: LinkId, id: u64, bytes: &[u8], effects: &mut Effects) {
        let reply_to = ReplyTo { link, id };
        let mut call: Call = match cairn_wire::decode("call", bytes) {
            Ok(call) => call,
            Err(error) => {
                effects.log.push(format!("link {link:?}: {error}"));
                send_answer(reply_to, &Err(MdsError::Invalid(error.to_string())), effects);
                return;
            }
        };
        if !self.screen_limited(reply_to, &mut call, effects) {
            return;
        }
        if let Some(rules) = self.meta.pass_rules()
            && matches!(self.calls.peer(link), Some(NodeId::Cs(_)))
            && self.has_current_state()
        {
            self.calls.tell_pass_rules(link, rules, effects);
        }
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
        if let MdsRequest::Network(request) = call.request {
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
        let waiting = self.calls.removal_count() + self.directory_leases.parked();
        let call_count = self.calls.pending_count();
        assert!(call_count <= CALLS_MAX, "{call_count} calls are under way");
        if call_count + waiting >= CALLS_MAX {
            let error = MdsError::Unavailable("too many calls are in progress".to_owned());
            return send_answer(reply_to, &Err(error), effects);
        }
        if let Some(refused) = self.level_gate().refuse_level(link, &call.request) {
            return send_answer(reply_to, &Err(refused), effects);
        }
        if self.leading
            && call.request != MdsRequest::MdsStatus
            && let Some(error) = raise::refusal(&self.meta)
        {
            return send_answer(reply_to, &Err(error), effects);
        }
        if let Some(busy) = self.admission.refusal(now.mono, &call.request) {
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
            MdsRequest::CsJoin { server: CsProfile { cs: Some(cs), .. }, .. } => self.calls.note_joining(link, *cs),
            _ => {}
        }
        self.hear_server_at(now, link);
    }

    fn hear_server_at(&mut self, now: Now, link: LinkId) {
        if let Some(cs) = self.calls.server_on(link).filter(|_| !planted!("only_heartbeats_are_heard")) {
            self.liveness.server_is_alive(cs, now.mono);
        }
    }

    /// Carries out a call that no directory lease holds back.
    pub(crate) fn start_call(&mut self, now: Now, reply_to: ReplyTo, call: Call, effects: &mut Effects) {
        match &call.request {
            MdsRequest::Levels => {
                let answer = self.levels(call.session).map(|reply| self.trim_for_limited(reply_to.link, reply));
                send_answer(reply_to, &answer, effects);
            }
            MdsRequest::MdsStatus => send_answer(reply_to, &Ok(self.own_status()), effects),
            &MdsRequest::Probe { addr } => self.probes.probe(&mut self.group, now, reply_to, addr, effects),
            &MdsRequest::StatePage { token, page } => {
                self.archive.note_state_read();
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
            | MdsRequest::Project(ProjectRequest::Enforced { .. } | ProjectRequest::Lagging { .. })
            | MdsRequest::SessionContest { .. }
            | MdsRequest::Clock(ClockRequest::Status | ClockRequest::Tell)
            | MdsRequest::Archive(ArchiveRequest::Status | ArchiveRequest::Entries { .. })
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
                self.calls.add_read(token, reply_to, call);
                if let Err(error) = self.consensus.read_index(token, &mut self.out) {
                    self.calls.drop_read(token, &MdsError::Unavailable(error.to_string()), effects);
                }
            }
            &MdsRequest::MdsRemove { mds } if self.leading && self.would_lose_majority(mds).is_some() => {
                self.calls.defer_removal(Removal { after: self.consensus.status().last, mds, reply_to, call });
                self.decide_removals(now, effects);
            }
            _ => self.propose_call(now, reply_to, call, effects),
        }
    }

    /// The answer to a chunk server that registers as the state knows it. Such a call is a read.
    fn repeated_join(&self, request: &MdsRequest) -> Option<MdsReply> {
        let MdsRequest::CsJoin { server, lineage } = request else { return None };
        self.meta.repeated_join(server, lineage).filter(|_| self.leading)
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
            MdsRequest::Project(ProjectRequest::Enforced { cs, generation }) => {
                self.enforcement.confirm(&self.meta, cs, generation)
            }
            MdsRequest::Project(ProjectRequest::Lagging { .. }) if !self.has_current_state() => {
                Err(MdsError::Unavailable("the new leader is catching up".to_owned()))
            }
            MdsRequest::Project(ProjectRequest::Lagging { key }) => Ok(self.enforcement.lagging(&self.meta, key)),
            MdsRequest::Archive(ArchiveRequest::Entries { archive, after, written, roster_revision }) => {
                let poll = archive::Poll { reply_to, after, roster_revision, asked_at: now.mono };
                return self.archive.poll(&self.meta, archive, written, poll, effects);
            }
            MdsRequest::Archive(_) => {
                Ok(MdsReply::Archive(ArchiveReply::Status(self.archive.status(&self.meta, now.mono))))
            }
            MdsRequest::Replicas(_) => return self.compare(now, reply_to, call, effects),
            MdsRequest::CsDurable { cs, boot, durable } => {
                return self.marks.queue_mark(&self.meta, reply_to, (cs, boot, durable), effects);
            }
            MdsRequest::Service(ServiceRequest::Changes { after }) => {
                return self.subscribe(now, reply_to, after, None, effects);
            }
            MdsRequest::Service(ServiceRequest::Watch { after, filter }) => {
                return self.subscribe(now, reply_to, Some(after), Some(filter), effects);
            }
            MdsRequest::Service(ServiceRequest::Report { source, body }) => {
                self.reports.put(now.mono, self.consensus.status().term, source, body).map(|()| MdsReply::Done)
            }
            MdsRequest::Service(ServiceRequest::Reports { after }) => {
                Ok(MdsReply::Service(self.reports.page(now.mono, after)))
            }
            _ => unreachable!("only unlogged requests come here"),
        };
        send_answer(reply_to, &answer.map(|reply| self.trim_for_limited(reply_to.link, reply)), effects);
    }

    /// Refuses removals that would cost the majority. A refusal tells the operator that the server stays, but the call
    /// may be a retry whose first attempt is already in the log. So it waits until that part of the log is applied.
    fn decide_removals(&mut self, now: Now, effects: &mut Effects) {
        while let Some(Removal { mds, reply_to, call, .. }) = self.calls.next_removal(self.applied, self.leading) {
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
        let opens = matches!(call.request, MdsRequest::SessionOpen { .. });
        let limited_key = self.calls.limited_key(reply_to.link).filter(|_| opens);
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
        let command = match limited_key {
            Some(key) => Command::OpenLimited { key, call, wall_ns: now.wall() },
            None => Command::Call { call, wall_ns: now.wall() },
        };
        self.calls.add_write(token, reply_to);
        let error = match self.consensus.propose(token, command.encode()) {
            // Only a leader tracks sessions and servers, and a successful proposal shows that this is one.
            Ok(()) => {
                self.admission.proposed(token, now.mono);
                if planted!("archive_takes_uncommitted") {
                    let index = self.archive.last() + 1;
                    let (term, digest, bytes) = (self.applying.term(), 0, command.encode());
                    self.archive.record(archive::Entry {
                        index,
                        term,
                        digest,
                        bytes,
                        is_lasting: true,
                        applied_at: now.mono,
                    });
                }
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
        let is_renewal = |call: &Call| {
            call.request == MdsRequest::SessionRenew
                && self.meta.session_alive(call.session)
                && !self.leader_tasks.is_expiring(call.session)
        };
        if index > self.applied
            && self.calls.read(token).is_some_and(is_renewal)
            && self.applying.term() == self.consensus.status().term
            && let Some((reply_to, call)) = self.calls.take_read(token)
        {
            return send_answer(reply_to, &self.renew(now, reply_to.link, call.session), effects);
        }
        self.calls.set_read_index(token, index);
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
        if self.meta.pass_rules().is_some()
            && self.has_current_state()
            && let Some(push) = self.enforcement.on_heartbeat(&self.meta, *cs, now.mono)
        {
            self.calls.push(cairn_meta::Recipient::Cs(*cs), &push, effects);
        }
        if let Some(logged) = self.meta.logged_stats(*cs, *boot) {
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
        orders.push(CsOrder::Level(self.meta.level()));
        orders.extend(self.archive.order(&self.meta, now.mono));
        orders.extend(self.leader_tasks.fence_orders(&self.meta, reply_to.link, *cs));
        send_answer(reply_to, &Ok(MdsReply::Orders(orders)), effects);
    }

    /// Answers the reads whose index has been applied.
    pub(crate) fn answer_reads(&mut self, now: Now, effects: &mut Effects) {
        self.decide_removals(now, effects);
        while self.applying.may_read()
            && let Some(token) = self.calls.next_ready(self.applied)
        {
            self.answer_unknown_peer(token, effects);
            if let Some((reply_to, call)) = self.calls.take_read(token) {
                let answer = match call.request {
                    _ if let Some(error) = raise::refusal(&self.meta) => Err(error),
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
                        // A link that is forgotten is closed, and carries no answer.
                        let mut answer = match self.calls.limited_key(reply_to.link) {
                            Some(key) => self.meta.view_of(key).query(request),
                            None => self.meta.query(request),
                        };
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
                self.calls.count_denial(reply_to.link, answer.as_ref().err());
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
                let is_at_quota = (1..=stat.used).contains(&self.meta.config(CAPACITY_QUOTA));
                if (has_trouble || is_at_quota) && stat.health == ClusterHealth::Healthy {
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
        if self.leading {
            for client in self.calls.sessions_on(link) {
                self.contests.link_lost(client, now.mono);
            }
        }
        if let Some(cs) = self.calls.forget_link(link) {
            self.liveness.lost_server(cs, now.mono);
        }
        self.images.link_down(link);
    }

    fn subscribe(
        &mut self,
        now: Now,
        reply_to: ReplyTo,
        after: Option<u64>,
        filter: Option<Filter>,
        effects: &mut Effects,
    ) {
        let log = LogBounds { applied: self.applied, last: self.consensus.status().last };
        let audience = Audience { reply_to, filter, host: self.calls.limited_key(reply_to.link) };
        self.feed.subscribe(&self.meta, now.mono, audience, after, log, effects);
    }
}
