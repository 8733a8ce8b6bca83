//! A guest's disk: its requests, and what each block may hold.

use super::{CHUNK_BLOCKS, CHUNKS, Found, Run};
use crate::checkers::shadow::Invariant;
use crate::scenario::{END_WITHIN, Verdict, broken};
use crate::world::NodeIndex;
use cairn_client::{ClientCore, SizeRule, VolumeHandle};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use cairn_wire::mds::LeaseMode;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

/// The outcome of a request, once it has one.
pub(super) type Slot<T> = Rc<RefCell<Option<T>>>;

#[derive(Default)]
pub(super) struct Disk {
    client: usize,
    handle: Slot<VolumeHandle>,
    /// For each block, the number of its last flushed write and those of later ones. Zero stands for zeros.
    contents: BTreeMap<u64, Vec<u64>>,
    writes: u64,
    /// Blocks of which no intact copy is left.
    pub doomed: BTreeSet<u64>,
}

fn content(block: u64, write: u64) -> Vec<u8> {
    let words = if write == 0 { [0; 2] } else { [!block, write] };
    words.map(u64::to_le_bytes).concat().repeat(BLOCK_SIZE / 16)
}

impl Disk {
    /// What a block holds, by its last write.
    pub fn bytes(&self, block: u64) -> Vec<u8> {
        content(block, self.contents.get(&block).and_then(|writes| writes.last().copied()).unwrap_or(0))
    }
}

impl Run {
    /// A new client begins to open the volume.
    pub(super) fn begin_open(&mut self) {
        self.disk.client = self.scenario.add_load();
        self.disk.handle = Slot::default();
        let volume = self.scenario.volumes[0].info.volume;
        let slot = Rc::clone(&self.disk.handle);
        let node = self.scenario.cluster.clients[self.disk.client];
        self.world().with::<ClientCore, _>(node, |core, now, out| {
            let done = Box::new(move |result: Result<_, _>| *slot.borrow_mut() = result.ok());
            core.open(now, volume, LeaseMode::Exclusive, SizeRule::Fixed, done, out);
        });
    }

    /// True when the volume has opened within this time.
    pub(super) fn opens_within(&mut self, length: u64) -> Found<bool> {
        let slot = Rc::clone(&self.disk.handle);
        self.run_until(length, || slot.borrow().is_some())
    }

    pub(super) fn open(&mut self) -> Verdict {
        self.begin_open();
        self.until(Invariant::I17, "the volume opens", |run| run.opens_within(END_WITHIN / 60))
    }

    pub(super) fn writer(&self) -> NodeIndex {
        self.scenario.cluster.clients[self.disk.client]
    }

    pub(super) fn kill_writer(&mut self) {
        let node = self.writer();
        self.world().kill(node);
    }

    pub(super) fn submit(&mut self, op: BlockOp) -> Slot<BlockResult> {
        let handle = self.disk.handle.borrow().expect("the volume is open");
        let slot = Slot::default();
        let node = self.scenario.cluster.clients[self.disk.client];
        let filled = Rc::clone(&slot);
        self.world().with::<ClientCore, _>(node, |core, now, out| {
            core.submit(now, handle, op, Box::new(move |result| *filled.borrow_mut() = Some(result)), out);
        });
        slot
    }

    pub(super) fn outcome(&mut self, what: &str, slot: &Slot<BlockResult>) -> Found<BlockResult> {
        self.run_until(END_WITHIN, || slot.borrow().is_some())?;
        slot.take().ok_or_else(|| broken(Invariant::I17, format!("{what} does not end\n{}", self.scenario.situation())))
    }

    pub(super) fn succeed(&mut self, what: &str, slot: &Slot<BlockResult>) -> Verdict {
        self.outcome(what, slot)?.map(drop).map_err(|error| broken(Invariant::I17, format!("{what} failed: {error}")))
    }

