//! Which hosts reach which, as the probes have found. Guide: `docs/guide/network.md`.

pub mod paths;
pub mod second;

use crate::Result;
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_records::hosts::Renames;
use cairn_types::NodeId;
use cairn_wire::mds::ask;
use cairn_wire::mds::network::{self, NetworkStatus, ProbeOutcome};
use paths::SecondNetwork;
use serde::Serialize;
use utoipa::ToSchema;

/// The most addresses that one message lists.
const NAMED_MAX: usize = 4;

/// What the metadata leader knows of the network.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct NetworkReport {
    /// Always true.
    pub is_probed: bool,
    /// The hosts that have a server, or a client with trouble.
    pub hosts: Vec<NetworkHost>,
    /// The latest result for each pair of hosts that was probed, failures first.
    pub paths: Vec<NetworkPath>,
    /// True when `paths` lacks some that have passed.
    pub is_truncated: bool,
    /// What the failures that last are put down to.
    pub faults: Vec<NetworkFault>,
    /// Clients with a request that has waited for 30 seconds, the oldest first.
    pub waiting: Vec<WaitingClient>,
    /// Null for a cluster with one network.
    pub second: Option<SecondNetwork>,
}

/// A host in a report on the network.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NetworkHost {
    /// Its name, or its address if it has only a metadata server.
    pub name: String,
    /// It reaches the metadata leader through another metadata server.
    pub is_relayed: bool,
}

/// How a probe ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProbeResult {
    /// A packet larger than a jumbo frame went there and back.
    Passed,
    /// The connection was refused, or there is no route.
    Refused,
    /// The connection attempt got no answer.
    TimedOut,
    /// Small packets pass, and large ones are lost.
    LargePacketsLost,
}

/// The latest probes from one host to the servers of another.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NetworkPath {
    /// The host that probed.
    pub from: String,
    /// The host that was probed.
    pub to: String,
    /// A failure, if the probe of any running server there has failed.
    pub result: ProbeResult,
    /// The age of that result.
    pub age_seconds: u32,
}

/// A host whose network fails, or a pair of hosts that do not reach each other.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NetworkFault {
    /// The host, or the two.
    pub hosts: Vec<String>,
    /// What most of the probes have shown.
    pub symptom: ProbeResult,
    /// That, and its likely cause.
    pub cause: String,
    /// The addresses of the running servers that are not reached.
    pub addresses: Vec<String>,
    /// Those servers.
    #[serde(skip)]
    pub servers: Vec<NodeId>,
}

/// A client with a request that has waited for 30 seconds.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct WaitingClient {
    /// Its host.
    pub host: String,
    /// What the client is.
    pub purpose: String,
    /// The volume or file.
    pub subject: String,
    /// The age of the request.
    pub seconds: u32,
}

impl ProbeResult {
    pub const ALL: [Self; 4] = [Self::Passed, Self::Refused, Self::TimedOut, Self::LargePacketsLost];

    /// Its name in JSON, tables and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Refused => "refused",
            Self::TimedOut => "timed_out",
            Self::LargePacketsLost => "large_packets_lost",
        }
    }
}

impl From<ProbeOutcome> for ProbeResult {
    fn from(outcome: ProbeOutcome) -> Self {
        match outcome {
            ProbeOutcome::Passed => Self::Passed,
            ProbeOutcome::Refused => Self::Refused,
            ProbeOutcome::TimedOut => Self::TimedOut,
            ProbeOutcome::LargeLost => Self::LargePacketsLost,
        }
    }
}

#[boxed]
pub async fn report(client: &LocalClient) -> Result<NetworkReport> {
    let mut status = client.ask(ask::network::Status).await?;
    let renames = Renames::read(client).await;
    renames.apply_to_names(status.hosts.iter_mut().map(|host| &mut host.name).collect());
    Ok(NetworkReport { second: paths::report(client).await?, ..describe(&status) })
}

/// The status with the names of its hosts.
pub fn describe(status: &NetworkStatus) -> NetworkReport {
    let name = |host: u32| status.hosts.get(host as usize).map_or_else(String::new, |host| host.name.clone());
    let host = |host: &network::Host| NetworkHost { name: host.name.clone(), is_relayed: host.is_relayed };
    let path = |path: &network::Path| NetworkPath {
        from: name(path.from),
        to: name(path.to),
        result: path.outcome.into(),
        age_seconds: path.age_seconds,
    };
    let waiting = |stall: &network::Stall| WaitingClient {
        host: name(stall.host),
        purpose: stall.purpose.clone(),
        subject: stall.subject.clone(),
        seconds: stall.seconds,
    };
    NetworkReport {
        is_probed: true,
        hosts: status.hosts.iter().map(host).collect(),
        paths: status.paths.iter().map(path).collect(),
        is_truncated: status.is_truncated,
        faults: status.faults.iter().map(|fault| describe_fault(fault, &name)).collect(),
        waiting: status.stalls.iter().map(waiting).collect(),
        second: None,
    }
}

fn describe_fault(fault: &network::Fault, name: &dyn Fn(u32) -> String) -> NetworkFault {
    let mut hosts = vec![name(fault.host)];
    let peers: Vec<String> = fault.peers.iter().map(|peer| name(*peer)).collect();
    if let [peer] = &peers[..] {
        hosts.push(peer.clone());
        hosts.sort();
    }
    let addresses: Vec<String> = fault.servers.iter().map(|(_, addr)| addr.to_string()).collect();
    let is_pair = hosts.len() == 2;
    let between = if is_pair { hosts.join(" and ") } else { format!("{} and other hosts", hosts[0]) };
    let place =
        if is_pair { "on the path between them".to_owned() } else { format!("at {} or its switch port", hosts[0]) };
    let ports = abbreviated_list(&addresses);
    let cause = match fault.symptom {
        ProbeOutcome::LargeLost => {
            format!("Large packets between {between} are lost, while small ones pass. Suspect the MTU {place}.")
        }
        ProbeOutcome::Refused => {
            format!(
                "Connections between {between} are refused, although the servers at {ports} run. A firewall \
                 {place} likely rejects those ports, or a route is missing."
            )
        }
        _ if fault.is_partial => {
            format!(
                "Some connections between {between} get no answer, although the servers at {ports} run. A \
                 firewall {place} likely drops packets for those ports."
            )
        }
        _ => format!("Connections between {between} get no answer. Suspect a cable, a port or a firewall {place}."),
    };
    let servers = fault.servers.iter().map(|(node, _)| *node).collect();
    NetworkFault { hosts, symptom: fault.symptom.into(), cause, addresses, servers }
}

/// The first few of `names`.
fn abbreviated_list(names: &[String]) -> String {
    let first = names[..names.len().min(NAMED_MAX)].join(", ");
    if names.len() > NAMED_MAX { format!("{first} and others") } else { first }
}
