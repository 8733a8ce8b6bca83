//! What each request needs of a limited host. No match has a wildcard arm, so a new request does not compile without
//! its rule. When in doubt, that is [`Need::Admin`].
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use super::files::FileNeed;
use cairn_types::{ClientId, CsId, InodeId, LayerId, VolumeId};
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::clocks::ClockRequest;
use cairn_wire::mds::damage::DamageRequest;
use cairn_wire::mds::directory_snapshots::DirectorySnapshotRequest;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::file_layers::FileLayerRequest;
use cairn_wire::mds::jobs::JobRequest;
use cairn_wire::mds::layers::{CUT_MEMBERS_MAX, ChainOf, LayerRequest};
use cairn_wire::mds::locality::FOLLOW_MAX;
use cairn_wire::mds::network::NetworkRequest;
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::projects::Right::{self, Manage, Read, Use};
use cairn_wire::mds::quotas::QuotaRequest;
use cairn_wire::mds::services::{ServiceRequest, Transaction};
use cairn_wire::mds::small_files::{BATCH_MAX, Question, SmallFileRequest, Step};
use cairn_wire::mds::stripes::StripeRequest;
use cairn_wire::mds::{MdsError, MdsRequest, qos};

pub(super) enum Need<'a> {
    /// No limited host may ask it.
    Admin,
    /// An invitation may ask it too.
    Link,
    /// Any host that has joined. It concerns only the caller, or its answer is filtered.
    Host,
    Volume(VolumeId, Right),
    /// A right on a volume or a file, or the right to read a pack.
    Owner(VolumeId, Right),
    File(FileNeed<'a>),
    /// The right to manage a volume or to use a file, whose writers cut it for snapshots and clones.
    Cut(VolumeId),
    /// The right to use a volume or a pack, or to read a file. `ReaderLease` keeps a reader's lease shared.
    Open(VolumeId),
    /// The same, by a data volume.
    Lease(VolumeId),
    /// As `Data`. The reader of a file may report only a server that is known to be down.
    Failure(VolumeId, CsId),
    /// The right to manage what the job works on.
    Job(u64),
    /// The right to use the volume that writes to this data volume.
    Data(VolumeId),
    /// The right to read a volume or snapshot that is built on the layer.
    Layer(LayerId),
    /// The right to read a volume or snapshot that is built on this data volume.
    Content(VolumeId),
    /// A right on the volume that has the snapshot.
    Snapshot(LayerId, Right),
    /// This right wherever the host of the session may write.
    Session(ClientId, Right),
    OwnSession(ClientId),
    OwnCut(u64),
    /// The right to use one of the volumes of a cut.
    CutMember(u64),
    /// The name, for a new volume or for this one, is not reserved.
    Name(&'a str, Option<VolumeId>),
    SnapshotName(&'a str),
    /// No tag of the change is reserved.
    Tags(&'a VolumeChange),
    Records(&'a Transaction),
    /// Its list has more than so many items, which would take long to check.
    TooLong(usize),
    All(Vec<Need<'a>>),
}

pub(super) fn denied() -> MdsError {
    MdsError::Refused("this host is limited to its projects; do this on an administrator's host".into())
}

pub(super) fn too_long(max: usize) -> MdsError {
    MdsError::Invalid(format!("this call takes at most {max} volumes, files or chunks"))
}

/// The refusal of a request that no grant allows. It does not depend on the state.
pub fn refusal_for_limited_hosts(request: &MdsRequest) -> Option<MdsError> {
    let need = need(request);
    if let Need::TooLong(max) = need {
        return Some(too_long(max));
    }
    matches!(need, Need::Admin).then(denied)
}

pub(super) fn need(request: &MdsRequest) -> Need<'_> {
    use MdsRequest::*;
    match request {
        SessionOpen { .. } | SessionRenew | SessionClose | Levels | MdsStatus => Need::Link,
        Topology | MdsTopology | TopologySince { .. } => Need::Link,
        Stat | StatFs | ConfigList | VolumeGet { .. } | VolumeList { .. } => Need::Host,
        LeaseRelease { .. } | ReadsSlow { .. } => Need::Host,
        SessionRevoke { client } => Need::Session(*client, Manage),
        SessionContest { client, .. } => Need::Session(*client, Use),
        SessionDead { client, .. } => Need::OwnSession(*client),
        AttributesGet { inode } => Need::File(FileNeed::Attributes(*inode)),
        AttributesSet { inode, pairs } => Need::File(FileNeed::Storage(*inode, pairs)),
        // `volumes::plan` chooses and checks the project of a new volume.
        VolumeCreate { name, .. } => Need::Name(name, None),
        VolumeResize { volume, .. } | VolumeDelete { volume } => Need::Volume(*volume, Manage),
        VolumeRename { volume, name } => {
            Need::All(vec![Need::Volume(*volume, Manage), Need::Name(name, Some(*volume))])
        }
        ChunkMap { volume, .. } => Need::Content(*volume),
        LeaseAcquire { volume, .. } => Need::Open(*volume),
        ReplicaFailed { volume, cs, .. } => Need::Failure(*volume, *cs),
        ChunkAllocate { volume, .. }
        | ChunkDrop { volume, .. }
        | ChunkWrite { volume, .. }
        | ReplicaFull { volume, .. }
        | ReplicaSlow { volume, .. } => Need::Data(*volume),
        ChunksFollow { chunks } if chunks.len() > FOLLOW_MAX => Need::TooLong(FOLLOW_MAX),
        ChunksFollow { chunks } => Need::All(chunks.iter().map(|(data, _)| Need::Content(*data)).collect()),
        Layer(request) => of_layer(request),
        Catalog(request) => of_catalog(request),
        Job(request) => of_job(request),
        Service(request) => of_service(request),
        Stripe(request) => of_stripe(request),
        Damage(request) => of_damage(request),
        Project(request) => of_project(request),
        Network(NetworkRequest::Echo { .. }) | Clock(ClockRequest::Status) => Need::Link,
        // A relay would lend the host its own link.
        Network(NetworkRequest::Relay { .. } | NetworkRequest::Relayed { .. }) => Need::Admin,
        Network(NetworkRequest::Status) => Need::Admin,
        // The leader checks whose it is.
        Network(NetworkRequest::Report(_)) => Need::Host,
        Clock(ClockRequest::Tell | ClockRequest::Confirm) => Need::Admin,
        // One false length would have a server rejected. A limited host sends `ProjectRequest::Heard`.
        CsHeard { .. } => Need::Admin,
        Resolve { .. } | CloseHandle { .. } | Quota(QuotaRequest::List { .. }) => Need::Host,
        Lookup { parent: inode, .. }
        | GetAttr { inode }
        | Parent { inode }
        | ReadDir { inode, .. }
        | GetXattr { inode, .. }
        | ListXattr { inode }
        | Quota(QuotaRequest::Get { inode }) => Need::File(FileNeed::Visible(*inode)),
        Readlink { inode } | OpenHandle { inode } => on(*inode, Read),
        SetAttr { inode, .. } | SetXattr { inode, .. } | RemoveXattr { inode, .. } => on(*inode, Use),
        Create { parent, name, .. } | CreateWith { parent, name, .. } | Symlink { parent, name, .. } => {
            Need::File(FileNeed::Entry(*parent, name))
        }
        CreateUnnamed(file) => on(file.parent, Use),
        Unlink { parent, .. } | UnlinkIn { parent, .. } | Rmdir { parent, .. } => on(*parent, Use),
        Link { inode, parent, .. } => Need::All(vec![on(*inode, Use), on(*parent, Use)]),
        Rename { parent, new_parent, .. } => Need::All(vec![on(*parent, Use), on(*new_parent, Use)]),
        Quota(QuotaRequest::Set { directory, .. }) => Need::File(FileNeed::Quota(*directory)),
        SmallFile(request) => of_small_file(request),
        DirectorySnapshot(request) => of_directory_snapshot(request),
        CsJoin { .. } | CsHeartbeat { .. } | CsReport { .. } | CsMark { .. } | CsDurable { .. } => Need::Admin,
        CsBusy { .. } | CsHot { .. } | CsMissing { .. } | VolumesGone { .. } | Replicas(_) => Need::Admin,
        CsRemove { .. } | CsExamine { .. } | CsAbandon { .. } | CsReplace { .. } => Need::Admin,
        MdsAdd { .. } | MdsRemove { .. } | MdsReport { .. } | LevelRaise { .. } | ConfigSet { .. } => Need::Admin,
        KvGet { .. } | KvPut { .. } | KvDelete { .. } | KvList { .. } => Need::Admin,
        StatePage { .. } | Events { .. } | Probe { .. } | Risk(_) | Archive(_) => Need::Admin,
    }
}

fn on(inode: InodeId, right: Right) -> Need<'static> {
    Need::File(FileNeed::Inode(inode, right))
}

fn of_small_file(request: &SmallFileRequest) -> Need<'_> {
    use SmallFileRequest::*;
    match request {
        // The leader grants a directory lease only on what the host reaches.
        Lease { question: Question::Nothing, .. } | Release { .. } | ReleaseLingering { .. } | Unindexed { .. } => {
            Need::Host
        }
        Lease { inode, .. } | Describe { inode } => Need::File(FileNeed::Visible(*inode)),
        Acquire { file, .. } => Need::All(vec![Need::Open(VolumeId::of_inode(*file)), on(*file, Read)]),
        Unpack { file } => on(*file, Use),
        // Each step is checked by `of_step`.
        ReserveInodes | Batch(_) => Need::File(FileNeed::AnyTree),
        TakePackIn { tree, .. } => Need::File(FileNeed::Tree(*tree)),
        Move(moves) if moves.len() > BATCH_MAX => Need::TooLong(BATCH_MAX),
        Move(moves) => Need::All(
            moves.iter().map(|(file, _, copy)| Need::File(FileNeed::Record(*file, copy.pointer.pack))).collect(),
        ),
        TakePack { .. } | Members { .. } | Index { .. } => Need::Admin,
    }
}

pub(super) fn of_step(step: &Step) -> Need<'_> {
    match step {
        Step::Create { parent, .. } | Step::Remove { parent, .. } => on(*parent, Use),
        Step::RemoveUnchanged { parent, inode, .. } => Need::All(vec![on(*parent, Use), on(*inode, Use)]),
        Step::Rename { parent, inode, replaced, .. } => {
            let inodes = [*parent, *inode].into_iter().chain(replaced.map(|(inode, _)| inode));
            Need::All(inodes.map(|inode| on(inode, Use)).collect())
        }
        Step::SetAttr { inode, record: None, .. } => on(*inode, Use),
        Step::SetAttr { inode, record: Some(record), .. } => Need::File(FileNeed::Record(*inode, record.pointer.pack)),
    }
}

fn of_directory_snapshot(request: &DirectorySnapshotRequest) -> Need<'_> {
    use DirectorySnapshotRequest::*;
    let of_snapshot = |id, right| Need::File(FileNeed::Snapshot(id, right));
    match request {
        Roots { .. } | List { .. } | IsBorrowed { .. } => Need::Host,
        Begin { directory, name, .. } => Need::All(vec![on(*directory, Manage), Need::SnapshotName(name)]),
        SetRedundancy { directory, .. } => on(*directory, Manage),
        Take { attempt } => Need::File(FileNeed::Attempt(*attempt)),
        Abort { attempt, .. } | Report { attempt, .. } | ReportExcept { attempt, .. } | IsPending { attempt } => {
            Need::File(FileNeed::WriterIn(*attempt))
        }
        Delete { snapshot } => of_snapshot(*snapshot, Manage),
        Join => Need::File(FileNeed::AnyTree),
        Preserve { file, .. } => on(*file, Use),
        Clone { snapshot, parent, .. } => Need::All(vec![of_snapshot(*snapshot, Use), on(*parent, Use)]),
        // A snapshot has only the inodes below its root.
        Get { snapshot }
        | Node { snapshot, .. }
        | Lookup { snapshot, .. }
        | ReadDir { snapshot, .. }
        | Readlink { snapshot, .. }
        | GetXattr { snapshot, .. }
        | ListXattr { snapshot, .. }
        | Kept { snapshot, .. } => of_snapshot(*snapshot, Read),
        Changes { from, to, .. } => Need::All(vec![of_snapshot(*from, Read), of_snapshot(*to, Read)]),
        KeyUser { .. } => Need::Admin,
    }
}

