//! Scenes in which one host, one path or one clock is at fault, while a guest writes on each of three hosts.
//!
//! The guests that reach a majority go on, the leader names the fault, and no session ends. A faulty host is then
//! switched off, and all data is read. Design: `docs/design/network.md`.

mod clocks;

use super::slow_servers::guest;
use super::traffic::Flow;
use super::{Layout, Play, Run, plan, require};
use crate::checkers::shadow::Broken;
use crate::scenario::cluster::SimMds;
use crate::scenario::plan::Plan;
use crate::scenario::{END_WITHIN, Verdict};
use crate::world::{MS, NodeIndex, Rejection, SECOND};
use cairn_client::ClientCore;
use cairn_stdx::Rng;
use cairn_types::{BLOCK_SIZE_U64, ClientId};
use cairn_wire::mds::network::{NetworkReply, NetworkRequest, NetworkStatus, ProbeOutcome};
use cairn_wire::mds::{ClusterHealth, MdsReply, MdsRequest};

/// The first of these seeds.
pub const SEEDS_FROM: u64 = super::SEEDS_FROM + (1 << 54);
/// Consecutive seeds go through these.
pub const SCENES: [Scene; 9] = [
    Scene::BadPort,
    Scene::CutPair,
    Scene::Firewall,
    Scene::DeadConnection,
    Scene::DeafLeader,
    Scene::CutOffLeader,
    Scene::CutOffMetadata,
    Scene::WrongClocks,
    Scene::StuckDisk,
];

/// Hosts 0 to 2 have a guest each, which is the client and the volume of that number.
const GUESTS: usize = 3;
const PAUSE_MAX: u64 = 5 * SECOND;
/// Shorter waits are no pause.
const PAUSE_MIN: u64 = 2500 * MS;
/// The fault has a name after this time.
const FAULT_TIME: u64 = 60 * SECOND;

/// What a seed plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scene {
    /// The port of one host, which may be the leader's, loses large packets.
    BadPort,
    /// The path between two hosts is cut, in one direction or in both.
    CutPair,
    /// A chunk server is reached only from its own host.
    Firewall,
    /// The connections of a guest to one server fall silent.
    DeadConnection,
    /// The leader accepts no connections.
    DeafLeader,
    /// The leader has a host of its own, and reaches only the other metadata servers.
    CutOffLeader,
    /// For a while, no storage host reaches any metadata server.
    CutOffMetadata,
    /// The clock of one host is wrong, and later all clocks step together.
    WrongClocks,
    /// A server answers pings and probes, and its disk answers nothing.
    StuckDisk,
}

impl Scene {
    /// Its first seed, and how far apart they are.
    pub const fn seeds(self) -> (u64, u64) {
        (SEEDS_FROM + self as u64, SCENES.len() as u64)
    }

    pub(super) fn of(seed: u64) -> Self {
        SCENES[((seed - SEEDS_FROM) % SCENES.len() as u64) as usize]
    }

    pub(super) fn plan(self, rng: &mut Rng) -> Plan {
        let mut plan = plan(Layout { servers: 3 + rng.below(2) as usize, volumes: GUESTS, ..Layout::SMALL });
        plan.shape.clients = GUESTS;
        plan.shape.is_hyperconverged = true;
        plan.shape.mds_share_hosts = !matches!(self, Self::CutOffLeader | Self::CutOffMetadata);
        plan
    }

    pub(super) fn play(self) -> Play {
        Box::new(move |run| {
            run.watch.stop();
            run.fill(Layout::SMALL.volume_size)?;
            run.traffic.start((0..GUESTS).map(|host| Flow { client: host, volume: host, ..guest(true) }));
            let before = run.rng.range(2 * SECOND, 8 * SECOND);
            run.pass(before)?;
            match self {
                Self::BadPort => bad_port(run),
                Self::CutPair => cut_pair(run),
                Self::Firewall => firewall(run),
                Self::DeadConnection => dead_connection(run),
                Self::DeafLeader => deaf_leader(run),
                Self::CutOffLeader => cut_off_leader(run),
                Self::CutOffMetadata => cut_off_metadata(run),
                Self::StuckDisk => stuck_disk(run),
                Self::WrongClocks => clocks::wrong_clocks(run),
            }?;
            heal(run);
            Ok(())
        })
    }
}

