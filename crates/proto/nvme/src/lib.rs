//! The controller side of NVMe/TCP, without a socket: bytes in, commands out, replies into a byte queue.
//!
//! Sources: NVM Express 1.4 ("NVMe" in comments) and NVM Express over Fabrics 1.1 ("Fabrics"), whose section 7.4 is the
//! TCP transport. What is supported is listed in `docs/formats/nvme.md`.
//!
//! A [`Session`] is one connection, which carries one queue. It yields each [`Request`] with its data. The first is a
//! [`Connect`]; later ones go to a [`Controller`] on the admin queue, and to [`io::decode`] on an I/O queue.
//! Where the host has a secret, [`auth::Authentication`] comes in between.
//!
//! Invariants:
//! - No input causes a panic. A host's mistake gets a [`Status`], or a [`ProtocolError`] that ends the connection.
//! - What a session holds is bounded by [`limits`], whatever the host sends or refuses to read.
//! - How the input is split into pieces changes only the moment of the outcome.

pub mod auth;
pub mod command;
mod connect;
mod controller;
mod events;
mod identify;
pub mod io;
pub mod limits;
mod logs;
pub mod pdu;
mod session;
mod status;

pub use command::{Command, Reply};
pub use connect::{Connect, ConnectField, DISCOVERY_NQN, check_nqn};
pub use controller::{Controller, Inventory, Outcome};
pub use events::{Event, ReservationEvent};
pub use identify::{ControllerInfo, NamespaceInfo};
pub use logs::DiscoveryEntry;
pub use session::{MemoryPool, ProtocolError, Request, Session, Ticket};
pub use status::Status;
