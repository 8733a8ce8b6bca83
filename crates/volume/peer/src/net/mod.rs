//! The protocol between bridges. Format: `docs/formats/bridge.md`.

pub mod heartbeat;
pub mod link;
pub mod message;
pub mod socket;
pub mod tls;
