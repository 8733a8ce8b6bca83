//! The volumes and snapshots that peers may attach. Format: `docs/formats/bridge.md`.

use crate::tracked;
use cairn_service::Record;
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};

pub const PREFIX: &str = "bridge/export/";

/// The permission of one peer to attach one volume or snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    pub peer: String,
    pub global_id: String,
    pub name: String,
    pub volume: u64,
    pub layer: Option<u64>,
    pub read_only: bool,
    /// It lasts only while the volume moves to that peer.
    pub is_for_move: bool,
}

impl Record for Export {}

pub fn key(peer: &str, global_id: &str) -> String {
    format!("{PREFIX}{peer}/{global_id}")
}

impl Export {
    pub fn of(volume: &tracked::Tracked, peer: &str, read_only: bool) -> Self {
        let peer = peer.to_owned();
        let global_id = volume.global_id.clone();
        let name = volume.name.clone();
        Self { peer, global_id, name, volume: volume.volume, layer: None, read_only, is_for_move: false }
    }

    pub fn key(&self) -> String {
        key(&self.peer, &self.global_id)
    }

    pub fn chain_of(&self) -> ChainOf {
        self.layer.map_or(ChainOf::Volume(VolumeId(self.volume)), |layer| ChainOf::Layer(LayerId(layer)))
    }
}
