//! What clients and chunk servers do about a network that half works. Design: `docs/design/network.md`.
//!
//! These are parts of their cores, so they have no socket or clock.

mod detour;
mod prober;
mod redial;
mod reporter;

pub use detour::{Detour, RELAY_ID};
pub use prober::{ECHO_ID, PROBE_TIME_MAX, Prober};
pub use redial::{LOOK_EVERY, Redial, RedialStep};
pub use reporter::Reporter;
