//! Calls to the metadata servers. Declared schema, encoded with postcard; version the enums by appending variants only.
//!
//! Any metadata server takes any call: a follower answers [`MdsError::NotLeader`] with the leader's address for calls
//! that change something. A changing call carries the session and a call number, so that a retry after a lost answer
//! takes effect once (I18): the state machine remembers the answers a session has not acknowledged yet.

use cairn_types::{ClientId, CsId, Duration, VolumeId};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

pub mod archive;
pub mod arrivals;
pub mod ask;
pub mod catalog;
pub mod clocks;
pub mod compression;
pub mod damage;
pub mod directory_snapshots;
pub mod encryption;
mod error;
pub mod facts;
pub mod file_layers;
pub mod jobs;
pub mod key_rule;
pub mod layers;
pub mod locality;
pub mod network;
pub mod parameters;
pub mod plans;
pub mod projects;
pub mod qos;
pub mod quotas;
pub mod replicas;
mod reply;
mod request;
pub mod risks;
pub mod safeguards;
pub mod services;
pub mod small_files;
mod stamps;
pub mod stripes;
mod types;
pub mod volume_keys;

pub use error::MdsError;
pub use reply::MdsReply;
pub use request::{MdsRequest, Presets, UnnamedFile};
pub use types::*;

/// Longest name of a directory entry, in bytes (as POSIX `NAME_MAX`).
pub const NAME_MAX: usize = 255;
/// Largest size of a file or volume: the client's address space.
pub const SIZE_MAX: u64 = 1 << 62;
/// Longest target of a symbolic link, in bytes.
pub const SYMLINK_MAX: usize = 4095;
/// Most entries in one answer to a listing call; the caller asks on.
pub const LIST_MAX: usize = 4096;
/// Most indexes in one [`MdsRequest::ChunkAllocate`].
pub const ALLOCATE_MAX: usize = 64;
/// Most orders in the answer to one heartbeat or report of a chunk server.
pub const ORDERS_MAX: usize = 256;
/// Priority of copies for which writes wait; the higher the number, the longer a copy may wait for others.
pub const PRIORITY_BLOCKED: u8 = 0;
/// A chunk server makes so many copies more at a time than it would otherwise, if writes wait for them.
pub const BLOCKED_COPIES_EXTRA: u32 = 8;
/// How long a session lasts without renewal.
pub const SESSION_TERM: Duration = Duration::from_secs(10);
/// How long after a renewal the holder of a lease may answer reads by one replica or by its map alone; from then on it
/// asks all of them. So long after the last renewal the leases of a session that has ended pass on.
pub const LEASE_TERM: Duration = Duration::from_secs(4);
/// Changing calls of a session that may be unanswered at once: as many answers are kept for it.
pub const CALL_WINDOW: u64 = 256;
/// Largest extended attribute value, in bytes (as Linux).
pub const XATTR_VALUE_MAX: usize = 65536;
/// The extended attribute that holds the flags of chattr(1). Format: `docs/formats/shared-files.md`.
pub const FLAGS_XATTR: &[u8] = b"system.cairn.flags";
/// Largest value in the key-value store, in bytes.
pub const KV_VALUE_MAX: usize = 1 << 20;

/// Envelope of every call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Call {
    /// The caller's session; zero before [`MdsRequest::SessionOpen`] answered and for read-only calls without a
    /// session.
    pub session: ClientId,
    /// Number of this call within the session, from 1; zero for calls that change nothing.
    pub sequence: u64,
    /// Every call up to this one has been answered and its answer may be forgotten.
    pub acknowledged: u64,
    /// The caller's wall clock, nanoseconds since 1970: becomes the times of inodes.
    pub wall_ns: u64,
    pub request: MdsRequest,
}

/// What a chunk server says of itself when it joins or comes back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct CsProfile {
    /// Its id, none for a new server.
    pub cs: Option<CsId>,
    /// Uuid of its store; a known id with another uuid is refused.
    pub store: [u8; 16],
    /// Where clients reach it.
    pub addr: SocketAddr,
    pub location: Location,
    /// Tier 0 to 3.
    pub tier: u8,
    /// The capacity in bytes.
    pub capacity: u64,
    /// Repository directory, for `list-services`.
    pub repository: String,
}

/// Unasked news for a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum Push {
    /// Somebody else wants this lease: flush, settle, release when nothing has it open for writing.
    LeaseRecall {
        volume: VolumeId,
        /// The mode wanted by the other side.
        wanted: LeaseMode,
    },
    /// Map entries of a volume changed (a replica was added or promoted).
    MapChanged { volume: VolumeId },
    /// The size of a volume changed.
    Resized {
        volume: VolumeId,
        /// New size in bytes.
        size: u64,
    },
    /// Chunk servers came, went or moved.
    TopologyChanged,
    /// A chunk server has orders waiting: send a heartbeat now.
    OrdersWaiting,
    /// Another call waits for a directory lease: commit what was deferred, forget what was cached, and release it.
    DirectoryRecall {
        /// The inode that the lease is on.
        inode: cairn_types::InodeId,
        /// The id of the lease.
        lease: u64,
    },
    /// About the quotas of directories.
    Quota(quotas::QuotaNews),
    /// A snapshot of a directory waits for this session.
    DirectorySnapshot(directory_snapshots::SnapshotNews),
    /// Another client waits for this one, which is to probe its own network.
    CheckNetwork,
    /// Tells a chunk server which passes are valid.
    PassRules(Box<crate::pass::PassRules>),
    /// A chunk server is to send its rules to these others, which the leader does not reach.
    RelayPassRules(Vec<(CsId, SocketAddr)>),
}

/// A piece of a state image, streamed to a metadata server that lags behind the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePiece {
    /// Log index of the image, which moves on while it is sent: what counts is that of the last piece.
    pub index: u64,
    /// Term of that index.
    pub term: u64,
    /// Number of this piece, from 0.
    pub piece: u64,
    /// Opaque configuration state, in the first piece and in the last.
    pub conf_state: Vec<u8>,
    /// Keys and values, in the order in which they are to be written; none for a key that went after it was sent.
    pub pairs: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// No more pieces follow.
    pub last: bool,
}
