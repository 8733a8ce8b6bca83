//! What calls to the metadata servers are about: inodes, leases, chunk maps, servers, events.

use cairn_types::{
    ChunkId, ChunkVersion, ClientId, ClusterId, CsId, Epoch, FailureDomain, HostId, InodeId, LayerId, Level, MdsId,
    NodeId, Redundancy, VolumeId,
};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// What a session may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionKind {
    /// Holds leases: a mount, an NBD server, a benchmark.
    Client,
    /// Only calls: the command line.
    Admin,
}

/// The kinds of inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum InodeKind {
    File,
    Directory,
    Symlink,
    Fifo,
    Socket,
    CharDevice,
    BlockDevice,
    /// A named block volume; lives outside the tree.
    Volume,
}

/// Attributes of an inode. Times are nanoseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Attr {
    pub inode: InodeId,
    pub kind: InodeKind,
    /// The permission bits, within 0o7777.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Number of names; for directories 2 + subdirectories.
    pub nlink: u32,
    /// The size in bytes.
    pub size: u64,
    /// Bytes allocated: chunk granularity is too coarse, so this is what the last holder reported.
    pub allocated: u64,
    /// Device number of a device node.
    pub rdev: u32,
    pub atime_ns: u64,
    /// Last change of content.
    pub mtime_ns: u64,
    /// Last change of the inode.
    pub ctime_ns: u64,
}

/// Changes to attributes; absent fields stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct SetAttr {
    /// The permission bits, within 0o7777.
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// New size: growing leaves a hole; shrinking drops whole chunks past the end (the lease holder zeroes the partial
    /// one first).
    pub size: Option<u64>,
    /// As [`SetAttr::size`], but never shrinks: what a holder reports after writing.
    pub grow_to: Option<u64>,
    /// Bytes allocated, as the holder counts them.
    pub allocated: Option<u64>,
    pub atime_ns: Option<u64>,
    pub mtime_ns: Option<u64>,
    /// The exclusive holder has zeroed all that lay past the end, durably: see [`LeaseGrant::remains`].
    pub remains_zeroed: bool,
}

/// One entry in the listing of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct DirEntry {
    pub name: Vec<u8>,
    /// The inode it names.
    pub inode: InodeId,
    /// Kind of that inode.
    pub kind: InodeKind,
    /// Where to go on after this entry; opaque, stable while the directory changes.
    pub cookie: u64,
    /// Attributes, when the listing asked for them.
    pub attr: Option<Attr>,
}

/// How a rename treats an existing target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replaces it atomically (POSIX).
    Replace,
    /// Fails when it exists (`RENAME_NOREPLACE`).
    NoReplace,
    /// Swaps the two (`RENAME_EXCHANGE`).
    Exchange,
}

/// Lease modes: one exclusive holder, or any number of shared ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseMode {
    /// The holder may only read.
    Shared,
    /// The holder may read and write.
    Exclusive,
}

/// A granted lease, and all that its holder needs to begin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct LeaseGrant {
    pub volume: VolumeId,
    /// The epoch every request of this holder carries.
    pub epoch: Epoch,
    pub mode: LeaseMode,
    /// Size of the volume in bytes.
    pub size: u64,
    /// Chunk size in bytes, a power of two.
    pub chunk_size: u64,
    /// Redundancy of new chunks.
    pub redundancy: Redundancy,
    /// True when the previous holder released cleanly (or there was none): tails are empty, fencing needs no
    /// reconcile.
    pub clean: bool,
    /// A file may have content past `size`, of a writer that was gone before it told the size. Who changes the file
    /// zeroes that first; grants say so until [`SetAttr::remains_zeroed`].
    pub remains: bool,
    /// Chunk servers that hold replicas of the volume: each is to be fenced before the first read or write.
    pub servers: Vec<CsId>,
    /// For each of them the process that was let in last: zero if none is known, and an even number, which no process
    /// draws, if none may serve. Another one may lack what earlier holders have settled:
    /// it is used only when [`MdsRequest::CsHeard`](super::MdsRequest::CsHeard) says so.
    pub boots: Vec<u64>,
}

