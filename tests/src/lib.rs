//! What system tests are made of: real processes of the released executable, started, killed and cleaned up by id.
//!
//! A test starts its own cluster, or uses the shared one if it breaks nothing ([`cluster::Cluster`]). Checkers know
//! what was acknowledged ([`stamped`]) or what was copied ([`tree`]). Nothing passes by waiting for a fixed time:
//! [`process::poll`] looks for a condition until a deadline.

pub mod api;
pub mod chaos;
pub mod cluster;
pub mod fault_disk;
pub mod held;
pub mod hosts;
pub mod nbd;
pub mod process;
pub mod search;
pub mod stamped;
pub mod tree;
