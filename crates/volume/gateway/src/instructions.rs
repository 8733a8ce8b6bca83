//! What a Linux host needs to connect to a target or a subsystem.

use crate::Port;
use serde::Serialize;
use std::net::SocketAddr;
use utoipa::ToSchema;

/// Stands for the address of a gateway while none runs.
const NO_ADDRESS: &str = "GATEWAY";

/// How Linux hosts connect to an export.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = InitiatorInstructions)]
pub struct Instructions {
    /// One for each CHAP account or allowed host.
    pub logins: Vec<Login>,
    /// What else must be so for the commands to work.
    pub notes: Vec<String>,
}

/// The commands for one host or account.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
#[schema(as = InitiatorLogin)]
pub struct Login {
    /// The CHAP user, or the NQN of the host; null if there is neither.
    pub name: Option<String>,
    /// Null for a viewer, and for a CHAP account that was not generated. The commands then have `SECRET` in its place.
    pub secret: Option<String>,
    /// The secret with which an NVMe controller proves itself.
    pub controller_secret: Option<String>,
    /// Lines for the shell of root.
    pub commands: Vec<String>,
}

impl Login {
    /// Stands for a secret that is not shown.
    pub const HIDDEN: &str = "SECRET";
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Portal {
    /// An IP address without brackets, or a host name.
    pub host: String,
    pub port: u16,
}

/// The portals to name, and what to know about them.
pub struct Reachable {
    /// Never empty.
    pub portals: Vec<Portal>,
    pub note: Option<String>,
}

impl Reachable {
    /// Chooses the portals of running gateways that another host can use, or else those on loopback. `service` is the
    /// name for `cairn service create`.
    pub fn among(ports: &[Port], is_loopback_only: bool, service: &str, default_port: u16) -> Self {
        let all = ports.iter().filter(|port| port.is_up).flat_map(|port| port.portals.iter().map(move |it| (port, it)));
        let portal = |(port, address): (&Port, &SocketAddr)| Portal {
            host: if address.ip().is_unspecified() { port.host.clone() } else { address.ip().to_string() },
            port: address.port(),
        };
        let inner: Vec<_> = all.clone().filter(|(_, address)| address.ip().is_loopback()).map(portal).collect();
        let outer: Vec<_> = all.filter(|(_, address)| !address.ip().is_loopback()).map(portal).collect();
        let Some(port) = inner.first().or(outer.first()).map(|portal| portal.port) else {
            let note = format!(
                "No gateway is running. Start one with `cairn service create {service} --hosts HOST`, and put its \
                 address in place of {NO_ADDRESS}."
            );
            return Self {
                portals: vec![Portal { host: NO_ADDRESS.to_owned(), port: default_port }],
                note: Some(note),
            };
        };
        if is_loopback_only {
            let portal = inner.into_iter().next().unwrap_or(Portal { host: "127.0.0.1".to_owned(), port });
            let note = "The export has no access rule, so only the host of a gateway can connect.";
            Self { portals: vec![portal], note: Some(note.to_owned()) }
        } else if outer.is_empty() {
            let note = "The gateways listen only on loopback, so only their own host can connect.";
            Self { portals: inner, note: Some(note.to_owned()) }
        } else {
            Self { portals: outer, note: None }
        }
    }
}

impl Instructions {
    pub fn new(logins: Vec<Login>, reachable: Reachable, is_stopped: bool) -> Self {
        let stopped = is_stopped.then(|| "The export is stopped. Start it first.".to_owned());
        Self { logins, notes: stopped.into_iter().chain(reachable.note).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_initiator_is_given_addresses_that_it_can_reach() {
        let ports = [
            ("a", "127.0.0.1:1", true),
            ("b", "0.0.0.0:2", true),
            ("c", "[fd00::1]:3", true),
            ("d", "10.0.0.4:4", false),
        ]
        .map(|(host, address, is_up)| Port {
            id: 1,
            host: host.into(),
            portals: vec![address.parse().unwrap()],
            is_up,
        });
        let chosen = |ports: &[Port], is_loopback_only| {
            let portals = Reachable::among(ports, is_loopback_only, "nvme", 4420).portals;
            portals.iter().map(|it| format!("{} {}", it.host, it.port)).collect::<Vec<_>>()
        };
        assert_eq!(chosen(&ports, false), ["b 2", "fd00::1 3"]);
        assert_eq!(chosen(&ports, true), ["127.0.0.1 1"]);
        assert_eq!(chosen(&ports[1..], true), ["127.0.0.1 2"]);
        assert_eq!(chosen(&ports[3..], false), ["GATEWAY 4420"]);
    }
}
