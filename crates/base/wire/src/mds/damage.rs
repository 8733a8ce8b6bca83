//! Lost data: finding it, naming it, and going on without it. See `docs/design/damage.md`.

use cairn_types::{ChunkId, CsId, Epoch, LayerId, VolumeId};
use serde::{Deserialize, Serialize};

/// Most runs of lost blocks that are recorded for one chunk. Beyond that the closest are merged.
pub const LOST_RUNS_MAX: usize = 1024;

/// A data volume and the index of one of its chunks.
pub type Place = (VolumeId, u64);

/// A request about damaged or lost data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum DamageRequest {
    /// A page of what is lost; answered by [`DamageReply::Lost`].
    List { from: Place },
    /// A chunk server has asked all reachable replicas for these blocks in vain.
    Unreadable {
        cs: CsId,
        /// Drawn at each start.
        boot: u64,
        blocks: UnreadableBlocks,
    },
    /// The holder has compared the replicas after a writer that did not give its lease back.
    Reconciled {
        volume: VolumeId,
        /// The epoch of the sender's lease.
        epoch: Epoch,
    },
    /// Replaces a chunk whose servers were all removed by one in which every block is lost until it is written.
    /// Answered by [`super::MdsReply::Chunks`].
    Refill {
        volume: VolumeId,
        /// The epoch of the sender's lease.
        epoch: Epoch,
        /// The index of the chunk in the volume.
        index: u64,
    },
    /// Lost blocks of a chunk are to be taken from an older replica, although they may have been written since.
    AcceptOlder { place: Place },
    /// The store of a stopped server has lost writes. It leaves the replica sets that have another current replica, a
    /// page at a time, and is rejected until [`DamageRequest::Readmit`]. Answered by [`DamageReply::Salvaged`].
    Salvage { cs: CsId, from: Place },
    /// Ends a salvage: the next start of the server is admitted, whatever its log.
    Readmit { cs: CsId },
}

impl DamageRequest {
    /// True when the call changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self, Self::List { .. })
    }
}

/// Blocks that a replica could not get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct UnreadableBlocks {
    pub chunk: ChunkId,
    /// First block and count, ascending; at most [`LOST_RUNS_MAX`].
    pub runs: Vec<(u32, u32)>,
    /// The servers that were asked.
    pub sources: Vec<CsId>,
    /// The replica is being brought up to date, and has data there that may be outdated.
    pub has_older: bool,
}

/// Why data is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossCause {
    /// The blocks are damaged in every reachable replica.
    Damaged,
    /// Every server with a current replica was removed.
    Removed,
    /// A stripe group has too few intact shards. Which bytes of the layer that concerns is not known.
    Shards,
}

/// What is lost in one chunk or stripe group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Loss {
    /// Where it is stored.
    pub place: Place,
    /// The block volume, file or pack that it belongs to.
    pub owner: VolumeId,
    /// The name of a block volume or of its snapshot; empty for a file or pack.
    pub name: String,
    /// Its layer, if it has layers.
    pub layer: Option<LayerId>,
    /// That layer is erasure-coded.
    pub is_sealed: bool,
    /// It is in a layer that no longer changes. The layers above read it unless they have written there.
    pub is_frozen: bool,
    /// Other volumes and files that have such layers.
    pub clones: Vec<VolumeId>,
    /// Offset and length in bytes.
    pub ranges: Vec<(u64, u64)>,
    pub cause: LossCause,
    /// A server that has data there which may be outdated.
    pub older: Option<CsId>,
}

/// The answer to a [`DamageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DamageReply {
    /// A page of what is lost. It may be empty although more follows.
    Lost {
        /// In the order of their places.
        losses: Vec<Loss>,
        /// Where to go on.
        next: Option<Place>,
    },
    /// A page of a salvage.
    Salvaged {
        /// Replicas that left their sets, and will be brought up to date.
        outdated: u64,
        /// The volumes and files for which the server has the only current replica of a chunk, in words.
        alone: Vec<String>,
        /// Where to go on.
        next: Option<Place>,
    },
}
