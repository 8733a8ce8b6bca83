//! What bridges say to each other. Volumes and snapshots are named by their global ids.

use crate::continuity::Baseline;
use crate::recovery::{LastTest, Schedule, Scope, Succession, Switched};
use crate::site::unavailable;
pub use cairn_records::recovery::{Label, Promotion, Rest};
use cairn_records::users::Role;
use cairn_service::operation::{Error, Result, Split};
use cairn_types::GlobalId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::qos::Qos;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// What a cluster says about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Introduction {
    pub name: String,
    pub cluster_id: String,
    pub location: Option<String>,
    pub addresses: Vec<String>,
}

pub fn parse_id(text: &str) -> Result<GlobalId> {
    let id = GlobalId::parse(text).filter(|id| id.to_string() == text);
    id.ok_or_else(|| Error::Invalid("a global id is malformed".to_owned()))
}

/// What another cluster needs to create its side of a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Description {
    pub global_id: String,
    pub name: String,
    pub size: u64,
    pub template: Option<String>,
    pub settings: Settings,
    #[serde(default, skip_serializing_if = "Qos::is_empty")]
    pub qos: Qos,
    /// It is not in `qos`, because a peer of release 0.6.0 reads it here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_compressed: bool,
    pub tags: BTreeMap<String, String>,
    /// The volume belongs in the sender's cluster, wherever it was created.
    pub is_home: bool,
    /// Snapshots of an encrypted volume travel as ciphertext.
    #[serde(default)]
    pub encryption: Option<Encryption>,
    /// Only for an asynchronous replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succession: Option<Box<Succession>>,
}

/// Why a cluster is told about a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    Replica(Schedule),
    Export { read_only: bool },
    Move,
}

/// The other cluster's side of a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeState {
    /// Ordered from the oldest to the newest.
    pub snapshots: Vec<Label>,
    pub is_primary: bool,
    pub is_in_use: bool,
    /// The snapshot at which it was promoted by force.
    pub forked_at: Option<String>,
    /// Always true. Release 0.6.0 requires the field.
    #[serde(default)]
    pub knows_succession: bool,
    /// In the reply to `Inspect`: the volumes of a primary's group that are not sent to the caller.
    #[serde(default)]
    pub unsent: Vec<String>,
    /// In the reply to `Inspect`.
    #[serde(default)]
    pub last_test: Option<LastTest>,
    /// In the reply to `Inspect`: the name of a primary.
    #[serde(default)]
    pub name: Option<String>,
    /// The generation of a primary.
    #[serde(default)]
    pub generation: Option<u64>,
    /// Its record comes from a backup of the metadata.
    #[serde(default)]
    pub is_recovered: bool,
    /// In the reply to `Inspect`, of a replica that awaits the caller's recovery points: the generation of its source.
    #[serde(default)]
    pub source_generation: Option<u64>,
    /// In the reply to `Inspect`: it is the replica of a third cluster.
    pub has_other_source: bool,
    /// In the reply to `Prepare`: the global ids of the other replicas of its group that await the caller's points.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mates: Vec<String>,
    /// In the reply to `Prepare`: after a planned failover, the caller's rule would select no new volume there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_rule: bool,
    /// In the reply to `Prepare`: a move may switch before its last difference is copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_rest: bool,
}

/// Where a name leads in one cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Location {
    /// The name of the cluster.
    pub cluster: String,
    /// The global id of the volume.
    pub global_id: String,
    /// False for a replica and for a volume that the cluster only attaches.
    pub is_primary: bool,
}

/// The outcome of a command in another cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct CommandOutput {
    /// Its exit code.
    pub code: i32,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

/// A request to the API of a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RouteRequest {
    /// Who asks, for the audit event.
    pub user: String,
    /// The role of that user in the cluster that asks.
    pub role: Role,
    pub method: String,
    /// The path and the query.
    pub target: String,
    pub content_type: Option<String>,
    pub body: String,
}

/// The response to a [`RouteRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RouteResponse {
    pub status: u16,
    /// JSON: the result, or a problem. It may be empty.
    pub body: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// The only request that an unknown cluster may send.
    Join {
        secret: String,
        cluster: Introduction,
    },
    Ping,
    Introduce,
    Leave,
    /// Would `Prepare` succeed, and is there space for `data_size` bytes?
    Check {
        volume: Description,
        purpose: Purpose,
        data_size: u64,
    },
    Prepare {
        volume: Description,
        purpose: Purpose,
    },
    Inspect {
        global_id: String,
    },
    /// Answered with the offset from which [`Part`]s follow, and again after the last.
    Receive {
        global_id: String,
        snapshot: Label,
        base: Option<String>,
        size: u64,
    },
    Prune {
        global_id: String,
        snapshots: Vec<String>,
    },
    /// No more recovery points will come.
    StopReplica {
        global_id: String,
    },
    /// The caller has locked these volumes for good, and the receiver has their final content.
    Promote {
        volumes: Vec<Promotion>,
    },
    /// Asks the primary side for a planned failover.
    HandOver {
        global_ids: Vec<String>,
        #[serde(default)]
        scope: Scope,
    },
    /// Ends an export or a move. `is_exported` says that the volume can still be attached.
    Withdraw {
        global_id: String,
        is_exported: bool,
    },
    /// The link then carries block operations.
    Attach {
        global_id: String,
        read_only: bool,
        /// The sender goes on from an earlier attachment, and is refused if somebody has written since.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        resumes: Option<Baseline>,
        /// The sender is a shared NBD server, and accepts other writers. It understands [`Reply::Shared`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        shares: bool,
    },
    Mirror(crate::mirror::message::MirrorRequest),
    /// Resolves the name of a volume. Only members may send it.
    Locate {
        name: String,
    },
    /// Runs a command. Only members may send it.
    Command {
        words: Vec<String>,
    },
    /// Calls the REST API. Only members may send it.
    Route(RouteRequest),
    /// From the bridge's own cluster.
    Order(Order),
    /// About HA groups, whose types lie above this crate.
    Machines(serde_json::Value),
    /// Answered with the size of a volume that has moved to the caller. The link then carries [`Fetch`]es of its last
    /// snapshot, as a difference to `base`.
    Borrow {
        global_id: String,
        base: String,
    },
    /// Answered with `Done` when a volume that has moved from the caller needs it no more, and else with its cursor.
    HasArrived {
        global_id: String,
    },
    /// Asks whether a move to the caller has switched. The caller's metadata was recovered from before that.
    HasMoved {
        global_id: String,
    },
}

