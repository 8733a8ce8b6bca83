//! Blocks that no copy in reach can give.

use super::Cluster;
use crate::support::SECOND;
use cairn_types::{ChunkId, ClientId, CsId, InodeId};
use cairn_wire::mds::{
    CsOrder, CsState, CsStats, MdsReply, MdsRequest, OrderDone, OrderKind, ReplicaRole, VolumeOptions,
};

/// Few servers are left that could take copies; none of them must get one after the other.
#[test]
fn a_block_that_no_copy_can_give_holds_up_nothing_and_comes_back_with_its_server() {
    let redundancy = Some("2:2".parse().unwrap());
    let options = VolumeOptions { redundancy, chunk_size: Some(1 << 20), ..VolumeOptions::default() };
    let mut cluster = Cluster::new(5, 1, options);
    cluster.write(0);
    cluster.heal();
    let chunk = cluster.entry(0).unwrap().chunk;
    let [source, away] = cluster.current(0)[..] else { panic!("two copies") };
    cluster.silence(away, CsState::Offline);
    cluster.lacking.insert((source, chunk));
    cluster.damage(source, chunk);
    assert_eq!(cluster.world.meta.chunk_counts().blocked, 1);
    cluster.run(60);
    let current = cluster.current(0);
    assert!(current.len() == 3 && current.contains(&away), "{current:?}");
    let holders = |cluster: &Cluster| cluster.servers.values().filter(|s| s.copies.contains_key(&chunk)).count();
    assert_eq!(holders(&cluster), 3);
    cluster.world.meta.check();
    // Writes go on. The copy that they leave behind may have the block, and is not deleted.
    let before = cluster.written[&0];
    cluster.write(0);
    assert!(cluster.written[&0] > before);
    cluster.run(60);
    assert!(cluster.current(0).len() == 2 && !cluster.current(0).contains(&away));
    assert_eq!(holders(&cluster), 3);
    cluster.world.meta.check();
    cluster.heal();
    let current = cluster.current(0);
    assert!(current.len() == 2 && current.iter().all(|cs| !cluster.lacking.contains(&(*cs, chunk))), "{current:?}");
    cluster.check_truth("the block is back");
    cluster.world.meta.check();
}

/// Two copies, of which the first has lost a block.
fn with_a_lost_block(hosts: u8) -> (Cluster, ChunkId, [CsId; 2]) {
    let redundancy = Some("2".parse().unwrap());
    let options = VolumeOptions { redundancy, chunk_size: Some(1 << 20), ..VolumeOptions::default() };
    let mut cluster = Cluster::new(hosts, 1, options);
    cluster.write(0);
    cluster.heal();
    let chunk = cluster.entry(0).unwrap().chunk;
    let [source, other] = cluster.current(0)[..] else { panic!("two copies") };
    cluster.lacking.insert((source, chunk));
    (cluster, chunk, [source, other])
}

/// The same, and only an old copy on a server that is away has the block still.
fn with_the_block_on_an_old_copy(hosts: u8) -> (Cluster, ChunkId, CsId) {
    let (mut cluster, chunk, [source, away]) = with_a_lost_block(hosts);
    cluster.silence(away, CsState::Inactive);
    cluster.write(0);
    cluster.silence(away, CsState::Offline);
    cluster.damage(source, chunk);
    cluster.run(60);
    assert!(!cluster.current(0).contains(&away));
    (cluster, chunk, away)
}

/// Nobody writes while it starts anew: its copy is current, and the only one with the block.
#[test]
fn a_silent_server_keeps_the_block_that_no_other_copy_can_give() {
    let (mut cluster, chunk, [source, away]) = with_a_lost_block(3);
    cluster.silence(away, CsState::Inactive);
    cluster.damage(source, chunk);
    cluster.run(60);
    assert_eq!(cluster.current(0), [source, away], "it is waited for");
    cluster.world.meta.check();
    cluster.servers.get_mut(&away).unwrap().up = true;
    for _ in 0..60 {
        cluster.run(1);
        assert!(cluster.servers[&away].copies.contains_key(&chunk));
    }
    cluster.heal();
    let current = cluster.current(0);
    assert!(current.len() == 2 && current.iter().all(|cs| !cluster.lacking.contains(&(*cs, chunk))), "{current:?}");
    cluster.check_truth("the block is back");
    cluster.world.meta.check();
}

