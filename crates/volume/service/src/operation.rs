//! The error of an operation on a cluster, which the front ends and the administrative operations share.

use cairn_types::ClientId;
use cairn_wire::mds::MdsError;
use serde::{Deserialize, Serialize};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster refused or did not answer.
    #[error("{0}")]
    Service(#[from] crate::Error),
    /// An argument is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The subject does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The name is taken.
    #[error("{0}")]
    Exists(String),
    /// A guard refused because of the present state.
    #[error("{0}")]
    Refused(String),
    /// The caller may not do this.
    #[error("{0}")]
    Forbidden(String),
    /// A client holds the volume.
    #[error("{text}")]
    InUse {
        holder: ClientId,
        /// The message, which describes the client.
        text: String,
    },
    /// Something other than a holder uses the subject.
    #[error("{0}")]
    Used(String),
    /// The operation failed after a part of it had taken effect.
    #[error("{0}")]
    Partial(#[source] Box<Error>),
    /// A failover or a failback of a whole virtual machine would leave some of its volumes behind.
    #[error("{}; replicate that too, or agree to leave it", .0.finding())]
    WouldSplit(Split),
    /// The operation would destroy more than it names, and the caller has not confirmed that. Nothing was changed.
    #[error("{0}")]
    Unconfirmed(Loss),
}

/// What an operation would destroy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The operation, as in `deleting bucket logs`.
    pub action: String,
    /// Names or counts, as in `12 objects (3 MiB)`.
    pub items: Vec<String>,
}

impl std::fmt::Display for Loss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} destroys {}", self.action, self.items.join(", "))
    }
}

/// What a switch would leave behind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// Starts the message if another cluster has refused, as in `cluster b: `.
    pub origin: String,
    /// The names of the volumes. The last entry may count others.
    pub volumes: Vec<String>,
}

impl Split {
    /// The sentence that names the volumes.
    pub fn finding(&self) -> String {
        format!("{}a part of the virtual machine would stay behind: {}", self.origin, self.volumes.join(", "))
    }
}

impl Error {
    /// The same for an operation that fails with the errors of the metadata servers.
    pub fn into_service(self) -> crate::Error {
        match self {
            Self::Service(error) => error,
            Self::Invalid(text) => MdsError::Invalid(text).into(),
            Self::Partial(error) => error.into_service(),
            other => MdsError::Refused(other.to_string()).into(),
        }
    }

    /// True when the subject does not exist.
    pub fn is_not_found(&self) -> bool {
        match self {
            Self::Service(crate::Error::Cluster(error)) => error.is_not_found(),
            other => matches!(other, Self::NotFound(_)),
        }
    }
}

impl From<cairn_export::Error> for Error {
    fn from(error: cairn_export::Error) -> Self {
        Self::Service(error.into())
    }
}

impl From<MdsError> for Error {
    fn from(error: MdsError) -> Self {
        Self::Service(error.into())
    }
}
