//! Layers: the requests behind snapshots and clones. Design: `docs/design/layers.md`.

use super::arrivals::{ArrivalInfo, ArrivalRequest, Route};
use super::catalog::Limits;
use super::file_layers::{FileLayerRequest, FileLayers};
use super::stripes::{Encoding, SealedInfo};
use super::{ChunkEntry, MdsError};
use cairn_types::{ClientId, Epoch, GlobalId, LayerId, VolumeId};
use serde::{Deserialize, Serialize};

/// Largest volume that can have layers: 1 PiB.
pub const LAYERED_SIZE_MAX: u64 = 1 << 50;
/// Byte offset, in the data volume of a layer, of its header block. The whiteout bitmap follows it.
pub const LAYER_HEADER_OFFSET: u64 = 1 << 56;
/// Blocks that one page of the index of a sealed layer covers: 64 MiB.
pub const INDEX_PAGE_SPAN: u64 = 16_384;
/// Most layers in one chain.
pub const CHAIN_DEPTH_MAX: usize = 1000;
/// Longest name of a snapshot, in bytes.
const SNAPSHOT_NAME_MAX: usize = 200;
/// Most volumes in one group snapshot.
pub const CUT_MEMBERS_MAX: usize = 64;

/// Random bytes, repeated to fill a block, that stand for a block of zeros in a layer with a parent.
pub type Marker = [u8; 32];

/// The state of a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerState {
    /// Takes the writes of its volume.
    Head,
    /// Was the head; frozen once its lease is released cleanly.
    Closing,
    /// Its content never changes. It is read without a lease.
    Frozen,
    /// Is being filled from a stream.
    Receiving,
    /// Its content never changes, but is in part still at a source.
    Arriving {
        /// The bytes below it are stored.
        cursor: u64,
    },
}

impl LayerState {
    /// True when the layer always reads the same, and is read without a lease.
    pub fn is_fixed(self) -> bool {
        matches!(self, Self::Frozen | Self::Arriving { .. })
    }

    /// The cursor of an arriving layer.
    pub fn cursor(self) -> Option<u64> {
        if let Self::Arriving { cursor } = self { Some(cursor) } else { None }
    }
}

/// What makes a layer a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotLabel {
    /// Unique within its volume.
    pub name: String,
    /// Identifies the content; a received snapshot keeps the id of its source.
    pub id: GlobalId,
    /// Wall-clock time in nanoseconds since 1970.
    pub created_ns: u64,
}

/// Refuses a name that no snapshot can have.
///
/// # Errors
/// [`MdsError::Invalid`].
pub fn check_snapshot_name(name: &str) -> Result<(), MdsError> {
    let is_forbidden = |c: char| c.is_control() || matches!(c, '/' | '@');
    if name.is_empty() || name.len() > SNAPSHOT_NAME_MAX || name.contains(is_forbidden) || name.trim() != name {
        return Err(MdsError::Invalid(format!(
            "a snapshot name has 1 to {SNAPSHOT_NAME_MAX} bytes, no `/` or `@`, no control characters and no space \
             at either end"
        )));
    }
    Ok(())
}

/// One layer in the chain of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct LayerInfo {
    /// Its id; zero for the implicit layer of a plain volume.
    pub layer: LayerId,
    /// The volume that stores its blocks. A merge replaces it.
    pub data: VolumeId,
    /// The last epoch granted for `data`. Whoever changes the stored blocks has a higher one.
    pub epoch: Epoch,
    /// Whether any session holds a lease on `data`.
    pub held: bool,
    /// Whether the last writer of `data` released it cleanly.
    pub clean: bool,
    /// The block volume it belongs to.
    pub volume: VolumeId,
    /// The layer below this one.
    pub parent: Option<LayerId>,
    pub state: LayerState,
    /// Size in bytes. Beyond it the layer reads as zeros.
    pub size: u64,
    /// The largest size that it or an ancestor ever had.
    pub span: u64,
    /// Present for a snapshot.
    pub snapshot: Option<SnapshotLabel>,
    /// Present when its blocks are in stripe groups; `data` then holds their index.
    pub sealed: Option<SealedInfo>,
    /// Set if it is plain, and in the chain of an encrypted clone. It travels in [`LayerReply::ChainOverPlain`].
    #[serde(skip)]
    pub plain_origin: Option<PlainOrigin>,
}