/// Work that must not overlap with the bridge's own.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    Sync { volumes: Vec<String> },
    ForceMirror { volume: u64 },
    EndMirror { volume: u64 },
    Failover(crate::recovery::Failover),
    Failback(crate::recovery::Failback),
    CancelMove { volume: u64 },
    ForceMirrors { volumes: Vec<u64> },
}

/// A question about the bytes from the first offset to the second. Answers come in the order of the questions.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fetch {
    /// Answered with `Done` and the bytes as they are stored.
    Read(u64, u64),
    /// Answered with [`Reply::Extents`].
    Extents(u64, u64),
}

/// A part of a snapshot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// The payload belongs at this offset.
    Data(u64),
    Zero(u64, u64),
    End,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Done,
    Failed(Failure),
    Cluster(Introduction),
    Volume(VolumeState),
    Offset(u64),
    Mirror(crate::mirror::message::MirrorReply),
    Attached {
        size: u64,
        /// None for a snapshot.
        baseline: Option<Baseline>,
        /// Nobody has written since the attachment that it resumes.
        #[serde(default)]
        is_continuous: bool,
    },
    Located(Option<Location>),
    Output(CommandOutput),
    Routed(RouteResponse),
    Switched(Vec<Switched>),
    /// Attached beside the gateways of the answering cluster.
    Shared {
        size: u64,
    },
    /// By HA group, why it would not start in the answering cluster.
    Obstacles(BTreeMap<String, String>),
    /// Where a snapshot differs from its base: offset, length, and whether that holds data.
    Extents(Vec<(u64, u64, bool)>),
    /// The bytes that were asked for cannot be read.
    Damaged(String),
    Moved(bool),
}

/// The content of a reply of the expected kind.
#[macro_export]
macro_rules! expect_reply {
    ($reply:expr, $pattern:pat => $content:expr) => {
        match $reply {
            $pattern => Ok($content),
            _ => Err($crate::Error::Invalid("the other cluster gave an unexpected answer".to_owned())),
        }
    };
}
pub use crate::expect_reply;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    Invalid(String),
    NotFound(String),
    Exists(String),
    Refused(String),
    Forbidden(String),
    Unavailable(String),
    InUse(String),
    WouldSplit(Split),
}

impl Failure {
    pub fn of(error: &Error) -> Self {
        let text = error.to_string();
        match error {
            _ if error.is_not_found() => Self::NotFound(text),
            Error::Invalid(_) => Self::Invalid(text),
            Error::Exists(_) => Self::Exists(text),
            Error::Forbidden(_) => Self::Forbidden(text),
            Error::Used(_) => Self::InUse(text),
            Error::WouldSplit(split) => Self::WouldSplit(split.clone()),
            // The description of a client may name other volumes.
            Error::InUse { .. } => Self::Refused("the volume is in use".to_owned()),
            Error::Service(error) => match error.mds() {
                Some(MdsError::Invalid(_)) => Self::Invalid(text),
                Some(MdsError::Exists(_)) => Self::Exists(text),
                Some(MdsError::Refused(_)) => Self::Refused(text),
                _ => Self::Unavailable(text),
            },
            _ => Self::Refused(text),
        }
    }

    pub fn into_error(self, origin: &str) -> Error {
        let from = |text: String| format!("{origin}{}", text.chars().take(2000).collect::<String>());
        match self {
            Self::Invalid(text) => Error::Invalid(from(text)),
            Self::NotFound(text) => Error::NotFound(from(text)),
            Self::Exists(text) => Error::Exists(from(text)),
            Self::Refused(text) => Error::Refused(from(text)),
            Self::WouldSplit(split) => Error::WouldSplit(Split { origin: from(split.origin), ..split }),
            Self::InUse(text) => Error::Used(from(text)),
            Self::Forbidden(text) => Error::Forbidden(from(text)),
            Self::Unavailable(text) => unavailable(from(text)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_to_split_a_machine_arrives_with_its_fields() {
        let split = Split { origin: String::new(), volumes: vec!["swap".to_owned(), "2 other volumes".to_owned()] };
        let failure = Failure::of(&Error::WouldSplit(split.clone()));
        let Error::WouldSplit(found) = failure.into_error("cluster b: ") else { panic!("it has no fields") };
        assert_eq!(found, Split { origin: "cluster b: ".to_owned(), ..split });
    }
}
