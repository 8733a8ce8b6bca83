//! Requests about files that have layers. Design: `docs/design/file-layers.md`.

use super::encryption::Encryption;
use cairn_types::{Epoch, InodeId, LayerId, VolumeId};
use serde::{Deserialize, Serialize};

/// Files with fewer bytes are not erasure-coded.
pub const SEALED_FILE_SIZE_MIN: u64 = 4 << 20;

/// What a client needs to know to open a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct FileLayers {
    /// The data volume of its head; absent for a plain file.
    pub head: Option<VolumeId>,
    /// Whether a cut waits for its holder.
    pub has_cut: bool,
    pub encryption: Option<Encryption>,
    /// Its size in bytes.
    pub size: u64,
    /// The size of its head. Everything beyond reads as zeros, and cannot be written.
    pub capacity: u64,
    /// The same as [`super::LeaseGrant::remains`].
    pub remains: bool,
}

/// What a clone is built on. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloneBasis {
    /// Nothing: the source is not a regular file.
    Nothing,
    /// What lies below the source's head, which has this data volume and was empty at this epoch.
    BelowHead(VolumeId, Epoch),
    /// This layer, frozen by a cut that has not ended.
    Cut(LayerId),
}

/// Requests about the layers of files. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileLayerRequest {
    /// The reply is [`super::layers::LayerReply::File`].
    Get { file: VolumeId },
    /// The exclusive holder is about to write up to `end`. A plain file with a pending cut gets its first layer.
    /// Answered by [`super::layers::LayerReply::File`].
    Reserve { file: VolumeId, end: u64 },
    /// Creates a copy of an inode. That of a directory is empty. Answered by [`super::MdsReply::Attr`], or by
    /// [`super::layers::LayerReply::Busy`] when the basis does not hold any more.
    Clone { source: InodeId, parent: InodeId, name: Vec<u8>, basis: CloneBasis },
    /// Whether the data past the end of a file is its own, from a writer that died. A clone's may be inherited.
    /// Answered by [`super::layers::LayerReply::HasAppends`].
    HasAppends { file: VolumeId },
}
