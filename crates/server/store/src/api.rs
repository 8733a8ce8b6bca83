//! Requests, replies, errors, notices and options of the store.

use crate::index_page::IndexRequest;
use crate::layout::SLOT_U64;
use crate::layout::superblock::SuperblockError;
use cairn_env::{Buf, DiskError, DiskRequest};
use cairn_env::{Bufs, Checksums};
use cairn_types::{ChunkId, ChunkVersion, ClusterId, Epoch, HostId, LayerId, Sequence, VolumeId};
use smallvec::SmallVec;

/// Most blocks of one [`StoreRequest::Write`] or [`StoreRequest::Read`]: 1 MiB.
pub const REQUEST_BLOCKS_MAX: u32 = 256;
/// The `work` of [`StoreReply::Scrubbed`] for visiting a leaf is its mapped blocks divided by this.
pub const LEAF_WORK_DIVISOR: u32 = 8;
/// Blocks between two checkpoints on an SSD: 1 GiB.
const LONG_CHAIN_BLOCKS_MAX: u64 = 262_144;
/// Deltas on an SSD. Opening reads them all.
const SOLID_STATE_DELTAS_MAX: u64 = 1 << 26;

#[derive(Clone, Debug)]
pub struct StoreConfig {
    pub cluster: ClusterId,
    /// The identity of the store. Generate a new one for each format, so that old group headers on the device do not
    /// match.
    pub store_uuid: [u8; 16],
}

/// Options that apply to one opening of the store.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Refuse the store of another cluster.
    pub cluster: Option<ClusterId>,
    /// Refuse a store with another uuid.
    pub store_uuid: Option<[u8; 16]>,
    /// The least memory for index leaves, changed ones and those of a running checkpoint included. Changes wait for a
    /// checkpoint when the leaves' memory is full of what is not on the disk yet.
    pub cache_bytes: u64,
    /// Memory of the whole store. Leaves get what the bitmaps and the chunk table leave, and at least `cache_bytes`.
    pub memory_bytes_max: u64,
    /// Chunks whose leaf pointers stay in memory when they are not in use.
    pub open_chunks_max: u64,
    /// Changed leaves that start a checkpoint; twice as many make writes wait for it.
    pub dirty_leaves_max: u64,
    /// Groups since the last checkpoint that start one; twice as many make writes wait for it. Bounds recovery.
    pub chain_groups_max: u64,
    /// Blocks written since the last checkpoint that start one.
    pub chain_blocks_max: u64,
    /// Records of the delta logs. The size, the memory and the free space of the store may allow fewer.
    pub deltas_max: u64,
    /// Groups in flight: more overlap device latency, fewer make larger groups.
    pub groups_in_flight_max: usize,
    /// Writes of a checkpoint in flight: enough to keep the device busy, few enough to let groups through.
    pub checkpoint_writes_max: usize,
    /// Slots in those writes. It also bounds the pages that one turn serializes.
    pub checkpoint_slots_max: usize,
    /// The disk seeks, or may. Scrubs read leaves ahead, and compaction reads one run at a time.
    pub is_rotational: bool,
    /// Overwritten blocks return to their slots. The owner must call [`Store::keep_order`](crate::Store::keep_order).
    pub keeps_homes: bool,
    /// The size of a faster device that keeps a copy of the index, or zero. It needs no formatting.
    pub index_copy_bytes: u64,
}

impl StoreOptions {
    /// Virtual disks also claim to rotate, but only a slow disk gets an SSD beside it.
    pub(crate) fn has_dense_log(&self) -> bool {
        self.is_rotational && self.index_copy_bytes > 0
    }

