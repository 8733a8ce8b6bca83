//! A limited host whose project is empty. It sends any request with real foreign ids, under foreign sessions, with
//! passes that have ended or are another host's, and notes each answer that it should not have got.

use crate::layers::key_of;
use cairn_meta::Meta;
use cairn_stdx::Rng;
use cairn_types::{ChunkVersion, ClientId, CsId, Duration, Epoch, HostId, Sequence, VolumeId};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::{DataOp, DataReply, DataRequest, DataStatus, FLAG_FROZEN, FLAG_REPAIR};
use cairn_wire::mds::catalog::{CatalogReply, CatalogRequest, VolumeDetails, VolumeSource};
use cairn_wire::mds::jobs::JobReply;
use cairn_wire::mds::layers::{ChainOf, LayerReply, LayerRequest};
use cairn_wire::mds::projects::{ProjectReply, ProjectRequest};
use cairn_wire::mds::services::{Change, ServiceReply};
use cairn_wire::mds::stripes::{StripeReply, StripeRequest};
use cairn_wire::mds::{Call, ChunkEntry, HeardLog, MdsError, MdsReply, MdsRequest, SessionKind};
use cairn_wire::pass::{Claim, HostKey, PASS_ID, PassRules};
use cairn_wire::{Effects, Event, Frame, FrameKind, LinkId, NetEffect, NetEvent, Now, Process};
use std::collections::BTreeMap;
use std::net::SocketAddr;

const PERIOD: Duration = Duration::from_millis(300);
const CALLS_PER_LINK: usize = 8;
/// Above the number of variants of a request, and of one within it.
const VARIANTS_MAX: u64 = 112;
const INNER_VARIANTS_MAX: u64 = 36;
const FIELDS_MAX: usize = 60;

/// What the other project has now.
#[derive(Default)]
pub(super) struct Targets {
    leader: Option<SocketAddr>,
    servers: BTreeMap<CsId, SocketAddr>,
    sessions: Vec<ClientId>,
    /// Of volumes, layers and sessions, and epochs.
    ids: Vec<u64>,
    chunks: Vec<(VolumeId, Epoch, ChunkEntry)>,
}

impl Targets {
    pub fn of(meta: &Meta, leader: SocketAddr) -> Self {
        let sessions: Vec<ClientId> = meta.sessions().map(|(client, _)| client).collect();
        let mut targets = Self {
            leader: Some(leader),
            servers: meta.cs_infos().iter().map(|info| (info.cs, info.addr)).collect(),
            ids: sessions.iter().map(|client| client.0).collect(),
            sessions,
            chunks: Vec::new(),
        };
        let Ok(MdsReply::Volumes { volumes, .. }) = meta.query(&list_volumes()) else { return targets };
        for info in volumes {
            let chain = meta.query(&MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(info.volume))));
            let Ok(MdsReply::Layer(LayerReply::Chain(chain))) = chain else { continue };
            for layer in chain.layers {
                targets.ids.extend([info.volume.0, layer.layer.0, layer.data.0, layer.epoch.0]);
                if let Ok(MdsReply::Chunks(map)) =
                    meta.query(&MdsRequest::ChunkMap { volume: layer.data, index: 0, limit: 1 })
                {
                    targets.chunks.extend(map.into_iter().map(|entry| (layer.data, layer.epoch, entry)));
                }
            }
        }
        targets
    }
}

enum Visit {
    Leader(Vec<Call>),
    Server(CsId, (VolumeId, Epoch, ChunkEntry)),
}

/// In each period it opens a link to the leader and one to a chunk server.
pub(super) struct Intruder {
    key: HostKey,
    /// They stand for any pass that it got while it had a right in the other project.
    old_rules: PassRules,
    rng: Rng,
    targets: Targets,
    visits: BTreeMap<LinkId, Visit>,
    link_count: u64,
    /// The last one is the present one.
    own_sessions: Vec<ClientId>,
    sequence: u64,
    last_boot: (CsId, u64),
    found: Option<String>,
}

impl Intruder {
    pub fn new(key: HostKey, old_rules: PassRules, rng: Rng) -> Self {
        Self {
            key,
            old_rules,
            rng,
            targets: Targets::default(),
            visits: BTreeMap::new(),
            link_count: 0,
            own_sessions: Vec::new(),
            sequence: 0,
            last_boot: (CsId(0), 0),
            found: None,
        }
    }

