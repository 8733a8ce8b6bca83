//! What a mount knows that neither the kernel nor the cluster can tell. Format: `docs/formats/hand-over.md`.

use crate::core::Told;
use crate::locks::Lock;
use cairn_client::SessionState;
use cairn_types::{ClientId, Epoch, InodeId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct FilesState {
    #[serde(with = "Session")]
    pub(super) session: SessionState,
    /// Names the mount in its lock records.
    pub mount_id: u64,
    pub root: InodeId,
    pub(super) is_read_only: bool,
    pub(super) has_quotas: bool,
    pub(super) next_handle: u64,
    pub(super) files: Vec<FileState>,
    pub(super) locks: Vec<FileLockState>,
    pub(super) waiting_locks: Vec<WaitingLock>,
    pub(super) kernel_inodes: Vec<KernelInodeState>,
    #[serde(default)]
    pub(super) walks: Vec<WalkState>,
    pub(super) sent_attributes: Vec<(InodeId, Told)>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "SessionState")]
struct Session {
    client: ClientId,
    nonce: u64,
    next_sequence: u64,
    has_met_snapshots: bool,
    settled_leases: Vec<(VolumeId, Epoch)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FileState {
    pub inode: InodeId,
    pub has_lease: bool,
    pub is_pinned: bool,
    pub fences: u64,
    /// The flags of chattr(1), as they were last read.
    pub flags: u32,
    pub has_stale_pages: bool,
    /// Pages were invalidated since the last write through the cache (F4).
    pub may_refill: bool,
    pub handles: Vec<HandleState>,
}

/// The fields are those of [`crate::core::Handle`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandleState {
    pub number: u64,
    pub writer: bool,
    pub direct: bool,
    pub fences: u64,
    pub opened_after: u64,
    pub used: bool,
    pub opener: u32,
    pub generation: u64,
    pub has_lost_locks: bool,
    pub dirties_pages: bool,
    pub is_lock_file: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FileLockState {
    pub inode: InodeId,
    pub held: Vec<Lock>,
    /// The stored record may have more than the locks that are held.
    pub is_cached: bool,
}

/// A request for a lock that waits until it is granted, or its thread gets a signal.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct WaitingLock {
    /// The front end's id of the request.
    pub request: u64,
    pub inode: InodeId,
    pub lock: Lock,
    pub thread: u32,
}

/// The kernel's view of a file on a `writeback` mount.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KernelInodeState {
    pub inode: InodeId,
    pub lookups: u64,
    pub generation: u64,
    pub size: u64,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
    pub must_replace: bool,
    pub has_old_mtime: bool,
    pub is_replacing: bool,
}

/// A thread that has got `ESTALE`, and walks its path again.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WalkState {
    pub thread: u32,
    pub name: Option<(InodeId, Vec<u8>)>,
    pub pinned: Option<InodeId>,
}
