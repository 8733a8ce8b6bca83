//! What the log carries, and what comes out of applying it.

use crate::since;
use cairn_types::{ClientId, ClusterId, CsId, Level, MdsId, Timestamp};
use cairn_wire::mds::{Call, ClusterEvent, CsState, MdsCondition, MdsError, MdsInfo, MdsReply, MdsRequest, Push};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The shortest tick does a sixteenth of the work.
pub const TICK_HALVINGS_MAX: u8 = 4;
/// From [`since::BRAKES`] on, an overloaded leader goes down to a sixty-fourth.
pub const TICK_HALVINGS_OVERLOADED: u8 = 6;
/// Replaces the number of halvings while many chunk servers are unreachable. Such a tick does only the work that blocks
/// writes. It needs [`since::BRAKES`].
pub const TICK_HELD: u8 = u8::MAX;

/// One command of the Raft log. Variants are only ever appended. The first encoded byte, the *stamp*, is the lowest
/// release level that knows the command. `wall_ns` is the leader's clock at the proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster. It creates the identity, the root directory and the first metadata server.
    Bootstrap { cluster: ClusterId, name: String, first: MdsInfo, wall_ns: Timestamp },
    /// A call of a client or a server.
    Call { call: Call, wall_ns: Timestamp },
    /// A session has not renewed for its term: it ends, but its leases stay where they are until
    /// [`Command::LeasesFree`].
    SessionExpired { client: ClientId },
    /// The term of the leases of an ended session has passed by the leader's monotonic clock, counted from the last
    /// renewal that any leader may have answered: they may be granted again.
    LeasesFree { client: ClientId },
    /// A chunk server is unreachable: inactive at first, offline after `mds.wd.offline_tout`.
    CsSilent {
        cs: CsId,
        /// Either [`CsState::Inactive`] or [`CsState::Offline`].
        state: CsState,
        wall_ns: Timestamp,
    },
    /// A metadata server leads from now on.
    MdsLeads { mds: MdsId, term: u64, wall_ns: Timestamp },
    /// A metadata server votes from now on, or no longer.
    MdsVoter { mds: MdsId, voter: bool, wall_ns: Timestamp },
    /// A metadata server has left the group.
    MdsLeft { mds: MdsId, wall_ns: Timestamp },
    /// Time passes: a bounded piece of the background work is done.
    Tick { wall_ns: Timestamp },
    /// The leader has seen a metadata server's free space or replication lag change its condition.
    MdsCondition {
        mds: MdsId,
        condition: MdsCondition,
        /// Bytes free on the disk of its repository.
        free: u64,
        /// Entries of the log it lacks.
        lacks: u64,
        /// Seconds for which it has accepted nothing.
        silent_s: u64,
        wall_ns: Timestamp,
    },
    /// A metadata server has another address or another directory.
    MdsMoved { mds: MdsId, addr: SocketAddr, repository: String, wall_ns: Timestamp },
    /// How much of their logs chunk servers have made durable.
    CsMarks {
        /// Server, boot number of its process, and log sequence number.
        marks: Vec<(CsId, u64, u64)>,
    },
    /// As [`Command::Tick`], with less work.
    ShortTick {
        wall_ns: Timestamp,
        /// How many times the work is halved, at most [`TICK_HALVINGS_OVERLOADED`]; or [`TICK_HELD`].
        halvings: u8,
    },
    /// Many chunk servers have become unreachable together, and the leader delays marking them down.
    MassSilence {
        silent: u32,
        /// The number of chunk servers that were in service.
        servers: u32,
        /// The upper limit of the delay.
        seconds: u32,
        wall_ns: Timestamp,
    },
    /// Replaces the set of network paths whose probes fail.
    FailingPaths(crate::FailingPaths),
    /// The holder of a volume cannot reach a server that its chunks need for their minimum. Starts to rebuild some of
    /// those replicas on other servers.
    ReplaceReplicas { volume: cairn_types::VolumeId, cs: CsId },
    /// A metadata server has found that its disk lost acknowledged writes.
    MdsLostWrites {
        /// The member whose disk it is.
        mds: MdsId,
        loss: crate::LostWrites,
        wall_ns: Timestamp,
    },
    /// A limited host opens a session. All calls of that session are checked against the grants of this key.
    OpenLimited { key: cairn_wire::pass::HostKey, call: Call, wall_ns: Timestamp },
}

