//! The archive of the metadata log, which an agent keeps on the chunk servers. Design: `docs/design/log-archive.md`.

use cairn_types::{Duration, Level, VolumeId};
use serde::{Deserialize, Serialize};

/// The level from which a cluster has an archive.
pub const ARCHIVE_LEVEL: Level = Level(8);
/// The id of an archive's volume is this plus an inode number, so a scan of a chunk server knows its replicas.
pub const ARCHIVE_BIT: u64 = 1 << 51;
/// The size of that volume in bytes. Little of it is written.
pub const VOLUME_SIZE: u64 = 256 << 30;
/// The size of its chunks in bytes.
pub const CHUNK_SIZE: u64 = 16 << 20;
/// An archive is behind when it lacks a change that is so old.
pub const LAG_MAX: Duration = Duration::from_secs(10);

/// True for the id of an archive's volume.
pub fn is_archive(volume: VolumeId) -> bool {
    volume.0 / ARCHIVE_BIT == 1
}

/// A place in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The index of an entry.
    pub index: u64,
    /// The digest of the state after it, if that is known. It tells two histories apart.
    pub digest: Option<u64>,
}

/// Requests about the archive. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveRequest {
    /// The leader answers with [`ArchiveReply::Status`].
    Status,
    /// Creates the volume, unless there is one. Answered by [`ArchiveReply::Volume`].
    Create,
    /// Waits up to a second for committed entries. The leader answers with [`ArchiveReply::Entries`].
    Entries {
        /// The volume that the caller writes.
        archive: VolumeId,
        /// The last entry that it has.
        after: Position,
        /// The index up to which a recovery could replay the archive now.
        written: u64,
        /// The revision of the roster that the caller knows.
        roster_revision: u64,
    },
}

/// Replies to [`ArchiveRequest`]. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the requests describe them")]
pub enum ArchiveReply {
    Status(ArchiveStatus),
    Volume(VolumeId),
    Entries(Entries),
}

/// What the leader knows of the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// False if an operator has switched it off.
    pub is_enabled: bool,
    /// None until an agent has created it.
    pub volume: Option<VolumeId>,
    /// The replicas that it has or would get; zero without chunk servers.
    pub replicas: u8,
    /// The bytes by which it could grow.
    pub free: u64,
    /// An agent has told this leader that the archive has a complete base.
    pub is_reported: bool,
    /// For how long a change has waited to be archived, in milliseconds.
    pub lag_ms: u64,
}

/// A piece of the log. It is empty if `after` is the index of `last`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entries {
    /// The index before its first entry. It is above the one that was asked for if the entries between are gone.
    pub after: u64,
    /// Its last entry.
    pub last: Position,
    /// The term of that entry.
    pub term: u64,
    /// The entries that are commands, with their indexes.
    pub commands: Vec<(u64, Vec<u8>)>,
    /// The revision and the record of the roster, if the caller knows another.
    pub roster: Option<(u64, Vec<u8>)>,
}
