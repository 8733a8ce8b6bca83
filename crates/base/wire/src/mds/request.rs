//! Requests to the metadata servers. New variants go at the end.

use super::*;
use cairn_types::{ChunkId, ClientId, CsId, Epoch, HostId, InodeId, Level, MdsId, VolumeId};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Everything that can be asked of the metadata servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum MdsRequest {
    // Sessions.
    /// Opens a session; answered by [`MdsReply::Session`].
    SessionOpen {
        kind: SessionKind,
        host: HostId,
        host_name: String,
        /// What it is, for people.
        purpose: String,
        /// Drawn by the client, so that a retried open finds the same session.
        nonce: u64,
    },
    /// Renews the session and with it all its leases.
    SessionRenew,
    /// Ends the session. Leases it still has are void, and count as lost: only [`MdsRequest::LeaseRelease`] gives one
    /// back.
    SessionClose,
    /// Ends another session by force: `cairn client delete`. Its leases pass on once fenced, and its client is told so
    /// whenever it comes back ([`MdsError::SessionRevoked`]).
    SessionRevoke {
        client: ClientId,
    },

    // Namespace. Names are bytes without `/` and NUL.
    /// Walks an absolute path from the root without following a final symlink; answered by [`MdsReply::Attr`].
    Resolve {
        /// The path, `/` separated.
        path: Vec<u8>,
    },
    /// Attributes of the inode a name leads to.
    Lookup {
        parent: InodeId,
        name: Vec<u8>,
    },
    /// Attributes of an inode.
    GetAttr {
        inode: InodeId,
    },
    /// Changes attributes; answered by [`MdsReply::Attr`].
    SetAttr {
        inode: InodeId,
        set: SetAttr,
    },
    /// Creates a file, directory or node; answered by [`MdsReply::CreatedIn`]. With `lease` a file's exclusive lease
    /// comes along.
    Create {
        parent: InodeId,
        name: Vec<u8>,
        /// Kind of inode, any but symlink and volume.
        kind: InodeKind,
        /// The permission bits, within 0o7777.
        mode: u32,
        uid: u32,
        gid: u32,
        /// Device number for device nodes.
        rdev: u32,
        /// Grant the exclusive lease with it (files only).
        lease: bool,
    },
    /// Creates a symbolic link; answered by [`MdsReply::Attr`].
    Symlink {
        parent: InodeId,
        name: Vec<u8>,
        /// What it points to.
        target: Vec<u8>,
        uid: u32,
        gid: u32,
    },
    /// Target of a symbolic link; answered by [`MdsReply::Bytes`].
    Readlink {
        inode: InodeId,
    },
    /// A further name for an inode; answered by [`MdsReply::Attr`].
    Link {
        inode: InodeId,
        /// Directory of the new name.
        parent: InodeId,
        name: Vec<u8>,
    },
    /// Removes a name; the inode goes with its last name and last open handle.
    Unlink {
        parent: InodeId,
        name: Vec<u8>,
    },
    /// Removes an empty directory; the answer is what its attributes are without a name.
    Rmdir {
        parent: InodeId,
        name: Vec<u8>,
    },
    /// Renames an entry atomically.
    Rename {
        parent: InodeId,
        name: Vec<u8>,
        new_parent: InodeId,
        new_name: Vec<u8>,
        /// What to do with an existing target.
        mode: RenameMode,
    },
    /// Entries of a directory after `cookie` (0: from the start, without `.` and `..`); answered by
    /// [`MdsReply::Entries`].
    ReadDir {
        inode: InodeId,
        /// Cookie of the last entry seen.
        cookie: u64,
        /// The reply has at most this many entries.
        limit: u32,
        /// Also return the attributes of each entry.
        attributes: bool,
    },
    /// Parent of a directory; answered by [`MdsReply::Attr`].
    Parent {
        inode: InodeId,
    },
    /// Value of an extended attribute; answered by [`MdsReply::Bytes`].
    GetXattr {
        inode: InodeId,
        /// Name with its namespace, as `user.note`.
        name: Vec<u8>,
    },
    /// Sets an extended attribute.
    SetXattr {
        inode: InodeId,
        /// Name with its namespace.
        name: Vec<u8>,
        value: Vec<u8>,
        /// Must (`Some(true)`) or must not (`Some(false)`) exist already.
        exists: Option<bool>,
    },
    /// Names of extended attributes, NUL-terminated; answered by [`MdsReply::Bytes`].
    ListXattr {
        inode: InodeId,
    },
    /// Removes an extended attribute.
    RemoveXattr {
        inode: InodeId,
        /// Name with its namespace.
        name: Vec<u8>,
    },
    /// Says that this session has the inode open, so that it outlives its last name. Counted per session.
    OpenHandle {
        inode: InodeId,
    },
    /// Undoes one [`MdsRequest::OpenHandle`] request.
    CloseHandle {
        inode: InodeId,
    },
    /// Space and inodes of the file system; answered by [`MdsReply::StatFs`].
    StatFs,

    // Cairn's attributes: replicas, failure-domain, tier, chunk-size.
    /// Attributes of an inode as `key=value`, inherited ones resolved; answered by [`MdsReply::Pairs`].
    AttributesGet {
        /// The inode; a block volume's id as inode works too.
        inode: InodeId,
    },
    /// Sets attributes, all of them or none; new files and directories inherit them.
    AttributesSet {
        inode: InodeId,
        /// Keys and values, checked.
        pairs: Vec<(String, String)>,
    },

    // Block volumes.
    /// Creates a volume; answered by [`MdsReply::Volume`].
    VolumeCreate {
        name: String,
        /// The size in bytes.
        size: u64,
        options: VolumeOptions,
    },
    /// Finds a volume by name, or by id written in digits; answered by [`MdsReply::Volume`].
    VolumeGet {
        /// The volume's name or id.
        name: String,
    },
    /// Volumes after a name; answered by [`MdsReply::Volumes`].
    VolumeList {
        /// Name of the last one seen, empty at first.
        after: String,
        /// The reply has at most this many entries.
        limit: u32,
    },
    /// Changes the size; shrinking asks for `shrink` and drops what lies past the end.
    VolumeResize {
        volume: VolumeId,
        /// New size in bytes.
        size: u64,
        /// Allow it to become smaller.
        shrink: bool,
    },
    /// Deletes a volume; refused while somebody holds its lease.
    VolumeDelete {
        volume: VolumeId,
    },
    VolumeRename {
        volume: VolumeId,
        name: String,
    },

    // Leases and chunk maps.
    /// Asks for a lease; answered by [`MdsReply::Lease`]. When another session holds it, that session is asked to give
    /// it back and the call answers [`MdsError::Held`]; the caller asks again.
    LeaseAcquire {
        volume: VolumeId,
        mode: LeaseMode,
    },
    /// Gives leases back: everything acknowledged was flushed and settled.
    LeaseRelease {
        leases: Vec<(VolumeId, Epoch)>,
    },
    /// Map entries from `index` on; answered by [`MdsReply::Chunks`]. Unallocated indexes are absent.
    ChunkMap {
        volume: VolumeId,
        /// The index of the first chunk.
        index: u64,
        /// The reply has at most this many entries.
        limit: u32,
    },
    /// Allocates chunks that do not exist yet; answered by [`MdsReply::Chunks`] with all asked for, new or not.
    ChunkAllocate {
        volume: VolumeId,
        /// The epoch of the sender's lease.
        epoch: Epoch,
        /// Indexes wanted, at most [`ALLOCATE_MAX`].
        indexes: Vec<u64>,
    },
    /// The holder cannot reach a server, or a copy there is bad: takes the server out of the replica sets of these
    /// chunks (all of the volume's when empty) in one commit. Never takes the last current replica, nor, when it is
    /// about all chunks, one beside which no other is known to be there. Answered by [`MdsReply::Excluded`].
    ReplicaFailed {
        volume: VolumeId,
        /// The epoch of the sender's lease.
        epoch: Epoch,
        cs: CsId,
        /// Chunks concerned; empty for all.
        chunks: Vec<ChunkId>,
        /// Servers that refuse earlier holders, and have answered this one since it gave `cs` up. Only of interest when
        /// it is about all chunks.
        answering: Vec<CsId>,
    },
    /// Whole chunks of zeros: drops them from the map.
    ChunkDrop {
        volume: VolumeId,
        /// The epoch of the sender's lease.
        epoch: Epoch,
        /// The index of the first chunk.
        index: u64,
        count: u64,
    },

    // Chunk servers.
    /// A chunk server joins or comes back, and says which of all states of its store this one is; answered by
    /// [`MdsReply::CsRegistered`], or by [`MdsReply::CsTurnedAway`] when it is not the one the cluster last knew. Sent
    /// again with `previous` equal to `nonce` once the first answer is durable in the store: only then it serves.
    CsJoin {
        server: CsProfile,
        /// Where its store stands.
        lineage: Lineage,
    },
    /// Sent every second, and at once when an order was done; answered by [`MdsReply::Orders`].
    CsHeartbeat {
        cs: CsId,
        /// Drawn at each start: tells a restart.
        boot: u64,
        stats: CsStats,
        /// Orders done since the last one.
        done: Vec<OrderDone>,
        /// Blocks found damaged since the last one: chunk and first bad block.
        damaged: Vec<(ChunkId, u32)>,
        /// The disk failed, in words.
        failed: Option<String>,
    },
    /// A piece of the list of all copies a server holds, ascending by chunk, sent after registering and hourly. The
    /// answer [`MdsReply::Orders`] deletes orphans; the last piece has `last` set.
    CsReport {
        cs: CsId,
        /// Chunks above this id are covered by this piece.
        after: ChunkId,
        chunks: Vec<ChunkReport>,
        /// No more pieces follow.
        last: bool,
    },
    /// Takes a server out: drains it, or drops it at once with `force`; `cancel` stops a drain.
    CsRemove {
        cs: CsId,
        /// Drop an irrecoverably lost server without draining.
        force: bool,
        /// Stop an ongoing removal.
        cancel: bool,
    },

    // Cluster.
    /// Addresses of all servers; answered by [`MdsReply::Topology`].
    Topology,
    /// The summary; answered by [`MdsReply::Stat`].
    Stat,
    /// Events after a number; answered by [`MdsReply::Events`].
    Events {
        /// Number of the last one seen.
        after: u64,
        /// The reply has at most this many entries.
        limit: u32,
    },
    /// All configuration parameters; answered by [`MdsReply::Pairs`].
    ConfigList,
    /// Sets configuration parameters, as `mds.wd.offline_tout`; all of them or none.
    ConfigSet {
        /// Keys and values, checked.
        pairs: Vec<(String, String)>,
    },
    /// Asks for admission of a metadata server; answered by [`MdsReply::MdsAdmitted`].
    MdsAdd {
        /// Where it will listen.
        addr: SocketAddr,
        /// The directory of the server's repository.
        repository: String,
        /// Drawn by the joining server: a retry finds the same id.
        nonce: u64,
    },
    /// Removes a metadata server.
    MdsRemove {
        mds: MdsId,
    },
    /// State of this very server, not the cluster's; answered by [`MdsReply::MdsStatus`].
    MdsStatus,

    // Key-value store for services.
    /// Value of a key; answered by [`MdsReply::Kv`].
    KvGet {
        key: Vec<u8>,
    },
    /// Sets a key, if its revision is still `expected` (0: must not exist; none: whatever).
    KvPut {
        key: Vec<u8>,
        value: Vec<u8>,
        /// The revision that the key must have.
        expected: Option<u64>,
    },
    /// Deletes a key, if its revision is still `expected`.
    KvDelete {
        key: Vec<u8>,
        /// The revision that the key must have.
        expected: Option<u64>,
    },
    /// Keys with a prefix, after a key; answered by [`MdsReply::KvList`].
    KvList {
        prefix: Vec<u8>,
        /// The last key of the previous page.
        after: Vec<u8>,
        /// The reply has at most this many entries.
        limit: u32,
    },

    /// A server has no room for what the holder writes to a chunk: another one is to get a copy. Where enough copies
    /// are left the full server leaves the set at once, else when the new copy is complete. Answered by
    /// [`MdsReply::Chunks`] with the entry, unchanged while a copy is being made or all that have room are busy, and by
    /// [`MdsError::NoSpace`] when no server has room.
    ReplicaFull {
        volume: VolumeId,
        /// The epoch of the sender's lease.
        epoch: Epoch,
        cs: CsId,
        chunk: ChunkId,
    },

    /// A page of the whole state at one index, for a backup: asked of the leader, pages in order from 0. Answered by
    /// [`MdsReply::StatePage`]. One backup is under way at a time.
    StatePage {
        /// Drawn by the caller: names its backup.
        token: u64,
        /// Number of the page; the last one may be asked for again.
        page: u64,
    },
    /// How much of its store's log is durable: a copy with less is an older one. Answered by [`MdsReply::Done`].
    CsMark {
        cs: CsId,
        /// Drawn at each start.
        boot: u64,
        /// The highest durable log sequence number.
        durable: u64,
        /// The server is about to stop, as it was asked to.
        stopping: bool,
    },
    /// What removing a server would mean, a piece of its copies at a time; answered by [`MdsReply::CsExamined`].
    CsExamine {
        cs: CsId,
        /// Copies of this volume and later ones.
        volume: VolumeId,
        /// Copies of this index in it and later ones.
        index: u64,
    },
    /// Drops a server at once, with the only current copies of chunks on it: what needs them is lost. All else is
    /// refused as in [`MdsRequest::CsRemove`] with `force`.
    CsAbandon {
        cs: CsId,
    },
    /// A removed server gets a new, empty store and is of the cluster again, with its id; answered by
    /// [`MdsReply::CsReplaced`].
    CsReplace {
        cs: CsId,
        /// Uuid of the new store.
        store: [u8; 16],
    },
    /// A metadata server tells the leader, every second, how it is. Not answered.
    MdsReport {
        mds: MdsId,
        /// Little room is left, or none.
        short: bool,
        /// Bytes free on the disk of its repository.
        free: u64,
        /// It has lost its state, not its log: it wants an image that contains this index. Zero otherwise.
        state_wanted: u64,
        /// It is about to stop, as it was asked to.
        stopping: bool,
        /// The directory it runs in.
        repository: String,
    },
    /// Release levels of the cluster and of everybody in it, as the leader hears them; answered by
    /// [`MdsReply::Levels`].
    Levels,
    /// Raises the cluster to the next level: there is no way back. Refused while somebody is not at it.
    LevelRaise {
        level: Level,
    },
    /// How busy a chunk server is; answered by [`MdsReply::Done`].
    CsBusy {
        cs: CsId,
        /// Share of the time with requests of clients under way, in thousandths.
        busy: u16,
    },
    /// Which of these volumes are gone for good; answered by [`MdsReply::VolumesGone`].
    VolumesGone {
        volumes: Vec<VolumeId>,
    },
    /// A chunk server could not start: its directory is not where it was. Told by its host; answered by
    /// [`MdsReply::Done`].
    CsMissing {
        /// Identity of the host.
        host: HostId,
        /// The directory of the server's repository.
        repository: String,
    },
    /// How long the logs of chunk servers were, as a client heard from them: a server that comes back with less has
    /// lost what clients rely on. Answered by [`MdsReply::Done`], or by [`MdsReply::CsTurnedAway`] when a process named
    /// in [`HeardLog::now`] is not to be used.
    CsHeard {
        logs: Vec<HeardLog>,
    },
    /// What keeps a busy chunk server busy; answered by [`MdsReply::Done`].
    CsHot {
        cs: CsId,
        /// Its busiest chunks, the busiest first, and the share of its time each takes, in thousandths.
        chunks: Vec<(ChunkId, u16)>,
    },
    /// Has this very server, whether it leads or not, open a link to an address and close it again; answered by
    /// [`MdsReply::Probed`] within three seconds.
    Probe {
        addr: SocketAddr,
    },
    /// Snapshots and clones.
    Layer(layers::LayerRequest),
    /// Tags, limits and templates.
    Catalog(catalog::CatalogRequest),
    /// Jobs of agents.
    Job(jobs::JobRequest),
    /// The key-value table of the services, the change feed and metric reports.
    Service(services::ServiceRequest),
    /// Erasure coding.
    Stripe(super::stripes::StripeRequest),
    /// As [`Self::Unlink`]; the answer is the new attributes of the directory.
    UnlinkIn {
        parent: InodeId,
        name: Vec<u8>,
    },
    /// Creates a file without a name, and does [`Self::OpenHandle`] on it; answered by [`MdsReply::Attr`].
    CreateUnnamed(UnnamedFile),
    /// Packs, directory leases and batches.
    SmallFile(small_files::SmallFileRequest),
    /// The comparison of a chunk server's replicas with the metadata.
    Replicas(replicas::ReplicaRequest),
    /// As [`Self::CsMark`], when nothing waits for it: the leader logs many at once.
    CsDurable {
        cs: CsId,
        /// Drawn at each start.
        boot: u64,
        /// The highest durable log sequence number.
        durable: u64,
    },
    /// As [`Self::Topology`], without the list of chunk servers.
    MdsTopology,
    /// Quotas of directories.
    Quota(quotas::QuotaRequest),
    /// Asks for replicas on the caller's host; answered by [`MdsReply::Following`].
    ChunksFollow {
        /// Data volume and index of chunks that it often reads from other hosts, the hottest first; at most
        /// [`locality::FOLLOW_MAX`].
        chunks: Vec<(VolumeId, u64)>,
    },
    /// A server keeps holding up the writes of the holder. It is put on probation, and its replicas of the volume are
    /// replaced where another server can take them.
    ReplicaSlow {
        volume: VolumeId,
        /// The epoch of the sender's lease.
        epoch: Epoch,
        cs: CsId,
        /// The chunk of the last such write. A call handles only so many chunks, from this one on.
        index: u64,
        /// By how many milliseconds the server trailed the other replicas in that write.
        lag_ms: u32,
    },
    /// A server keeps holding up the reads of the caller, and is put on probation.
    ReadsSlow {
        cs: CsId,
        /// By how many milliseconds the last such read was later than those from other servers.
        lag_ms: u32,
    },
    /// Lost data.
    Damage(damage::DamageRequest),
    /// As [`Self::Topology`], but chunk servers may be left out whose address, place, tier, state and probation have
    /// not changed.
    TopologySince {
        /// That of the caller's last answer.
        revision: u64,
    },
    /// The caller has proof that the process of a session is dead: the session ends, and its leases pass on at once.
    /// It is refused while the session has a link to the leader.
    SessionDead {
        client: ClientId,
        /// That of its [`Self::SessionOpen`]. With another one, nothing happens.
        nonce: u64,
    },
    /// The caller waits for a volume of this session, which then lasts only [`LEASE_TERM`](super::LEASE_TERM) without
    /// renewal if its link was reset. The leader keeps this in memory for two seconds.
    SessionContest {
        client: ClientId,
        /// It does not answer the caller, which counts as a reset does.
        is_unresponsive: bool,
    },
    /// Snapshots of directories.
    DirectorySnapshot(super::directory_snapshots::DirectorySnapshotRequest),
    /// As [`Self::Create`], with `presets` in the same commit.
    #[expect(missing_docs, reason = "the other fields are those of `Create`")]
    CreateWith {
        parent: InodeId,
        name: Vec<u8>,
        kind: InodeKind,
        mode: u32,
        uid: u32,
        gid: u32,
        rdev: u32,
        lease: bool,
        presets: Box<Presets>,
    },
    /// Probes and relays.
    Network(network::NetworkRequest),
    /// The agreed time.
    Clock(clocks::ClockRequest),
    /// The holder is about to write to a chunk for which [`ChunkEntry::has_unwritten_copies`] holds. Answered by
    /// [`MdsReply::Chunks`] with the chunk's entry.
    ChunkWrite {
        volume: VolumeId,
        /// The epoch of the sender's lease.
        epoch: Epoch,
        /// The index of the chunk in the volume.
        index: u64,
    },
    /// Risks that the counts of replicas do not show.
    Risk(super::risks::RiskRequest),
    /// Projects, limited hosts and their passes.
    Project(projects::ProjectRequest),
    /// The archive of the log.
    Archive(super::archive::ArchiveRequest),
}

