//! The journal under a store is lost, or replaced by an older copy of itself.

use super::rig::{ID, Rig};
use super::store::{BLOCKS, CHUNK, Stack};
use crate::{Config, Device, JournalError};
use cairn_env::DiskOp;
use cairn_env_sim::{Fault, OpKind, SimDisk};
use cairn_stdx::{Rng, planted};
use cairn_store::{OpenError, Store, StoreOptions, StoreOutput, StoreReply, StoreRequest};
use cairn_types::{ChunkId, ChunkVersion, LayerId, VolumeId};
use std::panic::catch_unwind;

/// The write that each block holds.
type State = Vec<u64>;

/// A store directly on a disk.
struct Bare {
    disk: SimDisk,
    store: Store,
    out: StoreOutput,
}

impl Bare {
    fn salvage(disk: SimDisk) -> Self {
        let mut store = Store::new(disk.size(), StoreOptions::default());
        store.accept_losses();
        store.note_lost_journal([]);
        let mut bare = Self { disk, store, out: StoreOutput::default() };
        bare.store.start(&mut bare.out);
        bare.settle();
        bare.out.opened.take().expect("the opening ends").expect("the main disk alone opens");
        bare
    }

    fn settle(&mut self) {
        self.store.turn(&mut self.out);
        while let Some(request) = self.out.disk.pop() {
            let io = request.io;
            self.disk.submit(request);
            self.store.disk_done(self.disk.complete(io).unwrap(), &mut self.out);
            self.store.turn(&mut self.out);
        }
    }

    fn state(&mut self) -> State {
        self.store.submit(0, StoreRequest::Read { chunk: CHUNK, first_block: 0, block_count: BLOCKS }, &mut self.out);
        self.settle();
        let reply = self.out.done.pop().expect("an answer").1.expect("every block is intact");
        let StoreReply::Data(read) = reply else { panic!("{reply:?}") };
        let blocks = read.data.iter().flat_map(|piece| piece.chunks(4096));
        blocks.map(|block| u64::from_le_bytes(block[..8].try_into().unwrap())).collect()
    }
}

/// Takes most of the store, so that freed slots are soon used again.
fn fill(stack: &mut Stack) {
    let chunk = ChunkId(2);
    let block_count = (stack.store.stats().free_bytes / 4096) as u32 - 64;
    stack.call(StoreRequest::CreateChunk {
        chunk,
        volume: VolumeId(2),
        layer: LayerId(1),
        index: 0,
        block_count,
        version: ChunkVersion(1),
        tag: Vec::new(),
    });
    for first_block in (0..block_count - 32).step_by(32) {
        stack.call(StoreRequest::Write {
            chunk,
            version: ChunkVersion(1),
            epoch: cairn_types::Epoch(1),
            sequence: cairn_types::Sequence(0),
            first_block,
            checksums: vec![cairn_store::ZERO_BLOCK_CHECKSUM; 32].into(),
            data: cairn_env::Buf::zeroed(32 * 4096),
            durable: false,
            copied: false,
        });
    }
    stack.call(StoreRequest::Checkpoint);
}

/// Writes random blocks, and appends the state after each write.
fn overwrite(stack: &mut Stack, count: u64, history: &mut Vec<State>) {
    for _ in 0..count {
        let block = stack.rig.rng.below(BLOCKS.into()) as u32;
        let write = stack.write(block);
        let StoreRequest::Write { sequence, .. } = write else { unreachable!() };
        stack.call(write);
        let mut state = history.last().unwrap().clone();
        state[block as usize] = sequence.0;
        history.push(state);
    }
}

