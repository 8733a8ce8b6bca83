//! Calls between gateways, over the links of the cluster: both ends prove that they have the cluster key.

use crate::Error;
use crate::index::encode;
use crate::protocol::{Call, Outcome, Reply, verified_tags};
use cairn_client::ClientConfig;
use cairn_env::Buf;
use cairn_env_real::{Identity, Reactor, ReactorConfig, ReactorOptions};
use cairn_types::{ClientId, ClusterId, NodeId};
use cairn_wire::frame::{Frame, FrameKind};
use cairn_wire::{Effects, Event, LinkId, NetEffect, NetEvent, Now, Process};
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use tokio::sync::{mpsc, oneshot};

/// Unsent bytes at which a link is given up. Each transfer has only a few pieces in flight.
const OUTPUT_MAX: usize = 1 << 30;

/// A call from another gateway.
pub struct Incoming {
    pub reply_to: (LinkId, u64),
    pub call: Result<Call, Error>,
    pub data: Buf,
}

struct Peer {
    addr: SocketAddr,
    /// Frames that wait for the handshake; none once the link is up.
    unsent: Option<Vec<NetEffect>>,
    waiting: BTreeMap<u64, oneshot::Sender<Outcome>>,
}

struct Core {
    peers: BTreeMap<LinkId, Peer>,
    last_id: u64,
    incoming: mpsc::UnboundedSender<Incoming>,
}

fn frame(link: LinkId, kind: FrameKind, id: u64, prefix: Vec<u8>, data: Buf) -> NetEffect {
    NetEffect::Send { link, kind, id, prefix, payload: if data.is_empty() { Vec::new() } else { vec![data] } }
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
        let error = if peer.unsent.is_some() { Error::NotOwner(reason) } else { Error::Interrupted(reason) };
        peer.waiting.into_values().for_each(|caller| drop(caller.send(Err(error.clone()))));
    }
}

impl Process for Core {
    fn step(&mut self, _: Now, event: Event, out: &mut Effects) {
        match event {
            Event::Net(NetEvent::Up { link, .. }) => {
                out.net.extend(self.peers.get_mut(&link).and_then(|peer| peer.unsent.take()).unwrap_or_default());
            }
            Event::Net(NetEvent::Down { link, reason }) => self.end(link, &reason.to_string()),
            Event::Net(NetEvent::Frame { link, frame }) if frame.kind == FrameKind::Data => {
                let call = call_of(&frame);
                let _ = self.incoming.send(Incoming { reply_to: (link, frame.id), call, data: frame.payload });
            }
            Event::Net(NetEvent::Frame { link, frame }) if frame.kind == FrameKind::DataReply => {
                if let Some(caller) = self.peers.get_mut(&link).and_then(|peer| peer.waiting.remove(&frame.id)) {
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
        let (key, cluster_name) = (config.key.clone(), config.cluster_name.clone());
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
        self.0.with(|core, _, out| {
            core.last_id += 1;
            let known = core.peers.iter().find(|(_, peer)| peer.addr == addr).map(|(link, _)| *link);
            let link = known.unwrap_or(LinkId(core.last_id));
            let peer = core.peers.entry(link).or_insert_with(|| {
                out.net.push(NetEffect::Connect { link, addr });
                Peer { addr, unsent: Some(Vec::new()), waiting: BTreeMap::new() }
            });
            peer.waiting.insert(core.last_id, sender);
            let frame = frame(link, FrameKind::Data, core.last_id, encode(call), data);
            peer.unsent.as_mut().unwrap_or(&mut out.net).push(frame);
        });
        reply.await.unwrap_or_else(|_| Err(Error::Interrupted("the gateway is shutting down".into())))
    }

    pub fn reply(&self, (link, id): (LinkId, u64), outcome: Outcome) {
        let data = outcome.as_ref().map(|(_, data)| data.clone()).unwrap_or_default();
        let prefix = encode(&outcome.map(|(reply, _)| reply));
        self.0.with(|_, _, out| out.net.push(frame(link, FrameKind::DataReply, id, prefix, data)));
    }

    /// Ends the calls to a gateway that will not answer.
    pub fn disconnect(&self, addr: SocketAddr) {
        self.0.with(|core, _, out| {
            if let Some(link) = core.peers.iter().find(|(_, peer)| peer.addr == addr).map(|(link, _)| *link) {
                core.end(link, "it does not answer");
                out.net.push(NetEffect::Close { link });
            }
        });
    }

    pub fn stop(&self) {
        self.0.stop();
    }
}
