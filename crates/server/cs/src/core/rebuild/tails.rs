//! Sources that differ: each block comes from one that has its highest unsettled write.
//!
//! A source that lost power may lack writes that the others have. While their writer lives it sends them again; when it
//! is gone, only the next holder of the volume makes the copies equal, and that may be months away. A copy of the
//! poorer source alone would lack them, too, and they would go with the last of the others, in a mere drain. So all
//! sources are asked for their tails of the chunk first, as a take-over does.
//!
//! Every source is a current copy, so the rebuild does not wait for the best one. It goes on without the higher writes
//! of a source that does not tell its tail within `SOURCE_PATIENCE`, does not give the block in the first round, or
//! joins the order after the copying began.

use super::{Job, RebuildContext, Rebuilds};
use crate::blocks::{merge_runs, run_outside};
use cairn_stdx::{ColdSort, planted};
use cairn_types::{ChunkId, CsId, Epoch, Sequence};
use cairn_wire::cs::BlockRange;
use cairn_wire::{Effects, Now};
use std::collections::BTreeMap;
use std::ops::Range;

/// Blocks `first..end` and their highest unsettled write.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: u32,
    end: u32,
    write: (Epoch, Sequence),
}

/// What a source has told of its tail.
#[derive(Default)]
struct Told {
    /// Ascending and apart.
    runs: Vec<Run>,
    is_all: bool,
}

pub(super) struct Tails {
    is_comparing: bool,
    told: BTreeMap<CsId, Told>,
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
    pub(super) fn not_passed_over(&self, range: BlockRange) -> impl Iterator<Item = BlockRange> {
        let from = self.passed_over.partition_point(|(first, count)| first + count <= range.first_block);
        let covered = self.passed_over[from..].iter().map(|(first, count)| *first..first + count);
        let parts = gaps(range.first_block..range.first_block + range.block_count, covered);
        parts.into_iter().map(move |(first_block, block_count)| BlockRange { first_block, block_count, ..range })
    }

    /// The tail of a source, if it has told all of it.
    fn whole_tail(&self, source: CsId) -> Option<&[Run]> {
        self.told.get(&source).filter(|told| told.is_all).map(|told| &told.runs[..])
    }
}

/// What ranges, ascending and apart, leave uncovered of some blocks: first block and count.
fn gaps(blocks: Range<u32>, covered: impl Iterator<Item = Range<u32>>) -> Vec<(u32, u32)> {
    let mut at = blocks.start;
    let mut gaps = Vec::new();
    for range in covered.take_while(|range| range.start < blocks.end).chain(std::iter::once(blocks.end..blocks.end)) {
        if at < range.start {
            gaps.push((at, range.start - at));
        }
        at = range.end;
    }
    gaps
}

/// Runs of blocks, as first block and count, of which `other` has a higher write than `own`.
fn ahead(other: &[Run], own: &[Run]) -> Vec<(u32, u32)> {
    let ahead_in = |theirs: &Run| {
        let from = own.partition_point(|run| run.end <= theirs.first);
        let overlapping = own[from..].iter().take_while(|run| run.first < theirs.end);
        gaps(
            theirs.first..theirs.end,
            overlapping.filter(|run| run.write >= theirs.write).map(|run| run.first..run.end),
        )
    };
    other.iter().flat_map(ahead_in).collect()
}

impl Job {
    /// A source has its turn: what a later one has in a higher write is left for that.
    pub(super) fn plan_passing_over(&mut self) {
        self.tails.passed_over.clear();
        let mut sources = self.order.sources.iter().skip(self.source).map(|source| self.tails.whole_tail(source.0));
        let Some(Some(own)) = sources.next().filter(|_| !self.again && !self.tails.is_comparing) else { return };
        self.tails.passed_over = merge_runs(sources.flatten().flat_map(|other| ahead(other, own)).collect());
    }
}

impl Rebuilds {
    /// A page of the tail of the present source.
    pub(super) fn on_unsettled(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        ranges: &[BlockRange],
        out: &mut Effects,
    ) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        let Some((source, _)) = job.order.sources.get(job.source) else { return };
        let Told { runs, is_all } = job.tails.told.entry(*source).or_default();
        for range in ranges {
            // It may be asked from the beginning once more, and what it says need not make sense.
            let first = range.first_block.max(runs.last().map_or(0, |run| run.end));
            let end = (range.first_block + range.block_count).min(job.order.block_count);
            runs.extend(range.tail.filter(|_| first < end).map(|write| Run { first, end, write }));
        }
        *is_all |= job.list_from.is_none();
        match job.list_from {
            Some(_) => self.advance(context, now, chunk, out),
            None => self.next_source(context, now, chunk, None, out),
        }
    }

    /// All sources had their turn to tell: the copying begins, with those that did.
    pub(super) fn begin_copying(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        out: &mut Effects,
    ) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        job.tails.is_comparing = false;
        job.order.sources.cold_sort_by_key(|source| job.tails.whole_tail(source.0).is_none());
        job.given = now.mono;
        self.switch_source(context, now, chunk, 0, None, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::is_in_runs;
    use cairn_stdx::Rng;

    const BLOCKS: u32 = 60;

    fn draw(rng: &mut Rng) -> Vec<Run> {
        let mut runs = Vec::new();
        let mut at = 0;
        while at < BLOCKS {
            let end = (at + 1 + rng.below(9) as u32).min(BLOCKS);
            if rng.chance(2, 3) {
                runs.push(Run { first: at, end, write: (Epoch(1 + rng.below(2)), Sequence(1 + rng.below(3))) });
            }
            at = end;
        }
        runs
    }

    #[test]
    fn exactly_the_blocks_with_a_higher_write_elsewhere_are_passed_over() {
        let mut rng = Rng::new(5);
        let write_of =
            |runs: &[Run], block| runs.iter().find(|run| (run.first..run.end).contains(&block)).map(|run| run.write);
        for _ in 0..2_000 {
            let own = draw(&mut rng);
            let other = draw(&mut rng);
            let tails = Tails { passed_over: merge_runs(ahead(&other, &own)), ..Tails::new(2) };
            let first_block = rng.below(30) as u32;
            let block_count = rng.below(30) as u32;
            let parts = tails.not_passed_over(BlockRange { first_block, block_count, mapped: true, tail: None });
            let asked: Vec<(u32, u32)> = parts.map(|part| (part.first_block, part.block_count)).collect();
            for block in 0..BLOCKS {
                let is_listed = (first_block..first_block + block_count).contains(&block);
                let is_best = write_of(&own, block) >= write_of(&other, block);
                assert_eq!(is_in_runs(&asked, block), is_listed && is_best, "{block}: {own:?} {other:?}");
            }
        }
    }
}
