//! The state of one volume, with one owner for each concern.
//!
//! An owner's fields are private, and its methods name the other owners that they borrow. Its `check` asserts its
//! invariants, and the simulator calls that after every step. [`chunk`] and [`part`] hold the records of two owners.

pub(super) mod allocator;
pub(super) mod chunk;
pub(super) mod chunk_cache;
pub(super) mod flush_predictor;
pub(super) mod handles;
pub(super) mod lane;
pub(super) mod lease;
pub(super) mod liveness;
pub(super) mod operations;
pub(super) mod part;
pub(super) mod parts;
pub(super) mod reconciler;
pub(super) mod server_slots;
pub(super) mod settlement;
pub(super) mod throttle;
pub(super) mod tracker;
