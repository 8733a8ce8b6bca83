//! The stores of the suite, and the loads on them.

use super::device::SparseDevice;
use super::driver::{Cost, Counts, Driver, EPOCH};
use crate::cpu::peak_rss_bytes;
use cairn_env::{Buf, DiskOp};
use cairn_stdx::Rng;
use cairn_store::aged::{AgedStore, CHUNK_LEAVES, VERSION, VOLUME};
use cairn_store::{LEAF_BLOCKS, StoreConfig, StoreOptions, StoreRequest, ZERO_BLOCK_CHECKSUM};
use cairn_types::{BLOCK_SIZE, ChunkId, ClusterId, LayerId, Sequence};
use std::fs::File;
use std::io::{Error, Result};

const CONFIG: StoreConfig = StoreConfig { cluster: ClusterId([1; 16]), store_uuid: [2; 16] };
/// A store that is really aged has each block overwritten this many times, on average.
const AGING_PASSES: u64 = 2;

/// Random requests, each within one leaf of the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    pub name: &'static str,
    pub is_write: bool,
    pub blocks: u32,
    pub depth: u64,
    pub count: u64,
}

pub const SMALL_READS: Load = Load { name: "4 KiB read", is_write: false, blocks: 1, depth: 32, count: 20_000 };
const LARGE_READS: Load = Load { name: "1 MiB read", is_write: false, blocks: LEAF_BLOCKS, depth: 1, count: 100 };
/// Enough for the largest store to end two checkpoints, and to leave a long chain for the crash.
pub const SMALL_WRITES: Load = Load { name: "4 KiB write", is_write: true, blocks: 1, depth: 32, count: 620_000 };
const SINGLE_WRITES: Load = Load { name: "4 KiB write, depth 1", is_write: true, blocks: 1, depth: 1, count: 5000 };
const LARGE_WRITES: Load = Load { name: "1 MiB write", is_write: true, blocks: LEAF_BLOCKS, depth: 1, count: 100 };
const LOADS: [Load; 5] = [SMALL_READS, LARGE_READS, SINGLE_WRITES, LARGE_WRITES, SMALL_WRITES];

/// How a store gets its age, and what is in memory when the loads begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It is filled and overwritten through the store.
    Overwritten,
    /// It is generated, and each leaf is read once.
    Warm,
    /// It is generated, and its index is larger than the memory. The loads use this many chunks.
    Cold { chunks: u64 },
}

#[derive(Clone, Copy, Debug)]
pub struct Scene {
    pub name: &'static str,
    pub size: u64,
    /// The store's share of the server's limit.
    pub memory_bytes: u64,
    pub kind: Kind,
    /// Of the requests of each load.
    pub percent: u64,
}

#[derive(Debug)]
pub struct Measured {
    pub open: Counts,
    /// Peak memory of this process, less that of the device, until the store was open.
    pub open_peak_bytes: u64,
    pub memory_bytes_min: u64,
    pub loads: Vec<(Load, Cost)>,
    /// Peak memory of this process, less that of the device, until the loads had ended.
    pub load_peak_bytes: u64,
    pub open_after_crash: Counts,
}

impl Scene {
    /// Makes the store in an empty file, and measures it.
    pub fn measure(&self, file: File) -> Result<Measured> {
        let device = &mut SparseDevice::new(file, self.size);
        let leaf_count = if self.kind == Kind::Overwritten { self.overwrite(device)? } else { self.generate(device)? };
        let device_bytes = device.memory_bytes();
        let (mut driver, open) = self.open(device)?;
        let open_peak_bytes = peak_rss_bytes(std::process::id()).saturating_sub(device_bytes);
        let memory_bytes_min = driver.store.stats().memory_bytes_min;
        driver.upgrade_format()?;
        if !matches!(self.kind, Kind::Cold { .. }) {
            run(&mut driver, Load { count: leaf_count, ..SMALL_READS }, &mut (0..leaf_count))?;
        }
        let mut loads = Vec::new();
        for load in LOADS {
            let scaled = self.scaled(load);
            loads.push((load, run(&mut driver, scaled, &mut random_leaves(scaled, leaf_count))?));
        }
        drop(driver);
        let load_peak_bytes = peak_rss_bytes(std::process::id()).saturating_sub(device.memory_bytes());
        let (_, open_after_crash) = self.open(device)?;
        Ok(Measured { open, open_peak_bytes, memory_bytes_min, loads, load_peak_bytes, open_after_crash })
    }

