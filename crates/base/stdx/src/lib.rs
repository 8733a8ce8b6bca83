//! Small helpers every layer may use: deterministic randomness, deterministic hash maps, checksums, slabs, the
//! planted-bug switch, logs that do not repeat themselves. Nothing here does IO, reads a clock or depends on another
//! crate of ours.

// The code that `#[boxed]` generates names this crate.
#[cfg(test)]
extern crate self as cairn_stdx;

mod boxed_future;
pub mod checksum;
pub mod hash;
pub mod panics;
pub mod planted;
mod range_locks;
pub mod repeats;
pub mod rng;
mod slab;

pub use boxed_future::BoxedFuture;
pub use hash::{FixedMap, FixedSet};
pub use range_locks::RangeLocks;
pub use rng::Rng;
pub use slab::Slab;
