//! Everything but the chunk servers is lost at a random moment: what was acknowledged is found again, and nothing a
//! server holds goes before an operator said so.

use crate::misc::with_small_chunks;
use crate::repair::{Cluster, filled};
use crate::support::{SECOND, World, addr};
use cairn_meta::MemKv;
use cairn_meta::recover::{FoundCopy, Listing, Options, Problem, RecoverError, Report, recover};
use cairn_stdx::Rng;
use cairn_types::{
    ChunkId, ChunkVersion, ClientId, ClusterId, CsId, Duration, Epoch, HostId, InodeId, MdsId, Timestamp, VolumeId,
};
use cairn_wire::mds::*;
use std::collections::BTreeSet;

const BLOCKS: u32 = 256;

pub fn options() -> Options {
    Options {
        name: "stor1".into(),
        addr: addr(9),
        repository: "/new".into(),
        redundancy: None,
        block_volumes: BTreeSet::new(),
        all_block_volumes: false,
        last_index: 0,
        sizes: Default::default(),
        records: Vec::new(),
        removed: BTreeSet::new(),
        wall_ns: Timestamp::from_secs(5_000),
    }
}

pub fn listing(cs: CsId) -> Listing {
    Listing {
        cluster: ClusterId([7; 16]),
        cs: Some(cs),
        store: [40 + (cs.0 - 1025) as u8; 16],
        disk: Some(0),
        host: HostId([cs.0 as u8; 16]),
        tier: 0,
        repository: format!("/cs{}", cs.0),
        capacity: 1 << 40,
        used: 1 << 30,
        epochs: Vec::new(),
        copies: Vec::new(),
        mentioned: Vec::new(),
        disks: Vec::new(),
        start: None,
    }
}

pub fn copy(chunk: u64, volume: VolumeId, index: u64, version: u64) -> FoundCopy {
    FoundCopy {
        chunk: ChunkId(chunk),
        volume,
        index,
        version: ChunkVersion(version),
        block_count: BLOCKS,
        mapped_blocks: 3,
        end_block: Some(7),
        whole: true,
        set_version: ChunkVersion(0),
        replicas: Vec::new(),
        lost: None,
    }
}

/// What `cairn cs scan` would find.
fn listings(cluster: &Cluster) -> Vec<Listing> {
    let found = |(cs, server): (&CsId, &crate::repair::Server)| {
        let copies = server.copies.iter().map(|(chunk, copy)| {
            let (set_version, replicas) = cluster.told.get(&(*cs, *chunk)).cloned().unwrap_or_default();
            FoundCopy {
                chunk: *chunk,
                volume: cluster.volume,
                index: cluster.indexes[chunk],
                version: copy.version,
                block_count: BLOCKS,
                mapped_blocks: 1,
                end_block: Some(1),
                whole: !copy.rebuilding,
                set_version,
                replicas,
                lost: None,
            }
        });
        Listing { copies: copies.collect(), epochs: vec![(cluster.volume, cluster.epoch)], ..listing(*cs) }
    };
    cluster.servers.iter().map(found).collect()
}

fn state(world: &mut World) -> MemKv {
    world.meta.checkpoint();
    world.meta.image_page(None, usize::MAX).into_iter().collect()
}

fn must(options: &Options, listings: &[Listing], backup: Option<MemKv>) -> (World, Report) {
    let (kv, report) = recover(options, listings, backup).unwrap();
    (World::resume(kv, options.wall_ns), report)
}

/// The operator has looked at the data.
fn confirm(world: &mut World) {
    let session = world.session();
    let pairs = vec![("mds.recovery.hold".to_owned(), "0".to_owned())];
    world.call(session, MdsRequest::ConfigSet { pairs }).unwrap();
}

fn register(world: &mut World, cs: CsId, store: [u8; 16]) -> MdsReply {
    join(world, cs, store).unwrap()
}

fn join(world: &mut World, cs: CsId, store: [u8; 16]) -> Result<MdsReply, MdsError> {
    let location = Location { host: listing(cs).host, host_name: format!("host{}", cs.0), ..Location::default() };
    let addr = addr(cs.0 as u16);
    let repository = "/c".into();
    let server = CsProfile { cs: Some(cs), store, addr, location, tier: 0, capacity: 1 << 40, repository };
    let request = MdsRequest::CsJoin { server, lineage: Lineage { boot: 1, ..Lineage::default() } };
    world.call(ClientId(0), request)
}

/// The servers register with the new metadata server and go on; `cluster` becomes the recovered one.
fn go_on(cluster: &mut Cluster, world: World) {
    cluster.world = world;
    cluster.session = cluster.world.session();
    let before = cluster.epoch;
    let grant = cluster.world.acquire(cluster.session, cluster.volume, LeaseMode::Exclusive).unwrap();
    assert!(grant.epoch > before, "an epoch higher than any seen");
    assert!(!grant.clean, "the tails are reconciled first");
    assert!(!grant.remains, "nothing is zeroed");
    cluster.epoch = grant.epoch;
    for (cs, server) in &mut cluster.servers {
        server.up = true;
        server.done.clear();
        register(&mut cluster.world, *cs, listing(*cs).store);
    }
}

fn copies_of(cluster: &Cluster) -> BTreeSet<(CsId, ChunkId)> {
    let of = |(cs, server): (&CsId, &crate::repair::Server)| {
        server.copies.keys().map(|chunk| (*cs, *chunk)).collect::<Vec<_>>()
    };
    cluster.servers.iter().flat_map(of).collect()
}

