//! Blocks that a source cannot give, because they are damaged there: the next one is asked for them. And those that
//! none can give.
//!
//! The copy ends without these: to wait for such a block would leave the chunk with too few copies, and all of it would
//! go with the next disk. It is an error in the copy, too, until it is written (I10). Before that every source is asked
//! for it again and again, for as long as any of them is given. And the sources know the checksum of what they lost: a
//! copy that comes back may still have it. Where they have lost the checksum too, nobody knows whether its block is
//! outdated. It is then neither used nor destroyed until an operator decides: the rebuild fails.

use super::{Copied, Job, RebuildContext, Rebuilds, RepairWrite};
use crate::blocks::{has_block, merge_runs, run_outside};
use crate::core::incomplete::IncompleteReplicas;
use crate::core::mds::MdsLink;
use crate::core::storage::Pending;
use cairn_stdx::planted;
use cairn_store::{REQUEST_BLOCKS_MAX, StoreError, StoreReply, StoreRequest};
use cairn_types::{ChunkId, CsId, Epoch, Level, Sequence};
use cairn_wire::cs::BlockRange;
use cairn_wire::data::DataReply;
use cairn_wire::mds::damage::UnreadableBlocks;
use cairn_wire::{Effects, Now};
use std::collections::BTreeMap;
use std::ops::Range;

/// Blocks given up that are named in the log.
const LOGGED_MAX: usize = 16;

/// Copies with lost blocks of which the sources are remembered. Of others the metadata servers have a copy more made.
const SOURCES_KEPT_MAX: usize = 4096;

/// A block that a source could not give.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Bad {
    /// How many sources of this round said so, and the attempt with the last of them.
    sources: usize,
    attempt: u64,
    /// The unsettled write it comes from where it is the latest; zeros: it is settled.
    write: (Epoch, Sequence),
    /// Checksum of what that wrote; zero when nobody knows it.
    checksum: u64,
}

/// A read of the replica's own blocks, where no source knows their content.
#[derive(Debug)]
pub(in crate::core) struct OwnRead {
    chunk: ChunkId,
    attempt: u64,
    first: u32,
    count: u32,
}

/// What a copy that comes back has in the blocks of which no source knows anything.
#[derive(Default)]
pub(super) struct Own {
    blocks: BTreeMap<u32, Held>,
    /// An operator accepts them, although they may be outdated.
    is_accepted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Held {
    Data,
    Hole,
    Nothing,
}

impl Job {
    /// All sources are asked from the first one on.
    pub(super) fn begin_round(&mut self) {
        (self.absent, self.spared) = (0, 0);
        self.bad.values_mut().for_each(|bad| bad.sources = 0);
    }

    /// The present source cannot give a block, and says what it knows of it.
    pub(super) fn note_bad(&mut self, block: u32, reply: &DataReply) {
        let bad = self.bad.entry(block).or_default();
        if std::mem::replace(&mut bad.attempt, self.attempt) != self.attempt {
            bad.sources += 1;
        }
        let at = (block - reply.detail as u32) as usize;
        let write = reply.labels.get(at).copied().unwrap_or_default();
        let checksum = reply.checksums.get(at).copied().unwrap_or_default();
        if write > bad.write || (write == bad.write && checksum != 0) {
            (bad.write, bad.checksum) = (write, checksum);
        }
    }

    /// Asks for these ranges, first block and count, before all other work; empty ones are skipped.
    fn ask_first(&mut self, ranges: [(u32, u32); 2]) {
        for (first_block, block_count) in ranges.into_iter().rev().filter(|(_, count)| *count > 0) {
            self.work.push_front(BlockRange { first_block, block_count, mapped: true, tail: None });
        }
    }
}

impl Rebuilds {
    /// See [`cairn_wire::mds::CsOrder::KeepOwn`].
    pub(in crate::core) fn keep_own(&mut self, chunk: ChunkId) {
        if let Some(job) = self.jobs.get_mut(&chunk) {
            job.own.is_accepted = true;
        }
    }

