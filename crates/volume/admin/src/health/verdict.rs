//! The one health of a cluster, with its reason. It has no memory, so it ends with its cause, unlike an alert.

use super::VolumeHealth;
use crate::cluster::{full_server, health_word, is_full, mds_label};
use crate::volumes::is_of_s3;
use cairn_wire::mds::{ClusterStat, CsInfo, CsState, MdsInfo};
use serde::Serialize;
use std::cmp::Reverse;
use utoipa::ToSchema;

const VOLUMES_NAMED_MAX: usize = 10;

/// The health of the cluster.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = ClusterHealth)]
pub struct Verdict {
    /// `healthy`, `degraded`, `blocked`, `failed` or `unknown`.
    pub state: &'static str,
    /// The most serious cause as a word, such as `server_down` or `quota_reached`; null for a healthy cluster.
    pub cause: Option<&'static str>,
    /// The same for people.
    pub reason: Option<String>,
    /// What to do about it.
    pub next_step: Option<NextStep>,
    /// The ten volumes that are worst off.
    pub volumes_at_risk: Vec<VolumeAtRisk>,
    /// The number of all volumes at risk.
    pub volumes_at_risk_count: usize,
    /// The number of volumes that could not be examined in time.
    pub volumes_unexamined_count: usize,
    /// The health of the S3 store, if it is at risk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objects_at_risk: Option<VolumeHealth>,
}

/// What an operator should do first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct NextStep {
    /// The step, for people.
    pub text: String,
    /// The command that starts it.
    pub command: String,
    /// The id of the chunk server that it is about.
    pub server: Option<u32>,
}

/// A volume that lacks replicas or data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct VolumeAtRisk {
    /// Its name.
    pub name: String,
    /// The state of its worst chunk.
    pub health: VolumeHealth,
}

impl Verdict {
    /// `quota` is the capacity quota. `volumes` has the name and the health of each volume, and may leave out the
    /// healthy ones.
    pub fn new(stat: &ClusterStat, quota: Option<u64>, volumes: &[(String, VolumeHealth)]) -> Self {
        let state = health_word(stat);
        let is_healthy = state == "healthy";
        let (of_s3, mut at_risk): (Vec<_>, Vec<_>) =
            volumes.iter().filter(|(_, health)| *health >= VolumeHealth::Degraded).partition(|it| is_of_s3(&it.0));
        at_risk.sort_by(|a, b| (Reverse(a.1), &a.0).cmp(&(Reverse(b.1), &b.0)));
        let named = at_risk.iter().take(VOLUMES_NAMED_MAX);
        let is_at_quota = quota.is_some_and(|quota| stat.used >= quota);
        let usual_step = next_step(stat, state, is_at_quota);
        let ((cause, reason), next_step) = match at_risk.first().filter(|_| state == "degraded") {
            Some((name, VolumeHealth::Damaged)) if down_server(stat).is_none() => {
                (("data_lost", format!("Data is lost in {name}")), step("See what is lost", "cairn damage list"))
            }
            Some((name, VolumeHealth::Damaged)) => {
                (("data_unreadable", format!("Data of {name} cannot be read")), usual_step)
            }
            Some((name, VolumeHealth::Stranded)) => {
                (("stranded", format!("A part of {name} has not arrived")), step("See why", "cairn arrival list"))
            }
            _ => (cause(stat, state, is_at_quota), usual_step),
        };
        Self {
            state,
            cause: (!is_healthy).then_some(cause),
            reason: (!is_healthy).then_some(reason),
            next_step: (!is_healthy).then_some(next_step),
            volumes_at_risk: named.map(|it| VolumeAtRisk { name: it.0.clone(), health: it.1 }).collect(),
            volumes_at_risk_count: at_risk.len(),
            volumes_unexamined_count: volumes.iter().filter(|(_, health)| *health == VolumeHealth::Unknown).count(),
            objects_at_risk: of_s3.iter().map(|it| it.1).max(),
        }
    }
}

