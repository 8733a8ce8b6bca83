//! Scenes in which a second client waits for the volume of the first, which is dead or seems so.
//!
//! The scene makes the calls that the waiting client's shell makes. Design: `docs/design/take-over.md`.

use super::slow_servers::guest;
use super::traffic::Flow;
use super::{Layout, Play, Run, require};
use crate::scenario::cluster::SimMds;
use crate::scenario::load::{Kind, Pending};
use crate::scenario::{END_WITHIN, Verdict};
use crate::world::{MS, SECOND};
use cairn_client::ClientCore;
use cairn_cs::CsServer;
use cairn_types::ClientId;
use cairn_wire::mds::MdsRequest;

/// The first of these seeds.
pub const SEEDS_FROM: u64 = super::SEEDS_FROM + (1 << 55);
/// Consecutive seeds go through these.
pub const SCENES: [Scene; 8] = [
    Scene::Proven,
    Scene::Reset,
    Scene::Gone,
    Scene::CutOffReader,
    Scene::CutOffWriter,
    Scene::Alive,
    Scene::Goodbye,
    Scene::HandOver,
];

const SUCCESSOR: usize = 1;
const CONTEST_EVERY: u64 = 100 * MS;

/// What a seed plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scene {
    /// The holder is killed, and its successor has the proof.
    Proven,
    /// It is killed, and only its links are reset.
    Reset,
    /// Its host is gone without a reset, and returns after the take-over.
    Gone,
    /// It loses the metadata servers and reads holes, which needs no server. The proof is that of another session.
    CutOffReader,
    /// The same, but it goes on writing.
    CutOffWriter,
    /// It is well, and the proof is that of a clone of its machine.
    Alive,
    /// A chunk server stops in order under its writes.
    Goodbye,
    /// The metadata leader hands over, as before a stop in order.
    HandOver,
}

impl Scene {
    /// Its first seed, and how far apart they are.
    pub const fn seeds(self) -> (u64, u64) {
        (SEEDS_FROM + self as u64, SCENES.len() as u64)
    }

    pub(super) fn of(seed: u64) -> Self {
        SCENES[((seed - SEEDS_FROM) % SCENES.len() as u64) as usize]
    }

    pub(super) fn play(self) -> Play {
        Box::new(move |run| {
            if self != Self::CutOffReader {
                run.fill(Layout::SMALL.volume_size)?;
            }
            run.traffic.start([guest(self != Self::CutOffReader)]);
            // Any moment between two renewals.
            let before = run.rng.range(SECOND, 3 * SECOND);
            run.pass(before)?;
            let (client, nonce) = session(run).expect("the holder has a session");
            let proof = |nonce| MdsRequest::SessionDead { client, nonce };
            let contest = |is_unresponsive| MdsRequest::SessionContest { client, is_unresponsive };
            match self {
                Self::Proven => kill(run).and_then(|()| take_over(run, &[proof(nonce)], SECOND)),
                Self::Reset => kill(run).and_then(|()| take_over(run, &[contest(false)], 4600 * MS)),
                Self::Gone => {
                    set_cut_off(run, true, true);
                    take_over(run, &[contest(true)], 5 * SECOND)
                }
                Self::CutOffReader | Self::CutOffWriter => {
                    let holder = run.client();
                    let leader = run.watch.leader();
                    run.world().reset_connections(holder, leader);
                    set_cut_off(run, false, true);
                    take_over(run, &[proof(nonce ^ 1), contest(true)], 5 * SECOND)
                }
                Self::Alive => {
                    (0..120).try_for_each(|_| ask(run, &[proof(nonce), contest(true)]))?;
                    require(session(run) == Some((client, nonce)), || "a holder that renews lost its session".into())
                }
                Self::Goodbye => goodbye(run),
                Self::HandOver => hand_over(run),
            }
        })
    }
}

fn session(run: &mut Run) -> Option<(ClientId, u64)> {
    let node = run.client();
    run.world().inspect(node, |core: &mut ClientCore| Some((core.session()?, core.session_nonce()))).flatten()
}

fn kill(run: &mut Run) -> Verdict {
    let node = run.client();
    run.scenario.forget_heard(0);
    run.world().kill(node);
    run.scenario.client_died(0)
}

/// Between the holder and the metadata servers, or everybody.
fn set_cut_off(run: &mut Run, from_all: bool, is_blocked: bool) {
    let holder = run.client();
    let others = if from_all { run.scenario.cluster.all_nodes() } else { run.metadata_servers() };
    for other in others.into_iter().filter(|other| *other != holder) {
        run.world().set_blocked(holder, other, is_blocked);
        run.world().set_blocked(other, holder, is_blocked);
    }
}

fn ask(run: &mut Run, requests: &[MdsRequest]) -> Verdict {
    for request in requests {
        let token = run.scenario.token();
        let since = run.now();
        run.scenario.pending.insert(token, Pending { client: SUCCESSOR, since, kind: Kind::Setup });
        run.scenario.call(run.scenario.cluster.clients[SUCCESSOR], token, request.clone());
    }
    run.pass(CONTEST_EVERY)
}

/// The successor opens the volume within `limit`, and writes while the old holder may still try to.
fn take_over(run: &mut Run, requests: &[MdsRequest], limit: u64) -> Verdict {
    let begun = run.now();
    run.scenario.open(SUCCESSOR, 0);
    while run.scenario.loads[SUCCESSOR].handle(0).is_none() {
        require(run.now() < begun + limit, || format!("the volume was not taken over within {} ms", limit / MS))?;
        ask(run, requests)?;
    }
    run.note(format!("taken over within {} ms", (run.now() - begun) / MS));
    run.traffic.start([Flow { client: SUCCESSOR, ..guest(true) }]);
    run.pass(SECOND)?;
    set_cut_off(run, true, false);
    run.pass(3 * SECOND)
}

fn goodbye(run: &mut Run) -> Verdict {
    let id = run.watch.sets(&mut run.scenario)[0].1[0];
    let index = run.scenario.cluster.cs.iter().position(|cs| cs.id == Some(id)).expect("a replica is on a server");
    let node = run.server(index);
    let since = run.now();
    run.world().with(node, |server: &mut CsServer, now, out| {
        server.with_core(now, out, |core, out| {
            core.say_goodbye(out);
            core.prepare_stop(now, out);
        });
    });
    run.pass(50 * MS)?;
    run.wait("the server is ready to stop", END_WITHIN, |run| {
        run.world().inspect(node, |server: &mut CsServer| server.is_ready_to_stop()) == Some(true)
    })?;
    run.kill_unnoticed(index);
    run.pass(SECOND)?;
    let pause = run.traffic.longest_pause(since, run.now());
    require(pause <= 200 * MS, || format!("writes paused for {} ms", pause / MS))
}

/// Another server leads sooner than an election could make it, and the holder keeps its session.
fn hand_over(run: &mut Run) -> Verdict {
    let leader = run.watch.leader();
    let before = session(run);
    run.watch.allow_election();
    let has_begun = run.world().with(leader, |core: &mut SimMds, now, out| core.hand_over(now, out));
    require(has_begun == Some(true), || "the leader found no successor".into())?;
    run.wait("another metadata server leads", 200 * MS, |run| {
        let mut others = run.metadata_servers().into_iter().filter(|node| *node != leader);
        others.any(|node| run.world().inspect(node, |core: &mut SimMds| core.is_leader()) == Some(true))
    })?;
    run.pass(3 * SECOND)?;
    require(session(run) == before, || "the holder lost its session".into())
}
