//! Errors of requests to shards. They travel between gateways, so new variants go at the end.

use cairn_env::block::BlockError;
use cairn_service::duty::{Cause, Failure};
use cairn_wire::mds::MdsError;
use serde::{Deserialize, Serialize};

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename = "S3Error")]
pub enum Error {
    /// The request was not carried out, and may be sent again.
    #[error("the shard has no owner at the moment: {0}")]
    NotOwner(String),
    /// The request may or may not have been carried out.
    #[error("the request was interrupted: {0}")]
    Interrupted(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("no space is left in the cluster")]
    NoSpace,
    #[error("stored data is damaged: {0}")]
    Damaged(String),
    #[error("the bucket does not exist")]
    NoSuchBucket,
    #[error("the key does not exist")]
    NoSuchKey,
    #[error("the version does not exist")]
    NoSuchVersion,
    #[error("the upload does not exist; it may have been aborted or completed")]
    NoSuchUpload,
    #[error("a part does not exist or was replaced")]
    InvalidPart,
    #[error("a condition of the request does not hold")]
    PreconditionFailed,
    #[error("the version is protected by object lock")]
    Locked,
    #[error("the bucket is being deleted")]
    BucketClosed,
    #[error("the bucket is not empty")]
    BucketNotEmpty,
    #[error("the object was changed by another request")]
    Conflict,
    #[error("the body was discarded because its transfer was interrupted for too long")]
    BodyExpired,
    /// The request was not carried out.
    #[error("the shard has been split")]
    Split,
    #[error(
        "the bucket takes no changes, because its webhook is too far behind; repair that, or delete its notification \
         rules and with them the waiting events"
    )]
    LogFull,
}

impl Error {
    pub(crate) fn unexpected_reply() -> Self {
        Self::Unavailable("unexpected reply; do all gateways run the same release?".into())
    }
}

impl Failure for Error {
    fn cause(&self) -> Cause {
        match self {
            Self::NotOwner(_) | Self::Split => Cause::Expected,
            Self::Interrupted(_) | Self::NoSpace => Cause::Outage,
            _ => Cause::Fault,
        }
    }
}

impl From<BlockError> for Error {
    fn from(error: BlockError) -> Self {
        match error {
            BlockError::NoSpace => Self::NoSpace,
            BlockError::Damaged { .. } => Self::Damaged(error.to_string()),
            other => Self::Interrupted(other.to_string()),
        }
    }
}

impl From<cairn_export::Error> for Error {
    fn from(error: cairn_export::Error) -> Self {
        match error {
            cairn_export::Error::Block(error) => error.into(),
            cairn_export::Error::Mds(MdsError::NoSpace(_)) => Self::NoSpace,
            other => Self::Unavailable(other.to_string()),
        }
    }
}

impl From<cairn_service::Error> for Error {
    fn from(error: cairn_service::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}
