//! Tests of what keeps the log and the leader's work small in a large cluster.

use super::leader_tests::{ADMIN, HOLDER, Lone, SERVER};
use cairn_consensus::{Initial, Member};
use cairn_types::{ChunkId, ChunkVersion, ClientId, CsId, HostId, MdsId};
use cairn_wire::mds::replicas::{ReplicaReply, ReplicaRequest};
use cairn_wire::mds::services::{Change, Filter, ServiceReply, ServiceRequest, Transaction, Write};
use cairn_wire::mds::*;
use std::net::SocketAddr;

const END: ChunkId = ChunkId(u64::MAX);
const BOOT: u64 = 5;

fn join(cs: Option<CsId>, number: u8, tier: u8) -> MdsRequest {
    let location = Location { host: HostId([number; 16]), host_name: format!("h{number}"), ..Location::default() };
    let store = [number; 16];
    let addr = SocketAddr::from(([127, 0, 0, 1], number.into()));
    let server = CsProfile { cs, store, addr, location, tier, capacity: 1 << 40, repository: String::new() };
    MdsRequest::CsJoin { server, lineage: Lineage { boot: BOOT, ..Lineage::default() } }
}

impl Lone {
    /// The answer to a call of a chunk server, and the commits that it took.
    fn counted(&mut self, request: MdsRequest) -> (Result<MdsReply, MdsError>, u64) {
        let before = self.core.work().commits;
        (self.call(SERVER, ClientId(0), request), self.core.work().commits - before)
    }

    fn replicas(&mut self, request: ReplicaRequest) -> (ReplicaReply, u64) {
        match self.counted(MdsRequest::Replicas(request)) {
            (Ok(MdsReply::Replicas(reply)), commits) => (reply, commits),
            other => panic!("{other:?}"),
        }
    }

    fn joined(&mut self, number: u8) -> CsId {
        match self.call(SERVER, ClientId(0), join(None, number, 0)) {
            Ok(MdsReply::CsRegistered { cs, .. }) => cs,
            other => panic!("{other:?}"),
        }
    }
}

fn reports(ids: &[u64]) -> Vec<ChunkReport> {
    ids.iter().map(|id| ChunkReport { chunk: ChunkId(*id), version: ChunkVersion(1) }).collect()
}

#[test]
fn only_what_differs_enters_the_log() {
    let mut lone = Lone::start(true);
    let cs = lone.join();
    let holder = lone.open_session(HOLDER);
    lone.beat(cs);
    let (volume, epoch) = lone.hold(holder);
    lone.call(HOLDER, holder, MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![1, 2] }).unwrap();
    let after = ChunkId(0);
    let upto = END;
    let equal = (ReplicaReply::Compared { upto: END }, 0);
    let digest =
        |ids: &[u64]| ReplicaRequest::Digest { cs, after, upto, digest: ids.iter().map(|id| ChunkId(*id)).collect() };
    let list = |ids: &[u64]| ReplicaRequest::List { cs, after, upto, chunks: reports(ids) };
    let told =
        |ids: &[u64]| ReplicaRequest::Differences { cs, boot: BOOT, upto, present: reports(ids), missing: vec![] };
    let suspects =
        |ids: &[u64]| (ReplicaReply::Suspects { upto, chunks: ids.iter().map(|id| ChunkId(*id)).collect() }, 0);
    assert_eq!(lone.replicas(digest(&[1, 2, 3])), equal);
    for other in [&[1, 2][..], &[1, 2, 4], &[1, 2, 3, 4]] {
        assert_eq!(lone.replicas(digest(other)), (ReplicaReply::Differs, 0));
    }
    assert_eq!(lone.replicas(list(&[1, 2])), suspects(&[1, 2]), "the third was never created");
    assert_eq!(lone.replicas(told(&[1, 2])).1, 1);
    assert_eq!((lone.replicas(list(&[1, 2])), lone.core.meta().chunk_counts().void), (equal.clone(), 1));

    // An orphan is news until it is ordered to go.
    lone.call(HOLDER, holder, MdsRequest::ChunkDrop { volume, epoch, index: 2, count: 1 }).unwrap();
    let stats = CsStats::default();
    let done = vec![OrderDone::new(ChunkId(3), ChunkVersion(1), OrderKind::Delete, None)];
    lone.counted(MdsRequest::CsHeartbeat { cs, boot: BOOT, stats, done, damaged: vec![], failed: None }).0.unwrap();
    assert_eq!(lone.replicas(list(&[1, 2, 3])), suspects(&[3]));
    lone.replicas(told(&[3]));
    assert_eq!((lone.replicas(list(&[1, 2, 3])), lone.core.meta().chunk_counts().deleting), (equal, 1));

    assert!(matches!(lone.counted(MdsRequest::Replicas(list(&[2, 1]))), (Err(MdsError::Invalid(_)), 0)));
    let over_another_link = lone.call(ADMIN, ClientId(0), MdsRequest::Replicas(told(&[1])));
    assert!(matches!(over_another_link, Err(MdsError::Unavailable(_))), "{over_another_link:?}");
}