/// What [`MdsRequest::CreateWith`] gives its inode, which is never seen without them.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Presets {
    /// Names and values of extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The access time and the modification time, in nanoseconds since 1970.
    pub times_ns: Option<(u64, u64)>,
}

/// The file that [`MdsRequest::CreateUnnamed`] creates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct UnnamedFile {
    /// The directory whose policy and key the file gets.
    pub parent: InodeId,
    /// The permission bits, within 0o7777.
    pub mode: u32,
    pub uid: u32,
    /// Group, unless the directory has the set-group-id bit.
    pub gid: u32,
    /// [`MdsRequest::Link`] may give the file a first name, for as long as the handle is open.
    pub is_linkable: bool,
}

impl MdsRequest {
    /// True when the call is right only under the lease or the handle its sender holds: it never goes on in another
    /// session.
    pub fn rests_on_session(&self) -> bool {
        match self {
            Self::SetAttr { set, .. } => {
                set.size.is_some() || set.grow_to.is_some() || set.allocated.is_some() || set.remains_zeroed
            }
            // Under this lease the rest of the last chunk was trimmed. Somebody may have written there since.
            Self::VolumeResize { shrink, .. } => *shrink,
            Self::CloseHandle { .. } => true,
            Self::SmallFile(request) => request.rests_on_session(),
            _ => false,
        }
    }

