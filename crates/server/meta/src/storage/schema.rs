//! The list of all types that are stored as records. The schema lock walks it: see `docs/design/upgrades.md`.

use super::record::{Balance, Chunk, Damage, Dentry, Globals, Inode, Order, Server, Session};
use super::versioned::{Cut, DataRole, Draft, Job, Layer, Sealed, ServiceValue, StripeGroup, VolumeExtras};
use crate::clock_steps::ClockAnchor;
use crate::damage::losses::LostBlocks;
use crate::directory_quotas::{Charge, Quota, QuotaId};
use crate::directory_snapshots::{Attempt, Saved};
use crate::jobs::locks::JobLocks;
use crate::monitor::health_events::{FlapCounter, OutOfReach, Told};
use crate::moves::Move;
use crate::nodes::{lineage::Known, lost_writes::LostWrites, removal::Survey};
use crate::packs::{Pack, PackSums};
use crate::projects::{Holding, InodeRange};
use crate::redundancy::colocation::Colocation;
use crate::redundancy::out_of_space::Usage;
use crate::redundancy::probation::Conduct;
use crate::redundancy::reach::{Backoff, FailingPaths};
use crate::volume::exclusion::Exclusion;
use cairn_types::{ChunkId, ChunkVersion, ClientId, InodeId, LayerId, MdsId, VolumeId};
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::directory_snapshots::DirectorySnapshot;
use cairn_wire::mds::facts::EventFact;
use cairn_wire::mds::layers::Continuity;
use cairn_wire::mds::projects::{LimitedHost, Project};
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::small_files::Pointer;
use cairn_wire::mds::stripes::StripeCounts;
use cairn_wire::mds::{ClusterEvent, MdsCondition};
use cairn_wire::pass::{HostKey, PassRules};
use serde::{Serialize, de::DeserializeOwned};
use std::ops::Range;

/// Receives each record type from [`visit_records`].
pub trait RecordVisitor {
    /// Called once for each type.
    fn visit<T: DeserializeOwned>(&mut self);
}

/// A type that may be written as a record. Only `records!` implements it, so no record escapes the schema lock.
#[diagnostic::on_unimplemented(note = "add `{Self}` to `records!` in crates/server/meta/src/storage/schema.rs")]
pub(crate) trait Record: Serialize {}

macro_rules! records {
    ($($record:ty,)*) => {
        $(impl Record for $record {})*

        /// Shows `visitor` every type that is stored as a record of the metadata state.
        pub fn visit_records(visitor: &mut impl RecordVisitor) {
            $(visitor.visit::<$record>();)*
        }
    };
}

records! {
    Balance,
    Chunk,
    ChunkId,
    ChunkVersion,
    ClusterEvent,
    Continuity,
    Damage,
    Dentry,
    Exclusion,
    FlapCounter,
    Globals,
    Inode,
    Known,
    MdsCondition,
    Order,
    OutOfReach,
    Range<u64>,
    Server,
    Session,
    Survey,
    Told,
    Usage,
    VolumeId,
    u8,
    u32,
    u64,
    // The leader and its term.
    (MdsId, u64),
    // The volume and index of a chunk.
    (VolumeId, u64),
    // The revision and value of a key of `cairn kv`.
    (u64, Vec<u8>),
    // From here on: behind a version byte.
    cairn_wire::mds::arrivals::Arrival,
    ClientId,
    Cut,
    DataRole,
    Draft,
    Job,
    JobLocks,
    Layer,
    LayerId,
    Pack,
    PackSums,
    Pointer,
    Move,
    Sealed,
    ServiceValue,
    Settings,
    Qos,
    StripeCounts,
    StripeGroup,
    cairn_wire::mds::compression::CompressedBytes,
    VolumeExtras,
    // The cursor of a relocation.
    (VolumeId, u64, bool),
    Charge,
    Quota,
    // The cursor of the first count of a quota.
    (QuotaId, Vec<u8>),
    EventFact,
    Conduct,
    LostBlocks,
    Attempt,
    DirectorySnapshot,
    Saved,
    // The root and the original of a saved inode.
    (InodeId, InodeId),
    HostKey,
    (HostKey, u64),
    Holding,
    InodeRange,
    LimitedHost,
    PassRules,
    Project,
    // The project of a volume.
    String,
    Backoff,
    ClockAnchor,
    Colocation,
    // With the time of its report.
    (LostWrites, u64),
    FailingPaths,
    crate::archive::Archive,
}
