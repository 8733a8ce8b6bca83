//! Tests of what keeps the log and the leader's work small in a large cluster.

use super::leader_tests::{ADMIN, HOLDER, Lone, SERVER};
use cairn_types::{ChunkId, ChunkVersion, ClientId, CsId, HostId};
use cairn_wire::mds::replicas::{ReplicaReply, ReplicaRequest};
use cairn_wire::mds::services::{Change, Filter, ServiceReply, ServiceRequest, Transaction, Write};
use cairn_wire::mds::*;
use std::net::SocketAddr;

const END: ChunkId = ChunkId(u64::MAX);
const BOOT: u64 = 5;

fn join(cs: Option<CsId>, number: u8, tier: u8) -> MdsRequest {
    let location = Location { host: HostId([number; 16]), host_name: format!("h{number}"), ..Location::default() };
    let (store, addr) = ([number; 16], SocketAddr::from(([127, 0, 0, 1], number.into())));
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
    let (cs, holder) = (lone.join(), lone.open_session(HOLDER));
    lone.beat(cs);
    let (volume, epoch) = lone.hold(holder);
    lone.call(HOLDER, holder, MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![1, 2] }).unwrap();
    let (after, upto, equal) = (ChunkId(0), END, (ReplicaReply::Compared { upto: END }, 0));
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
    let (stats, done) =
        (CsStats::default(), vec![OrderDone::new(ChunkId(3), ChunkVersion(1), OrderKind::Delete, None)]);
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
    let (replaced, calls) = (mark(servers[0], 7), servers[1..].iter().map(|cs| mark(*cs, BOOT)).collect::<Vec<_>>());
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
    let (changes, missed) = (vec![(position, Change::Key("a/1".to_owned()))], false);
    assert_eq!(lone.answers[&waiting], Ok(MdsReply::Service(ServiceReply::Changes { position, changes, missed })));
    assert!(matches!(lone.call(HOLDER, ClientId(0), watch(position, 33)), Err(MdsError::Invalid(_))));
}
