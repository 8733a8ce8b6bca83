//! Ages a store on a simulated drive, compacts it, and prints counts and simulated times. They are the same on any
//! machine. The store and the throttle are the server's; scrubs and rebuilds are their requests to the store.
//!
//! `cargo run --release -p cairn-cs --example aging [MIB_TO_AGE [GIB_TO_OPEN]]`

mod drive;
mod rig;

use cairn_cs::core::Throttle;
use cairn_env::Buf;
use cairn_stdx::Rng;
use cairn_store::aged::{AgedStore, CHUNK_LEAVES, VERSION, VOLUME};
use cairn_store::*;
use cairn_types::*;
use drive::{Drive, HARD_DISK, Model, SSD};
use rig::Rig;

const CONFIG: StoreConfig = StoreConfig { cluster: ClusterId([1; 16]), store_uuid: [2; 16] };
const LEAF: u64 = LEAF_BLOCKS as u64;
const CHUNK_BLOCKS: u64 = CHUNK_LEAVES * LEAF;
/// What fills the rebuild window of an idle server: eight chunks, each with four reads of 512 KiB.
const REBUILDS: u64 = 8;
const REBUILD_READS: u64 = 4;
const REBUILD_BLOCKS: u32 = 128;
const CLIENT_REQUESTS: usize = 100_000;

/// The chunk of a block of the volume, and its number there.
fn place_of(block: u64) -> (ChunkId, u32) {
    (ChunkId(1 + block / CHUNK_BLOCKS), (block % CHUNK_BLOCKS) as u32)
}

fn read(block: u64, block_count: u32) -> StoreRequest {
    let (chunk, first_block) = place_of(block);
    StoreRequest::Read { chunk, first_block, block_count }
}

fn write(block: u64, block_count: u32) -> StoreRequest {
    let (chunk, first_block) = place_of(block);
    StoreRequest::Write {
        chunk,
        version: VERSION,
        epoch: Epoch(1),
        sequence: Sequence(0),
        first_block,
        checksums: vec![ZERO_BLOCK_CHECKSUM; block_count as usize].into(),
        data: Buf::zeroed(block_count as usize * BLOCK_SIZE),
        durable: false,
        copied: false,
    }
}

/// A rebuild lists blocks before it reads them, which the store does for 16 leaves at a time.
fn rebuild_requests(block: u64) -> impl Iterator<Item = StoreRequest> {
    let (chunk, from_block) = place_of(block);
    let list = StoreRequest::ChangedSince { chunk, version: ChunkVersion(0), from_block, limit: u32::MAX };
    block.is_multiple_of(16 * LEAF).then_some(list).into_iter().chain([read(block, REBUILD_BLOCKS)])
}

struct Trial {
    rig: Rig,
    model: Model,
    blocks: u64,
    rng: Rng,
}

impl Trial {
    /// A store that was filled to 80 % in order.
    fn new(model: Model, size: u64, options: StoreOptions) -> Self {
        let mut drive = Drive::new(model);
        for op in format(&CONFIG, size).expect("the size suits a store") {
            drive.run(op);
        }
        let mut rig = Rig::new(drive, size, options);
        let blocks = ((rig.store.stats().capacity_bytes * 4 / 5) >> 20) * LEAF;
        for index in 0..blocks.div_ceil(CHUNK_BLOCKS) {
            rig.call(StoreRequest::CreateChunk {
                chunk: ChunkId(1 + index),
                volume: VOLUME,
                layer: LayerId(1),
                index,
                block_count: CHUNK_BLOCKS as u32,
                version: VERSION,
                tag: Vec::new(),
            });
        }
        for leaf in 0..blocks / LEAF {
            rig.call(write(leaf * LEAF, LEAF_BLOCKS));
        }
        Self { rig, model, blocks, rng: Rng::new(1) }
    }

    fn age(&mut self) {
        let mut writes = 0..2 * self.blocks;
        self.rig.run(1, 32, |_| writes.next().map(|_| write(self.rng.below(self.blocks), 1)));
    }

