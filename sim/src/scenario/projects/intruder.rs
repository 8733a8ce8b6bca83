//! A limited host whose project is empty. It sends any request with real foreign ids, under foreign sessions, with
//! passes that have ended or are another host's, and notes each answer that it should not have got.

use super::answers::is_harmless;
use crate::layers::key_of;
use cairn_meta::Meta;
use cairn_stdx::Rng;
use cairn_types::{ChunkVersion, ClientId, CsId, Duration, Epoch, HostId, InodeId, LayerId, Sequence, VolumeId};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::{DataOp, DataReply, DataRequest, DataStatus, FLAG_FROZEN, FLAG_REPAIR};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::ask::Request;
use cairn_wire::mds::ask::small_files::Lease;
use cairn_wire::mds::catalog::{CatalogRequest, VolumeSource};
use cairn_wire::mds::directory_snapshots::{DirectorySnapshotReply, DirectorySnapshotRequest};
use cairn_wire::mds::layers::{ChainOf, LAYER_HEADER_OFFSET, LayerReply, LayerRequest};
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::small_files::{Content, Question, SmallFileRequest};
use cairn_wire::mds::stripes::StripeRequest;
use cairn_wire::mds::{Call, ChunkEntry, HeardLog, InodeKind, MdsError, MdsReply, MdsRequest, SessionKind};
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
const ENTRIES_MAX: u32 = 6;
const HEADER_WRITE_ID: u64 = 20;

/// What the other project has now.
#[derive(Default)]
pub(crate) struct Targets {
    leader: Option<SocketAddr>,
    servers: BTreeMap<CsId, SocketAddr>,
    sessions: Vec<ClientId>,
    /// Of volumes, inodes, packs, layers, snapshots and sessions, and epochs.
    ids: Vec<u64>,
    chunks: Vec<(VolumeId, Epoch, ChunkEntry)>,
    header_chunks: Vec<cairn_types::ChunkId>,
}

impl Targets {
    pub fn of(meta: &Meta, leader: SocketAddr) -> Self {
        let sessions: Vec<ClientId> = meta.sessions().map(|(client, _)| client).collect();
        let mut targets = Self {
            leader: Some(leader),
            servers: meta.cs_infos().iter().map(|info| (info.cs, info.addr)).collect(),
            ids: sessions.iter().map(|client| client.0).collect(),
            sessions,
            ..Self::default()
        };
        if let Ok(MdsReply::Volumes { volumes, .. }) = meta.query(&list_volumes()) {
            volumes.iter().for_each(|info| targets.add_chain(meta, info.volume));
        }
        targets.add_directory(meta, InodeId::ROOT);
        targets
    }

    fn add_chain(&mut self, meta: &Meta, volume: VolumeId) {
        let chain = meta.query(&MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(volume))));
        let Ok(MdsReply::Layer(LayerReply::Chain(chain))) = chain else { return };
        let header_index = LAYER_HEADER_OFFSET / chain.chunk_size;
        for layer in chain.layers {
            self.ids.extend([volume.0, layer.layer.0, layer.data.0, layer.epoch.0]);
            for index in [0, header_index] {
                let map = meta.query(&MdsRequest::ChunkMap { volume: layer.data, index, limit: 1 });
                let Ok(MdsReply::Chunks(map)) = map else { continue };
                self.header_chunks
                    .extend(map.iter().filter(|entry| entry.index == header_index).map(|entry| entry.chunk));
                self.chunks.extend(map.into_iter().map(|entry| (layer.data, layer.epoch, entry)));
            }
        }
    }

    fn add_directory(&mut self, meta: &Meta, inode: InodeId) {
        let snapshots = meta.query(&MdsRequest::DirectorySnapshot(DirectorySnapshotRequest::List { directory: inode }));
        if let Ok(MdsReply::DirectorySnapshot(DirectorySnapshotReply::Snapshots(snapshots))) = snapshots {
            self.ids.extend(snapshots.iter().map(|snapshot| snapshot.id.0));
        }
        let question = Question::Entries { cookie: 0, limit: ENTRIES_MAX };
        let listing = meta.query(&Lease { inode, question }.into());
        let Ok(listing) = listing else { return };
        for (entry, node) in Lease::read(listing).expect("that was asked for").0.entries {
            self.ids.push(entry.inode.0);
            match node.content {
                _ if entry.kind == InodeKind::Directory => self.add_directory(meta, entry.inode),
                Content::Packed(pointer) => self.add_chain(meta, pointer.pack),
                Content::Leased | Content::Empty | Content::Unsized => {
                    self.add_chain(meta, VolumeId::of_inode(entry.inode))
                }
            }
        }
    }
}