/// How a plain layer is read through an encrypted clone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlainOrigin {
    /// The marker of the layer.
    pub marker: Marker,
    /// The encryption of the clone.
    pub encryption: super::encryption::Encryption,
}

/// A cut that waits for the holder of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct PendingCut {
    pub cut: u64,
    /// The id that the present head will have as a frozen layer.
    pub layer: LayerId,
    /// The data volume of the next head, and its layer id.
    pub next: VolumeId,
    /// The marker of the chain.
    pub marker: Marker,
    /// It is of a group in which a holder has not sent [`LayerRequest::CutPrepared`] yet, so nobody pauses.
    pub is_preparing: bool,
}

/// A layer and its ancestors, with all else that is needed to serve them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    /// Newest first; never empty.
    pub layers: Vec<LayerInfo>,
    /// Absent for a plain volume.
    pub marker: Option<Marker>,
    /// Chunk size of every layer, in bytes.
    pub chunk_size: u64,
    /// Limits of the volume.
    pub limits: Limits,
    /// A cut that waits for the holder of the head.
    pub cut: Option<PendingCut>,
    /// How the frozen layers of the volume are sealed.
    pub encoding: Option<Encoding>,
}

/// Where a chain starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum ChainOf {
    /// At the head of a volume.
    Volume(VolumeId),
    Layer(LayerId),
}

/// A snapshot as users see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct SnapshotInfo {
    pub layer: LayerId,
    /// Name, id and creation time.
    pub label: SnapshotLabel,
    pub volume: VolumeId,
    /// Name of its volume.
    pub volume_name: String,
    /// The size in bytes.
    pub size: u64,
    /// The nearest snapshot below it.
    pub parent: Option<LayerId>,
    /// False while its last writes are being flushed.
    pub frozen: bool,
}

/// How far a cut has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutStatus {
    /// Not finished. Lists the unfinished volumes with the holder of their exclusive lease.
    Waiting(Vec<(VolumeId, Option<ClientId>)>),
    /// The new heads are in place. To [`LayerRequest::CutPoll`]: and these layers are frozen.
    Done(Vec<LayerId>),
    /// Nothing was changed, for this reason.
    Aborted(String),
}

