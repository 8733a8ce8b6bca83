//! Lets the deletions of chunks into the log a few at a time.
//!
//! Each freed slot of an aged disk costs a miss of the CPU's cache, and one group has room for a hundred deletions.
//! They wait here, and not in the queue of changes, so that writes to other chunks pass them.

use crate::stage::Mutation;
use cairn_types::ChunkId;
use std::collections::{BTreeMap, VecDeque};

/// Blocks that the deletions in flight free together: a full chunk of 64 MiB. A larger chunk goes alone.
const BLOCKS_MAX: u32 = 16_384;

#[derive(Default)]
pub(crate) struct Deletions {
    /// With the mapped blocks of each chunk.
    waiting: VecDeque<(Mutation, u32)>,
    in_flight: BTreeMap<ChunkId, u32>,
    blocks_in_flight: u32,
}

impl Deletions {
    /// Takes a deletion whose leaves are in memory.
    pub(crate) fn add(&mut self, deletion: Mutation, blocks: u32, queue: &mut VecDeque<Mutation>) {
        self.waiting.push_back((deletion, blocks));
        self.release(queue);
    }

    pub(crate) fn end(&mut self, chunk: ChunkId, queue: &mut VecDeque<Mutation>) {
        // One whose leaves could not be read was never added.
        self.blocks_in_flight -= self.in_flight.remove(&chunk).unwrap_or(0);
        self.release(queue);
    }

    pub(crate) fn into_tokens(self) -> impl Iterator<Item = u64> {
        self.waiting.into_iter().map(|(deletion, _)| deletion.token)
    }

    fn release(&mut self, queue: &mut VecDeque<Mutation>) {
        while let Some((_, blocks)) = self.waiting.front() {
            if self.blocks_in_flight > 0 && self.blocks_in_flight + blocks > BLOCKS_MAX {
                return;
            }
            let (deletion, blocks) = self.waiting.pop_front().expect("looked at above");
            let earlier = self.in_flight.insert(deletion.chunk, blocks);
            assert!(earlier.is_none(), "a deletion has its chunk to itself");
            self.blocks_in_flight += blocks;
            queue.push_back(deletion);
        }
    }
}
