//! Which guests have a volume. A claim outlasts its server, as their caches do. Format: `docs/formats/devices.md`.

use crate::attachments::fence_keys;
use crate::recovery::Baseline;
use crate::turns::Watch;
use cairn_service::Record;
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The prefix of [`Claim::key`].
pub const CLAIMS: &str = "claims/";

/// What serves a claimed volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Server {
    /// It is claimed from the attach to the detach, and lists no guests.
    #[default]
    Attachment,
    Nbd,
    Vhost,
}

/// A client of a socket, as far as its server can tell it from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Guest {
    /// `started` is in clock ticks since the boot, because process ids are reused.
    Process {
        namespace: u64,
        pid: u32,
        started: u64,
    },
    Address(IpAddr),
    /// A process of the host that the server cannot see.
    Unknown,
}

/// One server's use of a volume or snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The last part of the key. An attachment has its own id here.
    pub id: String,
    pub server: Server,
    /// The name that the host had when the claim began.
    pub host: String,
    pub host_id: String,
    /// The kernel's id of the host's boot.
    pub boot: String,
    /// The names under which the guests know the volume.
    pub names: BTreeSet<String>,
    /// The paths and addresses to which they reconnect.
    pub endpoints: BTreeSet<String>,
    pub volume: u64,
    pub snapshot: Option<u64>,
    /// In bytes.
    pub size: u64,
    pub read_only: bool,
    /// The session of the server, unless that has stopped.
    pub session: Option<u64>,
    pub guests: BTreeSet<Guest>,
    /// The state of the volume that the guests rely on. A shared volume has none.
    pub baseline: Option<Baseline>,
    /// Set while a migratable volume may have writes that are not durable.
    pub unflushed_since: Option<Baseline>,
    /// What tells the next server of a migratable volume whether another host has written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<Watch>,
    /// The key at which a fence of the host's name would be, unless this is a snapshot of `nbd serve` or `vhost serve`.
    pub fence_key: Option<String>,
    /// The revision of the latest fence when the volume was opened. A later fence is meant for these guests.
    pub fence_revision: u64,
    /// The caches of the guests no longer match the volume, so they get only errors.
    pub is_lost: bool,
}

impl Record for Claim {}

impl Claim {
    pub fn key(&self) -> String {
        format!("{}{}/{}", prefix(VolumeId(self.volume)), self.host, self.id)
    }

    /// The keys at which a fence of its host would be.
    pub fn fence_keys(&self) -> Vec<String> {
        let id = self.fence_key.as_deref().and_then(|key| key.rsplit('/').next());
        id.into_iter().flat_map(|id| fence_keys(&self.host, &self.host_id, id)).collect()
    }

    pub fn chain_of(&self) -> ChainOf {
        self.snapshot.map_or(ChainOf::Volume(VolumeId(self.volume)), |layer| ChainOf::Layer(LayerId(layer)))
    }
}

/// The prefix of the claims on a volume and on its snapshots.
pub fn prefix(volume: VolumeId) -> String {
    format!("{CLAIMS}{}/", volume.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_read_and_written_in_its_documented_form() {
        let stored = r#"{"id":"5e","server":"nbd","host":"node1","host_id":"a1","boot":"b2","names":["vm1"],
            "endpoints":["/run/cairn/vm1.sock"],"volume":7,"snapshot":null,"size":4096,"read_only":false,"session":17,
            "guests":[{"process":{"namespace":4,"pid":812,"started":99}},{"address":"10.0.0.5"},"unknown"],
            "baseline":null,"unflushed_since":null,"fence_key":"attach-fences/node1/c0.7","fence_revision":0,
            "is_lost":false}"#;
        let stored: serde_json::Value = serde_json::from_str(stored).unwrap();
        let claim: Claim = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(claim.key(), "claims/7/node1/5e");
        assert_eq!(claim.fence_keys(), ["attach-fences/node1/c0.7", "attach-fences/a1/c0.7"]);
        assert_eq!(serde_json::to_value(&claim).unwrap(), stored);
    }
}
