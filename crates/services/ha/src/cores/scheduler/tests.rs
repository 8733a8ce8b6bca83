use super::*;
use crate::model::{Facts, Kind, Lease, LeaseState, Member, Protocol, Resource};

const GIB: u64 = 1 << 30;

/// Nodes `a` to `d` with this much free memory in GiB. The node `a` is dead.
fn cluster(modes: &[Mode], free: [u64; 4]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.state.cluster.config.resource_relocation_mode = modes.to_vec();
    for (node, free) in ["a", "b", "c", "d"].into_iter().zip(free) {
        let interfaces = vec!["eth0".to_owned()];
        let migration_uri = Some(String::new());
        snapshot.state.members.insert(node.to_owned(), Member { interfaces, migration_uri, ..Member::default() });
        let facts = Facts { memory_total_bytes: 64 * GIB, memory_available_bytes: free * GIB, ..Facts::default() };
        let state = if node == "a" { LeaseState::Fenced } else { LeaseState::Held };
        let lease = Lease { state, instance: String::new(), term_ms: 0, stopping: false, facts };
        snapshot.leases.insert(node.to_owned(), (1, lease));
    }
    snapshot
}

/// Adds running groups: a domain for each size in GiB, or a portal for zero.
fn run_on(snapshot: &mut Snapshot, node: &str, sizes: &[u64]) {
    for size in sizes {
        let name = format!("g{}", snapshot.state.groups.len());
        let address = "192.0.2.1/24".parse().unwrap();
        let kind = match size {
            0 => Kind::Portal { protocol: Protocol::Iscsi, address, interface: None, port: None, args: Vec::new() },
            _ => Kind::Domain { domain: name.clone() },
        };
        let resources = vec![Resource { name: name.clone(), kind, memory_bytes: size * GIB, timeout_seconds: 1 }];
        let owner = Some(node.to_owned());
        let group = Group { resources, enabled: true, owner, phase: Phase::Running, ..Group::default() };
        snapshot.state.groups.insert(name, group);
    }
}

/// Schedules, and returns the destination of each group.
fn schedule(snapshot: &mut Snapshot) -> String {
    let scheduler = Scheduler::trusting(snapshot);
    let mut change = Change::new(snapshot);
    scheduler.schedule(&mut change);
    scheduler.rebalance(&scheduler.usable, &mut change);
    snapshot.state = change.state;
    snapshot.state.groups.values().map(|group| group.destination().unwrap_or("-")).collect()
}

#[test]
fn drs_takes_the_node_with_the_most_free_memory_and_counts_what_it_has_placed() {
    let mut snapshot = cluster(&[Mode::Drs], [0, 10, 16, 3]);
    run_on(&mut snapshot, "a", &[8, 8, 4, 32]);
    assert_eq!(schedule(&mut snapshot), "cbc-");
    let why = snapshot.state.groups["g3"].unplaced.clone().unwrap();
    assert!(why.starts_with("a has no running agent; b has less than 32"), "{why}");
}

#[test]
fn round_robin_deals_groups_out_in_turn() {
    let mut snapshot = cluster(&[Mode::RoundRobin], [0, 10, 60, 10]);
    run_on(&mut snapshot, "a", &[1, 1, 1, 1]);
    assert_eq!(schedule(&mut snapshot), "bcdb");
}

#[test]
fn a_spare_takes_everything_from_one_node_and_nothing_else() {
    let mut snapshot = cluster(&[Mode::Spare, Mode::RoundRobin], [0, 60, 60, 10]);
    snapshot.state.members.get_mut("d").unwrap().spare = true;
    run_on(&mut snapshot, "a", &[1, 0, 1]);
    run_on(&mut snapshot, "b", &[1]);
    assert_eq!(schedule(&mut snapshot), "dddb");
    snapshot.leases.get_mut("b").unwrap().1.state = LeaseState::Fenced;
    assert_eq!(schedule(&mut snapshot), "dddc");
}

#[test]
fn portals_spread_evenly_whatever_else_runs_and_again_when_a_node_returns() {
    let mut snapshot = cluster(&[Mode::Drs, Mode::RoundRobin], [60; 4]);
    run_on(&mut snapshot, "b", &[1, 1, 1]);
    run_on(&mut snapshot, "a", &[0; 6]);
    assert_eq!(schedule(&mut snapshot), "bbbcdbcdb");
    snapshot.state.groups.values_mut().for_each(|group| group.phase = Phase::Running);
    snapshot.leases.get_mut("a").unwrap().1.state = LeaseState::Held;
    assert_eq!(schedule(&mut snapshot), "bbbcdbcda");
    assert_eq!(schedule(&mut snapshot), "bbbcdbcda");
}

#[test]
fn a_drained_node_gives_up_its_groups_and_gets_none() {
    let mut snapshot = cluster(&[Mode::RoundRobin], [60; 4]);
    snapshot.state.members.get_mut("b").unwrap().draining = true;
    run_on(&mut snapshot, "a", &[1]);
    run_on(&mut snapshot, "b", &[1]);
    assert_eq!(schedule(&mut snapshot), "cd");
    assert_eq!(snapshot.state.groups["g1"].owner.as_deref(), Some("b"), "only its owner hands it over");
}

#[test]
fn failures_on_a_node_whose_link_is_dead_do_not_count_when_it_is_back() {
    let mut snapshot = cluster(&[Mode::RoundRobin], [60; 4]);
    run_on(&mut snapshot, "b", &[0]);
    let group = snapshot.state.groups.get_mut("g0").unwrap();
    group.hand_over(None);
    group.failed = true;
    group.failed_on = ["b", "c", "d"].map(str::to_owned).into();
    assert_eq!(schedule(&mut snapshot), "-");
    snapshot.leases.get_mut("c").unwrap().1.facts.dead_links.insert("eth0".to_owned());
    assert_eq!(schedule(&mut snapshot), "-");
    snapshot.leases.get_mut("c").unwrap().1.facts.dead_links.clear();
    assert_eq!(schedule(&mut snapshot), "c");
    assert_eq!(snapshot.state.groups["g0"].failed_on, ["b", "d"]);
}
