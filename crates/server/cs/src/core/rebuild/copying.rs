//! The steps of one rebuild: list the changed blocks at a source, read them, and move on to the next source.

use super::{
    Copied, DAMAGED_RUNS_MAX, EXTENSIONS_MAX, Job, ORDER_TIMEOUT, Phase, READ_BLOCKS, READS_MAX, RETRY_AFTER,
    ROUND_AFTER, RebuildContext, Rebuilds, RepairWrite, has_block_in, is_zero,
};
use crate::blocks::{is_in_runs, merge_runs, run_outside};
use crate::core::data::weight;
use crate::core::incomplete::IncompleteReplicas;
use crate::core::pacing::WINDOW_MIN;
use crate::core::peers::{PeerCall, repair_read};
use cairn_env::Buf;
use cairn_stdx::checksum::crc64;
use cairn_stdx::planted;
use cairn_store::ZERO_BLOCK_CHECKSUM;
use cairn_types::{BLOCK_SIZE, ChunkId, Epoch, Instant};
use cairn_wire::cs::{BlockRange, CsError, CsReply, CsRequest};
use cairn_wire::data::{BLOCK_UNKNOWN, DataReply, DataStatus, FLAG_ZERO};
use cairn_wire::{Effects, Now};

impl Rebuilds {
    /// Restarts the listing at the current source.
    pub(in crate::core) fn relist(&mut self, incomplete: &IncompleteReplicas, chunk: ChunkId) {
        let (Some(job), Some(replica)) = (self.jobs.get_mut(&chunk), incomplete.get(chunk)) else { return };
        job.work.clear();
        job.suspects = replica.suspects.clone();
        job.suspects.extend(merge_runs(job.bad.keys().map(|block| (*block, 1)).collect()));
        job.plan_skips();
        job.list_from = Some(0);
        job.listing = false;
    }

    /// Sends as many requests as the windows allow.
    pub(in crate::core) fn advance(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        out: &mut Effects,
    ) {
        let Some(job) = self.jobs.get(&chunk) else { return };
        if job.phase != Phase::Copying || job.retry_at.is_some() {
            return;
        }
        let is_comparing = job.tails.is_comparing();
        let Some(&(cs, addr)) = job.order.sources.get(job.source) else {
            return if is_comparing {
                self.begin_copying(context, now, chunk, out)
            } else {
                self.sources_exhausted(context, now, chunk, out)
            };
        };
        let Some(version) = context.storage.store().chunk(chunk).map(|info| info.version) else {
            return self.cancel(chunk);
        };
        let Some(base) = context.incomplete.get(chunk).map(|replica| replica.base) else { return self.cancel(chunk) };
        if self.finish_copying(context.incomplete, chunk) {
            return self.source_done(context, now, chunk, out);
        }
        let Some(link) = context.peers.link_to(context.link_ids, now, cs, addr, out) else {
            // Otherwise one unreachable server would delay every rebuild that has it as a source.
            if is_comparing && context.peers.is_unreachable(now, addr) {
                self.next_source(context, now, chunk, None, out);
            }
            return;
        };
        let job = self.jobs.get_mut(&chunk).expect("found above");
        let attempt = job.attempt;
        if let Some(from_block) = job.list_from.filter(|_| !job.listing && job.work.is_empty()) {
            job.listing = true;
            let request = if is_comparing {
                CsRequest::Unsettled { chunk, version, from_block }
            } else {
                CsRequest::Changed { chunk, version, after: base, from_block }
            };
            context.peers.call_source(link, chunk, attempt, &request, out);
        }
        while let Some((first_block, block_count)) = self.next_read(context, now, chunk) {
            let request = repair_read(self.jobs[&chunk].order.volume, chunk, version, (first_block, block_count));
            context.peers.ask_blocks(now, link, attempt, PeerCall::Blocks { first_block, block_count }, &request, out);
        }
        // Holes cost no read; they may have been the last of the work.
        if self.finish_copying(context.incomplete, chunk) {
            self.source_done(context, now, chunk, out);
        } else if self.jobs.get(&chunk).is_some_and(Job::needs_next_page) {
            // Every block of this page was here already, so no answer would lead to the next page.
            self.advance(context, now, chunk, out);
        }
    }