#[test]
pub fn every_acknowledged_write_is_found_after_random_failures_with_and_without_a_backup() {
    for seed in 0..240 {
        let mut rng = Rng::new(seed);
        let chunk_size = VolumeOptions { chunk_size: Some(1 << 20), ..VolumeOptions::default() };
        let mut cluster = Cluster::new(5, 1, chunk_size);
        let all: Vec<CsId> = cluster.servers.keys().copied().collect();
        let steps = rng.range(20, 400);
        let backup_at = rng.chance(2, 3).then(|| rng.below(steps));
        let mut backup = None;
        for step in 0..steps {
            if backup_at == Some(step) {
                backup = Some(state(&mut cluster.world));
            }
            cluster.random_step(&mut rng, &all);
        }
        let with_backup = backup.is_some();
        let wish = Options { all_block_volumes: true, ..options() };
        let (world, report) = must(&wish, &listings(&cluster), backup);
        world.meta.check();
        if cluster.written.is_empty() {
            continue;
        }
        go_on(&mut cluster, world);
        let context = format!("seed {seed}, backup {with_backup}");
        let entries = cluster.world.chunks(cluster.volume);
        for index in cluster.written.keys() {
            let entry = entries.iter().find(|entry| entry.index == *index);
            let entry = entry.unwrap_or_else(|| panic!("{context}: index {index} is not found: {report}"));
            let has = |replica: &Replica| cluster.servers[&replica.cs].copies.contains_key(&entry.chunk);
            assert!(entry.replicas.iter().all(has), "{context}: {entry:?} names servers without a copy: {report}");
        }
        cluster.check_truth(&context);
        let name = if with_backup { "v".to_owned() } else { format!("recovered-{}", cluster.volume.0) };
        assert!(cluster.world.meta.query(&MdsRequest::VolumeGet { name }).is_ok(), "{context}");
        // While the operator looks, nothing goes, whatever is reported and written.
        let before = copies_of(&cluster);
        let used = cluster.written.keys().copied().max().unwrap_or(0) + 1;
        for step in 0..60 {
            let cs = *rng.choose(&all).unwrap();
            match step % 3 {
                0 => cluster.report(cs),
                1 => cluster.write(rng.below(used)),
                _ => cluster.heartbeat(cs),
            }
            cluster.world.tick(SECOND);
            cluster.check_truth(&context);
        }
        cluster.world.meta.check();
        assert!(copies_of(&cluster).is_superset(&before), "{context}: a copy went");
        let pairs = vec![("mds.recovery.hold".to_owned(), "0".to_owned())];
        cluster.world.call(cluster.session, MdsRequest::ConfigSet { pairs }).unwrap();
        all.iter().for_each(|cs| cluster.report(*cs));
        cluster.heal();
        cluster.check_truth(&format!("{context}, healed"));
        cluster.world.meta.check();
    }
}

#[test]
fn without_a_backup_volumes_become_files_with_the_size_of_their_data_and_the_report_says_what_is_missing() {
    let one = VolumeId(17);
    let two = VolumeId(30);
    let mut servers: Vec<Listing> = (1025..1028).map(|cs| listing(CsId(cs))).collect();
    for server in &mut servers {
        server.copies = vec![copy(5, one, 0, 1), copy(9, one, 2, 4)];
        server.epochs = vec![(one, Epoch(12))];
    }
    servers[0].copies.push(copy(11, two, 0, 2));
    servers[1].mentioned = vec![CsId(1031)];
    let (world, report) = must(&options(), &servers, None);
    world.meta.check();
    let MdsReply::Attr(attr) =
        world.meta.query(&MdsRequest::Resolve { path: b"/recovered/volume-17".to_vec() }).unwrap()
    else {
        panic!()
    };
    assert_eq!(attr.size, 2 * (1 << 20) + 7 * 4096, "up to the last block with data");
    assert_eq!(report.problems, vec![Problem::ServerNotGiven { server: CsId(1031), repository: String::new() }]);
    assert!(!report.is_whole());
    let told = |cs| Options { removed: BTreeSet::from([CsId(cs)]), ..options() };
    assert!(must(&told(1031), &servers, None).1.is_whole(), "it was removed");
    assert!(!must(&told(1030), &servers, None).1.is_whole(), "another one was");
    assert_eq!((report.nameless.len(), report.chunks), (2, 3));
    let entry = &world.chunks(one)[1];
    assert_eq!((entry.index, entry.chunk, entry.version, entry.minimum), (2, ChunkId(9), ChunkVersion(8192), 2));
    // One copy found: one copy wanted, as far as anybody can tell.
    assert_eq!(world.chunks(two)[0].minimum, 1);
    assert_eq!(world.meta.config("mds.recovery.hold"), 1);
    assert_eq!(report.mds, MdsId(101));
}

/// Servers 1025 and 1026 are current, and a copy is being made on 1027.
fn set_with_a_copy_being_made() -> Vec<Replica> {
    let replica = |cs, role, since| Replica { cs: CsId(cs), role, since: ChunkVersion(since) };
    let current = |cs| replica(cs, ReplicaRole::Current, 1);
    vec![current(1025), current(1026), replica(1027, ReplicaRole::Rebuilding, 2)]
}

#[test]
fn copies_that_have_not_adopted_the_last_version_are_current_by_the_word_of_one_that_has() {
    let volume = VolumeId(17);
    let mut servers = [1025, 1026, 1027].map(|cs| listing(CsId(cs)));
    let replicas = set_with_a_copy_being_made();
    servers[0].copies = vec![FoundCopy { set_version: ChunkVersion(2), replicas, ..copy(5, volume, 0, 2) }];
    servers[1].copies = vec![copy(5, volume, 0, 1)];
    let (world, _) = must(&options(), &servers, None);
    let members: Vec<CsId> = world.chunks(volume)[0].replicas.iter().map(|replica| replica.cs).collect();
    assert_eq!(members, [CsId(1025), CsId(1026)]);
}

#[test]
fn an_empty_piece_of_a_chunk_that_its_sources_never_had_is_no_loss() {
    let volume = VolumeId(17);
    let is_lost = |mapped_blocks: u32, disk: u32, given: &[u32]| {
        let mut servers: Vec<Listing> =
            given.iter().map(|cs| Listing { disk: Some(disk), ..listing(CsId(*cs)) }).collect();
        let set_version = ChunkVersion(2);
        let replicas = set_with_a_copy_being_made();
        let piece = FoundCopy { whole: false, mapped_blocks, set_version, replicas, ..copy(5, volume, 0, 2) };
        servers.push(Listing { copies: vec![piece], mentioned: vec![CsId(1025), CsId(1026)], ..listing(CsId(1027)) });
        let (world, report) = must(&options(), &servers, None);
        world.meta.check();
        let is_lost = report.problems.iter().any(|problem| matches!(problem, Problem::Lost { .. }));
        assert_eq!(world.chunks(volume).len(), usize::from(is_lost), "reads fail, or give zeros");
        assert_eq!(report.to_string().contains("empty: vol#17 index 0"), !is_lost);
        is_lost
    };
    assert!(!is_lost(0, 0, &[1025, 1026]));
    assert!(is_lost(1, 0, &[1025, 1026]), "something was written");
    assert!(is_lost(0, 7, &[1025, 1026]), "their earlier disks may have had it");
    assert!(is_lost(0, 0, &[1026]), "it may be on the other one alone by now");
}

