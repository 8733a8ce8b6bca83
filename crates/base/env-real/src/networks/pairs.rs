//! Which addresses belong to the same host. Format: `docs/formats/security.md`.

use cairn_types::Network;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// One of the two networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    First,
    Second,
}

/// Two addresses of one host, or two subnets of one size in which each host has the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressPair {
    pub first: Network,
    pub second: Network,
}

/// The second network of a cluster. No two of its subnets overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Networks {
    /// Rises with each change.
    pub revision: u64,
    pub pairs: Vec<AddressPair>,
    /// The second network carries the rebuilds and the first all else, for as long as both work.
    pub is_for_repair: bool,
}

impl Side {
    pub const BOTH: [Self; 2] = [Self::First, Self::Second];

    #[must_use]
    pub fn other(self) -> Self {
        Self::BOTH[1 - self as usize]
    }

    /// Its name in reports, messages and metrics.
    pub fn name(self) -> &'static str {
        ["first", "second"][self as usize]
    }
}

impl Networks {
    /// The network of an address, and the same host's address on the other one.
    pub fn locate(&self, ip: IpAddr) -> Option<(Side, IpAddr)> {
        self.pairs.iter().find_map(|pair| {
            if pair.first.contains(ip) {
                return Some((Side::First, pair.second.with_host_of(ip)));
            }
            pair.second.contains(ip).then(|| (Side::Second, pair.first.with_host_of(ip)))
        })
    }

    /// The address on one network of the host that has `ip`.
    pub fn address_on(&self, side: Side, ip: IpAddr) -> Option<IpAddr> {
        self.locate(ip).map(|(found, other)| if found == side { ip } else { other })
    }

    pub(crate) fn was_never_set(&self) -> bool {
        self.revision == 0
    }

    pub(crate) fn merge(&mut self, copy: &Self) {
        if copy.revision > self.revision {
            self.clone_from(copy);
        }
    }
}