#[test]
fn a_registration_enters_the_log_only_when_it_changes_something() {
    let mut lone = Lone::start(true);
    let cs = lone.joined(1);
    assert!(matches!(lone.counted(join(Some(cs), 1, 0)), (Ok(MdsReply::CsRegistered { .. }), 0)));
    assert!(matches!(lone.counted(join(Some(cs), 1, 2)), (Ok(MdsReply::CsRegistered { .. }), 1)), "another tier");
    lone.run(9_000);
    assert!(matches!(lone.counted(join(Some(cs), 1, 2)), (Ok(MdsReply::CsRegistered { .. }), 1)), "it was inactive");
}

#[test]
fn many_servers_cause_one_push_and_their_marks_one_commit() {
    let mut lone = Lone::start(true);
    lone.open_session(ADMIN);
    let servers: Vec<CsId> = (1..=50).map(|number| lone.joined(number)).collect();
    lone.run(1_000);
    let pushes = lone.pushes.iter().filter(|push| **push == (ADMIN, Push::TopologyChanged)).count();
    assert_eq!(pushes, 2, "the first change at once, and the others together");
    let before = lone.core.work().commits;
    let mut mark = |cs, boot| lone.ask(SERVER, ClientId(0), MdsRequest::CsDurable { cs, boot, durable: 9 });
    let replaced = mark(servers[0], 7);
    let calls = servers[1..].iter().map(|cs| mark(*cs, BOOT)).collect::<Vec<_>>();
    lone.run(200);
    assert!(lone.core.work().commits - before <= 2, "the marks, and perhaps a tick");
    assert!(calls.iter().all(|call| lone.answers[&(SERVER, *call)] == Ok(MdsReply::Done)));
    assert!(lone.answers[&(SERVER, replaced)].is_err());
    let MdsRequest::CsJoin { server, .. } = join(Some(servers[1]), 2, 0) else { unreachable!() };
    let lineage = Lineage { generation: 1, previous: 0, nonce: 1, boot: 7, recovered: 8 };
    let older_copy = lone.call(SERVER, ClientId(0), MdsRequest::CsJoin { server, lineage });
    assert!(matches!(older_copy, Ok(MdsReply::CsTurnedAway { .. })), "{older_copy:?}");
}

#[test]
fn a_subscriber_is_woken_only_by_what_it_waits_for() {
    let mut lone = Lone::start(true);
    let admin = lone.open_session(ADMIN);
    let watch = |after, count| {
        let filter = Filter { prefixes: vec!["a/".to_owned(); count], ..Filter::default() };
        MdsRequest::Service(ServiceRequest::Watch { after, filter })
    };
    let put = |key: &str| {
        let writes = vec![Write::Put { key: key.to_owned(), value: Vec::new(), ephemeral: false }];
        MdsRequest::Service(ServiceRequest::Commit(Transaction { writes, ..Transaction::default() }))
    };
    let waiting = (HOLDER, lone.ask(HOLDER, ClientId(0), watch(lone.core.applied(), 1)));
    lone.call(ADMIN, admin, put("b/1")).unwrap();
    assert_eq!(lone.answers.get(&waiting), None);
    lone.call(ADMIN, admin, put("a/1")).unwrap();
    let position = lone.core.applied();
    let changes = vec![(position, Change::Key("a/1".to_owned()))];
    let missed = false;
    assert_eq!(lone.answers[&waiting], Ok(MdsReply::Service(ServiceReply::Changes { position, changes, missed })));
    assert!(matches!(lone.call(HOLDER, ClientId(0), watch(position, 33)), Err(MdsError::Invalid(_))));
}

impl Lone {
    fn stat(&mut self) -> Box<ClusterStat> {
        let Ok(MdsReply::Stat(stat)) = self.call(ADMIN, ClientId(0), MdsRequest::Stat) else { panic!("no summary") };
        stat
    }

    /// Time passes, in which these servers and this session show that they run.
    fn run_with(&mut self, seconds: u64, servers: &[CsId], session: ClientId) {
        for _ in 0..seconds {
            servers.iter().for_each(|cs| self.beat_as_new(*cs));
            self.call(HOLDER, session, MdsRequest::SessionRenew).unwrap();
            self.run(1_000);
        }
    }

    fn beat_as_new(&mut self, cs: CsId) {
        let stats = CsStats { capacity: 1 << 50, ..CsStats::default() };
        let done = Vec::new();
        self.ask(
            SERVER,
            ClientId(0),
            MdsRequest::CsHeartbeat { cs, boot: BOOT, stats, done, damaged: vec![], failed: None },
        );
    }

