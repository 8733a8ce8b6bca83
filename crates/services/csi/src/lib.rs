//! The Container Storage Interface (CSI) 1.12 driver. Design: `docs/design/csi.md`.
//!
//! It runs as three kinds of process:
//!
//! - [`controller`] creates volumes and snapshots, and decides which node may use a volume.
//! - [`node`] formats and mounts. It keeps no state and has no access to the cluster, so it can restart at any time.
//! - [`devices`] turns volumes into block devices of a node, which stall while it restarts, and mounts file volumes.

mod busy;
mod capability;
pub mod controller;
pub mod devices;
mod error;
mod mount_fence;
mod names;
pub mod node;
mod presence;
mod probe;
pub mod proto;
mod publication;
mod rpc;

pub use error::{Error, Result};
pub use mount_fence::{mount_guard, service_purpose};
pub use probe::probe;
pub use publication::release;
pub use rpc::{Identity, listen};

/// The default name of the driver, as storage classes refer to it.
pub const DRIVER_NAME: &str = "csi.cairn";
