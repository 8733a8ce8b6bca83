//! The journal of a chunk server, damaged: opened, read and drained.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_env::{Buf, DiskOp, DiskRequest, IoId};
use cairn_env_sim::SimDisk;
use cairn_journal::{Blocking, Config, Device, format};
use cairn_stdx::checksum::crc64;

pub const TARGET: Target = Target {
    name: "journal_disk",
    covers: "headers and records of a journal: patches of a good one with checksums corrected",
    entry: "cairn_journal::Journal::open",
    shape: Shape::Bytes,
    bound: Bound { base: 2 << 20, factor: 4, why: "the whole journal is read" },
    run,
    seal: unsealed,
    seeds,
};

const SIZE: u64 = format::SIZE_MIN;
const CONFIG: Config = Config { id: [7; 16], log_size: SIZE, main_size: SIZE, session: 1, writes_back: true };

fn complete(disk: &mut SimDisk, request: DiskRequest) -> cairn_env::DiskDone {
    let io = request.io;
    disk.submit(request);
    disk.complete(io).expect("the disk has no faults")
}

/// Each three bytes are a block, an offset and a value.
fn run(bytes: &[u8]) {
    let mut main = SimDisk::new(SIZE);
    let mut log = SimDisk::new(SIZE);
    let request = |op| DiskRequest { io: IoId(0), op };
    format::create(CONFIG.id, SIZE).into_iter().for_each(|op| drop(complete(&mut log, request(op))));
    let devices = |device, request| complete(if device == Device::Main { &mut main } else { &mut log }, request);
    let mut good = Blocking::open(CONFIG, devices).expect("a new journal opens");
    for block in 0..3 {
        good.run(request(DiskOp::Write { offset: block * 4096, bufs: vec![Buf::zeroed(4096)] }));
        good.run(request(DiskOp::Flush));
    }
    drop(good);
    for patch in bytes.chunks_exact(3) {
        let offset = u64::from(patch[0] % 8) * 4096;
        let mut block = log.peek(offset, 4096).to_vec();
        block[usize::from(patch[1] % 96)] = patch[2];
        let checksum = crc64(&block[16..]);
        block[8..16].copy_from_slice(&checksum.to_le_bytes());
        log.poke(offset, &block);
    }
    measured(bytes.len(), || {
        let devices = |device, request| complete(if device == Device::Main { &mut main } else { &mut log }, request);
        if let Ok(mut journal) = Blocking::open(CONFIG, devices) {
            assert!(journal.run(request(DiskOp::Read { offset: 0, len: SIZE as u32 })).result.is_ok());
            assert_eq!(journal.drain(), Ok(()), "what opens can be copied");
        }
    });
}

fn seeds() -> Seeds {
    vec![seed("target", vec![6, 64, 9]), seed("tail", vec![0, 56, 2, 1, 56, 2])]
}
