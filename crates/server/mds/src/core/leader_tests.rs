//! Tests of the leader's periodic tasks, in virtual time. The tests play the clients and chunk servers.

use super::tests::{Formatted, carry_out, server};
use super::*;
use crate::base::MemBase;
use cairn_consensus::{Change, Initial, Member};
use cairn_env::{Buf, DiskDone};
use cairn_types::{ClientId, CsId, Epoch, HostId, Instant, NodeId, Timestamp, VolumeId};
use cairn_wire::mds::*;
use cairn_wire::{Frame, NetEffect};
use std::collections::BTreeMap;

pub(super) const ADMIN: LinkId = LinkId(LinkId::ACCEPTED | 1);
pub(super) const HOLDER: LinkId = LinkId(LinkId::ACCEPTED | 2);
pub(super) const SERVER: LinkId = LinkId(LinkId::ACCEPTED | 3);

pub(super) struct Lone {
    pub core: MdsCore,
    log: Vec<u8>,
    pub ms: u64,
    next: u64,
    pub answers: BTreeMap<(LinkId, u64), Result<MdsReply, MdsError>>,
    pub pushes: Vec<(LinkId, Push)>,
    /// What else it wants of the network.
    pub other: Vec<NetEffect>,
}

impl Lone {
    /// The first server of a cluster, or one of a group that never answers it.
    pub fn start(leads: bool) -> Self {
        let voters = if leads { 1..=1 } else { 1..=3 };
        let voters = voters.map(|id| Member { id: MdsId(id), instance: 100 + id }).collect();
        let mut lone = Self::new(server(leads, &Initial::Bootstrap { voters }));
        lone.begin();
        assert_eq!(lone.core.is_leader(), leads);
        lone
    }

    /// A server that was not started yet.
    pub fn new(server: Formatted) -> Self {
        let Formatted { core, log } = server;
        let answers = BTreeMap::new();
        let pushes = Vec::new();
        let other = Vec::new();
        Self { core, log, ms: 0, next: 0, answers, pushes, other }
    }

    /// Starts it, with links of two clients and a chunk server.
    pub fn begin(&mut self) {
        self.step(Event::Start);
        for (link, peer) in
            [(ADMIN, NodeId::Client(ClientId(0))), (HOLDER, NodeId::Client(ClientId(0))), (SERVER, NodeId::Cs(CsId(0)))]
        {
            self.step(Event::Net(NetEvent::Up { link, peer, level: Level::CURRENT }));
        }
        self.run(5_000);
    }

    pub fn step(&mut self, event: Event) {
        self.turn(vec![event]);
    }

    fn turn(&mut self, events: Vec<Event>) {
        let now = Now { mono: Instant(self.ms * 1_000_000), wall_ns: 0 };
        let mut effects = Effects::default();
        for event in events {
            self.core.step(now, event, &mut effects);
        }
        self.core.step(now, Event::Turn, &mut effects);
        while !effects.disk.is_empty() {
            for (index, request) in std::mem::take(&mut effects.disk) {
                let result = Ok(carry_out(&mut self.log, &request.op));
                self.core.step(now, Event::Disk(index, DiskDone { io: request.io, result }), &mut effects);
            }
            self.core.step(now, Event::Turn, &mut effects);
        }
        assert_eq!(effects.fatal, None);
        for effect in effects.net {
            match effect {
                NetEffect::Send { link, kind: FrameKind::MdsReply, id, prefix, .. } => {
                    self.answers.insert((link, id), cairn_wire::decode("answer", &prefix).unwrap());
                }
                NetEffect::Send { link, kind: FrameKind::MdsPush, prefix, .. } => {
                    self.pushes.push((link, cairn_wire::decode("push", &prefix).unwrap()));
                }
                other => self.other.push(other),
            }
        }
    }

    pub fn run(&mut self, ms: u64) {
        for _ in (0..ms).step_by(50) {
            self.ms += 50;
            self.step(Event::Timer);
        }
    }

    pub fn call(&mut self, link: LinkId, session: ClientId, request: MdsRequest) -> Result<MdsReply, MdsError> {
        let number = self.ask(link, session, request);
        self.answers.remove(&(link, number)).expect("a lone server answers at once")
    }

    /// Sends a call and waits for nothing; gives its number.
    pub fn ask(&mut self, link: LinkId, session: ClientId, request: MdsRequest) -> u64 {
        self.ask_together(link, session, [request])
    }

