//! What a limited host gets from the leader. It manages the project `own`, and all that is foreign is named `secret`.

mod csi;
mod files;
mod headers;
mod hypervisor_tests;
mod plans;
mod variants;

use super::leader_tests::{ADMIN, Lone, SERVER};
use cairn_meta::Answer;
use cairn_types::{
    ChunkId, ChunkVersion, ClientId, CsId, Epoch, HostId, InodeId, LayerId, Level, MdsId, NodeId, Timestamp, VolumeId,
};
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::layers::{Chain, ChainOf, LayerReply, LayerRequest};
use cairn_wire::mds::projects::*;
use cairn_wire::mds::services::{ServiceReply, ServiceRequest, Transaction, Write};
use cairn_wire::mds::*;
use cairn_wire::pass::{Claim, HostKey, Pass, PassKey, PassRules, ServerSet};
use cairn_wire::{Event, LinkId, NetEffect, NetEvent};

const LIMITED: LinkId = LinkId(LinkId::ACCEPTED | 9);
const KEY: HostKey = HostKey([9; 32]);
const PASS_KEY: PassKey = PassKey([5; 32]);
const SECRET: &str = "secret";
const SIZE: u64 = 1 << 30;

/// These name nothing foreign, or treat a foreign id as one that does not exist without failing.
const ANSWERED: &[&str] = &[
    "SessionRenew",
    "StatFs",
    "VolumeList",
    "LeaseRelease",
    "Topology",
    "MdsTopology",
    "TopologySince",
    "Stat",
    "ConfigList",
    "MdsStatus",
    "Levels",
    "Layer::Map",
    "Catalog::Details",
    "Catalog::DetailsAndUse",
    "Catalog::Templates",
    "Catalog::TemplateQos",
    "Job::List",
    "Service::Changes",
    "Service::Watch",
    "Stripe::Counts",
    "Stripe::Group",
    "Network::Echo",
    "Clock::Status",
    "Project::List",
    "Project::Hosts",
    "Project::Passes",
    "Project::Heard",
    "Project::Rights",
    "ReadsSlow",
    "Layer::ReceiveAbort",
    "SmallFile::Lease::Nothing",
    "SmallFile::Release",
    "SmallFile::ReleaseLingering",
    "SmallFile::Unindexed",
    "SmallFile::ReserveInodes",
    "Quota::List",
    "DirectorySnapshot::Join",
    "DirectorySnapshot::IsBorrowed",
    "DirectorySnapshot::Roots",
    "DirectorySnapshot::List",
];
/// These change only what is the caller's own.
const OWN_CHANGES: [&str; 3] = ["ReadsSlow", "SmallFile::ReserveInodes", "DirectorySnapshot::Join"];

struct Site {
    lone: Lone,
    admin: ClientId,
    session: ClientId,
    cs: CsId,
    /// It has a chunk, a snapshot and a holder.
    foreign: VolumeId,
    snapshot: LayerId,
}

fn host(key: HostKey, state: KeyState) -> LimitedHost {
    let grants = [("own".to_owned(), Right::Manage)].into();
    LimitedHost { key, state, name: String::new(), host: HostId::default(), joined: Timestamp::default(), grants }
}

fn create(name: &str, source: VolumeSource, project: &str) -> MdsRequest {
    let settings = Settings { redundancy: Some("1".parse().unwrap()), ..Settings::default() };
    let change = VolumeChange { template: None, settings, tags: vec![(PROJECT_TAG.into(), Some(project.into()))] };
    MdsRequest::Catalog(CatalogRequest::Create { name: Some(name.into()), source, change })
}

