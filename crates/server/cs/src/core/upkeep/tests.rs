//! A discard goes past the journal, so it must wait for it.

use super::*;
use crate::{CsConfig, CsCore, CsServer};
use cairn_env::{Buf, DiskOp, DiskRequest, IoId};
use cairn_env_sim::SimDisk;
use cairn_stdx::Rng;
use cairn_stdx::checksum::crc64;
use cairn_store::{Store, StoreConfig, StoreOptions};
use cairn_types::*;
use cairn_wire::{DiskIndex, Effects, Event, Now, Process};

const SIZE: u64 = 16 << 20;
const COPY_SIZE: u64 = 1 << 20;
const MAIN: usize = 0;

struct Rig {
    server: CsServer,
    disks: [SimDisk; 3],
    now: Now,
    out: Effects,
    is_main_stalled: bool,
}

fn formatted(ops: Vec<DiskOp>) -> SimDisk {
    let mut disk = SimDisk::new(SIZE);
    for op in ops {
        disk.submit(DiskRequest { io: IoId(0), op });
        disk.complete(IoId(0)).unwrap().result.unwrap();
    }
    disk
}

impl Rig {
    fn new() -> Self {
        let identity = StoreConfig { cluster: ClusterId([1; 16]), store_uuid: [2; 16] };
        let addr = "127.0.0.1:1".parse().unwrap();
        let config = CsConfig {
            cs: None,
            level: Level::CURRENT,
            cluster: identity.cluster,
            store: identity.store_uuid,
            addr,
            location: Default::default(),
            tier: 0,
            repository: String::new(),
            mds: vec![addr],
            mds_known: Vec::new(),
            durable_always: false,
            scrub_chunks_per_minute: 0,
        };
        let store = Store::new(SIZE, StoreOptions { index_copy_bytes: COPY_SIZE, ..StoreOptions::default() });
        let journal = crate::journal::config([3; 16], SIZE, SIZE);
        let main = formatted(cairn_store::format(&identity, SIZE).unwrap());
        let mut rig = Self {
            server: CsServer::new(CsCore::new(config, store, Rng::new(1)), Some(journal)),
            disks: [main, formatted(cairn_journal::format::create(journal.id, SIZE)), SimDisk::new(COPY_SIZE)],
            now: Now { mono: Instant(1), wall_ns: 1 },
            out: Effects::default(),
            is_main_stalled: false,
        };
        rig.server.step(rig.now, Event::Start, &mut rig.out);
        rig.run();
        rig
    }

    /// Lets four seconds pass.
    fn run(&mut self) {
        for _ in 0..400 {
            self.now.mono = self.now.mono + Duration::from_millis(10);
            self.server.step(self.now, Event::Turn, &mut self.out);
            for (disk, request) in self.out.disk.drain(..) {
                self.disks[usize::from(disk.0)].submit(request);
            }
            for (index, disk) in (0..).zip(&mut self.disks).skip(usize::from(self.is_main_stalled)) {
                while let Some(done) = disk.complete_next(&mut Rng::new(1)) {
                    self.server.step(self.now, Event::Disk(DiskIndex(index), done), &mut self.out);
                }
            }
            if let Some(range) = self.server.due_discard() {
                self.disks[MAIN].poke(range.start, &vec![0; (range.end - range.start) as usize]);
                self.server.end_discard(self.now.mono, true);
            }
        }
    }

    fn submit(&mut self, request: StoreRequest) {
        self.server.with_core(self.now, &mut self.out, |core, _| core.tamper(request));
        self.run();
    }
}

/// Deletes a chunk while write-back stalls. Returns whether the main disk alone still holds an intact store.
fn main_disk_stays_intact() -> bool {
    let mut rig = Rig::new();
    let chunk = ChunkId(1);
    let version = ChunkVersion(1);
    rig.submit(StoreRequest::CreateChunk {
        chunk,
        volume: VolumeId(1),
        layer: LayerId(1),
        index: 0,
        block_count: 1024,
        version,
        tag: Vec::new(),
    });
    for first_block in (0..1024).step_by(256) {
        rig.submit(StoreRequest::Write {
            chunk,
            version,
            epoch: Epoch(1),
            sequence: Sequence(0),
            first_block,
            checksums: vec![crc64(&[7; BLOCK_SIZE]); 256].into(),
            data: Buf::copy_from(&vec![7; 256 * BLOCK_SIZE]),
            durable: true,
            copied: false,
        });
    }
    rig.submit(StoreRequest::Checkpoint);
    rig.is_main_stalled = true;
    rig.submit(StoreRequest::DeleteChunk { chunk });
    let config = UpkeepConfig { compaction_budget_bytes: None, discards: true, pass_pause: Duration::from_secs(1) };
    rig.server.with_core(rig.now, &mut rig.out, |core, _| {
        core.admission.admit_without_cluster();
        core.set_upkeep(rig.now.mono, config);
    });
    rig.submit(StoreRequest::Checkpoint);
    let report = cairn_store::doctor::check(&mut |offset, len| Ok(rig.disks[MAIN].peek(offset, len)), SIZE, true);
    assert_eq!(report.chunks, 1);
    rig.is_main_stalled = false;
    rig.run();
    assert!(rig.server.store().stats().discarded_bytes >= SIZE / 2);
    report.is_healthy()
}

#[test]
fn a_discard_takes_nothing_that_a_salvage_without_the_journal_would_need() {
    assert!(main_disk_stays_intact());
}

#[cfg(feature = "planted")]
#[test]
fn a_discard_before_the_write_back_is_caught() {
    cairn_stdx::planted::activate(Some("cs_discards_before_write_back"));
    assert!(!main_disk_stays_intact());
}