    /// Sends calls that arrive in one turn; gives the number of the last.
    pub fn ask_together(
        &mut self,
        link: LinkId,
        session: ClientId,
        requests: impl IntoIterator<Item = MdsRequest>,
    ) -> u64 {
        let mut events = Vec::new();
        for request in requests {
            self.next += 1;
            let call = Call { session, sequence: self.next, acknowledged: self.next - 1, wall_ns: 0, request };
            let kind = FrameKind::MdsCall;
            let prefix = cairn_wire::encode(&call);
            let frame = Frame { kind, id: self.next, prefix: prefix.into(), payload: Buf::default() };
            events.push(Event::Net(NetEvent::Frame { link, frame }));
        }
        self.turn(events);
        self.next
    }

    pub fn open_session(&mut self, link: LinkId) -> ClientId {
        let kind = SessionKind::Client;
        let host = HostId([1; 16]);
        let host_name = "h".to_owned();
        let purpose = "test".to_owned();
        let open = MdsRequest::SessionOpen { kind, host, host_name, purpose, nonce: link.0 };
        match self.call(link, ClientId(0), open) {
            Ok(MdsReply::Session { client, .. }) => client,
            other => panic!("{other:?}"),
        }
    }

    pub fn join(&mut self) -> CsId {
        self.join_on(2, 3)
    }

    pub fn join_on(&mut self, host: u8, store: u8) -> CsId {
        self.join_at([127, 0, 0, 1], host, store)
    }

    pub fn join_at(&mut self, ip: [u8; 4], host: u8, store: u8) -> CsId {
        let server = CsProfile {
            cs: None,
            store: [store; 16],
            addr: SocketAddr::from((ip, u16::from(store) - 1)),
            location: Location { host: HostId([host; 16]), host_name: format!("s{host}"), ..Location::default() },
            tier: 0,
            capacity: 1 << 40,
            repository: "/srv/cs".to_owned(),
        };
        let lineage = Lineage { boot: 5, ..Lineage::default() };
        match self.call(SERVER, ClientId(0), MdsRequest::CsJoin { server, lineage }) {
            Ok(MdsReply::CsRegistered { cs, .. }) => cs,
            other => panic!("{other:?}"),
        }
    }

    /// A heartbeat; gives what is to be fenced.
    pub fn beat(&mut self, cs: CsId) -> Vec<(VolumeId, Epoch)> {
        let stats = CsStats { capacity: 1 << 40, ..CsStats::default() };
        let beat = MdsRequest::CsHeartbeat { cs, boot: 5, stats, done: Vec::new(), damaged: Vec::new(), failed: None };
        let Ok(MdsReply::Orders(orders)) = self.call(SERVER, ClientId(0), beat) else { panic!("no orders") };
        let fences = orders.into_iter().filter_map(|order| match order {
            CsOrder::Fence(volumes) => Some(volumes),
            _ => None,
        });
        fences.flatten().collect()
    }

    /// Another metadata server tells how it is.
    fn report(&mut self, link: LinkId, mds: MdsId, repository: &str) {
        let repository = repository.to_owned();
        let report = MdsRequest::MdsReport { mds, short: false, free: 1, state_wanted: 0, stopping: false, repository };
        self.ask(link, ClientId(0), report);
    }

    fn state(&self, cs: CsId) -> CsState {
        self.core.meta().servers().find(|(other, _)| *other == cs).expect("it joined").1
    }

