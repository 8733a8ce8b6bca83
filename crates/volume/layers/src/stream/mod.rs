//! Snapshot streams: a snapshot, or its difference to an older one, as a sequence of checksummed records.

pub mod format;
mod receive;
mod send;

pub use receive::ReceiveOptions;
