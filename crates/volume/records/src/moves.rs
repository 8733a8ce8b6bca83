//! The moves of volumes to other clusters. Format: `docs/formats/bridge.md`.

use cairn_service::Record;
use cairn_types::VolumeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The prefix of [`key`].
pub const PREFIX: &str = "bridge/move/";

/// How far a move has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MoveState {
    /// The volume is in this cluster, and its data is being sent.
    Copying,
    /// The volume is in the other cluster.
    Done,
    /// The volume has stayed in this cluster.
    Cancelled,
}

/// The last move of a volume out of this cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Move {
    /// The name of the volume.
    pub volume: String,
    /// Its id in this cluster.
    pub volume_id: u64,
    /// Its id in all clusters.
    pub global_id: String,
    /// The name of the destination.
    pub to: String,
    /// The fingerprint of the destination.
    pub fingerprint: String,
    /// Its state.
    pub state: MoveState,
    /// When it began, in nanoseconds since 1970.
    pub started_ns: u64,
    /// Most bytes per second; 0 for no limit.
    pub bandwidth_limit: u64,
    /// Bytes of the snapshots that have arrived.
    pub sent_bytes: u64,
    /// Why the last attempt failed. The move goes on trying.
    pub error: Option<String>,
}

impl Record for Move {}

/// The key of the [`Move`] of a volume.
pub fn key(volume: VolumeId) -> String {
    format!("{PREFIX}{}", volume.0)
}
