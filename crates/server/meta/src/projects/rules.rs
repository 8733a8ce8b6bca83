//! What each request needs of a limited host. No match has a wildcard arm, so a new request does not compile without
//! its rule. When in doubt, that is [`Need::Admin`].
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use cairn_types::{ClientId, InodeId, LayerId, VolumeId};
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::clocks::ClockRequest;
use cairn_wire::mds::damage::DamageRequest;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::jobs::JobRequest;
use cairn_wire::mds::layers::{ChainOf, LayerRequest};
use cairn_wire::mds::network::NetworkRequest;
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::projects::Right::{self, Manage, Read, Use};
use cairn_wire::mds::services::{ServiceRequest, Transaction};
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
    All(Vec<Need<'a>>),
}

pub(super) fn denied() -> MdsError {
    MdsError::Refused("this host is limited to the volumes of its projects; do this on an administrator's host".into())
}

/// The refusal of a request that no grant allows. It does not depend on the state.
pub fn refusal_for_limited_hosts(request: &MdsRequest) -> Option<MdsError> {
    matches!(need(request), Need::Admin).then(denied)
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
        // The root has the defaults of new volumes.
        AttributesGet { inode: InodeId::ROOT } => Need::Host,
        AttributesGet { inode } => Need::Volume(VolumeId::of_inode(*inode), Read),
        AttributesSet { inode, .. } => Need::Volume(VolumeId::of_inode(*inode), Manage),
        // `volumes::plan` chooses and checks the project of a new volume.
        VolumeCreate { name, .. } => Need::Name(name, None),
        VolumeResize { volume, .. } | VolumeDelete { volume } => Need::Volume(*volume, Manage),
        VolumeRename { volume, name } => {
            Need::All(vec![Need::Volume(*volume, Manage), Need::Name(name, Some(*volume))])
        }
        ChunkMap { volume, .. } => Need::Content(*volume),
        LeaseAcquire { volume, .. }
        | ChunkAllocate { volume, .. }
        | ChunkDrop { volume, .. }
        | ChunkWrite { volume, .. }
        | ReplicaFailed { volume, .. }
        | ReplicaFull { volume, .. }
        | ReplicaSlow { volume, .. } => Need::Data(*volume),
        ChunksFollow { chunks } => Need::All(chunks.iter().map(|(data, _)| Need::Content(*data)).collect()),
        Layer(request) => of_layer(request),
        Catalog(request) => of_catalog(request),
        Job(request) => of_job(request),
        Service(request) => of_service(request),
        Stripe(request) => of_stripe(request),
        Damage(request) => of_damage(request),
        Project(request) => of_project(request),
        Network(NetworkRequest::Echo { .. }) | Clock(ClockRequest::Status) => Need::Link,
        // A relay would lend the host its own link, and false probes would keep replicas off sound servers.
        Network(NetworkRequest::Relay { .. } | NetworkRequest::Relayed { .. }) => Need::Admin,
        Network(NetworkRequest::Report(_) | NetworkRequest::Status) => Need::Admin,
        Clock(ClockRequest::Tell | ClockRequest::Confirm) => Need::Admin,
        // One false length would have a server rejected. A limited host sends `ProjectRequest::Heard`.
        CsHeard { .. } => Need::Admin,
        // Files belong to no project.
        Resolve { .. } | Lookup { .. } | GetAttr { .. } | SetAttr { .. } | Parent { .. } => Need::Admin,
        Create { .. } | CreateWith { .. } | CreateUnnamed(_) | Symlink { .. } | Readlink { .. } => Need::Admin,
        Link { .. } | Unlink { .. } | UnlinkIn { .. } | Rmdir { .. } | Rename { .. } | ReadDir { .. } => Need::Admin,
        GetXattr { .. } | SetXattr { .. } | ListXattr { .. } | RemoveXattr { .. } => Need::Admin,
        OpenHandle { .. } | CloseHandle { .. } | SmallFile(_) | Quota(_) | DirectorySnapshot(_) => Need::Admin,
        CsJoin { .. } | CsHeartbeat { .. } | CsReport { .. } | CsMark { .. } | CsDurable { .. } => Need::Admin,
        CsBusy { .. } | CsHot { .. } | CsMissing { .. } | VolumesGone { .. } | Replicas(_) => Need::Admin,
        CsRemove { .. } | CsExamine { .. } | CsAbandon { .. } | CsReplace { .. } => Need::Admin,
        MdsAdd { .. } | MdsRemove { .. } | MdsReport { .. } | LevelRaise { .. } | ConfigSet { .. } => Need::Admin,
        KvGet { .. } | KvPut { .. } | KvDelete { .. } | KvList { .. } => Need::Admin,
        StatePage { .. } | Events { .. } | Probe { .. } | Risk(_) => Need::Admin,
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
        | LiveMergeGet { volume } => Need::Volume(*volume, Read),
        Acquire { data, .. } | AcquireQuietly { data, .. } | AllocateReserved { data, .. } => Need::Data(*data),
        // Their other ids are only compared with those that the volume has.
        CutReady { volume, .. } | CutPrepared { volume, .. } | LiveMergeCommit { volume, .. } => {
            Need::Volume(*volume, Use)
        }
        BeginWrites { volume, .. } | Reclaim { volume } => Need::Volume(*volume, Use),
        // Such a marker would name a master key of the caller's choice.
        CutBegin { marker, .. } if Encryption::of_marker(marker).is_some() => Need::Admin,
        CutBegin { members, .. } => {
            let volumes = members.iter().map(|(volume, _)| Need::Volume(*volume, Manage));
            let names = members.iter().filter_map(|(_, name)| name.as_deref()).map(Need::SnapshotName);
            Need::All(volumes.chain(names).collect())
        }
        CutPoll { cut } | CutEnd { cut } => Need::OwnCut(*cut),
        CutAbort { cut, .. } => Need::CutMember(*cut),
        SnapshotRename { layer, name } => Need::All(vec![Need::Snapshot(*layer, Manage), Need::SnapshotName(name)]),
        SnapshotDelete { layer } | Rollback { layer } => Need::Snapshot(*layer, Manage),
        Flatten { volume } => Need::Volume(*volume, Manage),
        ReceiveBegin { .. } | ReceiveCommit { .. } | ReceiveAbort { .. } => Need::Admin,
        MergeCommit { .. } | Detach { .. } | File(_) | LongChains => Need::Admin,
    }
}

