//! The iSCSI and NVMe/TCP gateways, each under its port id. Format: `docs/formats/multipath.md`.

#![expect(missing_docs, reason = "the page of the format describes the fields")]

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

/// The prefix of the lasting records of a protocol.
pub fn known_prefix(protocol: &str) -> String {
    format!("{}known/", prefix(protocol))
}
