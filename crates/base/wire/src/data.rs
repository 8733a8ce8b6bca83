//! The data path between a client and a chunk server (and between chunk servers, for repair): fixed layouts.
//!
//! A request is a [`DataHeader`], then for writes one CRC-64/NVME per block, then (as payload) the blocks. An answer is
//! a [`DataReplyHeader`], then for reads one checksum per block, then the blocks; when every block read is a hole the
//! flag [`FLAG_ZERO`] stands instead of checksums and payload. An answer [`DataStatus::Corrupt`] has no payload; to a
//! read with [`FLAG_REPAIR`] it says of the bad block which checksum and label its content has.

use crate::Prefix;
use cairn_env::Checksums;
use cairn_types::{BLOCK_SIZE, ChunkId, ChunkVersion, Duration, Epoch, Instant, Reserve, Sequence, VolumeId};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Most blocks in one data request: 1 MiB.
pub const DATA_BLOCKS_MAX: u32 = 256;
const _: () = assert!(DATA_BLOCKS_MAX as usize * BLOCK_SIZE <= crate::frame::FRAME_PAYLOAD_MAX);

/// Most requests without an answer on one link: a client sends no more, and a chunk server cuts off who does.
pub const LINK_WINDOW: usize = 256;

/// Durable before the answer (force unit access).
pub const FLAG_DURABLE: u8 = 1;
/// On a reply to a read: every block is a hole, nothing follows.
pub const FLAG_ZERO: u8 = 2;
/// On a read: the reply is to give its time in the store. A server of release 0.6.0 ignores it.
pub const FLAG_TIMED: u8 = 2;
/// On a read by a chunk server that rebuilds a copy: no lease, only the version is checked.
pub const FLAG_REPAIR: u8 = 4;

/// On a reply to a read with [`FLAG_REPAIR`]: behind the checksums stand epoch and sequence of the unsettled write that
/// each block comes from, zeros where it is settled.
pub const FLAG_LABELS: u8 = 8;

/// On a read of a frozen layer: no lease. It is refused if the server was fenced above `epoch`, and the replica may be
/// at any version from `sequence` to `version`.
pub const FLAG_FROZEN: u8 = 16;

/// On a reply: a healthy hard disk is returning blocks home, so the time of this answer says nothing about the server.
pub const FLAG_CATCHING_UP: u8 = 32;

/// The flags of a write from this bit on are the number of its [`Reserve`].
const RESERVE_SHIFT: u8 = 5;

/// The flags that let a write use the reserve.
pub const fn reserve_flags(reserve: Reserve) -> u8 {
    (reserve as u8) << RESERVE_SHIFT
}

/// Detail of [`DataStatus::Corrupt`] when the disk cannot read one of several blocks and does not say which: whoever
/// wants to know asks for less at a time.
pub const BLOCK_UNKNOWN: u64 = u64::MAX;

/// What a data request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum DataOp {
    Read = 1,
    Write = 2,
    /// Unmaps blocks: they read as zeros and their space returns. Discard and write-zeroes both become this.
    Unmap = 3,
    /// Makes every answered write of the volume durable.
    Flush = 4,
    /// Confirms that `epoch` is still the highest of the volume (verified mode of rule 1). Reads nothing.
    Confirm = 5,
}

/// Fixed part of a data request: 64 bytes, little-endian, no padding.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct DataHeader {
    /// The number of a [`DataOp`].
    pub op: u8,
    /// A combination of the `FLAG_*` bits.
    pub flags: u8,
    /// Written as zero, checked as zero.
    pub reserved: U16,
    /// Number of blocks; zero for flush and confirm.
    pub block_count: U32,
    pub volume: U64,
    /// The chunk; zero for flush and confirm.
    pub chunk: U64,
    /// The chunk version the sender relies on.
    pub version: U64,
    /// The sender's lease epoch.
    pub epoch: U64,
    /// Number of this write within the epoch.
    pub sequence: U64,
    /// Every write of this epoch up to this one is settled: durable on all replicas (rule 3).
    pub settled: U64,
    /// First block within the chunk.
    pub first_block: U32,
    /// Written as zero, checked as zero.
    pub reserved_2: U32,
}
/// The encoded size of a [`DataHeader`] in bytes.
pub const DATA_HEADER_SIZE: usize = 64;
const _: () = assert!(size_of::<DataHeader>() == DATA_HEADER_SIZE);

