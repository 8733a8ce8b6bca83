//! The settings and orders of a replication that travel between clusters.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The settings of a replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct Schedule {
    /// Seconds between recovery points; 0 if none are scheduled.
    pub every_seconds: u64,
    /// Recovery points that the replica keeps.
    pub keep: u16,
    /// Most bytes per second for each volume; 0 for no limit.
    pub bandwidth_limit: u64,
}

/// A failover.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Failover {
    /// The volumes. Each brings the other volumes of its virtual machine along.
    pub volumes: Vec<String>,
    /// Leaves the other volumes of the virtual machine out.
    pub alone: bool,
    /// On the primary side, the peer that takes over. It is needed only if there are several.
    pub to: Option<String>,
    /// Promotes replicas without their primary. What was written there after the recovery point is missing.
    pub force: bool,
    /// With `force`, the recovery point. The default is the newest that the whole group has.
    pub point: Option<String>,
}

/// A failback.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Failback {
    /// The volumes. Each brings the other volumes of its virtual machine along.
    pub volumes: Vec<String>,
    /// Leaves the other volumes of the virtual machine out.
    pub alone: bool,
    /// Only makes the original volumes replicas, so that they catch up while the other side stays in use.
    pub prepare: bool,
}

/// What a failover or failback did with one volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Switched {
    /// The name of the volume in this cluster.
    pub volume: String,
    /// The cluster in which it is writable now.
    pub primary: Option<String>,
    /// The snapshot whose content it has.
    pub point: Option<String>,
    /// After a forced failover, it lacks what was written after this time, in nanoseconds since 1970.
    pub lost_after_ns: Option<u64>,
    /// The snapshot that keeps what only the original volume had.
    pub diverged: Option<String>,
    /// Why it has not switched.
    pub error: Option<String>,
}