/// Requests about layers. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerRequest {
    /// The reply is [`LayerReply::Chain`] or [`LayerReply::ChainWithQos`].
    Chain(ChainOf),
    /// Children of a layer with ids above `after`; answered by [`LayerReply::Layers`], empty at the end.
    Children {
        layer: LayerId,
        after: LayerId,
    },
    /// Chunk map of a data volume from `index` on; answered by [`LayerReply::Map`].
    Map {
        data: VolumeId,
        epoch: Epoch,
        index: u64,
        limit: u32,
    },
    /// Answered by [`LayerReply::Snapshots`] with one entry.
    SnapshotGet {
        volume: VolumeId,
        name: String,
    },
    /// Snapshots of one volume or of all, by volume id and name; answered by [`LayerReply::Snapshots`].
    SnapshotList {
        volume: Option<VolumeId>,
        after: Option<(VolumeId, String)>,
        limit: u32,
    },
    /// As [`super::MdsRequest::LeaseAcquire`], from a caller that understands layers.
    Acquire {
        data: VolumeId,
        mode: super::LeaseMode,
    },
    /// Asks the holders of volumes to freeze their heads at one instant, under these snapshot names. `marker` is for
    /// volumes that have none yet. Answered by [`LayerReply::CutBegun`], or [`LayerReply::Busy`] during another cut.
    CutBegin {
        members: Vec<(VolumeId, Option<String>)>,
        marker: Marker,
    },
    /// Reminds the holders; answered by [`LayerReply::Cut`].
    CutPoll {
        cut: u64,
    },
    /// The holder of `epoch` has no write in flight and starts none until the cut is decided; answered by
    /// [`LayerReply::Cut`].
    CutReady {
        volume: VolumeId,
        next: VolumeId,
        epoch: Epoch,
    },
    /// Abandons a cut unless its heads were switched already.
    CutAbort {
        cut: u64,
        reason: String,
    },
    /// The requester needs the cut no longer; aborts it if it is still pending.
    CutEnd {
        cut: u64,
    },
    SnapshotRename {
        layer: LayerId,
        name: String,
    },
    /// Removes the name of a snapshot; its layer is dropped or merged when nothing else needs it.
    SnapshotDelete {
        layer: LayerId,
    },
    /// Replaces the head of the snapshot's volume with an empty one over the snapshot.
    Rollback {
        layer: LayerId,
    },
    /// Queues the jobs that detach a clone from its origin and merge unnamed layers; answered by [`LayerReply::Jobs`].
    Flatten {
        volume: VolumeId,
    },
    /// The owner of `job` has copied `child` (data volume and epoch) into its parent, which it released at `epoch`.
    MergeCommit {
        job: u64,
        child: (VolumeId, Epoch),
        epoch: Epoch,
    },
    /// The owner of `job` has copied the ancestors of `layer` into it, and released it at `epoch`.
    Detach {
        job: u64,
        layer: LayerId,
        epoch: Epoch,
    },
    /// Makes a layer that lasts as long as the caller's session: over `base`, or the root of a new volume. Answered by
    /// [`LayerReply::Layers`] with one entry.
    ReceiveBegin {
        base: Option<LayerId>,
        size: u64,
        marker: Marker,
    },
    /// Makes that layer a snapshot of `size` bytes with an empty head over it. `volume_name` names a new volume. An
    /// existing one loses its head, which must still have the data volume and epoch of `head`, if given.
    ReceiveCommit {
        layer: LayerId,
        size: u64,
        label: SnapshotLabel,
        volume_name: String,
        head: Option<(VolumeId, Epoch)>,
    },
    /// Drops a layer that is being received.
    ReceiveAbort {
        layer: LayerId,
    },
    /// The holder of a volume in a group has opened the next head, and could pause now.
    CutPrepared {
        volume: VolumeId,
        next: VolumeId,
    },
    /// A request about a file.
    File(FileLayerRequest),
    /// As `Acquire`, but it leaves the [`Continuity`] as it is. The holder sends `BeginWrites` before it writes.
    AcquireQuietly {
        data: VolumeId,
        mode: super::LeaseMode,
    },
    /// The holder of a block volume is about to write. With `resumes`, it does so only if that still is the
    /// [`Continuity::writer`], and leaves that as it is. The reply has the continuity from then on.
    BeginWrites {
        volume: VolumeId,
        resumes: Option<u64>,
    },
    /// The continuity of a block volume.
    Continuity {
        volume: VolumeId,
    },
    /// As [`super::MdsRequest::ChunkAllocate`] for a write that may use the reserve, so also on servers that are full.
    AllocateReserved {
        data: VolumeId,
        epoch: Epoch,
        index: u64,
    },
    /// The holder of a volume has discarded data or lacks space. If the cluster is nearly full, the unnamed layer below
    /// the head is merged although the volume is in use.
    Reclaim {
        volume: VolumeId,
    },
    /// The reply is [`LayerReply::LiveMerge`].
    LiveMergeGet {
        volume: VolumeId,
    },
    /// The holder of a block volume has copied its head into the parent. It holds both data volumes at these epochs,
    /// and goes on with that of the parent as the head.
    LiveMergeCommit {
        volume: VolumeId,
        head: (VolumeId, Epoch),
        parent: (VolumeId, Epoch),
    },
    /// Some of the chains with [`CHAIN_DEPTH_LONG`] layers or more; answered by [`LayerReply::LongChains`].
    LongChains,
    /// A request about an arriving layer.
    Arrival(ArrivalRequest),
}