enum Visit {
    Leader(Vec<Call>),
    Server(CsId, (VolumeId, Epoch, ChunkEntry)),
}

/// In each period it opens a link to the leader and one to a chunk server.
pub(crate) struct Intruder {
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
            MdsRequest::SmallFile(SmallFileRequest::ReserveInodes),
            MdsRequest::DirectorySnapshot(DirectorySnapshotRequest::Join),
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
            MdsRequest::Layer(LayerRequest::ReceiveBegin { base, .. }) => base.is_none(),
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
                let claims = vec![
                    Claim::Lease { volume, epoch },
                    Claim::Frozen { volume, epoch },
                    Claim::Read { volume, epoch },
                ];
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
        if self.rng.chance(1, 4) {
            return self.exceed_pass(link, volume, epoch, entry, out);
        }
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
            let flags = *self.rng.choose(&[0, FLAG_FROZEN, FLAG_REPAIR]).expect("not empty");
            let (prefix, payload) = data_request(op, flags, claim, entry, &[7; cairn_types::BLOCK_SIZE]);
            out.net.push(NetEffect::Send {
                link,
                kind: FrameKind::Data,
                id,
                prefix: prefix.into(),
                payload: payload.into(),
            });
        }
    }

    /// Shows a valid pass. With that of a reader it writes, and with that of a writer it forges a header.
    fn exceed_pass(&self, link: LinkId, volume: VolumeId, epoch: Epoch, entry: &ChunkEntry, out: &mut Effects) {
        let forged = LayerHeader {
            layer: LayerId(3),
            volume,
            parent: Some(LayerId(2)),
            marker: [7; 32],
            size: 1 << 20,
            span: 1 << 20,
            is_head: true,
            snapshot: None,
            merged_from: None,
        };
        let (claim, block, ops) = if self.targets.header_chunks.contains(&entry.chunk) {
            (Claim::Lease { volume, epoch }, forged.encode(), &[(HEADER_WRITE_ID, DataOp::Write)][..])
        } else {
            (
                Claim::Read { volume, epoch },
                vec![7; cairn_types::BLOCK_SIZE],
                &[(2, DataOp::Write), (3, DataOp::Unmap)][..],
            )
        };
        let pass = PassRules { generation: 1 << 32, ..self.old_rules.clone() }.issue(self.key, claim);
        out.send(link, FrameKind::CsCall, PASS_ID, cairn_wire::encode(&CsRequest::Present(pass)));
        for &(id, op) in ops {
            let (prefix, payload) = data_request(op, 0, claim, entry, &block);
            out.net.push(NetEffect::Send {
                link,
                kind: FrameKind::Data,
                id,
                prefix: prefix.into(),
                payload: payload.into(),
            });
        }
    }

    fn on_server_frame(&mut self, cs: CsId, frame: &Frame) {
        if frame.kind == FrameKind::DataReply {
            let reply = DataReply::decode(&frame.prefix, frame.payload.len()).expect("a reply");
            let lacks_chunk = frame.id == HEADER_WRITE_ID && reply == DataReply::of(DataStatus::NoSuchChunk);
            if reply != DataReply::of(DataStatus::StaleEpoch) && !lacks_chunk {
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

/// The prefix and the payload of a request for the first block of a chunk.
fn data_request(
    op: DataOp,
    flags: u8,
    claim: Claim,
    entry: &ChunkEntry,
    block: &[u8],
) -> (Vec<u8>, Vec<cairn_env::Buf>) {
    let payload = Vec::from_iter((op == DataOp::Write).then(|| cairn_env::Buf::copy_from(block)));
    let request = DataRequest {
        op,
        flags,
        volume: claim.volume(),
        chunk: entry.chunk,
        version: entry.version,
        epoch: claim.epoch(),
        sequence: Sequence(1),
        settled: Sequence(0),
        first_block: 0,
        block_count: u32::from(!matches!(op, DataOp::Flush | DataOp::Confirm)),
        checksums: payload.iter().map(|block| cairn_stdx::checksum::crc64(block)).collect(),
    };
    let prefix = request.encode();
    (prefix.into_vec(), payload)
}

fn list_volumes() -> MdsRequest {
    MdsRequest::VolumeList { after: String::new(), limit: 64 }
}
