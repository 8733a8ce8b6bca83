//! The record of the last recovery of the metadata. Format: `docs/formats/backup.md`.

use cairn_service::Record;
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};

/// The key that `metadata recover` writes.
pub const KEY: &str = "backup-log/recovery";

/// The last recovery of the metadata.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Recovery {
    /// When it was made.
    pub recovered_ns: Timestamp,
    /// When a retention of backups first had something to delete after the hold.
    pub resumed_ns: Option<Timestamp>,
}

impl Record for Recovery {}
