//! Requests about packs, directory leases and batches of changes. Design: `docs/design/small-files.md`.

use super::encryption::KeyId;
use super::stripes::Encoding;
use super::{Attr, DirEntry, InodeKind, LeaseGrant, LeaseMode, MdsError, SetAttr};
use cairn_types::{Duration, Epoch, FailureDomain, InodeId, Level, VolumeId};
use serde::{Deserialize, Serialize};

/// Largest file that is stored in a pack, in bytes.
pub const PACKED_SIZE_MAX: u64 = 64 << 10;
/// The same for a file that is compressed or whose close is deferred.
pub const LARGE_PACKED_SIZE_MAX: u64 = 1 << 20;
/// From this level on, a batch can have renames and records above [`PACKED_SIZE_MAX`].
pub const WIDE_BATCHES: Level = Level(7);
/// Size of the header of a record, in bytes.
pub const RECORD_HEADER_SIZE: u64 = 40;
/// Most changes in one batch, and most records in one request or reply.
pub const BATCH_MAX: usize = 256;
/// Inode numbers that one [`SmallFileRequest::ReserveInodes`] sets aside.
pub const RESERVED_INODES: u64 = 4096;
/// How long the leader honors a directory lease after it has granted or renewed it.
pub const DIRECTORY_LEASE_TERM: Duration = Duration::from_secs(1);
/// How long a kernel may cache a name that a directory lease covers.
pub const NAME_CACHE_TIME: Duration = Duration::from_millis(50);
/// How long after it was given out such a name is honored. A kernel counts from when the calling thread runs again.
pub const NAME_LINGER_TIME: Duration = Duration::from_millis(150);
/// Set in the id of every pack and of nothing else, so that no file can pass for a pack in a recovery.
pub const PACK_BIT: u64 = 1 << 52;

/// The largest file that a cluster of this level packs, in bytes.
pub fn packed_size_max(level: Level) -> u64 {
    if level >= WIDE_BATCHES { large_packed_size_max() } else { PACKED_SIZE_MAX }
}

/// [`LARGE_PACKED_SIZE_MAX`], or less in a build with small limits.
pub fn large_packed_size_max() -> u64 {
    cairn_stdx::limit!(LARGE_PACKED_SIZE_MAX, 80 << 10)
}

/// The most bytes that a record with so much content takes.
pub const fn record_size_max(content_size: u64) -> u64 {
    RECORD_HEADER_SIZE + size_of::<KeyId>() as u64 + content_size
}

/// True for the id of a pack.
pub fn is_pack(volume: VolumeId) -> bool {
    volume.0 / PACK_BIT == 1
}

/// How files are stored. A pack holds files of one class.
#[expect(missing_docs, reason = "the fields are the attributes of the same names")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageClass {
    pub replicas: u8,
    pub minimum: u8,
    pub domain: FailureDomain,
    pub tier: u8,
    pub encoding: Option<Encoding>,
}

impl StorageClass {
    /// True if the packs of this class are compressed.
    pub fn is_compressed(self) -> bool {
        self.encoding.is_some_and(|encoding| encoding.compression.is_on())
    }

    /// A number that differs between classes.
    pub fn key(self) -> u64 {
        let [data, parity] = self.encoding.map_or([0, 0], Encoding::to_bytes);
        u64::from_be_bytes([0, 0, self.replicas, self.minimum, self.domain as u8, self.tier, data, parity])
    }
}

/// Identifies the files below the directory of a project. A number is never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TreeId(pub u16);

impl TreeId {
    /// The highest number that fits into the id of a pack.
    pub const MAX: Self = Self((1 << 15) - 1);
    const SHIFT: u32 = 36;
    const PACK_BITS: u64 = PACK_BIT | PACK_BIT >> 1;

    /// The id of a pack of this tree. It names the tree, so a recovery knows who may have written the pack.
    pub fn pack(self, number: u64) -> VolumeId {
        VolumeId(Self::PACK_BITS | u64::from(self.0) << Self::SHIFT | (number % (1 << Self::SHIFT)))
    }

    /// The tree whose files a pack is for.
    pub fn of_pack(pack: VolumeId) -> Option<Self> {
        let rest = pack.0.checked_sub(Self::PACK_BITS).filter(|_| is_pack(pack))?;
        Some(Self((rest >> Self::SHIFT) as u16))
    }
}

/// What the files of one pack have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct PackClass {
    pub storage: StorageClass,
    /// None outside the directories of projects.
    pub tree: Option<TreeId>,
}

