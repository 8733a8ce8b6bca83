//! What the rules see of a cluster.

use crate::Timeline;
use cairn_types::{CsId, Level, MdsId};
use cairn_wire::mds::jobs::JobInfo;
use cairn_wire::mds::{ClusterStat, CsInfo, CsState, MdsCondition, MdsLag};
use std::collections::BTreeMap;

/// The state of a cluster at one moment.
#[derive(Clone, Debug)]
pub struct View {
    /// The summary of the metadata leader.
    pub stat: ClusterStat,
    /// The current time and the newest events.
    pub timeline: Timeline,
    /// The jobs that the cluster remembers, by id.
    pub jobs: Vec<JobInfo>,
    /// Some of the chains of layers that come near their limit.
    pub long_chains: Vec<cairn_wire::mds::layers::LongChain>,
    /// The volumes and snapshots that still need their source.
    pub arrivals: Vec<cairn_admin::arrivals::Arrival>,
    /// Release level of the cluster.
    pub level: Level,
    /// Release level of the metadata leader.
    pub leader_level: Level,
    /// True while `mds.recovery.hold` is set.
    pub recovery_hold: bool,
    /// What has lost data.
    pub losses: Vec<cairn_wire::mds::damage::Loss>,
    /// The capacity quota in bytes.
    pub quota: Option<u64>,
    pub projects: Vec<cairn_admin::projects::Project>,
    /// The unsafe settings.
    pub audit: cairn_admin::hardening::Audit,
    /// Placements that cannot be met.
    pub shortfalls: Vec<Shortfall>,
    /// Why the loss of one failure domain could not be repaired, for lack of space.
    pub repair_warning: Option<String>,
    /// Channels whose last delivery failed.
    pub failing_channels: Vec<FailingChannel>,
    pub ha: cairn_ha::status::Status,
    pub drives: Vec<cairn_hardware::health::Drive>,
    /// Policies, peers and replications.
    pub protection: crate::Protection,
    /// What has no running gateway.
    pub unserved: crate::Unserved,
    /// Gateways and TLS listeners.
    pub services: Vec<crate::Service>,
    /// The background work of the services.
    pub duties: Vec<cairn_admin::duties::Duty>,
    /// Which hosts reach which, and the clients that wait.
    pub network: cairn_admin::network::NetworkReport,
    /// The agreed time, and the clocks that are wrong.
    pub clocks: cairn_admin::clocks::ClockReport,
    /// Risks that the counts of replicas do not show.
    pub risks: cairn_wire::mds::risks::Risks,
    pub log_archive: cairn_admin::log_archive::LogArchive,
    /// Performance figures. Only a management instance has them.
    pub figures: Option<Figures>,
}

/// A placement that needs more failure domains than the cluster has.
#[derive(Clone, Debug)]
pub struct Shortfall {
    /// What is missing, what follows, and what helps.
    pub why: String,
    /// True when the root directory has this placement.
    pub root: bool,
    /// Number of block volumes that have it.
    pub volume_count: u64,
    /// Names of the first few of them.
    pub volumes: Vec<String>,
}

/// A channel whose last delivery failed.
#[derive(Clone, Debug)]
pub struct FailingChannel {
    pub name: String,
    /// The error of the last attempt.
    pub error: String,
}

/// Performance figures of the last few seconds.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// Latency that clients see.
    pub cluster: Latency,
    /// Latency of each chunk server that has reported recently.
    pub disks: BTreeMap<CsId, Latency>,
    /// The estimated time to be rebuilt from, of each chunk server that reports it.
    pub rebuild_seconds: BTreeMap<CsId, u64>,
    /// When the cluster will be full at its current growth, in seconds since 1970.
    pub full_at: Option<u64>,
}

/// Mean latencies in microseconds; zero without requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Latency {
    pub read_us: f64,
    pub write_us: f64,
}

impl View {
    /// The chunk servers that have not been removed.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &CsInfo> {
        self.stat.cs.iter().filter(|cs| cs.state != CsState::Dropped)
    }

    pub(crate) fn down_servers(&self) -> impl Iterator<Item = &CsInfo> {
        self.servers().filter(|cs| !cs.state.serves())
    }

    pub(crate) fn mds_condition(&self, mds: MdsId) -> MdsCondition {
        self.stat.mds_ill.iter().find(|(id, _)| *id == mds).map(|(_, condition)| *condition).unwrap_or_default()
    }

    pub(crate) fn is_mds_down(&self, mds: MdsId) -> bool {
        self.stat.leader != Some(mds)
            && (self.stat.mds_silent.contains(&mds) || self.mds_condition(mds).lag == MdsLag::Stopped)
    }
}