#[test]
fn the_chunk_allocated_last_is_used_and_what_is_incomplete_is_lost_rather_than_replaced_by_an_older_one() {
    let volume = VolumeId(17);
    let mut servers = vec![listing(CsId(1025)), listing(CsId(1026))];
    let partial = |mut copy: FoundCopy| {
        copy.whole = false;
        copy
    };
    servers[0].copies = vec![copy(5, volume, 0, 9), copy(6, volume, 1, 3)];
    servers[1].copies = vec![copy(8, volume, 0, 1), partial(copy(7, volume, 1, 2))];
    let (world, report) = must(&options(), &servers, None);
    world.meta.check();
    let entries = world.chunks(volume);
    assert_eq!((entries[0].chunk, entries[1].chunk), (ChunkId(8), ChunkId(7)));
    let lost = |problem: &Problem| matches!(problem, Problem::Lost { chunk, .. } if *chunk == ChunkId(7));
    assert!(report.problems.iter().any(lost) && !report.is_whole());
    let older = |problem: &&Problem| matches!(problem, Problem::Superseded { .. });
    assert_eq!(report.problems.iter().filter(older).count(), 2);
}

#[test]
fn with_a_backup_names_come_back_and_what_it_does_not_know_gets_a_name() {
    let mut world = World::new();
    let servers: Vec<CsId> = (0..3).map(|host| world.server(host, 1 << 40)).collect();
    let session = world.session();
    let directory = world.make(session, InodeId::ROOT, "docs", InodeKind::Directory).unwrap().inode;
    let file = world.make(session, directory, "a", InodeKind::File).unwrap().inode;
    let volume = VolumeId::of_inode(file);
    let grant = world.acquire(session, volume, LeaseMode::Exclusive).unwrap();
    let request = MdsRequest::ChunkAllocate { volume, epoch: grant.epoch, indexes: vec![0, 1] };
    world.call(session, request).unwrap();
    let entries = world.chunks(volume);
    // Not named any more, yet open: it goes, like the session that had it open.
    let open = world.make(session, directory, "open", InodeKind::File).unwrap().inode;
    world.call(session, MdsRequest::OpenHandle { inode: open }).unwrap();
    world.call(session, MdsRequest::Unlink { parent: directory, name: b"open".to_vec() }).unwrap();
    let backup = state(&mut world);
    let mut found: Vec<Listing> = servers.iter().map(|cs| listing(*cs)).collect();
    let blocks = (grant.chunk_size / 4096) as u32;
    for server in &mut found {
        server.copies = vec![
            FoundCopy { block_count: blocks, ..copy(entries[0].chunk.0, volume, 0, 1) },
            copy(500, VolumeId(90), 0, 1),
        ];
        server.epochs = vec![(volume, Epoch(40))];
    }
    let (mut world, report) = must(&options(), &found, Some(backup.clone()));
    world.meta.check();
    let resolve = |world: &World, path: &str| world.meta.query(&MdsRequest::Resolve { path: path.into() });
    let Ok(MdsReply::Attr(attr)) = resolve(&world, "/docs/a") else { panic!() };
    assert_eq!((attr.inode, attr.size, attr.uid), (file, 7 * 4096, 1), "its attributes, and the data written since");
    assert!(resolve(&world, "/recovered/volume-90").is_ok());
    assert!(world.attr(open).is_none(), "nobody has it open any more");
    assert!(report.is_whole(), "{report}");
    let grown = Problem::Grown { volume, before: 0, now: 7 * 4096 };
    assert!(report.problems.contains(&grown), "{report}");
    let session = world.session();
    let epoch = world.acquire(session, volume, LeaseMode::Exclusive).unwrap().epoch;
    assert!(epoch > Epoch(40));
    let inode = world.make(session, InodeId::ROOT, "new", InodeKind::File).unwrap().inode;
    assert!(inode.0 > 90, "no id is given twice");
    // A server that was not given: its chunk waits for it.
    let mut without = found.clone();
    without.iter_mut().for_each(|server| server.copies.clear());
    without.pop();
    let (world, report) = must(&options(), &without, Some(backup));
    world.meta.check();
    let waits = |problem: &&Problem| matches!(problem, Problem::Waits { servers, .. } if *servers == vec![CsId(1027)]);
    assert_eq!(report.problems.iter().filter(waits).count(), 2, "{report}");
}

/// The replicas of each chunk.
fn sets(world: &World, volume: VolumeId) -> Vec<Vec<u32>> {
    let servers = |entry: &ChunkEntry| {
        let mut servers: Vec<u32> = entry.replicas.iter().map(|replica| replica.cs.0).collect();
        servers.sort_unstable();
        servers
    };
    world.chunks(volume).iter().map(servers).collect()
}

#[test]
fn the_disk_a_server_got_last_counts_with_the_copies_it_has_whatever_the_backup_knew() {
    let mut cluster = filled(3, 2);
    let cs = CsId(1025);
    let volume = cluster.volume;
    let backup = state(&mut cluster.world);
    let mut found = listings(&cluster);
    let before = found[0].clone();
    // Since then the disk was replaced, and one of the two chunks has a copy on the new one.
    for copy in found.iter_mut().flat_map(|server| &mut server.copies) {
        copy.version.0 += 3;
    }
    found[0].copies.truncate(1);
    found[0] = Listing { store: [0xee; 16], disk: Some(1_500), repository: "/new".into(), ..found[0].clone() };
    let expected = [vec![1025, 1026, 1027], vec![1026, 1027]];
    let left_out = Problem::DiskNotInUse { server: cs, repository: "/cs1025".into() };
    let both = [vec![before], found.clone()].concat();
    for (given, backup) in [(&found, Some(&backup)), (&both, Some(&backup)), (&both, None)] {
        let (mut world, report) = must(&options(), given, backup.cloned());
        world.meta.check();
        assert!(report.is_whole(), "{report}");
        assert_eq!(sets(&world, volume), expected, "{report}");
        assert_eq!(report.problems.contains(&left_out), given.len() > found.len(), "{report}");
        let reply = register(&mut world, cs, [0xee; 16]);
        assert!(matches!(reply, MdsReply::CsRegistered { disk: 1_500, .. }), "{reply:?}");
    }
}

