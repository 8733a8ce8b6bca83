//! The unchanged chunk store on top of the journal.

use super::rig::{BLOCK, Rig, apply};
use cairn_env::Buf;
use cairn_stdx::checksum::crc64;
use cairn_store::{Store, StoreConfig, StoreOptions, StoreOutput, StoreReply, StoreRequest};
use cairn_types::{ChunkId, ChunkVersion, ClusterId, Epoch, LayerId, Sequence, VolumeId};

pub const CHUNK: ChunkId = ChunkId(1);
pub const BLOCKS: u32 = 32;

pub struct Stack {
    pub rig: Rig,
    pub store: Store,
    pub out: StoreOutput,
    sequence: u64,
}

impl Stack {
    pub fn new(seed: u64, log_blocks: u64) -> Self {
        let mut rig = Rig::new(seed, cairn_store::SLOTS_MIN, log_blocks);
        let size = rig.main.size();
        let config = StoreConfig { cluster: ClusterId([1; 16]), store_uuid: [2; 16] };
        apply(&mut rig.main, cairn_store::format(&config, size).unwrap());
        let store = Store::new(size, StoreOptions::default());
        let mut stack = Self { rig, store, out: StoreOutput::default(), sequence: 0 };
        stack.open();
        let volume = VolumeId(1);
        let layer = LayerId(1);
        let version = ChunkVersion(1);
        let tag = Vec::new();
        stack.call(StoreRequest::CreateChunk {
            chunk: CHUNK,
            volume,
            layer,
            index: 0,
            block_count: BLOCKS,
            version,
            tag,
        });
        stack.call(StoreRequest::Checkpoint);
        stack
    }

    /// Returns false when nothing is left to do.
    pub fn step(&mut self) -> bool {
        self.store.turn(&mut self.out);
        let has_requests = !self.out.disk.is_empty();
        self.out.disk.drain(..).for_each(|request| self.rig.journal.submit(request, &mut self.rig.out));
        let has_stepped = self.rig.step();
        let has_answers = !self.rig.out.done.is_empty();
        self.rig.out.done.drain(..).for_each(|done| self.store.disk_done(done, &mut self.out));
        has_requests || has_stepped || has_answers
    }

    pub fn open(&mut self) {
        self.try_open().expect("the store opens");
    }

    pub fn try_open(&mut self) -> Result<cairn_store::OpenReport, cairn_store::OpenError> {
        self.store = Store::new(self.rig.main.size(), StoreOptions::default());
        self.out = StoreOutput::default();
        self.store.start(&mut self.out);
        while self.step() {}
        self.out.opened.take().expect("the opening ends")
    }

    pub fn call(&mut self, request: StoreRequest) -> StoreReply {
        self.store.submit(0, request, &mut self.out);
        while self.step() {}
        self.out.done.pop().expect("an answer").1.expect("the request succeeds")
    }

    /// A synced write that fills a block with its sequence number.
    pub fn write(&mut self, block: u32) -> StoreRequest {
        self.sequence += 1;
        let data = Buf::copy_from(&self.sequence.to_le_bytes().repeat(BLOCK / 8));
        StoreRequest::Write {
            chunk: CHUNK,
            version: ChunkVersion(1),
            epoch: Epoch(1),
            sequence: Sequence(self.sequence),
            first_block: block,
            checksums: vec![crc64(&data)].into(),
            data,
            durable: true,
            copied: false,
        }
    }

    pub fn read(&mut self, block: u32) -> u64 {
        let reply = self.call(StoreRequest::Read { chunk: CHUNK, first_block: block, block_count: 1 });
        let StoreReply::Data(read) = reply else { panic!("{reply:?}") };
        u64::from_le_bytes(read.data[0][..8].try_into().unwrap())
    }
}

#[test]
fn a_store_on_a_journal_loses_no_synced_write_in_a_power_cut() {
    for seed in 0..cairn_testkit::size(12, 1000) {
        let mut stack = Stack::new(seed, 64 + seed % 5 * 50);
        let mut synced = [0; BLOCKS as usize];
        for _ in 0..8 {
            for _ in 0..stack.rig.rng.below(150) {
                let block = stack.rig.rng.below(BLOCKS.into()) as u32;
                let write = stack.write(block);
                stack.store.submit(stack.sequence << 8 | u64::from(block), write, &mut stack.out);
                (0..stack.rig.rng.below(6)).for_each(|_| _ = stack.step());
                for (token, result) in stack.out.done.drain(..) {
                    result.unwrap();
                    synced[token as usize & 255] = synced[token as usize & 255].max(token >> 8);
                }
            }
            stack.rig.crash(true);
            stack.open();
            for (block, synced) in (0..).zip(&mut synced) {
                let found = stack.read(block);
                assert!(found >= *synced, "seed {seed}: block {block} has write {found} instead of {synced}");
                *synced = found;
            }
        }
        stack.rig.drain();
        let main = &stack.rig.main;
        let report = cairn_store::doctor::check(&mut |offset, len| Ok(main.peek(offset, len)), main.size(), true);
        assert!(report.is_healthy(), "seed {seed}: the main disk alone is not a whole store: {report}");
    }
}

#[test]
fn synced_writes_do_not_wait_for_the_main_disk_and_reach_it_merged() {
    let mut stack = Stack::new(1, 4096);
    let before = stack.rig.main.completed[1];
    stack.rig.main_stalls = true;
    for number in 0..200 {
        let write = stack.write(number % BLOCKS);
        stack.call(write);
    }
    stack.rig.main_stalls = false;
    stack.rig.drain();
    let writes = stack.rig.main.completed[1] - before;
    assert!((1..=20).contains(&writes), "200 synced writes took {writes} writes on the main disk");
}