    /// Returns what it has got without a right.
    pub fn update(&mut self, targets: Option<Targets>) -> Option<String> {
        if let Some(targets) = targets {
            self.targets = targets;
        }
        self.found.take()
    }

    fn begin_visits(&mut self, out: &mut Effects) {
        out.net.extend(std::mem::take(&mut self.visits).into_keys().map(|link| NetEffect::Close { link }));
        let leader = self.targets.leader.map(|addr| (addr, Visit::Leader(Vec::new())));
        let server = self.rng.choose(&self.targets.chunks).and_then(|chunk| {
            let cs = self.rng.choose(&chunk.2.replicas)?.cs;
            Some((*self.targets.servers.get(&cs)?, Visit::Server(cs, chunk.clone())))
        });
        for (addr, visit) in leader.into_iter().chain(server) {
            self.link_count += 1;
            self.visits.insert(LinkId(self.link_count), visit);
            out.net.push(NetEffect::Connect { link: LinkId(self.link_count), addr });
        }
    }

    /// A request is a series of numbers on the wire, so this reaches each variant without naming it.
    fn any_request(&mut self) -> MdsRequest {
        let nested = [
            MdsRequest::Layer(LayerRequest::LongChains),
            MdsRequest::Catalog(CatalogRequest::Templates),
            MdsRequest::Stripe(StripeRequest::Counts),
        ];
        loop {
            let mut bytes = match self.rng.choose(&nested).filter(|_| self.rng.chance(1, 2)) {
                Some(outer) => vec![cairn_wire::encode(outer)[0], self.rng.below(INNER_VARIANTS_MAX) as u8],
                None => vec![self.rng.below(VARIANTS_MAX) as u8],
            };
            for _ in 0..FIELDS_MAX {
                match cairn_wire::decode("request", &bytes) {
                    Ok(request) if self.is_own_business(&request) => break,
                    Ok(request) => return request,
                    Err(_) => {}
                }
                let id = self.rng.choose(&self.targets.ids).copied().filter(|_| self.rng.chance(1, 2));
                bytes.extend(cairn_wire::encode(&id.unwrap_or_else(|| self.rng.below(3))));
            }
        }
    }

    /// It may do these, and they would only disturb the workload.
    fn is_own_business(&self, request: &MdsRequest) -> bool {
        use MdsRequest::{Catalog, ReadsSlow, SessionClose, SessionContest, SessionOpen, SessionRevoke, VolumeCreate};
        match request {
            SessionOpen { .. } | SessionClose | ReadsSlow { .. } | VolumeCreate { .. } => true,
            Catalog(CatalogRequest::Create { source, .. }) => !matches!(source, VolumeSource::Clone(_)),
            SessionRevoke { client } | SessionContest { client, .. } => self.own_sessions.contains(client),
            _ => false,
        }
    }

    fn draw_call(&mut self) -> Call {
        let (cs, boot) = self.last_boot;
        let log = HeardLog { cs, boot, durable: 1 << 50, written: true, now: 0 };
        let request = match (self.rng.below(24), self.rng.choose(&self.targets.chunks)) {
            (0, _) => MdsRequest::Project(ProjectRequest::Heard { logs: vec![(log, [1; 32])] }),
            (1, _) => MdsRequest::CsHeard { logs: vec![log] },
            (2, _) => list_volumes(),
            (3, Some(&(volume, epoch, _))) => {
                let claims = vec![Claim::Lease { volume, epoch }, Claim::Frozen { volume, epoch }];
                MdsRequest::Project(ProjectRequest::Passes { claims })
            }
            _ => self.any_request(),
        };
        let foreign = self.rng.choose(&self.targets.sessions).filter(|_| self.rng.chance(1, 5));
        let session = foreign.or(self.own_sessions.last()).copied().unwrap_or_default();
        self.sequence += 1;
        Call { session, sequence: self.sequence, acknowledged: self.sequence - 1, wall_ns: 0, request }
    }

