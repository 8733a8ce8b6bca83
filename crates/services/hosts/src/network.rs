//! The addresses of this host, and changes of addresses.

use crate::{Error, Result};
use cairn_env_real::networks::other_address;
pub use cairn_types::Network;
use std::net::{IpAddr, SocketAddr, UdpSocket};

/// True for an address of this host, also while the host has only its address on the other network.
pub fn is_own(ip: IpAddr) -> bool {
    is_assigned(ip) || other_address(ip).is_some_and(is_assigned)
}

/// True when this host has an address, or it is the wildcard.
pub fn is_assigned(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_listed = || if_addrs::get_if_addrs().ok().is_none_or(|all| all.iter().any(|found| found.ip() == ip));
    can_bind(ip) && (ip.is_loopback() || ip.is_unspecified() || is_listed())
}

/// True when a server can listen on an address. With `ip_nonlocal_bind`, that includes those of other hosts.
pub fn can_bind(ip: IpAddr) -> bool {
    [ip].into_iter().chain(other_address(ip)).any(|ip| UdpSocket::bind((ip, 0)).is_ok())
}

/// The addresses of this host that other hosts may reach.
pub fn own_addresses() -> Vec<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.iter().filter(|it| !it.is_loopback() && !it.is_link_local()).map(if_addrs::Interface::ip).collect()
}

/// Says that this host lacks an address, and which it has.
pub fn lacking(ip: impl std::fmt::Display) -> String {
    let own: Vec<String> = own_addresses().iter().map(ToString::to_string).collect();
    let own = if own.is_empty() { "only loopback".to_owned() } else { own.join(", ") };
    format!("this host does not have the address {ip} (it has {own})")
}

/// Reads an address or a network as an operator types it. An IPv6 address may be in brackets.
pub fn parse(text: &str) -> Result<Network> {
    let bare = match text.trim().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((ip, prefix)) if prefix.is_empty() || prefix.starts_with('/') => format!("{ip}{prefix}"),
        _ => text.trim().to_owned(),
    };
    Network::parse(&bare).ok_or_else(|| {
        Error::Invalid(format!("`{text}` is neither an IP address without a port nor a network such as 10.0.0.0/24"))
    })
}

/// Old addresses or networks, and the new ones. Applying them twice changes nothing more.
#[derive(Clone, Debug, Default)]
pub struct Moves(Vec<(Network, Network)>);

impl Moves {
    /// Reads words of the form `OLD=NEW`.
    pub fn parse(words: &[String]) -> Result<Self> {
        let mut moves: Vec<(Network, Network)> = Vec::new();
        for word in words {
            let invalid = |why: &str| Err(Error::Invalid(format!("`{word}`: {why}")));
            let Some((old, new)) = word.split_once('=') else {
                return invalid("give either one new address, or OLD=NEW for each address that changes");
            };
            let old = parse(old)?;
            let new = parse(new)?;
            if old.host_bits() != new.host_bits() {
                return invalid("the two networks differ in size");
            }
            if new.single().is_some_and(|ip| ip.is_unspecified() || ip.is_multicast()) {
                return invalid("other hosts cannot connect to that address");
            }
            let overlap = |a: Network, b: Network| a.contains(b.ip()) || b.contains(a.ip());
            if moves.iter().any(|(from, to)| overlap(*from, old) || overlap(*to, new)) {
                return invalid("one of its addresses is named twice");
            }
            moves.push((old, new));
            if moves.iter().any(|(from, to)| overlap(*from, new) || overlap(*to, old)) {
                return invalid("an address is both old and new; to swap addresses, go by way of unused ones");
            }
        }
        Ok(Self(moves))
    }

    /// The move of one host.
    pub fn single(old: impl IntoIterator<Item = IpAddr>, new: IpAddr) -> Self {
        Self(old.into_iter().map(|old| (old.into(), new.into())).collect())
    }

    /// The new address, if this one moves.
    pub fn of(&self, addr: SocketAddr) -> Option<SocketAddr> {
        let (_, new) = self.0.iter().find(|(old, _)| old.contains(addr.ip()))?;
        Some(SocketAddr::new(new.with_host_of(addr.ip()), addr.port()))
    }

    /// A text with the new address in place of each old one, with or without a port.
    pub fn rewrite(&self, text: &str) -> String {
        let is_gap = |c: char| !c.is_ascii_alphanumeric() && !".:[]_-".contains(c);
        let rewrite = |piece: &str| {
            let word = piece.trim_end_matches(is_gap);
            let with_port = word.parse().ok().and_then(|addr| self.of(addr)).map(|addr| addr.to_string());
            let alone = || Some(self.of(SocketAddr::new(word.parse().ok()?, 0))?.ip().to_string());
            with_port.or_else(alone).map_or(piece.to_owned(), |new| new + &piece[word.len()..])
        };
        text.split_inclusive(is_gap).map(rewrite).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moves(line: &str) -> Result<Moves> {
        Moves::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn addresses_and_networks_move_once_and_only_as_whole_words() {
        let moves = moves("10.0.0.0/24=10.1.5.0/24 192.0.2.1=2001:db8::1").unwrap();
        let text = "# 10.0.1.1\n10.0.0.11:2510,192.0.2.1:7 --listen=10.0.0.200 192.0.2.11 /etc/10.0.0.11.crt";
        let moved = "# 10.0.1.1\n10.1.5.11:2510,[2001:db8::1]:7 --listen=10.1.5.200 192.0.2.11 /etc/10.0.0.11.crt";
        assert_eq!((moves.rewrite(text).as_str(), moves.rewrite(moved).as_str()), (moved, moved));
    }

    #[test]
    fn moves_that_could_not_be_repeated_are_refused_with_the_cause() {
        for (line, cause) in [
            ("10.0.0.1=10.0.0.2 10.0.0.2=10.0.0.1", "both old and new"),
            ("10.0.0.1=10.0.0.1", "both old and new"),
            ("10.0.0.1=10.0.0.3 10.0.0.2=10.0.0.3", "named twice"),
            ("10.0.0.0/24=10.1.0.0/16", "differ in size"),
            ("10.0.0.1=10.0.0.2:2510", "without a port"),
            ("10.0.0.0/33=10.1.0.0/33", "nor a network"),
            ("10.0.0.1=0.0.0.0", "cannot connect"),
            ("10.0.0.1 10.0.0.2", "OLD=NEW"),
        ] {
            assert!(moves(line).unwrap_err().to_string().contains(cause), "{line}");
        }
    }
}
