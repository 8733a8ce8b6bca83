//! Requests to a shard and their replies. They are sent with postcard: structs are frozen, enums grow at the end.

use crate::feeds::{Batch, ChangeKind, Receipt, ReplicationState};
use crate::listing::{Entry, Kind};
use crate::model::{Attributes, Checksum, Condition, Grantee, Object, Part, Retention, Versioning, Which};
use cairn_env::Buf;
use cairn_stdx::checksum::crc32c;
use serde::{Deserialize, Serialize};

pub use crate::index::{decode, encode};
pub use crate::shard::blobs::{Place, SegmentUse, StoredPiece};
pub use crate::shard::log::Log;
pub use crate::shard_map::Share;

/// A body is stored in pieces of this size; only the last one is shorter.
pub const PIECE_SIZE: usize = 1 << 20;
/// A piece has one checksum for each block of this size.
pub const BLOCK_SIZE: usize = 64 << 10;
/// An encrypted block has a tag of this size. The tags of a piece follow its checksums, as little-endian words.
pub const TAG_SIZE: usize = 16;

/// The checksums of the blocks of `data`.
pub fn block_sums(data: &[u8]) -> Vec<u32> {
    data.chunks(BLOCK_SIZE).map(crc32c).collect()
}

/// The tags that follow the checksums of `data`. Data that is not encrypted has none.
pub fn tags_of(sums: &[u32], data: &[u8]) -> Vec<u8> {
    sums.iter().skip(data.len().div_ceil(BLOCK_SIZE)).flat_map(|word| word.to_le_bytes()).collect()
}

/// As [`tags_of`], if the checksums are right.
pub fn verified_tags(sums: &[u32], data: &[u8]) -> Option<Vec<u8>> {
    let tags = tags_of(sums, data);
    let is_complete = [0, data.len().div_ceil(BLOCK_SIZE) * TAG_SIZE].contains(&tags.len());
    (is_complete && sums.starts_with(&block_sums(data))).then_some(tags)
}

/// The bytes of one PUT or one part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Blob")]
pub struct Blob {
    /// The id in [`Object::body`].
    pub body: u128,
    /// The [`Part::nonce`] of a part, otherwise zero.
    pub nonce: u64,
}

/// Describes the data that comes with a call.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "S3Piece")]
pub struct Piece {
    pub blob: Blob,
    pub number: u32,
    pub sums: Vec<u32>,
}

/// A key of a bucket, with what the caller knows about the bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "S3Target")]
pub struct Target {
    pub bucket: u64,
    pub epoch: u64,
    pub versioning: Versioning,
    pub key: String,
}

/// One step of a listing.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "S3Scan")]
pub struct Scan {
    pub bucket: u64,
    pub kind: Kind,
    pub prefix: String,
    pub delimiter: String,
    /// The index key to start at.
    pub from: Vec<u8>,
    pub limit: u32,
}

/// What is done to one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "S3KeyRequest")]
pub enum KeyRequest {
    Get {
        which: Which,
        with_body: bool,
    },
    Put {
        object: Box<Object>,
        condition: Condition,
    },
    Delete {
        which: Which,
        caller: Grantee,
        condition: Condition,
        bypass_governance: bool,
    },
    Update {
        sequence: u64,
        revision: u32,
        attributes: Box<Attributes>,
    },
    CreateUpload {
        object: Box<Object>,
    },
    GetUpload {
        upload: u64,
        with_parts: bool,
    },
    PutPart {
        upload: u64,
        part: Part,
    },
    Complete {
        upload: u64,
        parts: Vec<(u32, u64)>,
        etag: String,
        checksum: Option<Checksum>,
        default_retention: Option<Retention>,
        condition: Condition,
    },
    Abort {
        upload: u64,
    },
    /// If the condition holds now, returns an object with a sequence number that a later `Put` may bring.
    Reserve {
        condition: Condition,
    },
    /// Adds a version or a delete marker with its id, its time and its parts. With the sequence number 0 it becomes a
    /// new version, if the condition holds.
    Import {
        object: Box<Object>,
        parts: Vec<Part>,
        condition: Condition,
    },
    /// Replaces the null version, which must be the latest, by one with the same body.
    Renew {
        attributes: Box<Attributes>,
        condition: Condition,
    },
    /// Has replication compare the key with its replicas.
    Compare,
    /// Whether these endpoints have the version that was written at this time.
    ReplicationState {
        endpoints: Vec<String>,
        modified_ms: u64,
    },
    /// As `Put`, and logged as this kind of change.
    PutAs {
        object: Box<Object>,
        condition: Condition,
        kind: ChangeKind,
    },
}