    /// The source has supplied all that it can. Ends the rebuild, or asks the next source for blocks that were damaged
    /// or outdated there.
    fn source_done(&mut self, context: &mut RebuildContext<'_>, now: Now, chunk: ChunkId, out: &mut Effects) {
        let fresh = context.incomplete.get(chunk).map(|replica| &replica.fresh);
        let lacks = |job: &Job| job.damaged_runs > 0 || fresh.is_some_and(|fresh| job.tails.lacks_any(fresh));
        match self.jobs.get_mut(&chunk).filter(|job| lacks(job)) {
            Some(job) => {
                job.partial_sources += 1;
                self.next_source(context, now, chunk, None, out);
            }
            None => self.finish(chunk),
        }
    }

    /// Handles a round in which no source completed the replica: retries, declares blocks lost, or fails.
    ///
    /// If no server has the chunk, it was allocated and no write to it was ever acknowledged. The first source then
    /// creates it empty at the current version, and serves as a normal source. Treating the absent chunk as empty would
    /// be unsafe: a holder with an older map could still create it there, and write to it without this replica.
    fn sources_exhausted(&mut self, context: &mut RebuildContext<'_>, now: Now, chunk: ChunkId, out: &mut Effects) {
        match self.jobs.get(&chunk).filter(|job| job.order.sources.is_empty()) {
            Some(job) if job.order.created => return self.refill(context, now, chunk),
            Some(_) => return self.accept_own_replica(context.incomplete, context.mds, chunk, out),
            None => {}
        }
        let version = context.storage.store().chunk(chunk).map(|info| info.version);
        let is_new = context.incomplete.get(chunk).is_some_and(|replica| replica.base.is_none());
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        let nowhere = job.absent > 0 && job.absent == job.order.sources.len();
        let Some(version) = version.filter(|_| nowhere && is_new && !job.order.created) else {
            // The first round may take long, and skips sources that are slow or badly damaged.
            if now.mono < job.last_block_at + ORDER_TIMEOUT || !job.is_retry {
                job.is_retry = true;
                return self.switch_source(context, now, chunk, 0, Some(now.mono + ROUND_AFTER), out);
            }
            let reason = job.reason.clone();
            if !self.declare_blocks_lost(context, now, chunk, out) {
                self.fail(context.mds, chunk, reason, out);
            }
            return;
        };
        job.source = 0;
        job.absent = 0;
        job.listing = true;
        let attempt = job.attempt;
        let (cs, addr) = job.order.sources[0];
        let order = job.order.clone();
        let Some(link) = context.peers.link_to(context.link_ids, now, cs, addr, out) else {
            // The round begins again when the link is up.
            self.jobs.get_mut(&chunk).expect("found above").listing = false;
            return;
        };
        out.log.push(format!("{chunk} was never created: it is created on {}", order.sources[0].0));
        let request = CsRequest::Create {
            chunk,
            volume: order.volume,
            layer: order.entry.layer,
            index: order.entry.index,
            block_count: order.block_count,
            version,
            epoch: Epoch(0),
        };
        context.peers.call_source(link, chunk, attempt, &request, out);
    }

    /// True if all work at the current source is done. If a write has failed, it restarts the listing instead.
    fn finish_copying(&mut self, incomplete: &IncompleteReplicas, chunk: ChunkId) -> bool {
        let Some(job) = self.jobs.get_mut(&chunk) else { return false };
        if job.list_from.is_some() || job.listing || !job.work.is_empty() {
            return false;
        }
        if planted!("cs_rebuilt_before_last_block") {
            return true;
        }
        if job.reads > 0 || job.writes > 0 {
            return false;
        }
        if std::mem::take(&mut job.recheck) {
            self.relist(incomplete, chunk);
            return false;
        }
        true
    }