    /// A volume with a chunk, held by a session.
    pub fn hold(&mut self, client: ClientId) -> (VolumeId, Epoch) {
        let options = VolumeOptions { redundancy: Some("1".parse().unwrap()), ..VolumeOptions::default() };
        let create = MdsRequest::VolumeCreate { name: "disk".to_owned(), size: 1 << 30, options };
        let Ok(MdsReply::Volume(info)) = self.call(HOLDER, client, create) else { panic!("no volume") };
        let volume = info.volume;
        let epoch = self.acquire(HOLDER, client, volume).expect("nobody has it");
        self.call(HOLDER, client, MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![0] }).unwrap();
        (volume, epoch)
    }

    pub fn acquire(&mut self, link: LinkId, client: ClientId, volume: VolumeId) -> Result<Epoch, MdsError> {
        match self.call(link, client, MdsRequest::LeaseAcquire { volume, mode: LeaseMode::Exclusive })? {
            MdsReply::Lease(grant) => Ok(grant.epoch),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn after_a_pause_of_a_lone_server_no_chunk_server_is_taken_for_silent() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let pairs = vec![("mds.wd.offline_tout".to_owned(), "10".to_owned())];
    lone.call(ADMIN, admin, MdsRequest::ConfigSet { pairs }).unwrap();
    let cs = lone.join();
    lone.beat(cs);
    lone.run(1_000);
    // Stopped for a minute, in which the links broke.
    lone.ms += 60_000;
    lone.step(Event::Net(NetEvent::Down { link: SERVER, reason: "reset".into() }));
    lone.run(1_000);
    assert_eq!(lone.state(cs), CsState::Active);
    // It does not come back: from here on it counts as unreachable, and later as lost.
    lone.run(4_000);
    assert_eq!(lone.state(cs), CsState::Inactive);
    lone.run(8_000);
    assert_eq!(lone.state(cs), CsState::Offline);
}

#[test]
fn who_does_not_lead_notes_no_session() {
    let mut follower = Lone::start(false);
    for session in 0..100 {
        let create = MdsRequest::KvDelete { key: b"k".to_vec(), expected: None };
        let refused = follower.call(ADMIN, ClientId(5000 + session), create);
        assert!(matches!(refused, Err(MdsError::NotLeader { .. })), "{refused:?}");
        // The log announces a server that another leader has admitted.
        let now = Now { mono: Instant(follower.ms * 1_000_000), wall_ns: 0 };
        let ended = MetaEffect::SessionEnded(ClientId(5000 + session));
        follower.core.meta_effect(now, ended, &mut Effects::default());
    }
    assert_eq!(follower.core.leader_tasks.sessions_noted(), 0);
}

#[test]
fn leases_of_a_revoked_client_pass_on_when_its_servers_have_fenced_them_and_its_term_is_over() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let holder = lone.open_session(HOLDER);
    let cs = lone.join();
    lone.beat(cs);
    let (volume, epoch) = lone.hold(holder);
    lone.run(1_000);
    assert_eq!(lone.beat(cs), []);
    lone.call(HOLDER, holder, MdsRequest::SessionRenew).unwrap();
    lone.pushes.clear();
    lone.call(ADMIN, admin, MdsRequest::SessionRevoke { client: holder }).unwrap();
    lone.run(200);
    assert!(lone.pushes.contains(&(SERVER, Push::OrdersWaiting)), "it is asked at once");
    lone.run(3_600);
    assert!(matches!(lone.acquire(ADMIN, admin, volume), Err(MdsError::Held { alive: false, .. })), "its term");
    assert_eq!(lone.beat(cs), [(volume, Epoch(epoch.0 + 1))]);
    lone.run(600);
    assert!(matches!(lone.acquire(ADMIN, admin, volume), Err(MdsError::Held { .. })), "no receipt yet");
    assert_eq!(lone.beat(cs), []);
    lone.run(200);
    assert_eq!(lone.acquire(ADMIN, admin, volume), Ok(Epoch(epoch.0 + 1)), "the epoch that is fenced already");
    let gone = lone.call(ADMIN, admin, MdsRequest::SessionRevoke { client: holder });
    assert!(matches!(gone, Err(MdsError::NotFound(_))), "by that `cairn client delete` knows: {gone:?}");
    let told = lone.call(HOLDER, holder, MdsRequest::SessionRenew);
    assert_eq!(told, Err(MdsError::SessionRevoked(holder)), "by that the client knows");
}

/// Fenced at once; but it reads by itself as long as its last renewal lets it.
#[test]
fn leases_of_a_revoked_client_outlast_its_term_however_soon_they_are_fenced() {
    let passes_early = || {
        let mut lone = Lone::start(true);
        let admin = lone.open_session(ADMIN);
        let holder = lone.open_session(HOLDER);
        let cs = lone.join();
        lone.beat(cs);
        let (volume, epoch) = lone.hold(holder);
        lone.call(HOLDER, holder, MdsRequest::SessionRenew).unwrap();
        lone.call(ADMIN, admin, MdsRequest::SessionRevoke { client: holder }).unwrap();
        lone.run(100);
        assert_eq!(lone.beat(cs), [(volume, Epoch(epoch.0 + 1))]);
        lone.run(100);
        assert_eq!(lone.beat(cs), [], "that is the receipt");
        lone.run(3_300);
        lone.acquire(ADMIN, admin, volume).is_ok()
    };
    assert!(!passes_early());
    if cairn_stdx::planted::available() {
        cairn_stdx::planted::activate(Some("lease_of_revoked_passes_at_once"));
        let passed = passes_early();
        cairn_stdx::planted::activate(None);
        assert!(passed, "the planted bug was not seen");
    }
}