    /// Random writes to the first `blocks`, 32 at a time and at most 1,000 a second, with the store's upkeep. Returns
    /// the writes a second.
    fn write_for(&mut self, time: Duration, blocks: u64) -> u64 {
        let pause = Duration::from_millis(1);
        let rig = &mut self.rig;
        let end = rig.now + time;
        let mut next_at = rig.now;
        let mut in_flight = 0;
        let mut answered = 0;
        while rig.now < end || in_flight > 0 || rig.store.is_returning() {
            while in_flight < 32 && next_at <= rig.now && rig.now < end {
                rig.store.submit(0, write(self.rng.below(blocks), 1), &mut rig.out);
                in_flight += 1;
                next_at = (next_at + pause).max(rig.now);
            }
            rig.store.keep_order(rig.now, rig.now < end, &mut rig.out);
            let next_write = (in_flight < 32 && rig.now < end).then_some(next_at);
            rig.step(rig.store.keep_order_at().into_iter().chain(next_write).min());
            for (_, answer) in rig.out.done.drain(..) {
                answer.expect("a write succeeds");
                in_flight -= 1;
                answered += 1;
            }
        }
        while rig.step(None) {}
        answered / time.as_secs()
    }

    /// The burst goes to `percent` of the data. A real one displaces less than 1 % of a large disk.
    fn report_sustained_writes(&mut self, percent: u64) {
        let burst = (10, "burst", self.blocks * percent / 100);
        for (minutes, state, blocks) in [burst, (120, "next two hours", self.blocks), (60, "third hour", self.blocks)] {
            let moved_before = self.rig.store.stats().compacted_bytes;
            let rate = self.write_for(Duration::from_secs(60 * minutes), blocks);
            let stats = self.rig.store.stats();
            println!(
                "  {state}: {rate} of 1000 offered writes a second, {} moved, {} displaced, estimate {:?}",
                format_size(stats.compacted_bytes - moved_before),
                stats.displaced_writes,
                self.rig.store.rebuild_time()
            );
        }
        self.report("under sustained writes");
    }

    fn compact(&mut self) {
        let began = self.rig.now;
        while !matches!(self.rig.call(StoreRequest::Compact), StoreReply::Compacted { is_idle: true, .. }) {}
        let moved = self.rig.store.stats().compacted_bytes as f64 / (self.blocks * BLOCK_SIZE_U64) as f64;
        let rate = self.rate(self.rig.now.saturating_since(began));
        println!("  one pass moves the data {moved:.2} times, and orders {rate:.1} MB/s without a throttle");
    }

    /// MB/s of going through all data in this time.
    fn rate(&self, time: Duration) -> f64 {
        (self.blocks * BLOCK_SIZE_U64) as f64 / time.as_micros() as f64
    }

    /// The mean and the most of the device requests for 1 MiB, over the first `count` leaves.
    fn requests(&mut self, count: u64, request: fn(u64, u32) -> StoreRequest) -> String {
        let mut counts = Vec::new();
        for leaf in 0..count {
            let before = self.rig.main.reads + self.rig.main.writes;
            self.rig.call(request(leaf * LEAF, LEAF_BLOCKS));
            counts.push(self.rig.main.reads + self.rig.main.writes - before);
        }
        let mean = counts.iter().sum::<u64>() as f64 / count as f64;
        format!("{mean:.1} (at most {})", counts.iter().max().expect("there are leaves"))
    }

    fn percent(&self, time: Duration) -> f64 {
        100.0 * self.rate(time) / self.model.bytes_per_us as f64
    }

    fn scrub_in_disk_order(&mut self) -> f64 {
        self.rig.restart();
        self.rig.out.notices.clear();
        let began = self.rig.now;
        let mut reply = self.rig.call(StoreRequest::ScrubDisk { begins_pass: true });
        while !matches!(reply, StoreReply::Scrubbed { has_ended: true, .. }) {
            reply = self.rig.call(StoreRequest::ScrubDisk { begins_pass: false });
        }
        assert_eq!(self.rig.out.notices, []);
        self.percent(self.rig.now.saturating_since(began))
    }

