//! All chunk servers and writers as one process. Their links to the metadata servers are real; those between them are
//! queues, since a repair connects nearly every chunk server to every other.

use super::disk::{self, MemoryDisk};
use super::population::{CHUNK_SIZE, Server};
use super::writer::Writer;
use cairn_cs::{CsConfig, CsCore};
use cairn_env::Buf;
use cairn_env_real::{clock, release_level};
use cairn_metrics::{Report, Source};
use cairn_stdx::Rng;
use cairn_types::{ClientId, CsId, Duration, Instant, NodeId, VolumeId};
use cairn_wire::mds::{Call, MdsRequest};
use cairn_wire::{Effects, Event, Frame, FrameKind, LinkId, NetEffect, NetEvent, Now, Process};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// Members that have a turn before the real links are served again.
const TURNS_MAX: usize = 128;
const METRICS_EVERY: Duration = Duration::from_secs(1);

enum Role {
    Server { config: Box<CsConfig>, disk: MemoryDisk, core: Option<Box<CsCore>>, metrics_at: Instant },
    Writer(Box<Writer>),
}

/// The other end of a member's link.
#[derive(Clone, Copy)]
enum End {
    Member(usize, LinkId),
    Real(LinkId),
}

struct Member {
    role: Role,
    links: BTreeMap<LinkId, End>,
    inbox: Vec<Event>,
    wake_at: Option<Instant>,
}

/// What the fleet knows of a running chunk server.
pub struct Running {
    pub number: usize,
    pub cs: Option<CsId>,
    pub is_open: bool,
    pub is_admitted: bool,
    pub replicas: u64,
}

pub struct Fleet {
    mds: Vec<SocketAddr>,
    /// What each chunk server reports as its size.
    capacity: u64,
    members: Vec<Member>,
    /// The member of each chunk server, by its number.
    servers: Vec<usize>,
    addresses: BTreeMap<SocketAddr, usize>,
    real_links: BTreeMap<LinkId, (usize, LinkId)>,
    links_made: u64,
    /// Members with events in their inbox.
    ready: VecDeque<usize>,
    timers: BTreeSet<(Instant, usize)>,
    /// Why chunk servers have ended by themselves.
    pub failures: Vec<String>,
}

impl Fleet {
    pub fn new(mds: Vec<SocketAddr>, capacity: u64) -> Self {
        Self {
            mds,
            capacity,
            members: Vec::new(),
            servers: Vec::new(),
            addresses: BTreeMap::new(),
            real_links: BTreeMap::new(),
            links_made: 0,
            ready: VecDeque::new(),
            timers: BTreeSet::new(),
            failures: Vec::new(),
        }
    }

    fn add(&mut self, role: Role) -> usize {
        self.members.push(Member { role, links: BTreeMap::new(), inbox: Vec::new(), wake_at: None });
        self.members.len() - 1
    }

    /// Adds and starts the chunk server with the next number.
    pub fn add_server(&mut self, Server { config, disk }: Server) {
        let addr = config.addr;
        let member = self.add(Role::Server { config: Box::new(config), disk, core: None, metrics_at: Instant(0) });
        self.addresses.insert(addr, member);
        self.servers.push(member);
        self.start(self.servers.len() - 1);
    }

    pub fn add_writer(&mut self, volume: VolumeId) {
        let member = self.add(Role::Writer(Box::new(Writer::new(volume, &self.mds))));
        self.post(member, Event::Start);
    }

    pub fn start(&mut self, server: usize) {
        let member = self.servers[server];
        if let Role::Server { config, core, .. } = &mut self.members[member].role {
            let rng = Rng::new(u64::from_le_bytes(cairn_env_real::random_bytes()));
            *core = Some(Box::new(CsCore::new((**config).clone(), disk::store(), rng)));
            self.post(member, Event::Start);
        }
    }

    pub fn kill(&mut self, server: usize, out: &mut Effects) {
        self.end(self.servers[server], out);
    }

