//! The target side of iSCSI (RFC 7143) and of SCSI block commands (SPC-4, SBC-3), without sockets or clocks.
//! Design: `docs/design/iscsi.md`.
//!
//! A connection begins with a [`Login`], whose result starts a [`Session`]. The session turns bytes into
//! [`scsi::Command`]s and their [`scsi::Outcome`]s into bytes. [`scsi::plan`] says what a command asks of a volume.
//!
//! Invariants:
//! - No input causes a panic, and the memory of a session is bounded by [`limits`].
//! - A command is handed out only when all its data has arrived and passed its digests.
//! - A session has one connection and error recovery level 0: a protocol error ends it.

pub mod limits;
mod login;
pub mod pdu;
pub mod scsi;
mod session;
mod text;

pub use login::{
    Account, Algorithm, Chap, Credentials, Established, Gate, Login, LoginError, Parameters, Secret, Step,
};
pub use session::{
    Aborted, Advertised, Budget, Directory, Event, Function, Management, ManagementResponse, ProtocolError, Session,
};
