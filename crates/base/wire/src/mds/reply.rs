//! Replies of the metadata servers. New variants go at the end.

use super::*;
use cairn_types::{ClientId, ClusterId, CsId, Level, MdsId, VolumeId};
use serde::{Deserialize, Serialize};

/// Answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MdsReply {
    /// Done; nothing to tell.
    Done,
    /// A session and how long it lasts without renewal.
    Session {
        /// Its id.
        client: ClientId,
        /// Term in milliseconds.
        term_ms: u32,
        /// The cluster.
        cluster: ClusterId,
    },
    /// Attributes.
    Attr(Attr),
    /// A new inode, with its lease when asked for, and what became of the directory.
    CreatedIn {
        /// Attributes.
        attr: Attr,
        /// The lease.
        lease: Option<LeaseGrant>,
        /// Attributes of the directory, after the creation.
        parent: Attr,
    },
    /// Directory entries; `end` when none follow.
    Entries {
        /// The entries.
        entries: Vec<DirEntry>,
        /// No more follow.
        end: bool,
    },
    /// Bytes.
    Bytes(Vec<u8>),
    /// Space, inodes.
    StatFs {
        /// Bytes in all, after redundancy.
        capacity: u64,
        /// Bytes free, after redundancy.
        free: u64,
        /// Inodes in use.
        inodes: u64,
    },
    /// `key`, `value` pairs.
    Pairs(Vec<(String, String)>),
    /// A volume.
    Volume(VolumeInfo),
    /// Volumes; `end` when none follow.
    Volumes {
        /// The volumes.
        volumes: Vec<VolumeInfo>,
        /// No more follow.
        end: bool,
    },
    /// A lease.
    Lease(LeaseGrant),
    /// Map entries.
    Chunks(Vec<ChunkEntry>),
    /// A chunk server is known as this.
    CsRegistered {
        /// Its id.
        cs: CsId,
        /// The cluster.
        cluster: ClusterId,
        /// Number of its disk, see [`ChunkEntry::disks`].
        disk: u32,
    },
    /// What to do.
    Orders(Vec<CsOrder>),
    /// All servers; `revision` grows with each change.
    Topology {
        /// Revision.
        revision: u64,
        /// Metadata servers.
        mds: Vec<MdsInfo>,
        /// Chunk servers.
        cs: Vec<CsInfo>,
        /// Numbers of the disks of those that do not have their first one. Chunk servers keep them: when all metadata
        /// are lost, they tell that the last disk of a server is missing.
        disks: Vec<(CsId, u32)>,
    },
    /// The summary.
    Stat(Box<ClusterStat>),
    /// Events.
    Events(Vec<ClusterEvent>),
    /// Admission of a metadata server.
    MdsAdmitted {
        /// Its id.
        mds: MdsId,
        /// The cluster.
        cluster: ClusterId,
        /// Name of the cluster.
        name: String,
        /// All metadata servers, the new one included.
        servers: Vec<MdsInfo>,
    },
    /// State of one metadata server.
    MdsStatus {
        /// Its id.
        mds: MdsId,
        /// Its term.
        term: u64,
        /// Who it thinks leads.
        leader: Option<MdsId>,
        /// Last log index.
        last: u64,
        /// Commit index.
        committed: u64,
        /// Applied index.
        applied: u64,
    },
    /// A value and its revision.
    Kv {
        /// The value; none when the key is absent.
        value: Option<(Vec<u8>, u64)>,
    },
    /// Keys with values and revisions.
    KvList {
        /// The entries.
        entries: Vec<(Vec<u8>, Vec<u8>, u64)>,
        /// No more follow.
        end: bool,
    },
    /// A page of the state; one without pairs that is ready is the end.
    StatePage {
        /// Log index at which the state stands.
        index: u64,
        /// Term of that entry.
        term: u64,
        /// Keys and values, ascending.
        pairs: Vec<(Vec<u8>, Vec<u8>)>,
        /// False: the state is being written down; ask for the same page again in a moment.
        ready: bool,
    },
    /// The store of this chunk server is an older or a second copy: it must stop, nothing of it is used.
    CsTurnedAway {
        /// What was found, and what to do.
        reason: String,
    },
    /// What removing a server would mean.
    CsExamined {
        /// Copies on it in this piece, but for old ones that nobody needs.
        chunks: u64,
        /// Volumes and files with chunks that have no other undamaged copy in reach, ascending by volume.
        lost: Vec<LostChunks>,
        /// Where to ask on; none at the end.
        next: Option<(VolumeId, u64)>,
        /// Why it cannot be drained, if it cannot.
        drain: Option<String>,
        /// Why it cannot be dropped by force, whatever is on it, if it cannot.
        force: Option<String>,
    },
    /// A server has its new store.
    CsReplaced {
        /// Copies of the old store that chunks still name: nobody may take the new store for one that holds them. Ask
        /// again while this is not zero.
        left: u64,
    },
    /// Release levels.
    Levels {
        /// Of the cluster: what may be used.
        cluster: Level,
        /// Of the leader that answers.
        leader: Level,
        /// Of all others: metadata servers, chunk servers, clients.
        members: Vec<MemberLevel>,
    },
    /// Of the volumes asked about, those that were deleted. Their ids are never used again.
    VolumesGone {
        /// The volumes.
        volumes: Vec<VolumeId>,
    },
    /// Said by the leader to a metadata server that still sends to the others: it was removed.
    MdsRemoved {
        /// The server.
        mds: MdsId,
    },
    /// A server was taken out of replica sets, where that was possible.
    Excluded {
        /// Entries of the chunks concerned, changed or not, as many as fit.
        entries: Vec<ChunkEntry>,
        /// Empty when it was possible everywhere. Else the servers with the current copies of the other chunks: one of
        /// them has to answer first.
        needed: Vec<CsId>,
    },
    /// How it went to open a link to an address.
    Probed {
        /// Why there was none; nothing when it came up.
        failure: Option<String>,
    },
    /// About snapshots and clones.
    Layer(layers::LayerReply),
    /// About tags, limits and templates.
    Catalog(catalog::CatalogReply),
    /// About jobs.
    Job(jobs::JobReply),
    /// About the key-value table of the services, changes and metric reports.
    Service(services::ServiceReply),
    /// About erasure coding.
    Stripe(super::stripes::StripeReply),
    /// About packs, directory leases and batches.
    SmallFile(super::small_files::SmallFileReply),
    /// About the replicas of a chunk server.
    Replicas(replicas::ReplicaReply),
    /// About the quotas of directories.
    Quota(quotas::QuotaReply),
    /// Which chunks follow the caller to its host.
    Following(super::locality::Following),
    /// About lost data.
    Damage(super::damage::DamageReply),
    /// About the snapshots of directories.
    DirectorySnapshot(super::directory_snapshots::DirectorySnapshotReply),
    /// About the network.
    Network(super::network::NetworkReply),
    /// About the clocks.
    Clocks(super::clocks::ClockStatus),
    /// About risks.
    Risk(super::risks::RiskReply),
}