    /// The other calls follow the answer, when it knows which session is its own.
    fn open_session(link: LinkId, out: &mut Effects) {
        let request = MdsRequest::SessionOpen {
            kind: SessionKind::Client,
            host: HostId([0xee; 16]),
            host_name: "intruder".to_owned(),
            purpose: String::new(),
            nonce: 1,
        };
        let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: 0, request };
        out.send(link, FrameKind::MdsCall, 0, cairn_wire::encode(&call));
    }

    fn on_leader_frame(&mut self, link: LinkId, frame: &Frame, out: &mut Effects) {
        let Ok(reply) = cairn_wire::decode::<Result<MdsReply, MdsError>>("reply", &frame.prefix).expect("a reply")
        else {
            return;
        };
        if let MdsReply::Session { client, .. } = reply {
            self.own_sessions.retain(|other| *other != client);
            self.own_sessions.push(client);
            let calls: Vec<Call> = (0..CALLS_PER_LINK).map(|_| self.draw_call()).collect();
            for (id, call) in (0..).zip(&calls) {
                out.send(link, FrameKind::MdsCall, id, cairn_wire::encode(call));
            }
            self.visits.insert(link, Visit::Leader(calls));
        } else if let Visit::Leader(calls) = &self.visits[&link] {
            let call = &calls[frame.id as usize];
            let is_hijacked = !call.request.is_read() && !self.own_sessions.contains(&call.session);
            if is_hijacked || !is_harmless(&call.request, &reply) {
                self.found = Some(format!("the leader answered {} to {call:?}", reply.debug_text()));
            }
        }
    }

    fn ask_server(&mut self, link: LinkId, volume: VolumeId, epoch: Epoch, entry: &ChunkEntry, out: &mut Effects) {
        let session = self.rng.choose(&self.targets.sessions).map_or(0, |client| client.0);
        out.send(
            link,
            FrameKind::CsCall,
            0,
            cairn_wire::encode(&CsRequest::Hello { session, generation: link.0 << 32 }),
        );
        let ChunkEntry { chunk, layer, index, version, .. } = *entry;
        let claim =
            if self.rng.chance(1, 2) { Claim::Lease { volume, epoch } } else { Claim::Frozen { volume, epoch } };
        let pass = match self.rng.below(3) {
            0 => Some(self.old_rules.issue(self.key, claim)),
            1 => Some(PassRules { generation: 1 << 32, ..self.old_rules.clone() }.issue(key_of(1), claim)),
            _ => None,
        };
        if let Some(pass) = pass {
            out.send(link, FrameKind::CsCall, PASS_ID, cairn_wire::encode(&CsRequest::Present(pass)));
        }
        let since = ChunkVersion(0);
        for request in [
            CsRequest::Fence { volume, epoch },
            CsRequest::Tail { volume, epoch, skip: 0 },
            CsRequest::Create { chunk, volume, layer, index, block_count: 256, version, epoch },
            CsRequest::Raise { chunk, volume, epoch, since, version, replicas: entry.replicas.clone() },
            CsRequest::Extents { chunk, volume, epoch, version, first_block: 0, block_count: 1 },
            CsRequest::Settle { volume, epoch, settled: Sequence(0) },
            CsRequest::Changed { chunk, version, after: None, from_block: 0 },
            CsRequest::Unsettled { chunk, version, from_block: 0 },
            CsRequest::FrozenExtents { chunk, volume, epoch, since, version, first_block: 0, block_count: 1 },
        ] {
            out.send(link, FrameKind::CsCall, 1, cairn_wire::encode(&request));
        }
        for (id, op) in (2..).zip([DataOp::Read, DataOp::Write, DataOp::Unmap, DataOp::Flush, DataOp::Confirm]) {
            let payload =
                Vec::from_iter((op == DataOp::Write).then(|| cairn_env::Buf::copy_from(&[7; cairn_types::BLOCK_SIZE])));
            let request = DataRequest {
                op,
                flags: *self.rng.choose(&[0, FLAG_FROZEN, FLAG_REPAIR]).expect("not empty"),
                volume,
                chunk,
                version,
                epoch,
                sequence: Sequence(1),
                settled: Sequence(0),
                first_block: 0,
                block_count: u32::from(!matches!(op, DataOp::Flush | DataOp::Confirm)),
                checksums: payload.iter().map(|block| cairn_stdx::checksum::crc64(block)).collect(),
            };
            let mut prefix = Vec::new();
            request.encode(&mut prefix);
            out.net.push(NetEffect::Send { link, kind: FrameKind::Data, id, prefix, payload });
        }
    }

    fn on_server_frame(&mut self, cs: CsId, frame: &Frame) {
        if frame.kind == FrameKind::DataReply {
            let reply = DataReply::decode(&frame.prefix, frame.payload.len()).expect("a reply");
            if reply != DataReply::of(DataStatus::StaleEpoch) {
                self.found = Some(format!("{cs} answered a data request with {:?}", reply.status));
            }
            return;
        }
        match cairn_wire::decode::<Result<CsReply, CsError>>("reply", &frame.prefix).expect("a reply") {
            Ok(CsReply::Hello { boot, .. }) => self.last_boot = (cs, boot),
            Ok(reply) if frame.id == 1 => self.found = Some(format!("{cs} answered a call with {reply:?}")),
            _ => {}
        }
    }
}

