//! The scenes. Each leaves the volume open, and says which blocks have no intact copy any more.

use super::harm::{Part, leaf_of};
use super::{CHUNK_BLOCKS, CHUNKS, Layout, Run, Scene};
use crate::checkers::shadow::Invariant;
use crate::scenario::{Verdict, broken};
use crate::world::{MS, SECOND};
use cairn_cs::CsServer;
use cairn_env_sim::disk::{Fault, OpKind};
use cairn_stdx::Rng;
use cairn_store::StoreRequest;
use cairn_wire::mds::damage::DamageRequest;
use cairn_wire::mds::{MdsReply, MdsRequest};
use std::collections::BTreeSet;

/// Blocks with data in both leaves of the first chunk.
const FILLED: std::ops::Range<u64> = 240..272;

pub(super) fn of(scene: Scene, rng: &mut Rng) -> (Layout, fn(&mut Run) -> Verdict) {
    let replicas = 2 + rng.below(2) as u8;
    let spare = rng.below(2) as usize;
    let usual = Layout { servers: usize::from(replicas) + spare, replicas, minimum: replicas - 1, has_journals: false };
    let small = |servers, replicas, minimum| Layout { servers, replicas, minimum, has_journals: false };
    match scene {
        Scene::Scattered => (usual, scattered),
        Scene::LogEnd => (Layout { has_journals: rng.chance(1, 3), ..usual }, log_end),
        Scene::NoSpare => (Layout { servers: replicas.into(), ..usual }, no_spare),
        Scene::LostJournal => (Layout { has_journals: true, ..usual }, lost_journal),
        Scene::LostLeaf => (small(2 + spare, 2, 1), lost_leaf),
        Scene::Removed => (small(4, replicas - 1, 1 + spare as u8 * (replicas - 2)), removed),
        Scene::FailedDisk => (small(1, 1, 1), failed_disk),
        Scene::Blocked => (small(3, replicas - 1, replicas - 1), blocked),
    }
}

fn fill(run: &mut Run) -> Verdict {
    run.write(FILLED, false)?;
    run.pass(3 * SECOND)
}

fn scattered(run: &mut Run) -> Verdict {
    fill(run)?;
    let rate = *run.rng.choose(&[0, 120]).expect("not empty");
    run.configure("mds.wd.verify_chunks", rate)?;
    for _ in 0..3 {
        // A replica that is about to be deleted or promoted would make it unclear which copies count.
        run.until(Invariant::I17, "the replicas are at rest", |run| {
            let MdsReply::Stat(stat) = run.call(MdsRequest::Stat)? else { unreachable!("no figures") };
            Ok(stat.chunks.healthy == stat.chunks.total && stat.chunks.replicating == 0)
        })?;
        let holders = run.holders(0)?;
        let mut leafless = BTreeSet::new();
        if run.rng.chance(1, 3) {
            let server = holders[0];
            let block = run.rng.range(FILLED.start, FILLED.end - 1);
            run.stop(server)?;
            run.rot(server, Part::Leaf, block);
            run.start(server);
            leafless.extend(leaf_of(block).map(|block| (server, block)));
        }
        for _ in 0..4 {
            let block = run.rng.range(FILLED.start, FILLED.end - 1);
            run.some_of(holders.clone(), holders.len())
                .into_iter()
                .for_each(|server| run.rot(server, Part::Data, block));
        }
        for block in FILLED {
            if !holders.iter().any(|server| !leafless.contains(&(*server, block)) && run.has_intact(*server, block)) {
                run.disk.doomed.insert(block);
            }
        }
        for _ in 0..8 {
            let block = run.rng.range(FILLED.start, FILLED.end - 1);
            let pause = run.rng.below(2 * SECOND);
            run.read(block..block + 1)?;
            run.pass(pause)?;
        }
        // Every replica is read, so that the next round begins with nothing undetected but in data.
        (0..=holders.len()).try_for_each(|_| run.read(0..CHUNK_BLOCKS).map(drop))?;
        run.pass(15 * SECOND)?;
    }
    Ok(())
}

fn log_end(run: &mut Run) -> Verdict {
    fill(run)?;
    let block = FILLED.start;
    let holders = run.holders(0)?;
    for _ in 0..run.rng.range(1, 40) {
        let pause = run.rng.below(40 * MS);
        run.pass(pause)?;
        run.write(block..block + 1, false)?;
    }
    run.kill_writer();
    holders.iter().for_each(|server| run.kill(*server));
    let part = *run.rng.choose(&[Part::Data, Part::GroupHeader]).expect("not empty");
    for server in run.some_of(holders.clone(), holders.len() - 1) {
        run.rot(server, part, block);
        run.scenario.damaged_logs.push(run.node(server));
    }
    let mut order = holders;
    run.rng.shuffle(&mut order);
    run.begin_open();
    let mut reads = Vec::new();
    for server in order {
        run.note(format!("server {server} returns"));
        run.start(server);
        let pause = *run.rng.choose(&[0, 2 * SECOND, 25 * SECOND]).expect("not empty");
        if run.opens_within(pause)? {
            reads.push(run.begin_read(&(block..block + 1)));
            run.pass(pause)?;
        }
    }
    run.salvage_the_stopped()?;
    for read in reads {
        let result = run.outcome("an early read", &read)?;
        run.judge(block..block + 1, result)?;
    }
    run.until(Invariant::I17, "the volume opens", |run| run.opens_within(SECOND))
}

