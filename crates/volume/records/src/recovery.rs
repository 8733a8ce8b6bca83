//! The replication state that is both stored and sent between clusters. Format: `docs/formats/bridge.md`.

use cairn_types::{ClusterId, Timestamp};
use cairn_wire::mds::layers::{Continuity, SnapshotLabel};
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

/// What a replica needs to take the place of its source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Succession {
    /// The generation of the source.
    pub generation: u64,
    /// The name of the source without `.PEER`, which it may have got only because that name was taken.
    pub base_name: Option<String>,
    /// The tag of the rule that selects the volume.
    pub rule: Option<String>,
    /// The other clusters to which the source sends the volume.
    pub siblings: Vec<Sibling>,
    /// Volumes of the same group that the source does not send to this cluster.
    pub unsent: Vec<String>,
    /// The volume was added to its group, and may have no recovery point in common with it yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_joining: bool,
}

/// A transfer to a peer that is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TransferProgress {
    /// Bytes that it has sent.
    pub sent_bytes: u64,
    /// Bytes that it has still to send or compare, at most.
    pub remaining_bytes: u64,
    /// Bytes per second that it has sent lately.
    pub bytes_per_second: u64,
    /// The time to its end at its recent pace. It is missing while the transfer does not advance.
    pub seconds_left: Option<u64>,
}

impl cairn_service::Record for TransferProgress {}

/// Another replica of the same source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sibling {
    pub peer: String,
    pub schedule: Schedule,
    pub rule: Option<String>,
    /// Always false. Release 0.6.0 requires the field.
    #[serde(default)]
    pub is_pinned: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    pub name: String,
    pub id: String,
    pub created_ns: Timestamp,
}

impl From<&SnapshotLabel> for Label {
    fn from(label: &SnapshotLabel) -> Self {
        Self { name: label.name.clone(), id: label.id.to_string(), created_ns: Timestamp::from_nanos(label.created_ns) }
    }
}

/// The handover of the primary role of a volume to another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    pub global_id: String,
    /// The snapshot with its final content.
    pub snapshot: String,
    /// A client in the old cluster goes on using it.
    pub export_back: bool,
    /// The state of the volume in the old cluster at the moment when it was locked there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<Baseline>,
    /// Present if the snapshot was not sent, and is to arrive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rest: Option<Rest>,
}

/// The last difference of a move that switches before it is copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rest {
    /// The snapshot that it is a difference to, which the destination has.
    pub base: String,
    /// The size of the volume in bytes.
    pub size: u64,
    /// Most bytes per second of the copy; 0 for no limit.
    pub bandwidth_limit: u64,
}

/// The state of a volume under a lease, by which a client detects later writes of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Baseline {
    /// Its continuity in the cluster that has its data.
    Recorded(ClusterId, Continuity),
    /// Only in old records, and proves nothing: the data volume of the head, and the epoch of the lease.
    Epoch(ClusterId, u64, u64),
}

impl Baseline {
    /// Whether nobody else has written between this state and `now`; `None` if that cannot be determined.
    pub fn is_continued_by(self, now: Self, read_only: bool) -> Option<bool> {
        match (self, now) {
            (Self::Recorded(there, old), Self::Recorded(here, new)) if there == here => {
                Some(if read_only { old.content == new.content } else { old.writer == new.writer })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resumed_writer_ends_the_continuity_of_readers_only() {
        let here = ClusterId([1; 16]);
        let there = ClusterId([2; 16]);
        let at = |cluster, writer, content| Baseline::Recorded(cluster, Continuity { writer, content });
        let both = |now| [false, true].map(|read_only| at(here, 5, 5).is_continued_by(now, read_only));
        assert_eq!(both(at(here, 5, 5)), [Some(true); 2]);
        assert_eq!(both(at(here, 5, 9)), [Some(true), Some(false)]);
        assert_eq!(both(at(here, 9, 9)), [Some(false); 2]);
        assert_eq!(both(at(there, 5, 5)), [None; 2]);
        assert_eq!(both(Baseline::Epoch(here, 7, 3)), [None; 2]);
    }
}