#[test]
fn a_chunk_server_that_says_nothing_delays_the_leases_of_a_revoked_client_for_a_bounded_time() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let holder = lone.open_session(HOLDER);
    let cs = lone.join();
    lone.beat(cs);
    let (volume, _) = lone.hold(holder);
    lone.call(ADMIN, admin, MdsRequest::SessionRevoke { client: holder }).unwrap();
    // Unreachable for four seconds, it is no longer waited for.
    lone.run(3_500);
    lone.acquire(ADMIN, admin, volume).unwrap_err();
    lone.run(1_000);
    lone.acquire(ADMIN, admin, volume).unwrap();
}

#[test]
fn a_server_that_falls_silent_while_it_is_drained_counts_as_silent() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let holder = lone.open_session(HOLDER);
    let cs = lone.join();
    lone.beat(cs);
    // No other server can take its replicas.
    lone.hold(holder);
    lone.call(ADMIN, admin, MdsRequest::CsRemove { cs, force: false, cancel: false }).unwrap();
    assert_eq!(lone.state(cs), CsState::Draining);
    lone.run(10_000);
    assert_eq!(lone.state(cs), CsState::Inactive);
    lone.beat(cs);
    assert_eq!(lone.state(cs), CsState::Draining);
}

#[test]
fn metadata_servers_are_listed_in_the_directories_they_run_in() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let mds = MdsId(2);
    let link = LinkId(LinkId::ACCEPTED | 4);
    let addr = SocketAddr::from(([127, 0, 0, 1], 3));
    lone.call(ADMIN, admin, MdsRequest::MdsAdd { addr, repository: "/old".to_owned(), nonce: 9 }).unwrap();
    context!(lone.core).propose_own(&Command::MdsVoter { mds, voter: true, wall_ns: Timestamp::from_nanos(0) });
    lone.step(Event::Net(NetEvent::Up { link, peer: NodeId::Mds(mds), level: Level::CURRENT }));
    lone.report(link, mds, "/new");
    lone.run(200);
    let listed: Vec<String> = lone.core.meta().members().map(|info| info.repository).collect();
    assert_eq!(listed, ["/srv/mds", "/new"], "the first one was made without saying where");
}

#[test]
fn a_stored_cluster_reaches_the_level_of_the_previous_release_before_it_serves_and_goes_on_only_when_asked() {
    for stored in (1..=Level::OLDEST_PEER.0).map(Level) {
        let voters = vec![Member { id: MdsId(1), instance: 101 }];
        let mut lone = Lone::new(server(false, &Initial::Bootstrap { voters }));
        lone.begin();
        let first = lone.core.config.servers[0].clone();
        let cluster = lone.core.config.cluster;
        let bootstrap = Command::Bootstrap { cluster, name: "test".to_owned(), first, wall_ns: Default::default() };
        lone.core.consensus.propose(0, bootstrap.encode_at(stored)).unwrap();
        lone.step(Event::Turn);
        assert_eq!(lone.core.meta.level(), stored);
        if stored < Level::OLDEST_PEER {
            let applied = lone.core.applied;
            let write = MdsRequest::KvPut { key: b"k".to_vec(), value: Vec::new(), expected: None };
            for request in [MdsRequest::Stat, MdsRequest::Levels, write] {
                let answer = lone.call(ADMIN, ClientId(0), request);
                assert!(matches!(&answer, Err(MdsError::Unavailable(why)) if why.contains("raised")), "{answer:?}");
            }
            assert_eq!(lone.core.applied, applied, "nothing was logged");
            let newer =
                MdsRequest::Project(cairn_wire::mds::projects::ProjectRequest::Describe { name: "p".to_owned() });
            let refusal = lone.core.level_gate().needs_finalize(&newer).unwrap();
            assert!(refusal.contains("needs level 7") && refusal.contains("cairn upgrade --finalize"), "{refusal}");
        }
        lone.run(5_000);
        assert_eq!((lone.core.meta.level(), lone.core.meta.sessions().count()), (Level::OLDEST_PEER, 0));
        let admin = lone.open_session(ADMIN);
        lone.call(ADMIN, admin, MdsRequest::LevelRaise { level: Level::CURRENT }).unwrap();
        assert_eq!(lone.core.meta.level(), Level::CURRENT);
    }
}

