//! What happens when there is more to do than one command does: who gets his turn.

use crate::support::{SECOND, World};
use cairn_meta::Command;
use cairn_types::{ChunkId, ClientId, CsId, Epoch, InodeId, Redundancy, VolumeId};
use cairn_wire::mds::*;

/// A volume on some servers, of which a megabyte is a chunk, held by a session.
struct Full {
    world: World,
    servers: Vec<CsId>,
    session: ClientId,
    volume: VolumeId,
    epoch: Epoch,
}

impl Full {
    fn new(hosts: u8, copies: (u8, u8), chunks: u64) -> Self {
        let mut world = World::new();
        let servers = (0..hosts).map(|host| world.server(host, 1 << 50)).collect();
        let session = world.session();
        let redundancy = Some(Redundancy::new(copies.0, copies.1).unwrap());
        let options = VolumeOptions { chunk_size: Some(1 << 20), redundancy, ..VolumeOptions::default() };
        let volume = world.volume(session, "v", options).volume;
        let epoch = world.acquire(session, volume, LeaseMode::Exclusive).unwrap().epoch;
        let mut full = Full { world, servers, session, volume, epoch };
        full.allocate(0..chunks);
        full
    }

    fn allocate(&mut self, indexes: std::ops::Range<u64>) {
        for first in indexes.clone().step_by(ALLOCATE_MAX) {
            let indexes = (first..indexes.end.min(first + ALLOCATE_MAX as u64)).collect();
            let request = MdsRequest::ChunkAllocate { volume: self.volume, epoch: self.epoch, indexes };
            self.world.call(self.session, request).unwrap();
        }
    }

    /// A server does not answer the holder, and all others do.
    fn failed(&self, cs: CsId) -> MdsRequest {
        let answering = self.servers.iter().copied().filter(|other| *other != cs).collect();
        MdsRequest::ReplicaFailed { volume: self.volume, epoch: self.epoch, cs, chunks: Vec::new(), answering }
    }

    fn silence(&mut self, cs: CsId, state: CsState) {
        let wall_ns = self.world.wall_ns;
        self.world.command(Command::CsSilent { cs, state, wall_ns }).unwrap();
    }

    fn entries(&self) -> Vec<ChunkEntry> {
        let mut entries: Vec<ChunkEntry> = Vec::new();
        loop {
            let index = entries.last().map_or(0, |entry| entry.index + 1);
            let request = MdsRequest::ChunkMap { volume: self.volume, index, limit: u32::MAX };
            match self.world.meta.query(&request) {
                Ok(MdsReply::Chunks(more)) if more.is_empty() => return entries,
                Ok(MdsReply::Chunks(more)) => entries.extend(more),
                other => panic!("{other:?}"),
            }
        }
    }

    fn copies(&self, cs: CsId) -> u64 {
        self.entries().iter().filter(|entry| entry.replicas.iter().any(|replica| replica.cs == cs)).count() as u64
    }
}

#[test]
fn a_server_that_comes_and_goes_does_not_hold_up_the_look_at_the_chunks_of_others() {
    let mut full = Full::new(4, (3, 2), 6_000);
    let restless = full.servers[0];
    let dead = full.servers[1];
    let lost = full.copies(dead);
    assert!(full.copies(restless) > 4_000 && lost > 4_000);
    full.silence(dead, CsState::Inactive);
    full.silence(dead, CsState::Offline);
    for _ in 0..10 {
        full.silence(restless, CsState::Inactive);
        full.world.tick(SECOND / 10);
        full.world.heartbeat(restless, 1 << 50, 0, Vec::new());
    }
    let counts = full.world.meta.chunk_counts();
    assert_eq!(counts.blocked + counts.urgent + counts.degraded, lost, "{counts:?}");
}

