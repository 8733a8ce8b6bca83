//! The operations of the gateway for callers that hold the cluster key: the management service and the command line.
//!
//! They run in the caller's process, on a guest of the store, with the rights of the bucket's owner. So they need no S3
//! key and no route to a gateway's HTTP port, and the bucket's policy, quotas and object lock apply.

mod amazon;
mod archive;
mod deletion;
mod folder;
mod link;
mod objects;
mod properties;
mod protection;
mod rules;
mod settings;
mod upload;
mod versions;
mod website;

pub use amazon::AmazonLifecycle;
pub use folder::{Folder, FolderDeletion, FolderSummary};
pub use link::{Link, NewLink};
pub use objects::{Download, ListQuery, ListedObject, ObjectName, Position};
pub use properties::{ObjectChange, ObjectDetails, ObjectRetention};
pub use protection::{Encryption, ObjectLock, PublicAccessBlock, RetentionMode};
pub use rules::{Rule, RuleTag};
pub use settings::Settings;
pub use upload::{NewObject, StoredObject};
pub use website::{RedirectRule, Website};

use crate::call::{Call, Peer};
use crate::error::Failure;
use crate::signatures::Sender;
use cairn_objects::{Error, Objects};
use cairn_service::Code;
use cairn_service::operation::{self, Loss};
use hyper::{Request, StatusCode};
use s3s::S3ErrorCode;
use std::net::IpAddr;

/// Why an operation failed. No message names a key, because messages go into the audit log.
#[derive(Debug, thiserror::Error)]
pub enum DirectError {
    #[error("no S3 gateway is running; start one with `cairn s3 serve` or `cairn service create s3`")]
    NoGateway,
    #[error("an object with this key exists already")]
    Exists,
    #[error("the object has been replaced since it was read, and stays")]
    Changed,
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Invalid(String),
    /// By the bucket's policy, a quota, object lock or another setting.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    NoSpace(String),
    #[error("the range lies outside the object")]
    Range,
    /// A change may have taken effect.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Unconfirmed(Loss),
}

impl From<&DirectError> for Code {
    fn from(error: &DirectError) -> Self {
        match error {
            DirectError::NoGateway => Self::NoGateway,
            DirectError::Exists => Self::Exists,
            DirectError::Changed => Self::Changed,
            DirectError::NotFound(_) => Self::NotFound,
            DirectError::Invalid(_) | DirectError::Range => Self::Invalid,
            DirectError::Refused(_) => Self::Refused,
            DirectError::NoSpace(_) => Self::NoSpace,
            DirectError::Unavailable(_) => Self::Unavailable,
            DirectError::Unconfirmed(_) => Self::Unconfirmed,
        }
    }
}

impl From<operation::Error> for DirectError {
    fn from(error: operation::Error) -> Self {
        match error {
            operation::Error::Unconfirmed(loss) => Self::Unconfirmed(loss),
            other => Self::Refused(other.to_string()),
        }
    }
}

type Result<T = ()> = std::result::Result<T, DirectError>;

impl From<Failure> for DirectError {
    fn from(failure: Failure) -> Self {
        let error = &failure.0;
        let message = failure.0.message().unwrap_or_default().to_owned();
        match error.status_code().unwrap_or(StatusCode::BAD_REQUEST) {
            _ if error.message() == Failure::denied().0.message() => {
                Self::Refused("the policy of the bucket denies this to its owner".to_owned())
            }
            _ if *error.code() == S3ErrorCode::InvalidRange => Self::Range,
            _ if error.code().as_str() == "QuotaExceeded" => Self::NoSpace(message),
            StatusCode::PRECONDITION_FAILED => Self::Exists,
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Self::NotFound(message),
            StatusCode::FORBIDDEN | StatusCode::CONFLICT | StatusCode::NOT_IMPLEMENTED => Self::Refused(message),
            StatusCode::INSUFFICIENT_STORAGE => Self::NoSpace(message),
            status if status.is_server_error() => Self::Unavailable(message),
            _ => Self::Invalid(message),
        }
    }
}

impl From<Error> for DirectError {
    fn from(error: Error) -> Self {
        Failure::from(error).into()
    }
}

impl From<cairn_service::Error> for DirectError {
    fn from(error: cairn_service::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// One bucket, as its owner sees it. Every method fails with [`DirectError`].
#[derive(Clone)]
pub struct BucketAccess {
    objects: Objects,
    bucket: String,
    peer: Peer,
}

impl BucketAccess {
    /// `source` and `is_secure` describe the user's connection, for the conditions of the bucket's policy.
    pub fn new(objects: Objects, bucket: String, source: IpAddr, is_secure: bool) -> Self {
        Self { objects, bucket, peer: Peer { ip: source, is_secure } }
    }

    /// A request of the owner, without headers. It sees every change of the bucket that preceded it.
    async fn call(&self) -> Result<Call> {
        let view = self.objects.catalog().refresh().await?;
        let bucket = view.bucket(&self.bucket).await?.ok_or(Error::NoSuchBucket)?;
        let sender = Sender { user: view.user(&bucket.owner).await?, ..Sender::default() };
        Ok(Call::new(&self.objects, Request::new(()).into_parts().0, self.peer, sender, None)?)
    }

    /// The same for an operation on objects, which the gateways hold.
    async fn served_call(&self) -> Result<Call> {
        let call = self.call().await?;
        if self.objects.find_gateway().await? { Ok(call) } else { Err(DirectError::NoGateway) }
    }
}

fn check_key(key: &str) -> Result {
    if key.is_empty() || !s3s::path::check_key(key) {
        return Err(DirectError::Invalid("a key has 1 to 1024 bytes".to_owned()));
    }
    Ok(())
}