/// The sender of a report would take a reply for a fault of its link.
#[test]
fn the_report_of_a_metadata_server_is_not_answered_however_old_its_release_is() {
    let mut lone = Lone::start(true);
    let mds = MdsId(2);
    let link = LinkId(LinkId::ACCEPTED | 4);
    lone.step(Event::Net(NetEvent::Up { link, peer: NodeId::Mds(mds), level: Level::OLDEST_PEER }));
    lone.report(link, mds, "/new");
    lone.report(HOLDER, mds, "/forged");
    assert!(lone.answers.is_empty(), "{:?}", lone.answers);
    let now = Instant(lone.ms * 1_000_000);
    assert_eq!(
        lone.core.free_space.repository_of(&lone.core.config, mds, now).as_deref(),
        Some("/new"),
        "only its own word counts"
    );
}

#[test]
fn a_link_to_another_server_that_is_closed_here_is_opened_anew() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let mds = MdsId(2);
    let addr = SocketAddr::from(([127, 0, 0, 1], 3));
    lone.call(ADMIN, admin, MdsRequest::MdsAdd { addr, repository: "/srv/mds".to_owned(), nonce: 9 }).unwrap();
    let opened = |lone: &mut Lone| -> Vec<LinkId> {
        lone.other.clear();
        lone.run(500);
        let link = |effect: &NetEffect| if let NetEffect::Connect { link, .. } = effect { Some(*link) } else { None };
        lone.other.iter().filter_map(link).collect()
    };
    let before = opened(&mut lone);
    assert_eq!(before.len(), 1);
    let link = before[0];
    lone.step(Event::Net(NetEvent::Up { link, peer: NodeId::Mds(mds), level: Level::CURRENT }));
    assert_eq!(lone.core.group.link(mds), Some(link));
    let answer: Result<MdsReply, MdsError> = Err(MdsError::Unavailable("nobody asked".to_owned()));
    let kind = FrameKind::MdsReply;
    let prefix = cairn_wire::encode(&answer);
    lone.step(Event::Net(NetEvent::Frame {
        link,
        frame: Frame { kind, id: 0, prefix: prefix.into(), payload: Buf::default() },
    }));
    assert_eq!(lone.core.group.link(mds), None);
    let after = opened(&mut lone);
    assert!(after.len() == 1 && after != before, "{after:?}");
}

/// Admits MDS#2, which never answers.
fn admit_second(lone: &mut Lone, admin: ClientId) -> MdsId {
    let addr = SocketAddr::from(([127, 0, 0, 1], 3));
    lone.call(ADMIN, admin, MdsRequest::MdsAdd { addr, repository: "/srv/mds".to_owned(), nonce: 9 }).unwrap();
    MdsId(2)
}

/// From here on the leader needs the vote of MDS#3, which never answers.
fn add_silent_voter(lone: &mut Lone) {
    lone.core.consensus.propose_change(0, Change::AddVoter(Member { id: MdsId(3), instance: 103 })).unwrap();
    lone.step(Event::Turn);
    assert_eq!(lone.core.consensus().status().members.voters.len(), 2);
}

#[test]
fn a_removal_that_was_accepted_is_not_refused_when_it_is_retried() {
    for was_accepted in [false, true] {
        let mut lone = Lone::start(true);
        let admin = lone.open_session(ADMIN);
        let mds = admit_second(&mut lone, admin);
        if was_accepted {
            assert_eq!(lone.call(ADMIN, admin, MdsRequest::MdsRemove { mds }), Ok(MdsReply::Done));
        }
        add_silent_voter(&mut lone);
        let id = lone.ask(ADMIN, admin, MdsRequest::MdsRemove { mds });
        let answer = lone.answers.remove(&(ADMIN, id));
        assert_eq!(matches!(answer, Some(Err(MdsError::Refused(_)))), !was_accepted, "{answer:?}");
    }
}

#[test]
fn a_removal_is_not_refused_while_the_log_may_hold_its_first_attempt() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let mds = admit_second(&mut lone, admin);
    add_silent_voter(&mut lone);
    // An entry that cannot be committed.
    lone.ask(ADMIN, admin, MdsRequest::MdsRemove { mds: MdsId(99) });
    let id = lone.ask(ADMIN, admin, MdsRequest::MdsRemove { mds });
    assert_eq!(lone.answers.get(&(ADMIN, id)), None);
    lone.run(5_000);
    let answer = lone.answers.remove(&(ADMIN, id));
    assert!(matches!(answer, Some(Err(MdsError::NotLeader { .. }))), "{answer:?}");
}

