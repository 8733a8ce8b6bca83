//! Scenes in which the metadata servers could take a server that runs for a dead one, or each other.

use super::slow_servers::guest;
use super::traffic::Flow;
use super::{Layout, MIB, Run, require};
use crate::scenario::cluster::SimMds;
use crate::scenario::load::{Kind, Pending};
use crate::scenario::{END_WITHIN, Verdict};
use crate::world::{MS, NodeIndex, SECOND};
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::MdsRequest;

/// With CPUs that are 60 times slower, its 12 servers load a leader as 720 do.
pub(super) const BUSY_LEADER: Layout = Layout { servers: 12, volumes: 2, volume_size: 64 * MIB, chunk_size: MIB };

impl Run {
    /// Kills a chunk server, and waits until the cluster knows.
    pub(super) fn kill(&mut self, index: usize) -> Verdict {
        self.kill_unnoticed(index);
        self.wait("a dead server is noticed", END_WITHIN, |run| {
            !run.watch.info(&mut run.scenario, index).state.serves()
        })
    }

    pub(super) fn kill_unnoticed(&mut self, index: usize) {
        let node = self.server(index);
        self.watch.set_hindered(index, true);
        self.scenario.disturb(node);
        self.world().kill(node);
    }

    pub(super) fn restart(&mut self, index: usize) {
        self.scenario.cluster.start_cs(index);
        self.watch.set_hindered(index, false);
    }

    /// Makes a call through the first client, and does not wait for it.
    pub(super) fn ask(&mut self, request: MdsRequest) {
        let token = self.scenario.token();
        let since = self.now();
        self.scenario.pending.insert(token, Pending { client: 0, since, kind: Kind::Setup });
        self.scenario.call(self.client(), token, request);
    }

    pub(super) fn metadata_servers(&self) -> Vec<NodeIndex> {
        self.scenario.cluster.mds.iter().map(|mds| mds.node).collect()
    }

    /// Of all chunk servers together.
    fn handshakes(&mut self) -> u64 {
        let nodes: Vec<NodeIndex> = self.scenario.cluster.cs.iter().map(|cs| cs.node).collect();
        nodes.into_iter().map(|node| self.world().host(node).used_links.len() as u64).sum()
    }
}

pub(super) fn slow_restart(run: &mut Run) -> Verdict {
    run.fill(Layout::SMALL.volume_size)?;
    let servers = 0..Layout::SMALL.servers;
    let delay = run.rng.range(20 * MS, 400 * MS);
    run.note(format!("a disk takes {} ms", delay / MS));
    servers.clone().try_for_each(|index| run.kill(index))?;
    for index in servers.clone() {
        let node = run.server(index);
        run.world().nodes[node.0].disk_delay_ns = delay;
        run.restart(index);
    }
    run.wait("the servers return", END_WITHIN, |run| {
        servers.clone().all(|index| run.watch.info(&mut run.scenario, index).state.serves())
    })?;
    run.pass(10 * SECOND)?;
    run.world().nodes.iter_mut().for_each(|node| node.disk_delay_ns = 0);
    Ok(())
}

pub(super) fn stalled_logs(run: &mut Run) -> Verdict {
    run.fill(Layout::SMALL.volume_size)?;
    run.traffic.start([guest(true)]);
    let normal = run.rate()?;
    let handshakes = run.handshakes();
    let leader = run.watch.leader();
    let followers: Vec<NodeIndex> = run.metadata_servers().into_iter().filter(|node| *node != leader).collect();
    for round in 0..3 {
        let stall = run.rng.range(1500 * MS, 8 * SECOND);
        run.note(format!("they stall for {} ms", stall / MS));
        followers.iter().for_each(|node| run.world().nodes[node.0].disk_stuck = true);
        run.ask(MdsRequest::ConfigSet { pairs: vec![("mds.events.kept".to_owned(), (20_000 + round).to_string())] });
        run.pass(stall)?;
        let refused = |run: &mut Run| run.world().inspect(leader, |core: &mut SimMds| core.refused_calls());
        let before = refused(run);
        run.ask(MdsRequest::KvPut { key: b"late".into(), value: Vec::new(), expected: None });
        run.pass(10 * MS)?;
        require(stall < 4 * SECOND || refused(run) > before, || "a user's call was added to the backlog".to_owned())?;
        followers.iter().for_each(|node| run.world().nodes[node.0].disk_stuck = false);
        run.recover(normal)?;
    }
    let count = run.handshakes() - handshakes;
    require(count == 0, || format!("chunk servers opened {count} links, though none had failed"))
}

pub(super) fn busy_leader(run: &mut Run) -> Verdict {
    let thin = |volume| Flow { stride: MIB, requests: 64, ..Flow::writes(volume, BLOCK_SIZE_U64, 8) };
    run.configure(&[("mds.wd.offline_tout", 10)])?;
    run.traffic.start((0..BUSY_LEADER.volumes).map(thin));
    run.wait("the chunks are made", END_WITHIN, |run| run.traffic.is_over())?;
    let slowness = run.pick(&[20, 60, 200]);
    run.note(format!("their CPUs are {slowness} times slower"));
    for node in run.metadata_servers() {
        run.world().host(node).speeds.cpu_slowness = slowness;
    }
    run.traffic.start([Flow { stride: MIB, ..guest(true) }]);
    let normal = run.rate()?;
    let index = run.rng.below(BUSY_LEADER.servers as u64) as usize;
    run.kill(index)?;
    run.pass(11 * SECOND)?;
    run.wait("the repair ends", END_WITHIN, |run| {
        let lost = run.scenario.cluster.cs[index].id.expect("it has registered");
        run.watch.sets(&mut run.scenario).iter().all(|(_, servers)| servers.len() == 3 && !servers.contains(&lost))
    })?;
    run.restart(index);
    run.recover(normal)
}

pub(super) fn stalled_leader(run: &mut Run) -> Verdict {
    run.fill(Layout::SMALL.volume_size)?;
    for _ in 0..4 {
        let stall = run.rng.range(1500 * MS, 7 * SECOND);
        let rest = run.pick(&[50 * MS, 500 * MS, 5 * SECOND]);
        run.note(format!("they stop for {} ms and run for {} ms", stall / MS, rest / MS));
        for (is_paused, length) in [(true, stall), (false, rest)] {
            run.metadata_servers().into_iter().for_each(|node| run.world().pause(node, is_paused));
            run.pass(length)?;
        }
    }
    run.pass(10 * SECOND)
}

pub(super) fn late_verdict(run: &mut Run) -> Verdict {
    run.fill(Layout::SMALL.volume_size)?;
    run.pass(25 * SECOND)?;
    let leader = run.watch.leader();
    let index = run.rng.below(Layout::SMALL.servers as u64) as usize;
    let followers: Vec<NodeIndex> = run.metadata_servers().into_iter().filter(|node| *node != leader).collect();
    let server = run.server(index);
    let hang = run.rng.range(4500 * MS, 7 * SECOND);
    run.note(format!("it hangs for {} ms", hang / MS));
    run.world().pause(server, true);
    run.pass(2 * SECOND)?;
    followers.iter().for_each(|node| run.world().nodes[node.0].disk_stuck = true);
    run.pass(hang - 2 * SECOND)?;
    run.world().pause(server, false);
    run.pass(SECOND)?;
    followers.iter().for_each(|node| run.world().nodes[node.0].disk_stuck = false);
    run.pass(5 * SECOND)
}
