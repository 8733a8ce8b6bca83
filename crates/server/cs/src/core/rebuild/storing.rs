//! Copied blocks on their way into the store: behind control operations, and never over what a client wrote since.

use super::{Copied, RepairWrite};
use crate::blocks::run_outside;
use crate::core::data::weight;
use crate::core::volume::Waiting;
use crate::core::{CsCore, Pending};
use cairn_store::{StoreError, StoreReply, StoreRequest};
use cairn_types::{BLOCK_SIZE, ChunkId, Sequence, VolumeId};
use cairn_wire::{Effects, Now};

impl CsCore {
    /// Stores copied blocks, behind control operations if there are any.
    pub(super) fn repair(&mut self, now: Now, repair: RepairWrite) {
        let volume = self.loaded(now, repair.volume);
        if volume.is_held() {
            volume.waiting.push_back(Waiting::Repair(repair));
        } else {
            self.submit_repair(now, repair);
        }
    }

    /// Gives the blocks that are not fresh by now to the store, under the version the copy has by now.
    pub(in crate::core) fn submit_repair(&mut self, now: Now, repair: RepairWrite) {
        let RepairWrite { volume: id, chunk, attempt, first_block, block_count, tail, content } = repair;
        let live = self.rebuilds.job(chunk, attempt).is_some() && self.failed.is_none();
        let (true, Some(version)) = (live, self.store.chunk(chunk).map(|info| info.version)) else {
            return self.repair_settled(now, chunk, attempt);
        };
        let mut at = first_block;
        let end = first_block + block_count;
        let settled = self.settled_mark(id);
        let mut parts = 0;
        while let Some((first, count)) =
            self.copies.get(&chunk).and_then(|c| run_outside(&c.fresh, at, end, u32::MAX / 2))
        {
            at = first + count;
            // Later client writes reach the store later, so from here on the block is as good as copied.
            let copy = self.copies.get_mut(&chunk).expect("found above");
            match &content {
                Copied::Lost { .. } => copy.give_up(first),
                Copied::Data(..) | Copied::Holes => copy.take(first, count),
            }
            let volume = self.volumes.get_mut(&id).expect("a volume under rebuild is kept");
            volume.writes += 1;
            // What is unsettled at the source is so here, also of an epoch that has ended: the next holder compares it.
            // All the rest has sequence zero, which is no write of a holder and never part of the unsettled tail.
            let (epoch, sequence) = tail.filter(|tail| *tail > settled).unwrap_or((volume.fenced, Sequence(0)));
            if epoch == volume.fenced {
                // Its holder may send it again, or an earlier write of these blocks. One of an epoch not fenced here
                // yet is looked up in the tail when it is.
                volume.marks.copied(sequence);
            }
            let request = match &content {
                Copied::Lost { checksum } => {
                    StoreRequest::GiveUp { chunk, version, epoch, sequence, block: first, checksum: *checksum }
                }
                Copied::Holes => StoreRequest::Unmap {
                    chunk,
                    version,
                    epoch,
                    sequence,
                    first_block: first,
                    block_count: count,
                    durable: false,
                    copied: true,
                },
                Copied::Data(bytes, checksums) => {
                    let skip = (first - first_block) as usize;
                    let len = count as usize;
                    let checksums = checksums[skip..skip + len].to_vec();
                    let data = bytes.slice(skip * BLOCK_SIZE, len * BLOCK_SIZE);
                    StoreRequest::Write {
                        chunk,
                        version,
                        epoch,
                        sequence,
                        first_block: first,
                        checksums,
                        data,
                        durable: false,
                        copied: true,
                    }
                }
            };
            parts += 1;
            self.rebuilds.storing += weight(count);
            let blocks = (first, count);
            self.submit(
                Pending::Repair { volume: id, chunk, attempt, first_block: blocks.0, block_count: blocks.1 },
                request,
            );
        }
        // The job counts one write for the whole piece; now it counts the parts.
        if let Some(job) = self.rebuilds.job(chunk, attempt) {
            job.writes += parts;
        }
        self.repair_settled(now, chunk, attempt);
    }

    fn repair_settled(&mut self, now: Now, chunk: ChunkId, attempt: u64) {
        self.rebuilds.moved = true;
        if let Some(job) = self.rebuilds.job(chunk, attempt) {
            job.writes -= 1;
            job.progress = now.mono;
        }
    }

    #[expect(clippy::too_many_arguments, reason = "an answer with everything that identifies it")]
    pub(in crate::core) fn on_repaired(
        &mut self,
        now: Now,
        id: VolumeId,
        chunk: ChunkId,
        attempt: u64,
        blocks: (u32, u32),
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        self.rebuilds.storing -= weight(blocks.1);
        self.rebuilds.moved = true;
        let volume = self.volumes.get_mut(&id).expect("a volume with writes is kept");
        volume.writes -= 1;
        let idle = volume.writes == 0 && !volume.waiting.is_empty();
        match result {
            Ok(StoreReply::Written { lsn }) => {
                self.repair_bytes.1 += u64::from(blocks.1) * cairn_types::BLOCK_SIZE_U64;
                // The flush that ends the rebuild covers it; the timer covers an abandoned one.
                self.flushes.answered(now.mono, lsn);
                self.note_kept(chunk, blocks.0);
                self.repair_settled(now, chunk, attempt);
                self.advance(now, chunk, out);
            }
            Ok(other) => panic!("the store answers a write with {other:?}"),
            Err(error) => {
                if let Some(copy) = self.copies.get_mut(&chunk) {
                    copy.miss(blocks.0, blocks.1);
                }
                self.rebuilds.recheck(chunk);
                if self.rebuilds.job(chunk, attempt).is_some() {
                    self.rebuild_failed(chunk, error.to_string(), out);
                }
            }
        }
        if idle {
            self.drain(now, id, out);
        }
    }
}
