//! The stub under each chunk store: a disk in memory that answers at once.

use cairn_env::{Buf, BufMut, DiskDone, DiskOp, DiskRequest};
use cairn_stdx::FixedMap;
use cairn_store::{Store, StoreOptions};

/// The replicas hold no data, so this is enough for their records and the log.
pub const DISK_SIZE: u64 = 32 << 20;
const BLOCK: usize = 4096;

/// Keeps each block without its trailing zeros.
#[derive(Default)]
pub struct MemoryDisk {
    blocks: FixedMap<u64, Box<[u8]>>,
}

impl MemoryDisk {
    pub fn run(&mut self, request: DiskRequest) -> DiskDone {
        DiskDone { io: request.io, result: Ok(self.apply(request.op)) }
    }

    pub fn apply(&mut self, op: DiskOp) -> Buf {
        match op {
            DiskOp::Read { offset, len } => {
                let mut data = BufMut::zeroed(len as usize);
                for (block, number) in data.chunks_mut(BLOCK).zip(offset / BLOCK as u64..) {
                    if let Some(kept) = self.blocks.get(&number) {
                        block[..kept.len()].copy_from_slice(kept);
                    }
                }
                return data.freeze();
            }
            DiskOp::Write { offset, bufs } => {
                for (block, number) in bufs.iter().flat_map(|buf| buf.chunks(BLOCK)).zip(offset / BLOCK as u64..) {
                    self.blocks.insert(number, without_trailing_zeros(block).into());
                }
            }
            DiskOp::Flush => {}
        }
        Buf::default()
    }
}

fn without_trailing_zeros(mut block: &[u8]) -> &[u8] {
    while let Some(rest) = block.strip_suffix(&[0; 128]) {
        block = rest;
    }
    block
}

/// A store for such a disk, not started yet.
pub fn store() -> Store {
    Store::new(DISK_SIZE, StoreOptions { chain_groups_max: 512, ..StoreOptions::default() })
}
