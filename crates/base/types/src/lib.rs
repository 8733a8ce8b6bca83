//! The nouns of Cairn: identifiers, units, epochs, redundancy. Plain data, no behaviour beyond parsing and printing.
//!
//! Start at [`ids`] for who is who, [`redundancy`] for `replicas=N[:M]`, [`units`] for blocks, sizes and time.

#![warn(missing_docs)]

mod global_id;
pub mod hex;
pub mod ids;
pub mod level;
pub mod name;
mod network;
pub mod redundancy;
pub mod reserve;
pub mod text;
mod timestamp;
mod unique_fields;
pub mod units;

pub use global_id::GlobalId;
pub use ids::*;
pub use level::Level;
pub use name::NameRule;
pub use network::Network;
pub use redundancy::{FailureDomain, Redundancy, RedundancyError};
pub use reserve::Reserve;
pub use timestamp::{Timestamp, saturating_nanos};
pub use unique_fields::UniqueFields;
pub use units::{BLOCK_SIZE, BLOCK_SIZE_U64, CHUNK_SIZE_DEFAULT, Duration, Instant, format_size, parse_size};
