//! The bitmap that tells a migrating front end which pages of guest memory we have changed ("Migration" in QEMU's
//! `docs/interop/vhost-user.rst`).
//!
//! QEMU starts the queues of a migrating guest before it sends the log that it is going to read. So a new log inherits
//! the marks of the old one, and those for which there was no place.

use crate::error::{Result, require};
use crate::memory;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::File;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::{Acquire, SeqCst};
use vm_memory::{MmapRegion, VolatileMemory};

/// Bytes of guest memory for each bit, whatever the size of the host's pages.
const PAGE_SIZE: u64 = 4096;
/// In bytes. It covers 16 TiB of guest addresses.
const SIZE_MAX: u64 = 512 << 20;
/// Most pages that wait for a log: 1 GiB of guest memory.
const PENDING_MAX: usize = 1 << 18;

#[derive(Default)]
pub(crate) struct DirtyLog {
    is_enabled: Cell<bool>,
    bitmap: RefCell<Bitmap>,
}

#[derive(Default)]
struct Bitmap {
    mapping: Option<MmapRegion<()>>,
    /// We have set no bit in this byte or after it.
    marked_end: usize,
    /// Changed pages that the mapping does not cover.
    pending: BTreeSet<u64>,
}

impl Bitmap {
    fn byte(&self, index: usize) -> Option<&AtomicU8> {
        self.mapping.as_ref()?.get_atomic_ref(index).ok()
    }

    fn mark(&mut self, page: u64) -> Result<()> {
        let index = (page / 8) as usize;
        if let Some(byte) = self.byte(index) {
            // The front end clears bits at the same time.
            byte.fetch_or(1 << (page % 8), SeqCst);
            self.marked_end = self.marked_end.max(index + 1);
            return Ok(());
        }
        require(self.pending.len() < PENDING_MAX, "the dirty log does not cover the guest's memory")?;
        self.pending.insert(page);
        Ok(())
    }
}

impl DirtyLog {
    /// True while the front end migrates its guest.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.get()
    }

    pub fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.set(is_enabled);
        if !is_enabled {
            let mut bitmap = self.bitmap.borrow_mut();
            bitmap.marked_end = 0;
            bitmap.pending.clear();
        }
    }

    /// Goes on in `size` bytes of `file`.
    pub fn replace(&self, file: File, offset: u64, size: u64) -> Result<()> {
        require(size <= SIZE_MAX, "the dirty log is too large")?;
        let mut bitmap = self.bitmap.borrow_mut();
        let new = Bitmap { mapping: Some(memory::map(file, offset, size)?), ..Bitmap::default() };
        let old = std::mem::replace(&mut *bitmap, new);
        for index in 0..old.marked_end {
            let bits = old.byte(index).map_or(0, |byte| byte.load(Acquire));
            (0..8).filter(|bit| bits & (1 << bit) != 0).try_for_each(|bit| bitmap.mark(index as u64 * 8 + bit))?;
        }
        old.pending.into_iter().try_for_each(|page| bitmap.mark(page))
    }

    /// Notes that `len` bytes at a guest address have changed. It must follow the change, or the front end could clear
    /// the mark and copy the old bytes.
    pub fn mark(&self, address: u64, len: u64) -> Result<()> {
        if !self.is_enabled.get() || len == 0 {
            return Ok(());
        }
        let mut bitmap = self.bitmap.borrow_mut();
        (address / PAGE_SIZE..=address.saturating_add(len - 1) / PAGE_SIZE).try_for_each(|page| bitmap.mark(page))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use nix::sys::memfd::{MFdFlags, memfd_create};
    use std::os::unix::fs::FileExt;

    fn file_of(size: u64) -> File {
        let file = File::from(memfd_create(c"log", MFdFlags::MFD_CLOEXEC).unwrap());
        file.set_len(size).unwrap();
        file
    }

    /// Gives `log` a new bitmap of `size` bytes.
    pub fn attach(log: &DirtyLog, size: u64) -> File {
        let file = file_of(size);
        log.replace(file.try_clone().unwrap(), 0, size).unwrap();
        file
    }

    /// The marked pages. They are cleared, as a front end does it.
    pub fn take_pages(file: &File) -> Vec<usize> {
        let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        file.write_all_at(&vec![0; bytes.len()], 0).unwrap();
        (0..bytes.len() * 8).filter(|page| bytes[page / 8] & (1 << (page % 8)) != 0).collect()
    }

    #[test]
    fn a_new_log_inherits_the_marks_that_the_front_end_has_not_seen() {
        let log = DirtyLog::default();
        log.mark(0, 1).unwrap();
        log.set_enabled(true);
        log.mark(2 * PAGE_SIZE - 1, 2).unwrap();
        let small = attach(&log, 1);
        assert_eq!(take_pages(&small), [1, 2]);
        log.mark(7 * PAGE_SIZE, 2 * PAGE_SIZE).unwrap();
        assert_eq!(take_pages(&attach(&log, 2)), [7, 8]);

        log.mark(15 * PAGE_SIZE, 2 * PAGE_SIZE).unwrap();
        log.set_enabled(false);
        assert_eq!(take_pages(&attach(&log, 4)), [0; 0]);
    }

    #[test]
    fn a_log_of_the_wrong_size_is_an_error() {
        let log = DirtyLog::default();
        let refusal = |file, offset, size| log.replace(file, offset, size).unwrap_err().to_string();
        assert_eq!(refusal(file_of(8), 0, 9), "a shared region is larger than its file");
        assert_eq!(refusal(file_of(8), u64::MAX, 8), "a shared region is larger than its file");
        assert_eq!(refusal(file_of(SIZE_MAX + 1), 0, SIZE_MAX + 1), "the dirty log is too large");
        log.set_enabled(true);
        attach(&log, 1);
        log.mark(u64::MAX, 8).unwrap();
        let beyond = log.mark(8 * PAGE_SIZE, PENDING_MAX as u64 * PAGE_SIZE).unwrap_err();
        assert_eq!(beyond.to_string(), "the dirty log does not cover the guest's memory");
    }
}
