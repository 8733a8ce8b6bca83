//! Which answers a limited host may get if its project is empty and has no directory.

use cairn_types::InodeId;
use cairn_wire::mds::catalog::{CatalogReply, VolumeDetails};
use cairn_wire::mds::directory_snapshots::{DirectorySnapshotReply, DirectorySnapshotRequest, Progress};
use cairn_wire::mds::jobs::JobReply;
use cairn_wire::mds::layers::{LayerReply, LayerRequest};
use cairn_wire::mds::network::NetworkReply;
use cairn_wire::mds::projects::{ProjectReply, ProjectRequest};
use cairn_wire::mds::quotas::QuotaReply;
use cairn_wire::mds::services::{Change, ServiceReply};
use cairn_wire::mds::small_files::{SmallFileReply, SmallFileRequest};
use cairn_wire::mds::stripes::{StripeReply, StripeRequest};
use cairn_wire::mds::{MdsReply, MdsRequest};

/// A reply must be public, or empty. This does not use the rules of the servers.
pub(super) fn is_harmless(request: &MdsRequest, reply: &MdsReply) -> bool {
    use MdsReply::{Catalog, Job, Layer, Project, Service, Stripe};
    match reply {
        MdsReply::Done if let MdsRequest::SmallFile(SmallFileRequest::Move(moves)) = request => moves.is_empty(),
        MdsReply::Done => matches!(
            request,
            MdsRequest::SessionRenew
                | MdsRequest::LeaseRelease { .. }
                | MdsRequest::SessionDead { .. }
                | MdsRequest::Layer(LayerRequest::CutEnd { .. } | LayerRequest::CutAbort { .. })
                | MdsRequest::Layer(LayerRequest::ReceiveAbort { .. })
                | MdsRequest::SmallFile(SmallFileRequest::Release { .. } | SmallFileRequest::ReleaseLingering { .. })
                | MdsRequest::DirectorySnapshot(DirectorySnapshotRequest::Abort { .. })
                | MdsRequest::Project(ProjectRequest::Heard { .. })
        ),
        MdsReply::CsTurnedAway { .. } => matches!(request, MdsRequest::Project(ProjectRequest::Heard { .. })),
        MdsReply::Topology { .. } | MdsReply::StatFs { .. } | MdsReply::MdsStatus { .. } => true,
        MdsReply::Levels { .. }
        | MdsReply::Clocks(_)
        | MdsReply::Network(NetworkReply::Echo { .. } | NetworkReply::Assignment(_)) => true,
        MdsReply::Pairs(_) => {
            matches!(request, MdsRequest::ConfigList | MdsRequest::AttributesGet { inode: InodeId::ROOT })
        }
        MdsReply::Stat(stat) => stat.clients.iter().all(|session| session.host_name == "intruder"),
        MdsReply::Volumes { volumes, .. } => volumes.is_empty(),
        MdsReply::Following(following) => *following == Default::default(),
        Layer(LayerReply::Map(None)) | Stripe(StripeReply::Group(None) | StripeReply::Counts(_)) => true,
        Stripe(StripeReply::Compressed(_)) => {
            *request == MdsRequest::Stripe(StripeRequest::Compressed { volume: None })
        }
        Layer(LayerReply::Snapshots(snapshots, _)) => snapshots.is_empty(),
        Catalog(CatalogReply::Templates(templates)) => templates.is_empty(),
        Catalog(CatalogReply::TemplateQos(templates)) => templates.is_empty(),
        Catalog(CatalogReply::Details(all)) => all.iter().all(|(_, details)| *details == VolumeDetails::default()),
        Catalog(CatalogReply::DetailsAndUse(all)) => all.iter().all(|entry| *entry == Default::default()),
        Job(JobReply::Jobs(jobs)) => jobs.iter().all(|job| job.subject.is_empty()),
        Project(ProjectReply::Projects(projects)) => projects.iter().all(|(_, usage)| usage.volumes == 0),
        Project(ProjectReply::Hosts(hosts)) => hosts.len() == 1,
        Project(ProjectReply::Passes(passes)) => passes.is_empty(),
        Service(ServiceReply::Committed { .. }) => cairn_wire::encode(request)[2..].iter().all(|count| *count == 0),
        Service(ServiceReply::Changes { changes, .. }) => {
            changes.iter().all(|(_, change)| !matches!(change, Change::Key(key) if !key.starts_with("security/")))
        }
        Project(ProjectReply::Rights(rights)) => rights.iter().all(Option::is_none),
        _ => shows_no_file(reply),
    }
}

/// The root is all that it sees, and seems empty.
fn shows_no_file(reply: &MdsReply) -> bool {
    use MdsReply::{DirectorySnapshot, Quota, SmallFile};
    match reply {
        MdsReply::Attr(attr) => attr.inode == InodeId::ROOT && attr.size == 0,
        MdsReply::Entries { entries, .. } => entries.is_empty(),
        MdsReply::Bytes(bytes) => bytes.is_empty(),
        SmallFile(SmallFileReply::Described(description)) => {
            let is_root = description.own.as_ref().is_none_or(|own| own.attr.inode == InodeId::ROOT);
            is_root && description.lease.is_none() && description.entries.is_empty()
        }
        SmallFile(SmallFileReply::Unindexed(pack)) => pack.is_none(),
        Quota(QuotaReply::Covering(covering)) => *covering == Default::default(),
        Quota(QuotaReply::List(quotas)) => quotas.is_empty(),
        DirectorySnapshot(DirectorySnapshotReply::Roots(roots)) => roots.is_empty(),
        DirectorySnapshot(DirectorySnapshotReply::Snapshots(snapshots)) => snapshots.is_empty(),
        DirectorySnapshot(
            DirectorySnapshotReply::Is(false) | DirectorySnapshotReply::Progress(Progress::Aborted(_)),
        ) => true,
        _ => false,
    }
}
