//! Networks that half work. The metadata servers hear every server, and no disk has failed.

use super::{CHUNK_BLOCKS, CHUNKS, Layout, Run, SEEDS_FROM};
use crate::checkers::shadow::Invariant;
use crate::scenario::{Verdict, broken};
use crate::world::{NodeIndex, SECOND};
use cairn_stdx::Rng;
use cairn_wire::mds::damage::DamageRequest;
use cairn_wire::mds::{MdsReply, MdsRequest};

/// Seeds from here on run these scenes in turn.
pub const NETWORK_SEEDS_FROM: u64 = SEEDS_FROM + (1 << 52);
/// All scenes of networks.
pub const NETWORK_SCENES: [NetworkScene; 4] =
    [NetworkScene::CutOffHost, NetworkScene::CutPair, NetworkScene::FailedResync, NetworkScene::LastCopy];

/// What happens in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkScene {
    /// The host of the writer and of one server reaches no other server, and is then switched off.
    CutOffHost,
    /// The writer does not reach one server.
    CutPair,
    /// A server returns with old replicas, and reaches none of their sources.
    FailedResync,
    /// A server leaves the sets, some chunks are written, and then the other servers are lost.
    LastCopy,
}

impl NetworkScene {
    /// Its first seed, and how far apart they are.
    pub const fn seeds(self) -> (u64, u64) {
        (NETWORK_SEEDS_FROM + self as u64, NETWORK_SCENES.len() as u64)
    }

    pub(super) fn of_seed(seed: u64) -> Option<Self> {
        let number = seed.checked_sub(NETWORK_SEEDS_FROM)?;
        Some(NETWORK_SCENES[(number % NETWORK_SCENES.len() as u64) as usize])
    }

    pub(super) fn draw(self, rng: &mut Rng) -> (Layout, fn(&mut Run) -> Verdict) {
        let without_spare = Layout { servers: 3, replicas: 3, minimum: 2, has_journals: false };
        let usual = Layout { servers: 3 + rng.below(2) as usize, ..without_spare };
        match self {
            Self::CutOffHost => (usual, cut_off_host),
            Self::CutPair => (usual, cut_pair),
            Self::FailedResync => (without_spare, failed_resync),
            Self::LastCopy => (without_spare, last_copy),
        }
    }
}

/// Paths that lose all packets.
struct Cut(Vec<(NodeIndex, NodeIndex)>);

impl Cut {
    /// Cuts each of `near` from each of `far`, in one direction or in both.
    fn begin(run: &mut Run, near: &[NodeIndex], far: &[NodeIndex]) -> Self {
        let (is_outward, is_inward) = *run.rng.choose(&[(true, true), (true, false), (false, true)]).expect("three");
        let mut paths = Vec::new();
        for one in near {
            for other in far {
                paths.extend(is_outward.then_some((*one, *other)));
                paths.extend(is_inward.then_some((*other, *one)));
            }
        }
        for (from, to) in &paths {
            run.world().set_blocked(*from, *to, true);
        }
        Self(paths)
    }

    fn heal(self, run: &mut Run) {
        for (from, to) in self.0 {
            run.world().set_blocked(from, to, false);
        }
    }
}

fn nodes_except(run: &Run, server: usize) -> Vec<NodeIndex> {
    (0..run.layout.servers).filter(|other| *other != server).map(|other| run.node(other)).collect()
}

fn write_every_chunk(run: &mut Run) -> Verdict {
    (0..CHUNKS).try_for_each(|index| run.write(index * CHUNK_BLOCKS..index * CHUNK_BLOCKS + 4, false))
}

fn cut_off_host(run: &mut Run) -> Verdict {
    write_every_chunk(run)?;
    let local = run.holders(0)?[0];
    let host = [run.writer(), run.node(local)];
    let others = nodes_except(run, local);
    let cut = Cut::begin(run, &host, &others);
    let _waiting = run.begin_write(1..3, false);
    let length = run.rng.range(10 * SECOND, 150 * SECOND);
    run.pass(length)?;

    run.note(format!("the host of server {local} is switched off"));
    run.kill_writer();
    run.kill(local);
    run.begin_open();
    if !run.opens_within(60 * SECOND)? {
        return Err(broken(Invariant::I1, format!("the volume is lost with one host\n{}", run.scenario.situation())));
    }
    run.read_all()?;
    cut.heal(run);
    run.start(local);
    Ok(())
}