    /// Six servers with a volume of this many chunks, and its holder.
    fn with_chunks(count: u64) -> (Self, Vec<CsId>, ClientId) {
        let mut lone = Lone::new(super::tests::server_of(
            1,
            16 << 20,
            true,
            &Initial::Bootstrap { voters: vec![Member { id: MdsId(1), instance: 101 }] },
        ));
        lone.begin();
        let servers: Vec<CsId> = (1..=6).map(|number| lone.joined(number)).collect();
        let holder = lone.open_session(HOLDER);
        lone.run_with(1, &servers, holder);
        let create =
            MdsRequest::VolumeCreate { name: "disk".to_owned(), size: 1 << 42, options: VolumeOptions::default() };
        let Ok(MdsReply::Volume(VolumeInfo { volume, .. })) = lone.call(HOLDER, holder, create) else {
            panic!("no volume")
        };
        let epoch = lone.acquire(HOLDER, holder, volume).unwrap();
        for indexes in (1..=count).collect::<Vec<_>>().chunks(ALLOCATE_MAX) {
            lone.call(HOLDER, holder, MdsRequest::ChunkAllocate { volume, epoch, indexes: indexes.to_vec() }).unwrap();
        }
        lone.run_with(2, &servers, holder);
        (lone, servers, holder)
    }
}

#[test]
fn stat_is_right_before_the_chunks_of_servers_that_went_are_rewritten() {
    let (mut lone, servers, holder) = Lone::with_chunks(12_000);
    lone.run_with(2, &servers[..4], holder);
    while lone.core.meta().servers().filter(|(_, state)| !state.serves()).count() < 2 {
        servers[..4].iter().for_each(|cs| lone.beat_as_new(*cs));
        lone.run(50);
    }
    let shown = lone.stat();
    let recorded = lone.core.meta().chunk_counts();
    assert!(!shown.counting && shown.chunks.standby > 2 * recorded.standby, "{:?} {recorded:?}", shown.chunks);
    lone.core.meta().check();
    lone.run_with(12, &servers[..4], holder);
    assert_eq!(lone.core.meta().chunk_counts(), shown.chunks);
    assert!(shown.chunks.blocked > 0 && shown.chunks.healthy > 0);
}

#[test]
fn only_the_servers_that_changed_are_fetched() {
    let (mut lone, servers, holder) = Lone::with_chunks(1);
    let since = |lone: &mut Lone, revision| match lone.call(ADMIN, ClientId(0), MdsRequest::TopologySince { revision })
    {
        Ok(MdsReply::Topology { revision, cs, .. }) => (revision, cs.iter().map(|info| info.cs).collect::<Vec<_>>()),
        other => panic!("{other:?}"),
    };
    let (revision, all) = since(&mut lone, 0);
    assert_eq!((all, since(&mut lone, revision).1), (servers.clone(), Vec::new()));
    lone.run_with(6, &servers[1..], holder);
    assert_eq!(since(&mut lone, revision).1, servers[..1]);
    assert_eq!(since(&mut lone, revision + 100).1, servers, "of another past");
}

#[test]
fn pings_and_renewals_pass_what_waits_to_be_applied() {
    let (mut lone, _, holder) = Lone::with_chunks(1);
    let put = |number: u32| MdsRequest::KvPut { key: number.to_be_bytes().into(), value: Vec::new(), expected: None };
    let last = lone.ask_together(HOLDER, holder, (0..3000).map(put));
    let renewal = lone.call(HOLDER, holder, MdsRequest::SessionRenew);
    let Ok(MdsReply::MdsStatus { committed, applied, .. }) = lone.call(SERVER, ClientId(0), MdsRequest::MdsStatus)
    else {
        panic!("no status")
    };
    assert!(renewal == Ok(MdsReply::Done) && applied + 100 < committed, "{renewal:?} at {applied} of {committed}");
    let read = lone.ask(ADMIN, ClientId(0), MdsRequest::ConfigList);
    assert!(!lone.answers.contains_key(&(ADMIN, read)), "a read waits");
    lone.run(1_000);
    assert!(lone.answers.contains_key(&(HOLDER, last)) && lone.answers.contains_key(&(ADMIN, read)));
}

#[test]
fn mass_silence_is_told_once_and_believed_after_thirty_seconds() {
    let (mut lone, servers, holder) = Lone::with_chunks(1);
    let down = |stat: &ClusterStat| stat.cs.iter().filter(|info| !info.state.serves()).count();
    lone.run_with(30, &servers[..2], holder);
    let stat = lone.stat();
    assert_eq!((down(&stat), stat.health), (0, ClusterHealth::Unknown));
    lone.run_with(10, &servers[..2], holder);
    let stat = lone.stat();
    assert_eq!((down(&stat), stat.health), (4, ClusterHealth::Degraded));
    let events = lone.call(ADMIN, ClientId(0), MdsRequest::Events { after: 0, limit: 1000 });
    let Ok(MdsReply::Events(events)) = events else { panic!("no events") };
    assert_eq!(events.iter().filter(|event| event.code == "MDS-4017").count(), 1);
}
