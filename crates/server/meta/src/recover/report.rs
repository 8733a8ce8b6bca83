//! The inputs of a recovery, and its report.

use cairn_types::text::escape;
use cairn_types::{
    BLOCK_SIZE_U64, ChunkId, ChunkVersion, ClusterId, CsId, Epoch, HostId, Level, MdsId, Redundancy, Timestamp,
    VolumeId, format_size,
};
use cairn_wire::mds::Replica;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

/// One replica of a chunk that a chunk server holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundCopy {
    pub chunk: ChunkId,
    pub volume: VolumeId,
    /// The index of the chunk in its volume.
    pub index: u64,
    pub version: ChunkVersion,
    /// The size of the chunk, in blocks.
    pub block_count: u32,
    /// Blocks that hold data.
    pub mapped_blocks: u32,
    /// One past the last block that holds data; known where no replica of its volume on the server holds data at a
    /// higher index.
    pub end_block: Option<u32>,
    /// Complete at its version; false while it was being rebuilt.
    pub whole: bool,
    /// The chunk version to which `replicas` belongs.
    pub set_version: ChunkVersion,
    /// The replica set in the last raise or rebuild order that its server got. It is empty without one.
    pub replicas: Vec<Replica>,
    /// The first block that no source could give when this replica was made; there may be others.
    pub lost: Option<u32>,
}

/// The last start of a store that metadata servers have admitted. Both numbers are zero before the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundStart {
    pub generation: u32,
    pub nonce: u64,
}

/// The contents of one chunk server's store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub cluster: ClusterId,
    /// Its id; none when it never registered.
    pub cs: Option<CsId>,
    /// Uuid of its store.
    pub store: [u8; 16],
    /// The disk number that the cluster last assigned to this store; none if it never served.
    pub disk: Option<u32>,
    pub host: HostId,
    pub tier: u8,
    pub repository: String,
    /// Bytes it can store.
    pub capacity: u64,
    /// Bytes that are in use.
    pub used: u64,
    /// Highest epoch seen of each volume: fenced, settled or in the tail.
    pub epochs: Vec<(VolumeId, Epoch)>,
    pub copies: Vec<FoundCopy>,
    /// Other chunk servers that its replicas mention.
    pub mentioned: Vec<CsId>,
    /// The last known disk numbers of the chunk servers whose disks were replaced.
    pub disks: Vec<(CsId, u32)>,
    /// None in a scan file below version 4. A later one has it beside the listings.
    #[serde(skip)]
    pub start: Option<FoundStart>,
}

/// The operator's choices for a recovery.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the cluster.
    pub name: String,
    /// Where the first metadata server will listen.
    pub addr: SocketAddr,
    pub repository: String,
    /// Redundancy of volumes of which nothing else is known; else as many replicas as were found.
    pub redundancy: Option<Redundancy>,
    /// Volumes of unknown kind that become block volumes; all others become files.
    pub block_volumes: BTreeSet<VolumeId>,
    /// All volumes of unknown kind become block volumes.
    pub all_block_volumes: bool,
    /// The sizes in bytes of block volumes without layers, by name or id; see [`Report::unknown_sizes`].
    pub sizes: BTreeMap<String, u64>,
    /// Servers that were removed from the cluster: that they were not given is no loss.
    pub removed: BTreeSet<CsId>,
    /// The records that were found in packs.
    pub records: Vec<super::FoundRecord>,
    /// The highest log index that the chunk servers show. The new log begins above it.
    pub last_index: u64,
    /// The time of the recovery.
    pub wall_ns: Timestamp,
}

