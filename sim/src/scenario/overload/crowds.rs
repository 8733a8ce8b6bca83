//! Scenes in which many chunk servers go or come at once.

use super::slow_servers::guest;
use super::traffic::Flow;
use super::{Layout, MIB, Run, require};
use crate::scenario::cluster::SimMds;
use crate::scenario::{END_WITHIN, Verdict};
use crate::world::{MS, NodeIndex, SECOND};
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::{MdsReply, MdsRequest};

/// Each server stands for a host: with CPUs that are 12 times slower, they load a leader as 756 do.
pub(super) const RACKS: Layout = Layout { servers: 63, volumes: 2, volume_size: 64 * MIB, chunk_size: MIB };
const SERVERS_PER_HOST: u64 = 12;
const RACK_HOSTS: usize = 9;

impl Run {
    /// How often the log of events has a code.
    fn events(&mut self, code: &str) -> usize {
        let leader = self.watch.leader();
        let request = MdsRequest::Events { after: 0, limit: u32::MAX };
        match self.world().inspect(leader, |core: &mut SimMds| core.meta().query(&request)) {
            Some(Ok(MdsReply::Events(events))) => events.iter().filter(|event| event.code == code).count(),
            _ => 0,
        }
    }

    fn cut_off_servers(&mut self, from: &[NodeIndex], is_cut: bool) {
        for index in 0..self.scenario.cluster.cs.len() {
            let server = self.server(index);
            for (one, other) in from.iter().flat_map(|mds| [(*mds, server), (server, *mds)]) {
                self.world().set_blocked(one, other, is_cut);
            }
        }
    }

    fn wait_for_election(&mut self, within: u64) -> Verdict {
        self.wait("another metadata server leads", within, |run| run.watch.has_elected())
    }

    fn wait_until_whole(&mut self) -> Verdict {
        self.wait("every chunk has its replicas", END_WITHIN, |run| {
            let leader = run.watch.leader();
            let counts = run.world().inspect(leader, |core: &mut SimMds| core.meta().chunk_counts());
            counts.is_some_and(|counts| counts.healthy == counts.total && counts.replicating == 0)
        })
    }
}

pub(super) fn mass_silence(run: &mut Run) -> Verdict {
    run.fill(Layout::SMALL.volume_size)?;
    run.traffic.start([guest(true)]);
    let normal = run.rate()?;
    let cut = if run.rng.chance(1, 2) { vec![run.watch.leader()] } else { run.metadata_servers() };
    run.note(format!("they are cut off from {} metadata servers", cut.len()));
    run.cut_off_servers(&cut, true);
    if cut.len() == 1 {
        run.watch.allow_election();
        run.wait_for_election(33 * SECOND)?;
        // Servers that still try the last leader need 6 s to give it up.
        run.pass(20 * SECOND)?;
    } else {
        let length = run.rng.range(6 * SECOND, 24 * SECOND);
        run.pass(length)?;
    }
    run.cut_off_servers(&cut, false);
    run.pass(15 * SECOND)?;
    let count = run.events("MDS-4017");
    // Followers relay for the servers that do not reach the leader, so those never fall silent.
    let expected = usize::from(cut.len() > 1);
    require(count == expected, || format!("{count} events tell of a mass silence, and not {expected}"))?;
    run.recover(normal)
}

pub(super) fn racks(run: &mut Run) -> Verdict {
    let thin = |volume| Flow { stride: MIB, requests: 64, ..Flow::writes(volume, BLOCK_SIZE_U64, 8) };
    run.traffic.start((0..RACKS.volumes).map(thin));
    run.wait("the chunks are made", END_WITHIN, |run| run.traffic.is_over())?;
    run.pass(3 * SECOND)?;
    let slowness = run.pick(&[SERVERS_PER_HOST, 4 * SERVERS_PER_HOST]);
    run.note(format!("their CPUs are {slowness} times slower"));
    let metadata_servers = run.metadata_servers();
    metadata_servers.iter().for_each(|node| run.world().host(*node).speeds.cpu_slowness = slowness);

    let leader = run.watch.leader();
    run.watch.allow_election();
    run.world().kill(leader);
    run.wait_for_election(5 * SECOND)?;
    (0..metadata_servers.len()).for_each(|index| run.scenario.cluster.start_mds(index));
    run.pass(12 * SECOND)?;

    run.configure(&[("mds.wd.offline_tout", 10)])?;
    run.kill(0)?;
    run.pass(11 * SECOND)?;
    run.wait_until_whole()?;
    run.configure(&[("mds.wd.offline_tout", 3600)])?;

    let rack = 1..=RACK_HOSTS;
    rack.clone().for_each(|index| run.kill_unnoticed(index));
    run.pass(10 * SECOND)?;
    rack.for_each(|index| run.restart(index));
    run.pass(5 * SECOND)?;

    run.watch.allow_election();
    metadata_servers.iter().for_each(|node| run.world().kill(*node));
    for index in 1..RACKS.servers {
        let node = run.server(index);
        run.scenario.disturb(node);
        run.world().kill(node);
    }
    (0..metadata_servers.len()).for_each(|index| run.scenario.cluster.start_mds(index));
    let apart = run.pick(&[0, 100 * MS, 800 * MS]);
    run.note(format!("the hosts start {} ms apart", apart / MS));
    for index in 1..RACKS.servers {
        run.scenario.cluster.start_cs(index);
        run.pass(apart)?;
    }
    run.wait_for_election(10 * SECOND)?;
    run.pass(12 * SECOND)
}