/// Each may have other damage besides, which the new one does not have, and one more than both.
#[test]
fn a_copy_with_all_that_could_be_saved_stays_beside_damaged_ones() {
    let (mut cluster, chunk, before) = with_a_lost_block(3);
    cluster.lacking.insert((before[1], chunk));
    before.iter().for_each(|cs| cluster.damage_block(*cs, chunk, 7));
    cluster.run(60);
    let current = cluster.current(0);
    assert!(current.len() == 3 && before.iter().all(|cs| current.contains(cs)), "{current:?}");
    cluster.check_truth("after the damage");
    let version = cluster.entry(0).unwrap().version;
    cluster.run(60);
    assert_eq!(cluster.entry(0).unwrap().version, version, "no copy is made again and again");
    cluster.world.meta.check();
}

/// It lacks another block, and was silent while the new copy was made.
#[test]
fn a_server_that_returns_before_a_copy_is_reported_keeps_the_block_that_the_copy_lacks() {
    let (mut cluster, chunk, [source, away]) = with_a_lost_block(4);
    cluster.damage_block(away, chunk, 7);
    cluster.silence(away, CsState::Offline);
    cluster.damage(source, chunk);
    let is_made = |cluster: &Cluster| {
        cluster.servers.values().flat_map(|server| &server.done).any(|done| done.kind == OrderKind::Rebuild)
    };
    for _ in 0..60 {
        if !is_made(&cluster) {
            cluster.run(1);
        }
    }
    assert!(is_made(&cluster));
    cluster.servers.get_mut(&away).unwrap().up = true;
    cluster.heartbeat(away);
    for _ in 0..60 {
        cluster.run(1);
        let has_it = |cs: &CsId| !cluster.lacking.contains(&(*cs, chunk));
        assert!(cluster.servers.iter().any(|(cs, server)| server.copies.contains_key(&chunk) && has_it(cs)));
        cluster.world.meta.check();
    }
    cluster.heal();
    let current = cluster.current(0);
    assert!(current.len() == 2 && current.iter().all(|cs| !cluster.lacking.contains(&(*cs, chunk))), "{current:?}");
    cluster.check_truth("the block is back");
}

/// Their disks may read the block again one day. One more has all the rest, in case others are damaged where they are.
#[test]
fn damaged_copies_stay_beside_one_that_was_made_of_them() {
    let (mut cluster, chunk, before) = with_a_lost_block(5);
    cluster.lacking.insert((before[1], chunk));
    before.iter().for_each(|cs| cluster.damage(*cs, chunk));
    cluster.run(60);
    let current = cluster.current(0);
    assert!(current.len() == 3 && before.iter().all(|cs| current.contains(cs)), "{current:?}");
    assert_eq!(cluster.servers.values().filter(|server| server.copies.contains_key(&chunk)).count(), 3);
    // The block is written anew: none of them is damaged any more, and one is too many.
    cluster.lacking.clear();
    cluster.run(4300);
    cluster.heal();
    assert_eq!((cluster.current(0).len(), cluster.world.stat().damaged), (2, 0));
    cluster.world.meta.check();
}

/// The block was written anew, and one server says so long before the others.
#[test]
fn copies_that_are_still_being_read_through_are_not_replaced() {
    let (mut cluster, chunk, before) = with_a_lost_block(5);
    cluster.lacking.insert((before[1], chunk));
    before.iter().for_each(|cs| cluster.damage(*cs, chunk));
    cluster.run(60);
    cluster.lacking.clear();
    let current = cluster.current(0);
    let copied = cluster.copied;
    let damaged = cluster.world.stat().damaged;
    for _ in 0..4300 {
        cluster.run(1);
        for cs in &current[1..] {
            cluster.servers.get_mut(cs).unwrap().done.retain(|done| done.kind != OrderKind::Check);
        }
    }
    assert_eq!(cluster.world.stat().damaged, damaged - 1);
    assert_eq!(cluster.copied, copied, "no copy is made");
    cluster.run(60);
    cluster.heal();
    assert_eq!((cluster.current(0).len(), cluster.world.stat().damaged), (2, 0));
    assert_eq!(cluster.copied, copied, "no copy was needed");
    cluster.world.meta.check();
}