/// Why nothing can be recovered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    #[error("no chunk server was given: name the directory of each, or the file that `cairn cs scan` wrote for it")]
    NoServers,
    /// The backup is of a later release.
    #[error("the backup is from release {0}, and this release is older: recover with the release that ran the cluster")]
    LaterRelease(Level),
    /// The state in the backup is inconsistent.
    #[error("the backup is inconsistent ({why}): use an earlier one, or recover without a backup")]
    Contradiction { why: String },
    /// Servers of different clusters.
    #[error("{one} and {other} belong to different clusters")]
    TwoClusters { one: String, other: String },
    /// One server was given twice, or with a copy of its directory.
    #[error(
        "{one} and {other} are the same chunk server (or one is a copy of the other); give the one that served last"
    )]
    Twice { one: String, other: String },
    /// Two stores claim one id, and neither is known to be the later one.
    #[error(
        "{one} and {other} both claim to be {cs}, and it is unknown which is newer; give only the one that served last"
    )]
    TwoStores { cs: CsId, one: String, other: String },
    #[error("`{0}` names no block volume without snapshots")]
    SizeNotAsked(String),
    #[error("the size of volume {name} is a multiple of 4 KiB from {min} bytes on, which it has already, up to 1 PiB")]
    BadSize { name: String, min: u64 },
    /// The backup is of another cluster.
    #[error("the backup belongs to cluster {backup}, the chunk servers to {servers}")]
    OtherBackup {
        /// Cluster of the backup.
        backup: String,
        /// Cluster of the servers.
        servers: ClusterId,
    },
}

/// A volume that the recovery has given a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecoveredVolume {
    pub volume: VolumeId,
    /// Where it is found now: a path on the mount, or the name of a block volume.
    pub name: String,
    /// A block volume rather than a file.
    pub block_volume: bool,
    pub redundancy: Redundancy,
    /// Its size in bytes.
    pub size: u64,
    pub chunks: u64,
}