fn of_layer(request: &LayerRequest) -> Need<'_> {
    use LayerRequest::*;
    match request {
        Map { .. } | SnapshotList { volume: None, .. } => Need::Host,
        Chain(ChainOf::Layer(layer)) | Children { layer, .. } => Need::Layer(*layer),
        Chain(ChainOf::Volume(volume))
        | SnapshotGet { volume, .. }
        | SnapshotList { volume: Some(volume), .. }
        | Continuity { volume }
        | LiveMergeGet { volume }
        | File(FileLayerRequest::Get { file: volume } | FileLayerRequest::HasAppends { file: volume }) => {
            Need::Owner(*volume, Read)
        }
        Acquire { data, .. } | AcquireQuietly { data, .. } => Need::Lease(*data),
        AllocateReserved { data, .. } => Need::Data(*data),
        // Their other ids are only compared with those that the volume has.
        CutReady { volume, .. } | CutPrepared { volume, .. } | LiveMergeCommit { volume, .. } => {
            Need::Owner(*volume, Use)
        }
        BeginWrites { volume, .. } | Reclaim { volume } | File(FileLayerRequest::Reserve { file: volume, .. }) => {
            Need::Owner(*volume, Use)
        }
        // Such a marker would name a master key of the caller's choice.
        CutBegin { marker, .. } if Encryption::of_marker(marker).is_some() => Need::Admin,
        CutBegin { members, .. } if members.len() > CUT_MEMBERS_MAX => Need::TooLong(CUT_MEMBERS_MAX),
        CutBegin { members, .. } => {
            let volumes = members.iter().map(|(volume, _)| Need::Cut(*volume));
            let names = members.iter().filter_map(|(_, name)| name.as_deref()).map(Need::SnapshotName);
            Need::All(volumes.chain(names).collect())
        }
        CutPoll { cut } | CutEnd { cut } => Need::OwnCut(*cut),
        CutAbort { cut, .. } => Need::CutMember(*cut),
        SnapshotRename { layer, name } => Need::All(vec![Need::Snapshot(*layer, Manage), Need::SnapshotName(name)]),
        SnapshotDelete { layer } | Rollback { layer } => Need::Snapshot(*layer, Manage),
        Flatten { volume } => Need::Owner(*volume, Manage),
        // `volumes::plan` chooses the project of a new volume. An abort ends only what its session receives.
        ReceiveBegin { base: None, .. } | ReceiveAbort { .. } => Need::Host,
        ReceiveBegin { base: Some(layer), .. } => Need::Snapshot(*layer, Manage),
        ReceiveCommit { layer, label, volume_name, .. } => Need::All(vec![
            Need::Snapshot(*layer, Manage),
            Need::SnapshotName(&label.name),
            Need::Name(volume_name, None),
        ]),
        // The source may have to be cut, and its pack compacted.
        File(FileLayerRequest::Clone { source, parent, .. }) => Need::All(vec![on(*source, Use), on(*parent, Use)]),
        Arrival(cairn_wire::mds::arrivals::ArrivalRequest::Route { layer }) => Need::Layer(*layer),
        MergeCommit { .. } | Detach { .. } | LongChains | Arrival(_) => Need::Admin,
    }
}