#[test]
fn no_earlier_disk_and_none_that_never_ran_hides_that_the_last_one_is_missing() {
    let mut cluster = filled(3, 2);
    let cs = CsId(1025);
    let backup = state(&mut cluster.world);
    let found = listings(&cluster);
    let new =
        Listing { store: [0xdd; 16], disk: None, repository: "/new".into(), copies: Vec::new(), ..found[0].clone() };
    let not_given = Problem::ServerNotGiven { server: cs, repository: "/c".into() };
    let left_out = |repository: &str| Problem::DiskNotInUse { server: cs, repository: repository.into() };
    // Made to replace a disk that still served when all metadata were lost.
    let both = [vec![new.clone()], found.clone()].concat();
    let (_, report) = must(&options(), &both, Some(backup.clone()));
    assert_eq!(report.problems, [left_out("/new")]);
    // Without that one it takes the place, once the operator has said that the other is gone.
    let alone = [vec![new], found[1..].to_vec()].concat();
    let (mut world, report) = must(&options(), &alone, Some(backup));
    world.meta.check();
    assert_eq!(report.problems, std::slice::from_ref(&not_given));
    let reply = register(&mut world, cs, [0xdd; 16]);
    assert!(matches!(reply, MdsReply::CsRegistered { disk: 1.., .. }), "{reply:?}");
    // The new disk is known by now, and only the one before it is given.
    let (_, report) = must(&options(), &found, Some(state(&mut world)));
    assert_eq!(report.problems, [not_given, left_out("/cs1025")]);
}

#[test]
fn other_servers_tell_that_the_last_disk_of_one_is_missing() {
    let mut cluster = filled(3, 2);
    let cs = CsId(1025);
    let volume = cluster.volume;
    let backup = state(&mut cluster.world);
    let mut found = listings(&cluster);
    // Its disk was replaced, which another one heard, and its copies were made anew elsewhere.
    found[1..].iter_mut().flat_map(|server| &mut server.copies).for_each(|copy| copy.version.0 += 3);
    found[2].disks = vec![(cs, 1_500)];
    let missing = [
        Problem::ServerNotGiven { server: cs, repository: String::new() },
        Problem::DiskNotInUse { server: cs, repository: "/cs1025".into() },
    ];
    for backup in [None, Some(backup)] {
        let (mut world, report) = must(&options(), &found, backup.clone());
        world.meta.check();
        assert_eq!(report.problems, missing, "{report}");
        assert!(!report.is_whole());
        assert_eq!(sets(&world, volume), [vec![1026, 1027], vec![1026, 1027]]);
        // Neither the old disk nor the later one is taken for what the others have.
        for store in [found[0].store, [0xee; 16]] {
            let refused = join(&mut world, cs, store).unwrap_err().to_string();
            assert!(refused.contains("recover again with it"), "{refused}");
        }
        let last = Listing { store: [0xee; 16], disk: Some(1_500), copies: Vec::new(), ..found[0].clone() };
        let all = [vec![last], found[1..].to_vec()].concat();
        assert!(must(&options(), &all, backup).1.is_whole());
    }
}

#[test]
fn the_chunk_allocated_last_tells_the_chunk_size_of_its_volume() {
    let mut world = World::new();
    let servers: Vec<CsId> = (0..3).map(|host| world.server(host, 1 << 40)).collect();
    let session = world.session();
    let file = world.make(session, InodeId::ROOT, "a", InodeKind::File).unwrap().inode;
    let volume = VolumeId::of_inode(file);
    // The backup has the default size; it was set to 1 MiB before anything was written.
    let backup = state(&mut world);
    let mut found: Vec<Listing> = servers.iter().map(|cs| listing(*cs)).collect();
    found.iter_mut().for_each(|server| server.copies = vec![copy(500, volume, 3, 1)]);
    let (world, report) = must(&options(), &found, Some(backup));
    world.meta.check();
    assert!(report.is_whole(), "{report}");
    assert_eq!(world.chunks(volume)[0].chunk, ChunkId(500));
    assert_eq!(world.attr(file).unwrap().size, 3 * (1 << 20) + 7 * 4096);
    // One that was left over from before does not hide the others, also without a backup.
    found[2].copies.push(FoundCopy { block_count: 16 * BLOCKS, ..copy(400, volume, 0, 1) });
    let (world, report) = must(&options(), &found, None);
    world.meta.check();
    assert_eq!(world.chunks(volume)[0].chunk, ChunkId(500));
    let odd = Problem::Odd { volume, chunk: ChunkId(400), server: servers[2], whole: true };
    assert_eq!(report.problems, [odd]);
    assert!(!report.is_whole(), "the operator has to look at it");
}

/// The second of two chunks was dropped before the backup, while the third server was away.
fn dropped_while_one_was_away() -> (VolumeId, MemKv, Vec<Listing>) {
    let mut cluster = filled(3, 2);
    let volume = cluster.volume;
    let away = listings(&cluster).remove(2);
    let session = cluster.session;
    let epoch = cluster.epoch;
    cluster.world.call(session, MdsRequest::ChunkDrop { volume, epoch, index: 1, count: 1 }).unwrap();
    let backup = state(&mut cluster.world);
    let mut found = listings(&cluster);
    found[..2].iter_mut().for_each(|server| server.copies.retain(|copy| copy.index == 0));
    found[2] = away;
    (volume, backup, found)
}

#[test]
fn what_was_dropped_before_the_backup_does_not_come_back_from_a_server_that_was_away() {
    let (volume, backup, found) = dropped_while_one_was_away();
    let freed = |problem: &Problem| matches!(problem, Problem::Freed { index: 1, .. });
    let (mut world, report) = must(&options(), &found, Some(backup.clone()));
    assert!(report.is_whole(), "{report}");
    assert!(report.problems.iter().all(freed) && report.problems.len() == 1, "{report}");
    // Nor does it by another recovery, be it the first that is given this server.
    let (mut without, _) = must(&options(), &found[..2], Some(backup));
    for before in [state(&mut world), state(&mut without)] {
        let (world, report) = must(&options(), &found, Some(before));
        world.meta.check();
        assert_eq!(world.chunks(volume).iter().map(|entry| entry.index).collect::<Vec<_>>(), [0]);
        assert!(report.problems.iter().any(freed), "{report}");
    }
}

#[test]
fn what_a_recovery_brought_back_stays_when_the_next_one_has_a_backup_from_before_it() {
    let (volume, backup, mut found) = dropped_while_one_was_away();
    let (world, _) = must(&options(), &found, None);
    // Its copies have the new version, and may have been written since.
    let version = world.chunks(volume)[1].version;
    found.iter_mut().flat_map(|server| &mut server.copies).for_each(|copy| copy.version = version);
    let (world, _) = must(&options(), &found, Some(backup));
    world.meta.check();
    assert_eq!(world.chunks(volume).len(), 2);
}

