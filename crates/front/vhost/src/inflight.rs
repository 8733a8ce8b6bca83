//! Records which requests were taken and not completed, so that the next server repeats them.
//!
//! The front end keeps this memory across our restarts. Layout and steps: "Inflight I/O tracking" for split virtqueues
//! in QEMU's `docs/interop/vhost-user.rst`, and `docs/formats/vhost.md`.

use crate::error::{Result, require};
use crate::memory;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::rc::Rc;
use std::sync::atomic::Ordering::{Acquire, Release};
use vm_memory::{AtomicAccess, Bytes, MmapRegion, VolatileMemory};

const HEADER_SIZE: usize = 16;
const ENTRY_SIZE: usize = 16;
const ALIGNMENT: usize = 64;
const VERSION: u16 = 1;
const VERSION_AT: usize = 8;
const ENTRY_COUNT_AT: usize = 10;
const LAST_HEAD_AT: usize = 12;
const USED_INDEX_AT: usize = 14;
/// Offset of the sequence number in an entry, which begins with its flag.
const SEQUENCE_AT: usize = 8;

/// The records of all queues.
pub(crate) struct InflightRegion {
    mapping: Rc<MmapRegion<()>>,
    queue_count: u16,
    queue_size: u16,
}

fn stride(queue_size: u16) -> usize {
    (HEADER_SIZE + ENTRY_SIZE * usize::from(queue_size)).next_multiple_of(ALIGNMENT)
}

impl InflightRegion {
    /// An empty region, and its size in bytes.
    pub fn allocate(queue_count: u16, queue_size: u16) -> Result<(File, u64)> {
        let file = File::from(memfd_create(c"cairn-inflight", MFdFlags::MFD_CLOEXEC)?);
        let size = (usize::from(queue_count) * stride(queue_size)) as u64;
        file.set_len(size)?;
        Ok((file, size))
    }

    pub fn map(file: File, offset: u64, queue_count: u16, queue_size: u16) -> Result<Self> {
        let size = usize::from(queue_count) * stride(queue_size);
        Ok(Self { mapping: Rc::new(memory::map(file, offset, size as u64)?), queue_count, queue_size })
    }

    pub fn queue(&self, index: u16, size: u16) -> Result<Inflight> {
        require(index < self.queue_count && size <= self.queue_size, "a queue does not fit the inflight region")?;
        let start = usize::from(index) * stride(self.queue_size);
        Ok(Inflight { mapping: Rc::clone(&self.mapping), start, entry_count: self.queue_size, sequence: 0 })
    }
}

/// The records of one queue. Its stores are ordered, because the process may be killed between any two.
pub(crate) struct Inflight {
    mapping: Rc<MmapRegion<()>>,
    start: usize,
    entry_count: u16,
    sequence: u64,
}

fn entry(head: u16) -> usize {
    HEADER_SIZE + ENTRY_SIZE * usize::from(head)
}

impl Inflight {
    fn load<T: AtomicAccess>(&self, offset: usize) -> Result<T> {
        Ok(self.mapping.as_volatile_slice().load(self.start + offset, Acquire)?)
    }

    fn store<T: AtomicAccess>(&self, offset: usize, value: T) -> Result<()> {
        Ok(self.mapping.as_volatile_slice().store(value, self.start + offset, Release)?)
    }

    /// True if no server has used these records.
    pub fn is_new(&self) -> Result<bool> {
        Ok(self.load::<u16>(VERSION_AT)? == 0)
    }

    /// The heads that an earlier server left, oldest first. `used_index` is that of the ring.
    pub fn recover(&mut self, used_index: u16) -> Result<Vec<u16>> {
        let version: u16 = self.load(VERSION_AT)?;
        require(version <= VERSION, "the inflight region has an unknown version")?;
        let last_head: u16 = self.load(LAST_HEAD_AT)?;
        if self.load::<u16>(USED_INDEX_AT)? != used_index && last_head < self.entry_count {
            // That server ended after it had completed this request, and before it could record that.
            self.store(entry(last_head), 0u8)?;
        }
        self.store(USED_INDEX_AT, used_index)?;
        self.store(ENTRY_COUNT_AT, self.entry_count)?;
        self.store(VERSION_AT, VERSION)?;
        let mut left = Vec::new();
        for head in 0..self.entry_count {
            if self.load::<u8>(entry(head))? != 0 {
                left.push((self.load::<u64>(entry(head) + SEQUENCE_AT)?, head));
            }
        }
        left.sort_unstable();
        self.sequence = left.last().map_or(0, |(sequence, _)| *sequence);
        Ok(left.into_iter().map(|(_, head)| head).collect())
    }

    pub fn taken(&mut self, head: u16) -> Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        self.store(entry(head) + SEQUENCE_AT, self.sequence)?;
        self.store(entry(head), 1u8)
    }

    /// Comes before the guest can see the completion.
    pub fn completing(&self, head: u16) -> Result<()> {
        self.store(LAST_HEAD_AT, head)
    }

    /// Comes after the guest can see the completion.
    pub fn completed(&self, head: u16, used_index: u16) -> Result<()> {
        self.store(entry(head), 0u8)?;
        self.store(USED_INDEX_AT, used_index)
    }
}
