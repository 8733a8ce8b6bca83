//! Calls between gateways, over the links of the cluster: both ends prove that they have the cluster key.

use crate::Error;
use crate::index::encode;
use crate::protocol::{BLOCK_SIZE, Call, Outcome, PIECE_SIZE, Reply, Request, verified_tags};
use cairn_client::ClientConfig;
use cairn_env::Buf;
use cairn_env_real::{Identity, Reactor, ReactorConfig, ReactorOptions};
use cairn_types::{ClientId, ClusterId, Duration, Instant, NodeId};
use cairn_wire::flow::{Ticket, Transfer, Window};
use cairn_wire::frame::{Frame, FrameKind};
use cairn_wire::{Effects, Event, LinkId, NetEffect, NetEvent, Now, Process};
use std::collections::{BTreeMap, VecDeque};
use std::net::{SocketAddr, TcpListener};
use tokio::sync::{mpsc, oneshot};

/// Unsent bytes at which a link is given up. Small objects keep to no window.
const OUTPUT_MAX: usize = 1 << 30;
/// Bytes of pieces that may be under way on a link: at least, and at first.
const WINDOW_MIN: usize = PIECE_SIZE;
const WINDOW_START: usize = 2 * PIECE_SIZE;
/// How often the counters of a link with a late call are read, at most.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A call from another gateway.
pub struct Incoming {
    pub reply_to: (LinkId, u64),
    pub call: Result<Call, Error>,
    pub data: Buf,
}

/// A call that has not been sent.
struct Unsent {
    id: u64,
    frame: NetEffect,
    /// Bytes of its piece, in either direction.
    size: usize,
    caller: oneshot::Sender<Outcome>,
}

struct Peer {
    addr: SocketAddr,
    /// It carries the reports of bodies in use, which must not queue behind their pieces.
    is_for_reports: bool,
    is_up: bool,
    window: Window,
    /// Calls that wait for the handshake, and pieces that wait for the window.
    unsent: VecDeque<Unsent>,
    waiting: BTreeMap<u64, (oneshot::Sender<Outcome>, Option<Ticket>)>,
    answer_count: u64,
    /// The time of the last look, the counters and `answer_count` then, and whether the link was backlogged.
    look: Option<(Instant, Option<Transfer>, u64, bool)>,
}

impl Peer {
    fn send(&mut self, now: Instant, Unsent { id, frame, size, caller }: Unsent, out: &mut Effects) {
        self.waiting.insert(id, (caller, (size > 0).then(|| self.window.take(now, size))));
        out.net.push(frame);
    }

    fn send_unsent(&mut self, now: Instant, out: &mut Effects) {
        while let Some(call) = self.unsent.pop_front_if(|call| self.is_up && (call.size == 0 || self.window.is_open()))
        {
            self.send(now, call, out);
        }
    }

    /// True when calls have queued since the last look, and the queue has moved.
    fn is_backlogged(&mut self, now: Instant, transfer: Option<Transfer>) -> bool {
        let is_backlogged = match self.look {
            Some((at, .., verdict)) if now < at + LOOK_EVERY => return verdict,
            Some((_, _, count, _)) if count < self.answer_count && !self.unsent.is_empty() => true,
            Some((_, Some(before), count, _)) => transfer.is_some_and(|now| {
                let sent = now.acknowledged - before.acknowledged;
                (0 < sent && sent < before.unacknowledged)
                    || (now.received > before.received && count == self.answer_count)
            }),
            _ => false,
        };
        self.look = Some((now, transfer, self.answer_count, is_backlogged));
        is_backlogged
    }
}

struct Core {
    peers: BTreeMap<LinkId, Peer>,
    last_id: u64,
    incoming: mpsc::UnboundedSender<Incoming>,
}

fn frame(link: LinkId, kind: FrameKind, id: u64, prefix: Vec<u8>, data: Buf) -> NetEffect {
    NetEffect::Send {
        link,
        kind,
        id,
        prefix: prefix.into(),
        payload: if data.is_empty() { Default::default() } else { vec![data].into() },
    }
}

fn call_of(frame: &Frame) -> Result<Call, Error> {
    let call: Call = postcard::from_bytes(&frame.prefix)
        .map_err(|_| Error::Unavailable("unknown request; do all gateways run the same release?".into()))?;
    match &call.piece {
        Some(piece) if verified_tags(&piece.sums, &frame.payload).is_none() => {
            Err(Error::NotOwner("data was damaged between gateways".into()))
        }
        _ => Ok(call),
    }
}

impl Core {
    fn end(&mut self, link: LinkId, reason: &str) {
        let Some(peer) = self.peers.remove(&link) else { return };
        let reason = format!("the gateway at {}: {reason}", peer.addr);
        peer.unsent.into_iter().for_each(|call| drop(call.caller.send(Err(Error::NotOwner(reason.clone())))));
        peer.waiting.into_values().for_each(|(caller, _)| drop(caller.send(Err(Error::Interrupted(reason.clone())))));
    }
}