    /// What a rebuild would reach if it read `leaf_count` leaves at a time in the disk's order.
    fn sorted_rebuild(&mut self, leaf_count: u64) -> f64 {
        let mut places = Vec::new();
        for first in (0..leaf_count * LEAF).step_by(LEAF as usize) {
            let (chunk, first_block) = place_of(first);
            if let StoreReply::Located(found) = self.rig.call(StoreRequest::Locate { chunk, first_block }) {
                places.extend(found.iter().map(|location| location.slot).zip(first..));
            }
        }
        places.sort_unstable();
        let mut reads = places.iter().map(|(_, block)| read(*block, 1));
        let time = self.rig.run(1, 32, |_| reads.next());
        self.percent(time) * places.len() as f64 / self.blocks as f64
    }

    fn report_disk_order(&mut self) {
        let scrub = self.scrub_in_disk_order();
        let [window, chunk] = [16, CHUNK_LEAVES].map(|leaf_count| self.sorted_rebuild(leaf_count));
        println!("  in the disk's order: scrub at {scrub:.1} %, 16 MiB at {window:.1} %, a chunk at {chunk:.1} %");
    }

    fn report(&mut self, state: &str) {
        self.rig.restart();
        let mut steps = (0..self.blocks).step_by(LEAF as usize).map(place_of);
        let verify = |(chunk, from_block)| StoreRequest::Verify { chunk, from_block, limit: LEAF_BLOCKS };
        let scrub = self.rig.run(1, 1, |_| steps.next().map(verify));
        self.rig.restart();
        let of_stream = |stream| {
            let starts = (0..self.blocks).step_by(REBUILD_BLOCKS as usize);
            starts.filter(move |block| block / CHUNK_BLOCKS % REBUILDS == stream).flat_map(rebuild_requests)
        };
        let mut streams: Vec<_> = (0..REBUILDS).map(of_stream).collect();
        let next = |stream: u64| streams[stream as usize].next();
        let rebuild = self.rig.run(REBUILDS, REBUILD_READS, next);
        let [scrub, rebuild] = [scrub, rebuild].map(|time| self.percent(time));
        let reads = self.requests(self.blocks / LEAF, read);
        // Too few to start a checkpoint.
        let writes = self.requests(self.blocks / LEAF / 32, write);
        println!(
            "  {state}: 1 MiB takes {reads} reads and {writes} writes; scrub at {scrub:.1} %, rebuild at \
             {rebuild:.1} % of the sequential rate"
        );
    }

    /// The p99 of random 4 KiB requests, 30 % of them writes, that arrive `pause_us` apart on average. Compaction has
    /// no budget here, so only the clients hold it back.
    fn client_p99(&mut self, pause_us: u64, compacts: bool) -> Duration {
        const COMPACTION: u64 = 0;
        let rig = &mut self.rig;
        let mut throttle = Throttle::new(rig.store.options().is_rotational);
        let mut latencies = Vec::new();
        let mut arrival = rig.now;
        let mut sent = 0;
        loop {
            if sent < CLIENT_REQUESTS && arrival <= rig.now {
                let block = self.rng.below(self.blocks);
                let request = if self.rng.chance(3, 10) { write(block, 1) } else { read(block, 1) };
                rig.store.submit(arrival.0, request, &mut rig.out);
                arrival = arrival + Duration::from_micros(1 + self.rng.below(2 * pause_us));
                sent += 1;
            }
            let mut step_at = throttle.step_at().filter(|_| compacts && sent < CLIENT_REQUESTS);
            if step_at.take_if(|at| *at <= rig.now).is_some() {
                throttle.begin(rig.now);
                rig.store.submit(COMPACTION, StoreRequest::Compact, &mut rig.out);
            }
            if !rig.step((sent < CLIENT_REQUESTS).then(|| step_at.map_or(arrival, |at| at.min(arrival)))) {
                break;
            }
            for (token, answer) in rig.out.done.drain(..) {
                answer.expect("a request succeeds");
                if token == COMPACTION {
                    throttle.end(rig.now);
                } else {
                    throttle.answered(rig.now, Instant(token));
                    latencies.push(rig.now.saturating_since(Instant(token)));
                }
            }
        }
        latencies.sort_unstable();
        latencies[CLIENT_REQUESTS * 99 / 100]
    }

