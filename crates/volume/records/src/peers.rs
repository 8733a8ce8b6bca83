//! The other clusters that this one knows. Format: `docs/formats/bridge.md`.

use cairn_service::Record;
use serde::{Deserialize, Serialize};

pub const PEERS: &str = "bridge/peer/";

/// Another cluster. Records refer to it by fingerprint, so that a later peer with the same name inherits nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub fingerprint: String,
    pub name: String,
    pub cluster_id: String,
    pub location: Option<String>,
    pub addresses: Vec<String>,
    pub is_member: bool,
}

impl Record for Peer {}

pub fn peer_key(fingerprint: &str) -> String {
    format!("{PEERS}{fingerprint}")
}

/// The key that exists while a peer has this name.
pub fn peer_name_key(name: &str) -> String {
    format!("bridge/name/{name}")
}
