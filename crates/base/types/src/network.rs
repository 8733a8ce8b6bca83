//! IP networks, as in allow-lists, exports, bucket policies and floating addresses.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The length of the prefix `::ffff:0:0/96` (RFC 4291, section 2.5.5.2).
const MAPPED_PREFIX: u8 = 96;

/// An address with a prefix length, such as `10.0.0.9/24`. It keeps the host part of the address.
///
/// An IPv4-mapped address is its IPv4 address, both in a network and when it is compared with one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network(IpNet);

impl Network {
    /// Reads `ADDRESS/PREFIX`, or a single address. The prefix of an IPv4-mapped address may count in either family.
    pub fn parse(text: &str) -> Option<Self> {
        let Some((ip, prefix)) = text.split_once('/') else { return text.parse::<IpAddr>().ok().map(Self::from) };
        let ip: IpAddr = ip.parse().ok()?;
        let prefix: u8 = prefix.parse().ok()?;
        let canonical = ip.to_canonical();
        let network = match prefix {
            _ if canonical == ip => IpNet::new(ip, prefix),
            0..=32 => IpNet::new(canonical, prefix),
            // As an IPv6 network it would hold no address of the family that was meant.
            33..MAPPED_PREFIX => return None,
            _ => IpNet::new(canonical, prefix - MAPPED_PREFIX),
        };
        network.ok().map(Self)
    }

    /// The address, with its host part.
    pub fn ip(self) -> IpAddr {
        self.0.addr()
    }

    /// The length of the prefix in bits.
    pub fn prefix(self) -> u8 {
        self.0.prefix_len()
    }

    /// The number of bits that tell its hosts apart.
    pub fn host_bits(self) -> u8 {
        self.0.max_prefix_len() - self.0.prefix_len()
    }

    /// The address, if it is only one.
    pub fn single(self) -> Option<IpAddr> {
        (self.host_bits() == 0).then(|| self.ip())
    }

    /// True when it includes an address. An IPv6 network includes no IPv4 address.
    pub fn contains(self, ip: IpAddr) -> bool {
        self.0.contains(&ip.to_canonical())
    }

    /// The address in this network with the host part of `ip`.
    pub fn with_host_of(self, ip: IpAddr) -> IpAddr {
        let bits = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => u128::from(ip.to_bits()),
            IpAddr::V6(ip) => ip.to_bits(),
        };
        let all = bits(self.0.network()) | (bits(ip.to_canonical()) & bits(self.0.hostmask()));
        if self.ip().is_ipv4() { Ipv4Addr::from_bits(all as u32).into() } else { Ipv6Addr::from_bits(all).into() }
    }
}

impl From<IpAddr> for Network {
    fn from(ip: IpAddr) -> Self {
        Self(ip.to_canonical().into())
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip(), self.prefix())
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| format!("{text:?} is not an address or a network, such as 10.0.0.0/24"))
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_to_write_a_network_has_one_stored_form() {
        for (text, stored) in [
            ("10.0.0.9/24", "10.0.0.9/24"),
            ("10.0.0.9", "10.0.0.9/32"),
            ("fd00::1", "fd00::1/128"),
            ("::ffff:10.0.0.1", "10.0.0.1/32"),
            ("::ffff:10.0.0.0/120", "10.0.0.0/24"),
            ("::ffff:10.0.0.0/24", "10.0.0.0/24"),
        ] {
            assert_eq!(Network::parse(text).unwrap().to_string(), stored);
            assert_eq!(Network::parse(stored), Network::parse(text));
        }
        for text in
            ["", "host", "*", "10.0.0.0/", "10.0.0.0/33", "010.0.0.1", "::/129", "::ffff:a00:1/129", "::ffff:a00:0/64"]
        {
            assert_eq!(Network::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_mapped_address_matches_as_its_ipv4_address() {
        for (network, ip, expected) in [
            ("10.0.0.9/24", "10.0.0.255", true),
            ("10.0.0.9/24", "10.0.1.0", false),
            ("10.0.0.9/24", "::ffff:10.0.0.1", true),
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("0.0.0.0/0", "fd00::1", false),
            ("::/0", "::ffff:10.0.0.1", false),
        ] {
            assert_eq!(Network::parse(network).unwrap().contains(ip.parse().unwrap()), expected, "{network} {ip}");
        }
    }
}
