//! An NFS server of versions 3, 4.1 and 4.2 over [`cairn_vfs`]. Design: `docs/design/files.md` and `nfs4.md`.
//!
//! [`config`] keeps the exports in the cluster, and [`Server`] serves NFS, MOUNT and the port mapper on one TCP port.
//! [`clients`] lists and evicts the clients of version 4.
//!
//! Invariants: what a client needs after a restart is in the cluster; every call checks the client's address and
//! the caller's permissions; the write verifier changes whenever an unstable write may have been lost.

#[doc(hidden)]
pub mod client;
pub mod clients;
pub mod config;
mod connection;
mod export;
mod fence;
#[doc(hidden)]
pub mod fuzzing;
mod link;
mod location;
mod lock_manager;
mod mount;
mod portmap;
mod procedures;
mod reaping;
mod records;
mod replay;
mod rpc;
mod server;
mod v4;

pub use link::{Endpoint, Link};
pub use portmap::PORT as PORT_MAPPER_PORT;
pub use reaping::{is_client_state, run_reaper};
pub use server::Server;

/// The registered port of NFS.
pub const PORT_DEFAULT: u16 = 2049;