/// Drops the journal after each device request of the write-back of a backlog with many checkpoints.
fn lose_journal_everywhere(seed: u64) {
    let mut stack = Stack::new(seed, 8192);
    let mut history = vec![vec![0; BLOCKS as usize]];
    fill(&mut stack);
    overwrite(&mut stack, 60, &mut history);
    stack.rig.drain();
    let mut oldest = history.len() - 1;
    stack.rig.main_stalls = true;
    for _ in 0..8 {
        overwrite(&mut stack, 60, &mut history);
        stack.call(StoreRequest::Checkpoint);
    }
    stack.rig.main_stalls = false;
    stack.rig.journal.write_back(&mut stack.rig.out);
    let mut rng = Rng::new(seed);
    let mut completed = stack.rig.main.completed;
    while stack.rig.step() {
        if std::mem::replace(&mut completed, stack.rig.main.completed) == stack.rig.main.completed {
            continue;
        }
        let mut main = stack.rig.main.clone();
        let is_flushed = main.is_idle() && main.unflushed_pages().is_empty();
        if rng.chance(1, 2) {
            main.power_cut(&mut rng)
        } else {
            main.kill(&mut rng)
        }
        let state = Bare::salvage(main).state();
        let age = history.iter().position(|earlier| *earlier == state).expect("the store once had this state");
        assert!(age >= oldest, "the main disk has lost a write that it had durably");
        if is_flushed {
            oldest = age;
        }
    }
    assert_eq!(oldest, history.len() - 1);
}

#[test]
fn at_every_instant_the_main_disk_alone_is_a_state_that_the_store_once_had() {
    (0..cairn_testkit::size(2, 100)).for_each(lose_journal_everywhere);
}

#[test]
fn the_planted_bugs_that_need_a_lost_journal_are_found() {
    for bug in ["journal_skips_superseded_block", "journal_batch_spans_checkpoint", "store_salvage_trusts_flush_mark"] {
        planted::activate(Some(bug));
        let is_found = (0..5).any(|seed| catch_unwind(|| lose_journal_everywhere(seed)).is_err());
        planted::activate(None);
        assert!(is_found, "{bug} was not found");
    }
}

fn at_rest(disk: &SimDisk) -> SimDisk {
    let mut copy = disk.clone();
    copy.kill(&mut Rng::new(1));
    copy
}

/// Clears the store's mark in both headers, as release 0.5.0 writes them.
fn clear_marks(log: &mut SimDisk) {
    for offset in [0, 4096] {
        let mut header = log.peek(offset, 4096).to_vec();
        header[80..].fill(0);
        let checksum = cairn_stdx::checksum::crc64(&header[16..]);
        header[8..16].copy_from_slice(&checksum.to_le_bytes());
        log.poke(offset, &header);
    }
}

/// A journal that was copied with `backlog` writes, and the main disk after `later` more.
fn older_journal(backlog: u64, later: u64, has_checkpoint: bool) -> (SimDisk, SimDisk) {
    let mut stack = Stack::new(1, 1024);
    let mut history = vec![vec![0; BLOCKS as usize]];
    stack.rig.drain();
    overwrite(&mut stack, backlog, &mut history);
    let older = at_rest(&stack.rig.log);
    overwrite(&mut stack, later, &mut history);
    if has_checkpoint {
        stack.call(StoreRequest::Checkpoint);
    }
    stack.rig.drain();
    (at_rest(&stack.rig.main), older)
}

fn assert_refused(main: SimDisk, log: SimDisk) {
    let config = Config { id: ID, log_size: log.size(), main_size: main.size(), session: 1, writes_back: false };
    let read = |device, op| {
        let DiskOp::Read { offset, len } = op else { panic!("a salvage only reads") };
        Some(if device == Device::Main { &main } else { &log }.peek(offset, len))
    };
    assert_eq!(crate::salvage(&config, true, read).unwrap().len(), 0);
    let writes = main.completed[1];
    let mut rig = Rig::over(2, main, log);
    rig.drain();
    assert_eq!(rig.journal.failure(), Some(&JournalError::Outdated));
    assert_eq!(rig.main.completed[1], writes);
}

#[test]
fn a_journal_that_is_older_than_its_store_is_refused_and_not_salvaged() {
    for backlog in [0, 20] {
        for (later, has_checkpoint) in [(1, false), (0, true), (100, true)] {
            let (main, log) = older_journal(backlog, later, has_checkpoint);
            assert_refused(main, log);
        }
    }
}