    /// Longer intervals between checkpoints, for a device of `device_size` bytes that does not seek. Each page is then
    /// written for more changes, and a crash leaves more to replay. A full leaf cache ends an interval sooner.
    pub fn for_solid_state(self, device_size: u64) -> Self {
        let slots = device_size / SLOT_U64;
        // What an interval overwrites stays in quarantine, so it keeps to the working space of 1/32.
        let blocks = (slots / 32).min(LONG_CHAIN_BLOCKS_MAX);
        Self {
            dirty_leaves_max: self.dirty_leaves_max.max(blocks),
            chain_groups_max: self.chain_groups_max.max(blocks / 4),
            chain_blocks_max: self.chain_blocks_max.max(blocks),
            deltas_max: SOLID_STATE_DELTAS_MAX,
            checkpoint_writes_max: 32,
            is_rotational: false,
            keeps_homes: false,
            ..self
        }
    }
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            cluster: None,
            store_uuid: None,
            cache_bytes: 28 << 20,
            memory_bytes_max: 0,
            open_chunks_max: 8192,
            dirty_leaves_max: 8192,
            chain_groups_max: 8192,
            chain_blocks_max: 65_536,
            deltas_max: 262_144,
            groups_in_flight_max: 3,
            checkpoint_writes_max: 4,
            checkpoint_slots_max: 256,
            is_rotational: true,
            keeps_homes: false,
            index_copy_bytes: 0,
        }
    }
}