/// Part a chunk server plays for one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaRole {
    /// The replica serves requests, and counts for the quorum.
    Current,
    /// Receives new writes, serves nothing until promoted.
    Rebuilding,
}

/// One copy of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Replica {
    pub cs: CsId,
    pub role: ReplicaRole,
    /// The version with which this server last joined the set: a copy at this version or later may be raised to the
    /// chunk's.
    pub since: ChunkVersion,
}

/// One entry of a volume's chunk map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct ChunkEntry {
    /// Index of the chunk within the volume.
    pub index: u64,
    pub chunk: ChunkId,
    /// The layer it belongs to.
    pub layer: LayerId,
    pub version: ChunkVersion,
    /// Writes wait while fewer current replicas than this exist (rule 4).
    pub minimum: u8,
    /// The replica set of that version.
    pub replicas: Vec<Replica>,
    /// Number of the disk that each replica is on, in their order: zero for the first one its server had, then rising.
    /// The process of an earlier disk may still be there, and answer. Those of the
    /// [unwritten copies](Self::has_unwritten_copies) follow.
    pub disks: Vec<u32>,
}

impl ChunkEntry {
    /// True when a server outside the set has a replica that has missed no write. The holder sends
    /// [`super::MdsRequest::ChunkWrite`] before that changes.
    pub fn has_unwritten_copies(&self) -> bool {
        self.disks.len() > self.replicas.len()
    }
}

/// Where a chunk server stands in the tree disk < host < rack < row < room < site. The disk is the server itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Location {
    /// Identity of the host.
    pub host: HostId,
    /// Name of the host, for people.
    pub host_name: String,
    /// Rack, row, room, site; empty where the operator gave none.
    pub rack: String,
    pub row: String,
    pub room: String,
    pub site: String,
}

/// States of a chunk server (R0089).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CsState {
    /// The server's heartbeats arrive.
    Active,
    /// Silent for less than `mds.wd.offline_tout`.
    Inactive,
    /// Silent for longer; its chunks are replicated elsewhere.
    Offline,
    /// Being removed: its chunks move away.
    Draining,
    /// Its disk failed; it serves nothing.
    Failed,
    /// Removed by the administrator.
    Dropped,
}

impl CsState {
    /// It answers, and what is on it can be read and written.
    pub fn serves(self) -> bool {
        matches!(self, Self::Active | Self::Draining)
    }
}

/// What the cluster knows of a chunk server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct CsInfo {
    pub cs: CsId,
    /// Where clients reach it.
    pub addr: SocketAddr,
    pub location: Location,
    /// Its tier, 0 to 3.
    pub tier: u8,
    pub state: CsState,
    /// It is being removed, in whatever state it is.
    pub draining: bool,
    /// Figures of its last heartbeat.
    pub stats: CsStats,
    /// The repository directory on its host.
    pub repository: String,
}

/// Figures of a chunk server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CsStats {
    /// Bytes it can store in all.
    pub capacity: u64,
    /// The bytes in use.
    pub used: u64,
    /// Number of chunk copies.
    pub chunks: u64,
    /// Requests waiting at this moment.
    pub queue_depth: u32,
    /// Reads served since start.
    pub reads: u64,
    /// Writes served since start.
    pub writes: u64,
    /// Bytes read since start.
    pub read_bytes: u64,
    /// Bytes written since start.
    pub written_bytes: u64,
    /// Checksum errors found since start.
    pub corruptions: u64,
    /// What its disk did wrong since start.
    pub flags: CsFlags,
}

/// What is wrong with the disk of a chunk server, a letter each (R0372 to R0376).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CsFlags(pub u8);

