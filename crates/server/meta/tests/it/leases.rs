//! Leases and sessions: one exclusive holder, rising epochs, every call once.

use crate::support::World;
use cairn_meta::{Command, MetaEffect, Recipient};
use cairn_stdx::Rng;
use cairn_types::{ClientId, Epoch, InodeId, VolumeId};
use cairn_wire::mds::*;
use std::collections::BTreeMap;

#[test]
pub fn whoever_asks_there_is_one_exclusive_holder_and_epochs_rise() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let mut world = World::new();
        let mut sessions: Vec<ClientId> = (0..4).map(|_| world.session()).collect();
        let volume = world.volume(sessions[0], "v", VolumeOptions::default()).volume;
        // What each session was granted and neither gave back nor lost.
        let mut holders: BTreeMap<ClientId, (LeaseMode, Epoch)> = BTreeMap::new();
        let mut ended: Vec<ClientId> = Vec::new();
        let mut highest = Epoch(0);
        let mut dirty = false;
        for step in 0..400 {
            let at = rng.below(4) as usize;
            let session = sessions[at];
            match rng.below(10) {
                0..=4 => {
                    let mode = if rng.chance(1, 2) { LeaseMode::Exclusive } else { LeaseMode::Shared };
                    let others = || holders.iter().filter(|(client, _)| **client != session);
                    let conflict =
                        others().any(|(_, (held, _))| *held == LeaseMode::Exclusive || mode == LeaseMode::Exclusive);
                    match world.acquire(session, volume, mode) {
                        Ok(grant) => {
                            assert!(!conflict, "seed {seed} step {step}: granted beside {holders:?}");
                            assert_eq!(grant.clean, !dirty, "seed {seed} step {step}");
                            assert!(grant.mode == mode || !grant.clean);
                            let joins = grant.mode == LeaseMode::Shared && grant.epoch == highest;
                            assert!(
                                grant.epoch > highest || joins,
                                "seed {seed} step {step}: epoch {} again",
                                grant.epoch
                            );
                            if grant.mode == LeaseMode::Shared {
                                assert!(others().all(|(_, (_, epoch))| *epoch == grant.epoch));
                            } else {
                                dirty = true;
                            }
                            highest = grant.epoch;
                            holders.insert(session, (grant.mode, grant.epoch));
                        }
                        Err(MdsError::Held { holder, alive, .. }) => {
                            assert!(conflict && holders.contains_key(&holder), "seed {seed} step {step}");
                            assert_eq!(alive, !ended.contains(&holder));
                            let recall = Push::LeaseRecall { volume, wanted: mode };
                            assert!(world.pushes(Recipient::Session(holder)).contains(&recall));
                        }
                        other => panic!("{other:?}"),
                    }
                }
                5..=7 => {
                    if let Some((mode, epoch)) = holders.remove(&session) {
                        let stale = vec![(volume, Epoch(epoch.0 - 1)), (VolumeId(99), epoch)];
                        world.call(session, MdsRequest::LeaseRelease { leases: stale }).unwrap();
                        world.call(session, MdsRequest::LeaseRelease { leases: vec![(volume, epoch)] }).unwrap();
                        if mode == LeaseMode::Exclusive {
                            dirty = false;
                        }
                    }
                }
                8 => {
                    if rng.chance(1, 2) {
                        world.command(Command::SessionExpired { client: session }).unwrap();
                        assert!(world.effects.contains(&MetaEffect::SessionEnded(session)));
                        ended.push(session);
                    } else {
                        world.call(session, MdsRequest::SessionClose).unwrap();
                        holders.remove(&session);
                    }
                    assert_eq!(world.call(session, MdsRequest::SessionRenew), Err(MdsError::SessionEnded(session)));
                    sessions[at] = world.session();
                }
                _ => {
                    if let Some(client) = ended.pop() {
                        world.command(Command::LeasesFree { client }).unwrap();
                        holders.remove(&client);
                    }
                }
            }
            world.meta.check();
        }
    }
}

