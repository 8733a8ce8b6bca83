//! High availability: agents keep resources running, each on at most one host. Design: `docs/design/ha.md`.
//!
//! - [`model`] has the records that the cluster stores.
//! - `cores` has the two state machines, which use no clock and do no I/O. The simulation in `sim` runs them.
//! - [`host`] runs them in `cairn agent` and its supervisor process, and starts and stops real resources.
//! - [`recovery`] serves the bridge, which copies groups to peers and runs each where its volumes are.
//! - [`operations`], [`maintenance`] and [`status`] serve the command line and the REST API.

mod cores;
mod error;
pub mod host;
pub mod hosts;
pub mod maintenance;
pub mod model;
pub mod operations;
mod records;
pub mod recovery;
#[cfg(test)]
mod sim;
pub mod status;

pub use cairn_admin::{Error, Result};

/// Milliseconds on the host's clock, which all its processes share.
type Millis = u64;

/// True when the simulation has switched this bug on. Outside the unit tests there are none.
#[cfg(not(test))]
const fn planted(_: &str) -> bool {
    false
}
#[cfg(test)]
use sim::planted;

/// Seconds since 1970. No decision about ownership depends on it.
fn wall_seconds() -> u64 {
    cairn_env_real::clock::wall().as_secs()
}
