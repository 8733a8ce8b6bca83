//! The errors of this crate.

use crate::members::ChangeError;
use cairn_env::DiskError;
use cairn_types::{ClusterId, MdsId};

/// Why a log does not open. None of these is repaired silently.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("read the consensus log")]
    Read(#[source] DiskError),
    /// No group of records anywhere: never formatted, or wiped.
    #[error("the region holds no consensus log; format it, under a new node id if this node was a member before")]
    NotFormatted,
    /// Written by a newer release.
    #[error("the log at offset {offset} has format version {found}, this release reads up to {supported}")]
    Version {
        /// Where the group lies.
        offset: u64,
        found: u16,
        supported: u16,
    },
    #[error("the log belongs to cluster {found}, not to {expected}")]
    OtherCluster { found: ClusterId, expected: ClusterId },
    #[error("the log belongs to {found}, not to {expected}")]
    OtherNode { found: MdsId, expected: MdsId },
    /// The log was formatted again after this node was created.
    #[error("the log and the identity of {node} were created at different times: one of the two was copied here")]
    OtherInstance { node: MdsId },
    /// A damaged record precedes valid ones, so this is corruption and not a torn tail. The node must be replaced,
    /// since truncation would lose entries.
    #[error("the log is corrupt at offset {offset} (group {sequence}; later groups are intact): {what}")]
    Corrupt {
        /// Where the bad group lies or should lie.
        offset: u64,
        sequence: u64,
        what: &'static str,
    },
    /// The state machine is older than the start of the log.
    #[error("the state machine has applied {applied}, but the log starts after {base}")]
    StateBehindLog {
        /// Index the state machine holds.
        applied: u64,
        base: u64,
        /// The log lists other voters, which have the state.
        others_vote: bool,
    },
    /// The state machine is newer than the end of the log: the log lost acknowledged entries.
    #[error("the state machine has applied {applied}, but the log ends at {last}: the log lost entries")]
    StateAheadOfLog {
        /// Index the state machine holds.
        applied: u64,
        /// Last index of the log.
        last: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not the leader (leader: {leader:?})")]
pub struct NotLeader {
    /// Who leads, as far as this node knows.
    pub leader: Option<MdsId>,
}

/// Why a proposal is refused. Nothing was started: it may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Another node leads, or none.
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// Too many proposals wait for the next turn.
    #[error("the proposal queue is full")]
    QueueFull,
    /// The log is full until `compact` is called with a later index.
    #[error("the log is full until it is compacted")]
    LogFull,
    /// Empty, or larger than one entry may be.
    #[error("a command has 1 to {max} bytes, this one has {size}")]
    Size { size: u64, max: u64 },
    /// Leadership is being handed over.
    #[error("leadership is being transferred")]
    Transferring,
    /// Another configuration change is not applied yet.
    #[error("another configuration change is pending")]
    ChangePending,
    /// The leader cannot remove itself: transfer leadership first.
    #[error("the leader cannot remove itself; transfer leadership first")]
    RemoveLeader,
    /// The change is invalid in the current configuration.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The log is not open or its disk failed.
    #[error("the log is not open")]
    Closed,
}

/// Why a request for a read index is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// Too many reads wait.
    #[error("too many reads wait for their index")]
    QueueFull,
    /// The log is not open or its disk failed.
    #[error("the log is not open")]
    Closed,
}

/// Why a message is refused. The connection can stay open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// The bytes are no message of ours.
    #[error("malformed message: {0}")]
    Malformed(&'static str),
    /// Version of another release.
    #[error("message version {0} is not supported")]
    Version(u16),
    /// Meant for another cluster.
    #[error("message of cluster {0}")]
    OtherCluster(ClusterId),
    /// The sender or the recipient does not match the connection.
    #[error("message from {from} to {to} on a connection from {expected}")]
    Misdirected {
        from: MdsId,
        to: MdsId,
        /// Peer of the connection.
        expected: MdsId,
    },
    /// The sender has lost its log, so its vote or acknowledgement must not count. The text omits the instances, which
    /// are secret.
    #[error("{from} has another instance than the group knows: its log was wiped, it needs a new id")]
    OtherInstance { from: MdsId, found: u64, expected: u64 },
    /// The leader has committed entries that this node acknowledged and no longer has: its log was rolled back.
    #[error("index {committed} is committed and was acknowledged by this node, but its log ends at {last}")]
    LogWentBack { committed: u64, last: u64 },
    /// A follower claims entries that its leader never had.
    #[error("{from} acknowledges index {index}, the leader's log ends at {last}")]
    BeyondLog { from: MdsId, index: u64, last: u64 },
    /// No room for the entries until this node compacts; the leader sends them again.
    #[error("the log is full until it is compacted")]
    LogFull,
    /// The log is not open or its disk failed.
    #[error("the log is not open")]
    Closed,
}

/// Why a state image cannot be taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The state machine has already reached the image's index.
    #[error("the image is at {index}, this node has emitted {emitted}")]
    Old {
        /// Index of the image.
        index: u64,
        /// Index this node has reached.
        emitted: u64,
    },
    /// This node is not in the image's configuration.
    #[error("this node is not a member in the image's configuration")]
    NotMember,
    #[error("this node is the leader: its log has everything that its state lacks")]
    Leads,
    /// An image that is at least as new is being installed.
    #[error("an image that is at least as new is being installed")]
    Busy,
    /// `install_snapshot` without `snapshot_prepared`, or for another image.
    #[error("this installation was not prepared")]
    NotPrepared,
    /// Numbers out of range, or no members.
    #[error("the image has no log position")]
    Invalid,
    /// The log is not open or its disk failed.
    #[error("the log is not open")]
    Closed,
}