/// Something an operator should look at. `index` is the index of a chunk in its volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Problem {
    /// No complete replica of a chunk was found: what it held cannot be read.
    Lost {
        volume: VolumeId,
        index: u64,
        chunk: ChunkId,
        /// Where incomplete replicas are.
        servers: Vec<CsId>,
    },
    /// No complete replica of the latest version of a chunk was found: an older one is served, and writes may be
    /// missing.
    Outdated {
        volume: VolumeId,
        index: u64,
        chunk: ChunkId,
        /// Where the older replicas are.
        servers: Vec<CsId>,
    },
    /// The complete replicas of a chunk are on servers that were not given: it waits for them.
    Waits { volume: VolumeId, index: u64, chunk: ChunkId, servers: Vec<CsId> },
    /// Fewer complete replicas than writes need.
    BelowMinimum { volume: VolumeId, index: u64, chunk: ChunkId, found: usize, minimum: usize },
    /// A chunk of the backup of which no server has a replica; it reads as zeros. See [`Report::gone`].
    GoneSinceBackup { volume: VolumeId, index: u64, chunk: ChunkId },
    /// Two chunks claim one position. The later one is used, and the other is kept but not reachable.
    Superseded {
        volume: VolumeId,
        index: u64,
        /// The chunk that is not used.
        chunk: ChunkId,
        servers: Vec<CsId>,
    },
    /// All replicas of a chunk are empty rebuilds, and one of their sources has none.
    Empty { volume: VolumeId, index: u64, chunk: ChunkId },
    /// A chunk that was discarded, truncated or deleted before the backup. Its replicas are kept but not reachable.
    Freed {
        volume: VolumeId,
        index: u64,
        chunk: ChunkId,
        /// Where replicas are left.
        servers: Vec<CsId>,
    },
    /// A volume has more data than the backup says: it grew; its size is now a multiple of a block.
    Grown {
        volume: VolumeId,
        /// Size in the backup.
        before: u64,
        /// Size after the recovery.
        now: u64,
    },
    /// Replicas that fit no volume. They are kept but not reachable.
    Odd {
        /// The volume they say they belong to.
        volume: VolumeId,
        chunk: ChunkId,
        server: CsId,
        /// One of them is complete, so it may hold real data.
        whole: bool,
    },
    /// Records of a listing that no cluster can have: its store or file is damaged.
    NotBelieved {
        /// Directory of the chunk server.
        repository: String,
        /// How many were left out.
        records: u64,
    },
    /// A chunk server the cluster had and that was not given, or not with the disk it had.
    ServerNotGiven {
        server: CsId,
        /// Its directory, where that is known.
        repository: String,
    },
    /// A chunk server that the backup knows as removed: its replicas were left out.
    ServerRemoved { server: CsId },
    /// A store that is not the last disk of its chunk server, as that was replaced: its replicas were left out.
    DiskNotInUse { server: CsId, repository: String },
    /// A volume or snapshot that needs a layer which was not found. It cannot be opened.
    LayerLost {
        volume: VolumeId,
        /// Its snapshot, or none for the volume itself.
        snapshot: Option<String>,
        /// The layer that is missing.
        missing: cairn_types::LayerId,
    },
    /// A sealed layer has stripe groups with fewer than M shards. Reads of the missing parts fail.
    GroupsLost {
        volume: VolumeId,
        /// Its snapshot, if the layer is one.
        snapshot: Option<String>,
        /// The number of such groups.
        groups: u64,
    },
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |servers: &[CsId]| servers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        match self {
            Self::Lost { volume, index, chunk, servers } => write!(
                f,
                "LOST: {volume} index {index} ({chunk}): no complete replica; incomplete ones on {} are kept, reads \
                 fail",
                list(servers)
            ),
            Self::Outdated { volume, index, chunk, servers } => write!(
                f,
                "LOST: {volume} index {index} ({chunk}): its latest version; reads return an older one, on {}, of \
                 unknown age",
                list(servers)
            ),
            Self::Waits { volume, index, chunk, servers } => {
                write!(f, "waits: {volume} index {index} ({chunk}) is on {}, not given; I/O waits", list(servers))
            }
            Self::BelowMinimum { volume, index, chunk, found, minimum } => write!(
                f,
                "few replicas: {volume} index {index} ({chunk}) has {found} complete, {minimum} needed; writes wait \
                 for the rebuild"
            ),
            Self::GoneSinceBackup { volume, index, chunk } => {
                write!(f, "gone: {volume} index {index} ({chunk}) of the backup is on no server; it reads as zeros")
            }
            Self::Superseded { volume, index, chunk, servers } => {
                write!(f, "older: {volume} index {index}: {chunk} on {} was superseded by a later chunk", list(servers))
            }
            Self::Empty { volume, index, chunk } => write!(
                f,
                "empty: {volume} index {index} ({chunk}) reads as zeros: it was never written, or was trimmed, \
                 unless it moved to servers that were not given"
            ),
            Self::Freed { volume, index, chunk, servers } => {
                let servers = list(servers);
                write!(f, "freed: {volume} index {index}: {chunk} on {servers} was out of use before the backup; kept")
            }
            Self::Grown { volume, before, now } => {
                write!(f, "grown: {volume} had {before} bytes in the backup and has {now} now, rounded up to a block")
            }
            Self::Odd { volume, chunk, server, whole } => {
                let copy = if *whole { "complete" } else { "incomplete" };
                write!(f, "unmatched: {chunk} on {server}, {copy}, matches nothing in {volume}; kept")
            }
            Self::NotBelieved { repository, records } => {
                let why = "have impossible numbers or repeat a chunk";
                write!(f, "invalid: {records} records in {repository} {why}; ignored")
            }
            Self::ServerNotGiven { server, repository } if repository.is_empty() => {
                write!(f, "not given: {server}")
            }
            Self::ServerNotGiven { server, repository } => write!(f, "not given: {server} in {repository}"),
            Self::LayerLost { volume, snapshot, missing } => {
                let snapshot =
                    snapshot.as_ref().map_or(String::new(), |name| format!("@{}", cairn_types::text::escape(name)));
                write!(f, "LOST: {volume}{snapshot}: its ancestor {missing} was not found; it cannot be opened")
            }
            Self::GroupsLost { volume, snapshot, groups } => {
                let snapshot =
                    snapshot.as_ref().map_or(String::new(), |name| format!("@{}", cairn_types::text::escape(name)));
                write!(f, "LOST: {volume}{snapshot}: too few shards were found of {groups} stripe group(s)")
            }
            Self::ServerRemoved { server } => {
                write!(f, "removed before the backup: {server}; its replicas are ignored")
            }
            Self::DiskNotInUse { server, repository } => {
                write!(f, "ignored: {repository} is not the disk that {server} used last")
            }
        }
    }
}

