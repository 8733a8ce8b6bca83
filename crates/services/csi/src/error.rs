//! The error of a call, and the gRPC status code that each cause has in CSI.

use cairn_client::OpenError;
use cairn_service::duty::{Cause, Failure};
use cairn_wire::mds::MdsError;
use serde::{Deserialize, Serialize};
use tonic::Code;

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call failed. Kubernetes decides by the code whether the call may still take effect.
#[derive(Clone, Debug, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct Error {
    code: i32,
    message: String,
}

impl Error {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code: code.into(), message: message.into() }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, message)
    }

    pub(crate) fn refused(message: impl Into<String>) -> Self {
        Self::new(Code::FailedPrecondition, message)
    }

    /// For `map_err`: a failure of the operating system during `action`.
    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        move |error| Self::new(Code::Internal, format!("{}: {error}", action.into()))
    }

    /// True when a repetition of the call may succeed.
    pub fn may_pass(&self) -> bool {
        matches!(self.code(), Code::Unavailable | Code::Aborted)
    }

    /// The gRPC status code.
    pub fn code(&self) -> Code {
        Code::from_i32(self.code)
    }
}

impl Failure for Error {
    fn cause(&self) -> Cause {
        if self.may_pass() { Cause::Outage } else { Cause::Fault }
    }
}

/// Turns "not found" into `None`.
pub(crate) fn if_found<T>(outcome: Result<T, impl Into<Error>>) -> Result<Option<T>> {
    match outcome.map_err(Into::<Error>::into) {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.code() == Code::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl From<MdsError> for Error {
    fn from(error: MdsError) -> Self {
        use MdsError::*;
        let code = match error {
            NotFound(_) => Code::NotFound,
            Exists(_) => Code::AlreadyExists,
            Invalid(_) => Code::InvalidArgument,
            Refused(_) | Posix(_) | Held { .. } | Packed(_) | Borrowed(_) => Code::FailedPrecondition,
            StaleEpoch { .. } => Code::Aborted,
            NoSpace(_) => Code::ResourceExhausted,
            NotLeader { .. }
            | Unavailable(_)
            | Unknown
            | SessionEnded(_)
            | SessionRevoked(_)
            | NotSent(_)
            | Busy { .. } => Code::Unavailable,
        };
        Self::new(code, error.to_string())
    }
}

impl From<cairn_export::Error> for Error {
    fn from(error: cairn_export::Error) -> Self {
        use cairn_export::Error::*;
        let message = error.to_string();
        let code = match error {
            Mds(error) | Open(OpenError::Mds(error)) => return error.into(),
            Open(OpenError::Held { .. } | OpenError::InUse(_)) | InUse(_) => Code::FailedPrecondition,
            Stale | Open(OpenError::Fenced(_)) => Code::Aborted,
            _ => Code::Unavailable,
        };
        Self::new(code, message)
    }
}

impl From<cairn_service::Error> for Error {
    fn from(error: cairn_service::Error) -> Self {
        use cairn_service::Error::*;
        let message = error.to_string();
        let code = match error {
            Cluster(error) => return error.into(),
            Conflict { .. } => Code::Aborted,
            Record { .. } => Code::Internal,
            Stopped => Code::Unavailable,
        };
        Self::new(code, message)
    }
}

impl From<cairn_admin::Error> for Error {
    fn from(error: cairn_admin::Error) -> Self {
        use cairn_admin::Error::*;
        let message = error.to_string();
        let code = match error {
            Service(error) => return error.into(),
            Invalid(_) => Code::InvalidArgument,
            NotFound(_) => Code::NotFound,
            Exists(_) => Code::AlreadyExists,
            Refused(_) | WouldSplit(_) | Unconfirmed(_) | Used(_) | InUse { .. } => Code::FailedPrecondition,
            Forbidden(_) => Code::PermissionDenied,
            // The call must be repeated, whatever stopped it.
            Partial(_) => Code::Unavailable,
        };
        Self::new(code, message)
    }
}