fn of_catalog(request: &CatalogRequest) -> Need<'_> {
    use CatalogRequest::*;
    match request {
        Details { .. } | DetailsAndUse { .. } | Templates | TemplateQos => Need::Host,
        Create { name, source, change } => {
            let origin = match source {
                VolumeSource::Clone(layer) => Need::Snapshot(*layer, Read),
                VolumeSource::Empty(_) | VolumeSource::Encrypted(..) => Need::Host,
            };
            Need::All(vec![origin, Need::Name(name.as_deref().unwrap_or_default(), None), Need::Tags(change)])
        }
        Change { volume, change } => {
            let has_only_tags = change.template.is_none()
                && change.settings == Settings::default()
                && !change.tags.iter().any(|(key, _)| key.starts_with(qos::TAG_PREFIX));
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
        Cancel { .. } | Retry { .. } | Moves { .. } => Need::Admin,
    }
}

fn of_service(request: &ServiceRequest) -> Need<'_> {
    use ServiceRequest::*;
    match request {
        // Each key has its own rule.
        Get { .. } | List { .. } | Changes { .. } | Watch { .. } => Need::Link,
        Commit(transaction) | CommitAudited { transaction, .. } => Need::Records(transaction),
        // The metadata servers cannot tell which volumes a report is about.
        Report { .. } | Reports { .. } | EventFacts { .. } => Need::Admin,
    }
}

fn of_stripe(request: &StripeRequest) -> Need<'_> {
    use StripeRequest::*;
    match request {
        Counts | Group { .. } => Need::Host,
        Plan { volume } => Need::Volume(*volume, Read),
        Seal { volume, .. } => Need::Volume(*volume, Use),
        Volumes { .. } | DraftBegin { .. } | DraftGroup { .. } | DraftCommit { .. } => Need::Admin,
        RepairBegin { .. } | RepairCommit { .. } | Pruned { .. } => Need::Admin,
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
        List | Hosts | Passes { .. } | Heard { .. } => Need::Host,
        Set { .. } | Delete { .. } | Add { .. } | Grant { .. } | Expel { .. } | SetPassKey { .. } => Need::Admin,
    }
}
