//! The iSCSI target of Cairn. Design: `docs/design/iscsi.md`.
//!
//! - [`config`] holds the targets and accounts that are stored in the cluster, and the operations on them.
//! - [`server`] serves targets over any [`cairn_target::Unit`], on one thread inside a `tokio::task::LocalSet`.
//! - [`serve`] joins the two: it is what `cairn iscsi serve` runs.
//!
//! Invariants:
//! - A status leaves only after the unit has answered.
//! - An abort, a reset, a logout and a login that replaces a session are answered only when the commands that they
//!   ended can no longer take effect.
//! - A CHAP secret appears in no log, error or listing.

pub mod config;
mod gateway;
mod report;
pub mod server;

pub use gateway::{Listeners, serve};

/// The standard TCP port of iSCSI.
pub const PORT_DEFAULT: u16 = 3260;
/// The name under which gateways of this protocol find each other.
const PROTOCOL: &str = "iscsi";