/// What was recovered and what was not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    pub cluster: ClusterId,
    /// Id of the first metadata server.
    pub mds: MdsId,
    /// Log index of the new state.
    pub index: u64,
    /// Names and attributes came from an old state: a backup, a surviving server or the log archive.
    pub from_backup: bool,
    /// The time of the last entry in that state.
    pub as_of_ns: Option<Timestamp>,
    /// The chunk servers show a server or a recovery that the old state does not know.
    #[serde(skip)]
    pub shows_later_changes: bool,
    /// The names given to block volumes that are newer than the old state. Each may have had the name of an old one.
    pub new_volumes: Vec<String>,
    /// Files and directories, the root and what was made for the recovery included.
    pub inodes: u64,
    pub block_volumes: u64,
    /// Chunk servers read, with their replicas.
    pub servers: Vec<(CsId, String, u64)>,
    /// Chunks in the new maps.
    pub chunks: u64,
    /// Of these: with fewer complete replicas than normal.
    pub degraded: u64,
    /// Replicas at an old version, or incomplete, that are kept.
    pub stale_copies: u64,
    /// Volumes with chunks and without a name, which got one.
    pub nameless: Vec<RecoveredVolume>,
    /// Files and block volumes of the backup with chunks that nobody has: volume, name, number of these chunks. They
    /// were dropped since, or are lost with a server that nobody named: only the operator can tell. A file
    /// whose pack is gone has the number zero.
    pub gone: Vec<(VolumeId, String, u64)>,
    /// Block volumes that were created or grown after the backup, and have no layers to tell their size. Each has its
    /// name and the size that it gets, which ends with its data.
    pub unknown_sizes: Vec<(VolumeId, String, u64)>,
    /// Snapshots of the backup that were deleted and merged since, as `VOLUME@NAME`. They are no loss.
    pub deleted_snapshots: Vec<String>,
    /// Files that only snapshots of directories had, and whose data is on no server. Reading them fails.
    pub gone_from_snapshots: Vec<String>,
    pub problems: Vec<Problem>,
    /// Packs of small files. The first mount or agent finds the files in them that the backup lacks.
    pub packs: u64,
    /// Files that were written since the backup. They may be padded with zeros, or end before their data does.
    pub inexact_files: Vec<String>,
    /// Snapshots of directories. They may show what was written after them.
    pub inexact_snapshots: u64,
    /// Files in those snapshots that cannot be opened, because their layers are gone.
    pub unreadable_in_snapshots: u64,
    /// The small files of the backup in packs that are lost, outdated or on servers that were not given.
    pub in_lost_packs: Vec<String>,
    /// The volumes whose present content has a part that is gone, lost, outdated or on servers that were not given.
    #[serde(skip)]
    pub incomplete: BTreeSet<VolumeId>,
}

impl Report {
    /// True if the volume may have lost data. What was written since the backup may be on a server that was not read.
    pub fn may_lack_data(&self, volume: VolumeId) -> bool {
        self.incomplete.contains(&volume) || !self.has_read_all_servers()
    }

    /// True unless a chunk server is known to be missing, or a part of its listing was ignored.
    pub fn has_read_all_servers(&self) -> bool {
        !self.problems.iter().any(|it| matches!(it, Problem::ServerNotGiven { .. } | Problem::NotBelieved { .. }))
    }

    /// What the recovered cluster may return wrongly although nothing is missing, each as a clause.
    pub fn doubts(&self) -> Vec<String> {
        let nameless_files = self.nameless.iter().filter(|volume| !volume.block_volume).count();
        let counted = [
            (self.inexact_files.len(), "file(s) may be padded with zeros, or lack the end of their last block"),
            (nameless_files, "file(s) without a name are padded with zeros, or hold S3 objects that cannot be read"),
            (self.inexact_snapshots as usize, "snapshot(s) of directories may show later or earlier content"),
        ];
        let mut doubts = vec!["deleted files, volumes and snapshots may reappear".to_owned()];
        let found = counted.into_iter().filter(|(count, _)| *count > 0);
        doubts.extend(found.map(|(count, what)| format!("{count} {what}")));
        doubts
    }

    /// Nothing is lost and nothing waits for a server, as far as this can be seen.
    pub fn is_whole(&self) -> bool {
        let is_loss = |problem: &Problem| {
            matches!(
                problem,
                Problem::Lost { .. }
                    | Problem::LayerLost { .. }
                    | Problem::GroupsLost { .. }
                    | Problem::Outdated { .. }
                    | Problem::Waits { .. }
                    | Problem::NotBelieved { .. }
                    | Problem::ServerNotGiven { .. }
                    | Problem::Odd { whole: true, .. }
            )
        };
        !self.problems.iter().any(is_loss)
    }
}

/// What never comes back without a backup.
const NEVER: &str = "names, directories, owners, permissions, times, links and extended attributes; sizes below a \
     block (files end at a multiple of 4 KiB); which volume was a file and which a block volume; redundancy, \
     failure domain and tier of volumes; parameters, the key-value store, events; sessions and locks; files without \
     data";
