//! Collects metrics from the cluster, keeps their history and exposes them to Prometheus.
//! Design: `docs/design/metrics.md`.
//!
//! A [`Collector`] reads the reports that the metadata leader holds and makes a [`Snapshot`] of them. [`prometheus`]
//! prints a snapshot, and [`history`] records one each second.

mod collector;
#[cfg(test)]
mod fixtures;
mod forecast;
pub mod history;
pub mod prometheus;
mod rates;
mod snapshot;
mod space;

pub use collector::Collector;
pub use forecast::Forecast;
pub use rates::{Io, Rates};
pub use snapshot::{DiskLayout, Item, Process, Scope, Snapshot, VolumeTotals};
pub use space::{Allocatable, allocatable, allocatable_without_arrivals};
