//! What any client needs to work with other clusters: the records that give a volume its role, the links to bridges
//! and to the witness, and their messages. Design: `docs/design/bridge.md`. Formats: `docs/formats/bridge.md` and
//! `docs/formats/mirror.md`.
//!
//! Front ends use it through `cairn-access`, and the bridge for the rest. Everything runs on the client's thread,
//! through a [`Site`].

pub mod continuity;
pub mod manager;
pub mod mirror;
pub mod net;
pub mod peers;
pub mod recovery;
pub mod site;
pub mod tracked;

pub use cairn_service::operation::Error;
pub use site::Site;
