//! The protocol between bridges. Format: `docs/formats/bridge.md`.

pub mod heartbeat;
pub mod link;
pub mod message;
pub mod meter;
pub mod share;
pub mod socket;
pub mod tls;
