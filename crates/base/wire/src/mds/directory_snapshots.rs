//! Requests about the snapshots of directories. Design: `docs/design/directory-snapshots.md`.
//!
//! Inodes have the same numbers in a snapshot as in the live tree.

use super::encryption::KeyId;
use super::file_layers::CloneBasis;
use super::small_files::Pointer;
use super::{Attr, DirEntry};
use cairn_types::{ClientId, Duration, InodeId};
use serde::{Deserialize, Serialize};

/// Most snapshots of one directory.
pub const SNAPSHOTS_MAX: usize = 500;
/// The name under which a root shows its snapshots.
pub const SNAPSHOTS_DIRECTORY: &[u8] = b".snapshots";
/// The attributes that can be changed in a snapshot.
pub const REDUNDANCY_ATTRIBUTES: [&str; 5] = ["replicas", "encoding", "compression", "failure-domain", "tier"];
/// A mount that has paused for so long aborts the attempt.
pub const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Most entries in one [`DirectorySnapshotReply::Entries`].
pub const ENTRIES_MAX: usize = 1024;
/// Most inodes in one [`DirectorySnapshotRequest::ReportExcept`].
pub const UNSETTLED_MAX: usize = 4096;
/// Most roots in one [`DirectorySnapshotReply::Roots`].
pub const ROOTS_PAGE_MAX: usize = 128;

/// Names a snapshot, and the attempt to take it. No inode or layer has the same number, and a later snapshot of a
/// directory has a higher one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotId(pub u64);

/// A snapshot of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct DirectorySnapshot {
    pub id: SnapshotId,
    /// The root of the snapshot's tree.
    pub directory: InodeId,
    /// Its name, unique in that root.
    pub name: String,
    /// Its instant, in nanoseconds since 1970.
    pub created_ns: u64,
    /// It came back with a recovery of the metadata, and may show later content.
    pub is_inexact: bool,
}

/// A directory that has snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct RootInfo {
    pub directory: InodeId,
    /// Its path, unless it or an ancestor was renamed since its last snapshot.
    pub path: Option<Vec<u8>>,
    /// How many snapshots it has.
    pub snapshots: u32,
}

/// Where the content of an inode of a snapshot is. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// It is empty, or no regular file.
    None,
    /// In this record, to which `file` points. If the record is gone, ask again: `file` may have other content by then.
    Packed { file: InodeId, pointer: Pointer },
    /// In this file without a name, which never changes.
    Saved(InodeId),
    /// In the live file, which may have no name any more. What was read from it counts only if the source is still
    /// `Live` afterwards. `holder` has its exclusive lease.
    Live { holder: Option<ClientId> },
}

/// An inode as a snapshot has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotNode {
    /// Its attributes. Only so many bytes of its source belong to it.
    pub attr: Attr,
    /// The parent of a directory.
    pub parent: InodeId,
    /// Whether it has extended attributes.
    pub has_xattrs: bool,
    /// The master key of an encrypted file or directory.
    pub key: Option<KeyId>,
    /// Where its content is now.
    pub source: Source,
}

/// A session that may be writing below a root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Writer {
    pub client: ClientId,
    pub host_name: String,
    /// What it said it is for.
    pub purpose: String,
    /// A file that it holds. Absent when it has too many leases to look at all.
    pub file: Option<InodeId>,
}

/// How far an attempt has come. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum Progress {
    /// The files of a new root are being counted; so many have been.
    Counting(u64),
    /// These have yet to prepare. Nobody pauses.
    Preparing(Vec<Writer>),
    /// These have yet to pause, and the others wait: ask again at once.
    Pausing(Vec<Writer>),
    Taken(DirectorySnapshot),
    /// The attempt has ended for this reason.
    Aborted(String),
}