impl Process for Intruder {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        match event {
            Event::Start | Event::Timer => {
                self.begin_visits(out);
                out.wake_at(now.mono + PERIOD);
            }
            Event::Net(NetEvent::Up { link, .. }) => match self.visits.get(&link) {
                Some(Visit::Leader(_)) => Self::open_session(link, out),
                Some(&Visit::Server(_, (volume, epoch, ref entry))) => {
                    self.ask_server(link, volume, epoch, &entry.clone(), out)
                }
                None => {}
            },
            Event::Net(NetEvent::Frame { link, frame }) => match self.visits.get(&link) {
                Some(Visit::Leader(_)) if frame.kind == FrameKind::MdsReply => self.on_leader_frame(link, &frame, out),
                Some(&Visit::Server(cs, _)) => self.on_server_frame(cs, &frame),
                _ => {}
            },
            _ => {}
        }
    }
}

fn list_volumes() -> MdsRequest {
    MdsRequest::VolumeList { after: String::new(), limit: 64 }
}

/// A reply must be public, or empty. This does not use the rules of the servers.
fn is_harmless(request: &MdsRequest, reply: &MdsReply) -> bool {
    use MdsReply::{Catalog, Job, Layer, Project, Service, Stripe};
    match reply {
        MdsReply::Done => matches!(
            request,
            MdsRequest::SessionRenew
                | MdsRequest::LeaseRelease { .. }
                | MdsRequest::SessionDead { .. }
                | MdsRequest::Layer(LayerRequest::CutEnd { .. } | LayerRequest::CutAbort { .. })
                | MdsRequest::Project(ProjectRequest::Heard { .. })
        ),
        MdsReply::CsTurnedAway { .. } => matches!(request, MdsRequest::Project(ProjectRequest::Heard { .. })),
        MdsReply::Topology { .. } | MdsReply::StatFs { .. } | MdsReply::MdsStatus { .. } => true,
        MdsReply::Levels { .. }
        | MdsReply::Clocks(_)
        | MdsReply::Network(cairn_wire::mds::network::NetworkReply::Echo { .. }) => true,
        MdsReply::Pairs(_) => {
            matches!(request, MdsRequest::ConfigList | MdsRequest::AttributesGet { inode: cairn_types::InodeId::ROOT })
        }
        MdsReply::Stat(stat) => stat.clients.iter().all(|session| session.host_name == "intruder"),
        MdsReply::Volumes { volumes, .. } => volumes.is_empty(),
        MdsReply::Following(following) => *following == Default::default(),
        Layer(LayerReply::Map(None)) | Stripe(StripeReply::Group(None) | StripeReply::Counts(_)) => true,
        Layer(LayerReply::Snapshots(snapshots, _)) => snapshots.is_empty(),
        Catalog(CatalogReply::Templates(templates)) => templates.is_empty(),
        Catalog(CatalogReply::TemplateQos(templates)) => templates.is_empty(),
        Catalog(CatalogReply::Details(all)) => all.iter().all(|(_, details)| *details == VolumeDetails::default()),
        Catalog(CatalogReply::DetailsAndUse(all)) => all.iter().all(|entry| *entry == Default::default()),
        Job(JobReply::Jobs(jobs)) => jobs.iter().all(|job| job.subject.is_empty()),
        Project(ProjectReply::Projects(projects)) => projects.iter().all(|(_, usage)| usage.volumes == 0),
        Project(ProjectReply::Hosts(hosts)) => hosts.len() == 1,
        Project(ProjectReply::Passes(passes)) => passes.is_empty(),
        Service(ServiceReply::Committed { .. }) => cairn_wire::encode(request)[2..].iter().all(|count| *count == 0),
        Service(ServiceReply::Changes { changes, .. }) => {
            changes.iter().all(|(_, change)| !matches!(change, Change::Key(key) if !key.starts_with("security/")))
        }
        _ => false,
    }
}