/// What a consumer asks of the log of a bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "S3LogRequest")]
pub enum LogRequest {
    /// `is_released` says that the shard named by [`Reply::Waits`] has passed the split.
    Take {
        is_released: bool,
    },
    Pass(Box<Receipt>),
    /// Answered with [`Reply::Done`] once all entries below this number are confirmed.
    HasPassed(u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "S3Request")]
pub enum Request {
    Key(Target, KeyRequest),
    /// Only stores the piece of the call.
    Append,
    /// Reads `count` blocks of a piece, from block `first`.
    Read {
        blob: Blob,
        number: u32,
        first: u32,
        count: u32,
    },
    /// These bodies are being read or written, so they must not be collected yet.
    Keep(Vec<u128>),
    Scan(Scan),
    /// If the bucket has no objects, refuses writes with this epoch or a lower one from now on.
    Close {
        bucket: u64,
        epoch: u64,
    },
    /// Finds some of the bodies with a piece in these bytes of a segment.
    BodiesIn {
        segment: u64,
        start: u64,
        end: u64,
    },
    /// Finds some of the keys with one of these bodies, which ascend, from the index key `from` on.
    KeysWith {
        bodies: Vec<u128>,
        from: Vec<u8>,
    },
    /// Charges an account whose rate limits the shard's gateway keeps.
    Charge(u64, Charge),
    Log {
        bucket: u64,
        endpoint: String,
        request: LogRequest,
    },
    RemovalMark {
        bucket: u64,
    },
}

/// What an account uses, with its limit for each second. Zero is no limit.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename = "S3Charge")]
pub enum Charge {
    Request {
        rate: u64,
    },
    Bytes {
        count: u32,
        rate: u64,
    },
    /// The same as `Request`. Gateways of release 0.6.0 send it.
    Retry {
        rate: u64,
    },
}

impl Request {
    /// True when carrying it out twice has the same effect as once, whatever happens in between.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Self::Key(_, request) => request.leaves_key(),
            Self::Charge(..) | Self::Log { .. } => false,
            _ => true,
        }
    }

    /// True for a request that is never forwarded, so that only the owner of a shard consumes its log.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self, Self::Log { request: LogRequest::Take { .. } | LogRequest::Pass(_), .. })
    }
}

impl KeyRequest {
    /// True if it changes no version or upload.
    pub(crate) fn leaves_key(&self) -> bool {
        use KeyRequest::{Compare, Get, GetUpload, ReplicationState, Reserve};
        matches!(self, Get { .. } | GetUpload { .. } | Reserve { .. } | Compare | ReplicationState { .. })
    }
}

/// A request to a shard. If there is a piece, it is stored in the same transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "S3Call")]
pub struct Call {
    /// The number of the shard. From its first split on, a request about keys has in the high byte the modulus that the
    /// caller knows for it.
    pub shard: u16,
    pub request: Request,
    pub piece: Option<Piece>,
}

impl Call {
    pub(crate) fn number(&self) -> u16 {
        self.shard & 0xff
    }

    pub(crate) fn modulus(&self) -> u16 {
        self.shard >> 8
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "S3Reply")]
pub enum Reply {
    Done,
    /// An object or upload, its parts if they were asked for, and its body and tag if they are in the index.
    Object(Box<Object>, Vec<Part>, Option<bytes::Bytes>),
    /// The checksums of the data that comes with the reply.
    Data(Vec<u32>),
    /// Entries with their index keys, and the first index key that was not examined.
    Entries(Vec<(Vec<u8>, Entry)>, Option<Vec<u8>>),
    /// Bodies, and the offset from which more may follow.
    Bodies(Vec<u128>, Option<u64>),
    /// Buckets and keys, and the first index key that was not examined.
    Keys(Vec<(u64, String)>, Option<Vec<u8>>),
    /// The microseconds to wait, or nothing for a request that is refused.
    Charged(Option<u64>),
    Changes(Box<Batch>),
    /// A consumer has to wait until the one in this shard has reached this number.
    Waits(u16, u64),
    ReplicationState(ReplicationState),
    RemovalMark(u64),
}

/// A reply and its data.
pub type Outcome = Result<(Reply, Buf), crate::Error>;