/// What a session tells an attempt. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// It has flushed, and can pause quickly.
    Prepared,
    /// Its writes are durable and reported. It changes no content until the attempt has ended.
    Paused,
    /// It never changes the content of a file that has layers: it only merges, seals, cuts or reads.
    Bystander,
    /// As `Paused`, except for files that were outside the root at [`DirectorySnapshotRequest::ReportExcept`].
    PausedInRoot,
}

/// What differs between two snapshots. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Changed {
    /// The attributes or the content of an inode, or whether it exists. The entries of a new directory are not listed.
    Inode(InodeId),
    /// This name in this directory.
    Entry(InodeId, Vec<u8>),
}

/// Requests about the snapshots of directories. One about a snapshot that is gone is refused with
/// [`super::MdsError::NotFound`]. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectorySnapshotRequest {
    /// Begins an attempt, which ends with the caller's session. `path` is kept for listings. Answered by
    /// [`DirectorySnapshotReply::Begun`], or by [`DirectorySnapshotReply::Busy`] during another attempt on the root.
    Begin { directory: InodeId, path: Vec<u8>, name: String },
    /// Takes the snapshot if all writers have paused, and otherwise asks them to. Answered by
    /// [`DirectorySnapshotReply::Progress`].
    Take { attempt: SnapshotId },
    /// Ends an attempt, unless it has ended. Answered by [`super::MdsReply::Done`].
    Abort { attempt: SnapshotId, reason: String },
    /// Answered by [`DirectorySnapshotReply::Is`], which tells whether the attempt goes on.
    Report { attempt: SnapshotId, readiness: Readiness },
    /// Removes the name at once, and the rows in the background. Answered by [`super::MdsReply::Done`].
    Delete { snapshot: SnapshotId },
    /// The session promises to have a file preserved before it changes its content. Until then it is refused the
    /// exclusive lease of a borrowed file, with [`super::MdsError::Borrowed`]. Answered by [`super::MdsReply::Done`].
    Join,
    /// Makes all snapshots independent of the content of a file. Answered by [`super::MdsReply::Done`], or by
    /// [`DirectorySnapshotReply::NeedsCut`]. Then `cut` is to give that answer's inode, and a basis that was found or
    /// made after it.
    Preserve { file: InodeId, cut: Option<(InodeId, CloneBasis)> },
    /// As [`super::file_layers::FileLayerRequest::Clone`], of an inode of a snapshot. `basis` is that of a
    /// [`Source::Saved`]. With [`Source::Live`] it is answered by [`super::layers::LayerReply::Busy`]: preserve the
    /// file first.
    Clone { snapshot: SnapshotId, source: InodeId, parent: InodeId, name: Vec<u8>, basis: CloneBasis },
    /// The reply is [`DirectorySnapshotReply::Is`].
    IsPending { attempt: SnapshotId },
    /// Whether a snapshot reads the chunks of this file. Answered by [`DirectorySnapshotReply::Is`].
    IsBorrowed { file: InodeId },
    /// The reply is [`DirectorySnapshotReply::Roots`].
    Roots { after: InodeId },
    /// Answered by [`DirectorySnapshotReply::Snapshots`], which is empty for what is no root.
    List { directory: InodeId },
    /// Answered by [`DirectorySnapshotReply::Snapshots`], with one.
    Get { snapshot: SnapshotId },
    /// Answered by [`DirectorySnapshotReply::Node`], or by `ENOENT`.
    Node { snapshot: SnapshotId, inode: InodeId },
    /// Answered by [`DirectorySnapshotReply::Node`]. `.` and `..` are not understood.
    Lookup { snapshot: SnapshotId, parent: InodeId, name: Vec<u8> },
    /// The entries after a cookie, which is 0 at first. Answered by [`DirectorySnapshotReply::Entries`].
    ReadDir { snapshot: SnapshotId, inode: InodeId, cookie: u64, limit: u32 },
    /// The reply is [`super::MdsReply::Bytes`].
    Readlink { snapshot: SnapshotId, inode: InodeId },
    /// The reply is [`super::MdsReply::Bytes`].
    GetXattr { snapshot: SnapshotId, inode: InodeId, name: Vec<u8> },
    /// Answered by [`super::MdsReply::Bytes`]: the names, each with a zero byte behind it.
    ListXattr { snapshot: SnapshotId, inode: InodeId },
    /// What a snapshot keeps of the inodes above `after`. Answered by [`DirectorySnapshotReply::Kept`].
    Kept { snapshot: SnapshotId, after: InodeId },
    /// What may differ between two snapshots of one root. `after` is empty at first. Answered by
    /// [`DirectorySnapshotReply::Changes`].
    Changes { from: SnapshotId, to: SnapshotId, after: Vec<u8> },
    /// Looks for a saved file with this key. `after` is 0 at first. Answered by [`DirectorySnapshotReply::KeyUser`].
    KeyUser { key: KeyId, after: InodeId },
    /// As [`super::MdsRequest::AttributesSet`], for what the snapshots of a root have saved. It takes only
    /// [`REDUNDANCY_ATTRIBUTES`]. `after` is empty at first. Answered by [`DirectorySnapshotReply::RedundancySet`].
    SetRedundancy { directory: InodeId, pairs: Vec<(String, String)>, after: Vec<u8> },
    /// As `Report`, while changes of at most [`UNSETTLED_MAX`] inodes are still in progress. Answered by
    /// [`DirectorySnapshotReply::Busy`] if one of them is in the root.
    ReportExcept { attempt: SnapshotId, readiness: Readiness, unsettled: Vec<InodeId> },
}