/// One request. The token given to `submit` comes back with the answer.
#[derive(Clone, Debug)]
pub enum StoreRequest {
    /// Makes an empty chunk. Durable when answered.
    CreateChunk {
        /// The id must never have been used.
        chunk: ChunkId,
        volume: VolumeId,
        layer: LayerId,
        /// Its place in the layer.
        index: u64,
        /// Blocks it spans, at most [`CHUNK_BLOCKS_MAX`](crate::CHUNK_BLOCKS_MAX).
        block_count: u32,
        version: ChunkVersion,
        /// Opaque map fragment, at most [`TAG_BYTES_MAX`](crate::TAG_BYTES_MAX) bytes.
        tag: Vec<u8>,
    },
    /// Removes a chunk and everything in it. Durable when answered.
    DeleteChunk { chunk: ChunkId },
    /// Sets the version of a chunk and of the blocks of its unsettled tail. Durable when answered.
    SetVersion { chunk: ChunkId, version: ChunkVersion },
    /// Replaces the tag of a chunk. Durable when answered.
    SetTag { chunk: ChunkId, tag: Vec<u8> },
    /// Removes a chunk's blocks from the unsettled tail without changing them, before the replica is rebuilt. Durable
    /// when answered.
    ForgetTail { chunk: ChunkId },
    /// Raises the lowest epoch that may write to a volume. Writes of a lower epoch that are not in the log yet fail
    /// from now on. Durable when answered.
    Fence { volume: VolumeId, epoch: Epoch },
    /// Forgets fence and settled mark of a deleted volume. Durable when answered.
    ForgetVolume {
        /// The volume; must have no chunks here.
        volume: VolumeId,
    },
    /// Writes whole blocks. Sequence zero marks a repair: it does not enter the unsettled tail.
    Write {
        chunk: ChunkId,
        version: ChunkVersion,
        epoch: Epoch,
        sequence: Sequence,
        first_block: u32,
        /// CRC-64 of each block; the caller has verified them.
        checksums: Checksums,
        /// `checksums.len()` blocks, at most [`REQUEST_BLOCKS_MAX`].
        data: Buf,
        /// Durable before the answer.
        durable: bool,
        /// The write comes from another replica, so its epoch may be below the fence.
        copied: bool,
    },
    /// Frees blocks. They read as zeros, and their version stays known.
    Unmap {
        chunk: ChunkId,
        version: ChunkVersion,
        epoch: Epoch,
        sequence: Sequence,
        first_block: u32,
        /// Blocks, any number within the chunk.
        block_count: u32,
        /// Durable before the answer.
        durable: bool,
        /// The unmap comes from another replica, so its epoch may be below the fence.
        copied: bool,
    },
    /// Declares a block lost, because no replica can supply it. Reads give [`StoreError::Corrupt`] until it is written.
    /// If the block here has the given checksum, it is kept instead.
    GiveUp {
        chunk: ChunkId,
        version: ChunkVersion,
        /// Epoch of the unsettled write that is lost.
        epoch: Epoch,
        /// The sequence of that write, or zero if it is settled. The tail records one less, so that earlier writes are
        /// ignored and the lost one is accepted if it is resent.
        sequence: Sequence,
        block: u32,
        /// CRC-64 of the content; zero if it is unknown.
        checksum: u64,
    },
    /// Reads blocks and verifies their checksums.
    Read {
        chunk: ChunkId,
        first_block: u32,
        /// Blocks, at most [`REQUEST_BLOCKS_MAX`].
        block_count: u32,
    },
    /// As [`StoreRequest::Read`], for a rebuild: the answer also names the unsettled write of each block.
    ReadLabelled {
        chunk: ChunkId,
        first_block: u32,
        /// Blocks, at most [`REQUEST_BLOCKS_MAX`].
        block_count: u32,
    },
    /// Makes everything answered before durable.
    Flush,
    /// Writes of `volume` up to this mark are durable on all replicas: they leave the tail. Answered at once, though a
    /// long tail takes some turns to shrink. After a crash it may be longer again.
    Settle { volume: VolumeId, epoch: Epoch, sequence: Sequence },
    /// Lists blocks whose version is higher than `version`, mapped or not.
    ChangedSince {
        chunk: ChunkId,
        /// Versions up to this one are not listed.
        version: ChunkVersion,
        from_block: u32,
        /// Most ranges to return.
        limit: u32,
    },
    /// Reads the mapped blocks of a range and compares checksums (scrub).
    Verify {
        chunk: ChunkId,
        from_block: u32,
        /// Blocks to look at, at most [`REQUEST_BLOCKS_MAX`].
        limit: u32,
    },
    /// Replaces the label, a few bytes that belong to the owner of the store. Durable when answered.
    SetLabel { label: [u8; crate::LABEL_BYTES] },
    /// Writes a checkpoint now: before a planned stop, so that the next start has nothing to replay.
    Checkpoint,
    /// Extends the store on a device that has grown. Durable when answered.
    Grow {
        /// The size that the device has durably, at least [`GROWTH_BYTES_MIN`](crate::GROWTH_BYTES_MIN) above the
        /// store's.
        device_size: u64,
    },
    /// A write or a creation that may take a share of the reserve when the store is full.
    Reserved(cairn_types::Reserve, Box<StoreRequest>),
    /// A write that says where its data should go.
    Placed(Placement, Box<StoreRequest>),
    /// Lists where the mapped blocks of one leaf are.
    Locate {
        chunk: ChunkId,
        /// The first block of the leaf.
        first_block: u32,
    },
    /// Takes one step of compaction, which moves at most 1 MiB, or joins the step in progress. Durable when answered.
    Compact,
    /// Verifies the next tree pages that have several copies, and repairs a damaged copy. One step at a time.
    ScrubMirrors,
    /// Takes a step of a pass over all blocks and leaves in the disk's order, one at a time. Damage causes notices. A
    /// step that examines a suspect block is answered as [`StoreRequest::Verify`] is.
    ScrubDisk { begins_pass: bool },
}

/// The preferred location of data. Without such space, any free slots are used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// Behind its group's header. This is the default for small writes.
    Log,
    /// Behind its header if the run there is long, and otherwise into extents. This is the default for large writes.
    LongRuns,
    /// Into long free runs, behind the last data that went there.
    Extents,
    /// Into short free runs.
    Holes,
    /// Into the slots from this one on, which the blocks had before they were overwritten.
    Home(u64),
}

/// Where a mapped block is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockLocation {
    /// Its number in the chunk.
    pub block: u32,
    /// Its place on the disk, in units of 4 KiB.
    pub slot: u64,
    /// The version of the chunk under which it was written.
    pub version: ChunkVersion,
}

