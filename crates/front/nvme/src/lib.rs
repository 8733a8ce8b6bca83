//! The NVMe/TCP target. Design: `docs/design/nvme.md`.
//!
//! - [`config`] holds the subsystems of a cluster and the operations on them, for the command line and the API.
//! - [`Server`] serves subsystems over sockets, on one thread. It knows nothing about a cluster.
//! - [`Follower`] keeps a server in line with the cluster's configuration.
//! - [`initiator`] is a small host for tests and benchmarks.
//!
//! Invariants:
//! - The server closes no connection of an ended controller before that controller's operations have completed, and it
//!   starts none after the keep-alive timeout. So a host that retries elsewhere is not overtaken by its own old writes.
//! - An I/O queue belongs to the host and the subsystem of its controller.
//! - A connection of a host that has a secret joins no controller before it has authenticated.

mod admission;
mod authentication;
mod capacity;
pub mod config;
mod connection;
mod controller;
mod execute;
mod follower;
pub mod initiator;
mod input;
mod reservations;
mod server;
mod subsystem;

pub use cairn_nvme_proto as proto;
pub use follower::Follower;
pub use server::{PORT_ID_MAX, Server, ServerConfig};
pub use subsystem::{Access, HostSecrets, NamespaceSettings};

/// The TCP port that IANA assigned to NVMe over Fabrics.
pub const PORT_DEFAULT: u16 = 4420;
