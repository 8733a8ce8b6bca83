//! A follower passes on the calls of a process that does not reach the leader.
//!
//! Each caller gets a link of its own to the leader, which then treats that link like any other. So pushes, the order
//! of calls and the end of a link need no special case.

use crate::calls::{ReplyTo, send_answer};
use crate::context::Context;
use crate::core::MdsCore;
use cairn_consensus::Consensus;
use cairn_stdx::planted;
use cairn_types::{ClientId, Duration, Instant, Level, MdsId, NodeId};
use cairn_wire::mds::network::NetworkRequest;
use cairn_wire::mds::{Call, MdsReply, MdsRequest};
use cairn_wire::reach::RELAY_ID;
use cairn_wire::{Effects, Frame, FrameKind, LinkId, NetEffect, NetEvent, Now};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Each takes two file descriptors.
const RELAYS_MAX: usize = 4096;
/// Calls that wait for the link to the leader.
const QUEUE_MAX: usize = 1024;
/// After this time the follower answers those calls itself. Callers wait three seconds for an answer.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);

enum State {
    Connecting { deadline: Instant, queue: Vec<Frame> },
    Up,
}

/// What became of a network event.
enum Routed {
    Handled,
    /// This server handles it itself.
    Local(NetEvent),
    /// The relay of the caller on this link must end.
    Failed(LinkId),
}

struct Relay {
    upstream: LinkId,
    leader: MdsId,
    caller: NodeId,
    level: Level,
    state: State,
}

#[derive(Default)]
pub(crate) struct Relays {
    /// By the links of their callers.
    by_caller: BTreeMap<LinkId, Relay>,
    /// The caller's link for each link to the leader.
    callers: BTreeMap<LinkId, LinkId>,
}

impl Relays {
    fn remove(&mut self, link: LinkId) -> Option<Relay> {
        let relay = self.by_caller.remove(&link)?;
        self.callers.remove(&relay.upstream);
        assert_eq!(self.by_caller.len(), self.callers.len(), "each relay has two links");
        Some(relay)
    }

    pub(super) fn begin_relay(
        &mut self,
        context: &mut Context<'_>,
        now: Now,
        link: LinkId,
        unreachable: &[SocketAddr],
        effects: &mut Effects,
    ) {
        let leader = context.consensus.status().leader.filter(|leader| *leader != context.config.id);
        let Some((leader, addr)) = leader.zip(context.leader_addr()) else { return };
        let Some((caller, level)) = context.calls.peer(link).zip(context.calls.level(link)) else { return };
        let is_possible = context.group.reaches(leader) && self.by_caller.len() < RELAYS_MAX;
        if !is_possible || !unreachable.contains(&addr) || planted!("follower_does_not_relay") {
            return;
        }
        let upstream = context.group.new_link();
        let state = State::Connecting { deadline: now.mono + CONNECT_TIME_MAX, queue: Vec::new() };
        self.by_caller.insert(link, Relay { upstream, leader, caller, level, state });
        self.callers.insert(upstream, link);
        effects.net.push(NetEffect::Connect { link: upstream, addr });
        context.idle.note_activity(now);
    }

    fn upstream_up(&mut self, link: LinkId, effects: &mut Effects) {
        let relay = self.by_caller.get_mut(&link).expect("both maps name the same relays");
        let State::Connecting { queue, .. } = std::mem::replace(&mut relay.state, State::Up) else {
            unreachable!("a link comes up once")
        };
        let request = MdsRequest::Network(NetworkRequest::Relayed { caller: relay.caller, level: relay.level });
        let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: 0, request };
        effects.send(relay.upstream, FrameKind::MdsCall, RELAY_ID, cairn_wire::encode(&call));
        send_answer(ReplyTo { link, id: RELAY_ID }, &Ok(MdsReply::Done), effects);
        for frame in queue {
            forward(relay.upstream, frame, effects);
        }
    }

    fn route(&mut self, event: NetEvent, effects: &mut Effects) -> Routed {
        if let Some(link) = self.callers.get(&event.link()).copied() {
            match event {
                NetEvent::Up { .. } => self.upstream_up(link, effects),
                NetEvent::Frame { frame, .. } => forward(link, frame, effects),
                NetEvent::Down { .. } => return Routed::Failed(link),
            }
            return Routed::Handled;
        }
        let Some(relay) = self.by_caller.get_mut(&event.link()) else { return Routed::Local(event) };
        let NetEvent::Frame { link, frame } = event else {
            effects.net.push(NetEffect::Close { link: relay.upstream });
            self.remove(event.link());
            return Routed::Local(event);
        };
        match &mut relay.state {
            State::Up => forward(relay.upstream, frame, effects),
            State::Connecting { queue, .. } => {
                queue.push(frame);
                if queue.len() >= QUEUE_MAX {
                    return Routed::Failed(link);
                }
            }
        }
        Routed::Handled
    }

    /// The callers whose relays lead to a former leader, or have not connected in time.
    fn expired(&self, consensus: &Consensus, now: Now) -> Vec<LinkId> {
        if self.by_caller.is_empty() {
            return Vec::new();
        }
        let leader = consensus.status().leader;
        let is_over = |relay: &Relay| match relay.state {
            _ if Some(relay.leader) != leader => true,
            State::Connecting { deadline, .. } => now.mono >= deadline,
            State::Up => false,
        };
        let ended = self.by_caller.iter().filter(|(_, relay)| is_over(relay));
        ended.map(|(link, _)| *link).collect()
    }

    pub fn check(&self) {
        assert_eq!(self.by_caller.len(), self.callers.len(), "each relay has two links");
        assert!(self.by_caller.len() <= RELAYS_MAX, "{} links are relayed", self.by_caller.len());
    }
}

fn forward(link: LinkId, frame: Frame, effects: &mut Effects) {
    effects.send(link, frame.kind, frame.id, frame.prefix.into_vec());
}

impl MdsCore {
    /// Takes the events of the links of relays, and returns all others.
    pub(super) fn relay_event(&mut self, now: Now, event: NetEvent, effects: &mut Effects) -> Option<NetEvent> {
        match self.relays.route(event, effects) {
            Routed::Handled => {}
            Routed::Local(event) => return Some(event),
            Routed::Failed(link) => self.end_relay(now, link, effects),
        }
        None
    }

    /// A caller whose calls have not left this server gets its answers here. Any other has to send them again.
    fn end_relay(&mut self, now: Now, link: LinkId, effects: &mut Effects) {
        let relay = self.relays.remove(link).expect("it is relayed");
        effects.net.push(NetEffect::Close { link: relay.upstream });
        let State::Connecting { queue, .. } = relay.state else { return self.close(link, effects) };
        for frame in queue {
            self.net(now, NetEvent::Frame { link, frame }, effects);
        }
    }

    /// Ends the relays to a server that no longer leads or does not answer.
    pub(crate) fn expire_relays(&mut self, now: Now, effects: &mut Effects) {
        for link in self.relays.expired(&self.consensus, now) {
            self.end_relay(now, link, effects);
        }
    }
}
