//! Logical units for block targets. Design: `docs/design/multipath.md`.
//!
//! A target (iSCSI, NVMe/TCP, shared NBD) turns its protocol into calls of a [`Unit`], which checks [reservations] and
//! carries the operation out wherever the volume's lease is held. One [`Gateway`] holds the lease of a volume, and the
//! others forward to it.

mod device;
mod forward_ports;
mod forwarder;
mod gateway;
mod holder;
mod links;
mod local;
pub mod message;
mod mirrors;
mod path;
mod pending;
mod ports;
pub mod reservations;
mod roles;
mod split;
mod unit;

pub use device::UnitDevice;
pub use forward_ports::ForwardPorts;
pub use gateway::{Gateway, GatewayOptions};
pub use links::{Links, node_of};
pub use local::LocalUnit;
pub use ports::{Port, ports};
pub use unit::{Abort, Nexus, Notice, Unit, UnitDone, UnitError, Watcher};