/// Fixed part of an answer: 32 bytes, little-endian, no padding.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct DataReplyHeader {
    /// The number of a [`DataStatus`].
    pub status: u8,
    /// A combination of the `FLAG_*` bits.
    pub flags: u8,
    /// For a read with [`FLAG_TIMED`], its time in the store in units of 16 µs. Otherwise zero.
    pub store_time: U16,
    /// Number of blocks that follow.
    pub block_count: U32,
    /// All writes of this epoch received by this server up to this sequence are durable here.
    pub durable: U64,
    /// The server's version of the chunk (on [`DataStatus::VersionMismatch`]), its first bad block or
    /// [`BLOCK_UNKNOWN`] (on `Corrupt`), the highest durable number of its log (on `Ok`): what `durable` rests on, or 1
    /// where it vouches that no acknowledged write of the volume is missing here (on `NoSpace`).
    pub detail: U64,
    /// The highest epoch the server knows for the volume.
    pub epoch: U64,
}
/// The encoded size of a [`DataReplyHeader`] in bytes.
pub const DATA_REPLY_HEADER_SIZE: usize = 32;
const _: () = assert!(size_of::<DataReplyHeader>() == DATA_REPLY_HEADER_SIZE);

/// Outcome of a data request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum DataStatus {
    Ok = 0,
    /// A higher epoch is known: the sender lost its lease.
    StaleEpoch = 1,
    /// The chunk is at another version, given in `detail`.
    VersionMismatch = 2,
    /// The server has no such chunk.
    NoSuchChunk = 3,
    /// The disk is full.
    NoSpace = 4,
    /// A block's checksum does not match its data; the copy here is bad, another may be good.
    Corrupt = 5,
    /// The server's disk failed; it serves nothing until looked after.
    DiskFailed = 6,
    /// The request makes no sense (range outside the chunk, payload does not match its checksum).
    BadRequest = 7,
    /// The server has never been told this epoch: fence first.
    NotFenced = 8,
}

impl DataStatus {
    fn from_byte(byte: u8) -> Option<Self> {
        use DataStatus::*;
        [Ok, StaleEpoch, VersionMismatch, NoSuchChunk, NoSpace, Corrupt, DiskFailed, BadRequest, NotFenced]
            .into_iter()
            .find(|status| *status as u8 == byte)
    }
}

/// A data request, decoded. The blocks themselves are the frame's payload.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct DataRequest {
    pub op: DataOp,
    /// A combination of the `FLAG_*` bits.
    pub flags: u8,
    pub volume: VolumeId,
    pub chunk: ChunkId,
    /// The chunk version the sender relies on.
    pub version: ChunkVersion,
    /// The epoch of the sender's lease.
    pub epoch: Epoch,
    /// Number of the write within the epoch; zero for reads.
    pub sequence: Sequence,
    /// Settled mark of the epoch.
    pub settled: Sequence,
    /// First block within the chunk.
    pub first_block: u32,
    pub block_count: u32,
    /// One per block, for writes only.
    pub checksums: Checksums,
}

/// An answer, decoded. The blocks read are the frame's payload.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct DataReply {
    pub status: DataStatus,
    /// A combination of the `FLAG_*` bits.
    pub flags: u8,
    /// Durable mark of the epoch at this server.
    pub durable: Sequence,
    /// Depends on the status; see [`DataReplyHeader::detail`].
    pub detail: u64,
    /// Highest epoch the server knows.
    pub epoch: Epoch,
    /// One per block read; empty with [`FLAG_ZERO`].
    pub checksums: Checksums,
    /// Number of blocks read.
    pub block_count: u32,
    /// With [`FLAG_LABELS`] one per block read.
    pub labels: Vec<(Epoch, Sequence)>,
    pub store_time: StoreTime,
}

/// How long the store took for a read, up to about a second. Zero stands for an answer that does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreTime(u16);

impl StoreTime {
    const UNIT_NS: u64 = 16_000;

    /// The time from `arrived` to `now`, rounded down, and at least one unit.
    pub fn between(arrived: Instant, now: Instant) -> Self {
        Self(u16::try_from(now.0.saturating_sub(arrived.0) / Self::UNIT_NS).unwrap_or(u16::MAX).max(1))
    }

    /// The time as a span, if the answer has one.
    pub fn get(self) -> Option<Duration> {
        (self.0 > 0).then(|| Duration::from_nanos(u64::from(self.0) * Self::UNIT_NS))
    }
}