/// One that was frozen may have a successor, which admitted the server that speaks.
#[test]
fn a_leader_tells_another_server_that_it_was_removed_only_when_a_majority_confirms_it() {
    let mut lone = Lone::start(true);
    let speak = |lone: &mut Lone, mds: MdsId| {
        let link = LinkId(LinkId::ACCEPTED | (100 + mds.0));
        lone.step(Event::Net(NetEvent::Up { link, peer: NodeId::Mds(mds), level: Level::CURRENT }));
        let frame = Frame { kind: FrameKind::Raft, id: 0, prefix: vec![0; 112].into(), payload: Buf::default() };
        lone.step(Event::Net(NetEvent::Frame { link, frame }));
        link
    };
    let removed = MdsId(7);
    let link = speak(&mut lone, removed);
    assert_eq!(lone.answers.remove(&(link, 0)), Some(Ok(MdsReply::MdsRemoved { mds: removed })));
    // From here on it needs the vote of one that does not answer.
    let voter = Change::AddVoter(Member { id: MdsId(2), instance: 102 });
    lone.core.consensus.propose_change(0, voter).unwrap();
    lone.step(Event::Turn);
    assert_eq!(lone.core.consensus().status().members.voters.len(), 2);
    speak(&mut lone, MdsId(8));
    assert!(lone.core.is_leader() && lone.answers.is_empty(), "{:?}", lone.answers);
    lone.run(5_000);
    assert!(!lone.core.is_leader() && lone.answers.is_empty(), "{:?}", lone.answers);
    assert!(lone.core.calls.unknown_peers().next().is_none(), "it asks anew if it leads again");
}

#[test]
fn a_new_leader_does_not_tell_the_health_before_it_has_heard_all_chunk_servers() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let cs = lone.join();
    lone.beat(cs);
    let health = |lone: &mut Lone| match lone.call(ADMIN, admin, MdsRequest::Stat) {
        Ok(MdsReply::Stat(stat)) => stat.health,
        other => panic!("{other:?}"),
    };
    assert_ne!(health(&mut lone), ClusterHealth::Unknown);
    let now = Now { mono: Instant(lone.ms * 1_000_000), wall_ns: 0 };
    lone.core.begin_to_lead(now);
    assert_eq!(health(&mut lone), ClusterHealth::Unknown);
    lone.beat(cs);
    assert_ne!(health(&mut lone), ClusterHealth::Unknown);
    // The same when it counted as inactive before, as all do after a recovery; but not for longer than it may take.
    lone.run(10_000);
    assert_eq!((lone.state(cs), health(&mut lone)), (CsState::Inactive, ClusterHealth::Degraded));
    let now = Now { mono: Instant(lone.ms * 1_000_000), wall_ns: 0 };
    lone.core.begin_to_lead(now);
    assert_eq!(health(&mut lone), ClusterHealth::Unknown);
    lone.run(10_000);
    assert_eq!(health(&mut lone), ClusterHealth::Degraded);
}

#[test]
fn a_new_leader_gives_chunk_servers_time_to_find_it() {
    let mut lone = Lone::start(true);
    let cs = lone.join();
    lone.beat(cs);
    let now = Now { mono: Instant(lone.ms * 1_000_000), wall_ns: 0 };
    lone.core.begin_to_lead(now);
    lone.run(7_000);
    assert_eq!(lone.state(cs), CsState::Active);
    lone.run(3_000);
    assert_eq!(lone.state(cs), CsState::Inactive);
}