fn cut_pair(run: &mut Run) -> Verdict {
    write_every_chunk(run)?;
    let server = run.holders(0)?[0];
    let writer = run.writer();
    let server = run.node(server);
    let cut = Cut::begin(run, &[writer], &[server]);
    for _ in 0..4 {
        write_every_chunk(run)?;
        run.pass(5 * SECOND)?;
    }
    cut.heal(run);
    Ok(())
}

fn failed_resync(run: &mut Run) -> Verdict {
    write_every_chunk(run)?;
    let server = run.holders(0)?[0];
    run.stop(server)?;
    run.write(1..3, false)?;
    // The resync then begins at its return, before probes could prevent it.
    run.pass(30 * SECOND)?;
    let target = run.node(server);
    let sources = nodes_except(run, server);
    let cut = Cut::begin(run, &[target], &sources);
    run.start(server);
    let id = run.id(server);
    for _ in 0..40 {
        run.pass(3 * SECOND)?;
        let MdsReply::Topology { cs, .. } = run.call(MdsRequest::Topology)? else { unreachable!("no topology") };
        let replicas = cs.iter().find(|info| info.cs == id).expect("it has registered").stats.chunks;
        if replicas < CHUNKS {
            let text = format!("server {server} has {replicas} of {CHUNKS} replicas left, and none has a successor");
            return Err(broken(Invariant::I1, text));
        }
    }
    cut.heal(run);
    Ok(())
}

/// The chunks that were not written meanwhile go on with the old replica. The others wait for an operator.
fn last_copy(run: &mut Run) -> Verdict {
    const WRITTEN: u64 = 2;
    write_every_chunk(run)?;
    run.pass(3 * SECOND)?;
    let old = run.holders(0)?[0];
    let far = [run.node(old)];
    let mut near = nodes_except(run, old);
    near.push(run.writer());
    let cut = Cut::begin(run, &near, &far);
    (0..WRITTEN).try_for_each(|index| run.write(index * CHUNK_BLOCKS..index * CHUNK_BLOCKS + 1, false))?;

    let lost: Vec<usize> = (0..run.layout.servers).filter(|server| *server != old).collect();
    lost.iter().for_each(|server| run.kill(*server));
    cut.heal(run);
    let unwritten = run.begin_read(&(WRITTEN * CHUNK_BLOCKS..WRITTEN * CHUNK_BLOCKS + 4));
    if !run.run_until(60 * SECOND, || unwritten.borrow().is_some())? {
        return Err(broken(Invariant::I1, "a replica that has missed no write is not used"));
    }
    run.read(WRITTEN * CHUNK_BLOCKS..CHUNKS * CHUNK_BLOCKS)?;
    let blocks = (WRITTEN - 1) * CHUNK_BLOCKS..(WRITTEN - 1) * CHUNK_BLOCKS + 1;
    let written = run.begin_read(&blocks);
    run.pass(10 * SECOND)?;
    if run.rng.chance(1, 2) {
        lost.iter().for_each(|server| run.start(*server));
        let result = run.outcome("a read from servers that are back", &written)?;
        return run.judge(blocks, result).map(drop);
    }
    if let Some(result) = written.take() {
        run.judge(blocks, result)?;
    }
    accept_older(run, &lost, WRITTEN)
}

/// Removes the `lost` servers, and takes the old replicas of the first `count` chunks, which lack one write each.
fn accept_older(run: &mut Run, lost: &[usize], count: u64) -> Verdict {
    for server in lost {
        run.await_absence(*server)?;
        let cs = run.id(*server);
        run.call(MdsRequest::CsAbandon { cs })?;
        run.scenario.cluster.cs[*server].retired = true;
    }
    run.until(Invariant::I1, "the older replicas are offered", |run| {
        Ok(run.losses()?.iter().filter(|loss| loss.older.is_some()).count() as u64 == count)
    })?;
    for loss in run.losses()? {
        run.call(MdsRequest::Damage(DamageRequest::AcceptOlder { place: loss.place }))?;
    }
    run.until(Invariant::I1, "the older replicas are in use", |run| Ok(run.losses()?.is_empty()))?;
    lost.iter().for_each(|_| run.scenario.cluster.create_cs());
    (0..count).try_for_each(|index| run.write(index * CHUNK_BLOCKS..index * CHUNK_BLOCKS + 1, false))
}