#[test]
fn chunks_that_cannot_be_helped_leave_others_their_turn() {
    let mut full = Full::new(3, (3, 3), 5_000);
    let other = full.world.volume(full.session, "w", VolumeOptions::default()).volume;
    let epoch = full.world.acquire(full.session, other, LeaseMode::Exclusive).unwrap().epoch;
    full.world.call(full.session, MdsRequest::ChunkAllocate { volume: other, epoch, indexes: vec![0, 1] }).unwrap();
    // All others wait for a third server, and each of them is looked at from time to time.
    full.silence(full.servers[0], CsState::Inactive);
    full.silence(full.servers[0], CsState::Offline);
    (0..20).for_each(|_| full.world.tick(10 * SECOND));
    assert_eq!(full.world.meta.chunk_counts().blocked, 5_000);
    let pairs = vec![("replicas".to_owned(), "2".to_owned())];
    full.world.call(full.session, MdsRequest::AttributesSet { inode: InodeId(other.0), pairs }).unwrap();
    (0..2).for_each(|_| full.world.tick(10 * SECOND));
    let replicas: Vec<usize> = full.world.chunks(other).iter().map(|entry| entry.replicas.len()).collect();
    assert_eq!(replicas, [2, 2], "what two chunks need takes nothing but a look");
    full.world.meta.check();
}

#[test]
fn copies_are_made_before_thousands_are_deleted() {
    let mut full = Full::new(3, (3, 2), 1_000);
    let volume = full.volume;
    let epoch = full.epoch;
    let cs = full.servers[1];
    full.world.call(full.session, MdsRequest::ChunkDrop { volume, epoch, index: 0, count: 1_000 }).unwrap();
    full.allocate(2_000..2_003);
    let chunk = full.entries()[0].chunk;
    full.world
        .call(full.session, MdsRequest::ReplicaFailed { volume, epoch, cs, chunks: vec![chunk], answering: Vec::new() })
        .unwrap();
    full.world.tick(SECOND);
    let kinds = |full: &Full, cs: CsId| {
        let orders = full.world.meta.orders_for(cs, ORDERS_MAX);
        let count = |is: fn(&CsOrder) -> bool| orders.iter().filter(|order| is(order)).count();
        let rebuilds = count(|order| matches!(order, CsOrder::Rebuild { .. }));
        let raises = count(|order| matches!(order, CsOrder::Raise { .. }));
        (rebuilds, raises, count(|order| matches!(order, CsOrder::Delete { .. })))
    };
    assert_eq!(kinds(&full, cs), (1, 0, ORDERS_MAX - 1));
    assert_eq!(kinds(&full, full.servers[0]), (0, 1, ORDERS_MAX - 1));
    // The same after a start.
    let wall_ns = full.world.wall_ns;
    let kv = full.world.meta.into_kv();
    let world = World::resume(kv, wall_ns);
    full = Full { world, ..full };
    assert_eq!(kinds(&full, cs), (1, 0, ORDERS_MAX - 1));
    assert_eq!(full.world.meta.orders_for(cs, usize::MAX).len(), 1_001);
}

/// The copies a server is to make, as it is told, with their priorities.
fn copies_to_make(world: &World, cs: CsId) -> Vec<(u8, ChunkId)> {
    let copy = |order: CsOrder| match order {
        CsOrder::Rebuild { entry, priority, .. } => Some((priority, entry.chunk)),
        _ => None,
    };
    world.meta.orders_for(cs, ORDERS_MAX).into_iter().filter_map(copy).collect()
}

