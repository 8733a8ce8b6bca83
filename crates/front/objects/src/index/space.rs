//! An index in a full cluster. It goes on with the reserve of the chunk servers, and refuses whatever adds to it.

use super::file::{LOG_SIZE, PAGE};
use super::{Index, RECORD_HEADER, failed};
use crate::Error;
use bytes::Bytes;
use cairn_types::Reserve;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::{Duration, Instant};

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
    /// The keys of the last record, if it was written in a full cluster and has one page.
    pub last_keys: Option<BTreeSet<Bytes>>,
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

    /// The place in the log and the content of the record that commits `changed`.
    ///
    /// A page for each deletion would use up the reserve. So in a full cluster, a record replaces the last one while
    /// the changes of both fit one page. A page is written atomically, so a crash leaves one of the two.
    pub(super) fn next_record(&mut self, changed: &BTreeSet<Bytes>) -> (usize, Vec<u8>) {
        let fits_page = |content: &[u8]| RECORD_HEADER + content.len() <= PAGE;
        if let Some(mut keys) = self.space.last_keys.take() {
            keys.extend(changed.iter().cloned());
            let content = self.encode_changes(&keys);
            if fits_page(&content) {
                self.space.last_keys = Some(keys);
                return (self.log_len - PAGE, content);
            }
        }
        let content = self.encode_changes(changed);
        if self.space.found_full_at.is_some() && fits_page(&content) {
            self.space.last_keys = Some(changed.clone());
        }
        (self.log_len, content)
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
        let size = redb::StorageBackend::len(&self.file).unwrap_or(0);
        let removed = self.space.removed_size;
        let is_due =
            removed >= REMOVED_SIZE_MIN.max(size / 4) && size.saturating_sub(2 * removed) <= COMPACTED_SIZE_MAX;
        if is_due {
            self.table = None;
            self.space.removed_size = 0;
            self.database.compact(redb::CompactionMode::Balanced).map_err(failed)?;
        }
        Ok(is_due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::Device;
    use crate::index::tests::Memory;
    use crate::lock;
    use cairn_env::block::{BlockError, BlockOp, BlockReply};
    use std::sync::Mutex;

    /// While it is full, only writes with the reserve succeed.
    #[derive(Default)]
    struct Filling {
        memory: Mutex<Memory>,
        is_full: AtomicBool,
        reserve: Mutex<Reserve>,
    }

    impl Device for Filling {
        fn run(&self, ops: Vec<BlockOp>) -> Result<Vec<BlockReply>, BlockError> {
            let writes = ops.iter().any(|op| matches!(op, BlockOp::Write { .. }));
            if writes && self.is_full.load(Ordering::Relaxed) && *lock(&self.reserve) == Reserve::None {
                Err(BlockError::NoSpace)
            } else {
                self.memory.run(ops)
            }
        }

        fn set_reserve(&self, reserve: Reserve) {
            *lock(&self.reserve) = reserve;
        }
    }

    #[test]
    fn deletions_in_a_full_cluster_share_pages_of_the_log_and_survive_a_crash() {
        let key = |number: usize| format!("k{number:060}").into_bytes();
        // The power fails during one more commit, whose page may or may not reach the disk.
        for count in [2, 3, 62, 63, 64, 65, 66, 130, 200, 2000] {
            let device = Arc::new(Filling::default());
            let mut index = Index::open(device.clone()).unwrap();
            (0..=count).for_each(|number| index.put(key(number), &number));
            index.commit().unwrap();
            let before = index.log_len;
            device.is_full.store(true, Ordering::Relaxed);
            for number in 0..count {
                index.delete(key(number));
                index.commit().unwrap();
            }
            assert!((index.log_len - before) / PAGE <= 2 + count / 50, "{count}: {}", index.log_len - before);

            lock(&device.memory).remaining = Some(1);
            index.put(key(count), &0_usize);
            assert!(index.commit().is_err());
            drop(index);
            lock(&device.memory).remaining = None;
            lock(&device.memory).lose_cache();
            let left = Index::open(device).unwrap().first::<usize>(b"k", usize::MAX).unwrap();
            assert!(left == [(key(count), count)] || left == [(key(count), 0)], "{count}: {} are left", left.len());
        }
    }

    #[test]
    fn a_full_index_opens_deletes_and_shrinks_and_takes_nothing_new() {
        let device = Arc::new(Filling::default());
        let key = |number: u16| [&b"k"[..], &number.to_be_bytes()].concat();
        let size = |index: &Index| redb::StorageBackend::len(&index.file).unwrap();
        let mut index = Index::open(device.clone()).unwrap();
        (0..1000).for_each(|number| index.put(key(number), &"x".repeat(15_000)));
        index.commit().unwrap();
        let before = size(&index);
        device.is_full.store(true, Ordering::Relaxed);
        drop(index);

        let mut index = Index::open(device.clone()).unwrap();
        assert_eq!(index.require_space(), Err(Error::NoSpace));
        for number in 1..1000 {
            index.delete(key(number));
            index.commit().and_then(|()| index.keep_up()).unwrap();
        }
        index.with_reserve(Index::checkpoint).unwrap();
        assert!(size(&index) < before / 4, "{} of {before} bytes are left", size(&index));
        assert_eq!(index.first::<String>(b"k", usize::MAX).unwrap(), [(key(0), "x".repeat(15_000))]);

        device.is_full.store(false, Ordering::Relaxed);
        index.space.found_full_at = None;
        assert_eq!(index.require_space(), Ok(()));
    }
}
