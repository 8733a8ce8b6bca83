//! Layers that are read while they arrive from a source. Design: `docs/design/arrivals.md`.

use super::layers::Marker;
use cairn_types::{ClientId, Epoch, LayerId, Level, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The level from which layers can arrive.
pub const ARRIVALS_LEVEL: Level = Level(7);
/// The change feed names this key when an arrival needs a filler, or has a new plan.
pub const ARRIVALS_KEY: &str = "arrival-queue";
/// Longest description of a source, in bytes.
pub const SOURCE_SIZE_MAX: usize = 8192;

/// What becomes of the blocks that the source does not give.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    /// The copy waits for them.
    #[default]
    Wait,
    /// Those that it reports as damaged become zeros.
    Salvage,
    /// The source is given up, and reads of the rest fail.
    Fail,
    /// The source is given up, and the layer ends without the rest.
    Drop,
}

/// What an operator decides about an arrival.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
#[serde(rename = "ArrivalPlan")]
pub struct Plan {
    /// Only fillers interpret it. It is empty if a recovery of the metadata did not find it.
    pub source: String,
    /// Most bytes per second of the copy; 0 for no limit.
    pub bandwidth_limit: u64,
    pub remedy: Remedy,
}

/// Where a filler answers reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
#[serde(rename = "ArrivalServer")]
pub struct Server {
    pub address: SocketAddr,
    /// Each read names it. Only those who may read the layer learn it.
    pub ticket: [u8; 16],
}

/// How far the copy has come, in bytes of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
#[serde(rename = "ArrivalProgress")]
pub struct Progress {
    pub done: u64,
    /// None until the source's extents are counted.
    pub total: Option<u64>,
    /// Bytes per second, lately.
    pub rate: u64,
}

/// The record of an arriving layer. Its cursor is in the layer's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Arrival {
    pub plan: Plan,
    /// The session that alone may lease the layer.
    pub filler: Option<ClientId>,
    pub server: Option<Server>,
    pub progress: Progress,
    /// Why the copy does not advance.
    pub error: Option<String>,
    pub created: Timestamp,
}

/// An arrival as fillers and operators see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct ArrivalInfo {
    pub layer: LayerId,
    pub volume: VolumeId,
    /// `VOLUME`, or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// The bytes below it have arrived.
    pub cursor: u64,
    pub size: u64,
    /// The volumes that have a layer on top of it.
    pub readers: Vec<VolumeId>,
    /// Without a filler whose session has ended.
    pub arrival: Arrival,
}

/// What a reader needs for the blocks that have not arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
#[serde(rename = "ArrivalRoute")]
pub struct Route {
    pub cursor: u64,
    pub marker: Marker,
    pub server: Option<Server>,
    /// See [`Remedy::Fail`].
    pub is_lost: bool,
}

/// Requests about arriving layers. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArrivalRequest {
    /// Makes an arriving layer over the snapshot `base`, or as the root of an empty volume, which gets `marker` if it
    /// has none. With a name the layer is a further snapshot. Without one it gets a new head, which replaces the
    /// volume's. Answered by [`super::layers::LayerReply::Layers`] with one entry.
    Begin { volume: VolumeId, base: Option<LayerId>, size: u64, marker: Marker, snapshot: Option<String>, plan: Plan },
    /// Answered by [`super::layers::LayerReply::Arrivals`], empty at the end.
    List { after: LayerId },
    /// Answered by [`super::layers::LayerReply::Route`].
    Route { layer: LayerId },
    /// Makes the caller the filler, if there is none and the plan is still this one.
    Claim { layer: LayerId, plan: Plan },
    /// The filler holds the layer at `epoch`, and all below `cursor` is durable.
    Report {
        layer: LayerId,
        epoch: Epoch,
        cursor: u64,
        server: Option<Server>,
        progress: Progress,
        error: Option<String>,
    },
    /// The filler leaves the arrival to others.
    Release { layer: LayerId, error: Option<String> },
    /// The filler has reported the end and released the layer at `epoch`. The layer becomes a frozen one.
    Finish { layer: LayerId, epoch: Epoch },
    /// Replaces the plan, which dismisses the filler.
    Direct { layer: LayerId, plan: Plan },
}