/// Its deletion was due, but there is more to look at first than one tick does.
#[test]
fn a_stale_copy_is_freshened_when_a_server_of_the_set_has_just_failed() {
    let mut full = Full::new(3, (3, 2), 6_000);
    let session = full.session;
    let dead = full.servers[0];
    let returned = full.servers[2];
    let redundancy = Some(Redundancy::new(3, 2).unwrap());
    let volume = full.world.volume(session, "w", VolumeOptions { redundancy, ..VolumeOptions::default() }).volume;
    let epoch = full.world.acquire(session, volume, LeaseMode::Exclusive).unwrap().epoch;
    full.world.call(session, MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![0] }).unwrap();
    let chunk = full.world.chunks(volume)[0].chunk;
    let hold = |full: &mut Full, value: &str| {
        let pairs = vec![("mds.recovery.hold".to_owned(), value.to_owned())];
        full.world.call(session, MdsRequest::ConfigSet { pairs }).unwrap();
    };
    hold(&mut full, "1");
    let failed = MdsRequest::ReplicaFailed { volume, epoch, cs: returned, chunks: vec![chunk], answering: Vec::new() };
    full.world.call(session, failed).unwrap();
    let pairs = vec![("replicas".to_owned(), "2:1".to_owned())];
    full.world.call(session, MdsRequest::AttributesSet { inode: InodeId(volume.0), pairs }).unwrap();
    (0..3).for_each(|_| full.world.tick(10 * SECOND));
    hold(&mut full, "0");
    full.silence(dead, CsState::Offline);
    full.world.tick(10 * SECOND);
    let copies = copies_to_make(&full.world, returned);
    assert!(copies.iter().any(|(_, copied)| *copied == chunk), "{copies:?}");
    full.world.meta.check();
}

#[test]
fn copies_are_ordered_by_how_badly_off_their_chunks_are() {
    let mut world = World::new();
    let whole = world.server(0, 1 << 50);
    let session = world.session();
    let one_chunk = |world: &mut World, name: &str, copies: (u8, u8)| {
        let redundancy = Some(Redundancy::new(copies.0, copies.1).unwrap());
        let volume = world.volume(session, name, VolumeOptions { redundancy, ..VolumeOptions::default() }).volume;
        let epoch = world.acquire(session, volume, LeaseMode::Exclusive).unwrap().epoch;
        world.call(session, MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![0] }).unwrap();
        (volume, epoch, world.chunks(volume)[0].chunk)
    };
    let moved = one_chunk(&mut world, "moved", (1, 1));
    let lost = world.server(1, 1 << 50);
    let degraded = one_chunk(&mut world, "degraded", (2, 1));
    let urgent = one_chunk(&mut world, "urgent", (2, 1));
    let blocked = one_chunk(&mut world, "blocked", (2, 2));
    // Of one chunk the lost server has a stale copy.
    let (volume, epoch, chunk) = urgent;
    let failed = MdsRequest::ReplicaFailed { volume, epoch, cs: lost, chunks: vec![chunk], answering: Vec::new() };
    world.call(session, failed).unwrap();
    let wall_ns = world.wall_ns;
    world.command(Command::CsSilent { cs: lost, state: CsState::Offline, wall_ns }).unwrap();
    let target = world.server(2, 1 << 50);
    let (volume, epoch, chunk) = moved;
    world.call(session, MdsRequest::ReplicaFull { volume, epoch, cs: whole, chunk }).unwrap();
    world.tick(5 * SECOND);
    let all = [(PRIORITY_BLOCKED, blocked.2), (1, urgent.2), (2, degraded.2), (3, moved.2)];
    assert_eq!(copies_to_make(&world, target), all);
    world.meta.check();
}

#[test]
fn copies_that_writes_wait_for_find_places_where_others_find_none() {
    let mut full = Full::new(2, (2, 1), 30);
    let pairs = vec![("mds.wd.rebuilds_per_cs".to_owned(), "1".to_owned())];
    full.world.call(full.session, MdsRequest::ConfigSet { pairs }).unwrap();
    full.silence(full.servers[1], CsState::Offline);
    let target = full.world.server(2, 1 << 50);
    let run = |full: &mut Full| -> Vec<u8> {
        (0..5).for_each(|_| full.world.tick(SECOND));
        copies_to_make(&full.world, target).into_iter().map(|(priority, _)| priority).collect()
    };
    assert_eq!(run(&mut full), [2]);
    let pairs = vec![("replicas".to_owned(), "2:2".to_owned())];
    full.world.call(full.session, MdsRequest::AttributesSet { inode: InodeId(full.volume.0), pairs }).unwrap();
    assert_eq!(run(&mut full), [PRIORITY_BLOCKED; 9], "eight more, and the one before is as urgent by now");
    full.world.meta.check();
}

fn is_early(answer: &Result<MdsReply, MdsError>) -> bool {
    matches!(answer, Err(MdsError::Unavailable(_)))
}

