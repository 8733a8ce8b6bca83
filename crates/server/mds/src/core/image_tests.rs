//! Tests of a slow image transfer between two servers, in virtual time.

use super::leader_tests::{ADMIN, Lone};
use super::tests::{addr_of, server_of};
use super::*;
use cairn_consensus::{Initial, Member, Members, SnapshotWanted};
use cairn_env::Buf;
use cairn_types::{ClientId, NodeId};
use cairn_wire::mds::{ImagePiece, MdsRequest};
use cairn_wire::{Frame, NetEffect};
use std::collections::BTreeMap;

/// A frame takes this long.
const STEP_MS: u64 = 50;
/// A piece of a state takes this long, one after the other.
const PIECE_MS: u64 = 100;
const LOG_BYTES: u64 = 8 << 20;

/// A leader with a state of 30 MB, and a new server.
struct Pair {
    servers: [Lone; 2],
    session: ClientId,
    /// The other end of each link: the server, and its name there.
    ends: BTreeMap<(usize, LinkId), (usize, LinkId)>,
    /// What arrives when, and where.
    in_progress: BTreeMap<(u64, u64), (usize, NetEvent)>,
    number: u64,
    /// When the last piece of a state that was sent arrives.
    line_free: u64,
    /// How many image transfers were started.
    states: usize,
}

fn put(key: u64, len: usize) -> MdsRequest {
    MdsRequest::KvPut { key: key.to_be_bytes().to_vec(), value: vec![key as u8; len], expected: None }
}

impl Pair {
    fn start() -> Self {
        let voters = vec![Member { id: MdsId(1), instance: 101 }];
        let mut first = Lone::new(server_of(1, LOG_BYTES, true, &Initial::Bootstrap { voters }));
        first.begin();
        let session = first.open_session(ADMIN);
        for key in 0..300 {
            first.call(ADMIN, session, put(2 * key, 100_000)).unwrap();
            first.run(100);
        }
        let addr = addr_of(2);
        let repository = "/srv/mds".to_owned();
        first.call(ADMIN, session, MdsRequest::MdsAdd { addr, repository, nonce: 102 }).unwrap();
        let mut second = Lone::new(server_of(2, LOG_BYTES, false, &Initial::Join));
        second.ms = first.ms;
        second.step(Event::Start);
        let ends = BTreeMap::new();
        let in_progress = BTreeMap::new();
        Self { servers: [first, second], session, ends, in_progress, number: 0, line_free: 0, states: 0 }
    }

    fn now(&self) -> u64 {
        self.servers[0].ms
    }

    fn deliver(&mut self, when: u64, to: usize, event: NetEvent) {
        self.number += 1;
        self.in_progress.insert((when, self.number), (to, event));
    }

    /// Carries out what a server wants of the network.
    fn carry(&mut self, from: usize) {
        let soon = self.now() + STEP_MS;
        for effect in std::mem::take(&mut self.servers[from].other) {
            match effect {
                NetEffect::Connect { link, addr } => {
                    let to = usize::from(addr.port()) - 1;
                    let accepted = LinkId(LinkId::ACCEPTED | (1000 + self.number));
                    self.ends.insert((from, link), (to, accepted));
                    self.ends.insert((to, accepted), (from, link));
                    for (at, link, peer) in [(from, link, to), (to, accepted, from)] {
                        let peer = NodeId::Mds(MdsId(peer as u64 + 1));
                        self.deliver(soon, at, NetEvent::Up { link, peer, level: Level::CURRENT });
                    }
                }
                NetEffect::Send { link, kind, id, prefix, .. } => {
                    let Some(&(to, link)) = self.ends.get(&(from, link)) else { continue };
                    let mut when = soon;
                    if kind == FrameKind::Image && !prefix.is_empty() {
                        self.states += usize::from(id == 0);
                        self.line_free = self.line_free.max(self.now()) + PIECE_MS;
                        when = self.line_free;
                    }
                    let frame = Frame { kind, id, prefix, payload: Buf::default() };
                    self.deliver(when, to, NetEvent::Frame { link, frame });
                }
                NetEffect::Close { link } => {
                    if let Some((to, link)) = self.ends.remove(&(from, link)) {
                        self.ends.remove(&(to, link));
                        self.deliver(soon, to, NetEvent::Down { link, reason: "closed".into() });
                    }
                }
            }
        }
    }

