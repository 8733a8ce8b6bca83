//! An NFSv3 server (RFC 1813) over [`cairn_vfs`]. Design: `docs/design/files.md`.
//!
//! [`config`] keeps the exports in the cluster, and [`Server`] serves NFS, MOUNT and the port mapper on one TCP port.
//!
//! Invariants: a server keeps nothing that a client needs after a restart; every call checks the client's address and
//! the caller's permissions; the write verifier changes whenever an unstable write may have been lost.

#[doc(hidden)]
pub mod client;
pub mod config;
mod connection;
mod export;
#[doc(hidden)]
pub mod fuzzing;
mod mount;
mod portmap;
mod procedures;
mod replay;
mod rpc;
mod server;

pub use portmap::PORT as PORT_MAPPER_PORT;
pub use server::Server;

/// The registered port of NFS.
pub const PORT_DEFAULT: u16 = 2049;