impl CsFlags {
    /// `H`: it reported an error of reading or writing.
    pub const BROKEN: Self = Self(1);
    /// `h`: a block did not have its checksum.
    pub const DAMAGED: Self = Self(2);
    /// `T`: it did not answer within the deadline.
    pub const TIMEOUT: Self = Self(4);
    /// `R`: the directory was not there when the server was to start.
    pub const MISSING: Self = Self(8);
    /// `S`: its journal is missing, damaged or on a failed device.
    pub const JOURNAL: Self = Self(16);
    /// The flags of the main disk, with their letters and what they mean.
    pub const ALL: [(Self, char, &str); 4] = [
        (Self::BROKEN, 'H', "the disk reported an error"),
        (Self::DAMAGED, 'h', "a block failed its checksum"),
        (Self::TIMEOUT, 'T', "the disk did not respond in time"),
        (Self::MISSING, 'R', "the server directory was missing at startup"),
    ];
    /// [`CsFlags::ALL`] and the flag of the journal.
    pub const KNOWN: [(Self, char, &str); 5] =
        [Self::ALL[0], Self::ALL[1], Self::ALL[2], Self::ALL[3], (Self::JOURNAL, 'S', "the journal is lost")];
    /// It is on probation, because it held up writes or reads. This is no fault of its disk, and has no letter.
    pub const SLOW: Self = Self(32);
    /// It is on probation, because it failed again and again.
    pub const FLAPPING: Self = Self(64);

    /// Without the flags of probation.
    #[must_use]
    pub fn of_disk(self) -> Self {
        self.without(Self::SLOW).without(Self::FLAPPING)
    }

    /// Why the server is on probation, if it is: `slow`, or else `flapping`.
    pub fn probation(self) -> Option<&'static str> {
        [(Self::SLOW, "slow"), (Self::FLAPPING, "flapping")].into_iter().find(|it| self.has(it.0)).map(|it| it.1)
    }

    /// True when all of `other` are set.
    pub fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// The union of both sets of flags.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Those of `self` that `other` has not.
    #[must_use]
    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// The letters; nothing for a disk without fault.
impl std::fmt::Display for CsFlags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let set = Self::KNOWN.iter().filter(|(flag, ..)| self.has(*flag));
        f.pad(&set.map(|(_, letter, _)| *letter).collect::<String>())
    }
}

/// What the cluster knows of a metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct MdsInfo {
    pub mds: MdsId,
    /// Where clients, chunk servers and other metadata servers reach it.
    pub addr: SocketAddr,
    /// Votes already, or still catching up.
    pub voter: bool,
    /// The repository directory on its host.
    pub repository: String,
}

/// How far a metadata server is behind its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum MdsLag {
    #[default]
    None,
    /// It lacks many entries of the log.
    Behind,
    /// It has accepted nothing for a while.
    Silent,
    /// What it lacks is gone from the log: it gets the whole state.
    Resync,
    /// It said that it was going to stop, and has not been heard since.
    Stopped,
}

/// What ails a metadata server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MdsCondition {
    /// The disk of its repository has little room left, or none.
    pub no_room: bool,
    /// How far it is behind.
    pub lag: MdsLag,
}

/// The identity, size and settings of a block volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct VolumeInfo {
    pub volume: VolumeId,
    /// Its name; names are hints, ids attach.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// Chunk size in bytes.
    pub chunk_size: u64,
    /// Redundancy of its chunks.
    pub redundancy: Redundancy,
    /// On which level copies differ.
    pub failure_domain: FailureDomain,
    pub tier: u8,
    /// The number of allocated chunks.
    pub chunks: u64,
    /// Holder of the exclusive lease, with its epoch.
    pub holder: Option<(ClientId, Epoch)>,
    /// When it was created, nanoseconds since 1970.
    pub created_ns: u64,
}

/// What a caller wants of a new volume; absent fields take the cluster's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct VolumeOptions {
    pub redundancy: Option<Redundancy>,
    pub failure_domain: Option<FailureDomain>,
    /// Tier 0 to 3.
    pub tier: Option<u8>,
    /// Chunk size: a power of two from 1 MiB to 256 MiB.
    pub chunk_size: Option<u64>,
}

/// Severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum Severity {
    Info,
    /// Look at it some day.
    Warning,
    /// Look at it now.
    Error,
}

/// One line of the event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct ClusterEvent {
    /// Number, from 1, without gaps.
    pub number: u64,
    /// When, nanoseconds since 1970 by the leader's clock.
    pub wall_ns: u64,
    pub severity: Severity,
    /// Short code, as `MDS-1001`.
    pub code: String,
    /// What happened, a sentence.
    pub text: String,
}

