//! The object store behind the S3 gateway. Design: `docs/design/s3.md`. Format: `docs/formats/s3.md`.
//!
//! - [`catalog`] keeps users, keys and buckets in the services' table, and [`admin`] changes them for operators.
//! - A *shard* keeps objects: an index on one volume, and bodies on append-only segment volumes.
//! - A [`Node`] owns some of the shards and forwards requests for the others. A guest only forwards.
//! - [`Objects`] is the handle through which any thread uses the store.

mod access_keys;
pub mod admin;
pub mod audit;
pub mod billing;
mod body;
pub mod catalog;
pub mod clock;
pub mod damage;
pub mod encryption;
mod error;
pub mod feeds;
mod health;
mod index;
pub mod key_users;
mod keys;
mod links;
mod listing;
pub mod model;
mod node;
mod objects;
pub mod policy;
#[doc(hidden)] // Public for the schema lock and a fuzz target.
pub mod protocol;
pub mod quota;
pub mod rates;
mod recency;
mod removals;
mod scheme;
mod shard;
mod shard_map;
mod splits;
pub mod website_hosts;

pub use access_keys::NewKey;
pub use body::{Body, BodyWriter, Export, Import, Version};
pub use cairn_export::keys::MasterKey;
pub use error::Error;
pub use listing::{After, Entry, Kind, Listing, Page};
pub use node::{Node, NodeOptions};
pub use objects::{Completion, Found, Objects};
pub use scheme::Scheme;

/// This host's wall-clock time, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    cairn_env_real::clock::wall_ns() / 1_000_000
}

fn random_u64() -> u64 {
    u64::from_le_bytes(cairn_env_real::random_bytes())
}

/// Locks a mutex whose content stays valid if a holder panics.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
