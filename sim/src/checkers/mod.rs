//! Checkers, one file per invariant or method. Checkers see everything; cores see only their events.

pub mod file;
pub mod holders;
pub mod layers;
pub mod names;
pub mod sent;
pub mod shadow;
pub mod sizes;
pub mod snapshots;
pub mod tree;
pub mod versions;
pub mod zone;