/// Counts of chunks by state (R0389–R0399), kept incrementally. A chunk counts under its most serious state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct ChunkCounts {
    pub total: u64,
    /// Chunks with enough current replicas.
    pub healthy: u64,
    /// A replica inactive for less than the offline timeout.
    pub standby: u64,
    /// Below normal, at or above minimum.
    pub degraded: u64,
    /// Degraded, with stale replicas around.
    pub urgent: u64,
    /// Below minimum: writes wait.
    pub blocked: u64,
    /// Blocked and queued first for repair.
    pub pending: u64,
    /// No current replica online.
    pub offline: u64,
    /// A copy is being made.
    pub replicating: u64,
    /// More replicas than normal.
    pub overcommitted: u64,
    /// Replicas that are being removed.
    pub deleting: u64,
    /// Chunks that were allocated but never used.
    pub void: u64,
}

/// Health of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum ClusterHealth {
    Healthy,
    /// Something is inactive, offline or below its redundancy.
    Degraded,
    /// Too many servers are offline: repair waits for an operator.
    Failed,
    /// A new leader of the metadata servers has not heard all chunk servers yet. In what the metadata servers remember
    /// of their events: to be told anew.
    Unknown,
}

/// The summary behind `cairn stat`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct ClusterStat {
    pub name: String,
    pub cluster: ClusterId,
    pub health: ClusterHealth,
    /// Raw capacity of all chunk servers in use.
    pub capacity: u64,
    /// The raw bytes in use.
    pub used: u64,
    /// Inodes in the namespace.
    pub inodes: u64,
    /// The number of block volumes.
    pub volumes: u64,
    pub chunks: ChunkCounts,
    /// Copies with a damaged block that have not been replaced yet: some may be the only ones.
    pub damaged: u64,
    pub mds: Vec<MdsInfo>,
    pub leader: Option<MdsId>,
    /// Metadata servers that do not answer the leader.
    pub mds_silent: Vec<MdsId>,
    pub cs: Vec<CsInfo>,
    pub clients: Vec<SessionInfo>,
    /// Metadata servers that something ails.
    pub mds_ill: Vec<(MdsId, MdsCondition)>,
    /// Why copying to other servers waits for an operator, if it does: the limit exceeded, and what is offline now.
    pub brake: Option<String>,
    /// Chunks of servers that came, went or were removed are still being looked at: more may lack copies than counted.
    pub counting: bool,
    /// Why chunks that lack copies get none, where only an operator can change that.
    pub stuck: Option<String>,
}

/// A client's session, as the metadata servers see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct SessionInfo {
    pub client: ClientId,
    /// Host it runs on.
    pub host_name: String,
    /// What it is, as `mount /mnt/stor1`.
    pub purpose: String,
    /// The number of leases that it holds.
    pub leases: u64,
}

/// The release level of somebody in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct MemberLevel {
    pub node: NodeId,
    /// Where it is and what it does, for people.
    pub what: String,
    /// Its level; none when the leader does not hear it.
    pub level: Option<Level>,
}

/// A chunk copy as a chunk server reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct ChunkReport {
    pub chunk: ChunkId,
    /// The server's version of it.
    pub version: ChunkVersion,
}

