//! Which earlier service of its host a starting one replaces, because it is the same under a new address or host name.
//!
//! The session of a process outlasts a crash or a power cut, so a record that says "up" proves nothing. The host's own
//! sockets tell whether that process still listens.

use super::Service;
use cairn_hosts::network;
use std::net::SocketAddr;
use tokio::net::TcpSocket;

/// A service as the cluster remembers it.
#[derive(Clone, Debug)]
pub(super) struct Known {
    pub key: String,
    pub revision: u64,
    /// Earlier releases did not record it.
    pub host_id: Option<String>,
    pub service: Service,
}

/// A service that starts on this host.
pub(super) struct Successor<'a> {
    pub service: &'a Service,
    pub host_id: Option<&'a str>,
}

impl Successor<'_> {
    fn is_on_same_host(&self, other: &Known) -> bool {
        other.service.host == self.service.host || self.host_id.is_some_and(|id| other.host_id.as_deref() == Some(id))
    }

    /// At most one, so that a second service that has died keeps its alert.
    pub fn predecessor<'k>(&self, known: &'k [Known]) -> Option<&'k Known> {
        let name = self.service.name();
        let address = self.service.address;
        let namesake = known.iter().find(|it| it.service.name() == name);
        if namesake.is_some_and(|it| self.is_on_same_host(it)) {
            return None;
        }
        let has_ended = |old: &Service| match namesake {
            // An address from another host may be a floating one, which replaces nothing that could still run here.
            Some(_) => !network::is_own(old.address.ip()),
            None => !old.is_up || overlaps(old.address, address) || is_vacant(old.address),
        };
        known
            .iter()
            .filter(|it| it.service.kind == self.service.kind && self.is_on_same_host(it) && has_ended(&it.service))
            .max_by_key(|it| (it.service.address.port() == address.port(), it.service.is_up))
    }
}

/// True when one host cannot have listeners at both addresses.
fn overlaps(a: SocketAddr, b: SocketAddr) -> bool {
    let has_wildcard = a.is_ipv4() == b.is_ipv4() && (a.ip().is_unspecified() || b.ip().is_unspecified());
    a.port() == b.port() && (a.ip() == b.ip() || has_wildcard)
}

/// True when nothing on this host can be reached at `address`. The probe never listens, so with `SO_REUSEADDR` it does
/// not keep a server from starting there.
fn is_vacant(address: SocketAddr) -> bool {
    let bind = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)
    };
    !network::is_own(address.ip()) || bind().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `HOST_ID HOST ADDRESS STATE`. No host has an address of 192.0.2.0/24.
    fn known(line: &str) -> Known {
        let [id, host, address, state] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let address = address.parse().unwrap();
        let is_up = state == "up";
        let service = Service { kind: "s3".into(), host: host.into(), address, certificate: None, is_up };
        Known { key: line.into(), revision: 1, host_id: (id != "-").then(|| id.into()), service }
    }

    #[track_caller]
    fn check(address: &str, lines: &[&str], replaced: Option<usize>) {
        let service = known(&format!("1 a {address} up")).service;
        let all: Vec<Known> = lines.iter().copied().map(known).collect();
        let found = Successor { service: &service, host_id: Some("1") }.predecessor(&all);
        assert_eq!(found.map(|it| it.key.as_str()), replaced.map(|index| lines[index]));
    }

    #[test]
    fn a_service_replaces_the_one_that_it_was_on_its_host() {
        check("192.0.2.9:1", &["1 a 192.0.2.1:1 up", "1 a 192.0.2.1:2 down", "2 b 192.0.2.2:1 down"], Some(0));
        check("192.0.2.9:1", &["1 a 192.0.2.1:2 up", "1 a 192.0.2.1:3 down"], Some(0));
        check("192.0.2.9:1", &["- a 192.0.2.1:1 down"], Some(0));
        check("0.0.0.0:1", &["1 former 0.0.0.0:1 up"], Some(0));
        check("192.0.2.9:1", &["2 b 192.0.2.9:1 down", "1 a 192.0.2.1:1 down"], Some(1));
    }

    #[test]
    fn a_restart_a_floating_address_and_a_further_service_replace_nothing() {
        check("192.0.2.9:1", &["1 former 192.0.2.9:1 down", "1 a 192.0.2.1:1 down"], None);
        check("192.0.2.9:1", &["2 b 192.0.2.9:1 down", "1 a 127.0.0.1:1 down"], None);
        check("192.0.2.9:1", &["2 b 192.0.2.2:1 down", "- c 192.0.2.3:1 down"], None);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        check("192.0.2.9:1", &[&format!("1 a {} up", listener.local_addr().unwrap())], None);
    }
}