fn no_spare(run: &mut Run) -> Verdict {
    fill(run)?;
    let holders = run.holders(0)?;
    // The first has its own damage, and the only copy of a block that nobody reads meanwhile.
    run.rot(holders[0], Part::Data, FILLED.start);
    holders[1..].iter().for_each(|server| run.rot(*server, Part::Data, FILLED.end - 1));
    (0..=holders.len()).try_for_each(|_| run.read(FILLED.start..FILLED.start + 1).map(drop))?;
    run.pass(40 * SECOND)
}

fn lost_journal(run: &mut Run) -> Verdict {
    fill(run)?;
    let journaled = |run: &mut Run, server: usize| {
        let node = run.node(server);
        run.world().nodes[node.0].disks.len() > 1
    };
    let Some(server) = run.holders(0)?.into_iter().find(|server| journaled(run, *server)) else { return Ok(()) };
    FILLED.step_by(4).try_for_each(|block| run.write(block..block + 2, false))?;
    // The writes settle and leave the tails of the others, while the journal may still hold them.
    let pause = run.rng.below(900 * MS);
    let node = run.node(server);
    run.pass(pause)?;
    run.kill(server);
    match run.rng.below(3) {
        0 => drop(run.world().nodes[node.0].disks.pop()),
        1 => run.rot(server, Part::Data, FILLED.start + 8),
        _ => run.rot(server, Part::GroupHeader, FILLED.start + 8),
    }
    run.pass(3 * SECOND)?;
    run.salvage(server)
}

fn lost_leaf(run: &mut Run) -> Verdict {
    fill(run)?;
    let [kept, away] = run.holders(0)?[..] else { unreachable!("two replicas") };
    let spares: Vec<usize> = (0..run.layout.servers).filter(|server| ![kept, away].contains(server)).collect();
    spares.iter().chain([&away]).for_each(|server| run.kill(*server));
    run.write(FILLED.start..FILLED.start + 4, false)?;
    run.pass(3 * SECOND)?;
    run.stop(kept)?;
    run.rot(kept, Part::Leaf, FILLED.end - 1);
    run.disk.doomed.extend(leaf_of(FILLED.end - 1));
    spares.iter().chain([&kept, &away]).for_each(|server| run.start(*server));
    run.until(Invariant::I1, "the older replica is offered", |run| {
        Ok(run.losses()?.iter().any(|it| it.older.is_some()))
    })?;
    run.read_all()?;
    if run.rng.chance(1, 2) {
        let place = run.losses()?[0].place;
        run.call(MdsRequest::Damage(DamageRequest::AcceptOlder { place }))?;
        run.until(Invariant::I1, "the older blocks are back", |run| Ok(run.losses()?.is_empty()))?;
        run.disk.doomed.clear();
    }
    Ok(())
}

fn removed(run: &mut Run) -> Verdict {
    fill(run)?;
    let holders = run.holders(0)?;
    holders.iter().for_each(|server| run.kill(*server));
    for server in holders {
        run.await_absence(server)?;
        let cs = run.id(server);
        run.call(MdsRequest::CsAbandon { cs })?;
        run.scenario.cluster.cs[server].retired = true;
    }
    run.disk.doomed.extend(0..CHUNK_BLOCKS);
    let first = run.rng.below(CHUNK_BLOCKS - 8);
    let is_trim = run.rng.chance(1, 2);
    run.write(first..first + 8, is_trim)
}

fn failed_disk(run: &mut Run) -> Verdict {
    fill(run)?;
    let node = run.node(0);
    run.scenario.disturb(node);
    run.world().nodes[node.0].disks[0].inject(Fault::Fail { kind: OpKind::Write, nth: 1, forever: true });
    run.world()
        .with(node, |cs: &mut CsServer, now, out| cs.with_core(now, out, |it, _| it.tamper(StoreRequest::Checkpoint)));
    run.pass(3 * SECOND)?;
    let read = run.begin_read(&FILLED);
    run.pass(20 * SECOND)?;
    run.kill(0);
    run.world().nodes[node.0].disks[0].lift_faults();
    run.start(0);
    let result = run.outcome("a read from a disk that is back", &read)?;
    run.judge(FILLED, result).map(drop)
}

fn blocked(run: &mut Run) -> Verdict {
    (0..CHUNKS).try_for_each(|index| run.write(index * CHUNK_BLOCKS..index * CHUNK_BLOCKS + 1, false))?;
    run.pass(3 * SECOND)?;
    let dead = run.holders(0)?[0];
    let mut others = Vec::new();
    for index in 1..CHUNKS {
        others.extend((!run.holders(index)?.contains(&dead)).then_some(index * CHUNK_BLOCKS));
    }
    let Some(&other) = others.first() else { return Ok(()) };
    // Nothing can be rebuilt.
    let [one, two] = [1, 2].map(|step| run.node((dead + step) % 3));
    let part =
        |run: &mut Run, is_cut| [(one, two), (two, one)].map(|(from, to)| run.world().set_blocked(from, to, is_cut));
    part(run, true);
    run.kill(dead);
    let waiting = run.begin_write(1..3, false);
    for _ in 0..34 {
        let write = run.begin_write(other..other + CHUNK_BLOCKS, false);
        run.succeed("a write beside a chunk that waits", &write)?;
    }
    run.write(other..other + CHUNK_BLOCKS, false)?;
    if waiting.borrow().is_some() {
        return Err(broken(Invariant::I1, "a write has ended below the minimum".to_owned()));
    }
    part(run, false);
    run.start(dead);
    run.succeed("a write whose chunk is back", &waiting)?;
    run.write(3..4, false)
}