#[test]
fn a_server_with_a_block_that_no_copy_can_give_is_drained() {
    let options =
        VolumeOptions { redundancy: Some("1".parse().unwrap()), chunk_size: Some(1 << 20), ..VolumeOptions::default() };
    let mut cluster = Cluster::new(5, 1, options);
    cluster.write(0);
    cluster.heal();
    let chunk = cluster.entry(0).unwrap().chunk;
    let source = cluster.current(0)[0];
    cluster.lacking.insert((source, chunk));
    cluster.damage(source, chunk);
    let remove = MdsRequest::CsRemove { cs: source, force: false, cancel: false };
    cluster.world.call(cluster.session, remove).unwrap();
    cluster.run(60);
    assert!(cluster.world.meta.servers().any(|(cs, state)| cs == source && state == CsState::Dropped));
    assert!(cluster.current(0).len() == 1 && cluster.current(0)[0] != source);
    cluster.world.meta.check();
}

/// It came back with the block, and the disk was full, or the source hung.
#[test]
fn a_copy_with_the_lost_block_stays_when_it_cannot_be_brought_up_to_date() {
    let (mut cluster, chunk, away) = with_the_block_on_an_old_copy(3);
    assert_eq!(cluster.current(0).len(), 2);
    cluster.servers.get_mut(&away).unwrap().up = true;
    let is_made = |cluster: &Cluster| cluster.servers[&away].done.iter().any(|done| done.kind == OrderKind::Rebuild);
    for _ in 0..60 {
        if !is_made(&cluster) {
            cluster.run(1);
        }
    }
    assert!(is_made(&cluster));
    // As if it had not been.
    cluster.lacking.remove(&(away, chunk));
    for done in &mut cluster.servers.get_mut(&away).unwrap().done {
        done.error = Some("no space".to_owned());
        done.lost = None;
    }
    for _ in 0..60 {
        cluster.run(1);
        assert!(cluster.servers[&away].copies.contains_key(&chunk));
        cluster.world.meta.check();
    }
    // It is tried again after a pause.
    cluster.run(700);
    cluster.heal();
    let current = cluster.current(0);
    assert!(current.len() == 2 && current.iter().all(|cs| !cluster.lacking.contains(&(*cs, chunk))), "{current:?}");
    cluster.check_truth("the block is back");
}

/// One copy is wanted from then on, and one is there. Among two servers no other copy could be made meanwhile.
#[test]
fn an_old_copy_with_the_lost_block_stays_when_fewer_copies_are_wanted() {
    for hosts in [2, 4] {
        let (mut cluster, chunk, away) = with_the_block_on_an_old_copy(hosts);
        let inode = InodeId(cluster.volume.0);
        let pairs = vec![("replicas".into(), "1".into())];
        cluster.world.call(cluster.session, MdsRequest::AttributesSet { inode, pairs }).unwrap();
        cluster.run(60);
        cluster.servers.get_mut(&away).unwrap().up = true;
        for _ in 0..60 {
            cluster.run(1);
            assert!(cluster.servers[&away].copies.contains_key(&chunk), "{hosts} servers");
            cluster.world.meta.check();
        }
        assert_eq!(cluster.current(0), [away], "{hosts} servers");
        cluster.check_truth("the block is back");
    }
}

/// It was being brought up to date.
#[test]
fn an_old_copy_with_the_lost_block_stays_when_a_write_finds_no_room_there() {
    let (mut cluster, chunk, away) = with_the_block_on_an_old_copy(3);
    cluster.servers.get_mut(&away).unwrap().up = true;
    let is_begun = |cluster: &Cluster| {
        let replicas = cluster.entry(0).unwrap().replicas;
        replicas.iter().any(|replica| replica.cs == away && replica.role == ReplicaRole::Rebuilding)
    };
    for _ in 0..60 {
        if !is_begun(&cluster) {
            cluster.run(1);
        }
    }
    assert!(is_begun(&cluster));
    let volume = cluster.volume;
    let epoch = cluster.epoch;
    let full = MdsRequest::ReplicaFull { volume, epoch, cs: away, chunk };
    cluster.world.call(cluster.session, full).unwrap();
    for _ in 0..60 {
        cluster.run(1);
        assert!(cluster.servers[&away].copies.contains_key(&chunk));
        cluster.world.meta.check();
    }
    // It is tried again after a pause.
    cluster.run(700);
    cluster.heal();
    let current = cluster.current(0);
    assert!(current.len() == 2 && current.iter().all(|cs| !cluster.lacking.contains(&(*cs, chunk))), "{current:?}");
    cluster.check_truth("the block is back");
}