fn nodes_of(run: &Run, host: usize) -> Vec<NodeIndex> {
    let cluster = &run.scenario.cluster;
    let mds = cluster.mds.get(host).filter(|_| cluster.shape.mds_share_hosts).map(|mds| mds.node);
    let client = cluster.clients.get(host).copied().filter(|_| host < GUESTS);
    [Some(cluster.cs[host].node), mds, client].into_iter().flatten().collect()
}

fn nodes_outside(run: &Run, host: usize) -> Vec<NodeIndex> {
    let own = nodes_of(run, host);
    run.scenario.cluster.all_nodes().into_iter().filter(|node| !own.contains(node)).collect()
}

fn pairs(near: &[NodeIndex], far: &[NodeIndex]) -> Vec<(NodeIndex, NodeIndex)> {
    near.iter().flat_map(|one| far.iter().map(|other| (*one, *other))).collect()
}

fn cut(run: &mut Run, near: &[NodeIndex], far: &[NodeIndex]) {
    // Without acknowledgements, TCP stops in both directions.
    let is_one_way = run.rng.chance(1, 3);
    for (from, to) in pairs(near, far) {
        run.world().set_blocked(from, to, true);
        if !is_one_way {
            run.world().set_blocked(to, from, true);
        }
    }
}

fn heal(run: &mut Run) {
    run.world().heal_half_faults();
    let nodes = run.scenario.cluster.all_nodes();
    for (from, to) in pairs(&nodes, &nodes) {
        if run.world().net.is_blocked(from, to) {
            run.world().set_blocked(from, to, false);
        }
    }
}

fn sessions(run: &mut Run, guests: &[usize]) -> Vec<Option<ClientId>> {
    let nodes: Vec<NodeIndex> = guests.iter().map(|guest| run.scenario.cluster.clients[*guest]).collect();
    nodes.into_iter().map(|node| run.world().inspect(node, |core: &mut ClientCore| core.session()).flatten()).collect()
}

fn guests_except(host: usize) -> Vec<usize> {
    (0..GUESTS).filter(|guest| *guest != host).collect()
}

/// For `length`, these guests keep their sessions and pause once at most, for no longer than `pause_max`.
fn go_on(run: &mut Run, guests: &[usize], length: u64, pause_max: u64) -> Verdict {
    let since = run.now();
    let sessions_before = sessions(run, guests);
    run.pass(length)?;
    for guest in guests {
        let pauses = run.traffic.pauses(*guest, since, run.now());
        let longest = pauses.iter().copied().max().unwrap_or_default();
        let count = pauses.iter().filter(|pause| **pause > PAUSE_MIN).count();
        run.note(format!("guest {guest} waits {} ms", longest / MS));
        require(longest <= pause_max, || format!("a guest has paused for too long: {} ms", longest / MS))?;
        require(count <= 1, || format!("a guest has paused {count} times"))?;
    }
    require(sessions(run, guests) == sessions_before, || "a guest has lost its session".to_owned())
}

fn status(run: &mut Run, guest: usize) -> Result<NetworkStatus, Box<Broken>> {
    let reply = run.scenario.call_through(guest, MdsRequest::Network(NetworkRequest::Status))?;
    let MdsReply::Network(NetworkReply::Status(status)) = reply else { unreachable!("{reply:?}") };
    Ok(status)
}

/// The cluster is not healthy, and the one fault names these hosts: one alone, or a pair.
fn require_fault(run: &mut Run, guest: usize, hosts: &[usize], symptom: ProbeOutcome) -> Verdict {
    let status = status(run, guest)?;
    let named = |fault: &cairn_wire::mds::network::Fault| {
        let pair_end = fault.peers.first().filter(|_| fault.peers.len() == 1);
        let mut names: Vec<String> =
            [&fault.host].into_iter().chain(pair_end).map(|host| status.hosts[*host as usize].name.clone()).collect();
        names.sort();
        (names, fault.symptom)
    };
    let found: Vec<_> = status.faults.iter().map(named).collect();
    let expected: Vec<String> = hosts.iter().map(|host| format!("cs{host}")).collect();
    require(found == [(expected, symptom)], || format!("the faults are {found:?}, for the hosts {hosts:?}"))?;
    let MdsReply::Stat(stat) = run.scenario.call_through(guest, MdsRequest::Stat)? else { unreachable!("no stat") };
    require(stat.health != ClusterHealth::Healthy, || "the cluster is called healthy".to_owned())
}