impl StoreRequest {
    pub(crate) fn chunk(&self) -> Option<ChunkId> {
        match self {
            Self::CreateChunk { chunk, .. }
            | Self::DeleteChunk { chunk }
            | Self::SetVersion { chunk, .. }
            | Self::SetTag { chunk, .. }
            | Self::ForgetTail { chunk }
            | Self::Write { chunk, .. }
            | Self::Unmap { chunk, .. }
            | Self::GiveUp { chunk, .. }
            | Self::Read { chunk, .. }
            | Self::ReadLabelled { chunk, .. }
            | Self::ChangedSince { chunk, .. }
            | Self::Locate { chunk, .. }
            | Self::Verify { chunk, .. } => Some(*chunk),
            Self::Reserved(_, request) | Self::Placed(_, request) => request.chunk(),
            Self::Fence { .. }
            | Self::ForgetVolume { .. }
            | Self::Flush
            | Self::Settle { .. }
            | Self::SetLabel { .. }
            | Self::Checkpoint
            | Self::Compact
            | Self::ScrubMirrors
            | Self::ScrubDisk { .. }
            | Self::Grow { .. } => None,
        }
    }

    /// False for changes that need no leaf. Their callers rely on them to fail only if the whole store does.
    pub(crate) fn may_fail_alone(&self) -> bool {
        !matches!(self, Self::CreateChunk { .. } | Self::SetTag { .. } | Self::ForgetTail { .. })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreReply {
    /// A write or unmap is in the log.
    Written {
        /// Its log sequence number; a flush reports up to which one everything is durable.
        lsn: u64,
    },
    /// A change of metadata is done and durable (a settle: done).
    Done,
    Data(ReadData),
    /// Everything up to `lsn` is durable.
    Flushed {
        /// The highest durable log sequence number.
        lsn: u64,
    },
    Changed {
        /// In order, not overlapping.
        ranges: Vec<ChangedRange>,
        /// The first block of the next request; none at the end of the chunk.
        next: Option<u32>,
    },
    Verified {
        /// Blocks whose data or index entry is damaged, except those that were declared lost.
        bad: Vec<u32>,
        /// The first block of the next request; none at the end of the chunk.
        next: Option<u32>,
    },
    /// Answer to [`StoreRequest::Locate`], in the order of the blocks.
    Located(Vec<BlockLocation>),
    Scrubbed {
        /// What the step has cost, in blocks.
        work: u32,
        /// It was the last of its pass.
        has_ended: bool,
    },
    Compacted {
        /// Bytes of data that this step has moved.
        moved_bytes: u64,
        /// Nothing is left to do until more has been written.
        is_idle: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadData {
    /// The bytes in order, in one or more pieces of whole blocks.
    pub data: Bufs,
    /// CRC-64 of each block; unmapped blocks have that of zeros.
    pub checksums: Checksums,
    /// For each block whether it holds data.
    pub mapped: SmallVec<bool, 16>,
    /// The unsettled write of each block, or zeros for a settled one. Empty if all are settled, or labels were not
    /// requested.
    pub labels: Vec<(Epoch, Sequence)>,
}

/// Blocks with a version above the one asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedRange {
    pub first_block: u32,
    pub block_count: u32,
    /// False: the blocks were unmapped.
    pub mapped: bool,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("{chunk} is not on this store")]
    NoChunk { chunk: ChunkId },
    #[error("{chunk} exists already")]
    Exists { chunk: ChunkId },
    /// The request is invalid.
    #[error("invalid request: {what}")]
    Invalid { what: &'static str },
    /// No space left for data. Deletes, unmaps of data, fences and version changes still work.
    #[error("no space left on the store")]
    NoSpace,
    /// The volume is fenced above the epoch of the request.
    #[error("{volume} is fenced at {current}, the request carries {requested}")]
    StaleEpoch { volume: VolumeId, requested: Epoch, current: Epoch },
    /// Blocks are damaged here; another replica has them. Writing a block repairs it.
    #[error("{chunk} has {} damaged blocks, the first is {}", .blocks.len(), .blocks.first().copied().unwrap_or(0))]
    Corrupt { chunk: ChunkId, blocks: Vec<u32> },
    #[error("read from the device")]
    Io(#[source] DiskError),
    /// The store stopped after a failed write or flush and must be reopened (I12).
    #[error("the store has stopped: {what}")]
    Failed { what: String },
    #[error("the store is not open")]
    NotOpen,
}

/// Something an operator or the repair machinery should know; no request is waiting for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Blocks were found damaged: fetch them from another replica and write them.
    Corrupt {
        chunk: ChunkId,
        blocks: Vec<u32>,
    },
    ReadFailed(DiskError),
    /// One copy of a page is damaged, and is overwritten with the other. Nothing is lost.
    PageRepaired {
        structure: &'static str,
        offset: u64,
    },
    /// Both copies of a page are damaged. The store works, but does not open again until the page is replaced.
    PageLost {
        structure: &'static str,
        offset: u64,
    },
    /// Regions of the disk, the first at byte `offset`, do not hold what the index says. Their blocks are verified.
    RegionsDiffer {
        count: u64,
        offset: u64,
    },
    /// The first checkpoint of a newer format is durable.
    FormatChanged {
        version: u16,
    },
    /// The copy of the index is out of use until the store is opened again. Nothing is lost.
    IndexCopyFailed(DiskError),
    /// The store has stopped and answers everything with [`StoreError::Failed`].
    Stopped {
        what: String,
    },
}

/// What the store wants done. The caller empties it after every call.
#[derive(Default, Debug)]
pub struct StoreOutput {
    /// For the disk, in any order.
    pub disk: Vec<DiskRequest>,
    /// The requests in `disk` that concern the index, until its copy has seen them.
    pub(crate) index: Vec<IndexRequest>,
    /// For the device with the copy of the index. Completions go to [`crate::Store::index_copy_done`].
    pub index_copy: Vec<DiskRequest>,
    /// The result of each finished request, with its token.
    pub done: Vec<(u64, Result<StoreReply, StoreError>)>,
    /// Set once, when opening has ended.
    pub opened: Option<Result<OpenReport, OpenError>>,
    pub notices: Vec<Notice>,
}

impl StoreOutput {
    /// True when the caller has nothing to take.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.disk.is_empty()
            && self.index_copy.is_empty()
            && self.done.is_empty()
            && self.opened.is_none()
            && self.notices.is_empty()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenReport {
    pub cluster: ClusterId,
    pub store_uuid: [u8; 16],
    /// Checkpoint the store was opened from.
    pub generation: u64,
    /// Groups replayed on top of it.
    pub groups_replayed: u64,
    /// The highest log sequence number: that of this session's first group.
    pub lsn: u64,
    /// The highest log sequence number found: everything ever reported durable is at or below it.
    pub recovered_lsn: u64,
    pub chunks: u64,
    /// A group at the end of the log was incomplete and dropped: no flush had covered it.
    pub torn_tail: bool,
}

/// Why a store cannot be opened. `doctor` explains more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// No superblock: never formatted, or the wrong device.
    #[error("{}", not_a_store(.reason))]
    NotAStore {
        /// Why the first copy is invalid.
        #[source]
        reason: SuperblockError,
    },
    /// Both superblock copies of one checkpoint are damaged, so the newest state is unknown.
    #[error(
        "both superblock copies at byte {offset} and 1 MiB above are damaged; remove this server and let its data be rebuilt"
    )]
    SuperblockDamaged {
        /// Byte offset of the first copy.
        offset: u64,
    },
    /// Groups on disk were written after a newer checkpoint than any superblock knows: a superblock write was lost.
    #[error(
        "a superblock of generation {needed} is missing, the newest is {found}; the device loses writes: replace it"
    )]
    SuperblockLost {
        found: u64,
        /// Generation a group refers to.
        needed: u64,
    },
    #[error("the store belongs to cluster {found}, not {expected}")]
    WrongCluster { found: ClusterId, expected: ClusterId },
    /// Another store than the one asked for.
    #[error("another store is on this device (uuid {}, expected {})", HostId(*.found), HostId(*.expected))]
    WrongStore { found: [u8; 16], expected: [u8; 16] },
    /// The device is smaller than the store.
    #[error("the device has {device_bytes} bytes, the store needs {store_bytes}: it is another device, or truncated")]
    Truncated { device_bytes: u64, store_bytes: u64 },
    /// A metadata structure is damaged.
    #[error("{structure} at byte {offset} is damaged: {detail}; remove this server and let its data be rebuilt")]
    Damaged {
        structure: &'static str,
        /// Byte offset, zero when it has no single place.
        offset: u64,
        detail: String,
    },
    /// The log is damaged at a place that had been flushed: opening would lose acknowledged writes.
    #[error(
        "group {group} of the log at byte {offset} is damaged although it was flushed; remove this server and let its data be rebuilt"
    )]
    LogDamaged {
        group: u64,
        /// Where its header is.
        offset: u64,
    },
    #[error("device error while opening")]
    Io(#[source] DiskError),
    /// The device failed to write the first group of the session.
    #[error("the store stopped while opening: {what}")]
    Failed { what: String },
}

