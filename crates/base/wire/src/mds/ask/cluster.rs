//! Requests about the cluster, its servers and its projects.

use super::Page;
use crate::mds::clocks::{ClockRequest, ClockStatus};
use crate::mds::network::{NetworkReply, NetworkRequest};
use crate::mds::{
    self, ClusterEvent, ClusterStat, CsInfo, CsProfile, Lineage, LostChunks, MdsInfo, MdsReply, MdsRequest,
    MemberLevel, SessionKind,
};
use cairn_types::{ClientId, ClusterId, CsId, HostId, Level, MdsId, VolumeId};
use std::net::SocketAddr;

/// See [`MdsReply::Session`].
pub struct Session {
    pub client: ClientId,
    pub term_ms: u32,
    pub cluster: ClusterId,
}

/// See [`MdsReply::Topology`].
pub struct Servers {
    pub mds: Vec<MdsInfo>,
    pub cs: Vec<CsInfo>,
}

/// See [`MdsReply::Levels`].
pub struct ClusterLevels {
    pub cluster: Level,
    pub leader: Level,
    pub members: Vec<MemberLevel>,
}

/// See [`MdsReply::MdsAdmitted`].
pub struct Admission {
    pub mds: MdsId,
    pub cluster: ClusterId,
    pub name: String,
    pub servers: Vec<MdsInfo>,
}

/// See [`MdsReply::CsExamined`].
pub struct Examination {
    pub chunks: u64,
    pub lost: Vec<LostChunks>,
    pub next: Option<(VolumeId, u64)>,
    pub drain: Option<String>,
    pub force: Option<String>,
}

/// See [`MdsReply::StatePage`].
pub struct PageOfState {
    pub index: u64,
    pub term: u64,
    pub pairs: Vec<(Vec<u8>, Vec<u8>)>,
    pub ready: bool,
}

requests! {
    MdsRequest => std::convert::identity;
    SessionOpen { kind: SessionKind, host: HostId, host_name: String, purpose: String, nonce: u64 } -> Session {
        MdsReply::Session { client, term_ms, cluster } => Session { client, term_ms, cluster }
    }
    Stat -> Box<ClusterStat> { MdsReply::Stat(stat) => stat }
    Topology -> Servers { MdsReply::Topology { mds, cs, .. } => Servers { mds, cs } }
    MdsTopology -> Servers { MdsReply::Topology { mds, cs, .. } => Servers { mds, cs } }
    Events { after: u64, limit: u32 } -> Vec<ClusterEvent> { MdsReply::Events(events) => events }
    ConfigList -> Vec<(String, String)> { MdsReply::Pairs(pairs) => pairs }
    Levels -> ClusterLevels {
        MdsReply::Levels { cluster, leader, members } => ClusterLevels { cluster, leader, members }
    }
    MdsAdd { addr: SocketAddr, repository: String, nonce: u64 } -> Admission {
        MdsReply::MdsAdmitted { mds, cluster, name, servers } => Admission { mds, cluster, name, servers }
    }
    StatePage { token: u64, page: u64 } -> PageOfState {
        MdsReply::StatePage { index, term, pairs, ready } => PageOfState { index, term, pairs, ready }
    }
    /// The reply is the reason why the address was not reached.
    Probe { addr: SocketAddr } -> Option<String> { MdsReply::Probed { failure } => failure }
    /// The reply is the server's id, or the reason why it is rejected.
    CsJoin { server: CsProfile, lineage: Lineage } -> Result<CsId, String> {
        MdsReply::CsRegistered { cs, .. } => Ok(cs),
        MdsReply::CsTurnedAway { reason } => Err(reason),
    }
    CsExamine { cs: CsId, volume: VolumeId, index: u64 } -> Examination {
        MdsReply::CsExamined { chunks, lost, next, drain, force } => Examination { chunks, lost, next, drain, force }
    }
    /// The reply counts the replicas of the old store that chunks still name.
    CsReplace { cs: CsId, store: [u8; 16] } -> u64 { MdsReply::CsReplaced { left } => left }
    /// The reply is the value and its revision.
    KvGet { key: Vec<u8> } -> Option<(Vec<u8>, u64)> { MdsReply::Kv { value } => value }
    /// Each item is a key, its value and its revision.
    KvList { prefix: Vec<u8>, after: Vec<u8>, limit: u32 } -> Page<(Vec<u8>, Vec<u8>, u64)> {
        MdsReply::KvList { entries, end } => Page { items: entries, is_last: end }
    }
    /// The reply is the new revision.
    KvPut { key: Vec<u8>, value: Vec<u8>, expected: Option<u64> } -> u64 {
        MdsReply::Kv { value: Some((_, revision)) } => revision
    }
}