    pub fn running(&self) -> Vec<Running> {
        let running = |(number, &member): (usize, &usize)| {
            let core = self.core(member)?;
            let is_open = core.start_report().is_some();
            let is_admitted = core.is_admitted();
            Some(Running { number, cs: core.id(), is_open, is_admitted, replicas: core.stats().chunks })
        };
        self.servers.iter().enumerate().filter_map(running).collect()
    }

    /// Writes of all writers that have succeeded.
    pub fn written(&self) -> u64 {
        let written = |member: &Member| if let Role::Writer(writer) = &member.role { writer.written() } else { 0 };
        self.members.iter().map(written).sum()
    }

    fn core(&self, member: usize) -> Option<&CsCore> {
        if let Role::Server { core, .. } = &self.members[member].role { core.as_deref() } else { None }
    }

    fn end(&mut self, member: usize, out: &mut Effects) {
        if let Role::Server { config, core, .. } = &mut self.members[member].role {
            config.cs = core.take().map_or(config.cs, |core| core.id());
        }
        while let Some((&link, _)) = self.members[member].links.first_key_value() {
            self.close(member, link, out);
        }
        self.members[member].inbox.clear();
    }

    fn post(&mut self, member: usize, event: Event) {
        if self.members[member].inbox.is_empty() {
            self.ready.push_back(member);
        }
        self.members[member].inbox.push(event);
    }

    fn turn(&mut self, member: usize, out: &mut Effects) {
        let now = clock::now();
        let mut effects = Effects::default();
        let Member { role, inbox, links, .. } = &mut self.members[member];
        // Nothing follows the close of a link.
        let is_closed = |event: &Event, effects: &Effects| match event {
            Event::Net(NetEvent::Down { link, .. }) => closes(effects, *link),
            Event::Net(event) => !links.contains_key(&event.link()) || closes(effects, event.link()),
            _ => false,
        };
        let process: &mut dyn Process = match role {
            Role::Server { core: Some(core), metrics_at, .. } => {
                if let Some(cs) = core.id().filter(|_| now.mono >= *metrics_at) {
                    *metrics_at = now.mono + METRICS_EVERY;
                    core.send_metrics(now, Source::Cs(cs).to_string(), Report::default().encode(), &mut effects);
                }
                &mut **core
            }
            Role::Server { core: None, .. } => return inbox.clear(),
            Role::Writer(writer) => &mut **writer,
        };
        for event in std::mem::take(inbox).into_iter().chain([Event::Turn]) {
            if !is_closed(&event, &effects) {
                process.step(now, event, &mut effects);
            }
        }
        self.carry_out(member, effects, out);
    }

    fn carry_out(&mut self, member: usize, effects: Effects, out: &mut Effects) {
        for (index, request) in effects.disk {
            if let Role::Server { disk, .. } = &mut self.members[member].role {
                let done = disk.run(request);
                self.post(member, Event::Disk(index, done));
            }
        }
        for effect in effects.net {
            match effect {
                NetEffect::Connect { link, addr } => self.connect(member, link, addr, out),
                NetEffect::Close { link } => self.close(member, link, out),
                NetEffect::Send { link, kind, id, prefix, payload } => match self.members[member].links.get(&link) {
                    Some(&End::Member(other, link)) => {
                        let bytes: Vec<&[u8]> = payload.iter().map(|piece| &piece[..]).collect();
                        let frame = Frame { kind, id, prefix, payload: Buf::copy_from(&bytes.concat()) };
                        self.post(other, Event::Net(NetEvent::Frame { link, frame }));
                    }
                    Some(&End::Real(link)) => out.send(link, kind, id, self.with_sizes(kind, prefix.into_vec())),
                    None => {}
                },
            }
        }
        let earlier = self.members[member].wake_at;
        if let Some(at) = effects.wake_at.filter(|at| earlier.is_none_or(|earlier| *at < earlier)) {
            earlier.map(|earlier| self.timers.remove(&(earlier, member)));
            self.members[member].wake_at = Some(at);
            self.timers.insert((at, member));
        }
        if let Some(reason) = effects.fatal {
            self.failures.push(reason);
            self.end(member, out);
        }
    }

