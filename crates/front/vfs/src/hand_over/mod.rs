//! Passes the open files and locks of a mount, with its session, to another process.
//! Design: `docs/design/hand-over.md`.
//!
//! Invariants:
//! - H1: the state is taken when every request but those that wait for a lock is answered, and every write is durable.
//! - H2: from then on the client's thread does not run, unless it is certain that nobody has adopted the session.
//! - H3: the successor keeps pages and writers only under a lease that it has got in the inherited session.

mod pause;
mod resume;
mod state;
#[cfg(test)]
mod tests;

pub use pause::{lend, prepare};
pub use resume::resume;
pub(crate) use state::{FileLockState, KernelInodeState, WalkState};
pub use state::{FilesState, WaitingLock};

use cairn_client::SessionBusy;
use cairn_types::InodeId;

/// Why a mount is not handed over. It goes on serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("it is busy: {0}")]
    Busy(&'static str),
    #[error("it is busy: {0}")]
    Session(SessionBusy),
    #[error("{0} is in use on another mount too, and one of them has it open for writing")]
    Shared(InodeId),
    #[error("a file of a snapshot is open")]
    OpenSnapshot,
    #[error("it has numbered the inodes of a snapshot in a way that only it knows")]
    SnapshotNumbers,
    #[error("{0} was deleted by another mount while it was open here")]
    Deleted(InodeId),
    #[error("writes may have been lost, and no fsync has reported that yet")]
    UnreportedLoss,
    #[error("a program has lost a lock, and has not released it yet")]
    LostLock,
    #[error("the kernel caches too many of its inodes; write 2 to /proc/sys/vm/drop_caches")]
    TooManyInodes,
    #[error("it has no session to pass on")]
    NoSession,
}

impl Obstacle {
    /// True if it may pass within moments.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Busy(_) | Self::Session(_))
    }
}

impl From<SessionBusy> for Obstacle {
    fn from(busy: SessionBusy) -> Self {
        match busy {
            SessionBusy::Doubtful => Self::UnreportedLoss,
            SessionBusy::Unserved => Self::NoSession,
            _ => Self::Session(busy),
        }
    }
}
