//! A sparse device of any size, in a file that holds only its blocks that are not zeros, in the order of their writes.
//!
//! A file with real holes would get a million extents, and the file system would take minutes to write them.

use cairn_env::{Buf, BufMut};
use cairn_stdx::FixedMap;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use std::fs::File;
use std::io::Result;
use std::os::unix::fs::FileExt;

/// New blocks are appended to the file in runs of this size.
const APPEND_BYTES: usize = 1 << 20;

pub struct SparseDevice {
    pub size: u64,
    file: File,
    /// For each block of the device that is not zeros, its offset in the file.
    offsets: FixedMap<u64, u64>,
    file_size: u64,
    /// What follows the end of the file.
    appended: Vec<u8>,
}

impl SparseDevice {
    /// The file must be empty.
    pub fn new(file: File, size: u64) -> Self {
        Self { size, file, offsets: FixedMap::default(), file_size: 0, appended: Vec::with_capacity(APPEND_BYTES) }
    }

    /// What its table takes of the process's memory.
    pub fn memory_bytes(&self) -> u64 {
        (self.offsets.len() * size_of::<(u64, u64)>()) as u64
    }

    pub fn read(&self, offset: u64, len: u32) -> Result<Buf> {
        let mut buf = BufMut::recycled(len as usize);
        for (block, out) in (offset / BLOCK_SIZE_U64..).zip(buf.chunks_exact_mut(BLOCK_SIZE)) {
            match self.offsets.get(&block) {
                None => out.copy_from_slice(&[0; BLOCK_SIZE]),
                Some(at) if *at < self.file_size => self.file.read_exact_at(out, *at)?,
                Some(at) => out.copy_from_slice(&self.appended[(at - self.file_size) as usize..][..BLOCK_SIZE]),
            }
        }
        Ok(buf.freeze())
    }

    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        for (block, bytes) in (offset / BLOCK_SIZE_U64..).zip(data.chunks_exact(BLOCK_SIZE)) {
            if bytes == [0; BLOCK_SIZE] {
                self.offsets.remove(&block);
                continue;
            }
            self.offsets.insert(block, self.file_size + self.appended.len() as u64);
            self.appended.extend_from_slice(bytes);
            if self.appended.len() == APPEND_BYTES {
                self.file.write_all_at(&self.appended, self.file_size)?;
                self.file_size += APPEND_BYTES as u64;
                self.appended.clear();
            }
        }
        Ok(())
    }
}
