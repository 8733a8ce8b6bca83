//! Counters, latency histograms and the reports that carry them. Design: `docs/design/metrics.md`.
//!
//! A [`Meter`] counts the operations of one disk, client or volume. Once a second its owner takes [`Figures`] from it
//! and sends them in a [`Report`]. This crate reads no clock and does no I/O.

mod counters;
mod meter;
mod report;
mod volumes;

pub use counters::{BOUNDS_US, BUCKETS, Counter, Counters, Kind, Totals};
pub use meter::{Figures, Meter, Span, WINDOW_SECONDS};
pub use report::{Body, DecodeError, Report, Source, VOLUMES_MAX, gauge};
pub use volumes::{ClientMeters, Operation};

/// The block volume that holds the history of the metrics. Listings leave it out.
pub const HISTORY_VOLUME: &str = ".cairn-metrics";
