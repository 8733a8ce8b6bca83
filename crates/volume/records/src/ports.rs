//! The iSCSI and NVMe/TCP gateways, each under its port id. Format: `docs/formats/multipath.md`.

use cairn_service::Record;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

pub const PREFIX: &str = "ports/";

/// Stored at `ports/PROTOCOL/known/ID`, and as an ephemeral record at `ports/PROTOCOL/up/ID`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRecord {
    pub id: u16,
    pub host_id: String,
    pub host: String,
    pub portals: Vec<SocketAddr>,
}

impl Record for PortRecord {}

pub fn prefix(protocol: &str) -> String {
    format!("{PREFIX}{protocol}/")
}

pub fn key(protocol: &str, state: &str, id: u16) -> String {
    format!("{}{state}/{id:03}", prefix(protocol))
}

/// The prefix of the persistent records of a protocol.
pub fn known_prefix(protocol: &str) -> String {
    format!("{}known/", prefix(protocol))
}

/// Marks a port as retired until its gateway starts again. Format: `docs/formats/alerts.md`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Forgotten {
    /// The revision that the record of the port had. A gateway that starts writes a new one.
    pub revision: u64,
    /// An address that the gateway has left. The port stays retired while its record has this address, even if its host
    /// is renamed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
}

impl Record for Forgotten {}

impl Forgotten {
    pub fn prefix(protocol: &str) -> String {
        format!("alerts/services/forgotten/{protocol}/")
    }

    pub fn key(protocol: &str, id: u16) -> String {
        format!("{}{id}", Self::prefix(protocol))
    }

    /// Whether it still applies to a port with this revision and this first portal.
    pub fn applies_to(&self, revision: u64, address: SocketAddr) -> bool {
        self.revision == revision || self.address == Some(address)
    }
}
