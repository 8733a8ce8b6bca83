//! Errors of this crate.

use cairn_wire::mds::MdsError;

/// Why a call through a [`crate::Handle`] failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster refused or did not answer.
    #[error("{0}")]
    Cluster(#[from] cairn_export::Error),
    /// A condition of a transaction did not hold, so nothing was changed.
    #[error("`{key}` was changed by someone else; try again")]
    Conflict {
        /// The key of the first such condition.
        key: String,
        /// Its present revision; zero when it does not exist.
        revision: u64,
    },
    /// A stored record is damaged or was written by a later release.
    #[error("the record `{key}` cannot be read: {reason}")]
    Record {
        key: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The client has stopped.
    #[error("the service is shutting down")]
    Stopped,
}

impl Error {
    /// A refusal because something uses the subject.
    pub fn in_use(text: String) -> Self {
        cairn_export::Error::InUse(text).into()
    }

    /// True when the metadata servers did not answer. A change may or may not have taken effect.
    pub fn is_unavailable(&self) -> bool {
        self.mds().is_some_and(is_outage)
    }

    /// The error of the metadata servers, if it is one.
    pub fn mds(&self) -> Option<&MdsError> {
        match self {
            Self::Cluster(cairn_export::Error::Mds(error)) => Some(error),
            _ => None,
        }
    }
}

impl From<MdsError> for Error {
    fn from(error: MdsError) -> Self {
        Self::Cluster(error.into())
    }
}

pub(crate) fn is_outage(error: &MdsError) -> bool {
    use MdsError::{NotLeader, NotSent, SessionEnded, Unavailable, Unknown};
    matches!(error, Unavailable(_) | Unknown | NotLeader { .. } | SessionEnded(_) | NotSent(_))
}
