//! Requests about the quotas of directories. Design: `docs/design/quotas.md`.

use cairn_types::InodeId;
use serde::{Deserialize, Serialize};

/// Most quotas in a cluster.
pub const QUOTAS_MAX: usize = 65_536;
/// Most quotas in one reply.
pub const QUOTA_PAGE_MAX: usize = 128;
/// Longest path that is stored with a quota, in bytes.
pub const QUOTA_PATH_MAX: usize = 4096;

/// What a directory tree holds or may hold. In a limit, zero means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaAmount {
    /// Allocated bytes of regular files, before redundancy.
    pub bytes: u64,
    /// Inodes of all kinds below the directory.
    pub files: u64,
}

/// The quota of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct QuotaInfo {
    pub directory: InodeId,
    /// Its path, unless it or an ancestor was renamed since the quota was last set.
    pub path: Option<Vec<u8>>,
    pub limit: QuotaAmount,
    pub used: QuotaAmount,
    /// What the directory held before it got the quota is still being added to `used`.
    pub is_counting: bool,
}

/// The quotas that apply to an inode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Covering {
    /// Innermost first. That of a directory itself is among them.
    pub quotas: Vec<QuotaInfo>,
    /// The bytes that a file may have allocated in all. Absent without a limit of bytes.
    pub allocated_max: Option<u64>,
}

/// Requests about quotas. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuotaRequest {
    /// Changes the limits that are given. A directory whose limits are both zero has no quota. `path` is kept for
    /// listings. Answered by [`QuotaReply::Covering`].
    Set { directory: InodeId, path: Vec<u8>, bytes: Option<u64>, files: Option<u64> },
    /// The reply is [`QuotaReply::Covering`].
    Get { inode: InodeId },
    /// The reply is [`QuotaReply::List`].
    List { after: InodeId },
}

impl QuotaRequest {
    /// True when the request changes nothing.
    pub fn is_read(&self) -> bool {
        !matches!(self, Self::Set { .. })
    }
}

/// Replies about quotas. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuotaReply {
    /// The quotas of one inode.
    Covering(Covering),
    /// By inode number. More may follow a page of [`QUOTA_PAGE_MAX`].
    List(Vec<QuotaInfo>),
}

/// What a session is told of quotas. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuotaNews {
    /// The cluster has quotas. It comes before each answer to [`super::MdsRequest::StatFs`].
    InUse,
    /// [`Covering::allocated_max`] of a file, for the session that has acquired or written it.
    Ceiling { file: InodeId, allocated_max: u64 },
    /// A batch has created a file although a quota was used up.
    Overrun,
}