/// With a backup from after a first recovery, and a chunk that was dropped between the two while a server was away.
#[test]
fn a_repeated_recovery_tells_what_the_one_before_brought_back_from_what_had_been_freed() {
    let volume = VolumeId(17);
    let mut found = [1025, 1026, 1027].map(|cs| listing(CsId(cs)));
    found[..2].iter_mut().for_each(|server| server.copies = vec![copy(5, volume, 0, 1), copy(6, volume, 1, 1)]);
    found[2].copies = vec![copy(7, volume, 2, 1)];
    let (mut world, _) = must(&options(), &found[..2], None);
    let version = world.chunks(volume)[0].version;
    found[..2].iter_mut().flat_map(|server| &mut server.copies).for_each(|copy| copy.version = version);
    // The second chunk is dropped while the first server is away.
    let session = world.session();
    let epoch = world.acquire(session, volume, LeaseMode::Exclusive).unwrap().epoch;
    world.call(session, MdsRequest::ChunkDrop { volume, epoch, index: 1, count: 1 }).unwrap();
    found[1].copies.truncate(1);
    let backup = state(&mut world);
    let freed = Problem::Freed { volume, index: 1, chunk: ChunkId(6), servers: vec![CsId(1025)] };
    for _ in 0..3 {
        let (world, report) = must(&options(), &found, Some(backup.clone()));
        world.meta.check();
        let chunks = world.chunks(volume);
        assert_eq!(chunks.iter().map(|entry| entry.index).collect::<Vec<_>>(), [0, 2], "{report}");
        assert!(report.problems.contains(&freed), "{report}");
        // What is in use gets the new version. The third chunk, which the first recovery had missed, gets another copy.
        let version = chunks[0].version;
        found[1].copies = vec![copy(5, volume, 0, version.0), copy(7, volume, 2, version.0)];
        found[0].copies[0].version = version;
        found[2].copies[0].version = version;
    }
}

#[test]
fn a_server_that_turns_up_after_the_operator_confirmed_brings_back_what_only_it_has() {
    let mut cluster = filled(3, 2);
    let volume = cluster.volume;
    let backup = state(&mut cluster.world);
    let mut found = listings(&cluster);
    let [first, moved] = [0, 1].map(|at| found[0].copies[at].clone());
    assert_eq!((first.index, moved.index), (0, 1));
    // After the backup a server joined. It got all copies of the second chunk, and later ones.
    found.iter_mut().for_each(|server| server.copies.truncate(1));
    let copies = vec![copy(900, volume, 0, 1), moved.clone(), copy(901, volume, 5, 1)];
    let all = [found.clone(), vec![Listing { copies, ..listing(CsId(1028)) }]].concat();
    for backup in [Some(backup), None] {
        let (mut world, _) = must(&options(), &found, backup);
        assert_eq!(world.chunks(volume).len(), 1);
        for _ in 0..2 {
            confirm(&mut world);
            let (recovered, report) = must(&options(), &all, Some(state(&mut world)));
            recovered.meta.check();
            assert!(report.is_whole(), "{report}");
            let chunks: Vec<(u64, ChunkId)> =
                recovered.chunks(volume).iter().map(|entry| (entry.index, entry.chunk)).collect();
            // What was served meanwhile may have been written, and stays.
            assert_eq!(chunks, [(0, first.chunk), (1, moved.chunk), (5, ChunkId(901))], "{report}");
            world = recovered;
        }
    }
}

#[test]
fn a_drop_of_many_chunks_that_was_under_way_is_complete() {
    let (mut world, session, volume, epoch) = with_small_chunks();
    for first in (0..5_000u64).step_by(50) {
        let indexes = (first..first + 50).collect();
        world.call(session, MdsRequest::ChunkAllocate { volume, epoch, indexes }).unwrap();
    }
    let chunks = world.chunks(volume);
    let mut found: Vec<Listing> = (1025..1028).map(|cs| listing(CsId(cs))).collect();
    let copies = chunks.iter().map(|entry| copy(entry.chunk.0, volume, entry.index, 1));
    found[0].copies = copies.collect();
    world.call(session, MdsRequest::ChunkDrop { volume, epoch, index: 1, count: 4_999 }).unwrap();
    assert!(world.meta.chunk_counts().total > 1, "the rest is left to ticks");
    let (world, report) = must(&options(), &found, Some(state(&mut world)));
    world.meta.check();
    assert_eq!((report.chunks, world.chunks(volume).len()), (1, 1));
}

#[test]
fn a_file_ends_where_the_copies_in_use_end() {
    let volume = VolumeId(17);
    let mut servers: Vec<Listing> = (1025..1028).map(|cs| listing(CsId(cs))).collect();
    servers.iter_mut().for_each(|server| server.copies = vec![copy(5, volume, 0, 4)]);
    // It was away when the file was cut short.
    servers[2].copies = vec![FoundCopy { end_block: Some(200), ..copy(5, volume, 0, 2) }];
    let (world, _) = must(&options(), &servers, None);
    assert_eq!(world.attr(InodeId(17)).unwrap().size, 7 * 4096);
}

#[test]
fn without_a_backup_a_volume_has_as_many_copies_as_most_of_its_chunks_have_at_their_latest_version() {
    let volume = VolumeId(17);
    let mut servers: Vec<Listing> = (1025..1029).map(|cs| listing(CsId(cs))).collect();
    let current = || (0..3).map(|index| copy(5 + index, volume, index, 2)).collect();
    servers[..3].iter_mut().for_each(|server| server.copies = current());
    // One was left behind while its server was away, another was just being moved there.
    servers[3].copies = vec![copy(5, volume, 0, 1), copy(6, volume, 1, 2)];
    let (world, report) = must(&options(), &servers, None);
    world.meta.check();
    assert!(world.chunks(volume).iter().all(|entry| entry.minimum == 2), "3:2 and not 4:3: {report}");
    assert_eq!(report.degraded, 0, "{report}");
}

#[test]
fn an_older_copy_is_served_only_with_a_word_when_the_latest_version_is_lost() {
    let mut cluster = filled(3, 1);
    let volume = cluster.volume;
    let mut found = listings(&cluster);
    // The old state knows the version that the copies have now; those that are left were away before it.
    found.iter_mut().for_each(|server| server.copies[0].version.0 += 3);
    let (mut world, _) = must(&options(), &found, Some(state(&mut cluster.world)));
    let later = state(&mut world);
    assert!(must(&options(), &found, Some(later.clone())).1.is_whole(), "members of the set have it all");
    found.iter_mut().for_each(|server| server.copies[0].version.0 -= 1);
    let (world, report) = must(&options(), &found, Some(later));
    world.meta.check();
    let outdated = |problem: &Problem| matches!(problem, Problem::Outdated { servers, .. } if servers.len() == 3);
    assert!(report.problems.iter().all(outdated) && report.problems.len() == 1, "{report}");
    assert!(!report.is_whole(), "the operator has to accept it");
    assert_eq!(sets(&world, volume), [vec![1025, 1026, 1027]]);
}