    /// True when the call may take the last name of a file. Whoever has the file open sees to it first that the session
    /// keeps it ([`Self::OpenHandle`]), so the call does not go on in another one by itself.
    pub fn takes_name(&self) -> bool {
        matches!(self, Self::Unlink { .. } | Self::UnlinkIn { .. } | Self::Rename { mode: RenameMode::Replace, .. })
    }

    /// True when the call changes a name or an attribute.
    pub fn changes_files(&self) -> bool {
        use MdsRequest::*;
        let removes = matches!(self, Unlink { .. } | UnlinkIn { .. } | Rmdir { .. });
        self.adds_to_directory() || removes || matches!(self, SetAttr { .. } | SetXattr { .. } | RemoveXattr { .. })
    }

    /// True when the call gives a directory a new name, or a file without one.
    pub fn adds_to_directory(&self) -> bool {
        use MdsRequest::*;
        let creates = matches!(self, Create { .. } | CreateWith { .. } | CreateUnnamed(_) | Symlink { .. });
        creates || matches!(self, Link { .. } | Rename { .. })
    }

    /// How the call ends if it was made in the session `client` and not sent in it. None when it goes on in the next
    /// one. With `binds_changes`, no change of a name or an attribute does.
    pub fn end_if_unsent(&self, client: ClientId, binds_changes: bool) -> Option<super::MdsError> {
        if self.rests_on_session() {
            return Some(super::MdsError::SessionEnded(client));
        }
        (self.takes_name() || (binds_changes && self.changes_files())).then_some(super::MdsError::NotSent(client))
    }

