//! Turns the errors of the store into those of S3.

use cairn_objects::Error;
use hyper::StatusCode;
use s3s::{S3Error, S3ErrorCode};

/// A [`Failure`] with an error code of S3 and a message.
macro_rules! fail {
    ($code:ident, $($message:tt)+) => {
        $crate::error::Failure(s3s::S3Error::with_message(s3s::S3ErrorCode::$code, format!($($message)+)))
    };
}

/// An error for the client.
#[derive(Debug)]
pub struct Failure(pub S3Error);

pub type Result<T = ()> = std::result::Result<T, Failure>;

impl Failure {
    /// An error whose code `s3s` does not have.
    pub fn custom(status: StatusCode, code: &'static str, message: &'static str) -> Self {
        Self(S3Error::with_message(S3ErrorCode::Custom(code.into()), message)).with_status(status)
    }

    pub fn with_status(mut self, status: StatusCode) -> Self {
        self.0.set_status_code(status);
        self
    }

    pub fn into_response(self) -> hyper::Response<s3s::Body> {
        self.0.to_http_response().unwrap_or_else(|_| crate::service::with_status(StatusCode::INTERNAL_SERVER_ERROR))
    }

    pub fn wrong_sha256() -> Self {
        Self::custom(
            StatusCode::BAD_REQUEST,
            "XAmzContentSHA256Mismatch",
            "the body does not match x-amz-content-sha256",
        )
    }

    pub fn denied() -> Self {
        fail!(AccessDenied, "Access Denied")
    }

    pub fn is_denied(&self) -> bool {
        *self.0.code() == S3ErrorCode::AccessDenied
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::NotOwner(_) | Error::Interrupted(_) | Error::Unavailable(_) | Error::BodyExpired | Error::Split => {
                tracing::warn!("a request failed: {error}");
                return fail!(ServiceUnavailable, "the store is not available; try again");
            }
            Error::Damaged(_) => {
                tracing::error!("a request failed: {error}");
                return fail!(InternalError, "stored data is damaged; see the log of the gateway");
            }
            Error::NoSpace => {
                let message = "no space is left in the cluster";
                return Self::custom(StatusCode::INSUFFICIENT_STORAGE, "InsufficientStorage", message);
            }
            Error::NoSuchBucket => S3ErrorCode::NoSuchBucket,
            Error::NoSuchKey => S3ErrorCode::NoSuchKey,
            Error::NoSuchVersion => S3ErrorCode::NoSuchVersion,
            Error::NoSuchUpload => S3ErrorCode::NoSuchUpload,
            Error::InvalidPart => S3ErrorCode::InvalidPart,
            Error::PreconditionFailed => S3ErrorCode::PreconditionFailed,
            Error::LogFull => S3ErrorCode::ServiceUnavailable,
            Error::Locked => S3ErrorCode::AccessDenied,
            Error::BucketClosed | Error::Conflict => S3ErrorCode::OperationAborted,
            Error::BucketNotEmpty => S3ErrorCode::BucketNotEmpty,
        };
        Self(S3Error::with_message(code, error.to_string()))
    }
}

impl From<cairn_service::Error> for Failure {
    fn from(error: cairn_service::Error) -> Self {
        Error::from(error).into()
    }
}