impl Process for Core {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        match event {
            Event::Net(NetEvent::Up { link, .. }) => {
                if let Some(peer) = self.peers.get_mut(&link) {
                    peer.is_up = true;
                    peer.send_unsent(now.mono, out);
                }
            }
            Event::Net(NetEvent::Down { link, reason }) => self.end(link, &reason.to_string()),
            Event::Net(NetEvent::Frame { link, frame }) if frame.kind == FrameKind::Data => {
                let call = call_of(&frame);
                let _ = self.incoming.send(Incoming { reply_to: (link, frame.id), call, data: frame.payload });
            }
            Event::Net(NetEvent::Frame { link, frame }) if frame.kind == FrameKind::DataReply => {
                if let Some(peer) = self.peers.get_mut(&link)
                    && let Some((caller, ticket)) = peer.waiting.remove(&frame.id)
                {
                    ticket.into_iter().for_each(|ticket| peer.window.answered(now.mono, ticket));
                    peer.answer_count += 1;
                    peer.send_unsent(now.mono, out);
                    let reply: Result<Reply, Error> =
                        postcard::from_bytes(&frame.prefix).unwrap_or_else(|_| Err(Error::unexpected_reply()));
                    let _ = caller.send(reply.map(|reply| (reply, frame.payload)));
                }
            }
            _ => {}
        }
    }
}

pub struct Links(Reactor<Core>);

impl Links {
    pub fn start(
        config: &ClientConfig,
        cluster: Option<ClusterId>,
        listener: Option<TcpListener>,
    ) -> std::io::Result<(Self, mpsc::UnboundedReceiver<Incoming>)> {
        let (incoming, calls) = mpsc::unbounded_channel();
        let key = config.key.clone();
        let cluster_name = config.cluster_name.clone();
        let config = ReactorConfig {
            identity: Identity { key, cluster_name, cluster, node: NodeId::Client(ClientId(0)) },
            listen: Vec::from_iter(listener),
            disks: Vec::new(),
            options: ReactorOptions { output_max: OUTPUT_MAX, ..ReactorOptions::default() },
        };
        Ok((Self(Reactor::start(config, Core { peers: BTreeMap::new(), last_id: 0, incoming })?), calls))
    }

    pub async fn call(&self, addr: SocketAddr, call: &Call, data: Buf) -> Outcome {
        let (sender, reply) = oneshot::channel();
        let is_for_reports = matches!(call.request, Request::Keep(_));
        let size = match call.request {
            Request::Read { count, .. } => (count as usize * BLOCK_SIZE).min(PIECE_SIZE),
            _ => data.len(),
        };
        self.0.with(|core, now, out| {
            core.last_id += 1;
            let known = core.peers.iter().find(|(_, peer)| (peer.addr, peer.is_for_reports) == (addr, is_for_reports));
            let id = core.last_id;
            let link = known.map_or(LinkId(core.last_id), |(link, _)| *link);
            let peer = core.peers.entry(link).or_insert_with(|| {
                out.net.push(NetEffect::Connect { link, addr });
                let window = Window::new(WINDOW_MIN, WINDOW_START);
                let unsent = VecDeque::new();
                let waiting = BTreeMap::new();
                Peer { addr, is_for_reports, is_up: false, window, unsent, waiting, answer_count: 0, look: None }
            });
            let call = Unsent { id, frame: frame(link, FrameKind::Data, id, encode(call), data), size, caller: sender };
            if peer.is_up && size == 0 {
                return peer.send(now.mono, call, out);
            }
            peer.unsent.push_back(call);
            peer.send_unsent(now.mono, out);
        });
        reply.await.unwrap_or_else(|_| Err(Error::Interrupted("the gateway is shutting down".into())))
    }

    pub fn reply(&self, link: LinkId, id: u64, outcome: Outcome) {
        let data = outcome.as_ref().map(|(_, data)| data.clone()).unwrap_or_default();
        let prefix = encode(&outcome.map(|(reply, _)| reply));
        self.0.with(|_, _, out| out.net.push(frame(link, FrameKind::DataReply, id, prefix, data)));
    }

    fn links_to(&self, addr: SocketAddr) -> Vec<LinkId> {
        self.0.peek(|core| core.peers.iter().filter(|(_, peer)| peer.addr == addr).map(|(link, _)| *link).collect())
    }

    /// True when calls to a gateway are late because of its link.
    pub fn is_backlogged(&self, addr: SocketAddr) -> bool {
        self.links_to(addr).into_iter().any(|link| {
            let now = cairn_env_real::clock::monotonic();
            let transfer = self.0.transfer(link);
            self.0.peek_mut(|core| core.peers.get_mut(&link).is_some_and(|peer| peer.is_backlogged(now, transfer)))
        })
    }

    /// Ends the calls to a gateway that will not answer.
    pub fn disconnect(&self, addr: SocketAddr) {
        for link in self.links_to(addr) {
            self.0.with(|core, _, out| {
                core.end(link, "it does not answer");
                out.net.push(NetEffect::Close { link });
            });
        }
    }

    pub fn stop(&self) {
        self.0.stop();
    }
}
