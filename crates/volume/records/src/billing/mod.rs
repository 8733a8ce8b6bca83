//! The usage of each month, for billing. Design: `docs/design/billing.md`. Format: `docs/formats/billing.md`.
//!
//! A [`Sampler`] keeps the byte-hours of volumes or of buckets in a [`Ledger`]. S3 gateways add their [`traffic`].

pub mod ledger;
mod month;
mod sampler;
pub mod traffic;

pub use ledger::{Item, Ledger, Sizes};
pub use month::Month;
pub use sampler::{Sample, Sampler, Source};

/// Below it the cluster has no agreed time, and some gateways may neither count nor limit.
pub const LEVEL: cairn_types::Level = cairn_types::Level(6);
