//! The level that introduced each request. It is the stamp of the request's log entry, so it never changes.

use super::directory_snapshots::{DirectorySnapshotRequest, Readiness};
use super::file_layers::FileLayerRequest;
use super::small_files::{PACKED_SIZE_MAX, SmallFileRequest, Step, WIDE_BATCHES};
use super::{MdsRequest, catalog, jobs, layers, services, stripes};
use cairn_types::Level;

impl MdsRequest {
    /// The lowest release level that knows the request: it is sent only in clusters at that level.
    ///
    /// The match has no wildcard arm, so that a new request cannot pass for one that older servers know.
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub fn level(&self) -> Level {
        match self {
            Self::CsBusy { .. }
            | Self::CsHot { .. }
            | Self::VolumesGone { .. }
            | Self::CsMissing { .. }
            | Self::Probe { .. } => Level(2),
            Self::Layer(
                layers::LayerRequest::AcquireQuietly { .. }
                | layers::LayerRequest::BeginWrites { .. }
                | layers::LayerRequest::Continuity { .. },
            ) => Level(4),
            Self::Layer(
                layers::LayerRequest::AllocateReserved { .. }
                | layers::LayerRequest::Reclaim { .. }
                | layers::LayerRequest::LiveMergeGet { .. }
                | layers::LayerRequest::LiveMergeCommit { .. },
            )
            | Self::Stripe(stripes::StripeRequest::Pruned { .. })
            | Self::Job(jobs::JobRequest::Wait { .. }) => Level(5),
            Self::Job(jobs::JobRequest::ClaimRepair) | Self::Layer(layers::LayerRequest::LongChains) => Level(6),
            Self::Layer(layers::LayerRequest::File(FileLayerRequest::HasAppends { .. })) => Level(7),
            Self::Layer(layers::LayerRequest::Arrival(_)) => super::arrivals::ARRIVALS_LEVEL,
            Self::Stripe(
                stripes::StripeRequest::DraftCommitCompressed { .. } | stripes::StripeRequest::Compressed { .. },
            ) => Level(7),
            Self::Job(jobs::JobRequest::Moves { .. }) => Level(4),
            Self::Replicas(_) | Self::CsDurable { .. } | Self::MdsTopology => Level(4),
            Self::Service(services::ServiceRequest::Watch { .. }) => Level(4),
            Self::Service(
                services::ServiceRequest::EventFacts { .. } | services::ServiceRequest::CommitAudited { .. },
            ) => Level(5),
            Self::Catalog(catalog::CatalogRequest::DetailsAndUse { .. }) => Level(5),
            Self::Catalog(
                catalog::CatalogRequest::TemplateSetWithQos { .. } | catalog::CatalogRequest::TemplateQos,
            ) => Level(6),
            Self::Catalog(catalog::CatalogRequest::Create {
                source: catalog::VolumeSource::EncryptedClone(..),
                ..
            }) => Level(8),
            Self::Layer(_) | Self::Catalog(_) | Self::Job(_) | Self::Service(_) | Self::Stripe(_) => Level(3),
            Self::UnlinkIn { .. } => Level(3),
            Self::CreateUnnamed(_) => Level(4),
            Self::SmallFile(request) => small_file_level(request),
            Self::Quota(_) => Level(4),
            Self::ChunksFollow { .. } => Level(4),
            Self::ReplicaSlow { .. } | Self::ReadsSlow { .. } => Level(5),
            Self::Damage(_) => Level(5),
            Self::DirectorySnapshot(request) => snapshot_level(request),
            Self::CreateWith { .. } => Level(5),
            Self::Network(_) | Self::ChunkWrite { .. } => Level(6),
            Self::Clock(_) => Level(6),
            Self::Project(super::projects::ProjectRequest::Describe { .. }) => Level(7),
            Self::Project(_) => Level(6),
            Self::Risk(_) => Level(6),
            Self::Archive(_) => super::archive::ARCHIVE_LEVEL,
            Self::TopologySince { .. } => Level(5),
            Self::SessionDead { .. } | Self::SessionContest { .. } => Level(5),
            Self::SessionOpen { .. }
            | Self::SessionRenew
            | Self::SessionClose
            | Self::SessionRevoke { .. }
            | Self::Resolve { .. }
            | Self::Lookup { .. }
            | Self::GetAttr { .. }
            | Self::SetAttr { .. }
            | Self::Create { .. }
            | Self::Symlink { .. }
            | Self::Readlink { .. }
            | Self::Link { .. }
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename { .. }
            | Self::ReadDir { .. }
            | Self::Parent { .. }
            | Self::GetXattr { .. }
            | Self::SetXattr { .. }
            | Self::ListXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::OpenHandle { .. }
            | Self::CloseHandle { .. }
            | Self::StatFs
            | Self::AttributesGet { .. }
            | Self::AttributesSet { .. }
            | Self::VolumeCreate { .. }
            | Self::VolumeGet { .. }
            | Self::VolumeList { .. }
            | Self::VolumeResize { .. }
            | Self::VolumeDelete { .. }
            | Self::VolumeRename { .. }
            | Self::LeaseAcquire { .. }
            | Self::LeaseRelease { .. }
            | Self::ChunkMap { .. }
            | Self::ChunkAllocate { .. }
            | Self::ReplicaFailed { .. }
            | Self::ChunkDrop { .. }
            | Self::CsJoin { .. }
            | Self::CsHeartbeat { .. }
            | Self::CsReport { .. }
            | Self::CsRemove { .. }
            | Self::Topology
            | Self::Stat
            | Self::Events { .. }
            | Self::ConfigList
            | Self::ConfigSet { .. }
            | Self::MdsAdd { .. }
            | Self::MdsRemove { .. }
            | Self::MdsStatus
            | Self::KvGet { .. }
            | Self::KvPut { .. }
            | Self::KvDelete { .. }
            | Self::KvList { .. }
            | Self::ReplicaFull { .. }
            | Self::StatePage { .. }
            | Self::CsMark { .. }
            | Self::CsExamine { .. }
            | Self::CsAbandon { .. }
            | Self::CsReplace { .. }
            | Self::MdsReport { .. }
            | Self::Levels
            | Self::LevelRaise { .. }
            | Self::CsHeard { .. } => Level(1),
        }
    }
}

fn small_file_level(request: &SmallFileRequest) -> Level {
    match request {
        SmallFileRequest::TakePackIn { .. } => Level(6),
        SmallFileRequest::ReleaseLingering { .. } => Level(5),
        SmallFileRequest::Batch(steps) => steps.iter().map(|(_, step)| step_level(step)).fold(Level(4), Level::max),
        _ => Level(4),
    }
}

fn step_level(step: &Step) -> Level {
    match step {
        Step::Rename { .. } => WIDE_BATCHES,
        Step::SetAttr { record: Some(record), .. } if u64::from(record.pointer.len) > PACKED_SIZE_MAX => WIDE_BATCHES,
        Step::RemoveUnchanged { .. } => Level(5),
        Step::Create { .. } | Step::SetAttr { .. } | Step::Remove { .. } => Level(4),
    }
}

fn snapshot_level(request: &DirectorySnapshotRequest) -> Level {
    match request {
        DirectorySnapshotRequest::ReportExcept { .. }
        | DirectorySnapshotRequest::Report { readiness: Readiness::PausedInRoot, .. } => Level(6),
        _ => Level(5),
    }
}