/// Gives the journal `count` groups, of which the first has wrong data, and crashes.
fn tear_groups(stack: &mut Stack, count: u32, is_written_back: bool) {
    for block in 0..count {
        let mut write = stack.write(block);
        let StoreRequest::Write { durable, .. } = &mut write else { unreachable!() };
        *durable = false;
        stack.store.submit(0, write, &mut stack.out);
        stack.store.turn(&mut stack.out);
        if block == 0 {
            let DiskOp::Write { bufs, .. } = &mut stack.out.disk.last_mut().unwrap().op else { panic!("no group") };
            *bufs.last_mut().unwrap() = cairn_env::Buf::zeroed(4096);
        }
        while stack.step() {}
    }
    stack
        .rig
        .journal
        .submit(cairn_env::DiskRequest { io: cairn_env::IoId(u64::MAX), op: DiskOp::Flush }, &mut stack.rig.out);
    while stack.rig.step() {}
    if is_written_back {
        stack.rig.drain();
    }
    stack.rig.crash(false);
}

#[test]
fn a_journal_that_ends_in_groups_which_the_store_has_dropped_since_is_refused() {
    for (earlier, torn, is_written_back) in [(0, 1, false), (5, 1, true), (5, 4, false), (0, 4, true), (5, 4, true)] {
        let mut stack = Stack::new(1, 1024);
        let mut history = vec![vec![0; BLOCKS as usize]];
        overwrite(&mut stack, earlier, &mut history);
        tear_groups(&mut stack, torn, is_written_back);
        let older = at_rest(&stack.rig.log);
        let report = stack.try_open().unwrap();
        assert!(report.torn_tail);
        overwrite(&mut stack, 10, &mut history);
        stack.rig.drain();
        assert_refused(at_rest(&stack.rig.main), older);
        stack.rig.crash(false);
        assert_eq!(stack.try_open().unwrap().generation, report.generation);
    }
}

#[test]
fn a_journal_without_a_mark_opens_unless_its_records_are_older_than_the_store() {
    let (main, mut log) = older_journal(20, 1, true);
    clear_marks(&mut log);
    assert_refused(main, log);

    let mut stack = Stack::new(1, 1024);
    let mut history = vec![vec![0; BLOCKS as usize]];
    for round in 0..40 {
        overwrite(&mut stack, 5, &mut history);
        if round % 3 == 0 {
            stack.call(StoreRequest::Checkpoint);
        }
        stack.rig.journal.write_back(&mut stack.rig.out);
        (0..round).for_each(|_| _ = stack.rig.step());
        stack.rig.crash(false);
        clear_marks(&mut stack.rig.log);
        stack.open();
        assert_eq!(stack.read(3), history.last().unwrap()[3]);
    }
}

/// The journal has the superblocks, so reading them says nothing about the main disk.
#[test]
fn a_main_disk_that_stops_reading_while_the_store_opens_loses_nothing() {
    let mut stack = Stack::new(1, 1024);
    let mut history = vec![vec![0; BLOCKS as usize]];
    overwrite(&mut stack, 20, &mut history);
    stack.call(StoreRequest::Checkpoint);
    overwrite(&mut stack, 20, &mut history);
    stack.rig.drain();
    let main = at_rest(&stack.rig.main);
    let log = at_rest(&stack.rig.log);
    for nth in 0.. {
        stack.rig = Rig::over(nth, main.clone(), log.clone());
        stack.rig.main.inject(Fault::Fail { kind: OpKind::Read, nth, forever: true });
        let opened = stack.try_open();
        assert!(matches!(opened, Ok(_) | Err(OpenError::Io(_))), "{opened:?}");
        stack.rig.main.lift_faults();
        stack.rig.crash(false);
        stack.open();
        let state: State = (0..BLOCKS).map(|block| stack.read(block)).collect();
        assert_eq!(Some(&state), history.last(), "reads fail from number {nth} on");
        if opened.is_ok() {
            assert!(nth > 10);
            break;
        }
    }
}