#[test]
fn a_server_is_taken_out_of_a_large_volume_in_steps_and_the_holder_hears_of_it_when_all_is_done() {
    const CHUNKS: u64 = 30_000;
    let mut full = Full::new(3, (3, 2), CHUNKS);
    let volume = full.volume;
    let epoch = full.epoch;
    let cs = full.servers[2];
    let call = full.world.envelope(full.session, full.failed(cs));
    assert!(is_early(&full.world.send(call.clone())));
    let left = full.copies(cs);
    assert!(left > 0 && left < CHUNKS, "{left}");
    full.world.meta.check();
    full.world.tick(SECOND / 10);
    assert!(full.copies(cs) < left && full.world.meta.has_work(), "it goes on by itself");
    while full.copies(cs) > 0 {
        full.world.tick(SECOND / 10);
    }
    assert!(matches!(full.world.send(call), Ok(MdsReply::Excluded { needed, .. }) if needed.is_empty()));
    full.world.meta.check();
    // A holder that never asks again leaves nothing behind.
    assert!(is_early(&full.world.call(full.session, full.failed(full.servers[1]))));
    full.world.call(full.session, MdsRequest::LeaseRelease { leases: vec![(volume, epoch)] }).unwrap();
    full.world.tick(SECOND / 10);
    assert_eq!(full.world.meta.kv().scan(b"S", b"T", 1), []);
}

/// What is known of the first one changes with a call that is refused, as it is too much for one command itself.
#[test]
fn a_second_server_that_fails_while_the_first_is_taken_out_is_taken_out_as_well() {
    let mut full = Full::new(3, (3, 2), 30_000);
    let first = full.world.envelope(full.session, full.failed(full.servers[2]));
    let second = full.world.envelope(full.session, full.failed(full.servers[1]));
    let second = Call { acknowledged: first.acknowledged, ..second };
    assert!(is_early(&full.world.send(first.clone())));
    assert!(is_early(&full.world.send(second.clone())));
    full.world.meta.check();
    (0..5).for_each(|_| full.world.tick(SECOND / 10));
    for call in [first, second] {
        assert!(matches!(full.world.send(call), Ok(MdsReply::Excluded { needed, .. }) if needed.is_empty()));
    }
    full.world.meta.check();
}

#[test]
fn a_server_with_all_the_last_copies_of_a_large_volume_stays_and_the_holder_hears_of_it() {
    let mut full = Full::new(1, (1, 1), 40_000);
    let cs = full.servers[0];
    let call = full.world.envelope(full.session, full.failed(cs));
    let answers: Vec<_> = (0..4).map(|_| full.world.send(call.clone())).collect();
    assert!(is_early(&answers[0]), "{:?}", answers[0]);
    assert!(matches!(&answers[3], Ok(MdsReply::Excluded { needed, .. }) if *needed == [cs]), "{:?}", answers[3]);
    assert_eq!(full.copies(cs), 40_000);
}

#[test]
fn what_removing_a_server_with_many_copies_would_lose_is_found_out_in_steps() {
    const CHUNKS: u64 = 40_000;
    let mut full = Full::new(4, (2, 1), CHUNKS);
    let cs = full.servers[0];
    let copies = full.copies(cs);
    assert!(copies > 18_000);
    let remove = |cs| MdsRequest::CsRemove { cs, force: true, cancel: false };
    full.silence(cs, CsState::Offline);
    full.world.settle();
    assert!(is_early(&full.world.call(full.session, remove(cs))));
    // Another server goes before the answer: what was found before is not true any more.
    for other in 1..4 {
        full.silence(full.servers[other], CsState::Offline);
    }
    assert!(is_early(&full.world.call(full.session, remove(cs))));
    full.world.tick(SECOND / 10);
    let refused = full.world.call(full.session, remove(cs)).unwrap_err().to_string();
    assert!(refused.contains(&format!("{copies} of volume v")), "{refused}");
    for other in 1..4 {
        full.world.heartbeat(full.servers[other], 1 << 50, 0, Vec::new());
    }
    assert!(is_early(&full.world.call(full.session, remove(cs))));
    full.world.tick(SECOND / 10);
    full.world.call(full.session, remove(cs)).unwrap();
    full.world.settle();
    assert_eq!(full.copies(cs), 0);
    full.world.meta.check();
}

