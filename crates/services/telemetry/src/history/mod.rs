//! The history of the metrics. Design: `docs/design/metrics.md`; format: `docs/formats/metrics.md`.
//!
//! Every instance records the last minutes in memory ([`recorder`]). The one that leads appends them to the rings of a
//! volume ([`archive`]) and averages them into coarser rings. A [`Query`] reads both.

mod archive;
mod query;
mod recorder;
mod sample;
mod segment;
mod service;
mod settings;
#[cfg(test)]
mod tests;

pub use archive::{Ring, Usage};
pub use query::{Columns, Graph, POINTS_MAX, Query};
pub use segment::Series;
pub use service::History;
pub use settings::{Settings, SettingsError};