impl DirectorySnapshotRequest {
    /// True when the request changes nothing.
    pub fn is_read(&self) -> bool {
        use DirectorySnapshotRequest::*;
        !matches!(
            self,
            Begin { .. }
                | Take { .. }
                | Abort { .. }
                | Report { .. }
                | ReportExcept { .. }
                | Delete { .. }
                | Join
                | Preserve { .. }
                | Clone { .. }
                | SetRedundancy { .. }
        )
    }
}

/// Replies about the snapshots of directories. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectorySnapshotReply {
    /// The id of the attempt, and of its snapshot.
    Begun(SnapshotId),
    /// The caller should retry soon.
    Busy,
    /// The state of an attempt.
    Progress(Progress),
    Is(bool),
    /// The file needs a cut. This saved inode borrows it, and so proves later that nobody has written meanwhile.
    NeedsCut(InodeId),
    /// By inode number. More may follow a page of [`ROOTS_PAGE_MAX`].
    Roots(Vec<RootInfo>),
    /// Ordered from the oldest to the newest.
    Snapshots(Vec<DirectorySnapshot>),
    Node(Box<SnapshotNode>),
    /// A page, which may be empty. The listing goes on after the cookie `next`, if there is one.
    Entries {
        entries: Vec<(DirEntry, SnapshotNode)>,
        next: Option<u64>,
    },
    /// Inodes that were changed or removed between this snapshot and the next, and at most how many bytes of content
    /// that keeps, before redundancy. More follows after `next`.
    Kept {
        inodes: u64,
        bytes: u64,
        next: Option<InodeId>,
    },
    /// A page, which may be empty. More follows after `next`.
    Changes {
        changes: Vec<Changed>,
        next: Option<Vec<u8>>,
    },
    /// The root whose snapshots need the key. Without one, the search goes on after `next`.
    KeyUser {
        directory: Option<InodeId>,
        next: Option<InodeId>,
    },
    /// A page was changed, up to the first inode that met a `refusal`. More follows after `next`.
    RedundancySet {
        refusal: Option<String>,
        next: Option<Vec<u8>>,
    },
}

/// What a writer is asked for. It comes again with each [`DirectorySnapshotRequest::Take`] until the writer has
/// reported it. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotNews {
    /// The writer must report [`Readiness::Prepared`].
    Prepare(SnapshotId),
    /// The writer must report [`Readiness::Paused`].
    Pause(SnapshotId),
}