pub mod archive {
    use super::{MdsReply, MdsRequest, VolumeId};
    use crate::mds::archive::{self, ArchiveReply, ArchiveRequest, ArchiveStatus, Position};

    requests! {
        ArchiveRequest => MdsRequest::Archive;
        Status -> ArchiveStatus { MdsReply::Archive(ArchiveReply::Status(status)) => status }
        Create -> VolumeId { MdsReply::Archive(ArchiveReply::Volume(volume)) => volume }
        Entries { archive: VolumeId, after: Position, written: u64, roster_revision: u64 } -> archive::Entries {
            MdsReply::Archive(ArchiveReply::Entries(entries)) => entries
        }
    }
}

pub mod clocks {
    use super::{ClockRequest, ClockStatus, MdsReply, MdsRequest};

    requests! {
        ClockRequest => MdsRequest::Clock;
        Status -> ClockStatus { MdsReply::Clocks(status) => status }
    }
}

pub mod network {
    use super::{MdsReply, MdsRequest, NetworkReply, NetworkRequest, mds};

    requests! {
        NetworkRequest => MdsRequest::Network;
        Status -> mds::network::NetworkStatus { MdsReply::Network(NetworkReply::Status(status)) => status }
    }
}

pub mod damage {
    use super::{CsId, MdsReply, MdsRequest};
    use crate::mds::damage::{DamageReply, DamageRequest, Loss, Place};

    /// See [`DamageReply::Salvaged`].
    pub struct Salvaged {
        pub outdated: u64,
        pub alone: Vec<String>,
        pub next: Option<Place>,
    }

    requests! {
        DamageRequest => MdsRequest::Damage;
        /// The reply is a page, and where the next begins.
        List { from: Place } -> (Vec<Loss>, Option<Place>) {
            MdsReply::Damage(DamageReply::Lost { losses, next }) => (losses, next)
        }
        Salvage { cs: CsId, from: Place } -> Salvaged {
            MdsReply::Damage(DamageReply::Salvaged { outdated, alone, next }) => Salvaged { outdated, alone, next }
        }
    }
}

pub mod risks {
    use super::{CsId, MdsReply, MdsRequest, VolumeId};
    use crate::mds::damage::Place;
    use crate::mds::risks::{RiskReply, RiskRequest, Risks};

    requests! {
        RiskRequest => MdsRequest::Risk;
        Status -> Risks { MdsReply::Risk(RiskReply::Status(risks)) => risks }
        /// The reply is a page of names, and where the next begins.
        Outage { stopped: Vec<CsId>, cs: CsId, from: Place } -> (Vec<String>, Option<Place>) {
            MdsReply::Risk(RiskReply::Outage { affected, next }) => (affected, next)
        }
    }

    pub struct Colocated(pub VolumeId);

    impl From<Colocated> for MdsRequest {
        fn from(request: Colocated) -> Self {
            Self::Risk(RiskRequest::Colocated(request.0))
        }
    }

    reply!(Colocated => u64 { MdsReply::Risk(RiskReply::Colocated(count)) => count });
}

pub mod projects {
    use super::{CsId, MdsReply, MdsRequest, VolumeId};
    use crate::mds::projects::{
        HiddenDependent, LimitedHost, Project, ProjectReply, ProjectRequest, ProjectUsage, Right,
    };
    use crate::pass::{Claim, HostKey, Pass};

    requests! {
        ProjectRequest => MdsRequest::Project;
        List -> Vec<(Project, ProjectUsage)> { MdsReply::Project(ProjectReply::Projects(all)) => all }
        Hosts -> Vec<LimitedHost> { MdsReply::Project(ProjectReply::Hosts(all)) => all }
        Passes { claims: Vec<Claim> } -> Vec<Pass> { MdsReply::Project(ProjectReply::Passes(passes)) => passes }
        Rights { asked: Vec<(HostKey, VolumeId)> } -> Vec<Option<Right>> {
            MdsReply::Project(ProjectReply::Rights(rights)) => rights
        }
        Dependents { volume: VolumeId } -> Vec<HiddenDependent> {
            MdsReply::Project(ProjectReply::Dependents(all)) => all
        }
        Lagging { key: HostKey } -> Vec<CsId> { MdsReply::Project(ProjectReply::Lagging(servers)) => servers }
        Describe { name: String } -> (Project, ProjectUsage, Vec<VolumeId>) {
            MdsReply::Project(ProjectReply::Described(described)) => *described
        }
    }
}
