//! Why an operation on a layered volume fails.

use cairn_client::OpenError;
use cairn_env::block::BlockError;
use cairn_wire::mds::MdsError;

/// Why an operation on layers failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The metadata servers refused or did not answer.
    #[error("{0}")]
    Mds(#[from] MdsError),
    /// A lease was not granted.
    #[error("{0}")]
    Open(#[from] OpenError),
    /// A guard refused, because something uses the subject.
    #[error("{0}")]
    InUse(String),
    /// Reading or writing failed.
    #[error("{0}")]
    Block(#[from] BlockError),
    /// A job has rewritten or dropped a layer; the chain must be read again.
    #[error("the layers changed during the operation; try again")]
    Stale,
    /// A snapshot stream is damaged, incomplete or not one at all.
    #[error("the stream was refused: {0}")]
    Stream(String),
    /// A stream could not be read or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// Anything else, in words.
    #[error("{0}")]
    Failed(String),
}

impl Error {
    pub(crate) fn is_damaged(&self) -> bool {
        matches!(self, Self::Block(BlockError::Damaged { .. }))
    }

    /// True when the cluster has no space for the operation.
    pub fn lacks_space(&self) -> bool {
        matches!(self, Self::Block(BlockError::NoSpace) | Self::Mds(MdsError::NoSpace(_)))
    }

    /// True when the subject of the request does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Mds(MdsError::NotFound(_)) | Self::Open(OpenError::Mds(MdsError::NotFound(_))))
    }

    /// True when the metadata servers did not answer, so that the outcome of a change is unknown.
    pub(crate) fn is_unavailable(&self) -> bool {
        matches!(self, Self::Mds(MdsError::Unavailable(_) | MdsError::Unknown))
    }
}

impl From<Error> for BlockError {
    fn from(error: Error) -> Self {
        match error {
            Error::Block(error) => error,
            other => Self::Other(other.to_string()),
        }
    }
}
