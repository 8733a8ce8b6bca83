//! Replaces a running process with the installed executable, without its users noticing.
//!
//! A process calls [`listen`], and gets a [`Successor`] whenever a [`Process::replace`] asks for one. The new process
//! finds its [`Predecessor`]. Design: `docs/design/hand-over.md`. Messages: `docs/formats/hand-over.md`.
//!
//! Invariants:
//! - A successor uses nothing that it has received until [`Predecessor::confirm`] has succeeded.
//! - That succeeds only if [`Successor::transfer`] does. When that fails, the successor is dead.

mod channel;
mod control;
mod descriptors;
mod message;
pub mod systemd;
mod transfer;

pub use control::{Process, Requests, Veto, listen, offer, terminate};
pub use descriptors::Descriptors;
pub use message::{Method, Offer};
pub use transfer::{Predecessor, Successor};

/// Names the state of one kind of process. A release reads its own version and all earlier ones.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    pub kind: &'static str,
    pub version: u32,
}

/// Why a process was not replaced.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Refused(String),
    #[error("the other process has ended")]
    Ended,
    #[error("the other process did not answer in time")]
    TimedOut,
    #[error("the other process sent an unexpected message")]
    Unexpected,
    #[error("invalid hand-over message: {0}")]
    Invalid(serde_json::Error),
    #[error("{0}")]
    Io(std::io::Error),
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        use std::io::ErrorKind;
        match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => Self::Ended,
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Self::TimedOut,
            _ => Self::Io(error),
        }
    }
}

type Result<T> = std::result::Result<T, Error>;
