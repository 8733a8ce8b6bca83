//! Lets a change that has returned outlive its mount (F8).
//!
//! The next opener finds most writes on the replicas. It cannot find the buffer of a small file, or an end made
//! of zeros. So those are reported before the call returns, at the cost of a commit.
//!
//! That would halve the speed of a program that unpacks or copies in bulk, and which learns of a loss from its `close`
//! anyway. So a thread that needs many such commits goes without them, unless it appends.

use crate::Errno;
use crate::core::{Core, Handle};
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use cairn_stdx::planted;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// A thread writes in bulk from this score on. Scores fall by a quarter every second.
const BULK_SCORE: u32 = 16;
/// Threads that have a score. Further ones never count as writing in bulk.
const THREADS_MAX: usize = 4096;

/// Scores threads: a point for each small file that they write and close, and for each end of zeros.
#[derive(Default)]
pub(crate) struct BulkWriters(RefCell<BTreeMap<u32, u32>>);

impl BulkWriters {
    pub fn add_point(&self, thread: u32) {
        let mut scores = self.0.borrow_mut();
        if scores.len() < THREADS_MAX || scores.contains_key(&thread) {
            let score = scores.entry(thread).or_default();
            *score = (*score + 1).min(2 * BULK_SCORE);
        }
    }

    pub fn decay(&self) {
        self.0.borrow_mut().retain(|_, score| {
            *score = *score * 3 / 4;
            *score > 0
        });
    }

    fn contains(&self, thread: u32) -> bool {
        self.0.borrow().get(&thread).is_some_and(|score| *score >= BULK_SCORE)
    }
}

/// True for a write that is about to give a file a zero as its last byte.
pub(super) fn hides_end(file: &File, offset: u64, data: &[u8]) -> bool {
    let end = offset + data.len() as u64;
    data.last() == Some(&0) && (end > file.size() || (end == file.size() && !file.attributes.is_size_stored()))
}

/// Call it when the volume has answered a change. Only a change with a `caller` can count as bulk.
pub(super) async fn secure(core: &Core, handle: &Handle, caller: Option<Caller>, hides_end: bool) -> Result<(), Errno> {
    let file = &handle.file;
    let settings = &core.context.settings;
    // These ask for less, and the clients of a stateless front end repeat what was not flushed.
    let is_waived = settings.writeback || settings.is_stateless || core.backend.defers_closes();
    let is_buffered = file.lease.volume().is_some_and(|volume| volume.is_buffered());
    let is_due = if is_buffered {
        !planted!("small_files_die_with_their_mount")
    } else {
        hides_end && !planted!("zeros_die_with_their_mount")
    };
    if is_waived || !is_due {
        return Ok(());
    }
    if let Some(Caller::Thread(thread)) = caller {
        if is_buffered {
            handle.buffered_by.set(Some(thread));
        } else {
            core.bulk_writers.add_point(thread);
        }
        if core.bulk_writers.contains(thread) {
            return Ok(());
        }
    }
    core.leases.store_size(file).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_counts_as_bulk_only_while_it_keeps_a_pace() {
        let writers = BulkWriters::default();
        for _ in 0..100 {
            (0..4).for_each(|_| writers.add_point(1));
            (0..10).for_each(|_| writers.add_point(2));
            assert!(!writers.contains(1));
            writers.decay();
        }
        assert!(writers.contains(2));
        (0..3).for_each(|_| writers.decay());
        assert!(!writers.contains(2));
    }
}