    /// Makes a chunk server say that each of its replicas is full, and that its disk has room for them.
    fn with_sizes(&self, kind: FrameKind, prefix: Vec<u8>) -> Vec<u8> {
        let (FrameKind::MdsCall, Ok(mut call)) = (kind, cairn_wire::decode::<Call>("call", &prefix)) else {
            return prefix;
        };
        match &mut call.request {
            MdsRequest::CsJoin { server, .. } => server.capacity = self.capacity,
            MdsRequest::CsHeartbeat { stats, .. } => {
                stats.capacity = self.capacity;
                stats.used = stats.chunks * CHUNK_SIZE;
            }
            _ => return prefix,
        }
        cairn_wire::encode(&call)
    }

    fn connect(&mut self, member: usize, link: LinkId, addr: SocketAddr, out: &mut Effects) {
        self.links_made += 1;
        if self.mds.contains(&addr) {
            let real = LinkId(self.links_made);
            self.real_links.insert(real, (member, link));
            self.members[member].links.insert(link, End::Real(real));
            return out.net.push(NetEffect::Connect { link: real, addr });
        }
        let Some(other) = self.addresses.get(&addr).copied().filter(|other| self.core(*other).is_some()) else {
            return self.post(member, Event::Net(NetEvent::Down { link, reason: "connection refused".into() }));
        };
        let ends = [(member, link), (other, LinkId(LinkId::ACCEPTED | self.links_made))];
        for [(near, link), (far, far_link)] in [ends, [ends[1], ends[0]]] {
            let server = self.core(far).map(|core| NodeId::Cs(core.id().unwrap_or(CsId(0))));
            let peer = server.unwrap_or(NodeId::Client(ClientId(0)));
            self.members[near].links.insert(link, End::Member(far, far_link));
            self.post(near, Event::Net(NetEvent::Up { link, peer, level: release_level() }));
        }
    }

    fn close(&mut self, member: usize, link: LinkId, out: &mut Effects) {
        match self.members[member].links.remove(&link) {
            Some(End::Member(other, link)) => {
                self.members[other].links.remove(&link);
                self.post(other, Event::Net(NetEvent::Down { link, reason: "closed by the peer".into() }));
            }
            Some(End::Real(link)) => {
                self.real_links.remove(&link);
                out.net.push(NetEffect::Close { link });
            }
            None => {}
        }
    }

    fn on_real_link(&mut self, mut event: NetEvent) {
        let Some(&(member, own)) = self.real_links.get(&event.link()) else { return };
        if matches!(event, NetEvent::Down { .. }) {
            self.real_links.remove(&event.link());
            self.members[member].links.remove(&own);
        }
        let (NetEvent::Up { link, .. } | NetEvent::Down { link, .. } | NetEvent::Frame { link, .. }) = &mut event;
        *link = own;
        self.post(member, Event::Net(event));
    }
}

fn closes(effects: &Effects, closed: LinkId) -> bool {
    effects.net.iter().any(|effect| matches!(effect, NetEffect::Close { link } if *link == closed))
}

impl Process for Fleet {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        match event {
            Event::Net(event) => return self.on_real_link(event),
            Event::Turn => {}
            Event::Start | Event::Timer | Event::Disk(..) => return,
        }
        while let Some(&(at, member)) = self.timers.first().filter(|(at, _)| *at <= now.mono) {
            self.timers.remove(&(at, member));
            self.members[member].wake_at = None;
            self.post(member, Event::Timer);
        }
        for _ in 0..TURNS_MAX {
            let Some(member) = self.ready.pop_front() else { break };
            self.turn(member, out);
        }
        match (self.ready.is_empty(), self.timers.first()) {
            (false, _) => out.wake_at(now.mono),
            (true, Some(&(at, _))) => out.wake_at(at),
            (true, None) => {}
        }
    }
}