    /// Submits a write, or with `is_trim` a trim.
    pub(super) fn begin_write(&mut self, blocks: Range<u64>, is_trim: bool) -> Slot<BlockResult> {
        self.disk.writes += 1;
        let write = if is_trim { 0 } else { self.disk.writes };
        let offset = blocks.start * BLOCK_SIZE_U64;
        blocks.clone().for_each(|block| self.disk.contents.entry(block).or_insert(vec![0]).push(write));
        let data = Buf::copy_from(&blocks.map(|block| content(block, write)).collect::<Vec<_>>().concat());
        let len = data.len() as u64;
        self.submit(if is_trim {
            BlockOp::Discard { offset, len }
        } else {
            BlockOp::Write { offset, data, fua: false }
        })
    }

    /// Writes or trims, and flushes.
    pub(super) fn write(&mut self, blocks: Range<u64>, is_trim: bool) -> Verdict {
        let write = self.begin_write(blocks.clone(), is_trim);
        self.succeed(&format!("a write of {blocks:?}"), &write)?;
        let flush = self.submit(BlockOp::Flush);
        self.succeed("a flush", &flush)?;
        for block in blocks {
            self.disk.contents.entry(block).and_modify(|writes| *writes = writes.split_off(writes.len() - 1));
            self.disk.doomed.remove(&block);
        }
        Ok(())
    }

    pub(super) fn begin_read(&mut self, blocks: &Range<u64>) -> Slot<BlockResult> {
        let len = ((blocks.end - blocks.start) * BLOCK_SIZE_U64) as u32;
        self.submit(BlockOp::Read { offset: blocks.start * BLOCK_SIZE_U64, len })
    }

    /// Judges the outcome of a read, and returns the blocks that fail.
    pub(super) fn judge(&mut self, blocks: Range<u64>, result: BlockResult) -> Found<Vec<u64>> {
        match result {
            Ok(BlockReply::Data(pieces)) => {
                let found = pieces.iter().flat_map(|piece| piece.chunks_exact(BLOCK_SIZE));
                for (block, bytes) in blocks.zip(found) {
                    let allowed = self.disk.contents.get(&block).map_or(&[0][..], Vec::as_slice);
                    if allowed.iter().all(|write| content(block, *write) != bytes) {
                        let write = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
                        return Err(broken(
                            Invariant::I10,
                            format!("block {block} has write {write}, not {allowed:?}"),
                        ));
                    }
                }
                Ok(Vec::new())
            }
            Err(BlockError::Damaged { .. }) if blocks.clone().any(|block| self.disk.doomed.contains(&block)) => {
                let middle = blocks.start.midpoint(blocks.end);
                if middle == blocks.start {
                    return Ok(vec![middle]);
                }
                Ok([self.read(blocks.start..middle)?, self.read(middle..blocks.end)?].concat())
            }
            other => {
                Err(broken(Invariant::I1, format!("blocks {blocks:?} have an intact copy, and read as {other:?}")))
            }
        }
    }

    pub(super) fn read(&mut self, blocks: Range<u64>) -> Found<Vec<u64>> {
        let read = self.begin_read(&blocks);
        let result = self.outcome(&format!("a read of {blocks:?}"), &read)?;
        self.judge(blocks, result)
    }

    pub(super) fn read_all(&mut self) -> Found<Vec<u64>> {
        let firsts = (0..CHUNKS * CHUNK_BLOCKS).step_by(128);
        Ok(firsts.map(|first| self.read(first..first + 128)).collect::<Found<Vec<_>>>()?.concat())
    }

    /// Writes or trims these blocks in pieces of any size and order. The others fail until it is their turn.
    pub(super) fn overwrite_in_pieces(&mut self, blocks: &[u64]) -> Verdict {
        let size_max = 1 + self.rng.below(200) as usize + blocks.len() / 16;
        let runs = blocks.chunk_by(|one, next| one + 1 == *next).flat_map(|run| run.chunks(size_max));
        let mut pieces: Vec<Range<u64>> = runs.map(|run| run[0]..run[0] + run.len() as u64).collect();
        self.rng.shuffle(&mut pieces);
        for piece in pieces {
            self.read(piece.start..piece.start + 1)?;
            let is_trim = self.rng.chance(1, 3);
            self.write(piece, is_trim)?;
        }
        Ok(())
    }
}
