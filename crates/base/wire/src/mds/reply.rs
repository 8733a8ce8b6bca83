//! Replies of the metadata servers. New variants go at the end.

use super::*;
use cairn_types::{ClientId, ClusterId, CsId, Level, MdsId, VolumeId};
use serde::{Deserialize, Serialize};

/// A metadata server's answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum MdsReply {
    /// Done; nothing to tell.
    Done,
    /// A session and how long it lasts without renewal.
    Session {
        client: ClientId,
        term_ms: u32,
        cluster: ClusterId,
    },
    Attr(Attr),
    /// A new inode, with its lease when asked for, and what became of the directory.
    CreatedIn {
        attr: Attr,
        lease: Option<LeaseGrant>,
        /// Attributes of the directory, after the creation.
        parent: Attr,
    },
    /// Directory entries; `end` when none follow.
    Entries {
        entries: Vec<DirEntry>,
        /// This is the last page.
        end: bool,
    },
    Bytes(Vec<u8>),
    StatFs {
        /// Bytes in all, after redundancy.
        capacity: u64,
        /// Bytes free, after redundancy.
        free: u64,
        /// The number of inodes in use.
        inodes: u64,
    },
    /// Pairs of a key and its value.
    Pairs(Vec<(String, String)>),
    Volume(VolumeInfo),
    /// Volumes; `end` when none follow.
    Volumes {
        volumes: Vec<VolumeInfo>,
        /// This is the last page.
        end: bool,
    },
    Lease(LeaseGrant),
    Chunks(Vec<ChunkEntry>),
    /// A chunk server is known as this.
    CsRegistered {
        cs: CsId,
        cluster: ClusterId,
        /// Number of its disk, see [`ChunkEntry::disks`].
        disk: u32,
    },
    Orders(Vec<CsOrder>),
    /// All servers; `revision` grows with each change.
    Topology {
        revision: u64,
        mds: Vec<MdsInfo>,
        cs: Vec<CsInfo>,
        /// Numbers of the disks of those that do not have their first one. Chunk servers keep them: when all metadata
        /// are lost, they tell that the last disk of a server is missing.
        disks: Vec<(CsId, u32)>,
    },
    Stat(Box<ClusterStat>),
    Events(Vec<ClusterEvent>),
    /// Admission of a metadata server.
    MdsAdmitted {
        mds: MdsId,
        cluster: ClusterId,
        /// Name of the cluster.
        name: String,
        /// All metadata servers, the new one included.
        servers: Vec<MdsInfo>,
    },
    /// State of one metadata server.
    MdsStatus {
        mds: MdsId,
        term: u64,
        /// Who it thinks leads.
        leader: Option<MdsId>,
        /// The last index of the log.
        last: u64,
        committed: u64,
        applied: u64,
    },
    /// A value and its revision.
    Kv {
        /// The value; none when the key is absent.
        value: Option<(Vec<u8>, u64)>,
    },
    /// Keys with values and revisions.
    KvList {
        entries: Vec<(Vec<u8>, Vec<u8>, u64)>,
        /// This is the last page.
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
        volumes: Vec<VolumeId>,
    },
    /// Said by the leader to a metadata server that still sends to the others: it was removed.
    MdsRemoved {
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
    Job(jobs::JobReply),
    /// About the key-value table of the services, changes and metric reports.
    Service(services::ServiceReply),
    Stripe(super::stripes::StripeReply),
    /// About packs, directory leases and batches.
    SmallFile(super::small_files::SmallFileReply),
    /// About the replicas of a chunk server.
    Replicas(replicas::ReplicaReply),
    /// About the quotas of directories.
    Quota(quotas::QuotaReply),
    /// Which chunks follow the caller to its host.
    Following(super::locality::Following),
    Damage(super::damage::DamageReply),
    /// About the snapshots of directories.
    DirectorySnapshot(super::directory_snapshots::DirectorySnapshotReply),
    Network(super::network::NetworkReply),
    Clocks(super::clocks::ClockStatus),
    Risk(super::risks::RiskReply),
    Project(super::projects::ProjectReply),
    Archive(super::archive::ArchiveReply),
}

impl MdsReply {
    /// The text of `{:?}`. Each crate that formats a reply itself compiles `Debug` for all the types within it.
    pub fn debug_text(&self) -> String {
        format!("{self:?}")
    }
}