    fn tick(&mut self) {
        for server in &mut self.servers {
            server.ms += STEP_MS;
        }
        while let Some(next) = self.in_progress.first_entry() {
            if next.key().0 > self.servers[0].ms {
                break;
            }
            let (to, event) = next.remove();
            self.servers[to].step(Event::Net(event));
            self.carry(to);
        }
        for at in 0..2 {
            self.servers[at].step(Event::Timer);
            self.carry(at);
        }
    }
}

#[test]
fn a_state_that_takes_long_to_send_arrives_under_constant_change() {
    let mut pair = Pair::start();
    let mut changes = 0u64;
    while pair.servers[0].core.consensus().status().members.voters.len() < 2 {
        // All over the state: keys that are there, and others.
        let key = changes * 7 % 600;
        let request = match changes % 5 {
            0 => MdsRequest::KvDelete { key: key.to_be_bytes().to_vec(), expected: None },
            _ => put(key, 15_000),
        };
        pair.servers[0].ask(ADMIN, pair.session, request);
        pair.tick();
        changes += 1;
        assert!(changes < 1000, "it has not caught up, {} states were sent", pair.states);
    }
    assert_eq!(pair.states, 1, "it is not sent again");
    let live_max = pair.servers[0].core.config.log.leader_live_max();
    assert!(changes * 12_000 > live_max, "more was logged meanwhile than the log holds");
    let applied = |pair: &Pair| [0, 1].map(|at| pair.servers[at].core.applied());
    for _ in 0..200 {
        pair.tick();
        if applied(&pair)[0] == applied(&pair)[1] {
            break;
        }
    }
    assert_eq!(applied(&pair)[0], applied(&pair)[1]);
    let [first, second] = [0, 1].map(|at| pair.servers[at].core.meta().full_hash());
    assert_eq!(first, second, "I11: equal index, equal state");
}

#[test]
fn a_state_that_is_asked_for_again_while_it_is_sent_is_not_begun_anew() {
    let mut pair = Pair::start();
    let mut ticks = 0;
    let mut asked = 0;
    while pair.servers[0].core.consensus().status().members.voters.len() < 2 {
        pair.tick();
        ticks += 1;
        if ticks % 20 == 0 && pair.servers[0].core.images.is_sending(MdsId(2)) {
            // A newly elected leader asks like this.
            let wanted = SnapshotWanted { to: MdsId(2), index_min: 1 };
            let mut effects = Effects::default();
            pair.servers[0].core.images.image_wanted(&mut context!(pair.servers[0].core), &wanted, &mut effects);
            assert!(effects.net.is_empty());
            asked += 1;
        }
        assert!(ticks < 1000, "it has not caught up, {} states were sent", pair.states);
    }
    assert!(asked > 3 && pair.states == 1, "asked {asked} times, {} states were sent", pair.states);
}

#[test]
fn who_is_elected_while_it_receives_a_state_gives_that_up_and_answers() {
    let voters = vec![Member { id: MdsId(1), instance: 101 }];
    let mut lone = Lone::new(server_of(1, LOG_BYTES, true, &Initial::Bootstrap { voters }));
    lone.step(Event::Start);
    let sender = LinkId(LinkId::ACCEPTED | 4);
    for (link, peer) in [(ADMIN, NodeId::Client(ClientId(0))), (sender, NodeId::Mds(MdsId(2)))] {
        lone.step(Event::Net(NetEvent::Up { link, peer, level: Level::CURRENT }));
    }
    let members = Members { voters: [(MdsId(1), 101)].into(), ..Members::default() };
    let conf_state = crate::checkpoint::encode_members(&members);
    let piece = ImagePiece { index: 100, term: 1, piece: 0, conf_state, pairs: Vec::new(), last: false };
    let frame =
        Frame { kind: FrameKind::Image, id: 0, prefix: cairn_wire::encode(&piece).into(), payload: Buf::default() };
    lone.step(Event::Net(NetEvent::Frame { link: sender, frame }));
    assert!(lone.core.images.installing());
    lone.run(5_000);
    assert!(lone.core.is_leader());
    lone.open_session(ADMIN);
    let is_closed = |effect: &NetEffect| matches!(effect, NetEffect::Close { link } if *link == sender);
    assert!(lone.other.iter().any(is_closed), "the sender would hold on to what it sends");
}