    /// Remembers the sources of a copy that lacks blocks; none when it lacks nothing.
    pub(super) fn note_sources(&mut self, chunk: ChunkId, sources: Option<Vec<CsId>>) {
        match sources {
            Some(sources) if self.sources_of.len() < SOURCES_KEPT_MAX => drop(self.sources_of.insert(chunk, sources)),
            _ => drop(self.sources_of.remove(&chunk)),
        }
    }

    /// The sources of a copy that was completed with lost blocks since this server was started.
    pub(in crate::core) fn sources_of(&self, chunk: ChunkId) -> Vec<CsId> {
        self.sources_of.get(&chunk).cloned().unwrap_or_default()
    }

    /// The source cannot read one of these blocks, and does not know which: each half is asked for by itself.
    pub(super) fn ask_halves(&mut self, now: Now, chunk: ChunkId, blocks: (u32, u32)) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        let (first, count) = blocks;
        let half = count / 2;
        job.ask_first([(first, half), (first + half, count - half)]);
        job.progress = now.mono;
    }

    /// Blocks of the source are damaged: all around them is still asked for there.
    pub(super) fn skip_damaged(&mut self, now: Now, chunk: ChunkId, bad: Range<u32>, blocks: (u32, u32)) {
        let (first, count) = blocks;
        let Range { start: bad, end } = bad;
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        job.ask_first([(first, bad - first), (end, first + count - end)]);
        job.left += u32::from(!planted!("cs_repair_passes_damaged_over"));
        job.progress = now.mono;
        let name = job.order.sources.get(job.source).map(|source| source.0);
        job.reason = format!("{}: block {bad} is damaged there", name.unwrap_or_default());
    }

    /// No source has given anything for long. Where that is because each of them has the same blocks damaged, and gave
    /// all others, these are given up. False when it is for another reason.
    pub(super) fn declare_blocks_lost(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        out: &mut Effects,
    ) -> bool {
        let Some(job) = self.jobs.get_mut(&chunk) else { return false };
        let Some(copy) = context.incomplete.get(chunk) else { return false };
        let sources = job.order.sources.len();
        if sources == 0 || job.spared < sources {
            return false;
        }
        if job.writes > 0 {
            // They are being given up.
            return true;
        }
        let missing = job.bad.iter().filter(|(block, _)| !has_block(&copy.fresh, **block));
        let missing: Vec<(u32, Bad)> = missing.map(|(block, bad)| (*block, *bad)).collect();
        if missing.is_empty() {
            // All is here, or given up: once more from the beginning, in case something changed meanwhile.
            job.given = now.mono;
            self.switch_source(context, now, chunk, 0, None, out);
            return true;
        }
        if missing.iter().any(|(_, bad)| bad.sources < sources) {
            // Found damaged only after others had their turn, which may have it.
            self.switch_source(context, now, chunk, 0, Some(now.mono + super::ROUND_AFTER), out);
            return true;
        }
        let unknown: Vec<u32> = missing.iter().filter(|(_, bad)| bad.checksum == 0).map(|(block, _)| *block).collect();
        if copy.base.is_some() && self.preserve_own_blocks(context, now, chunk, &unknown, out) {
            return true;
        }
        let Some(job) = self.jobs.get_mut(&chunk) else { return false };
        let count = missing.len();
        let named = missing.iter().map(|(block, _)| block).take(LOGGED_MAX);
        let blocks: Vec<String> = named.map(u32::to_string).collect();
        out.log.push(format!("{chunk}: damaged in every replica: blocks {}, {count} in total", blocks.join(", ")));
        job.writes += missing.len() as u32;
        let volume = job.order.volume;
        let attempt = job.attempt;
        for (first_block, bad) in missing {
            let tail = Some(bad.write);
            let content = Copied::Lost { checksum: bad.checksum };
            self.store_copied(
                context,
                now,
                RepairWrite { volume, chunk, attempt, first_block, block_count: 1, tail, content },
            );
        }
        true
    }

