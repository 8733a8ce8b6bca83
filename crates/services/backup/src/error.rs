//! Errors of this crate, by what a job does about them. Callers get them as [`cairn_admin::Error`].

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The target is down or full. Its jobs wait.
    #[error("{0}")]
    Unreachable(String),
    /// This host lacks the secret of a key. The job waits for that, or for another agent.
    #[error("{0}")]
    NoKey(String),
    /// Something else that the job needs is away, such as the S3 gateways. Other jobs go on.
    #[error("{0}")]
    Waiting(String),
    /// An object is missing, or is not what was written.
    #[error("{0}")]
    Damaged(String),
    /// A file or an object of the cluster cannot be read or written. A backup can leave it out.
    #[error("{0}")]
    BadItem(String),
    /// This host lacks the key of a file or an object. A backup waits for a while, and then leaves it out.
    #[error("{0}")]
    NoItemKey(String),
    /// The cluster or the target refused.
    #[error("{0}")]
    Other(#[from] cairn_admin::Error),
}

impl Error {
    pub fn refused(text: impl Into<String>) -> Self {
        cairn_admin::Error::Refused(text.into()).into()
    }
}

impl From<cairn_service::Error> for Error {
    fn from(error: cairn_service::Error) -> Self {
        Self::Other(error.into())
    }
}

impl From<cairn_export::Error> for Error {
    fn from(error: cairn_export::Error) -> Self {
        Self::Other(error.into())
    }
}

impl From<cairn_wire::mds::MdsError> for Error {
    fn from(error: cairn_wire::mds::MdsError) -> Self {
        Self::Other(error.into())
    }
}

impl From<Error> for cairn_admin::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Other(error) => error,
            other => Self::Refused(other.to_string()),
        }
    }
}

impl cairn_service::duty::Failure for Error {
    fn cause(&self) -> cairn_service::duty::Cause {
        match self {
            Self::Other(error) => error.cause(),
            _ => cairn_service::duty::Cause::Fault,
        }
    }
}
