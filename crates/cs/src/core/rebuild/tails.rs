//! Sources that differ: each block comes from one that has its highest unsettled write.
//!
//! A source that lost power may lack writes that the others have. While their writer lives it sends them again; when it
//! is gone, only the next holder of the volume makes the copies equal, and that may be months away. A copy of the poorer
//! source alone would lack them, too, and they would go with the last of the others, in a mere drain. So all sources
//! are asked for their tails of the chunk first, as a take-over does.
//!
//! Any source is a current copy, so what is decided here is never wrong, only better. That is why nothing waits for it:
//! a source that does not tell its tail, or does not give a block in its first turn, is done without.

use super::{CsCore, Job};
use crate::blocks::{merge_runs, run_outside};
use cairn_stdx::planted;
use cairn_types::{ChunkId, CsId, Epoch, Sequence};
use cairn_wire::cs::BlockRange;
use cairn_wire::{Effects, Now};
use std::collections::BTreeMap;

/// Runs of blocks with their highest unsettled write, ascending and apart: first block, end, that write.
type Runs = Vec<(u32, u32, (Epoch, Sequence))>;

/// See the module.
pub(super) struct Tails {
    is_comparing: bool,
    /// What sources have told, and whether that is all.
    told: BTreeMap<CsId, (Runs, bool)>,
    /// Runs of blocks that the present source is not asked for, ascending and apart: first block, count.
    passed_over: Vec<(u32, u32)>,
}

impl Tails {
    pub(super) fn new(sources: usize) -> Self {
        let is_comparing = sources > 1 && !planted!("cs_copy_of_one_source");
        Self { is_comparing, told: BTreeMap::new(), passed_over: Vec::new() }
    }

    /// True while sources are asked for their tails, and not for blocks.
    pub(super) fn is_comparing(&self) -> bool {
        self.is_comparing
    }

    /// True when something was passed over that no client has written since.
    pub(super) fn lacks_any(&self, fresh: &[u64]) -> bool {
        self.passed_over.iter().any(|(first, count)| run_outside(fresh, *first, first + count, 1).is_some())
    }

    /// The parts of a range that the present source is asked for.
    pub(super) fn not_passed_over(&self, range: BlockRange) -> Vec<BlockRange> {
        let (mut at, end) = (range.first_block, range.first_block + range.block_count);
        let from = self.passed_over.partition_point(|(first, count)| first + count <= at);
        let inside = self.passed_over[from..].iter().copied().take_while(|(first, _)| *first < end);
        let mut parts = Vec::new();
        for (first, count) in inside.chain([(end, 0)]) {
            if at < first {
                parts.push(BlockRange { first_block: at, block_count: first - at, ..range });
            }
            at = first + count;
        }
        parts
    }

    fn of(&self, source: CsId) -> Option<&Runs> {
        self.told.get(&source).filter(|(_, is_all)| *is_all).map(|(runs, _)| runs)
    }
}

/// Runs of blocks, as first block and count, of which `other` has a higher write than `own`.
fn ahead(other: &Runs, own: &Runs) -> Vec<(u32, u32)> {
    let mut runs = Vec::new();
    for &(mut at, end, write) in other {
        let from = own.partition_point(|(_, own_end, _)| *own_end <= at);
        let as_high = own[from..].iter().take_while(|run| run.0 < end).filter(|run| run.2 >= write);
        for (first, stop) in as_high.map(|run| (run.0, run.1)).chain([(end, end)]) {
            if at < first {
                runs.push((at, first - at));
            }
            at = stop;
        }
    }
    runs
}

impl Job {
    /// A source has its turn: what a later one has in a higher write is left for that.
    pub(super) fn plan_passing_over(&mut self) {
        self.tails.passed_over.clear();
        let mut sources = self.order.sources.iter().skip(self.source).map(|source| self.tails.of(source.0));
        let Some(Some(own)) = sources.next().filter(|_| !self.again && !self.tails.is_comparing) else { return };
        self.tails.passed_over = merge_runs(sources.flatten().flat_map(|other| ahead(other, own)).collect());
    }
}

impl CsCore {
    /// A page of the tail of the present source.
    pub(super) fn on_unsettled(&mut self, now: Now, chunk: ChunkId, ranges: &[BlockRange], out: &mut Effects) {
        let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { return };
        let Some((source, _)) = job.order.sources.get(job.source) else { return };
        let (runs, is_all) = job.tails.told.entry(*source).or_default();
        for range in ranges {
            // It may be asked from the beginning once more, and what it says need not make sense.
            let first = range.first_block.max(runs.last().map_or(0, |run| run.1));
            let end = (range.first_block + range.block_count).min(job.order.block_count);
            runs.extend(range.tail.filter(|_| first < end).map(|write| (first, end, write)));
        }
        *is_all |= job.list_from.is_none();
        match job.list_from {
            Some(_) => self.advance(now, chunk, out),
            None => self.next_source(now, chunk, None, out),
        }
    }

    /// All sources had their turn to tell: the copying begins, with those that did.
    pub(super) fn compared(&mut self, now: Now, chunk: ChunkId, out: &mut Effects) {
        let Some(job) = self.rebuilds.jobs.get_mut(&chunk) else { return };
        job.tails.is_comparing = false;
        job.order.sources.sort_by_key(|source| job.tails.of(source.0).is_none());
        job.given = now.mono;
        self.turn_to(now, chunk, 0, None, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::is_in_runs;
    use cairn_stdx::Rng;

    const BLOCKS: u32 = 60;

    fn draw(rng: &mut Rng) -> Runs {
        let (mut runs, mut at) = (Runs::new(), 0);
        while at < BLOCKS {
            let end = (at + 1 + rng.below(9) as u32).min(BLOCKS);
            if rng.chance(2, 3) {
                runs.push((at, end, (Epoch(1 + rng.below(2)), Sequence(1 + rng.below(3)))));
            }
            at = end;
        }
        runs
    }

    #[test]
    fn exactly_the_blocks_with_a_higher_write_elsewhere_are_passed_over() {
        let mut rng = Rng::new(5);
        let write_of = |runs: &Runs, block| runs.iter().find(|run| (run.0..run.1).contains(&block)).map(|run| run.2);
        for _ in 0..2_000 {
            let (own, other) = (draw(&mut rng), draw(&mut rng));
            let tails = Tails { passed_over: merge_runs(ahead(&other, &own)), ..Tails::new(2) };
            let (first_block, block_count) = (rng.below(30) as u32, rng.below(30) as u32);
            let parts = tails.not_passed_over(BlockRange { first_block, block_count, mapped: true, tail: None });
            let asked: Vec<(u32, u32)> = parts.iter().map(|part| (part.first_block, part.block_count)).collect();
            for block in 0..BLOCKS {
                let is_listed = (first_block..first_block + block_count).contains(&block);
                let is_best = write_of(&own, block) >= write_of(&other, block);
                assert_eq!(is_in_runs(&asked, block), is_listed && is_best, "{block}: {own:?} {other:?}");
            }
        }
    }
}