    /// The next blocks to read, if another read may begin now. Holes on the way are unmapped.
    fn next_read(&mut self, context: &mut RebuildContext<'_>, now: Now, chunk: ChunkId) -> Option<(u32, u32)> {
        loop {
            let in_flight = self.in_flight();
            let window = context.traffic.repair_window(now, self.is_urgent());
            let full = in_flight >= window || self.is_outranked(chunk);
            let job = self.jobs.get(&chunk)?;
            let is_link_full = !context.peers.has_room(job.source_addr()?) || self.is_queued_behind(job);
            let job = self.jobs.get_mut(&chunk)?;
            job.awaits_window = false;
            job.awaits_link = false;
            if job.phase != Phase::Copying || job.reads >= READS_MAX || job.writes >= 2 * READS_MAX {
                return None;
            }
            let range = *job.work.front()?;
            let fresh = &context.incomplete.get(chunk)?.fresh;
            let block_limit = (fresh.len() * 64) as u32;
            let end = range.first_block.saturating_add(range.block_count).min(block_limit);
            let count_max = if range.mapped { (window / 2).clamp(WINDOW_MIN, READ_BLOCKS) } else { u32::MAX / 2 };
            let Some((first, count)) = run_outside(fresh, range.first_block, end, count_max) else {
                job.work.pop_front();
                continue;
            };
            // Suspects are often among the changed blocks too. Those on their way are fresh once they are stored.
            if range.mapped && first < job.asked_end && job.reads + job.writes > 0 {
                return None;
            }
            job.awaits_window = range.mapped && full && in_flight > 0;
            job.awaits_link = range.mapped && is_link_full && !job.awaits_window;
            if job.awaits_window || job.awaits_link {
                return None;
            }
            job.asked_end = first + count;
            let done = first + count - range.first_block;
            let front = job.work.front_mut().expect("looked at above");
            front.first_block += done;
            front.block_count = front.block_count.saturating_sub(done);
            if front.block_count == 0 {
                job.work.pop_front();
            }
            if !range.mapped {
                let volume = job.order.volume;
                let attempt = job.attempt;
                job.writes += 1;
                let write = RepairWrite {
                    volume,
                    chunk,
                    attempt,
                    first_block: first,
                    block_count: count,
                    tail: range.tail,
                    content: Copied::Holes,
                };
                self.store_copied(context, now, write);
                continue;
            }
            job.reads += 1;
            job.read_weight += weight(count);
            self.reads += 1;
            return Some((first, count));
        }
    }

    /// The answer to a call: a list of changed or of unsettled blocks, or that the chunk was created.
    pub(in crate::core) fn on_source_reply(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        attempt: u64,
        reply: Result<CsReply, CsError>,
        out: &mut Effects,
    ) {
        let Some(job) = self.job(chunk, attempt) else { return };
        job.listing = false;
        match reply {
            Ok(CsReply::Ranges { ranges, next }) => {
                job.progress_at = now.mono;
                job.extensions = 0;
                let is_valid = next.is_none_or(|next| Some(next) > job.list_from)
                    && ranges.iter().all(|range| range.first_block.checked_add(range.block_count).is_some());
                if !is_valid {
                    return self.next_source(context, now, chunk, Some("its list of blocks is invalid".into()), out);
                }
                job.list_from = next;
                if job.tails.is_comparing() {
                    return self.on_unsettled(context, now, chunk, &ranges, out);
                }
                let suspects = if next.is_none() { std::mem::take(&mut job.suspects) } else { Vec::new() };
                let suspect =
                    |(first_block, block_count)| BlockRange { first_block, block_count, mapped: true, tail: None };
                let ranges = ranges.into_iter().chain(suspects.into_iter().map(suspect));
                job.work.extend(ranges.flat_map(|range| job.tails.without_skipped(range)));
                self.advance(context, now, chunk, out);
            }
            // The chunk was created there.
            Ok(CsReply::Done) => {
                job.progress_at = now.mono;
                self.advance(context, now, chunk, out);
            }
            Ok(other) => self.next_source(context, now, chunk, Some(format!("it answered {other:?}")), out),
            Err(CsError::NoSuchChunk(_)) => {
                job.absent += 1;
                self.next_source(context, now, chunk, Some("it has no such chunk".to_owned()), out);
            }
            Err(CsError::VersionMismatch { .. }) => self.retry_source(now, chunk, "it is at another version"),
            Err(error) => self.next_source(context, now, chunk, Some(error.to_string()), out),
        }
    }