/// It may have reconciled nothing yet.
#[test]
fn who_closes_its_session_in_a_take_over_leaves_the_volume_unclean() {
    let mut world = World::new();
    let writer = world.session();
    let heir = world.session();
    let volume = world.volume(writer, "v", VolumeOptions::default()).volume;
    assert!(world.acquire(writer, volume, LeaseMode::Exclusive).unwrap().clean);
    world.command(Command::SessionExpired { client: writer }).unwrap();
    world.command(Command::LeasesFree { client: writer }).unwrap();
    assert!(!world.acquire(heir, volume, LeaseMode::Exclusive).unwrap().clean);
    world.call(heir, MdsRequest::SessionClose).unwrap();
    let next = world.session();
    let last = world.session();
    let grant = world.acquire(next, volume, LeaseMode::Shared).unwrap();
    assert_eq!((grant.clean, grant.mode), (false, LeaseMode::Exclusive));
    world.call(next, MdsRequest::LeaseRelease { leases: vec![(volume, grant.epoch)] }).unwrap();
    assert!(world.acquire(last, volume, LeaseMode::Shared).unwrap().clean);
    world.meta.check();
}

#[test]
fn remains_of_a_writer_are_told_until_another_has_zeroed_them() {
    let mut world = World::new();
    let writer = world.session();
    let heir = world.session();
    let file = VolumeId::of_inode(world.make(writer, InodeId::ROOT, "f", InodeKind::File).unwrap().inode);
    let volume = world.volume(writer, "v", VolumeOptions::default()).volume;
    for id in [file, volume] {
        assert!(!world.acquire(writer, id, LeaseMode::Exclusive).unwrap().remains);
    }
    world.command(Command::SessionExpired { client: writer }).unwrap();
    world.command(Command::LeasesFree { client: writer }).unwrap();
    assert!(!world.acquire(heir, volume, LeaseMode::Exclusive).unwrap().remains, "a volume does not grow by writes");
    let set = SetAttr { remains_zeroed: true, ..SetAttr::default() };
    let zeroed = MdsRequest::SetAttr { inode: InodeId(file.0), set };
    // The first grant is exclusive, whatever is asked for; the word of a reader does not count.
    let shared = LeaseMode::Shared;
    let exclusive = LeaseMode::Exclusive;
    let turns = [(shared, false), (shared, true), (exclusive, false), (exclusive, true)];
    for (mode, says_zeroed) in turns {
        let grant = world.acquire(heir, file, mode).unwrap();
        assert!(grant.remains, "{grant:?}");
        if says_zeroed {
            world.call(heir, zeroed.clone()).unwrap();
        }
        world.call(heir, MdsRequest::LeaseRelease { leases: vec![(file, grant.epoch)] }).unwrap();
    }
    assert!(!world.acquire(heir, file, exclusive).unwrap().remains);
    assert!(world.acquire(heir, file, exclusive).unwrap().remains, "who asks again has given up what it had");
    world.meta.check();
}

/// By that a client knows whether it may begin anew by itself. It may come back long after its session was cleared.
#[test]
fn a_session_that_was_revoked_is_told_from_one_that_ran_out() {
    let mut world = World::new();
    let admin = world.session();
    let ran_out = world.session();
    let revoked = world.session();
    let both = world.session();
    for client in [ran_out, both] {
        world.command(Command::SessionExpired { client }).unwrap();
    }
    for client in [revoked, both, revoked] {
        world.call(admin, MdsRequest::SessionRevoke { client }).unwrap();
    }
    let Ok(MdsReply::Events(events)) = world.meta.query(&MdsRequest::Events { after: 0, limit: 1000 }) else {
        panic!("events")
    };
    for (client, how) in [(ran_out, "ended without closing"), (revoked, "was revoked by an operator")] {
        let is_told = |event: &ClusterEvent| event.text.contains(&format!("{client} (")) && event.text.contains(how);
        assert!(events.iter().any(is_told), "{client} {how}: {events:?}");
    }
    let renew = |world: &mut World, client| world.call(client, MdsRequest::SessionRenew).unwrap_err();
    for is_cleared in [false, true] {
        assert_eq!(renew(&mut world, ran_out), MdsError::SessionEnded(ran_out), "cleared: {is_cleared}");
        for client in [revoked, both] {
            assert_eq!(renew(&mut world, client), MdsError::SessionRevoked(client), "cleared: {is_cleared}");
        }
        for client in [ran_out, revoked, both] {
            world.command(Command::LeasesFree { client }).unwrap();
        }
    }
    let gone = world.call(admin, MdsRequest::SessionRevoke { client: ran_out });
    assert!(matches!(gone, Err(MdsError::NotFound(_))), "{gone:?}");
}

