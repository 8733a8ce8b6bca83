//! Links between clients, authenticated as all links of the cluster are.

mod forward_ports;
mod rights;

pub use forward_ports::ForwardPorts;

use cairn_client::{ClientConfig, LocalClient};
use cairn_env::Buf;
use cairn_env_real::{Identity, Reactor, ReactorConfig, ReactorOptions};
use cairn_types::{ClientId, ClusterId, NodeId, VolumeId};
use cairn_wire::mds::projects::Right;
use cairn_wire::pass::HostKey;
use cairn_wire::{Effects, Event, FrameKind, LinkId, NetEffect, NetEvent, Now, Process};
use rights::PeerRights;
use serde::Serialize;
use std::cell::Cell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::rc::Rc;

/// Collects events, so that they are handled outside the reactor's step. An `Up` has the limited key of its peer.
#[derive(Default)]
struct Inbox(Vec<(NetEvent, Option<HostKey>)>);

impl Process for Inbox {
    fn step(&mut self, _: Now, event: Event, _: &mut Effects) {
        let Event::Net(event) = event else { return };
        if let NetEvent::Frame { link, frame } = &event
            && let Some(key) = HostKey::announced_by(frame)
        {
            let up = self.0.last_mut().filter(|(last, _)| last.link() == *link);
            up.expect("a key is announced in the turn in which its link comes up").1 = Some(key);
            return;
        }
        self.0.push((event, None));
    }
}

/// A listener, and the links that it accepts or opens. Mounts that share a file use it too.
pub struct Links {
    reactor: Reactor<Inbox>,
    last: Cell<u64>,
    rights: Rc<PeerRights>,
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
        let key = config.key.clone();
        let cluster_name = config.cluster_name.clone();
        let identity = Identity { key, cluster_name, cluster: Some(cluster), node: node_of(gateway) };
        Self::start(identity, listener.local_addr()?, vec![listener], None)
    }

    /// Only connects, to hosts with full access.
    pub(crate) fn without_listener(client: &LocalClient) -> io::Result<Self> {
        Self::start(client.identity(), (Ipv4Addr::UNSPECIFIED, 0).into(), Vec::new(), None)
    }

    /// Listens on one of the [`ForwardPorts`] of `ip`. Fails if none can be bound.
    pub async fn listen_in_range(client: &LocalClient, gateway: u64, ip: IpAddr) -> io::Result<Self> {
        Self::bind_in_range(client, gateway, ip, None).await
    }

    /// As [`Links::listen_in_range`], but it has links with limited hosts too. The caller must check [`Links::right`]
    /// before it serves a request, and before it sends one.
    pub async fn listen_with_rights(client: &LocalClient, gateway: u64, ip: IpAddr) -> io::Result<Self> {
        Self::bind_in_range(client, gateway, ip, Some(client.clone())).await
    }

    async fn bind_in_range(
        client: &LocalClient,
        gateway: u64,
        ip: IpAddr,
        rights_from: Option<LocalClient>,
    ) -> io::Result<Self> {
        let identity = Identity { node: node_of(gateway), ..client.identity() };
        if let Some(host) = cairn_env_real::simulated::host() {
            return Self::start(identity, host.next_address(), Vec::new(), rights_from);
        }
        let listener = ForwardPorts::of(client).await?.bind(ip)?;
        Self::start(identity, listener.local_addr()?, vec![listener], rights_from)
    }

    fn start(
        identity: Identity,
        addr: SocketAddr,
        listen: Vec<TcpListener>,
        rights_from: Option<LocalClient>,
    ) -> io::Result<Self> {
        let options = ReactorOptions { checks_rights: rights_from.is_some(), ..ReactorOptions::default() };
        let config = ReactorConfig { identity, listen, disks: Vec::new(), options };
        Ok(Self {
            reactor: Reactor::start(config, Inbox::default())?,
            last: Cell::new(0),
            rights: PeerRights::new(rights_from),
            addr,
        })
    }

    /// Calls `handle` with every event. Events that were collected before a link was closed may still come.
    pub fn on_event(&self, mut handle: impl FnMut(NetEvent) + 'static) {
        let rights = Rc::downgrade(&self.rights);
        self.reactor.after_turn(move |reactor| {
            for (event, key) in reactor.peek_mut(|inbox| std::mem::take(&mut inbox.0)) {
                match (&event, rights.upgrade()) {
                    (NetEvent::Up { link, .. }, Some(rights)) => rights.add(*link, key),
                    (NetEvent::Down { link, .. }, Some(rights)) => rights.remove(*link),
                    _ => {}
                }
                handle(event);
            }
        });
    }

    /// What the peer may do with a volume or file. None also when the link has ended, or nobody answers.
    pub async fn right(&self, link: LinkId, volume: VolumeId) -> Option<Right> {
        self.rights.fetch(link, volume).await
    }

    /// As [`Links::right`], but none if the metadata servers have yet to be asked.
    pub fn known_right(&self, link: LinkId, volume: VolumeId) -> Option<Right> {
        self.rights.known(link, volume)
    }

    /// The key of the peer, if that is a limited host.
    pub fn limited_key(&self, link: LinkId) -> Option<HostKey> {
        self.rights.limited_key(link)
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

    /// Sends a message of `cairn-forward`, or of the mounts.
    pub fn send(&self, link: LinkId, id: u64, message: &impl Serialize, payload: Buf) {
        let payload = if payload.is_empty() { Vec::new() } else { vec![payload] };
        self.effect(NetEffect::Send {
            link,
            kind: FrameKind::Forward,
            id,
            prefix: cairn_wire::encode(message).into(),
            payload: payload.into(),
        });
    }

    /// Closes one link.
    pub fn close(&self, link: LinkId) {
        self.rights.remove(link);
        self.effect(NetEffect::Close { link });
    }

    /// Closes the listener and all links.
    pub fn stop(&self) {
        self.rights.clear();
        self.reactor.stop();
    }
}

impl Drop for Links {
    /// Ends the task that checks the rights, which would keep the client alive.
    fn drop(&mut self) {
        self.rights.clear();
    }
}