/// A chain with this many layers is reported, because it comes near [`CHAIN_DEPTH_MAX`].
pub const CHAIN_DEPTH_LONG: usize = CHAIN_DEPTH_MAX * 4 / 5;

/// A chain with [`CHAIN_DEPTH_LONG`] layers or more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongChain {
    /// The block volume or file that has it.
    pub volume: VolumeId,
    /// The name of the volume, or `file` and its inode.
    pub name: String,
    /// The number of layers, with the head and those of its origins.
    pub depth: u32,
}

/// Whether the holder of a volume may merge its head with the layer below. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum LiveMerge {
    /// That layer is sealed or still needed, or this is not a block volume with a writer.
    Impossible,
    /// Not before a job or a cut has ended.
    Busy,
    Allowed,
    /// It may, and a job waits for it.
    Wanted,
}

/// Tells whether the content of a block volume may have changed since a client held it. Both numbers are log indexes,
/// or zero. Snapshots, seals and merges change neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Continuity {
    /// When the last writer took the volume, or it was rolled back, replaced or shrunk. Writers compare this.
    pub writer: u64,
    /// The same, or when that writer last resumed. Readers compare this.
    pub content: u64,
}

/// Replies to [`LayerRequest`]. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum LayerReply {
    Chain(Box<Chain>),
    Layers(Vec<LayerInfo>),
    /// Map entries; none when the data volume is gone or has another epoch, so that the chain must be read again.
    Map(Option<Vec<ChunkEntry>>),
    /// Snapshots, and whether they are the last ones.
    Snapshots(Vec<SnapshotInfo>, bool),
    /// The id of a new cut.
    CutBegun(u64),
    /// Another cut is pending on one of the volumes.
    Busy,
    /// The state of a cut.
    Cut(CutStatus),
    /// The ids of the jobs.
    Jobs(Vec<u64>),
    /// The layers of a file.
    File(FileLayers),
    /// The continuity of a volume.
    Continuity(Continuity),
    /// Whether the holder of a volume may merge its head.
    LiveMerge(LiveMerge),
    /// A few long chains, the longest first.
    LongChains(Vec<LongChain>),
    /// In place of `Chain` for a block volume with further limits.
    ChainWithQos(Box<Chain>, super::qos::Qos),
    /// Whether a file has appends that its size lacks.
    HasAppends(bool),
    Arrivals(Vec<ArrivalInfo>),
    /// None when the layer does not arrive any more.
    Route(Option<Route>),
    /// The chain of an encrypted clone. Its layers from the position `plain_from` on are plain, and have this marker.
    ChainOverPlain {
        chain: Box<Chain>,
        qos: super::qos::Qos,
        plain_from: u32,
        marker: Marker,
    },
}

impl Chain {
    /// The chain of a [`LayerReply::ChainOverPlain`].
    #[must_use]
    pub fn over_plain(mut self, plain_from: u32, marker: Marker) -> Self {
        let encryption = self.marker.and_then(|own| super::encryption::Encryption::of_marker(&own));
        for layer in self.layers.iter_mut().skip(plain_from as usize) {
            layer.plain_origin = encryption.map(|encryption| PlainOrigin { marker, encryption });
        }
        self
    }
}

/// The start of the keys by which readers keep their place while they step aside for a snapshot of a volume.
pub fn readers_prefix(volume: VolumeId) -> String {
    format!("volume-reader/{}/", volume.0)
}

impl LayerRequest {
    /// True when the request changes nothing.
    pub fn is_read(&self) -> bool {
        use LayerRequest::*;
        matches!(self, Chain(_) | Children { .. } | Map { .. } | SnapshotGet { .. } | SnapshotList { .. })
            || matches!(self, File(FileLayerRequest::Get { .. } | FileLayerRequest::HasAppends { .. }))
            || matches!(self, Continuity { .. } | LiveMergeGet { .. } | LongChains)
            || matches!(self, Arrival(ArrivalRequest::List { .. } | ArrivalRequest::Route { .. }))
    }
}