fn put(key: &str, data: &str, ephemeral: bool) -> MdsRequest {
    let value = format!(r#"{{"version":1,"data":{data}}}"#).into_bytes();
    let writes = vec![Write::Put { key: key.into(), value, ephemeral }];
    MdsRequest::Service(ServiceRequest::Commit(Transaction { writes, ..Transaction::default() }))
}

fn acquire(data: VolumeId) -> MdsRequest {
    MdsRequest::Layer(LayerRequest::Acquire { data, mode: LeaseMode::Exclusive })
}

fn volume_epoch(grant: u64) -> Epoch {
    Epoch(cairn_meta::BLOCK_VOLUME_EPOCH.0 + grant)
}

fn volume_of(reply: MdsReply) -> VolumeId {
    let MdsReply::Volume(info) = reply else { panic!("{reply:?}") };
    info.volume
}

fn connect(lone: &mut Lone, link: LinkId, peer: NodeId, key: HostKey) {
    lone.step(Event::Net(NetEvent::Up { link, peer, level: Level::CURRENT }));
    lone.step(Event::Net(key.announce(link)));
}

impl Site {
    fn new() -> Self {
        let mut lone = Lone::start(true);
        let admin = lone.open_session(ADMIN);
        let cs = lone.join();
        lone.beat(cs);
        connect(&mut lone, LIMITED, NodeId::Client(ClientId(0)), KEY);
        let session = lone.open_session(LIMITED);
        let mut site = Self { lone, admin, session, cs, foreign: VolumeId(0), snapshot: LayerId(0) };
        site.project(ProjectRequest::SetPassKey { key: PASS_KEY, replace: false });
        for name in ["own", SECRET] {
            let project = Project { name: name.into(), quota: Some(2 * SIZE), ..Project::default() };
            site.project(ProjectRequest::Set { project, create: true });
        }
        site.project(ProjectRequest::Add { hosts: vec![host(KEY, KeyState::Joined)] });
        let volume = volume_of(site.by_admin(create(SECRET, VolumeSource::Empty(SIZE), SECRET)));
        site.foreign = volume;
        let epoch = volume_epoch(1);
        site.by_admin(acquire(volume));
        site.by_admin(MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![1] });
        let cut = site.begin_cut(SECRET);
        site.by_admin(acquire(cut.next));
        site.by_admin(MdsRequest::Layer(LayerRequest::CutReady { volume, next: cut.next, epoch }));
        site.by_admin(MdsRequest::LeaseRelease { leases: vec![(volume, epoch)] });
        site.snapshot = cut.layer;
        site
    }

    fn by_admin(&mut self, request: MdsRequest) -> MdsReply {
        self.lone.call(ADMIN, self.admin, request).unwrap()
    }

    fn by_client(&mut self, request: MdsRequest) -> Answer {
        self.lone.call(LIMITED, self.session, request)
    }

    fn project(&mut self, request: ProjectRequest) {
        self.by_admin(MdsRequest::Project(request));
    }

    fn grant(&mut self, project: &str, right: Option<Right>) {
        self.project(ProjectRequest::Grant { key: KEY, project: project.into(), right });
    }

    fn chain(&mut self) -> Chain {
        let reply = self.by_admin(MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(self.foreign))));
        let MdsReply::Layer(LayerReply::Chain(chain)) = reply else { panic!("{reply:?}") };
        *chain
    }

    fn begin_cut(&mut self, name: &str) -> layers::PendingCut {
        let members = vec![(self.foreign, Some(name.into()))];
        self.by_admin(MdsRequest::Layer(LayerRequest::CutBegin { members, marker: [7; 32] }));
        self.chain().cut.unwrap()
    }

    fn pass(&mut self, claim: Claim) -> Option<Pass> {
        let answer = self.by_client(MdsRequest::Project(ProjectRequest::Passes { claims: vec![claim] }));
        let Ok(MdsReply::Project(ProjectReply::Passes(mut passes))) = answer else { panic!("{answer:?}") };
        passes.pop()
    }

    /// The last ones that the chunk server was told.
    fn rules(&self) -> PassRules {
        let mut last = None;
        for (link, push) in &self.lone.pushes {
            if let Push::PassRules(rules) = push {
                assert_eq!(*link, SERVER);
                last = Some(PassRules::clone(rules));
            }
        }
        last.unwrap()
    }

    fn rows(&self) -> cairn_meta::Pairs {
        self.lone.core.meta().image_page(None, usize::MAX)
    }

    fn read(&mut self, key: &str) -> Result<Option<String>, MdsError> {
        let reply = self.by_client(MdsRequest::Service(ServiceRequest::Get { key: key.into() }))?;
        let MdsReply::Service(ServiceReply::Entries { mut entries, .. }) = reply else { panic!("{reply:?}") };
        Ok(entries.pop().map(|entry| String::from_utf8(entry.value).unwrap()))
    }
}