fn of_catalog(request: &CatalogRequest) -> Need<'_> {
    use CatalogRequest::*;
    match request {
        Details { .. } | DetailsAndUse { .. } | Templates | TemplateQos => Need::Host,
        Create { name, source, change } => {
            let origin = match source {
                VolumeSource::Clone(layer) | VolumeSource::EncryptedClone(layer, _) => Need::Snapshot(*layer, Read),
                VolumeSource::Empty(_) | VolumeSource::Encrypted(..) => Need::Host,
            };
            Need::All(vec![origin, Need::Name(name.as_deref().unwrap_or_default(), None), Need::Tags(change)])
        }
        Change { volume, change } => {
            let has_only_tags = change.template.is_none()
                && change.settings == Settings::default()
                && !change.tags.iter().any(|(key, _)| key.starts_with(qos::TAG_PREFIX))
                // The CSI controller deletes volumes by these tags.
                && !change.tags.iter().any(|(key, _)| key == "csi.request" || key == "csi.deleted");
            Need::All(vec![Need::Volume(*volume, if has_only_tags { Use } else { Manage }), Need::Tags(change)])
        }
        TemplateSet { .. } | TemplateSetWithQos { .. } | TemplateDelete { .. } => Need::Admin,
    }
}

fn of_job(request: &JobRequest) -> Need<'_> {
    use JobRequest::*;
    match request {
        Get { .. } | List { .. } => Need::Host,
        Peek | Claim | ClaimRepair | Progress { .. } | Finish { .. } | Wait { .. } => Need::Admin,
        Cancel { id } | Retry { id } => Need::Job(*id),
        Moves { .. } => Need::Admin,
    }
}