/// Why a log entry cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("the command needs {found}, but this server is at {reads}")]
    Level {
        /// The level that knows it.
        found: Level,
        /// The highest one that may be read here.
        reads: Level,
    },
    /// The bytes are not exactly one command.
    #[error("malformed command: {0}")]
    Malformed(#[from] cairn_wire::MessageError),
}

impl Command {
    /// The lowest level that knows the command.
    pub fn level(&self) -> Level {
        match self {
            Self::Call { call, .. } => match call.request {
                // The stamp is one byte and at least the first level. Clamping lets every server decode an invalid
                // request and refuse it.
                MdsRequest::LevelRaise { level } => level.clamp(since::FIRST, Level(u32::from(u8::MAX))),
                ref request => request.level(),
            },
            Self::MdsMoved { .. } => since::MDS_MOVES,
            Self::CsMarks { .. } | Self::ShortTick { .. } => since::COMPARISON,
            Self::MassSilence { .. } => since::BRAKES,
            Self::OpenLimited { .. } => since::PROJECTS,
            Self::FailingPaths(_) | Self::ReplaceReplicas { .. } => since::NETWORK,
            Self::MdsLostWrites { .. } => since::RISKS,
            Self::Bootstrap { .. }
            | Self::SessionExpired { .. }
            | Self::LeasesFree { .. }
            | Self::CsSilent { .. }
            | Self::MdsLeads { .. }
            | Self::MdsVoter { .. }
            | Self::MdsLeft { .. }
            | Self::Tick { .. }
            | Self::MdsCondition { .. } => since::FIRST,
        }
    }

    /// The bytes for the log.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_at(self.level())
    }

    /// Encodes the command with an explicit stamp. A new cluster takes its level from the stamp of its first command.
    pub fn encode_at(&self, level: Level) -> Vec<u8> {
        let stamp = u8::try_from(level.0).expect("levels are small");
        postcard::to_vec(&(stamp, self)).expect("every command can be encoded")
    }

    /// Decodes a command and its stamp. `reads` is the highest level that the caller supports.
    ///
    /// # Errors
    /// [`CommandError`] when they are not exactly one command of a known level.
    pub fn decode(bytes: &[u8], reads: Level) -> Result<(Level, Self), CommandError> {
        let (&stamp, body) = bytes.split_first().unwrap_or((&0, &[]));
        let found = Level(u32::from(stamp));
        if found < since::FIRST || found > reads {
            return Err(CommandError::Level { found, reads });
        }
        Ok((found, cairn_wire::decode("command", body)?))
    }
}

pub type Answer = Result<MdsReply, MdsError>;

/// Whom a push is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recipient {
    Session(ClientId),
    Cs(CsId),
    /// Every session and chunk server.
    Everyone,
}

/// What the shell of a leader does after a command was applied; followers drop it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetaEffect {
    /// Send a notification to a client or a chunk server.
    Push { to: Recipient, push: Push },
    /// An event was added to the event log.
    Event(ClusterEvent),
    /// A session ended by force: close its link, and once its term has passed propose [`Command::LeasesFree`].
    SessionEnded(ClientId),
    /// A metadata server was admitted: add it to the group as a learner, promote it when it has caught up.
    MdsAdmitted(MdsInfo),
}

/// The outcome of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The answer of a call; [`MdsReply::Done`] for all else.
    pub reply: Answer,
    pub effects: Vec<MetaEffect>,
}
