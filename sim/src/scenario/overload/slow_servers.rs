//! Scenes in which one chunk server could make a client wait.

use super::traffic::Flow;
use super::{Layout, MIB, Run, require};
use crate::checkers::shadow::Broken;
use crate::scenario::{END_WITHIN, Verdict};
use crate::world::{MS, SECOND, Speeds};
use cairn_types::{BLOCK_SIZE_U64, Redundancy};
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange};

/// A slow server is named, and left, within this time.
const NAMED_WITHIN: u64 = 30 * SECOND;
/// No request waits longer for a server that it does not need.
const PAUSE_MAX: u64 = 200 * MS;

/// Small requests of a guest, to each chunk in turn.
pub(super) fn guest(is_write: bool) -> Flow {
    Flow { is_write, stride: MIB + BLOCK_SIZE_U64, think: 20 * MS, ..Flow::writes(0, BLOCK_SIZE_U64, 1) }
}

/// Fills the volume and starts a guest. Returns a server of the first chunk.
fn begin(run: &mut Run, flow: Option<Flow>) -> Result<usize, Box<Broken>> {
    run.fill(Layout::SMALL.volume_size)?;
    run.traffic.start(flow);
    let servers = run.watch.sets(&mut run.scenario).swap_remove(0).1;
    let id = run.pick(&servers);
    Ok(run.scenario.cluster.cs.iter().position(|cs| cs.id == Some(id)).expect("a replica is on a server"))
}

/// Stops a server and lets it run by turns, for about `length`.
fn stutter(run: &mut Run, index: usize, stopped: u64, running: u64, length: u64) -> Verdict {
    let node = run.server(index);
    for _ in 0..length / (stopped + running) {
        if stopped > 0 {
            run.world().pause(node, true);
            run.pass(stopped)?;
            run.world().pause(node, false);
        }
        run.pass(running)?;
    }
    Ok(())
}

fn require_probation(run: &mut Run, index: usize, cause: &str) -> Verdict {
    for other in 0..run.scenario.cluster.cs.len() {
        let info = run.watch.info(&mut run.scenario, other);
        let found = info.stats.flags.probation();
        require(found == (other == index).then_some(cause), || format!("the probation of {} is {found:?}", info.cs))?;
    }
    Ok(())
}

fn mean(latencies: &[u64]) -> u64 {
    latencies.iter().sum::<u64>().checked_div(latencies.len() as u64).unwrap_or(u64::MAX)
}

pub(super) fn slow_server(run: &mut Run) -> Verdict {
    let depth = run.pick(&[1, 1, 8]);
    let is_write = run.rng.chance(2, 3);
    let index = begin(run, Some(Flow { depth, ..guest(is_write) }))?;
    let node = run.server(index);
    let since = run.now();
    let normal = run.rate()?;
    let usual = mean(&run.traffic.latencies(since));
    let what = run.pick(&["process", "disk", "CPU", "port"]);
    let mut stopped = 0;
    let mut running = SECOND;
    match what {
        "process" => (stopped, running) = run.pick(&[(SECOND, 100 * MS), (400 * MS, 20 * MS), (2 * SECOND, SECOND)]),
        "disk" => run.world().nodes[node.0].disk_delay_ns = run.pick(&[150 * MS, 800 * MS]),
        "CPU" => run.world().host(node).speeds.cpu_slowness = 20_000,
        _ => run.world().host(node).speeds.port_rate = 20_000,
    }
    run.note(format!("its {what} is slow, depth {depth}, writes: {is_write}"));
    stutter(run, index, stopped, running, NAMED_WITHIN)?;
    require_probation(run, index, "slow")?;
    let since = run.now();
    stutter(run, index, stopped, running, 10 * SECOND)?;
    let latency = mean(&run.traffic.latencies(since));
    run.note(format!("requests take {} µs, and took {}", latency / 1000, usual / 1000));
    require(latency <= 3 * usual, || "requests still wait for the slow server".to_owned())?;
    run.world().nodes[node.0].disk_delay_ns = 0;
    run.world().host(node).speeds = Speeds::default();
    run.recover(normal)
}