/// A gateway gives up its leases when its client is isolated.
fn require_isolated(run: &mut Run, expected: Option<usize>) -> Verdict {
    for guest in 0..GUESTS {
        let node = run.scenario.cluster.clients[guest];
        let is_isolated = run.world().inspect(node, |core: &mut ClientCore| core.is_isolated());
        require(is_isolated == Some(expected == Some(guest)), || {
            format!("guest {guest} is isolated: {is_isolated:?}")
        })?;
    }
    Ok(())
}

/// Another guest reads all that the guest of that host has written.
fn switch_off(run: &mut Run, host: usize) -> Verdict {
    run.note(format!("host {host} is switched off"));
    run.traffic.stop();
    if host < GUESTS {
        run.scenario.forget_heard(host);
    }
    for node in nodes_of(run, host) {
        run.scenario.disturb(node);
        run.world().kill(node);
    }
    if host < GUESTS {
        run.scenario.client_died(host)?;
        let reader = guests_except(host)[0];
        run.scenario.open(reader, host);
        run.wait("the volume opens without that host", END_WITHIN, |run| {
            run.scenario.loads[reader].handle(host).is_some()
        })?;
        let size = 64 * BLOCK_SIZE_U64;
        let requests = Layout::SMALL.volume_size / size;
        let flow = Flow { client: reader, is_write: false, requests, ..Flow::writes(host, size, 4) };
        run.traffic.start([flow]);
        run.wait("the volume is read without that host", END_WITHIN, |run| run.traffic.is_over())?;
    }
    (0..run.scenario.cluster.mds.len()).for_each(|index| run.scenario.cluster.start_mds(index));
    Ok(())
}

fn any_host(run: &mut Run) -> usize {
    run.rng.below(run.scenario.cluster.cs.len() as u64) as usize
}

fn bad_port(run: &mut Run) -> Verdict {
    let host = any_host(run);
    run.note(format!("the port of host {host} loses large packets"));
    for (own, other) in pairs(&nodes_of(run, host), &nodes_outside(run, host)) {
        run.world().limit_packets(own, other);
    }
    let others = guests_except(host);
    go_on(run, &others, FAULT_TIME, PAUSE_MAX)?;
    let bad = run.scenario.cluster.cs[host].id.expect("it has registered");
    let leader = run.scenario.leader().expect("the guests go on");
    for entry in run.scenario.map_entries(leader) {
        let good_count = entry.replicas.iter().filter(|replica| replica.cs != bad).count();
        require(good_count >= 2, || format!("a good server was dropped on the word of a bad host: {entry:?}"))?;
    }
    require_fault(run, others[0], &[host], ProbeOutcome::LargeLost)?;
    require_isolated(run, (host < GUESTS).then_some(host))?;
    let longer = run.rng.below(60 * SECOND);
    run.pass(longer)?;
    switch_off(run, host)
}

fn cut_pair(run: &mut Run) -> Verdict {
    let mut hosts: Vec<usize> = (0..run.scenario.cluster.cs.len()).collect();
    run.rng.shuffle(&mut hosts);
    let ends = [hosts[0].min(hosts[1]), hosts[0].max(hosts[1])];
    run.note(format!("the path between the hosts {ends:?} is cut"));
    cut(run, &nodes_of(run, hosts[0]), &nodes_of(run, hosts[1]));
    go_on(run, &[0, 1, 2], FAULT_TIME, PAUSE_MAX)?;
    require_fault(run, 0, &ends, ProbeOutcome::TimedOut)?;
    require_isolated(run, None)?;
    switch_off(run, hosts[0])
}

