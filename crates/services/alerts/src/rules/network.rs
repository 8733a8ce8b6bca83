//! Rules about the network between the hosts, about requests that wait, and about clocks.

use super::Condition;
use crate::Severity::{Critical, Warning};
use crate::alert::typable;
use crate::finding::count;
use crate::{Finding, Subject, View};
use cairn_admin::clocks::{WrongClock, describe_offset};
use cairn_admin::network::paths::LostPath;
use cairn_admin::network::{NetworkFault, ProbeResult, WaitingClient};
use cairn_types::NodeId;
use std::collections::BTreeMap;

/// These rules would blame a server that runs, and that a fault of the network keeps others from reaching.
const SYMPTOM_RULES: [&str; 5] = [
    "chunk-server-down",
    "chunk-server-flapping",
    "chunk-server-slow",
    "metadata-server-down",
    "metadata-server-lagging",
];

fn of_host(host: &str, summary: String, finding: Finding) -> Condition {
    Condition { host: Some(host.to_owned()), ..Condition::new(Subject::Host(typable(host)), summary, finding) }
}

/// True when a fault keeps others from reaching this server, or involves this host.
pub(crate) fn concerns(fault: &NetworkFault, subject: &Subject) -> bool {
    match subject {
        Subject::ChunkServer(cs) => fault.servers.contains(&NodeId::Cs(*cs)),
        Subject::MetadataServer(mds) => fault.servers.contains(&NodeId::Mds(*mds)),
        Subject::Host(name) => fault.hosts.iter().any(|host| typable(host) == *name),
        _ => false,
    }
}

/// True for a condition that an alert on the network explains better.
pub(super) fn is_symptom(view: &View, condition: &Condition) -> bool {
    SYMPTOM_RULES.contains(&condition.rule)
        && view.network.faults.iter().any(|fault| concerns(fault, &condition.subject))
}

pub(crate) fn fault_finding(fault: &NetworkFault) -> Finding {
    let hosts = fault.hosts.join(" and ");
    let finding = if fault.hosts.len() == 1 {
        let effect = format!(
            "The servers there get no replicas, so data may have fewer than configured. Clients on {hosts} may wait. \
             Other clients go on, and no replica is deleted before it has a successor."
        );
        Finding::new(Critical, fault.cause.clone(), effect)
    } else {
        let effect = "Clients there go on with the servers that they reach, so their data may have fewer replicas than \
                      configured. The cluster may tolerate one failure less.";
        Finding::new(Warning, fault.cause.clone(), effect)
    };
    let finding = finding.run("cairn network show", "Show which hosts reach which");
    if fault.symptom == ProbeResult::LargePacketsLost {
        return finding
            .run("ip link", format!("On {hosts}, read the MTU, and compare it with that of the switch port"))
            .run("ping -M do -s 8972 OTHER_HOST", format!("On {hosts}, try a packet of 9000 bytes"));
    }
    finding
        .run("nft list ruleset", format!("On {hosts}, look for a rule that covers the ports of the servers"))
        .run("ip -s link", format!("On {hosts}, look for a link that is down or has errors"))
}

pub(super) fn faults(view: &View) -> Vec<Condition> {
    let condition = |fault: &NetworkFault| match &fault.hosts[..] {
        [host] => of_host(host, format!("The network of {host} has a fault"), fault_finding(fault)),
        hosts => {
            let summary = format!("The path between {} has a fault", hosts.join(" and "));
            Condition::new(Subject::Path(typable(&hosts.join("_"))), summary, fault_finding(fault))
        }
    };
    view.network.faults.iter().map(condition).collect()
}

pub(super) fn lost_paths(view: &View) -> Vec<Condition> {
    let mut conditions: Vec<Condition> = Vec::new();
    for LostPath { host, network, address, cause } in view.network.second.iter().flat_map(|second| &second.lost) {
        if let Some(earlier) = conditions.iter_mut().find(|earlier| earlier.host.as_ref() == Some(host)) {
            earlier.finding.cause += &format!(" {cause}");
            continue;
        }
        let effect = "I/O goes on over the other network, with less bandwidth. It stops if that fails too.";
        let finding = Finding::new(Warning, cause.clone(), effect)
            .run("cairn network show", "Show both networks; if all hosts have lost one, suspect its switch")
            .run("ip address", format!("On {host}, check that the interface with {address} is up"))
            .run("cairn preflight", "Look for a firewall or a wrong MTU");
        conditions.push(of_host(host, format!("{host} has lost a path on the {network} network ({address})"), finding));
    }
    conditions
}

pub(super) fn waiting(view: &View) -> Vec<Condition> {
    let mut by_host: BTreeMap<&str, Vec<&WaitingClient>> = BTreeMap::new();
    for client in &view.network.waiting {
        by_host.entry(&client.host).or_default().push(client);
    }
    let condition = |(host, clients): (&str, Vec<&WaitingClient>)| {
        let mut cause = format!("A request to {} by {} on {host}", clients[0].subject, clients[0].purpose);
        cause += " has waited for more than 30 seconds.";
        if clients.len() > 1 {
            cause += &format!(" So have requests of {} there.", count(clients.len() as u64 - 1, "other client"));
        }
        if let Some(fault) = view.network.faults.iter().find(|fault| fault.hosts.iter().any(|name| name == host)) {
            cause += &format!(" {}", fault.cause);
        } else {
            cause += " If that is a gateway, a firewall may cover the port of the one that holds the volume.";
        }
        let finding = Finding::new(Critical, cause, "Programs that use it hang, and guests may see I/O errors.")
            .run("cairn network show", "Show which hosts reach which, and which clients wait")
            .run("cairn stat", "Look for servers that are down, and for a lack of space");
        of_host(host, format!("I/O on {host} has waited for more than 30 seconds"), finding)
    };
    by_host.into_iter().map(condition).collect()
}

pub(super) fn wrong_clocks(view: &View) -> Vec<Condition> {
    let has_majority = view.clocks.agreed_ns.is_some();
    let condition = |WrongClock { host, offset_seconds }: &WrongClock| {
        let offset = describe_offset(*offset_seconds);
        let finding = if has_majority {
            Finding::new(
                Warning,
                format!("The clock of {host} is {offset}, by the majority of the metadata servers."),
                "Nothing expires or is unlocked on that host. It may refuse logins, certificates and S3 requests.",
            )
        } else {
            Finding::new(
                Critical,
                format!("The clock of {host} is {offset}, and no majority of the metadata servers agrees on the time."),
                "Nothing expires or is unlocked on any host, so old snapshots, backups and objects keep their space.",
            )
        };
        let finding = finding
            .run("cairn clock show", "Show the agreed time and the wrong clocks")
            .run("timedatectl", format!("On {host}, check the date and its synchronization"));
        of_host(host, format!("The clock of {host} is {offset}"), finding)
    };
    view.clocks.wrong.iter().map(condition).collect()
}

pub(super) fn stepped_clocks(view: &View) -> Vec<Condition> {
    let Some(seconds) = view.clocks.step_seconds else { return Vec::new() };
    let cause = format!(
        "The clocks have stepped together and are {}, or the cluster was switched off for so long.",
        describe_offset(seconds)
    );
    let effect = "Until you confirm or correct the time, nothing expires or is unlocked: not the trash, snapshots, \
                  backups or object versions. They keep their space.";
    let finding = Finding::new(Warning, cause, effect)
        .run("cairn clock show", "Compare the agreed time with the true date")
        .run("cairn clock confirm", "If it is right, let expiry go on");
    Condition::of_cluster("The clocks of the cluster have stepped", finding)
}
