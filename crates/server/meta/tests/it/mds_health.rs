//! Tests of the refusals and events for metadata servers that have a full disk or lag behind.

use crate::colocation::{ask, finalize};
use crate::support::{World, addr};
use cairn_meta::Command;
use cairn_types::{ClientId, InodeId, MdsId};
use cairn_wire::mds::*;

fn codes(world: &World) -> Vec<String> {
    let Ok(MdsReply::Events(events)) = world.meta.query(&MdsRequest::Events { after: 0, limit: 4096 }) else {
        panic!()
    };
    events.into_iter().map(|event| event.code).filter(|code| code[3..].starts_with("-103")).collect()
}

/// A world with three metadata servers that vote.
fn three_servers() -> (World, ClientId) {
    let mut world = World::new();
    let session = world.session();
    for nth in 2..=3 {
        let add = MdsRequest::MdsAdd { addr: addr(nth as u16), repository: "/m".into(), nonce: nth };
        world.call(ClientId(0), add).unwrap();
        let wall_ns = world.wall_ns;
        world.command(Command::MdsVoter { mds: MdsId(nth), voter: true, wall_ns }).unwrap();
    }
    (world, session)
}

fn condition(world: &mut World, mds: u64, no_room: bool, lag: MdsLag) {
    let condition = MdsCondition { no_room, lag };
    let wall_ns = world.wall_ns;
    let command =
        Command::MdsCondition { mds: MdsId(mds), condition, free: 7 << 20, lacks: 1200, silent_s: 11, wall_ns };
    world.command(command).unwrap();
}

#[test]
pub fn what_adds_to_the_metadata_is_refused_while_too_few_servers_have_room() {
    let (mut world, session) = three_servers();
    let make = |world: &mut World, name: &str| world.make(session, InodeId::ROOT, name, InodeKind::File);
    make(&mut world, "before").unwrap();
    condition(&mut world, 1, true, MdsLag::None);
    make(&mut world, "one is full").unwrap();
    condition(&mut world, 3, true, MdsLag::None);
    condition(&mut world, 3, true, MdsLag::None);
    assert_eq!(codes(&world), ["MDS-1030", "MDS-1030", "MDS-1037"], "each change is told once");

    // Refused: the refusal is the answer, also to a repetition after there is room.
    let Err(MdsError::NoSpace(why)) = make(&mut world, "two are full") else { panic!("it is refused") };
    assert!(why.contains("MDS#1, MDS#3"), "{why}");
    let key = MdsRequest::KvPut { key: b"k".to_vec(), value: b"v".to_vec(), expected: None };
    let other = world.session();
    let put = world.envelope(other, key);
    assert!(matches!(world.send(put.clone()), Err(MdsError::NoSpace(_))));
    assert!(matches!(make(&mut world, "before"), Err(MdsError::Posix(17))), "what exists is said to exist");
    // What was answered before stays answered, what frees room and what keeps the cluster alive goes on.
    let unlink = MdsRequest::Unlink { parent: InodeId::ROOT, name: b"before".to_vec() };
    world.call(session, unlink).unwrap();
    world.server(1, 1 << 40);
    world.session();
    let rename = |from: &str, to: &str| MdsRequest::Rename {
        parent: InodeId::ROOT,
        name: from.as_bytes().to_vec(),
        new_parent: InodeId::ROOT,
        new_name: to.as_bytes().to_vec(),
        mode: RenameMode::NoReplace,
    };
    world.call(session, rename("one is full", "renamed")).unwrap();
    world.call(session, MdsRequest::MdsRemove { mds: MdsId(2) }).unwrap();
    world.meta.check();

    let stat = world.stat();
    let no_room = MdsCondition { no_room: true, lag: MdsLag::None };
    assert_eq!(stat.mds_ill, [(MdsId(1), no_room), (MdsId(3), no_room)]);
    assert_eq!(stat.health, ClusterHealth::Degraded);

    condition(&mut world, 1, false, MdsLag::None);
    assert_eq!(codes(&world)[3..], ["MDS-1031", "MDS-1038"]);
    make(&mut world, "two are full").unwrap();
    assert!(matches!(world.send(put), Err(MdsError::NoSpace(_))), "a call has one answer (I18)");

    // The state survives its checkpoint, and a server that leaves takes its condition along.
    let wall_ns = world.wall_ns;
    let mut world = World::resume(world.meta.into_kv(), wall_ns);
    assert_eq!(world.meta.mds_condition(MdsId(3)), no_room);
    condition(&mut world, 1, true, MdsLag::None);
    assert!(world.meta.lacks_room());
    world.command(Command::MdsLeft { mds: MdsId(3), wall_ns }).unwrap();
    world.command(Command::MdsLeft { mds: MdsId(1), wall_ns }).unwrap();
    assert!(!world.meta.lacks_room());
}

#[test]
fn a_lagging_metadata_server_and_a_new_leader_are_told_once() {
    let (mut world, _) = three_servers();
    let lags = [MdsLag::Behind, MdsLag::Behind, MdsLag::Silent, MdsLag::Resync, MdsLag::None, MdsLag::None];
    lags.into_iter().for_each(|lag| condition(&mut world, 2, false, lag));
    assert_eq!(codes(&world), ["JRN-1032", "JRN-1033", "JRN-1034", "JRN-1035"]);
    condition(&mut world, 9, true, MdsLag::Silent);
    let wall_ns = world.wall_ns;
    for (mds, term) in [(1, 4), (1, 4), (2, 3), (2, 5)] {
        world.command(Command::MdsLeads { mds: MdsId(mds), term, wall_ns }).unwrap();
    }
    assert_eq!(codes(&world)[4..], ["JRN-1036", "JRN-1036"]);
    assert_eq!(world.meta.leader_told(), Some((MdsId(2), 5)));
    assert_eq!(world.stat().mds_ill, []);
}

#[test]
fn lost_writes_are_logged_once_and_listed_until_the_server_leaves() {
    let (mut world, session) = three_servers();
    finalize(&mut world, session);
    let wall_ns = world.wall_ns;
    let loss = cairn_meta::LostWrites { found_index: 5, acknowledged_index: 9 };
    for _ in 0..2 {
        world.command(Command::MdsLostWrites { mds: MdsId(3), loss, wall_ns }).unwrap();
    }
    let Ok(MdsReply::Events(events)) = world.meta.query(&MdsRequest::Events { after: 0, limit: 4096 }) else {
        panic!()
    };
    assert_eq!(events.iter().filter(|event| event.code == "MDS-1024").count(), 1);
    let status = |lost_writes| risks::RiskReply::Status(risks::Risks { lost_writes, ..Default::default() });
    assert_eq!(ask(&world, risks::RiskRequest::Status), status(vec![(MdsId(3), wall_ns.as_nanos())]));
    world.command(Command::MdsLeft { mds: MdsId(3), wall_ns }).unwrap();
    assert_eq!(ask(&world, risks::RiskRequest::Status), status(Vec::new()));
}
