//! What a member concludes from the state of the cluster and of the other pods.

use super::bootstrap::Note;
use super::objects::Peer;
use crate::inventory::{Host, Inventory};
use crate::procedures::joining::MDS_WANTED;
use cairn_wire::mds::CsState;
use std::net::IpAddr;

/// The cluster's view lags by some seconds, so one good round says little about servers that have just restarted.
const HEALTHY_ROUNDS_MIN: u8 = 3;
/// How long a pod that holds no roll back waits for health: about a minute.
const DEGRADED_ROUNDS_MAX: u8 = 15;

/// Whether a storage pod is ready. It then stays so, because a DaemonSet replaces all unready old pods at once.
#[derive(Default)]
pub struct Readiness {
    healthy_rounds: u8,
    serving_rounds: u8,
}

impl Readiness {
    pub fn observe(&mut self, is_healthy: bool) {
        if !self.is_ready() {
            self.healthy_rounds = if is_healthy { self.healthy_rounds + 1 } else { 0 };
        }
    }

    pub fn is_ready(&self) -> bool {
        self.healthy_rounds >= HEALTHY_ROUNDS_MIN
    }

    /// Returns true once the pod is to get ready without health, so that the Services have endpoints although a disk
    /// or a node is lost. During a roll that would let the next pod stop.
    pub fn observe_serving(&mut self, is_serving: bool, pods: &[Peer]) -> bool {
        let mut revisions = pods.iter().filter(|pod| !pod.is_ending).map(|pod| &pod.revision);
        let first = revisions.next();
        let is_rolling = revisions.any(|revision| Some(revision) != first);
        self.serving_rounds = if is_serving && !is_rolling { self.serving_rounds.saturating_add(1) } else { 0 };
        self.serving_rounds >= DEGRADED_ROUNDS_MAX
    }
}

/// Why a roll of the storage pods might have two of them down.
pub fn roll_obstacle(pods: &[Peer], cordoned: &[String]) -> Option<String> {
    let unready: Vec<&str> = pods.iter().filter(|pod| !pod.is_ready).map(|pod| pod.name.as_str()).collect();
    if unready.len() > 1 {
        return Some(format!("{} are not ready, and would restart at once", unready.join(", ")));
    }
    cordoned.first().map(|node| format!("{node} is cordoned, and may stop at any time"))
}

/// Whether the guard of a node that could be stopped is ready. A budget lets the only unready pod be evicted, so the
/// guard of a node that is needed must not be the only one.
pub fn is_guard_ready(node: &str, pods: &[Peer]) -> bool {
    pods.iter().all(|pod| !pod.is_ending && (pod.node == node || pod.note == Some(Note::Used)))
}

/// True once the guard has left a cordoned node. Maintenance makes the other guards unready, so it must not begin at
/// the cordon: that would block the eviction.
pub fn is_drained(node: &str, is_cordoned: bool, guards: &[Peer]) -> bool {
    is_cordoned && guards.iter().all(|guard| guard.node != node || guard.is_ending)
}

fn has_pod(host: &Host, pods: &[Peer]) -> bool {
    pods.iter().any(|pod| pod.ip.is_some_and(|ip| host.addresses.contains(&ip)))
}

fn running<'a>(inventory: &'a Inventory, pods: &'a [Peer]) -> impl Iterator<Item = &'a Host> {
    inventory.members().filter(|host| !host.agents.is_empty() && has_pod(host, pods))
}

/// The id of the host that keeps the Secrets and the number of guards.
pub fn leader<'a>(inventory: &'a Inventory, pods: &'a [Peer]) -> Option<&'a str> {
    running(inventory, pods).next().map(|host| host.id.as_str())
}

/// The id of the host that is to create a metadata server now, as `node` sees it. A full node keeps trying.
pub fn next_metadata_host<'a>(node: &str, inventory: &'a Inventory, pods: &'a [Peer]) -> Option<&'a str> {
    let stat = &inventory.stat;
    if stat.mds.len() >= MDS_WANTED || !stat.mds.iter().all(|mds| mds.voter && inventory.is_running(mds)) {
        return None;
    }
    let is_leaving = |host: &Host| {
        let mut servers = stat.cs.iter().filter(|cs| cs.location.host.to_string() == host.id).peekable();
        servers.peek().is_some() && servers.all(|cs| cs.draining || cs.state == CsState::Dropped)
    };
    let is_full = |host: &Host| {
        let mut full = pods.iter().filter(|pod| pod.node != node && pod.note == Some(Note::Full));
        full.any(|pod| has_pod(host, std::slice::from_ref(pod)))
    };
    let spare =
        running(inventory, pods).find(|host| host.metadata_servers.is_empty() && !is_leaving(host) && !is_full(host));
    spare.map(|host| host.id.as_str())
}