    fn open<'a>(&self, device: &'a mut SparseDevice) -> Result<(Driver<'a>, Counts)> {
        Driver::open(device, StoreOptions::default().for_solid_state(self.size), self.memory_bytes)
    }

    fn scaled(&self, load: Load) -> Load {
        Load { count: load.count * self.percent / 100, ..load }
    }

    /// Returns how many leaves the loads may use.
    fn generate(&self, device: &mut SparseDevice) -> Result<u64> {
        let plan = AgedStore::new(self.size);
        let mut is_used = vec![true; (plan.chunk_count() * CHUNK_LEAVES) as usize];
        if let Kind::Cold { chunks } = self.kind {
            is_used = vec![false; is_used.len().min((chunks * CHUNK_LEAVES) as usize)];
            for load in LOADS {
                for leaf in random_leaves(self.scaled(load), is_used.len() as u64) {
                    is_used[leaf as usize] = true;
                }
            }
        }
        let mut outcome = Ok(());
        plan.write(&CONFIG, &|leaf| is_used.get(leaf as usize) == Some(&true), &mut |offset, bytes| {
            if outcome.is_ok() {
                outcome = device.write(offset, bytes);
            }
        });
        outcome.map(|()| is_used.len() as u64)
    }

    /// Returns how many leaves the loads may use.
    fn overwrite(&self, device: &mut SparseDevice) -> Result<u64> {
        for op in cairn_store::format(&CONFIG, self.size).map_err(Error::other)? {
            if let DiskOp::Write { offset, bufs } = op {
                device.write(offset, &bufs[0])?;
            }
        }
        let (mut driver, _) = self.open(device)?;
        let leaf_count = self.size / 5 * 4 / (u64::from(LEAF_BLOCKS) * BLOCK_SIZE as u64);
        for index in 0..leaf_count.div_ceil(CHUNK_LEAVES) {
            driver.run(1, 1, &mut || StoreRequest::CreateChunk {
                chunk: ChunkId(index + 1),
                volume: VOLUME,
                layer: LayerId(1),
                index,
                block_count: CHUNK_LEAVES as u32 * LEAF_BLOCKS,
                version: VERSION,
                tag: Vec::new(),
            })?;
        }
        run(&mut driver, Load { count: leaf_count, ..LARGE_WRITES }, &mut (0..leaf_count))?;
        let aging = Load { count: AGING_PASSES * leaf_count * u64::from(LEAF_BLOCKS), ..SMALL_WRITES };
        run(&mut driver, aging, &mut random_leaves(aging, leaf_count))?;
        driver.run(1, 1, &mut || StoreRequest::Checkpoint)?;
        Ok(leaf_count)
    }
}

/// The leaves of a load's requests: the same at each call, so that only those have to be generated.
fn random_leaves(load: Load, leaf_count: u64) -> impl Iterator<Item = u64> {
    let mut rng = Rng::new(cairn_stdx::checksum::crc64(load.name.as_bytes()) ^ load.count);
    (0..load.count).map(move |_| rng.below(leaf_count))
}

fn run(driver: &mut Driver<'_>, load: Load, leaves: &mut dyn Iterator<Item = u64>) -> Result<Cost> {
    let zeros = Buf::zeroed(load.blocks as usize * BLOCK_SIZE);
    let mut rng = Rng::new(load.count);
    driver.run(load.count, load.depth, &mut || {
        let leaf = leaves.next().expect("there is a leaf for each request");
        let chunk = ChunkId(1 + leaf / CHUNK_LEAVES);
        let place = rng.below(u64::from(LEAF_BLOCKS / load.blocks)) as u32 * load.blocks;
        let first_block = (leaf % CHUNK_LEAVES) as u32 * LEAF_BLOCKS + place;
        if !load.is_write {
            return StoreRequest::Read { chunk, first_block, block_count: load.blocks };
        }
        StoreRequest::Write {
            chunk,
            version: VERSION,
            epoch: EPOCH,
            sequence: Sequence(0),
            first_block,
            checksums: vec![ZERO_BLOCK_CHECKSUM; load.blocks as usize].into(),
            data: zeros.clone(),
            durable: false,
            copied: false,
        }
    })
}
