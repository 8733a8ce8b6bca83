//! Copies each block from a source that has its latest unsettled write.
//!
//! A source that lost power may lack writes that the others have. A live writer resends them. Otherwise only the
//! volume's next holder reconciles the replicas, perhaps months later. A replica rebuilt from that source alone would
//! lack the writes too, and draining the others would lose them. So all sources are first asked for their tails, as in
//! a take-over.
//!
//! Every source is a current replica, so the rebuild does not wait for the best one. It proceeds without the writes of
//! a source that does not list its tail within `SOURCE_TIMEOUT`, does not supply the block in the first round, or joins
//! the order after the copying began.

use super::{Job, RebuildContext, Rebuilds};
use crate::blocks::{merge_runs, run_outside};
use cairn_stdx::planted;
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

/// The part of a source's tail that has arrived.
#[derive(Default)]
struct SourceTail {
    /// The runs are sorted and disjoint.
    runs: Vec<Run>,
    is_complete: bool,
}

pub(super) struct Tails {
    is_comparing: bool,
    by_source: BTreeMap<CsId, SourceTail>,
    /// Sorted, disjoint runs (first block, count) that are not read from the current source.
    skipped: Vec<(u32, u32)>,
}

impl Tails {
    pub(super) fn new(sources: usize) -> Self {
        let is_comparing = sources > 1 && !planted!("cs_copy_of_one_source");
        Self { is_comparing, by_source: BTreeMap::new(), skipped: Vec::new() }
    }

    /// True while sources are asked for their tails, and not for blocks.
    pub(super) fn is_comparing(&self) -> bool {
        self.is_comparing
    }

    /// True if a skipped block is still not fresh.
    pub(super) fn lacks_any(&self, fresh: &[u64]) -> bool {
        self.skipped.iter().any(|(first, count)| run_outside(fresh, *first, first + count, 1).is_some())
    }

    /// The parts of a range that the current source is asked for.
    pub(super) fn without_skipped(&self, range: BlockRange) -> impl Iterator<Item = BlockRange> {
        let from = self.skipped.partition_point(|(first, count)| first + count <= range.first_block);
        let covered = self.skipped[from..].iter().map(|(first, count)| *first..first + count);
        let parts = gaps(range.first_block..range.first_block + range.block_count, covered);
        parts.into_iter().map(move |(first_block, block_count)| BlockRange { first_block, block_count, ..range })
    }

    /// The tail of a source, if all of it has arrived.
    fn whole_tail(&self, source: CsId) -> Option<&[Run]> {
        self.by_source.get(&source).filter(|by_source| by_source.is_complete).map(|by_source| &by_source.runs[..])
    }
}

/// The runs (first block, count) of `blocks` outside the sorted, disjoint ranges `covered`.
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
    /// Skips the blocks for which a later source has a newer write than the current one.
    pub(super) fn plan_skips(&mut self) {
        self.tails.skipped.clear();
        let mut sources = self.order.sources.iter().skip(self.source).map(|source| self.tails.whole_tail(source.0));
        let Some(Some(own)) = sources.next().filter(|_| !self.is_retry && !self.tails.is_comparing) else { return };
        self.tails.skipped = merge_runs(sources.flatten().flat_map(|other| ahead(other, own)).collect());
    }
}

impl Rebuilds {
    /// A page of the tail of the current source.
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
        let SourceTail { runs, is_complete } = job.tails.by_source.entry(*source).or_default();
        for range in ranges {
            // Clamp the range, since a listing may be repeated or invalid.
            let first = range.first_block.max(runs.last().map_or(0, |run| run.end));
            let end = (range.first_block + range.block_count).min(job.order.block_count);
            runs.extend(range.tail.filter(|_| first < end).map(|write| Run { first, end, write }));
        }
        *is_complete |= job.list_from.is_none();
        match job.list_from {
            Some(_) => self.advance(context, now, chunk, out),
            None => self.next_source(context, now, chunk, None, out),
        }
    }

    /// Ends the comparison. Sources that have listed their tails are read first.
    pub(super) fn begin_copying(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        out: &mut Effects,
    ) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        job.tails.is_comparing = false;
        job.order.sources.sort_by_key(|source| job.tails.whole_tail(source.0).is_none());
        job.last_block_at = now.mono;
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
            let tails = Tails { skipped: merge_runs(ahead(&other, &own)), ..Tails::new(2) };
            let first_block = rng.below(30) as u32;
            let block_count = rng.below(30) as u32;
            let parts = tails.without_skipped(BlockRange { first_block, block_count, mapped: true, tail: None });
            let asked: Vec<(u32, u32)> = parts.map(|part| (part.first_block, part.block_count)).collect();
            for block in 0..BLOCKS {
                let is_listed = (first_block..first_block + block_count).contains(&block);
                let is_best = write_of(&own, block) >= write_of(&other, block);
                assert_eq!(is_in_runs(&asked, block), is_listed && is_best, "{block}: {own:?} {other:?}");
            }
        }
    }
}
