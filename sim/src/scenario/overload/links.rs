//! Scenes in which a port is the bottleneck.

use super::traffic::Flow;
use super::{Layout, MIB, Play, Run, require};
use crate::scenario::{END_WITHIN, Verdict};
use crate::world::{MS, SECOND};
use cairn_stdx::Rng;
use cairn_types::BLOCK_SIZE_U64;

pub(super) const BURST: Layout = Layout { servers: 3, volumes: 2, volume_size: 40 * MIB, chunk_size: 8 * MIB };
pub(super) const REBUILD: Layout = Layout { servers: 10, volumes: 1, volume_size: 32 * MIB, chunk_size: MIB };

/// Bytes a second of one Mbit/s.
const MBIT: u64 = 125_000;
/// Of a port's rate, at least this percentage is needed bytes. Of the needed bytes, at most this percentage is sent.
const GOODPUT_MIN: u64 = 70;
const SENT_MAX: u64 = 130;

pub(super) fn congestion(rng: &mut Rng) -> (Layout, Play) {
    let mut pick = |among: &[u64]| *rng.choose(among).expect("not empty");
    let rate = pick(&[2, 2, 10, 50, 300]) * MBIT;
    let volumes = pick(&[1, 2, 4]);
    let is_write = pick(&[0, 1, 1]) == 1;
    let size = pick(&[4 << 10, 64 << 10, MIB, 4 * MIB]);
    let volume_size = 16 * MIB / volumes;
    // Fewer bytes in flight than the link carries in 10 ms could not fill it.
    let depth = pick(&[1, 8, 64, 1024]).max((rate / 100).div_ceil(size)).min(volume_size / size);
    let requests = (5 * rate).min(volume_size).div_ceil(size).max(depth);
    let flows = (0..volumes as usize).map(move |it| Flow { is_write, requests, ..Flow::writes(it, size, depth) });
    let layout = Layout { servers: pick(&[3, 4, 8]) as usize, volumes: volumes as usize, volume_size, chunk_size: MIB };
    let play = move |run: &mut Run| {
        if !is_write {
            run.fill(volume_size)?;
        }
        let what = if is_write { "write" } else { "read" };
        run.note(format!("{volumes} volumes {what} {} KiB at depth {depth}", size >> 10));
        transfer(run, rate, flows.collect())
    };
    (layout, Box::new(play))
}

/// Runs flows to their end through a client's port of `rate`, and judges them.
fn transfer(run: &mut Run, rate: u64, flows: Vec<Flow>) -> Verdict {
    let copies = if flows[0].is_write { 3 } else { 1 };
    let needed = copies * flows.iter().map(|flow| flow.size * flow.requests).sum::<u64>();
    let client = run.client();
    let begun = run.now();
    let moved =
        |run: &mut Run| if copies > 1 { run.world().host(client).sent } else { run.world().host(client).received };
    let before = moved(run);
    run.world().host(client).speeds.port_rate = rate;
    run.traffic.start(flows);
    let has_ended = run.run_until(2 * needed * SECOND / rate + 10 * SECOND, |run| run.traffic.is_over())?;
    let took = run.now() - begun;
    let moved = moved(run) - before;
    judge(run, rate, needed, moved, took)?;
    require(has_ended, || "the requests have not ended".to_owned())?;
    require_first_sets(run)
}

fn judge(run: &mut Run, rate: u64, needed: u64, moved: u64, took: u64) -> Verdict {
    let goodput = 100 * (needed * SECOND / rate) / took.max(1);
    let sent = 100 * moved / needed;
    run.note(format!("{} Mbit/s: goodput {goodput} %, {sent} % of the needed bytes sent", rate / MBIT));
    require(sent <= SENT_MAX, || format!("{moved} bytes were sent for {needed}"))?;
    require(goodput >= GOODPUT_MIN, || format!("{needed} bytes took {} ms at {} Mbit/s", took / MS, rate / MBIT))
}

/// No replica was ever dropped from a chunk: all have the version with which a chunk begins.
fn require_first_sets(run: &mut Run) -> Verdict {
    let sets = run.watch.sets(&mut run.scenario);
    let is_first = sets.iter().all(|(version, servers)| version.0 == 1 && servers.len() == 3);
    require(is_first, || format!("a healthy replica was dropped: {sets:?}"))
}

pub(super) fn burst(run: &mut Run) -> Verdict {
    let size = run.pick(&[MIB, 8 * MIB]);
    let depth = BURST.volume_size / size;
    let flows = (0..BURST.volumes).map(|volume| Flow { requests: depth, ..Flow::writes(volume, size, depth) });
    if run.rng.chance(1, 2) {
        let rate = run.pick(&[100, 300, 1000]) * MBIT;
        return transfer(run, rate, flows.collect());
    }
    run.note("all servers pause for 2.5 s".to_owned());
    // The chunks exist, so that nothing holds the burst back.
    let stride = BURST.chunk_size;
    let requests = BURST.volume_size / BURST.chunk_size;
    run.traffic.start((0..BURST.volumes).map(|it| Flow { stride, requests, ..Flow::writes(it, BLOCK_SIZE_U64, 1) }));
    run.wait("the chunks are made", END_WITHIN, |run| run.traffic.is_over())?;
    let servers: Vec<_> = (0..BURST.servers).map(|index| run.server(index)).collect();
    servers.iter().for_each(|node| run.world().pause(*node, true));
    run.traffic.start(flows);
    run.pass(2500 * MS)?;
    servers.iter().for_each(|node| run.world().pause(*node, false));
    run.wait("the writes end after the pause", 3 * SECOND, |run| run.traffic.is_over())?;
    let client = run.client();
    let needed = 3 * BURST.volume_size * BURST.volumes as u64;
    let sent = run.world().host(client).sent;
    require(100 * sent <= SENT_MAX * needed, || format!("{sent} bytes were sent for {needed}"))?;
    require_first_sets(run)
}

/// A server is away while the volume is written again, and returns with a slow port. It copies from many sources.
pub(super) fn rebuild(run: &mut Run) -> Verdict {
    let node = run.server(0);
    let rate = run.pick(&[2, 2, 5, 20]) * MBIT;
    run.fill(REBUILD.volume_size)?;
    let cs = run.watch.info(&mut run.scenario, 0).cs;
    let sets = run.watch.sets(&mut run.scenario);
    let needed = REBUILD.chunk_size * sets.iter().filter(|(_, servers)| servers.contains(&cs)).count() as u64;
    run.kill(0)?;
    run.fill(REBUILD.volume_size)?;
    run.world().host(node).speeds.port_rate = rate;
    let before = run.world().host(node).received;
    run.restart(0);
    run.wait("the copying begins", END_WITHIN, |run| run.world().host(node).received > before + (32 << 10))?;
    let begun = run.now();
    // One small write to each chunk, which overtakes the older data that are on their way.
    let stride = REBUILD.chunk_size;
    let requests = REBUILD.volume_size / REBUILD.chunk_size;
    run.traffic.start([Flow { stride, requests, ..Flow::writes(0, BLOCK_SIZE_U64, 4) }]);
    let has_ended = run.run_until(2 * needed * SECOND / rate + 10 * SECOND, |run| run.scenario.is_converged())?;
    let took = run.now() - begun;
    let moved = run.world().host(node).received - before;
    judge(run, rate, needed, moved, took)?;
    require(has_ended, || "the rebuilds have not ended".to_owned())
}
