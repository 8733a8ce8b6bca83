//! What a client says of metadata servers that do not serve it.

use crate::world::{SECOND, World, addr};
use cairn_client::{ClientCore, CoreConfig, OnNoSpace};
use cairn_env::Buf;
use cairn_stdx::Rng;
use cairn_types::{HostId, Instant, Level, MdsId, NodeId};
use cairn_wire::mds::{MdsError, MdsReply, SessionKind};
use cairn_wire::{Effects, Event, Frame, FrameKind, NetEffect, NetEvent, Now, Process};

/// What a client hears when of its metadata servers only these run, and answer so.
fn heard(effect: NetEffect, running: &[usize], answer: &MdsError) -> Option<NetEvent> {
    match effect {
        NetEffect::Connect { link, addr: to } => Some(match running.iter().find(|place| addr(**place) == to) {
            Some(place) => NetEvent::Up { link, peer: NodeId::Mds(MdsId(*place as u64)), level: Level::CURRENT },
            None => NetEvent::Down { link, reason: "connection refused".into() },
        }),
        NetEffect::Send { link, id, .. } => {
            let refused: Result<MdsReply, MdsError> = Err(answer.clone());
            let kind = FrameKind::MdsReply;
            let prefix = cairn_wire::encode(&refused);
            Some(NetEvent::Frame { link, frame: Frame { kind, id, prefix: prefix.into(), payload: Buf::default() } })
        }
        NetEffect::Close { .. } => None,
    }
}

/// A client that has tried three metadata servers for five seconds, of which these run, and none leads.
fn unserved(running: &[usize]) -> ClientCore {
    answered(running, &MdsError::NotLeader { leader: None })
}

fn answered(running: &[usize], answer: &MdsError) -> ClientCore {
    let config = CoreConfig {
        mds: (1..=3).map(addr).collect(),
        host: HostId([1; 16]),
        host_name: "host1".into(),
        purpose: "test".into(),
        kind: SessionKind::Client,
        on_no_space: OnNoSpace::Wait,
    };
    let mut core = ClientCore::new(config, Rng::new(1));
    let mut effects = Effects::default();
    let at = |ms: u64| Now { mono: Instant(ms * 1_000_000), wall_ns: 0 };
    core.step(at(0), Event::Start, &mut effects);
    for ms in (0..5000).step_by(50) {
        let events = std::mem::take(&mut effects.net).into_iter().filter_map(|effect| heard(effect, running, answer));
        events.for_each(|event| core.step(at(ms), Event::Net(event), &mut effects));
        core.step(at(ms), Event::Timer, &mut effects);
    }
    core
}

#[test]
fn who_is_not_served_hears_which_metadata_servers_answer_and_which_do_not() {
    let core = unserved(&[2]);
    let (_, words, refused) = core.failures();
    let expected = "127.0.0.1:8001: connection refused; 127.0.0.1:8002: MDS#2 responds, but has no quorum; \
                    127.0.0.1:8003: connection refused";
    assert_eq!((words.as_str(), refused), (expected, None));
    assert!(core.lacks_majority() && core.answering() == 1);
    assert!(unserved(&[]).lacks_majority());
    assert!(!unserved(&[1, 3]).lacks_majority(), "these may elect a leader at any moment");
}

#[test]
fn who_is_told_by_the_leader_that_it_cannot_serve_now_hears_why() {
    let core = answered(&[1, 2, 3], &MdsError::Unavailable("the log is full until it is compacted".into()));
    let (_, words, _) = core.failures();
    let expected = " responds: the metadata servers cannot answer now: the log is full until it is compacted";
    assert!(words.ends_with(expected) && !words.contains("; "), "{words}");
    assert!(!core.lacks_majority() && core.answering() == 1);
}

#[test]
fn a_metadata_server_that_is_slow_to_shake_hands_is_reached() {
    for seconds in [4, 7, 19] {
        let mut world = World::new(seconds, 3);
        let client = world.add_client();
        world.mds_handshake = seconds * SECOND;
        world.reset(client, 0);
        world.until(SECOND, |world| !world.client(client, |core| core.is_linked()));
        world.until((seconds + 1) * SECOND, |world| world.client(client, |core| core.is_linked()));
        world.create_volume(client, "disk", 16 << 20, "3:2");
    }
}