/// A packed file, and the class that it should be stored in.
pub type PackMember = (InodeId, Pointer, PackClass);

/// Where the content of a packed file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Pointer {
    pub pack: VolumeId,
    /// Byte offset of the record's header.
    pub offset: u32,
    /// The length of the content in bytes.
    pub len: u32,
    /// CRC-32C of the record's body.
    pub checksum: u32,
    /// When the content was first packed, in nanoseconds since 1970. Compaction keeps it.
    pub stamp_ns: u64,
    /// The master key under which the content is encrypted.
    pub key: Option<KeyId>,
}

impl Pointer {
    /// Bytes of the record's body: the content, or the id of its key and whole blocks of the cipher.
    pub fn body_size(&self) -> usize {
        let len = self.len as usize;
        if self.key.is_some() { size_of::<KeyId>() + len.next_multiple_of(16) } else { len }
    }

    /// The bytes that the record takes in its pack.
    pub fn record_size(&self) -> u64 {
        RECORD_HEADER_SIZE + self.body_size().next_multiple_of(8) as u64
    }

    /// Byte offset of the next record.
    pub fn end(&self) -> u64 {
        u64::from(self.offset) + self.record_size()
    }

    /// True for the same record, or a copy that compaction made of it.
    pub fn has_content_of(&self, other: &Self) -> bool {
        Self { pack: other.pack, offset: other.offset, ..*self } == *other
    }
}

/// A record that is durable, and that nothing points to yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Written {
    pub pointer: Pointer,
    /// The epoch of the pack's lease under which it was written.
    pub epoch: Epoch,
}

/// What a reader without a lease can know of a file's content. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Nothing: it takes a lease to read it.
    Leased,
    /// The file is empty, and nobody holds its lease.
    Empty,
    /// The file is packed.
    Packed(Pointer),
    /// Its last writer has died, and may have added to it. The next lease recovers its size.
    Unsized,
}

/// An inode as a client caches it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Node {
    pub attr: Attr,
    /// The parent of a directory.
    pub parent: InodeId,
    pub content: Content,
    /// Whether it has extended attributes, which include ACLs and the flags of chattr(1).
    pub has_xattrs: bool,
    /// Whether the lease in the same reply is recalled before another client changes this inode.
    pub is_covered: bool,
}

/// What a request for a directory lease asks for beside it. New variants go at the end.
#[expect(missing_docs, reason = "the fields are those of `MdsRequest::ReadDir`")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Only the inode itself, which need not exist yet. It recalls no lease of another client.
    Nothing,
    Attributes,
    /// The inode itself, and its entry of this name.
    Name(Vec<u8>),
    /// The inode itself, and a page of its entries.
    Entries {
        cookie: u64,
        limit: u32,
    },
}

/// A lease that a client holds on a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryLease {
    /// Stays the same for as long as the lease is held without a break.
    pub id: u64,
    /// Other clients recall it even to read, so its holder may defer changes.
    pub is_exclusive: bool,
    /// Another client waits for it.
    pub is_recalled: bool,
}

/// The answer to [`SmallFileRequest::Lease`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// Absent while other clients change the inode.
    pub lease: Option<DirectoryLease>,
    /// The described inode itself.
    pub own: Option<Node>,
    /// The class of this file, or of new files in this directory. Absent where they are not to be packed.
    pub class: Option<StorageClass>,
    /// The entries that were asked for. Their attributes are in the nodes.
    pub entries: Vec<(DirEntry, Node)>,
    /// No more entries follow.
    pub end: bool,
}

/// One step of a batch. New variants go at the end.
#[expect(missing_docs, reason = "the fields are those of the requests of the same names")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Creates a directory, or a file with its lease, under a reserved number.
    Create { parent: InodeId, name: Vec<u8>, inode: InodeId, kind: InodeKind, mode: u32, uid: u32, gid: u32 },
    /// Changes attributes. With `record`, that becomes the content of the file, which the caller must hold exclusively.
    SetAttr { inode: InodeId, set: SetAttr, record: Option<Written> },
    /// Removes a name, if it still leads to `inode`.
    Remove { parent: InodeId, name: Vec<u8>, inode: InodeId },
    /// The same, unless another session has changed that file since it had this change time, or is writing to it.
    RemoveUnchanged { parent: InodeId, name: Vec<u8>, inode: InodeId, ctime_ns: u64 },
    /// Renames a file within its directory, unless it has fewer than `size` bytes: then its content has failed. The new
    /// name must be free, or lead to `replaced`, which is checked with its change time as for `RemoveUnchanged`.
    Rename {
        parent: InodeId,
        name: Vec<u8>,
        inode: InodeId,
        size: u64,
        new_name: Vec<u8>,
        replaced: Option<(InodeId, u64)>,
    },
}