    /// Looks what this copy has in the `unknown` blocks, and keeps it. False when they may be given up.
    fn preserve_own_blocks(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        unknown: &[u32],
        out: &mut Effects,
    ) -> bool {
        let may_spare = context.mds.cluster_supports(Level::DAMAGE) && !planted!("cs_gives_up_its_own_blocks");
        let Some(job) = self.jobs.get_mut(&chunk).filter(|_| may_spare) else { return false };
        let runs = |wanted: &dyn Fn(Option<Held>) -> bool| {
            let blocks = unknown.iter().filter(|block| wanted(job.own.blocks.get(block).copied()));
            merge_runs(blocks.map(|block| (*block, 1)).collect())
        };
        let data = runs(&|held| held == Some(Held::Data));
        let readable = runs(&|held| held != Some(Held::Nothing));
        if let Some(&(first_block, count)) = runs(&|held| held.is_none()).first() {
            let block_count = count.min(REQUEST_BLOCKS_MAX);
            let attempt = job.attempt;
            job.writes += 1;
            let pending = Pending::Own(OwnRead { chunk, attempt, first: first_block, count: block_count });
            context.storage.submit(pending, StoreRequest::Read { chunk, first_block, block_count });
        } else if job.own.is_accepted && !readable.is_empty() {
            out.log.push(format!("{chunk}: keeping blocks that may be outdated, as an operator has decided"));
            let copy = context.incomplete.get_mut(chunk).expect("the caller has found it");
            readable.into_iter().for_each(|(first, count)| copy.take(first, count));
            self.advance(context, now, chunk, out);
        } else if let Some(&(block, _)) = data.first() {
            let sources = job.order.sources.iter().map(|source| source.0).collect();
            let runs = merge_runs(unknown.iter().map(|block| (*block, 1)).collect());
            context.mds.note_unreadable(UnreadableBlocks { chunk, runs, sources, has_older: true });
            let why = format!("no source knows what block {block} held, and what it holds here may be outdated");
            self.fail(context.mds, chunk, why, out);
        } else {
            return false;
        }
        true
    }

    pub(in crate::core) fn on_own_read(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        read: OwnRead,
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        let OwnRead { chunk, attempt, first, count } = read;
        let Some(job) = self.job(chunk, attempt) else { return };
        job.writes -= 1;
        let bad = match result {
            Ok(_) => Vec::new(),
            Err(StoreError::Corrupt { blocks, .. }) => blocks,
            Err(error) => return self.fail(context.mds, chunk, error.to_string(), out),
        };
        let held = |block: u32| match context.storage.store().checksum(chunk, block) {
            _ if bad.contains(&block) => Held::Nothing,
            Some(_) => Held::Data,
            None => Held::Hole,
        };
        job.own.blocks.extend((first..first + count).map(|block| (block, held(block))));
        self.advance(context, now, chunk, out);
    }

    /// All current replicas were removed, and an operator accepts the older one here as it is.
    pub(super) fn accept_own_replica(
        &mut self,
        incomplete: &IncompleteReplicas,
        mds: &mut MdsLink,
        chunk: ChunkId,
        out: &mut Effects,
    ) {
        if incomplete.get(chunk).is_some_and(|copy| copy.base.is_some()) {
            out.log.push(format!("{chunk}: keeping a replica that may be outdated, as an operator has decided"));
            self.finish(chunk);
        } else {
            self.fail(mds, chunk, "the older replica here was never complete".to_owned(), out);
        }
    }

    /// The chunk replaces one whose servers were all removed: each block is given up that no client has written.
    pub(super) fn refill(&mut self, context: &mut RebuildContext<'_>, now: Now, chunk: ChunkId) {
        let (Some(job), Some(copy)) = (self.jobs.get_mut(&chunk), context.incomplete.get(chunk)) else { return };
        if job.writes > 0 {
            return;
        }
        let missing = run_outside(&copy.fresh, 0, job.order.block_count, 4 * REQUEST_BLOCKS_MAX);
        let Some((first, count)) = missing.filter(|_| !planted!("cs_refills_with_zeros")) else {
            return self.finish(chunk);
        };
        job.writes += count;
        let volume = job.order.volume;
        let attempt = job.attempt;
        for first_block in first..first + count {
            let content = Copied::Lost { checksum: 0 };
            self.store_copied(
                context,
                now,
                RepairWrite { volume, chunk, attempt, first_block, block_count: 1, tail: None, content },
            );
        }
    }
}
