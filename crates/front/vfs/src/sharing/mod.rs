//! Lets a mount use a file whose lease another mount cannot give up. Design: `docs/design/files.md`.
//!
//! The *holder* has the file open for writing. A *guest* finds it through a record, and forwards operations to it.
//!
//! Invariants:
//! - S1: a holder keeps nothing for a guest between two requests, and serves only under its exclusive lease.
//! - S2: a forwarded change is durable, and the holder's kernel has dropped the affected pages, before it is answered.
//! - S3: an append of unknown outcome fails. Any other request is sent again.
//! - S4: a change that arrives late is not carried out, since another mount may have had its lock meanwhile.

mod forwarder;
mod guest;
mod holder;
mod lock_files;
pub mod message;
mod peers;
mod record;

pub(crate) use forwarder::Forwarder;
pub use guest::refresh_attributes;
pub(crate) use guest::{FORWARD, GuestPages, forward};
pub(crate) use lock_files::{LockFileOpens, LockFiles};
pub(crate) use peers::Peers;
pub use record::Holder;