/// How a [`Step`] ended. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepDone {
    /// The lease of a new file.
    Created(Option<LeaseGrant>),
    /// The attributes after the change.
    Changed(Attr),
    /// The name is gone.
    Removed,
    /// The step failed, and changed nothing.
    Refused(MdsError),
}

/// Requests about small files. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SmallFileRequest {
    /// Asks the leader for a directory lease on an inode of any kind, or renews it. Nothing is logged. Answered by
    /// [`SmallFileReply::Described`].
    Lease { inode: InodeId, question: Question },
    /// Gives a directory lease back. Nothing is logged.
    Release { inode: InodeId, lease: u64 },
    /// Answered by [`SmallFileReply::Described`], without a lease.
    Describe { inode: InodeId },
    /// The files in a pack, after this one; answered by [`SmallFileReply::Members`].
    Members { pack: VolumeId, after: InodeId },
    /// A pack after this one whose records a recovery has yet to index; answered by [`SmallFileReply::Unindexed`].
    Unindexed { after: VolumeId },
    /// As [`super::MdsRequest::LeaseAcquire`], for a packed or empty file; answered by [`SmallFileReply::Acquired`].
    Acquire { file: InodeId, mode: LeaseMode },
    /// The exclusive holder has made the content of a packed file durable in the file's own volume.
    Unpack { file: InodeId },
    /// The reply is [`SmallFileReply::Reserved`].
    ReserveInodes,
    /// Carries out steps in order, each at its own time in nanoseconds since 1970. One that is refused does not stop
    /// the others. Answered by [`SmallFileReply::Batch`].
    Batch(Vec<(u64, Step)>),
    /// Gives the caller a pack to append to, with its lease; answered by [`SmallFileReply::Pack`].
    TakePack { class: StorageClass },
    /// Points each file to a copy of its record, unless it no longer points to the original.
    Move(Vec<(InodeId, Pointer, Written)>),
    /// Reports the records of a pack from offset `from` on. With `is_last`, no more follow.
    Index { pack: VolumeId, from: u64, records: Vec<(InodeId, Pointer)>, is_last: bool },
    /// As `Release`, but others change the entries of the directory only after [`NAME_LINGER_TIME`].
    ReleaseLingering { inode: InodeId, lease: u64 },
    /// As `TakePack`, for the files of a project.
    TakePackIn { tree: TreeId, class: StorageClass },
}

impl SmallFileRequest {
    /// True when the request changes nothing that is logged.
    pub fn is_read(&self) -> bool {
        use SmallFileRequest::*;
        let is_of_lease = matches!(self, Lease { .. } | Release { .. } | ReleaseLingering { .. });
        is_of_lease || matches!(self, Describe { .. } | Members { .. } | Unindexed { .. })
    }

    /// What [`super::MdsRequest::rests_on_session`] answers for this request.
    pub fn rests_on_session(&self) -> bool {
        matches!(self, Self::Unpack { .. } | Self::Batch(_) | Self::Move(_))
    }
}

/// Replies about small files. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SmallFileReply {
    /// An inode, and perhaps a lease on it.
    Described(Box<Description>),
    /// Files with the class that each should be stored in, and the bytes of all live records of the pack.
    Members { files: Vec<(InodeId, Pointer, StorageClass)>, live_size: u64 },
    /// A pack, and the offset from which its records are unknown.
    Unindexed(Option<(VolumeId, u64)>),
    /// The lease, the content under it, and the file's key. Absent for a file that is neither packed nor empty.
    Acquired(Option<(LeaseGrant, Option<Pointer>, Option<KeyId>)>),
    /// The first of [`RESERVED_INODES`] numbers that nobody else gets.
    Reserved(InodeId),
    /// The outcome of each step.
    Batch(Vec<StepDone>),
    /// A pack that has records up to `end`, and space up to `size`.
    Pack { pack: VolumeId, epoch: Epoch, end: u64, size: u64 },
    /// In place of `Described` for an inode of a project.
    DescribedIn(TreeId, Box<Description>),
    /// In place of `Members` if one of the files is of a project.
    MembersIn { files: Vec<PackMember>, live_size: u64 },
}