/// The host that this node was before it was wiped: one at its address, or a namesake that is no other storage node.
pub fn predecessor<'a>(inventory: &'a Inventory, own: &Host, ip: IpAddr, pods: &[Peer]) -> Option<&'a Host> {
    let mut others = inventory.members().filter(|host| host.id != own.id && !host.id.is_empty());
    let is_namesake = |host: &Host| host.name == own.name && !host.addresses.is_empty() && !has_pod(host, pods);
    others.find(|host| host.addresses.contains(&ip) || is_namesake(host))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::AgentStatus;
    use crate::fixtures;
    use cairn_types::{HostId, MdsId};
    use cairn_wire::mds::MdsInfo;

    fn ip(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    fn id(number: u8) -> String {
        HostId([number; 16]).to_string()
    }

    fn pods() -> [Peer; 4] {
        let note = Some(Note::Used);
        [1, 2, 3, 4].map(|number| Peer { node: format!("n{number}"), ip: Some(ip(number)), note, ..Peer::default() })
    }

    /// Four hosts, of which the first have metadata servers.
    fn inventory(mds_count: u8) -> Inventory {
        let mut stat = fixtures::cluster(Vec::new(), Vec::new());
        let mut agents = Vec::new();
        for number in 1..=4 {
            let mut cs = fixtures::cs(number.into(), &ip(number).to_string(), HostId([number; 16]));
            cs.location.host_name = format!("n{number}");
            stat.mds.push(MdsInfo { mds: MdsId(number.into()), addr: cs.addr, voter: true, repository: String::new() });
            stat.cs.push(cs);
            agents.push(AgentStatus { host_id: id(number), ..AgentStatus::default() });
        }
        stat.mds.truncate(mds_count.into());
        Inventory::new(stat, Vec::new(), Vec::new(), agents)
    }

    #[test]
    fn a_pod_is_ready_after_healthy_rounds_in_a_row_and_then_stays_ready() {
        let mut readiness = Readiness::default();
        for is_healthy in [true, true, false, true, true, true] {
            assert!(!readiness.is_ready());
            readiness.observe(is_healthy);
        }
        readiness.observe(false);
        assert!(readiness.is_ready());
    }

    #[test]
    fn a_pod_that_serves_gets_ready_without_health_unless_others_wait_to_be_replaced() {
        let rounds = |is_serving, pods: &[Peer]| {
            let mut readiness = Readiness::default();
            (1..=u8::MAX).find(|_| readiness.observe_serving(is_serving, pods))
        };
        let mut pods = pods();
        assert_eq!(rounds(true, &pods), Some(DEGRADED_ROUNDS_MAX));
        assert_eq!(rounds(false, &pods), None);
        pods[2].revision = "old".to_owned();
        assert_eq!(rounds(true, &pods), None);
        pods[2].is_ending = true;
        assert_eq!(rounds(true, &pods), Some(DEGRADED_ROUNDS_MAX));
    }

    #[test]
    fn a_roll_may_replace_one_unready_pod_but_not_two_and_waits_for_a_cordoned_node() {
        let mut pods = pods().map(|pod| Peer { is_ready: true, ..pod });
        pods[0].is_ready = false;
        assert_eq!(roll_obstacle(&pods, &[]), None);
        assert!(roll_obstacle(&pods, &["n2".to_owned()]).unwrap().starts_with("n2 is cordoned"));
        pods[3].is_ready = false;
        assert!(roll_obstacle(&pods, &[]).unwrap().contains("restart at once"));
    }

    #[test]
    fn no_guard_is_ready_while_another_node_is_needed_or_its_pod_restarts() {
        let mut pods = pods();
        assert!(is_guard_ready("n1", &pods));
        for (note, is_ending) in [(Some(Note::Needed), false), (None, false), (Some(Note::Used), true)] {
            pods[1].note = note;
            pods[1].is_ending = is_ending;
            assert!(!is_guard_ready("n1", &pods));
        }
    }

    #[test]
    fn maintenance_begins_with_the_eviction_and_not_with_the_cordon() {
        let mut guards = pods();
        assert!(!is_drained("n1", true, &guards));
        guards[0].is_ending = true;
        assert!(is_drained("n1", true, &guards) && is_drained("n1", true, &guards[1..]));
        assert!(!is_drained("n1", false, &guards));
    }

    #[test]
    fn one_spare_host_at_a_time_gets_a_metadata_server_unless_it_is_full_or_leaving() {
        let next = |inventory: &Inventory| next_metadata_host("n1", inventory, &pods()).map(str::to_owned);
        assert_eq!(next(&inventory(3)), None);
        let mut inventory = inventory(2);
        assert_eq!(next(&inventory), Some(id(3)));
        let mut with_full = pods();
        with_full[2].note = Some(Note::Full);
        assert_eq!(next_metadata_host("n4", &inventory, &with_full), Some(id(4).as_str()));
        inventory.stat.cs[2].draining = true;
        assert_eq!(next(&inventory), Some(id(4)));
        inventory.stat.mds[1].voter = false;
        assert_eq!(next(&inventory), None);
    }

    #[test]
    fn a_wiped_node_does_not_replace_a_namesake_that_is_another_storage_node() {
        let inventory = inventory(3);
        let own = Host { id: id(9), name: "n1".to_owned(), ..Host::default() };
        let find = |ip, pods: &[Peer]| predecessor(&inventory, &own, ip, pods).map(|host| host.id.clone());
        assert_eq!(find(ip(1), &pods()), Some(id(1)));
        assert_eq!(find(ip(9), &pods()[1..]), Some(id(1)));
        assert_eq!(find(ip(9), &pods()), None);
    }
}