fn firewall(run: &mut Run) -> Verdict {
    let host = run.rng.below(GUESTS as u64) as usize;
    run.note(format!("a firewall covers the chunk server of host {host}"));
    let server = run.server(host);
    let rejection = run.pick(&[Rejection::Dropped, Rejection::Refused]);
    run.world().close_listener(server, rejection);
    for other in
        nodes_outside(run, host).into_iter().filter(|node| !run.metadata_servers().contains(node)).collect::<Vec<_>>()
    {
        run.world().silence_connections(server, other);
    }
    go_on(run, &[0, 1, 2], FAULT_TIME, PAUSE_MAX)?;
    let symptom = if rejection == Rejection::Dropped { ProbeOutcome::TimedOut } else { ProbeOutcome::Refused };
    require_fault(run, 0, &[host], symptom)?;
    switch_off(run, host)
}

fn dead_connection(run: &mut Run) -> Verdict {
    let sets = run.watch.sets(&mut run.scenario);
    let client = run.client();
    let mut servers: Vec<NodeIndex> = (1..run.scenario.cluster.cs.len()).map(|index| run.server(index)).collect();
    servers.push(run.watch.leader());
    let server = run.pick(&servers);
    let count = run.world().silence_connections(client, server);
    run.note(format!("{count} connections between guest 0 and {server:?} fall silent"));
    go_on(run, &[0, 1, 2], 20 * SECOND, SECOND)?;
    require(run.watch.sets(&mut run.scenario) == sets, || "a replica was dropped for one connection".to_owned())
}

fn stuck_disk(run: &mut Run) -> Verdict {
    let host = any_host(run);
    let server = run.server(host);
    run.note(format!("the disk of host {host} is stuck"));
    run.scenario.disturb(server);
    run.world().nodes[server.0].disk_stuck = true;
    go_on(run, &[0, 1, 2], 6 * SECOND, PAUSE_MAX)?;
    run.world().nodes[server.0].disk_stuck = false;
    let faults = status(run, 0)?.faults;
    require(faults.is_empty(), || format!("the network is blamed for a disk: {faults:?}"))
}

fn require_other_leader(run: &mut Run, first: NodeIndex) -> Verdict {
    let leads = run.world().inspect(first, |core: &mut SimMds| core.is_leader());
    require(leads == Some(false), || "a leader that its users do not reach has stayed".to_owned())
}

fn deaf_leader(run: &mut Run) -> Verdict {
    let leader = run.watch.leader();
    let rejection = run.pick(&[Rejection::Dropped, Rejection::Refused]);
    run.world().close_listener(leader, rejection);
    let mut pause_max = SECOND;
    if run.rng.chance(1, 2) {
        run.note("the connections that the leader had accepted end too".to_owned());
        run.world().reset_accepted_connections(leader);
        pause_max = PAUSE_MAX;
    }
    go_on(run, &[0, 1, 2], 20 * SECOND, pause_max)?;
    require_other_leader(run, leader)?;
    let newcomer = run.scenario.add_load();
    run.scenario.call_through(newcomer, MdsRequest::Stat).map(drop)
}

fn storage_nodes(run: &Run) -> Vec<NodeIndex> {
    (0..run.scenario.cluster.cs.len()).flat_map(|host| nodes_of(run, host)).collect()
}

fn cut_off_leader(run: &mut Run) -> Verdict {
    let leader = run.watch.leader();
    cut(run, &[leader], &storage_nodes(run));
    go_on(run, &[0, 1, 2], 30 * SECOND, PAUSE_MAX)?;
    require_other_leader(run, leader)
}

fn cut_off_metadata(run: &mut Run) -> Verdict {
    let guests = [0, 1, 2];
    let sessions_before = sessions(run, &guests);
    cut(run, &run.metadata_servers(), &storage_nodes(run));
    let length = run.rng.range(12 * SECOND, 25 * SECOND);
    run.pass(length)?;
    heal(run);
    run.pass(10 * SECOND)?;
    require(sessions(run, &guests) == sessions_before, || "a guest has lost its session".to_owned())?;
    go_on(run, &guests, 5 * SECOND, SECOND)
}