/// Its old copy is back and lacks the block, too; but it may have others that only it has. So all are gathered in one.
#[test]
fn an_old_copy_that_lacks_the_same_block_stays_until_another_has_all_of_it() {
    let (mut cluster, chunk, away) = with_the_block_on_an_old_copy(5);
    cluster.lacking.insert((away, chunk));
    cluster.servers.get_mut(&away).unwrap().up = true;
    let before = cluster.current(0);
    cluster.run(60);
    let current = cluster.current(0);
    assert!(current.len() == 3 && current.iter().any(|cs| *cs != away && !before.contains(cs)), "{current:?}");
    let version = cluster.entry(0).unwrap().version;
    cluster.run(60);
    assert_eq!(cluster.entry(0).unwrap().version, version, "no copy is made again and again");
    // One of them is full: there are enough besides, and the writer does not wait for another place.
    let volume = cluster.volume;
    let epoch = cluster.epoch;
    let full = current[0];
    cluster.world.call(cluster.session, MdsRequest::ReplicaFull { volume, epoch, cs: full, chunk }).unwrap();
    assert!(cluster.entry(0).unwrap().replicas.len() == 2 && !cluster.current(0).contains(&full));
    cluster.run(60);
    // One is to be emptied: what it has goes elsewhere first.
    let drained = cluster.current(0)[0];
    let remove = MdsRequest::CsRemove { cs: drained, force: false, cancel: false };
    cluster.world.call(cluster.session, remove).unwrap();
    cluster.run(60);
    assert!(cluster.world.meta.servers().any(|(cs, state)| cs == drained && state == CsState::Dropped));
    cluster.check_truth("its server is emptied");
    cluster.world.meta.check();
}

/// The others have room, but nowhere to copy the block from.
#[test]
fn an_old_copy_with_the_lost_block_comes_before_others_though_its_server_is_full() {
    let (mut cluster, chunk, away) = with_the_block_on_an_old_copy(5);
    cluster.full = Some(away);
    cluster.servers.get_mut(&away).unwrap().up = true;
    cluster.run(60);
    let current = cluster.current(0);
    assert!(current.len() >= 2 && current.iter().all(|cs| !cluster.lacking.contains(&(*cs, chunk))), "{current:?}");
    cluster.check_truth("the block is back");
    cluster.world.meta.check();
}

#[test]
fn an_old_copy_with_the_lost_block_is_given_up_with_its_server_only_on_request() {
    let (mut cluster, _, away) = with_the_block_on_an_old_copy(5);
    let MdsReply::CsExamined { chunks, lost, drain, force, .. } = cluster.examine(away) else { panic!() };
    assert_eq!((chunks, lost.len(), lost[0].only, lost[0].unreachable, force), (1, 1, 0, 1, None));
    assert!(drain.is_some_and(|why| why.contains("a stale replica")));
    let remove = MdsRequest::CsRemove { cs: away, force: true, cancel: false };
    let refused = cluster.world.call(cluster.session, remove).unwrap_err().to_string();
    assert!(refused.contains("1 of volume v") && refused.contains("--lose-data"), "{refused}");
    // It is back and up to date, and so are others by now.
    cluster.heal();
    let MdsReply::CsExamined { lost, drain, .. } = cluster.examine(away) else { panic!() };
    assert_eq!((lost.len(), drain), (0, None));
}

/// Block 3 can be read again where it was written, and only there. The check meets rot further on, which its server
/// reports as damage, too.
#[test]
fn a_copy_that_reads_a_lost_block_again_is_not_covered_any_more() {
    let (mut cluster, chunk, _) = with_the_block_on_an_old_copy(4);
    let source = cluster.entry(0).unwrap().replicas[0].cs;
    let is_ordered = (0..7200).any(|_| {
        cluster.world.tick(SECOND);
        cluster.world.meta.orders_for(source, 16).contains(&CsOrder::Check { chunk })
    });
    assert!(is_ordered);
    assert_eq!(cluster.world.meta.chunk_counts().healthy, 1);
    let version = cluster.entry(0).unwrap().version;
    let done = vec![OrderDone { lost: Some(9), ..OrderDone::new(chunk, version, OrderKind::Check, None) }];
    let stats = CsStats { capacity: 1 << 40, ..CsStats::default() };
    let damaged = vec![(chunk, 9)];
    let beat = MdsRequest::CsHeartbeat { cs: source, boot: 1, stats, done, damaged, failed: None };
    cluster.world.call(ClientId(0), beat).unwrap();
    let counts = cluster.world.meta.chunk_counts();
    assert_eq!(counts.degraded + counts.urgent, 1, "its copies are to be gathered anew");
}