#[test]
fn a_chunk_that_was_trimmed_since_the_backup_does_not_wait_for_a_server_that_was_removed() {
    let mut cluster = filled(3, 2);
    let backup = state(&mut cluster.world);
    let mut found = listings(&cluster);
    found.remove(1);
    found.iter_mut().for_each(|listing| listing.copies.retain(|copy| copy.index == 0));
    let options = Options { removed: BTreeSet::from([CsId(1026)]), ..options() };
    let (_, report) = must(&options, &found, Some(backup));
    assert!(report.is_whole() && report.chunks == 1, "{report}");
}

#[test]
fn a_copy_that_was_being_made_tells_that_the_chunk_went_on_without_those_that_are_complete() {
    let mut cluster = filled(3, 1);
    let backup = state(&mut cluster.world);
    let mut found = listings(&cluster);
    // The second one is lost. The third was getting a copy, at a version that the first does not have.
    found.remove(1);
    let joined = found[0].copies[0].version;
    let copy = &mut found[1].copies[0];
    copy.version.0 = joined.0 + 2;
    copy.whole = false;
    copy.set_version = copy.version;
    let options = Options { removed: BTreeSet::from([CsId(1026)]), ..options() };
    let outdated = |problem: &Problem| matches!(problem, Problem::Outdated { servers, .. } if *servers == [CsId(1025)]);
    // Either the second went on alone, or the first had not adopted that version yet.
    for (currents, went_on) in [(vec![1026], true), (vec![1025, 1026], false)] {
        found[1].copies[0].replicas = currents.into_iter().map(|cs| current(cs, joined.0)).collect();
        for backup in [None, Some(backup.clone())] {
            let (world, report) = must(&options, &found, backup);
            world.meta.check();
            assert_eq!(report.problems.iter().any(outdated), went_on, "{report}");
            assert_eq!(report.is_whole(), !went_on, "{report}");
        }
    }
}

fn current(cs: u32, since: u64) -> Replica {
    Replica { cs: CsId(cs), role: ReplicaRole::Current, since: ChunkVersion(since) }
}

#[test]
fn current_copies_that_had_not_adopted_the_last_version_are_known_from_one_that_was_being_made() {
    let volume = VolumeId(17);
    let mut servers: Vec<Listing> = (1025..1029).map(|cs| listing(CsId(cs))).collect();
    servers[..3].iter_mut().for_each(|server| server.copies = vec![copy(5, volume, 0, 4)]);
    // A fourth copy was ordered at version 5, which only the first of the others had adopted.
    servers[0].copies[0].version = ChunkVersion(5);
    let begun = |set_version: u64, since: [u64; 3]| {
        let mut replicas: Vec<Replica> = (1025..1028).zip(since).map(|(cs, since)| current(cs, since)).collect();
        replicas.push(Replica { role: ReplicaRole::Rebuilding, ..current(1028, 5) });
        let set_version = ChunkVersion(set_version);
        FoundCopy { whole: false, set_version, replicas, ..copy(5, volume, 0, set_version.0) }
    };
    let all: Vec<u32> = vec![1025, 1026, 1027];
    for (set_version, since, expected, is_whole) in [
        (5, [1, 1, 4], all.clone(), true),
        (6, [1, 1, 4], all, true),
        // The third had left the set and joined anew: this is its copy of before.
        (5, [1, 1, 5], vec![1025, 1026], true),
        // What is known is older than the highest copy: the others may have left since.
        (4, [1, 1, 1], vec![1025], true),
        // Another recovery did not know the highest copy, and went on with those of before.
        (8193, [9, 1, 1], vec![1025], false),
    ] {
        servers[3].copies = vec![begun(set_version, since)];
        let (world, report) = must(&options(), &servers, None);
        world.meta.check();
        assert_eq!(sets(&world, volume), std::slice::from_ref(&expected), "{report}");
        assert_eq!((report.is_whole(), report.degraded), (is_whole, 0), "{report}");
    }
}

/// The second of two copies was made without a block that the first has damaged, and an old one has it still.
fn with_a_lost_block() -> [Listing; 3] {
    let mut servers = [1025, 1026, 1027].map(|cs| listing(CsId(cs)));
    servers.iter_mut().for_each(|server| server.copies = vec![copy(5, VolumeId(17), 0, 4)]);
    servers[1].copies[0].lost = Some(3);
    servers[2].copies[0].version = ChunkVersion(2);
    servers
}

/// All servers are there, and the operator has confirmed the recovery a minute ago.
fn tidied(mut world: World, servers: &[Listing]) -> World {
    for server in servers {
        register(&mut world, server.cs.unwrap(), server.store);
    }
    confirm(&mut world);
    (0..60).for_each(|_| world.tick(SECOND));
    world.meta.check();
    world
}

#[test]
fn an_old_copy_with_a_block_that_others_lack_is_brought_up_to_date_and_not_deleted() {
    let mut servers = with_a_lost_block();
    let (mut first, _) = must(&options(), &servers, None);
    // Another recovery knows it from the state that the first one made.
    servers[1].copies[0].lost = None;
    let (second, _) = must(&options(), &servers, Some(state(&mut first)));
    for world in [first, second] {
        world.meta.check();
        assert_eq!(sets(&world, VolumeId(17)), [[1025, 1026]]);
        assert_eq!(sets(&tidied(world, &servers), VolumeId(17)), [[1025, 1026, 1027]]);
    }
}