/// A data frame whose prefix is not what it should be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed data frame: {0}")]
pub struct DataError(pub &'static str);

fn checksums_of(bytes: &[u8], count: usize) -> Result<Checksums, DataError> {
    if bytes.len() != count * 8 {
        return Err(DataError("the number of checksums does not match the number of blocks"));
    }
    let mut checksums = Checksums::with_capacity(count);
    bytes.as_chunks().0.iter().for_each(|word| checksums.push(u64::from_le_bytes(*word)));
    Ok(checksums)
}

fn labels_of(bytes: &[u8], count: usize) -> Result<Vec<(Epoch, Sequence)>, DataError> {
    Ok(checksums_of(bytes, 2 * count)?.chunks_exact(2).map(|label| (Epoch(label[0]), Sequence(label[1]))).collect())
}

#[inline]
fn append_checksums(out: &mut Prefix, checksums: &[u64]) {
    if checksums.len() > 4 {
        out.reserve(size_of_val(checksums));
    }
    checksums.iter().for_each(|checksum| out.extend(checksum.to_le_bytes()));
}

impl DataRequest {
    /// How much of the reserve a write may use.
    pub fn reserve(&self) -> Reserve {
        Reserve::ALL.get(usize::from(self.flags >> RESERVE_SHIFT)).copied().unwrap_or_default()
    }

    /// The prefix of its frame.
    pub fn encode(&self) -> Prefix {
        let header = DataHeader {
            op: self.op as u8,
            flags: self.flags,
            reserved: U16::ZERO,
            block_count: U32::new(self.block_count),
            volume: U64::new(self.volume.0),
            chunk: U64::new(self.chunk.0),
            version: U64::new(self.version.0),
            epoch: U64::new(self.epoch.0),
            sequence: U64::new(self.sequence.0),
            settled: U64::new(self.settled.0),
            first_block: U32::new(self.first_block),
            reserved_2: U32::ZERO,
        };
        let mut prefix = Prefix::from(header.as_bytes());
        append_checksums(&mut prefix, &self.checksums);
        prefix
    }

    /// Decodes a prefix and checks it against the length of the payload that came with it.
    ///
    /// # Errors
    /// [`DataError`] in words; the sender is broken and its link is closed.
    pub fn decode(prefix: &[u8], payload_len: usize) -> Result<Self, DataError> {
        let (header, rest) =
            DataHeader::read_from_prefix(prefix).map_err(|_| DataError("the prefix is shorter than its header"))?;
        let op = [DataOp::Read, DataOp::Write, DataOp::Unmap, DataOp::Flush, DataOp::Confirm]
            .into_iter()
            .find(|op| *op as u8 == header.op)
            .ok_or(DataError("unknown operation"))?;
        let block_count = header.block_count.get();
        let has_blocks = matches!(op, DataOp::Read | DataOp::Write | DataOp::Unmap);
        let blocks_max = if op == DataOp::Unmap { u32::MAX } else { DATA_BLOCKS_MAX };
        if header.reserved.get() != 0 || header.reserved_2.get() != 0 {
            return Err(DataError("a reserved field is not zero"));
        }
        if has_blocks != (block_count > 0) || block_count > blocks_max {
            return Err(DataError("the number of blocks is out of range"));
        }
        if header.first_block.get().checked_add(block_count).is_none() {
            return Err(DataError("the range of blocks overflows"));
        }
        let carried = if op == DataOp::Write { block_count as usize } else { 0 };
        if payload_len != carried * BLOCK_SIZE {
            return Err(DataError("the payload does not match the number of blocks"));
        }
        Ok(Self {
            op,
            flags: header.flags,
            volume: VolumeId(header.volume.get()),
            chunk: ChunkId(header.chunk.get()),
            version: ChunkVersion(header.version.get()),
            epoch: Epoch(header.epoch.get()),
            sequence: Sequence(header.sequence.get()),
            settled: Sequence(header.settled.get()),
            first_block: header.first_block.get(),
            block_count,
            checksums: checksums_of(rest, carried)?,
        })
    }
}

impl DataReply {
    /// An answer without data.
    pub fn of(status: DataStatus) -> Self {
        Self {
            status,
            flags: 0,
            durable: Sequence(0),
            detail: 0,
            epoch: Epoch(0),
            checksums: Checksums::new(),
            block_count: 0,
            labels: Vec::new(),
            store_time: StoreTime::default(),
        }
    }

    /// The prefix of its frame.
    pub fn encode(&self) -> Prefix {
        let header = DataReplyHeader {
            status: self.status as u8,
            flags: self.flags,
            store_time: U16::new(self.store_time.0),
            block_count: U32::new(self.block_count),
            durable: U64::new(self.durable.0),
            detail: U64::new(self.detail),
            epoch: U64::new(self.epoch.0),
        };
        let mut prefix = Prefix::from(header.as_bytes());
        append_checksums(&mut prefix, &self.checksums);
        for (epoch, sequence) in &self.labels {
            append_checksums(&mut prefix, &[epoch.0, sequence.0]);
        }
        prefix
    }

    /// Decodes a prefix and checks it against the length of the payload that came with it.
    ///
    /// # Errors
    /// [`DataError`] in words; the sender is broken and its link is closed.
    pub fn decode(prefix: &[u8], payload_len: usize) -> Result<Self, DataError> {
        let (header, rest) = DataReplyHeader::read_from_prefix(prefix)
            .map_err(|_| DataError("the prefix is shorter than its header"))?;
        let status = DataStatus::from_byte(header.status).ok_or(DataError("unknown status"))?;
        let block_count = header.block_count.get();
        if block_count > DATA_BLOCKS_MAX {
            return Err(DataError("the number of blocks is out of range"));
        }
        let carried = if header.flags & FLAG_ZERO != 0 { 0 } else { block_count as usize };
        let blocks = if status == DataStatus::Corrupt { 0 } else { carried };
        if payload_len != blocks * BLOCK_SIZE {
            return Err(DataError("the payload does not match the number of blocks"));
        }
        let (checksums, labels) = rest.split_at(rest.len().min(8 * carried));
        let labelled = if header.flags & FLAG_LABELS != 0 { block_count as usize } else { 0 };
        let labels = if labelled == 0 && labels.is_empty() { Vec::new() } else { labels_of(labels, labelled)? };
        Ok(Self {
            status,
            flags: header.flags,
            durable: Sequence(header.durable.get()),
            detail: header.detail.get(),
            epoch: Epoch(header.epoch.get()),
            checksums: checksums_of(checksums, carried)?,
            block_count,
            labels,
            store_time: StoreTime(header.store_time.get()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The bytes are those of `docs/formats/wire.md`.
    #[test]
    fn requests_and_answers_have_the_documented_bytes() {
        let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        let request = DataRequest {
            op: DataOp::Write,
            flags: FLAG_DURABLE,
            volume: VolumeId(11),
            chunk: ChunkId(12),
            version: ChunkVersion(13),
            epoch: Epoch(14),
            sequence: Sequence(15),
            settled: Sequence(16),
            first_block: 17,
            block_count: 2,
            checksums: vec![18, 19].into(),
        };
        let bytes = request.encode();
        assert_eq!(bytes[..], [&[2, 1, 0, 0, 2, 0, 0, 0][..], &words(&[11, 12, 13, 14, 15, 16, 17, 18, 19])].concat());
        let reply = DataReply {
            status: DataStatus::Corrupt,
            flags: FLAG_LABELS,
            block_count: 1,
            durable: Sequence(21),
            detail: 22,
            epoch: Epoch(23),
            checksums: vec![24].into(),
            labels: vec![(Epoch(25), Sequence(26))],
            store_time: StoreTime::default(),
        };
        let bytes = reply.encode();
        assert_eq!(bytes[..], [&[5, 8, 0, 0, 1, 0, 0, 0][..], &words(&[21, 22, 23, 24, 25, 26])].concat());
    }

    #[test]
    fn requests_and_answers_survive_the_trip() {
        let request = DataRequest {
            op: DataOp::Write,
            flags: FLAG_DURABLE,
            volume: VolumeId(1),
            chunk: ChunkId(2),
            version: ChunkVersion(3),
            epoch: Epoch(4),
            sequence: Sequence(5),
            settled: Sequence(4),
            first_block: 7,
            block_count: 2,
            checksums: vec![10, 11].into(),
        };
        let bytes = request.encode();
        assert_eq!(DataRequest::decode(&bytes, 2 * BLOCK_SIZE), Ok(request));
        assert!(DataRequest::decode(&bytes, BLOCK_SIZE).is_err());
        let reply = DataReply { checksums: vec![1].into(), block_count: 1, ..DataReply::of(DataStatus::Ok) };
        let bytes = reply.encode();
        assert_eq!(DataReply::decode(&bytes, BLOCK_SIZE), Ok(reply.clone()));
        let reply = DataReply { flags: FLAG_LABELS, labels: vec![(Epoch(2), Sequence(9))], ..reply };
        let bytes = reply.encode();
        assert!(DataReply::decode(&bytes[..bytes.len() - 8], BLOCK_SIZE).is_err());
        assert_eq!(DataReply::decode(&bytes, BLOCK_SIZE), Ok(reply));
    }

    proptest! {
        #[test]
        fn no_bytes_panic_the_decoders(bytes in prop::collection::vec(any::<u8>(), 0..200), payload in 0usize..9000) {
            let _ = DataRequest::decode(&bytes, payload);
            let _ = DataReply::decode(&bytes, payload);
        }
    }
}