#[test]
fn every_variant_of_every_request_with_foreign_ids_is_refused_and_changes_nothing() {
    let mut site = Site::new();
    let head = site.chain().layers[0].data;
    let cut = site.begin_cut("secret too").cut;
    let clone = volume_of(site.by_admin(create("secret clone", VolumeSource::Clone(site.snapshot), SECRET)));
    let MdsReply::Layer(LayerReply::Jobs(jobs)) =
        site.by_admin(MdsRequest::Layer(LayerRequest::Flatten { volume: clone }))
    else {
        panic!("no job")
    };
    site.by_admin(put(SECRET, "{}", false));
    site.by_admin(MdsRequest::Catalog(CatalogRequest::TemplateSet {
        name: SECRET.into(),
        settings: Settings::default(),
        create: true,
    }));
    let file = MdsRequest::Create {
        parent: InodeId::ROOT,
        name: vec![1],
        kind: InodeKind::File,
        mode: 0o666,
        uid: 0,
        gid: 0,
        rdev: 0,
        lease: false,
    };
    let MdsReply::CreatedIn { attr, .. } = site.by_admin(file) else { panic!("no file") };
    let mut wrong = Vec::new();
    let own = site.fill("own");
    let files = site.fill(SECRET);
    for id in [site.foreign.0, head.0, attr.inode.0].into_iter().chain(files.ids()) {
        let numbers = [
            ("VolumeId", id),
            ("InodeId", id),
            ("LayerId", site.snapshot.0),
            ("ClientId", site.admin.0),
            ("CsId", site.cs.0.into()),
            ("TreeId", files.tree.0.into()),
            ("SnapshotId", files.snapshot.0),
            ("cut", cut),
            ("id", jobs[0]),
            ("job", jobs[0]),
            ("after", 0),
            ("size", SIZE),
            ("limit", 100),
            ("chunk_size", 1 << 20),
        ];
        let requests = variants::all::<MdsRequest>(&numbers, SECRET);
        assert!(requests.len() > 250, "{} requests", requests.len());
        for (name, request) in requests {
            if matches!(request, MdsRequest::SessionOpen { .. } | MdsRequest::SessionClose) {
                continue;
            }
            let before = site.rows();
            let answer = site.by_client(request);
            if site.rows() != before && !OWN_CHANGES.contains(&name.as_str()) {
                wrong.push(format!("{name} has changed the state"));
            }
            let is_answered = ANSWERED.iter().any(|open| format!("{name}::").starts_with(&format!("{open}::")));
            match answer {
                // It returns the text of the request.
                Ok(_) if name == "Network::Echo" => {}
                Ok(reply) if files::refuses_each_step(&reply) => {}
                Ok(reply) => {
                    let mut text = reply.debug_text();
                    // Lists have the host's own directories.
                    for directory in [own.root, own.directory] {
                        text = text.replace(&format!("{{ directory: {directory:?},"), "{ own,");
                    }
                    let leaks = [SECRET, "ChunkEntry", "signature", "Attr {", "DirectoryLease", "{ directory: "]
                        .iter()
                        .any(|word| text.contains(word));
                    if !is_answered || leaks {
                        wrong.push(format!("{name}: {text}"));
                    }
                }
                // The names of volumes are shared by all projects.
                Err(MdsError::Exists(_)) if name.starts_with("VolumeCreate") => {}
                Err(MdsError::NotFound(_) | MdsError::Refused(_) | files::ENOENT) if !is_answered => {}
                Err(error) => wrong.push(format!("{name}: {error}")),
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(site.lone.core.meta().session_alive(site.admin));
}

#[test]
fn a_limited_host_has_neither_the_session_of_another_nor_the_id_of_a_server() {
    let mut site = Site::new();
    for request in [MdsRequest::SessionRenew, MdsRequest::SessionClose, acquire(site.foreign)] {
        assert_eq!(site.lone.call(LIMITED, site.admin, request), Err(MdsError::SessionEnded(site.admin)));
    }
    let same_nonce = MdsRequest::SessionOpen {
        kind: SessionKind::Client,
        host: HostId([1; 16]),
        host_name: String::new(),
        purpose: String::new(),
        nonce: ADMIN.0,
    };
    assert!(matches!(site.by_client(same_nonce), Ok(MdsReply::Session { client, .. }) if client != site.admin));
    for (number, peer) in [(1, NodeId::Cs(site.cs)), (2, NodeId::Mds(MdsId(2)))] {
        let posing = LinkId(LIMITED.0 + number);
        connect(&mut site.lone, posing, peer, KEY);
        assert!(matches!(site.lone.other.last(), Some(NetEffect::Close { link }) if *link == posing));
    }
}

#[test]
fn a_limited_host_does_not_pass_for_an_agent() {
    let mut site = Site::new();
    let open = MdsRequest::SessionOpen {
        kind: SessionKind::Client,
        host: HostId([2; 16]),
        host_name: String::new(),
        purpose: cairn_wire::mds::jobs::AGENT_PURPOSE.into(),
        nonce: 1,
    };
    let Ok(MdsReply::Session { client, .. }) = site.by_client(open) else { panic!("no session") };
    let MdsReply::Stat(stat) = site.by_admin(MdsRequest::Stat) else { panic!("no summary") };
    assert_eq!(stat.clients.iter().find(|session| session.client == client).unwrap().purpose, "limited agent");
}

#[test]
fn an_invitation_has_no_right_and_is_redeemed_once() {
    let mut site = Site::new();
    let link = LinkId(LIMITED.0 + 1);
    let invitation = HostKey([8; 32]);
    site.project(ProjectRequest::Add { hosts: vec![host(invitation, KeyState::Invited(Timestamp::from_secs(60)))] });
    connect(&mut site.lone, link, NodeId::Client(ClientId(0)), invitation);
    let session = site.lone.open_session(link);
    let mut call = |request| site.lone.call(link, session, request);
    let redeem = |key| MdsRequest::Project(ProjectRequest::Redeem { key, name: "new".into(), host: HostId::default() });
    assert!(matches!(call(create("v", VolumeSource::Empty(SIZE), "own")), Err(MdsError::Refused(_))));
    assert!(matches!(call(redeem(KEY)), Err(MdsError::Exists(_))));
    assert_eq!(call(redeem(HostKey([7; 32]))), Ok(MdsReply::Done));
    assert!(matches!(call(redeem(HostKey([6; 32]))), Err(MdsError::NotFound(_))));
}

#[test]
fn each_right_allows_more_and_taking_one_away_ends_passes_and_leases() {
    let mut site = Site::new();
    let volume = volume_of(site.by_client(create("v", VolumeSource::Empty(SIZE), "own")).unwrap());
    let resize = |size| MdsRequest::VolumeResize { volume, size, shrink: false };
    assert!(matches!(site.by_client(resize(3 * SIZE)), Err(MdsError::NoSpace(_))));
    site.grant("own", Some(Right::Read));
    assert!(matches!(site.by_client(acquire(volume)), Err(MdsError::Refused(_))));
    site.grant("own", Some(Right::Use));
    assert!(matches!(site.by_client(resize(2 * SIZE)), Err(MdsError::Refused(_))));
    let epoch = volume_epoch(1);
    assert_eq!(site.pass(Claim::Lease { volume, epoch }), None);
    site.by_client(acquire(volume)).unwrap();
    assert_eq!(site.pass(Claim::Lease { volume, epoch: volume_epoch(2) }), None);
    let pass = site.pass(Claim::Lease { volume, epoch }).unwrap();
    assert!(site.rules().is_genuine(KEY, &pass) && pass.generation >= site.rules().floor_of(KEY));

    let Ok(MdsReply::Chunks(map)) = site.by_client(MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![0] })
    else {
        panic!("no chunk")
    };
    let block_count = (site.chain().chunk_size / cairn_types::BLOCK_SIZE_U64) as u32;
    let ChunkEntry { chunk, layer, version, ref replicas, .. } = map[0];
    let later = ChunkVersion(version.0 + 1);
    let creation = |chunk, version| Claim::Create { volume, epoch, chunk, layer, index: 0, block_count, version };
    assert!(site.pass(creation(chunk, version)).is_some());
    assert_eq!(site.pass(creation(ChunkId(chunk.0 + 1), version)), None);
    assert_eq!(site.pass(creation(chunk, later)), None);

    let raise = |version, servers| Claim::Raise { volume, epoch, chunk, version, servers, is_reader: false };
    let servers = ServerSet::of(replicas);
    assert_eq!(site.pass(raise(version, servers)).unwrap().claim, raise(version, servers));
    assert_eq!(site.pass(raise(later, servers)), None);
    let invented = [&replicas[..], &[Replica { cs: CsId(9999), ..replicas[0] }]].concat();
    assert_eq!(site.pass(raise(version, ServerSet::of(&invented))), None);

    site.grant("own", None);
    assert!(pass.generation < site.rules().floor_of(KEY));
    assert!(pass.generation >= site.rules().floor_of(HostKey([8; 32])), "other hosts keep their passes");
    assert!(!site.lone.core.meta().session_alive(site.session));
    assert_eq!(site.pass(pass.claim), None);
}

#[test]
fn a_clone_keeps_its_ancestors_and_nothing_else_of_its_origin() {
    let mut site = Site::new();
    let ancestor = Claim::Frozen { volume: site.foreign, epoch: volume_epoch(2) };
    let head = Claim::Frozen { volume: site.chain().layers[0].data, epoch: Epoch(1) };
    let clone = create("clone", VolumeSource::Clone(site.snapshot), "own");
    assert!(matches!(site.by_client(clone.clone()), Err(MdsError::NotFound(_))));
    site.grant(SECRET, Some(Right::Read));
    let volume = volume_of(site.by_client(clone).unwrap());
    site.grant(SECRET, None);
    assert!(site.pass(ancestor).is_some());
    assert_eq!(site.pass(head), None);
    assert_eq!(
        site.pass(Claim::Frozen { volume: site.foreign, epoch: volume_epoch(3) }),
        None,
        "a merge writes in that epoch"
    );
    site.by_client(MdsRequest::VolumeDelete { volume }).unwrap();
    assert_eq!(site.pass(ancestor), None);
}

#[test]
fn the_length_of_a_log_counts_only_with_its_receipt() {
    let mut site = Site::new();
    let log = HeardLog { cs: site.cs, boot: 5, durable: 1000, written: true, now: 0 };
    let before = site.rows();
    for (durable, counts) in [(999, false), (1000, true)] {
        let logs = vec![(log, PASS_KEY.receipt(log.boot, durable))];
        site.by_client(MdsRequest::Project(ProjectRequest::Heard { logs })).unwrap();
        assert_eq!(site.rows() != before, counts);
    }
}

#[test]
fn records_have_no_secret_and_name_no_foreign_volume() {
    let mut site = Site::new();
    let own = volume_of(site.by_client(create("v", VolumeSource::Empty(SIZE), "own")).unwrap()).0;
    let foreign = site.foreign.0;
    site.by_admin(put(ROSTER, r#"{"nodes":{"a":1},"password":"secret","invitations":"secret","new":"secret"}"#, false));
    let roster = site.read(ROSTER).unwrap().unwrap();
    assert!(roster.contains(r#""a":1"#) && !roster.contains(SECRET), "{roster}");
    assert!(site.read("users/admin").is_err());
    for key in [&format!("holders/{foreign}"), "iscsi/targets/a", "audit/a", "encryption/keys/0101010101010101"] {
        site.by_admin(put(key, "{}", false));
        assert_eq!(site.read(key), Ok(None));
        assert!(site.by_client(put(key, "{}", true)).is_err(), "{key}");
    }
    site.by_admin(put(&format!("volume-lock/{own}"), "{}", false));
    for (key, data, is_allowed) in [
        (format!("holders/{own}"), "{}".to_owned(), true),
        ("served/a".to_owned(), format!(r#"{{"volumes":[{own}]}}"#), true),
        ("served/b".to_owned(), format!(r#"{{"volumes":[{foreign}]}}"#), false),
        (format!("trash/{own}"), r#"{"name":7}"#.to_owned(), false),
        (format!("volume-unlock/{own}"), "{}".to_owned(), false),
        (ROSTER.to_owned(), "{}".to_owned(), false),
    ] {
        assert_eq!(site.by_client(put(&key, &data, true)).is_ok(), is_allowed, "{key}");
    }
}

#[test]
fn a_host_claims_only_its_own_volumes_and_only_under_its_own_name() {
    let mut site = Site::new();
    let own = volume_of(site.by_client(create("v", VolumeSource::Empty(SIZE), "own")).unwrap()).0;
    let foreign = site.foreign.0;
    let name = host(KEY, KeyState::Joined).name;
    for (volume, name, is_allowed) in [(own, name.as_str(), true), (own, "other", false), (foreign, &name, false)] {
        let key = format!("claims/{volume}/{name}/a");
        assert_eq!(site.by_client(put(&key, "{}", false)).is_ok(), is_allowed, "{key}");
    }
}

#[test]
fn a_host_keeps_only_its_own_snapshots_from_their_policies() {
    let mut site = Site::new();
    let key = format!("snapshot-readers/layer-{}/a", site.snapshot.0);
    assert!(site.by_client(put(&key, "{}", true)).is_err());
    site.grant(SECRET, Some(Right::Read));
    for (key, data, is_ephemeral, is_allowed) in [
        (key.as_str(), "{}", false, false),
        (&key, "{}", true, true),
        ("snapshot-readers/directory-999999/a", "{}", true, false),
        ("snapshot-readers/mounts/a", r#"{"snapshots":[999999]}"#, true, false),
        ("snapshot-readers/mounts/a", r#"{"snapshots":7}"#, true, false),
        ("snapshot-readers/mounts/a", r#"{"snapshots":[]}"#, true, true),
    ] {
        assert_eq!(site.by_client(put(key, data, is_ephemeral)).is_ok(), is_allowed, "{key} {data}");
    }
}

#[test]
fn a_backup_lacks_the_key_of_the_passes() {
    let mut site = Site::new();
    let has_key =
        |pairs: &cairn_meta::Pairs| pairs.iter().any(|(_, row)| row.windows(32).any(|part| part == PASS_KEY.0));
    let request = MdsRequest::StatePage { token: 1, page: 0 };
    site.by_admin(request.clone());
    site.lone.run(2_000);
    let MdsReply::StatePage { pairs, ready: true, .. } = site.by_admin(request) else { panic!("no page") };
    assert!(pairs.iter().any(|(key, _)| key == b"|r"));
    assert!(has_key(&site.rows()) && !has_key(&pairs));
}

#[test]
fn a_long_list_is_refused_unread_and_a_long_name_is_not_echoed() {
    let mut site = Site::new();
    let members = vec![(site.foreign, None); layers::CUT_MEMBERS_MAX + 1];
    for request in [
        MdsRequest::ChunksFollow { chunks: vec![(site.foreign, 0); locality::FOLLOW_MAX + 1] },
        MdsRequest::Layer(LayerRequest::CutBegin { members, marker: [7; 32] }),
    ] {
        let answer = site.by_client(request);
        assert!(matches!(&answer, Err(MdsError::Invalid(why)) if why.contains("takes at most")), "{answer:?}");
    }
    let answer = site.by_client(MdsRequest::VolumeGet { name: "a".repeat(10_000) });
    assert!(matches!(answer, Err(MdsError::NotFound(what)) if what.len() < 2000));
}

#[test]
fn a_chunk_server_lags_until_it_confirms_that_a_volume_has_left_its_project() {
    let mut site = Site::new();
    let volume = volume_of(site.by_client(create("v", VolumeSource::Empty(SIZE), "own")).unwrap());
    let before = site.rules().generation;
    let change = VolumeChange { tags: vec![(PROJECT_TAG.into(), None)], ..VolumeChange::default() };
    site.by_admin(MdsRequest::Catalog(CatalogRequest::Change { volume, change }));
    for (generation, lagging) in [(before, vec![site.cs]), (site.rules().generation, Vec::new())] {
        let confirmation = MdsRequest::Project(ProjectRequest::Enforced { cs: site.cs, generation });
        site.lone.call(SERVER, ClientId(0), confirmation).unwrap();
        let reply = site.by_admin(MdsRequest::Project(ProjectRequest::Lagging { key: KEY }));
        assert_eq!(reply, MdsReply::Project(ProjectReply::Lagging(lagging)));
    }
}
