//! The settings and orders of a replication that travel between clusters.

pub use cairn_records::recovery::{Schedule, Sibling, Succession, TransferProgress};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How much of a group a switch takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// Only the volumes that are named.
    #[default]
    Named,
    /// Those of the group that can switch.
    Partial,
    /// The whole group, or nothing.
    Whole,
}

impl Scope {
    /// Of an order that a bridge has got. Its sender has filled in the default of `whole`.
    pub fn of(alone: bool, whole: Option<bool>) -> Self {
        match (alone, whole) {
            (true, _) => Self::Named,
            (_, Some(true)) => Self::Whole,
            _ => Self::Partial,
        }
    }
}

/// The last test of a replica's recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastTest {
    /// When it was run, in nanoseconds since 1970.
    pub tested_ns: u64,
    /// The recovery point that was cloned.
    pub point: String,
}

impl cairn_service::Record for LastTest {}

/// A failover.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Failover {
    /// The volumes. Each brings the other volumes of its virtual machine along.
    pub volumes: Vec<String>,
    /// Leaves the other volumes of the virtual machine out.
    pub alone: bool,
    /// The cluster that takes over: a peer, or this one. Volumes that are writable there already stay as they are.
    /// Without it, volumes that have failed over already are refused.
    pub to: Option<String>,
    /// Promotes replicas without their primary. What was written there after the recovery point is missing.
    pub force: bool,
    /// With `force`, the recovery point. The default is the newest that the whole group has.
    pub point: Option<String>,
    /// Refuses to leave a volume of the virtual machine behind. The default is true. With false, the result warns.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub whole: Option<bool>,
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
    /// Refuses to leave a volume of the virtual machine behind. The default is true. With false, the result warns.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub whole: Option<bool>,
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
    /// Names the volumes of the virtual machine that have stayed behind.
    pub warning: Option<String>,
    /// Why it has not switched.
    pub error: Option<String>,
}