#[test]
fn only_the_holder_of_the_epoch_changes_the_map() {
    let mut world = World::new();
    for host in 0..3 {
        world.server(host, 1 << 40);
    }
    let one = world.session();
    let two = world.session();
    let volume = world.volume(one, "v", VolumeOptions::default()).volume;
    let grant = world.acquire(one, volume, LeaseMode::Exclusive).unwrap();
    let allocate = |epoch| MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![0, 5] };
    assert!(matches!(world.call(two, allocate(grant.epoch)), Err(MdsError::StaleEpoch { .. })));
    assert!(matches!(world.call(one, allocate(Epoch(0))), Err(MdsError::StaleEpoch { .. })));
    let MdsReply::Chunks(first) = world.call(one, allocate(grant.epoch)).unwrap() else { panic!() };
    let MdsReply::Chunks(again) = world.call(one, allocate(grant.epoch)).unwrap() else { panic!() };
    assert_eq!((first.len(), &first), (2, &again));
    assert_eq!(world.acquire(one, volume, LeaseMode::Exclusive).unwrap().servers.len(), 3);
    assert!(matches!(world.call(one, allocate(grant.epoch)), Err(MdsError::StaleEpoch { .. })));
    assert!(matches!(world.call(two, MdsRequest::VolumeDelete { volume }), Err(MdsError::Held { .. })));
}

#[test]
pub fn a_call_takes_effect_once_however_often_it_comes() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut world = World::new();
        let session = world.session();
        let mut sent: Vec<(Call, Result<MdsReply, MdsError>)> = Vec::new();
        for step in 0..300 {
            if rng.chance(1, 2) && !sent.is_empty() {
                // A late duplicate: the same answer, or refused when its answer was acknowledged; never an effect.
                let newest = sent.last().unwrap().0.acknowledged;
                let (call, answer) = rng.choose(&sent).unwrap().clone();
                let before = world.meta.state_hash();
                let again = world.send(call.clone());
                assert_eq!(world.meta.state_hash(), before, "seed {seed} step {step}: {call:?}");
                if call.sequence > newest {
                    assert_eq!(again, answer, "seed {seed} step {step}: {call:?}");
                } else {
                    assert!(matches!(again, Err(MdsError::Refused(_))), "{again:?}");
                }
                continue;
            }
            let name = |rng: &mut Rng| vec![b'a' + rng.below(4) as u8];
            let parent = InodeId::ROOT;
            let request = match rng.below(3) {
                0 => MdsRequest::Create {
                    parent,
                    name: name(&mut rng),
                    kind: InodeKind::File,
                    mode: 0,
                    uid: 0,
                    gid: 0,
                    rdev: 0,
                    lease: false,
                },
                1 => MdsRequest::Unlink { parent, name: name(&mut rng) },
                _ => MdsRequest::Rename {
                    parent,
                    name: name(&mut rng),
                    new_parent: parent,
                    new_name: name(&mut rng),
                    mode: RenameMode::Replace,
                },
            };
            let mut call = world.envelope(session, request);
            call.acknowledged = call.sequence.saturating_sub(1 + rng.below(20));
            call.acknowledged = call.acknowledged.max(sent.last().map_or(0, |(call, _)| call.acknowledged));
            let answer = world.send(call.clone());
            sent.push((call, answer));
        }
    }
}

#[test]
fn a_session_has_a_bounded_window_and_opens_once() {
    let mut world = World::new();
    let session = world.session();
    let set = |key: u8| MdsRequest::KvPut { key: vec![key], value: Vec::new(), expected: None };
    for _ in 0..CALL_WINDOW {
        let mut call = world.envelope(session, set(1));
        call.acknowledged = 0;
        world.send(call).unwrap();
    }
    let mut call = world.envelope(session, set(1));
    call.acknowledged = 0;
    assert!(matches!(world.send(call.clone()), Err(MdsError::Refused(_))));
    call.acknowledged = 10;
    assert!(world.send(call).is_ok());
    let open = MdsRequest::SessionOpen {
        kind: SessionKind::Admin,
        host: cairn_types::HostId([9; 16]),
        host_name: "h".into(),
        purpose: "p".into(),
        nonce: 77,
    };
    let first = world.call(ClientId(0), open.clone()).unwrap();
    assert_eq!(world.call(ClientId(0), open).unwrap(), first);
}