    /// True when the call changes nothing: it needs no call number and any server may answer it after a read index.
    pub fn is_read(&self) -> bool {
        use MdsRequest::*;
        match self {
            Layer(request) => return request.is_read(),
            Catalog(request) => return request.is_read(),
            Job(request) => return request.is_read(),
            Service(request) => return request.is_read(),
            Stripe(request) => return request.is_read(),
            SmallFile(request) => return request.is_read(),
            Quota(request) => return request.is_read(),
            Project(request) => return request.is_read(),
            Damage(request) => return request.is_read(),
            DirectorySnapshot(request) => return request.is_read(),
            Clock(request) => return *request != clocks::ClockRequest::Confirm,
            Risk(_) => return true,
            Archive(request) => return *request != super::archive::ArchiveRequest::Create,
            Replicas(request) => return !matches!(request, replicas::ReplicaRequest::Differences { .. }),
            _ => {}
        }
        matches!(
            self,
            Resolve { .. }
                | Lookup { .. }
                | GetAttr { .. }
                | Readlink { .. }
                | ReadDir { .. }
                | Parent { .. }
                | GetXattr { .. }
                | ListXattr { .. }
                | StatFs
                | AttributesGet { .. }
                | VolumeGet { .. }
                | VolumeList { .. }
                | ChunkMap { .. }
                | CsExamine { .. }
                | Topology
                | MdsTopology
                | TopologySince { .. }
                | SessionContest { .. }
                | Stat
                | Events { .. }
                | ConfigList
                | MdsStatus
                | KvGet { .. }
                | KvList { .. }
                | StatePage { .. }
                | Levels
                | VolumesGone { .. }
                | Probe { .. }
                | Network(_)
        )
    }
}
