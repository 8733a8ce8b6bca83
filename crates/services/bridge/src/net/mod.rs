//! The protocol between bridges. Format: `docs/formats/bridge.md`.

pub(crate) mod link;
pub(crate) mod message;
pub(crate) mod tls;
