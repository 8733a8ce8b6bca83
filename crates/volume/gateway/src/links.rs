//! Links between gateways, authenticated with the cluster key.

use crate::forward_ports::{self, ForwardPorts};
use cairn_client::{ClientConfig, LocalClient};
use cairn_env::Buf;
use cairn_env_real::{Identity, Reactor, ReactorConfig, ReactorOptions};
use cairn_types::{ClientId, ClusterId, NodeId};
use cairn_wire::{Effects, Event, FrameKind, LinkId, NetEffect, NetEvent, Now, Process};
use serde::Serialize;
use std::cell::Cell;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};

/// Collects events, so that they are handled outside the reactor's step.
#[derive(Default)]
struct Inbox(Vec<NetEvent>);

impl Process for Inbox {
    fn step(&mut self, _: Now, event: Event, _: &mut Effects) {
        if let Event::Net(event) = event {
            self.0.push(event);
        }
    }
}

/// A listener, and the links that it accepts or opens. Mounts that share a file use it too.
pub struct Links {
    reactor: Reactor<Inbox>,
    last: Cell<u64>,
    /// Where other gateways connect.
    pub addr: SocketAddr,
}

/// How a gateway introduces itself on a link.
pub fn node_of(gateway: u64) -> NodeId {
    NodeId::Client(ClientId(gateway))
}

impl Links {
    /// Listens on `addr`. Fails if that cannot be bound.
    pub fn listen(config: &ClientConfig, cluster: ClusterId, gateway: u64, addr: SocketAddr) -> io::Result<Self> {
        let listener = forward_ports::bind(addr)?;
        Self::start(config, cluster, gateway, listener.local_addr()?, vec![listener])
    }

    /// Listens on one of the [`ForwardPorts`] of `ip`. Fails if none can be bound.
    pub async fn listen_in_range(
        client: &LocalClient,
        config: &ClientConfig,
        gateway: u64,
        ip: IpAddr,
    ) -> io::Result<Self> {
        let cluster = client.cluster().ok_or(io::ErrorKind::NotConnected)?;
        if let Some(host) = cairn_env_real::simulated::host() {
            return Self::start(config, cluster, gateway, host.next_address(), Vec::new());
        }
        let listener = ForwardPorts::of(client).await?.bind(ip)?;
        Self::start(config, cluster, gateway, listener.local_addr()?, vec![listener])
    }

    fn start(
        config: &ClientConfig,
        cluster: ClusterId,
        gateway: u64,
        addr: SocketAddr,
        listen: Vec<TcpListener>,
    ) -> io::Result<Self> {
        let key = config.key.clone();
        let cluster_name = config.cluster_name.clone();
        let identity = Identity { key, cluster_name, cluster: Some(cluster), node: node_of(gateway) };
        let options = ReactorOptions::default();
        let config = ReactorConfig { identity, listen, disks: Vec::new(), options };
        Ok(Self { reactor: Reactor::start(config, Inbox::default())?, last: Cell::new(0), addr })
    }

    /// Calls `handle` with every event. Events that were collected before a link was closed may still come.
    pub fn on_event(&self, mut handle: impl FnMut(NetEvent) + 'static) {
        self.reactor.after_turn(move |reactor| {
            reactor.peek_mut(|inbox| std::mem::take(&mut inbox.0)).into_iter().for_each(&mut handle);
        });
    }

    fn effect(&self, effect: NetEffect) {
        self.reactor.with(|_, _, out| out.net.push(effect));
    }

    /// Each link has a higher id than those before it.
    pub fn connect(&self, addr: SocketAddr) -> LinkId {
        self.last.set(self.last.get() + 1);
        let link = LinkId(self.last.get());
        self.effect(NetEffect::Connect { link, addr });
        link
    }

    pub fn send(&self, link: LinkId, id: u64, message: &impl Serialize, payload: Buf) {
        let payload = if payload.is_empty() { Vec::new() } else { vec![payload] };
        self.effect(NetEffect::Send {
            link,
            kind: FrameKind::Forward,
            id,
            prefix: cairn_wire::encode(message),
            payload,
        });
    }

    pub fn close(&self, link: LinkId) {
        self.effect(NetEffect::Close { link });
    }

    /// Closes the listener and all links.
    pub fn stop(&self) {
        self.reactor.stop();
    }
}