/// What a chunk server is told to do. Each order is idempotent and repeated until its effect is reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum CsOrder {
    /// Raise a chunk from `since` or later to `version`.
    Raise {
        chunk: ChunkId,
        /// Lowest version the copy may have now.
        since: ChunkVersion,
        /// The version to adopt.
        version: ChunkVersion,
        /// The replica set of that version: kept with the copy, for the day all metadata are lost.
        replicas: Vec<Replica>,
    },
    /// Make or freshen a copy at `version` from one of `sources`, then report it.
    Rebuild {
        /// Map entry of the chunk at that version.
        entry: ChunkEntry,
        volume: VolumeId,
        /// The number of blocks in the chunk.
        block_count: u32,
        /// Current replicas to copy from, nearest first, with their addresses.
        sources: Vec<(CsId, SocketAddr)>,
        /// A source is known to have had its copy. While none is, and none has one now, the chunk was allocated and no
        /// write to it can have been acknowledged: all its current replicas would have created it before. Without
        /// sources, true builds a replica in which every block is lost, and false accepts the server's own as it is.
        created: bool,
        /// Which copies come first: see [`super::PRIORITY_BLOCKED`]. It may be another one when the order is repeated.
        priority: u8,
    },
    /// Delete the copy: the chunk is gone or lives elsewhere. Only if the copy's version is at most `version`.
    Delete {
        chunk: ChunkId,
        /// Highest version to delete.
        version: ChunkVersion,
    },
    /// Verify so many chunks a minute from now on (`mds.wd.verify_chunks`); nothing is reported back.
    VerifyRate {
        /// Chunks a minute; zero switches the scrub off.
        chunks_per_minute: u32,
    },
    /// The cluster is at this level: what came with it may be used. Not told at the first one.
    Level(Level),
    /// The holder of these volumes was revoked: durably refuse every epoch below these, as for
    /// [`crate::cs::CsRequest::Fence`]. The next heartbeat over the same link says that it is done.
    Fence(Vec<(VolumeId, Epoch)>),
    /// Read a copy through, and report whether all of it is readable.
    Check { chunk: ChunkId },
    /// As [`CsOrder::Check`], and fetch each damaged block from a replica that has it.
    Repair {
        chunk: ChunkId,
        /// The other current replicas that can be reached.
        sources: Vec<(CsId, SocketAddr)>,
    },
    /// Follows a [`CsOrder::Rebuild`]: where no source knows what a block held, the replica keeps its own.
    KeepOwn { chunk: ChunkId },
    /// The log archive is behind until it has this entry. The server keeps the highest such index for a recovery.
    ArchiveNeeds { index: u64 },
}

/// How an order ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct OrderDone {
    pub chunk: ChunkId,
    /// The version the order named.
    pub version: ChunkVersion,
    pub kind: OrderKind,
    /// Why not, if it failed.
    pub error: Option<String>,
    /// Of a rebuild: the first block that no source could give. The copy is complete but for such blocks, which are
    /// damaged until they are written. Of a check: the first block that is damaged here.
    pub lost: Option<u32>,
    /// Of a rebuild that began with nothing: the servers it copied from. The copy has all that any of them could give.
    pub sources: Vec<CsId>,
}

impl OrderDone {
    /// An order that ended without a lost block, and not from sources.
    pub fn new(chunk: ChunkId, version: ChunkVersion, kind: OrderKind, error: Option<String>) -> Self {
        Self { chunk, version, kind, error, lost: None, sources: Vec::new() }
    }
}

/// Kind of a finished order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum OrderKind {
    Raise,
    Rebuild,
    Delete,
    Check,
}

/// Where a chunk store stands in its own history, told at registration. Each start that is acknowledged has a nonce of
/// its own, and names that of the start before: a copy of the store that was left behind names another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// Number of this start, counting those that were acknowledged.
    pub generation: u64,
    /// Nonce of the last start that was acknowledged; zero in a new store. Equal to `nonce` when this start has been.
    pub previous: u64,
    /// Nonce of this start.
    pub nonce: u64,
    /// Drawn by the process, as in its heartbeats.
    pub boot: u64,
    /// The highest log sequence number the store held when this start began.
    pub recovered: u64,
}

/// How long the log of a chunk server was, as a client heard it with an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct HeardLog {
    pub cs: CsId,
    /// Drawn by the process that said so.
    pub boot: u64,
    /// The highest log sequence number that was durable.
    pub durable: u64,
    /// It has taken writes of this client: a store that does not descend from its own lacks them.
    pub written: bool,
    /// The process that answers there now, when the client waits to hear whether it may be used; else zero.
    pub now: u64,
}

/// Chunks of a volume or file that would be lost with a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostChunks {
    /// The volume; of a file its inode.
    pub volume: VolumeId,
    /// Name of a block volume; empty for a file.
    pub name: String,
    /// Chunks with no other current copy at all.
    pub only: u64,
    /// Chunks whose other current copies are damaged or on servers that do not answer.
    pub unreachable: u64,
}

impl Lineage {
    /// True when the store dropped the end of its log before this start, and may lack flushed writes. It says so with
    /// an even nonce.
    pub fn follows_dropped_log(&self) -> bool {
        self.nonce.is_multiple_of(2)
    }
}
