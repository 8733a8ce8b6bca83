//! The kinds of errors, by the names that programs find in the API and in the JSON of a command.

use crate::operation;
use cairn_client::OpenError;
use cairn_wire::mds::MdsError;

/// A kind of error. `docs/guide/api.md` has their meanings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    Invalid,
    Unauthenticated,
    Forbidden,
    NotFound,
    Exists,
    InUse,
    NoGateway,
    NoSpace,
    Refused,
    Unconfirmed,
    Conflict,
    Changed,
    Internal,
    Unavailable,
}

impl Code {
    pub fn name(self) -> &'static str {
        match self {
            Self::Invalid => "invalid",
            Self::Unauthenticated => "unauthenticated",
            Self::Forbidden => "forbidden",
            Self::NotFound => "not_found",
            Self::Exists => "exists",
            Self::InUse => "in_use",
            Self::NoGateway => "no_gateway",
            Self::NoSpace => "no_space",
            Self::Refused => "refused",
            Self::Unconfirmed => "unconfirmed",
            Self::Conflict => "conflict",
            Self::Changed => "changed",
            Self::Internal => "internal",
            Self::Unavailable => "unavailable",
        }
    }
}

impl From<&MdsError> for Code {
    fn from(error: &MdsError) -> Self {
        use MdsError::*;
        match error {
            NotFound(_) => Self::NotFound,
            Exists(_) => Self::Exists,
            Invalid(_) => Self::Invalid,
            Posix(errno) => std::io::Error::from_raw_os_error(*errno).kind().into(),
            Refused(_) | StaleEpoch { .. } | Packed(_) | Borrowed(_) => Self::Refused,
            Held { .. } => Self::InUse,
            NoSpace(_) => Self::NoSpace,
            NotLeader { .. }
            | Unavailable(_)
            | Unknown
            | SessionEnded(_)
            | SessionRevoked(_)
            | NotSent(_)
            | Busy { .. } => Self::Unavailable,
        }
    }
}

impl From<std::io::ErrorKind> for Code {
    fn from(kind: std::io::ErrorKind) -> Self {
        use std::io::ErrorKind::*;
        match kind {
            NotFound => Self::NotFound,
            AlreadyExists => Self::Exists,
            StorageFull | QuotaExceeded => Self::NoSpace,
            AddrInUse | ResourceBusy => Self::InUse,
            InvalidData | InvalidInput | FileTooLarge => Self::Invalid,
            _ => Self::Refused,
        }
    }
}

impl From<&OpenError> for Code {
    fn from(error: &OpenError) -> Self {
        match error {
            OpenError::Mds(error) => error.into(),
            OpenError::Held { .. } | OpenError::InUse(_) => Self::InUse,
            OpenError::Fenced(_) => Self::Conflict,
            OpenError::Closed => Self::Unavailable,
        }
    }
}

impl From<&cairn_export::Error> for Code {
    fn from(error: &cairn_export::Error) -> Self {
        use cairn_export::Error::*;
        match error {
            Mds(error) => error.into(),
            Open(error) => error.into(),
            Stale => Self::Conflict,
            InUse(_) => Self::InUse,
            Stream(_) => Self::Invalid,
            Block(cairn_env::block::BlockError::NoSpace) => Self::NoSpace,
            Block(_) | Io(_) | Failed(_) => Self::Unavailable,
        }
    }
}

impl From<&crate::Error> for Code {
    fn from(error: &crate::Error) -> Self {
        use crate::Error::*;
        match error {
            Cluster(error) => error.into(),
            Conflict { .. } => Self::Conflict,
            Record { .. } => Self::Internal,
            Stopped => Self::Unavailable,
        }
    }
}

impl From<&operation::Error> for Code {
    fn from(error: &operation::Error) -> Self {
        use operation::Error::*;
        match error {
            Service(error) => error.into(),
            Invalid(_) => Self::Invalid,
            NotFound(_) => Self::NotFound,
            Exists(_) => Self::Exists,
            Refused(_) | WouldSplit(_) => Self::Refused,
            Unconfirmed(_) => Self::Unconfirmed,
            Forbidden(_) => Self::Forbidden,
            InUse { .. } | Used(_) => Self::InUse,
            Partial(error) => (&**error).into(),
        }
    }
}
