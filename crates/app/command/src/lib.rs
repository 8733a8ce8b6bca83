//! What the commands of the executable share: the cluster that they address, sessions, units, quoting and exit codes.
//!
//! Start at [`context::Context`].

#[macro_use]
pub mod lines;

pub mod address;
pub mod audit;
pub mod confirm;
pub mod context;
mod discovery;
pub mod exit;
pub mod facts;
pub mod input;
pub mod json;
pub mod lists;
pub mod operations;
pub mod optimization;
pub mod process;
pub mod quote;
pub mod report;
pub mod table;
pub mod units;

pub use cairn_hosts::procedures::{chunk_server, metadata_server};
pub use cairn_hosts::reachability;

use clap::ValueEnum;

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text.
    Text,
    /// JSON, for scripts.
    Json,
}
