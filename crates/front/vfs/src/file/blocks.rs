//! Counts the allocated blocks of a sparse file.
//!
//! A write inside such a file may fill a hole or replace data, and only the chunk servers know which. The mount keeps
//! an estimate, and replaces it by a count at `close`, or in the background if the file is large or stays open.

use crate::Errno;
use crate::context::Context;
use crate::file::attr_updates::DirtyFiles;
use crate::file::io::FileIo;
use crate::file::state::attributes::Accuracy;
use crate::file::table::File;
use crate::kernel::notifier::Notifier;
use cairn_wire::mds::LeaseMode;
use std::rc::Rc;
use std::time::Duration;

/// The most listings of extents that `close` waits for. Each covers at least 32 chunks.
pub(crate) const CLOSE_ROUNDS_MAX: u64 = 8;
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Seconds between two counts in the background, plus one for each listing that the last one took.
const PAUSE_TICKS: u64 = 5;

/// Replaces estimates of allocated blocks by counts from the chunk servers.
pub(crate) struct BlockCounter {
    context: Rc<Context>,
    notifier: Rc<Notifier>,
    dirty: Rc<DirtyFiles>,
    io: Rc<FileIo>,
}

impl BlockCounter {
    pub(crate) fn new(
        context: &Rc<Context>,
        notifier: &Rc<Notifier>,
        dirty: &Rc<DirtyFiles>,
        io: &Rc<FileIo>,
    ) -> Rc<Self> {
        Rc::new(Self {
            context: Rc::clone(context),
            notifier: Rc::clone(notifier),
            dirty: Rc::clone(dirty),
            io: Rc::clone(io),
        })
    }

    /// Runs `then` after the file has been counted, if that is needed and does not take long.
    pub fn count_at_close(self: &Rc<Self>, file: &Rc<File>, then: impl FnOnce() + 'static) {
        if !self.context.settings.counts_blocks || !file.attributes.is_estimated() {
            return then();
        }
        let this = Rc::clone(self);
        let file = Rc::clone(file);
        cairn_env_real::runtime::spawn(async move {
            let _ = cairn_env_real::runtime::timeout(CLOSE_WAIT_MAX, this.count_blocks(&file, CLOSE_ROUNDS_MAX)).await;
            then();
        });
    }

    /// Starts the counts that are due. Call it once a second.
    pub fn count_in_background(self: &Rc<Self>, now: u64) {
        for file in self.dirty.estimated_files() {
            if file.attributes.is_count_due(now) {
                file.attributes.defer_count_until(u64::MAX);
                let this = Rc::clone(self);
                cairn_env_real::runtime::spawn(async move {
                    let rounds = this.count_blocks(&file, u64::MAX).await.unwrap_or(0);
                    file.attributes.defer_count_until(this.context.now_tick() + PAUSE_TICKS + rounds);
                });
            }
        }
    }

    /// Returns how many listings it took.
    pub async fn count_blocks(&self, file: &Rc<File>, rounds_max: u64) -> Result<u64, Errno> {
        let version = || (file.writes.answered(), file.size());
        let before = version();
        let size = file.size();
        let was_quiet = file.writes.is_idle();
        let estimate_before = file.attributes.allocated();
        let mut offset = 0;
        let mut allocated = 0;
        let mut rounds = 0;
        while offset < size {
            if rounds == rounds_max || !file.is_exclusive() {
                return Ok(rounds);
            }
            let extents = self.io.list_extents(file, LeaseMode::Exclusive, offset, size - offset).await?;
            allocated += extents
                .iter()
                .filter(|extent| extent.data)
                .map(|extent| extent.len.next_multiple_of(4096))
                .sum::<u64>();
            offset = extents.last().map_or(size, |last| last.offset + last.len);
            rounds += 1;
        }
        if file.is_exclusive() && file.attributes.is_estimated() {
            let is_exact = was_quiet && version() == before;
            let accuracy = if is_exact { Accuracy::Exact } else { Accuracy::Estimated };
            // The listings may have missed concurrent writes, which must still count against a quota.
            let missed = file.attributes.allocated().saturating_sub(estimate_before);
            let estimate = (allocated + missed).min(file.size().next_multiple_of(4096));
            // Programs assume that a file without blocks is all zeros.
            let allocated = if is_exact { allocated } else { estimate.max(4096) };
            if file.attributes.note_counted(allocated, accuracy) {
                // Unlike a dirty size, a dirty time does not delay `fdatasync`. Its report carries the count too.
                file.attributes.mark_mtime_dirty();
                self.dirty.insert(file.inode);
                self.notifier.invalidate(file.inode, false, Box::new(|| ()));
            }
        }
        Ok(rounds)
    }
}