    #[expect(clippy::too_many_arguments, reason = "an answer with everything that identifies it")]
    pub(in crate::core) fn on_blocks(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        attempt: u64,
        blocks: (u32, u32),
        reply: DataReply,
        payload: Buf,
        out: &mut Effects,
    ) {
        self.has_freed_window = true;
        let Some(job) = self.job(chunk, attempt) else { return };
        job.reads -= 1;
        job.read_weight -= weight(blocks.1);
        if job.phase != Phase::Copying {
            return;
        }
        let (first_block, block_count) = blocks;
        let range = BlockRange { first_block, block_count, mapped: true, tail: None };
        let problem = match reply.status {
            DataStatus::Ok if reply.block_count != block_count => Some("it answered with other blocks".to_owned()),
            DataStatus::Ok => {
                let sums = payload.chunks_exact(BLOCK_SIZE).zip(&reply.checksums);
                let good = sums.into_iter().all(|(block, checksum)| crc64(block) == *checksum);
                (!good).then(|| format!("blocks {first_block}+{block_count} arrived damaged"))
            }
            DataStatus::VersionMismatch => {
                job.work.push_front(range);
                return self.retry_source(now, chunk, "it is at another version");
            }
            DataStatus::Corrupt if reply.detail == BLOCK_UNKNOWN && block_count > 1 => {
                self.ask_halves(now, chunk, blocks);
                return self.advance(context, now, chunk, out);
            }
            DataStatus::Corrupt
                if has_block_in(reply.detail, first_block, block_count)
                    && (job.damaged_runs < DAMAGED_RUNS_MAX || job.is_retry) =>
            {
                let bad = reply.detail as u32;
                let bad = bad..(bad + reply.block_count.max(1)).min(first_block + block_count);
                bad.clone().for_each(|block| job.note_bad(block, &reply));
                self.skip_damaged(now, chunk, bad, blocks);
                return self.advance(context, now, chunk, out);
            }
            status => Some(format!("it answered {status:?} for blocks {first_block}+{block_count}")),
        };
        if problem.is_some() {
            return self.next_source(context, now, chunk, problem, out);
        }
        job.progress_at = now.mono;
        job.last_block_at = now.mono;
        job.extensions = 0;
        let volume = job.order.volume;
        let mut at = 0usize;
        let holes = reply.flags & FLAG_ZERO != 0;
        // Written zeros keep their space. Suspects are read even where they are holes, and those must take no space.
        let suspects = context.incomplete.get(chunk).map_or(&[][..], |replica| &replica.suspects);
        let is_hole = |index: usize| {
            reply.checksums[index] == ZERO_BLOCK_CHECKSUM
                && is_in_runs(suspects, first_block + index as u32)
                && is_zero(&payload[index * BLOCK_SIZE..][..BLOCK_SIZE])
        };
        let is_hole: Vec<bool> = (0..block_count as usize).map(|index| holes || is_hole(index)).collect();
        // The unsettled write that this content comes from.
        let tail_of = |index: usize| reply.labels.get(index).copied().filter(|label| *label != Default::default());
        // Runs of equal kind and origin become one write each.
        while at < block_count as usize {
            let hole = is_hole[at];
            let tail = tail_of(at);
            let alike = |index: &usize| is_hole[*index] == hole && tail_of(*index) == tail;
            let len = (at..block_count as usize).take_while(alike).count();
            let content = if hole {
                Copied::Holes
            } else {
                let data = payload.slice(at * BLOCK_SIZE, len * BLOCK_SIZE);
                Copied::Data(data, reply.checksums[at..at + len].to_vec())
            };
            let first_block = first_block + at as u32;
            if let Some(job) = self.job(chunk, attempt) {
                job.writes += 1;
            }
            let block_count = len as u32;
            self.store_copied(
                context,
                now,
                RepairWrite { volume, chunk, attempt, first_block, block_count, tail, content },
            );
            at += len;
        }
        self.advance(context, now, chunk, out);
    }

    /// Asks the same source again in a moment; its version or ours is about to change.
    fn retry_source(&mut self, now: Now, chunk: ChunkId, reason: &str) {
        if let Some(job) = self.jobs.get_mut(&chunk) {
            job.retry_at = Some(now.mono + RETRY_AFTER);
            // The source has answered, so it gets no extension for being busy.
            job.extensions = EXTENSIONS_MAX;
            job.reason = format!("source {}: {reason}", job.source);
        }
    }

    /// Continues with the next source; without one, see [`Self::sources_exhausted`].
    pub(super) fn next_source(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        reason: Option<String>,
        out: &mut Effects,
    ) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        if job.phase != Phase::Copying {
            return;
        }
        if let Some(reason) = reason {
            let name = job.order.sources.get(job.source).map(|source| source.0);
            job.reason = format!("{}: {reason}", name.unwrap_or_default());
        }
        let next = job.source + 1;
        self.switch_source(context, now, chunk, next, None, out);
    }

    /// Starts over with another source. Copied blocks are kept.
    pub(super) fn switch_source(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        chunk: ChunkId,
        source: usize,
        retry_at: Option<Instant>,
        out: &mut Effects,
    ) {
        self.attempts += 1;
        let attempt = self.attempts;
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        job.source = source;
        if source == 0 {
            job.begin_round();
        }
        if job.phase != Phase::Copying {
            return;
        }
        // Writes of the old attempt still come back; a new attempt must not count them.
        job.attempt = attempt;
        job.damaged_runs = 0;
        job.reads = 0;
        job.read_weight = 0;
        job.writes = 0;
        job.retry_at = retry_at;
        job.awaits_window = false;
        job.awaits_link = false;
        job.progress_at = now.mono;
        job.extensions = 0;
        self.relist(context.incomplete, chunk);
        self.advance(context, now, chunk, out);
    }
}