fn not_a_store(reason: &SuperblockError) -> String {
    if matches!(reason, SuperblockError::Version { .. }) {
        return format!("the store has {reason}; start the newer release that wrote it");
    }
    format!("no store on this device: {reason}; check the path, or format it")
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("{bytes} bytes are too few for a store, the minimum is 16 MiB")]
    TooSmall { bytes: u64 },
    #[error("{bytes} bytes are too many for a store, the maximum is 4 PiB")]
    TooLarge { bytes: u64 },
}

/// Sizes and counts, for metrics and placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Bytes that data and index may occupy.
    pub capacity_bytes: u64,
    /// Bytes they occupy. A delta counts as an overwrite until it is merged.
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// Bytes of mapped blocks.
    pub data_bytes: u64,
    pub chunks: u64,
    pub tail_entries: u64,
    /// Index leaves in memory.
    pub cached_leaves: u64,
    pub leaf_bytes: u64,
    /// The limit of [`leaf_bytes`](Self::leaf_bytes). The loads and changes of one turn may exceed it.
    pub leaf_bytes_max: u64,
    /// Times that a request has found a leaf in memory.
    pub leaf_hits: u64,
    /// Times that a request has waited for a leaf to be read.
    pub leaf_misses: u64,
    /// Times that a request has waited for a page of the chunk table to be read.
    pub page_misses: u64,
    /// Device reads of data for [`StoreRequest::Verify`].
    pub verify_reads: u64,
    /// Index entries that are not merged into their leaves yet.
    pub deltas: u64,
    /// Rounds that the sweep has made through the delta logs since the store was opened.
    pub sweep_rounds: u64,
    /// Format of the newest durable checkpoint.
    pub format_version: u16,
    /// The number of the newest durable checkpoint.
    pub generation: u64,
    /// Bytes of the device that the store spans.
    pub size_bytes: u64,
    /// Chunks whose leaf pointers are in memory.
    pub open_chunks: u64,
    /// The lowest [`StoreOptions::memory_bytes_max`] that the store can meet.
    pub memory_bytes_min: u64,
    /// Bytes that compaction has moved since the store was opened.
    pub compacted_bytes: u64,
    /// How far the current pass of compaction has come; none between passes.
    pub compaction_percent: Option<u8>,
    /// The share of the free space that large writes cannot use as long runs.
    pub free_fragmented_percent: u8,
    /// Bytes discarded since the store was opened.
    pub discarded_bytes: u64,
    /// The size of the copy of the index; zero if there is none, or it has failed.
    pub index_copy_bytes: u64,
    /// Times that a damaged or outdated page of that copy was replaced since the store was opened.
    pub index_copy_repairs: u64,
    /// Small writes since the store was opened whose blocks have not returned home.
    pub displaced_writes: u64,
}