fn of_service(request: &ServiceRequest) -> Need<'_> {
    use ServiceRequest::*;
    match request {
        // Each key has its own rule.
        Get { .. } | List { .. } | Changes { .. } | Watch { .. } => Need::Link,
        Commit(transaction) | CommitAudited { transaction, .. } => Need::Records(transaction),
        // The leader takes the foreign volumes out of it.
        Report { .. } => Need::Host,
        Reports { .. } | EventFacts { .. } => Need::Admin,
    }
}

fn of_stripe(request: &StripeRequest) -> Need<'_> {
    use StripeRequest::*;
    match request {
        Counts | Group { .. } | Compressed { volume: None } => Need::Host,
        Plan { volume } | Compressed { volume: Some(volume) } => Need::Owner(*volume, Read),
        Seal { volume, .. } => Need::Owner(*volume, Use),
        Volumes { .. } | DraftBegin { .. } | DraftGroup { .. } | DraftCommit { .. } => Need::Admin,
        RepairBegin { .. } | RepairCommit { .. } | Pruned { .. } | DraftCommitCompressed { .. } => Need::Admin,
    }
}

fn of_damage(request: &DamageRequest) -> Need<'_> {
    use DamageRequest::*;
    match request {
        Reconciled { volume, .. } | Refill { volume, .. } => Need::Data(*volume),
        List { .. } | Unreadable { .. } | AcceptOlder { .. } | Salvage { .. } | Readmit { .. } => Need::Admin,
    }
}

fn of_project(request: &ProjectRequest) -> Need<'_> {
    use ProjectRequest::*;
    match request {
        Redeem { .. } => Need::Link,
        List | Hosts | Passes { .. } | Heard { .. } | Rights { .. } | Describe { .. } => Need::Host,
        Dependents { volume } => Need::Volume(*volume, Read),
        Enforced { .. } | Lagging { .. } => Need::Admin,
        Set { .. } | Delete { .. } | Add { .. } | Grant { .. } | Expel { .. } | SetPassKey { .. } => Need::Admin,
    }
}
