//! Counts what random 4 KiB writes cost over whole rounds of the sweep, on a disk of 15 TB that is 80 % full:
//! `cargo run --release -p cairn-store --example sweep [DIVISOR [MEMORY_MIB [FORMAT]]]`.
//!
//! The index of that disk takes 47 GB, and a round has over 40 million writes. So the size, the memory, the intervals
//! between checkpoints and the unsettled tail are all divided by `DIVISOR`. The default of 64 takes 5 GiB of memory.
//! The fixed pages of a checkpoint are not divided, so a larger divisor writes more. Figures: `docs/performance.md`.

use cairn_env::{Buf, BufMut, DiskDone, DiskOp, DiskRequest};
use cairn_stdx::{FixedMap, Rng};
use cairn_store::aged::{AgedStore, CHUNK_LEAVES, VERSION, VOLUME};
use cairn_store::{
    LEAF_BLOCKS, Notice, Store, StoreConfig, StoreOptions, StoreOutput, StoreRequest, ZERO_BLOCK_CHECKSUM,
};
use cairn_types::{BLOCK_SIZE, ChunkId, ClusterId, Epoch, Sequence};
use std::collections::VecDeque;

const FULL_SIZE: u64 = 15_000_000_000_000;
/// What a server's program takes of its memory limit.
const PROGRAM_MIB: u64 = 64;
const DEPTH: u64 = 32;
const COMPLETIONS_PER_STEP_MAX: usize = 32;
/// A chunk server flushes by itself after this many writes, and then they are settled.
const UNSETTLED_WRITES_MAX: u64 = 8192;
/// A chunk server compacts at most one byte for this many that its clients write.
const COMPACTION_RATIO: u64 = 16;
/// The first round also fills the logs, so it writes less than the others.
const ROUNDS: u64 = 4;
const WRITE_TOKEN: u64 = 1;
const COMPACTION_TOKEN: u64 = 2;
const OTHER_TOKEN: u64 = 3;

/// Keeps the blocks that are not zeros, by their offsets.
#[derive(Default)]
struct Device {
    blocks: FixedMap<u64, Box<[u8]>>,
    read_count: u64,
    written_blocks: u64,
}

impl Device {
    fn put(&mut self, offset: u64, block: &[u8]) {
        if block == [0; BLOCK_SIZE] {
            self.blocks.remove(&offset);
        } else {
            self.blocks.insert(offset, block.into());
        }
    }

    fn execute(&mut self, op: DiskOp) -> Buf {
        match op {
            DiskOp::Read { offset, len } => {
                self.read_count += 1;
                let mut buf = BufMut::recycled(len as usize);
                for (offset, out) in (offset..).step_by(BLOCK_SIZE).zip(buf.chunks_exact_mut(BLOCK_SIZE)) {
                    out.copy_from_slice(self.blocks.get(&offset).map_or(&[0; BLOCK_SIZE], |block| block));
                }
                return buf.freeze();
            }
            DiskOp::Write { offset, bufs } => {
                let blocks = bufs.iter().flat_map(|buf| buf.chunks_exact(BLOCK_SIZE));
                for (offset, block) in (offset..).step_by(BLOCK_SIZE).zip(blocks) {
                    self.written_blocks += 1;
                    self.put(offset, block);
                }
            }
            DiskOp::Flush => {}
        }
        Buf::default()
    }
}

struct Bench {
    store: Store,
    device: Device,
    out: StoreOutput,
    queue: VecDeque<DiskRequest>,
    rng: Rng,
    zeros: Buf,
    submitted: u64,
    answered: u64,
    /// Writes that had to wait for a leaf, or for a page of the chunk table.
    waited: u64,
    is_compacting: bool,
}

impl Bench {
    fn open(device: Device, divisor: u64, memory_mib: u64) -> Self {
        let full = StoreOptions::default().for_solid_state(FULL_SIZE);
        let options = StoreOptions {
            cache_bytes: full.cache_bytes / divisor,
            dirty_leaves_max: full.dirty_leaves_max / divisor,
            chain_groups_max: full.chain_groups_max / divisor,
            chain_blocks_max: full.chain_blocks_max / divisor,
            deltas_max: full.deltas_max / divisor,
            ..full
        };
        let mut bench = Self {
            store: Store::new(FULL_SIZE / divisor, options),
            device: Device { blocks: device.blocks, ..Device::default() },
            out: StoreOutput::default(),
            queue: VecDeque::new(),
            rng: Rng::new(1),
            zeros: Buf::zeroed(BLOCK_SIZE),
            submitted: 0,
            answered: 0,
            waited: 0,
            is_compacting: false,
        };
        let start_ns = cpu_ns();
        bench.store.set_memory(((memory_mib - PROGRAM_MIB) << 20) / divisor);
        bench.store.start(&mut bench.out);
        while bench.out.opened.is_none() {
            bench.step();
        }
        assert!(matches!(bench.out.opened, Some(Ok(_))), "{:?}", bench.out.opened);
        let cpu_ms = (cpu_ns() - start_ns) / 1_000_000;
        let deltas = bench.store.stats().deltas;
        println!("opening with {deltas} deltas: {} reads, {cpu_ms} ms of CPU", bench.device.read_count);
        bench
    }

