//! What the commands of the executable share: the cluster that they address, sessions, units, quoting and exit codes.
//!
//! Start at [`context::Context`].

#[macro_use]
pub mod lines;

pub mod address;
pub mod audit;
pub mod chunk_server;
pub mod context;
mod discovery;
pub mod exit;
pub mod json;
pub mod lists;
pub mod metadata_server;
pub mod operations;
pub mod process;
pub mod quote;
pub mod reachability;
pub mod units;

use clap::ValueEnum;

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text.
    Text,
    /// JSON, for scripts.
    Json,
}