    fn report_latency(&mut self) {
        for load_percent in [10, 50] {
            let pause_us = (self.model.seek_us + self.model.request_us) * 100 / load_percent;
            let usual = self.client_p99(pause_us, false);
            let before = self.rig.store.stats().compacted_bytes;
            let compacting = self.client_p99(pause_us, true);
            let moved = format_size(self.rig.store.stats().compacted_bytes - before);
            println!("  at {load_percent} % load, the p99 is {usual:?} alone, and {compacting:?} while {moved} move");
        }
    }
}

fn with_copy(size: u64) -> StoreOptions {
    StoreOptions { index_copy_bytes: index_copy_size(size), ..StoreOptions::default() }
}

fn report_opening(name: &str, size: u64, options: StoreOptions) {
    const LEAVES: u64 = 1000;
    let mut drive = Drive::new(HARD_DISK);
    AgedStore::new(size).write(&CONFIG, &|leaf| leaf < LEAVES, &mut |offset, page| drive.put(offset, page));
    let mut rig = Rig::new(drive, size, options);
    for leaf in 0..LEAVES {
        rig.call(write(leaf * LEAF, 1));
        rig.call(StoreRequest::Flush);
    }
    let after_kill = rig.reopen();
    let after_stop = rig.restart();
    let before = rig.main.reads;
    for leaf in 0..LEAVES {
        rig.call(read(leaf * LEAF + 1, 1));
    }
    let cold_reads = (rig.main.reads - before) as f64 / LEAVES as f64;
    // Just too few to start a checkpoint.
    for group in 0..8000 {
        rig.call(write(group % LEAVES * LEAF, 8));
    }
    rig.call(StoreRequest::Flush);
    rig.call(write(0, 1));
    let with_full_log = rig.reopen();
    println!(
        "{name}, {}: opening reads it {after_stop} times after a stop, and {after_kill} after a kill with {LEAVES} \
         groups in the log, {with_full_log} with a full log; a cold 4 KiB read {cold_reads:.2} times",
        format_size(size),
    );
}

/// In a generated store the leaves are scattered too, as on a large disk. The first pass fills the copy of the index.
fn report_scattered_index(name: &str, size: u64, options: StoreOptions) {
    let mut drive = Drive::new(HARD_DISK);
    let plan = AgedStore::new(size);
    plan.write(&CONFIG, &|_| true, &mut |offset, page| drive.put(offset, page));
    let mut rig = Rig::new(drive, size, options);
    let leaf_count = plan.chunk_count() * CHUNK_LEAVES;
    let mut time = Duration::ZERO;
    for _ in 0..2 {
        rig.restart();
        let mut steps = 0..leaf_count + plan.chunk_count();
        time = rig.run(1, 1, |_| steps.next().map(|step| StoreRequest::ScrubDisk { begins_pass: step == 0 }));
    }
    println!("{name}: with scattered leaves, counting takes {:?} for each MiB", time / leaf_count as u32);
}

fn main() {
    let argument = |index| std::env::args().nth(index).map(|text| text.parse::<u64>().expect("a whole number"));
    let size = argument(1).unwrap_or(1024) << 20;
    for percent in [1, 100] {
        for (name, options) in [("hard disk", StoreOptions::default()), ("hard disk with an SSD", with_copy(size))] {
            println!("{name} whose blocks return home, {}, with a burst on {percent} %", format_size(size));
            let options = StoreOptions { keeps_homes: true, ..options };
            Trial::new(HARD_DISK, size, options).report_sustained_writes(percent);
        }
    }
    for (name, model, options) in [
        ("SSD", SSD, StoreOptions::default().for_solid_state(size)),
        ("hard disk", HARD_DISK, StoreOptions::default()),
        ("hard disk with an SSD", HARD_DISK, with_copy(size)),
    ] {
        println!("{name}, {}", format_size(size));
        let mut trial = Trial::new(model, size, options);
        trial.report("fresh");
        trial.age();
        trial.report_disk_order();
        trial.report("aged");
        trial.compact();
        trial.report("compacted");
        trial.age();
        trial.report_latency();
    }
    report_scattered_index("hard disk", size, StoreOptions::default());
    report_scattered_index("hard disk with an SSD", size, with_copy(size));
    let size = argument(2).unwrap_or(1024) << 30;
    report_opening("hard disk", size, StoreOptions::default());
    report_opening("hard disk with an SSD", size, with_copy(size));
}
