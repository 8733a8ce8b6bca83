//! Logical units for block targets. Design: `docs/design/multipath.md`.
//!
//! A target (iSCSI, NVMe/TCP, shared NBD) turns its protocol into calls of a [`Unit`], which checks [reservations] and
//! carries the operation out wherever the volume's lease is held. One [`Gateway`] holds the lease of a volume, and the
//! others forward to it. It asserts rules 2, 3 and 5 of the design, and the simulator checks rule 4.

mod device;
mod forwarder;
mod gateway;
mod guests;
mod holder;
mod host_fence;
mod instructions;
mod local;
mod migratable;
mod path;
mod pending;
mod ports;
mod reach;
mod remote;
mod roles;
mod split;
mod turns;
mod unit;

pub use cairn_export::links::{ForwardPorts, Links, node_of};
pub use cairn_forward::{Nexus, UnitError, message, reservations};
pub use device::UnitDevice;
pub use gateway::{Gateway, GatewayOptions};
pub use guests::GuestLoad;
pub use instructions::{Instructions, Login, Portal, Reachable};
pub use local::LocalUnit;
pub use migratable::{Migratable, MigratableOptions, SaveBaseline};
pub use ports::{Port, ports, ports_in_service, retire_port, share_portal};
pub use unit::{Abort, Notice, Unit, UnitDone, Watcher};
