//! The usage of each month, for billing. Design: `docs/design/billing.md`. Format: `docs/formats/billing.md`.
//!
//! A [`Sampler`] keeps the byte-hours of volumes or of buckets in a [`Ledger`]. S3 gateways add their [`traffic`].

pub mod ledger;
mod month;
mod sampler;
pub mod traffic;

pub use ledger::{Item, Ledger, Sizes};
pub use month::Month;
pub use sampler::{Memory, Sample, Sampler, Source};
