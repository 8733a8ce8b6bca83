//! The header block of a layer, from which `metadata recover` rebuilds chains. Layout: `docs/formats/layers.md`.

use crate::mds::layers::{LayerInfo, LayerState, Marker, SnapshotLabel};
use crate::mds::stripes::SealedInfo;
use cairn_stdx::checksum::crc64;
use cairn_types::{BLOCK_SIZE, Epoch, LayerId, VolumeId};
use serde::{Deserialize, Serialize};

/// Kind and format version.
const MAGIC: [u8; 8] = *b"CAIRNLY\x01";
/// Kind and format version of a [`StripeHeader`], and its byte offset in the block.
const STRIPE_MAGIC: [u8; 8] = *b"CAIRNST\x01";
const STRIPE_OFFSET: usize = BLOCK_SIZE / 2;

/// What a layer says about itself in its own data volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct LayerHeader {
    pub layer: LayerId,
    /// The block volume it belongs to.
    pub volume: VolumeId,
    /// The layer below this one.
    pub parent: Option<LayerId>,
    /// The marker of its chain.
    pub marker: Marker,
    /// The size in bytes.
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

    /// Encodes the header as one block.
    pub fn encode(&self) -> Vec<u8> {
        let mut block = frame(MAGIC, self);
        block.resize(BLOCK_SIZE, 0);
        block
    }

    /// Reads a block; none if it is not a header of a known version.
    pub fn decode(block: &[u8]) -> Option<Self> {
        unframe(MAGIC, block)
    }
}

/// The second half of a header block, written last by the job that filled the volume. Layout:
/// `docs/formats/erasure-coding.md`. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum StripeHeader {
    /// The data volume of a layer, written to replace an older one.
    Layer {
        /// The number of its chunks that hold data.
        chunks: u64,
        /// Present for a sealed layer.
        sealed: Option<SealedInfo>,
    },
    Shard {
        /// The data volume of its layer.
        data: VolumeId,
        /// The stripe group that the shard belongs to.
        group: u64,
        /// Its position in the group.
        position: u8,
    },
    /// As `Layer`, for a compressed layer.
    Compressed {
        chunks: u64,
        sealed: SealedInfo,
        /// The number of blocks that it expands to.
        plain_blocks: u64,
    },
    /// The layer has only the bytes below `cursor`. This one is written first, and removed last.
    Arriving { cursor: u64 },
}

impl StripeHeader {
    /// One block, with `layer` in its first half.
    pub fn encode(&self, layer: Option<&LayerHeader>) -> Vec<u8> {
        let mut block = layer.map_or(Vec::new(), |layer| frame(MAGIC, layer));
        assert!(block.len() <= STRIPE_OFFSET, "snapshot names are bounded");
        block.resize(STRIPE_OFFSET, 0);
        block.extend(frame(STRIPE_MAGIC, self));
        block.resize(BLOCK_SIZE, 0);
        block
    }

    /// Reads a block; none if it has no such header of a known version.
    pub fn decode(block: &[u8]) -> Option<Self> {
        unframe(STRIPE_MAGIC, block.get(STRIPE_OFFSET..)?)
    }
}

fn frame(magic: [u8; 8], header: &impl Serialize) -> Vec<u8> {
    let body = crate::encode(header);
    let length = u16::try_from(body.len()).expect("snapshot names are bounded");
    [&magic[..], &crc64(&body).to_le_bytes(), &length.to_le_bytes(), &body].concat()
}

fn unframe<T: serde::de::DeserializeOwned>(magic: [u8; 8], bytes: &[u8]) -> Option<T> {
    let (checksum, rest) = bytes.strip_prefix(&magic)?.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<2>()?;
    let body = rest.get(..usize::from(u16::from_le_bytes(*length)))?;
    (crc64(body).to_le_bytes() == *checksum).then(|| crate::decode("layer header", body).ok())?
}