pub(super) fn late_reads(run: &mut Run) -> Verdict {
    let depth = run.pick(&[1, 8]);
    let size = run.pick(&[BLOCK_SIZE_U64, 64 << 10]);
    begin(run, Some(Flow { depth, size, stride: MIB + size, ..guest(false) }))?;
    let normal = run.rate()?;
    let since = run.now();
    for index in 0..Layout::SMALL.servers {
        let stopped = run.rng.range(500 * MS, 2 * SECOND);
        stutter(run, index, stopped, 6 * SECOND, stopped + 6 * SECOND)?;
    }
    let worst = run.traffic.latencies(since).last().copied().unwrap_or(u64::MAX);
    run.note(format!("the slowest read of {} KiB at depth {depth} took {} ms", size >> 10, worst / MS));
    require(worst <= PAUSE_MAX, || "a read waited for a server that hung".to_owned())?;
    run.recover(normal)
}

pub(super) fn flapping(run: &mut Run) -> Verdict {
    let index = begin(run, Some(guest(true)))?;
    let normal = run.rate()?;
    let stopped = run.rng.range(4500 * MS, 6 * SECOND);
    let running = run.rng.range(2 * SECOND, 4 * SECOND);
    run.watch.set_hindered(index, true);
    stutter(run, index, stopped, running, NAMED_WITHIN)?;
    let since = run.now();
    stutter(run, index, stopped, running, 40 * SECOND)?;
    let pause = run.traffic.longest_pause(since, run.now());
    run.note(format!("it hangs {} ms and runs {}; writes then pause {} ms", stopped / MS, running / MS, pause / MS));
    require(pause <= PAUSE_MAX, || "writes still stop for the flapping server".to_owned())?;
    require_probation(run, index, "flapping")?;
    run.recover(normal)
}

pub(super) fn known_down(run: &mut Run) -> Verdict {
    let index = begin(run, None)?;
    let handle = run.scenario.loads[0].handle(0).expect("it is open");
    run.scenario.close(0, 0, handle, true);
    run.wait("the volume is closed", END_WITHIN, |run| run.scenario.pending.is_empty())?;
    run.kill(index)?;
    let client = run.scenario.add_load();
    let is_silent = run.rng.chance(1, 2);
    let is_write = run.rng.chance(1, 2);
    let from = run.scenario.cluster.clients[client];
    let to = run.server(index);
    let begun = run.now();
    // A host without power does not even refuse.
    run.world().set_blocked(from, to, is_silent);
    run.scenario.open(client, 0);
    run.traffic.start([Flow { client, requests: 4, think: 0, ..guest(is_write) }]);
    run.wait("a fresh client is served", END_WITHIN, |run| run.traffic.is_over())?;
    let took = run.now() - begun;
    run.note(format!("silent: {is_silent}, writes: {is_write}, a fresh client took {} ms", took / MS));
    run.world().set_blocked(from, to, false);
    require(took <= PAUSE_MAX, || "it waited for a server that is known to be down".to_owned())
}

pub(super) fn moves(run: &mut Run) -> Verdict {
    let size = run.pick(&[16 << 10, 64 << 10]);
    begin(run, Some(Flow { size, stride: MIB, think: 5 * MS, ..guest(true) }))?;
    // The chunk servers hear of a change before the client does.
    let leader = run.watch.leader();
    let client = run.client();
    let delay = run.rng.range(5 * MS, 30 * MS);
    run.world().delay_path(leader, client, delay);
    if run.rng.chance(2, 3) {
        // Only one of them does, and may delete a replica while the others still take writes.
        let first = run.rng.below(Layout::SMALL.servers as u64) as usize;
        for index in (0..Layout::SMALL.servers).filter(|index| *index != first) {
            let server = run.server(index);
            run.world().delay_path(leader, server, delay);
        }
    }
    let since = run.now();
    let volume = run.scenario.volumes[0].info.volume;
    for count in [4, 3, 4, 3] {
        let settings = Settings { redundancy: Redundancy::new(count, 2).ok(), ..Settings::default() };
        let change = VolumeChange { settings, ..VolumeChange::default() };
        run.ask(MdsRequest::Catalog(CatalogRequest::Change { volume, change }));
        run.wait("the replicas are as many", END_WITHIN, |run| {
            let sets = run.watch.sets(&mut run.scenario);
            sets.iter().all(|(_, servers)| servers.len() == usize::from(count)) && run.scenario.is_converged()
        })?;
        run.pass(200 * MS)?;
    }
    let pause = run.traffic.longest_pause(since, run.now());
    run.note(format!("the leader is {} ms away; writes pause {} ms", delay / MS, pause / MS));
    require(pause <= PAUSE_MAX, || "a move has paused the writer".to_owned())
}