fn down_server(stat: &ClusterStat) -> Option<&CsInfo> {
    stat.cs.iter().find(|cs| !cs.state.serves() && cs.state != CsState::Dropped)
}

fn unhealthy_mds(stat: &ClusterStat) -> Option<&MdsInfo> {
    stat.mds.iter().find(|mds| !matches!(mds_label(stat, mds), "leader" | "follower" | "learner"))
}

fn has_no_servers(stat: &ClusterStat) -> bool {
    stat.cs.iter().all(|cs| cs.state == CsState::Dropped)
}

fn chunks(count: u64) -> String {
    format!("{count} chunk{}", if count == 1 { "" } else { "s" })
}

/// The most serious cause that the summary shows, as a word and for people.
fn cause(stat: &ClusterStat, state: &str, is_at_quota: bool) -> (&'static str, String) {
    let lacking = stat.chunks.standby + stat.chunks.degraded + stat.chunks.urgent;
    if state == "unknown" {
        ("no_reports", "The metadata leader has not heard from enough chunk servers yet".to_owned())
    } else if has_no_servers(stat) {
        ("no_servers", "No chunk servers".to_owned())
    } else if stat.chunks.offline > 0 {
        ("io_waiting", format!("Reads and writes are waiting on {}", chunks(stat.chunks.offline)))
    } else if stat.chunks.blocked > 0 {
        ("writes_waiting", format!("Writes are waiting on {}", chunks(stat.chunks.blocked)))
    } else if is_full(stat) {
        ("full", "The cluster is full".to_owned())
    } else if is_at_quota {
        ("quota_reached", "The capacity quota is used up".to_owned())
    } else if let Some(why) = &stat.brake {
        ("repair_suspended", format!("Automatic repair is suspended: {why}"))
    } else if let Some(cs) = down_server(stat) {
        ("server_down", format!("{} on {} is down", cs.cs, cs.location.host_name))
    } else if lacking > 0 {
        ("redundancy_reduced", format!("Redundancy is reduced for {}", chunks(lacking)))
    } else if let Some(mds) = unhealthy_mds(stat) {
        match mds_label(stat, mds) {
            "unreachable" | "stopped" => ("mds_down", format!("{} is down", mds.mds)),
            label => ("mds_unhealthy", format!("{} is {label}", mds.mds)),
        }
    } else if let Some(cs) = full_server(stat) {
        ("server_full", format!("{} on {} is full", cs.cs, cs.location.host_name))
    } else {
        ("other", "A server or the network has a fault, or data is damaged or misplaced".to_owned())
    }
}

fn step(text: &str, command: &str) -> NextStep {
    NextStep { text: text.to_owned(), command: command.to_owned(), server: None }
}

fn next_step(stat: &ClusterStat, state: &str, is_at_quota: bool) -> NextStep {
    if state == "unknown" {
        step("Wait for the chunk servers to report", "cairn stat")
    } else if has_no_servers(stat) {
        step("Add a disk", "cairn disk create DEVICE_OR_MOUNT_POINT")
    } else if let Some(cs) = down_server(stat) {
        let text = format!("Bring {} on {} back", cs.cs, cs.location.host_name);
        NextStep { text, command: format!("cairn explain {}", cs.cs.0), server: Some(cs.cs.0) }
    } else if is_full(stat) {
        step("Delete data, or add a disk", "cairn space")
    } else if is_at_quota {
        step("Delete data, or raise the quota", "cairn explain quota-reached")
    } else if let Some(mds) = unhealthy_mds(stat) {
        step(&format!("Check {}", mds.mds), &format!("cairn explain {}", mds.mds.0))
    } else if stat.chunks.replicating > 0 {
        step("Wait for the repair", "cairn stat")
    } else if full_server(stat).is_some() {
        step("Delete data, or add a disk", "cairn space")
    } else {
        step("See what needs attention", "cairn explain")
    }
}
