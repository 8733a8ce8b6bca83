//! Errors of this crate.

use std::io;
use vm_memory::{GuestMemoryError, VolatileMemoryError};

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Why a connection, a queue or a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The front end or the guest broke the protocol.
    #[error("{0}")]
    Protocol(&'static str),
    #[error("the vhost-user request {0} is not supported")]
    Unsupported(u32),
    #[error("access guest memory: {0}")]
    Memory(#[from] GuestMemoryError),
    #[error("access the inflight region: {0}")]
    Inflight(#[from] VolatileMemoryError),
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl From<nix::Error> for Error {
    fn from(error: nix::Error) -> Self {
        Self::Io(error.into())
    }
}

/// Fails with [`Error::Protocol`] unless the condition holds.
pub(crate) fn require(condition: bool, otherwise: &'static str) -> Result<()> {
    if condition { Ok(()) } else { Err(Error::Protocol(otherwise)) }
}
