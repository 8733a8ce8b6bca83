//! The header block of a layer, from which `recover-metadata` rebuilds chains. Layout: `docs/formats/layers.md`.

use crate::mds::layers::{LayerInfo, LayerState, Marker, SnapshotLabel};
use cairn_stdx::checksum::crc64;
use cairn_types::{BLOCK_SIZE, Epoch, LayerId, VolumeId};
use serde::{Deserialize, Serialize};

/// Kind and format version.
const MAGIC: [u8; 8] = *b"CAIRNLY\x01";

/// What a layer says about itself in its own data volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerHeader {
    /// The layer.
    pub layer: LayerId,
    /// The block volume it belongs to.
    pub volume: VolumeId,
    /// The layer below.
    pub parent: Option<LayerId>,
    /// The marker of its chain.
    pub marker: Marker,
    /// Size in bytes.
    pub size: u64,
    /// The largest size that it or an ancestor ever had.
    pub span: u64,
    /// Whether it is the head of its volume.
    pub is_head: bool,
    /// Present for a snapshot.
    pub snapshot: Option<SnapshotLabel>,
    /// After a merge: the data volume that held this layer before, at the epoch that was copied, and the id of the
    /// layer it was copied into. If that volume has a later epoch, the merge was not committed.
    pub merged_from: Option<(VolumeId, Epoch, LayerId)>,
}

impl LayerHeader {
    /// The header of a layer as the metadata servers know it.
    pub fn of(info: &LayerInfo, marker: Marker) -> Self {
        Self {
            layer: info.layer,
            volume: info.volume,
            parent: info.parent,
            marker,
            size: info.size,
            span: info.span,
            is_head: info.state == LayerState::Head,
            snapshot: info.snapshot.clone(),
            merged_from: None,
        }
    }

    /// One block.
    pub fn encode(&self) -> Vec<u8> {
        let body = crate::encode(self);
        let length = u16::try_from(body.len()).expect("snapshot names are bounded");
        let mut block = [&MAGIC[..], &crc64(&body).to_le_bytes(), &length.to_le_bytes(), &body].concat();
        block.resize(BLOCK_SIZE, 0);
        block
    }

    /// Reads a block; none if it is not a header of a known version.
    pub fn decode(block: &[u8]) -> Option<Self> {
        let (checksum, rest) = block.strip_prefix(&MAGIC)?.split_first_chunk::<8>()?;
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let body = rest.get(..usize::from(u16::from_le_bytes(*length)))?;
        (crc64(body).to_le_bytes() == *checksum).then(|| crate::decode("layer header", body).ok())?
    }
}