/// They are too few for the brake. Those of one host may have died with the last leader.
#[test]
fn a_new_leader_waits_longer_for_a_quarter_of_the_servers_unless_they_share_a_host() {
    for (hosts, state_after_20_s) in [([1, 2, 3], CsState::Active), ([1, 1, 1], CsState::Inactive)] {
        let mut lone = Lone::start(true);
        let mut stores = 10..;
        let mut join = |host: u8| lone.join_on(host, stores.next().unwrap());
        let late = hosts.map(&mut join);
        let punctual = [4; 9].map(&mut join);
        let beat = |lone: &mut Lone, servers: &[CsId], seconds: u64| {
            for _ in 0..seconds {
                servers.iter().for_each(|cs| drop(lone.beat(*cs)));
                lone.run(1_000);
            }
        };
        beat(&mut lone, &[&late[..], &punctual].concat(), 1);
        let now = Now { mono: Instant(lone.ms * 1_000_000), wall_ns: 0 };
        lone.core.begin_to_lead(now);
        beat(&mut lone, &punctual, 20);
        assert_eq!(late.map(|cs| lone.state(cs)), [state_after_20_s; 3]);
        beat(&mut lone, &punctual, 12);
        assert_eq!(late.map(|cs| lone.state(cs)), [CsState::Inactive; 3]);
        assert_eq!(punctual.map(|cs| lone.state(cs)), [CsState::Active; 9]);
    }
}

/// It died with the last leader.
#[test]
fn a_new_leader_does_not_wait_longer_for_a_chunk_server_that_a_client_misses() {
    let mut lone = Lone::start(true);
    let cs = lone.join();
    lone.beat(cs);
    let client = lone.open_session(HOLDER);
    let (volume, epoch) = lone.hold(client);
    let now = Now { mono: Instant(lone.ms * 1_000_000), wall_ns: 0 };
    lone.core.begin_to_lead(now);
    let request = MdsRequest::ReplicaFailed { volume, epoch, cs, chunks: Vec::new(), answering: Vec::new() };
    lone.call(HOLDER, client, request).unwrap();
    assert_eq!(lone.state(cs), CsState::Active);
    lone.run(5_000);
    assert_eq!(lone.state(cs), CsState::Inactive);
}

#[test]
fn whoever_asks_hears_whether_a_server_reaches_an_address() {
    // No leader is needed for it.
    let mut lone = Lone::start(false);
    let addr = SocketAddr::from(([10, 0, 0, 9], 3001));
    let ask = |lone: &mut Lone| {
        lone.other.clear();
        let number = lone.ask(ADMIN, ClientId(0), MdsRequest::Probe { addr });
        let tried = lone.other.iter().find_map(|effect| match effect {
            NetEffect::Connect { link, addr: to } if *to == addr => Some(*link),
            _ => None,
        });
        (number, tried)
    };
    let closed = |lone: &Lone| -> Vec<LinkId> {
        let link = |effect: &NetEffect| if let NetEffect::Close { link } = effect { Some(*link) } else { None };
        lone.other.iter().filter_map(link).collect()
    };
    let told = |lone: &mut Lone, number: u64| match lone.answers.remove(&(ADMIN, number)) {
        Some(Ok(MdsReply::Probed { failure })) => Some(failure),
        Some(other) => panic!("{other:?}"),
        None => None,
    };
    let (number, Some(link)) = ask(&mut lone) else { panic!("nothing is tried") };
    assert_eq!(told(&mut lone, number), None);
    lone.step(Event::Net(NetEvent::Up { link, peer: NodeId::Cs(CsId(0)), level: Level::CURRENT }));
    assert_eq!(told(&mut lone, number), Some(None));
    assert_eq!((closed(&lone), lone.core.calls.peer(link)), (vec![link], None));

    let (number, Some(link)) = ask(&mut lone) else { panic!("nothing is tried") };
    lone.step(Event::Net(NetEvent::Down { link, reason: "refused".into() }));
    assert_eq!(told(&mut lone, number), Some(Some("refused".to_owned())));

    // Packets that a firewall drops are not answered at all.
    let asked: Vec<_> = (0..100).map(|_| ask(&mut lone)).collect();
    let tried = asked.iter().filter(|(_, link)| link.is_some()).count();
    assert!((1..100).contains(&tried), "{tried} at a time");
    let refused = lone.answers.remove(&(ADMIN, asked[99].0));
    assert!(matches!(refused, Some(Err(MdsError::Unavailable(_)))), "{refused:?}");
    lone.run(1_500);
    assert_eq!(told(&mut lone, asked[0].0), None);
    lone.run(1_000);
    assert_eq!(told(&mut lone, asked[0].0), Some(Some("no answer within 2 s".to_owned())));
    assert_eq!(closed(&lone).len(), tried);
}

#[test]
fn calls_that_are_refused_do_not_fill_the_log() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    for _ in 0..40 {
        let put = MdsRequest::KvPut { key: b"k".to_vec(), value: vec![1; 10_000], expected: Some(7) };
        let refused = lone.call(ADMIN, admin, put);
        assert!(matches!(refused, Err(MdsError::Refused(_))), "{refused:?}");
        lone.run(100);
    }
}