#[test]
fn a_chunk_with_a_block_that_no_copy_could_give_counts_after_a_recovery_as_before() {
    let mut servers = with_a_lost_block();
    let mut world = tidied(must(&options(), &servers, None).0, &servers);
    let ChunkEntry { chunk, version, .. } = world.chunks(VolumeId(17)).remove(0);
    // The first copy is found to be damaged, and the old one did not have the block either.
    let stats = CsStats { capacity: 1 << 40, used: 1 << 30, ..CsStats::default() };
    let cs = CsId(1025);
    let done = Vec::new();
    let damaged = vec![(chunk, 3)];
    world.call(ClientId(0), MdsRequest::CsHeartbeat { cs, boot: 1, stats, done, damaged, failed: None }).unwrap();
    let done = OrderDone {
        chunk,
        version,
        kind: OrderKind::Rebuild,
        error: None,
        lost: Some(3),
        sources: vec![CsId(1025), CsId(1026)],
    };
    world.heartbeat(CsId(1027), 1 << 40, 1 << 30, vec![done]);
    let counts = world.meta.chunk_counts();
    let version = world.chunks(VolumeId(17))[0].version;
    for copy in servers.iter_mut().flat_map(|server| &mut server.copies) {
        copy.version = version;
        copy.lost = None;
    }
    let (recovered, _) = must(&options(), &servers, Some(state(&mut world)));
    assert_eq!(tidied(recovered, &servers).meta.chunk_counts(), counts);
}

#[test]
fn a_server_that_was_not_given_serves_nothing_before_another_recovery_judges_its_copies() {
    let mut cluster = filled(3, 1);
    let volume = cluster.volume;
    let backup = state(&mut cluster.world);
    let mut found = listings(&cluster);
    // Since the backup the third one left the set, and the others got writes without it.
    found[..2].iter_mut().for_each(|server| server.copies[0].version.0 += 1);
    let empty = listing(CsId(1030));
    let turned_away = |world: &mut World, server: &Listing| {
        let refused = join(world, server.cs.unwrap(), server.store).unwrap_err().to_string();
        assert!(refused.contains("recover again with it"), "{refused}");
    };
    // Only the third is given: what it has is served alone, also once the operator has confirmed it.
    let (mut world, report) = must(&options(), &found[2..], Some(backup.clone()));
    world.meta.check();
    assert!(!report.is_whole());
    assert_eq!(sets(&world, volume), [vec![1027]]);
    turned_away(&mut world, &found[0]);
    confirm(&mut world);
    turned_away(&mut world, &found[1]);
    let version = world.chunks(volume)[0].version;
    let mut raised = found.clone();
    raised[2].copies[0].version = version;
    let (world, report) = must(&options(), &raised, Some(state(&mut world)));
    assert_eq!((sets(&world, volume), report.stale_copies), (vec![vec![1027]], 2));
    // None of them is given: the chunk waits, and those with the latest writes are its set when they are.
    let (mut world, report) = must(&options(), std::slice::from_ref(&empty), Some(backup));
    world.meta.check();
    assert!(report.problems.iter().any(|problem| matches!(problem, Problem::Waits { .. })), "{report}");
    found.iter().for_each(|server| turned_away(&mut world, server));
    found.push(empty);
    let (world, report) = must(&options(), &found, Some(state(&mut world)));
    world.meta.check();
    assert!(report.is_whole(), "{report}");
    assert_eq!(sets(&world, volume), [vec![1025, 1026]]);
}

#[test]
fn a_server_that_no_backup_knew_is_to_keep_its_directory_also_after_the_operator_confirmed() {
    let given = listing(CsId(1025));
    let missed = listing(CsId(1027));
    let refused = |world: &mut World| join(world, CsId(1027), missed.store).unwrap_err().to_string();
    let (mut world, _) = must(&options(), &[given], None);
    for _ in 0..2 {
        let told = refused(&mut world);
        assert!(told.contains("keep its directory"), "{told}");
        confirm(&mut world);
    }
    let told = refused(&mut World::new());
    assert!(
        told.contains("does not belong to this cluster"),
        "no data can be missing where nothing was recovered: {told}"
    );
}

#[test]
fn no_server_that_joins_gets_the_id_of_one_that_a_recovery_was_not_given() {
    let volume = VolumeId(17);
    let mut given = Listing { copies: vec![copy(5, volume, 0, 1)], ..listing(CsId(1025)) };
    let missed = Listing { store: [9; 16], copies: vec![copy(6, volume, 1, 1)], ..listing(CsId(1026)) };
    let mut joined = Vec::new();
    // All know the same server, and none knows of another recovery.
    for number in 0..3 {
        let (mut world, _) = must(&options(), std::slice::from_ref(&given), None);
        given.copies[0].version = world.chunks(volume)[0].version;
        let cs = Some(world.server(9, 1 << 40));
        joined.push(Listing { cs, store: [50 + number; 16], ..listing(CsId(1030)) });
        let told = join(&mut world, CsId(1026), missed.store).unwrap_err().to_string();
        assert!(told.contains("keep its directory"), "{told}");
    }
    let (world, report) = must(&options(), &[vec![given, missed], joined].concat(), None);
    world.meta.check();
    assert!(report.is_whole(), "{report}");
    assert_eq!(world.chunks(volume).len(), 2);
}

#[test]
fn a_new_or_grown_block_volume_gets_the_size_that_is_named_or_is_reported() {
    let volume = VolumeId(17);
    let sized =
        |name: &str, size| Options { all_block_volumes: true, sizes: [(name.to_owned(), size)].into(), ..options() };
    let mut servers = [listing(CsId(1025))];
    servers[0].copies = vec![copy(5, volume, 0, 1)];
    let (mut world, report) = must(&Options { all_block_volumes: true, ..options() }, &servers, None);
    assert_eq!(report.unknown_sizes, [(volume, "recovered-17".to_owned(), report.nameless[0].size)]);
    let backup = state(&mut world);
    assert!(must(&options(), &servers, Some(backup.clone())).1.unknown_sizes.is_empty());
    let (mut larger, _) = must(&sized("17", 1 << 40), &servers, Some(backup.clone()));
    let refusal = recover(&sized("17", 1 << 39), &servers, Some(state(&mut larger))).err();
    assert_eq!(refusal, Some(RecoverError::BadSize { name: "recovered-17".to_owned(), min: 1 << 40 }));

    servers[0].copies.push(copy(1 << 40, volume, 1, 1));
    assert_eq!(must(&options(), &servers, Some(backup.clone())).1.unknown_sizes.len(), 1);
    for name in ["17", "recovered-17"] {
        let (world, report) = must(&sized(name, 1 << 40), &servers, Some(backup.clone()));
        world.meta.check();
        let is_sized = matches!(report.problems[..], [.., Problem::Grown { now, .. }] if now == 1 << 40);
        assert!(report.unknown_sizes.is_empty() && is_sized, "{report}");
    }
    let refusal = |options| recover(&options, &servers, Some(backup.clone())).err();
    assert!(matches!(refusal(sized("17", 4096)), Some(RecoverError::BadSize { .. })));
    assert!(matches!(refusal(sized("18", 1 << 40)), Some(RecoverError::SizeNotAsked(_))));
}