/// What is lost even with a backup.
const SINCE: &str = "changes to names, attributes and parameters since the backup: files created since then have no \
     name, files removed since then are back (empty where their chunks are gone); sessions and locks";

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = if self.from_backup { "its old state and" } else { "no backup, only" };
        writeln!(f, "Metadata of cluster {} from {source} {} chunk servers:", self.cluster, self.servers.len())?;
        for (cs, repository, copies) in &self.servers {
            writeln!(f, "  {cs:<9} {copies:>9} replicas  {}", escape(repository))?;
        }
        writeln!(
            f,
            "{} files and directories, {} block volumes, {} chunks; {} chunks are degraded, {} stale or incomplete \
             replicas are kept",
            self.inodes, self.block_volumes, self.chunks, self.degraded, self.stale_copies
        )?;
        if !self.nameless.is_empty() {
            writeln!(f, "Volumes without a name, and the names assigned to them:")?;
        }
        for volume in &self.nameless {
            let kind = if volume.block_volume { "block volume" } else { "file" };
            let id = volume.volume;
            let size = format_size(volume.size.next_multiple_of(BLOCK_SIZE_U64));
            writeln!(
                f,
                "  {id:<9} {kind} {} ({size}, {} chunks, replicas={})",
                escape(&volume.name),
                volume.chunks,
                volume.redundancy
            )?;
        }
        if self.nameless.iter().any(|volume| !volume.block_volume) {
            writeln!(f, "If any of these files was a block volume, give its number with --block-volumes.")?;
            writeln!(f, "Others may hold S3 objects that were written after the backup; those cannot be read.")?;
        }
        if !self.unknown_sizes.is_empty() {
            writeln!(f, "Block volumes whose size is unknown, with a size that holds their data:")?;
        }
        for (volume, name, size) in &self.unknown_sizes {
            writeln!(f, "  {volume:<9} {}: {}", escape(name), format_size(*size))?;
        }
        if !self.inexact_files.is_empty() {
            writeln!(f, "Files that were written since the backup, and whose exact size is unknown:")?;
        }
        for name in &self.inexact_files {
            writeln!(f, "  {}", escape(name))?;
        }
        if self.packs > 0 {
            writeln!(f, "{} packs hold small files; an agent or a mount with full access finds them.", self.packs)?;
        }
        if self.inexact_snapshots > 0 {
            let count = self.inexact_snapshots;
            writeln!(f, "{count} snapshots of directories are inexact: they may show what was written after them.")?;
            writeln!(f, "Where a hole was punched before one was taken, it may show the earlier data.")?;
        }
        if self.unreadable_in_snapshots > 0 {
            let count = self.unreadable_in_snapshots;
            writeln!(f, "{count} files in them cannot be opened, as happens when a snapshot was deleted since.")?;
        }
        for name in &self.gone_from_snapshots {
            writeln!(f, "  {}", escape(name))?;
        }
        if !self.deleted_snapshots.is_empty() {
            writeln!(f, "Snapshots that were deleted since the backup:")?;
        }
        for name in &self.deleted_snapshots {
            writeln!(f, "  {}", escape(name))?;
        }
        if !self.gone.is_empty() {
            writeln!(
                f,
                "Removed, truncated or trimmed since the backup, or LOST with a chunk server that was not given:"
            )?;
        }
        for (volume, name, chunks) in &self.gone {
            match chunks {
                0 => writeln!(f, "  {volume:<9} {}: its pack or its layer is on no server", escape(name))?,
                _ => writeln!(f, "  {volume:<9} {}: {chunks} chunks are on no server and read as zeros", escape(name))?,
            }
        }
        if self.packs > 0 && !self.gone.is_empty() {
            writeln!(f, "  A file of up to 64 KiB in this list may also have moved to a pack that was not read.")?;
        }
        for name in &self.in_lost_packs {
            writeln!(f, "In a pack that is LOST or waits: {}", escape(name))?;
        }
        if !self.problems.is_empty() {
            writeln!(f, "To check:")?;
        }
        for problem in &self.problems {
            writeln!(f, "  {}", escape(&problem.to_string()))?;
        }
        write!(f, "Not recoverable: {}.", if self.from_backup { SINCE } else { NEVER })
    }
}