/// Killed when the image was written and before the log was shortened. It is the same after an image came that ends
/// where the log does.
#[test]
fn a_log_full_of_what_the_image_contains_is_shortened_though_nothing_changes() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    for key in 0..8 {
        let put = MdsRequest::KvPut { key: vec![key], value: vec![1; 10_000], expected: None };
        lone.call(ADMIN, admin, put).unwrap();
    }
    let mut log = Vec::new();
    while store(lone.core.meta()).base().mark().index == 0 {
        log.clone_from(&lone.log);
        lone.run(50);
    }
    let base: &dyn std::any::Any = &**store(lone.core.meta()).base();
    let base = base.downcast_ref::<MemBase>().unwrap().reopen();
    let mut again = Lone::new(Formatted { core: MdsCore::new(lone.core.config.clone(), base, Rng::new(1)), log });
    again.step(Event::Start);
    let logged = |lone: &Lone| lone.core.consensus().status().live_bytes;
    assert!(logged(&again) > 80_000);
    again.run(200);
    assert!(logged(&again) < 10_000, "{} bytes stay in the log", logged(&again));
}

#[test]
fn the_lease_of_a_dead_holder_passes_on_at_once_with_its_own_proof_only() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let holder = lone.open_session(HOLDER);
    let cs = lone.join();
    lone.beat(cs);
    let (volume, epoch) = lone.hold(holder);
    let dead = |nonce| MdsRequest::SessionDead { client: holder, nonce };
    assert!(matches!(lone.call(ADMIN, admin, dead(HOLDER.0)), Err(MdsError::Refused(_))), "it is connected");
    lone.step(Event::Net(NetEvent::Down { link: HOLDER, reason: "reset".into() }));
    lone.call(ADMIN, admin, dead(HOLDER.0 + 1)).unwrap();
    assert!(matches!(lone.acquire(ADMIN, admin, volume), Err(MdsError::Held { alive: true, .. })));
    lone.call(ADMIN, admin, dead(HOLDER.0)).unwrap();
    assert_eq!(lone.core.leader_tasks.take_overs(), 1);
    assert_eq!(lone.acquire(ADMIN, admin, volume), Ok(Epoch(epoch.0 + 1)));
}

#[test]
fn a_contested_lease_passes_on_when_its_term_is_over() {
    for is_reset in [true, false] {
        let mut lone = Lone::start(true);
        let admin = lone.open_session(ADMIN);
        let holder = lone.open_session(HOLDER);
        let cs = lone.join();
        lone.beat(cs);
        let (volume, epoch) = lone.hold(holder);
        if is_reset {
            lone.step(Event::Net(NetEvent::Down { link: HOLDER, reason: "reset".into() }));
        }
        for _ in 0..4 {
            lone.call(ADMIN, admin, MdsRequest::SessionContest { client: holder, is_unresponsive: !is_reset }).unwrap();
            lone.beat(cs);
            lone.run(1_000);
            assert!(matches!(lone.acquire(ADMIN, admin, volume), Err(MdsError::Held { .. })));
        }
        let wake = (ADMIN, Push::MapChanged { volume });
        assert!(!lone.pushes.contains(&wake));
        lone.run(100);
        assert!(lone.pushes.contains(&wake), "the waiter is woken");
        assert_eq!(lone.acquire(ADMIN, admin, volume), Ok(Epoch(epoch.0 + 1)));
        assert_eq!(lone.core.leader_tasks.take_overs(), 1);
    }
}

#[test]
fn a_second_backup_waits_until_the_first_has_ended() {
    let mut lone = Lone::start(true);
    let read = |lone: &mut Lone, token: u64, page: u64| {
        lone.run(500);
        match lone.call(ADMIN, ClientId(0), MdsRequest::StatePage { token, page }) {
            Ok(MdsReply::StatePage { pairs, ready, .. }) => ready.then_some(pairs.len()),
            other => panic!("{other:?}"),
        }
    };
    let first_page = |lone: &mut Lone, token: u64| (0..10).find_map(|_| read(lone, token, 0));
    assert!(first_page(&mut lone, 1) > Some(0));
    assert_eq!(first_page(&mut lone, 2), None);
    assert_eq!(read(&mut lone, 1, 1), Some(0));
    assert!(first_page(&mut lone, 2) > Some(0));
}