#[test]
fn block_volumes_that_the_backup_lacks_are_told_from_files() {
    let mut world = World::new();
    let client = world.session();
    for level in 2..=cairn_meta::since::KINDS_IN_EPOCHS.0 {
        world.call(client, MdsRequest::LevelRaise { level: cairn_types::Level(level) }).unwrap();
    }
    let backup = state(&mut world);
    let mut servers = [listing(CsId(1025))];
    let mut volumes = Vec::new();
    for (number, name) in [(1, "disk"), (2, ".cairn-segment")] {
        let volume = world.volume(client, name, VolumeOptions::default()).volume;
        servers[0].epochs.push((volume, world.acquire(client, volume, LeaseMode::Exclusive).unwrap().epoch));
        servers[0].copies.push(copy(number, volume, 0, 1));
        volumes.push(volume);
    }
    assert_eq!(servers[0].epochs[0].1.0, cairn_meta::BLOCK_VOLUME_EPOCH.0 + 1);
    servers[0].epochs.push((VolumeId(99), Epoch(1_000_000)));
    servers[0].copies.push(copy(3, VolumeId(99), 0, 1));
    let (world, report) = must(&options(), &servers, Some(backup));
    world.meta.check();
    assert_eq!(Vec::from_iter(report.nameless.iter().map(|it| it.block_volume)), [true, true, false]);
    assert_eq!(Vec::from_iter(report.unknown_sizes.iter().map(|it| it.0)), volumes[..1]);
}

#[test]
fn what_no_server_has_any_more_is_named_for_the_operator_to_judge() {
    let volume = VolumeId(17);
    for (all_block_volumes, name) in [(false, "/recovered/volume-17"), (true, "recovered-17")] {
        let options = Options { all_block_volumes, ..options() };
        let mut servers = [listing(CsId(1025))];
        servers[0].copies = vec![copy(5, volume, 0, 1), copy(6, volume, 1, 1)];
        let (mut world, report) = must(&options, &servers, None);
        assert!(report.gone.is_empty() && !report.may_lack_data(volume), "{report}");
        servers[0].copies.truncate(1);
        let (world, report) = must(&options, &servers, Some(state(&mut world)));
        world.meta.check();
        assert_eq!(report.gone, [(volume, name.to_owned(), 1)], "{report}");
        assert_eq!([volume, VolumeId(18)].map(|it| report.may_lack_data(it)), [true, false], "{report}");
    }
}

#[test]
fn a_repeated_recovery_gives_out_no_session_of_the_one_before() {
    let servers = [listing(CsId(1025))];
    let later = Options { wall_ns: options().wall_ns + Duration::from_secs(60), ..options() };
    let (mut first, _) = must(&options(), &servers, None);
    let (mut second, _) = must(&later, &servers, None);
    let before: Vec<ClientId> = (0..100).map(|_| first.session()).collect();
    assert!(!before.contains(&second.session()));
}

#[test]
fn chunks_that_are_offline_after_a_recovery_are_told_of_though_the_backup_had_told() {
    let mut cluster = filled(3, 4);
    let all: Vec<CsId> = cluster.servers.keys().copied().collect();
    all.iter().for_each(|cs| cluster.silence(*cs, CsState::Inactive));
    cluster.run(5);
    let told = |world: &World| match world.meta.query(&MdsRequest::Events { after: 0, limit: 1000 }) {
        Ok(MdsReply::Events(events)) => events.iter().filter(|event| event.code == "MDS-5050").count(),
        other => panic!("{other:?}"),
    };
    assert_eq!(told(&cluster.world), 1);
    let backup = state(&mut cluster.world);
    let (mut world, _) = must(&options(), &listings(&cluster), Some(backup));
    (0..5).for_each(|_| world.tick(SECOND));
    assert_eq!(told(&world), 2);
}

#[test]
fn a_chunk_that_a_listing_names_twice_counts_once() {
    let volume = VolumeId(17);
    let copies = vec![copy(5, volume, 0, 1), copy(5, volume, 0, 1)];
    let (world, report) = must(&options(), &[Listing { copies, ..listing(CsId(1025)) }], None);
    world.meta.check();
    assert_eq!(sets(&world, volume), [[1025]]);
    assert_eq!(report.problems, [Problem::NotBelieved { repository: "/cs1025".into(), records: 1 }]);
}

#[test]
fn listings_that_cannot_be_of_one_cluster_are_refused() {
    let one = listing(CsId(1025));
    let two = listing(CsId(1026));
    let refused = |listings: &[Listing], backup| recover(&options(), listings, backup).unwrap_err();
    assert_eq!(refused(&[], None), RecoverError::NoServers);
    let other = Listing { cluster: ClusterId([8; 16]), ..two.clone() };
    assert!(matches!(refused(&[one.clone(), other], None), RecoverError::TwoClusters { .. }));
    let twin = Listing { store: one.store, ..two.clone() };
    assert!(matches!(refused(&[one.clone(), twin], None), RecoverError::Twice { .. }));
    let claim = Listing { cs: Some(CsId(1025)), ..two };
    assert!(matches!(refused(&[one.clone(), claim], None), RecoverError::TwoStores { .. }));
    let mut world = World::new();
    let backup = state(&mut world);
    let other = Listing { cluster: ClusterId([8; 16]), ..one };
    assert!(matches!(refused(&[other], Some(backup)), RecoverError::OtherBackup { .. }));
}

#[test]
fn quotas_come_back_with_a_backup_and_count_what_was_found_beside_it() {
    use crate::directory_quotas::Tree;
    let mut tree = Tree::new();
    let directory = tree.directory(InodeId::ROOT, "q");
    tree.limit(directory, 100, 0);
    tree.limit(InodeId::ROOT, 1000, 0);
    tree.file(directory, "known", 5);
    let backup = state(&mut tree.world);
    let found = |cs| Listing { copies: vec![copy(900, VolumeId(900), 0, 1)], ..listing(CsId(cs)) };
    let mut tree = Tree::over(must(&options(), &[1025, 1026, 1027].map(found), Some(backup)).0);
    tree.world.meta.check();
    // A directory that appears with its entries is counted in the background.
    tree.world.tick(1);
    tree.world.meta.check();
    // The root also has `recovered`, with a file of three blocks.
    assert_eq!((tree.used(directory), tree.used(InodeId::ROOT)), ((5, 1), (8, 4)));
}
