//! An index in a full cluster. It goes on with the reserve of the chunk servers, and refuses whatever adds to it.

use super::file::LOG_SIZE;
use super::{Index, failed};
use crate::Error;
use cairn_types::Reserve;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A checkpoint is due when no more of the log is left. That much lets deletions go on while none fits.
const LOG_HEADROOM: usize = 1 << 20;
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// The database is compacted when so many bytes of records have gone, and they were a quarter of its file.
const REMOVED_SIZE_MIN: u64 = 4 << 20;
/// Requests wait for the compaction, so a database that has more left only reuses its pages.
const COMPACTED_SIZE_MAX: u64 = 256 << 20;

#[derive(Default)]
pub(super) struct Space {
    pub is_full: Arc<AtomicBool>,
    found_full_at: Option<Instant>,
    /// Bytes of records that checkpoints have removed, less those that they have added since.
    pub removed_size: u64,
}

impl Space {
    pub(super) fn set_full(&mut self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
        self.found_full_at = is_full.then(Instant::now);
    }
}

impl Index {
    /// Refuses a change that adds to the index, unless the cluster has space.
    pub fn require_space(&mut self) -> Result<(), Error> {
        if self.space.found_full_at.is_none_or(|at| at.elapsed() >= PROBE_PAUSE) {
            self.space.set_full(!self.file.has_space()?);
        }
        if self.space.found_full_at.is_some() { Err(Error::NoSpace) } else { Ok(()) }
    }

    pub(super) fn is_log_nearly_full(&self) -> bool {
        self.log_len + LOG_HEADROOM > LOG_SIZE
    }

    pub(super) fn with_reserve<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        self.device.set_reserve(Reserve::Erase);
        let outcome = work(self);
        self.device.set_reserve(Reserve::None);
        outcome
    }

    /// Returns the free pages of a database that has lost most of its records. True if it did.
    pub(super) fn shrink(&mut self) -> Result<bool, Error> {
        let (size, removed) = (redb::StorageBackend::len(&self.file).unwrap_or(0), self.space.removed_size);
        let is_due =
            removed >= REMOVED_SIZE_MIN.max(size / 4) && size.saturating_sub(2 * removed) <= COMPACTED_SIZE_MAX;
        if is_due {
            (self.table, self.space.removed_size) = (None, 0);
            self.database.compact().map_err(failed)?;
        }
        Ok(is_due)
    }
}