    fn step(&mut self) {
        self.store.turn(&mut self.out);
        self.queue.extend(self.out.disk.drain(..));
        for request in self.queue.drain(..self.queue.len().min(COMPLETIONS_PER_STEP_MAX)) {
            let result = Ok(self.device.execute(request.op));
            self.store.disk_done(DiskDone { io: request.io, result }, &mut self.out);
        }
        for (token, answer) in self.out.done.drain(..) {
            answer.expect("no request fails");
            self.answered += u64::from(token == WRITE_TOKEN);
            self.is_compacting &= token != COMPACTION_TOKEN;
        }
        self.out.notices.retain(|notice| !matches!(notice, Notice::FormatChanged { .. }));
        assert_eq!(self.out.notices, []);
    }

    fn submit_load(&mut self, divisor: u64) {
        let before = self.store.stats();
        while self.submitted < self.answered + DEPTH {
            if self.submitted.is_multiple_of(UNSETTLED_WRITES_MAX / divisor) {
                let sequence = Sequence(self.answered);
                for request in [StoreRequest::Flush, StoreRequest::Settle { volume: VOLUME, epoch: Epoch(1), sequence }]
                {
                    self.store.submit(OTHER_TOKEN, request, &mut self.out);
                }
            }
            self.submitted += 1;
            let write = StoreRequest::Write {
                chunk: ChunkId(1 + self.rng.below(before.chunks)),
                version: VERSION,
                epoch: Epoch(1),
                sequence: Sequence(self.submitted),
                first_block: self.rng.below(CHUNK_LEAVES * u64::from(LEAF_BLOCKS)) as u32,
                checksums: vec![ZERO_BLOCK_CHECKSUM].into(),
                data: self.zeros.clone(),
                durable: false,
                copied: false,
            };
            self.store.submit(WRITE_TOKEN, write, &mut self.out);
        }
        let after = self.store.stats();
        self.waited += after.leaf_misses + after.page_misses - before.leaf_misses - before.page_misses;
        if !self.is_compacting && after.compacted_bytes < self.answered * BLOCK_SIZE as u64 / COMPACTION_RATIO {
            self.is_compacting = true;
            self.store.submit(COMPACTION_TOKEN, StoreRequest::Compact, &mut self.out);
        }
    }

    /// Writes until `has_ended`, and prints what each write has cost.
    fn measure(&mut self, name: &str, divisor: u64, has_ended: &dyn Fn(&Self) -> bool) {
        let answered_before = self.answered;
        let compacted_before = self.store.stats().compacted_bytes;
        self.device.read_count = 0;
        self.device.written_blocks = 0;
        self.waited = 0;
        while !has_ended(self) {
            self.submit_load(divisor);
            self.step();
        }
        let writes = self.answered - answered_before;
        let each = |total: u64| total as f64 / writes as f64;
        println!(
            "{name}: {writes} writes, of which {} waited for the index; {:.3} bytes written for each byte, of which \
             {:.3} were moved by compaction; {:.2} device reads for each write",
            self.waited,
            each(self.device.written_blocks),
            each((self.store.stats().compacted_bytes - compacted_before) / BLOCK_SIZE as u64),
            each(self.device.read_count),
        );
    }
}

fn cpu_ns() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux with scheduler statistics");
    text.split(' ').next().and_then(|word| word.parse().ok()).expect("the first field is a number")
}

fn argument(position: usize, default: u64) -> u64 {
    std::env::args().nth(position).map_or(default, |text| text.parse().expect("the arguments are numbers"))
}

fn main() {
    let divisor = argument(1, 64);
    let memory_mib = argument(2, 3072);
    let format = argument(3, 2);
    println!("1/{divisor} of 15 TB and of a memory limit of {memory_mib} MiB, format {format}");
    let mut device = Device::default();
    let config = StoreConfig { cluster: ClusterId([1; 16]), store_uuid: [2; 16] };
    AgedStore::new(FULL_SIZE / divisor).write(&config, &|_| true, &mut |offset, block| device.put(offset, block));
    let mut bench = Bench::open(device, divisor, memory_mib);
    if format == 1 {
        bench.measure("warming up", divisor, &|bench| bench.store.stats().generation == 5);
        bench.measure("20 checkpoints", divisor, &|bench| bench.store.stats().generation == 25);
    } else {
        bench.store.upgrade_format();
        for round in 1..=ROUNDS {
            bench.measure(&format!("round {round}"), divisor, &|bench| bench.store.stats().sweep_rounds == round);
        }
    }
    Bench::open(bench.device, divisor, memory_mib);
}
