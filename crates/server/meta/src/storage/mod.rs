//! How the state is stored: the ordered store, its keys and its records.

pub(crate) mod keys;
pub(crate) mod kv;
pub mod record;
pub mod schema;
pub mod tiers;
pub mod versioned;