/// The only other copies are there while some of the chunks are looked at, and then they are not.
#[test]
fn what_happens_while_it_is_found_out_what_would_be_lost_counts() {
    let mut full = Full::new(4, (2, 1), 40_000);
    let cs = full.servers[0];
    let other = full.servers[1];
    let is_shared = |entry: &&ChunkEntry| entry.replicas.iter().all(|replica| [cs, other].contains(&replica.cs));
    let entries = full.entries();
    let shared: Vec<ChunkId> = entries.iter().filter(is_shared).map(|entry| entry.chunk).collect();
    let remove =
        |full: &mut Full| full.world.call(full.session, MdsRequest::CsRemove { cs, force: true, cancel: false });
    let refused = |full: &mut Full| {
        full.world.tick(SECOND / 10);
        remove(full).unwrap_err().to_string()
    };
    full.silence(cs, CsState::Offline);
    assert!(is_early(&remove(&mut full)));
    let stats = CsStats { capacity: 1 << 50, ..CsStats::default() };
    let damaged = vec![(shared[0], 3)];
    let beat = MdsRequest::CsHeartbeat { cs: other, boot: 1, stats, done: Vec::new(), damaged, failed: None };
    full.world.call(ClientId(0), beat).unwrap();
    assert!(is_early(&remove(&mut full)), "all is looked at anew");
    let why = refused(&mut full);
    assert!(why.contains(" 1 of volume v"), "{why}");
    // The other server is away at first, back for a moment, and away again.
    full.silence(other, CsState::Offline);
    assert!(is_early(&remove(&mut full)));
    full.world.heartbeat(other, 1 << 50, 0, Vec::new());
    full.world.tick(SECOND / 10);
    full.silence(other, CsState::Offline);
    assert!(is_early(&remove(&mut full)), "all is looked at anew");
    let why = refused(&mut full);
    assert!(why.contains(&format!(" {} of volume v", shared.len())), "{why}");
}

#[test]
fn fences_are_looked_for_in_steps() {
    let mut full = Full::new(3, (3, 2), 1);
    let request = |name: u32| MdsRequest::Create {
        parent: InodeId::ROOT,
        name: name.to_string().into_bytes(),
        kind: InodeKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        rdev: 0,
        lease: true,
    };
    (0..1_000).for_each(|name| drop(full.world.call(full.session, request(name)).unwrap()));
    let fences = |after| full.world.meta.fences(full.session, full.servers[0], after, 600);
    let (found, last) = fences(VolumeId(0));
    assert_eq!(found, [(full.volume, Epoch(full.epoch.0 + 1))]);
    let (found, last) = fences(last.expect("there are more"));
    assert_eq!((found, last), (Vec::new(), None));
}

#[test]
fn answers_that_nobody_acknowledges_are_kept_up_to_a_size() {
    let mut full = Full::new(3, (3, 2), 4096);
    let volume = full.volume;
    let epoch = full.epoch;
    let cs = full.servers[0];
    let chunks: Vec<_> = full.entries().iter().map(|entry| entry.chunk).collect();
    let mut next = || {
        let chunks = chunks.clone();
        full.world
            .envelope(full.session, MdsRequest::ReplicaFailed { volume, epoch, cs, chunks, answering: Vec::new() })
    };
    let calls: Vec<Call> = (0..20).map(|_| next()).collect();
    let known = calls[0].acknowledged;
    let unread = |call: &Call| Call { acknowledged: known, ..call.clone() };
    let refused = calls.iter().position(|call| is_early(&full.world.send(unread(call)))).expect("not all are kept");
    assert!((2..19).contains(&refused), "{refused}");
    assert!(full.world.send(unread(&calls[0])).is_ok(), "the answer is still known");
    assert!(full.world.send(calls[refused].clone()).is_ok(), "it acknowledges the others");
}
