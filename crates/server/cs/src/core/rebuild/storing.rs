//! Copied blocks on their way into the store: behind control operations, and never over what a client wrote since.

use super::{Copied, RebuildContext, Rebuilds, RepairWrite};
use crate::blocks::run_outside;
use crate::core::data::weight;
use crate::core::health::Health;
use crate::core::incomplete::IncompleteReplicas;
use crate::core::storage::{Pending, Storage};
use crate::core::volume::Waiting;
use crate::core::volumes::Volumes;
use cairn_store::{StoreError, StoreReply, StoreRequest};
use cairn_types::{BLOCK_SIZE, ChunkId, Sequence, VolumeId};
use cairn_wire::{Effects, Now};

/// A write of copied blocks at the store.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct CopyInFlight {
    pub volume: VolumeId,
    pub chunk: ChunkId,
    attempt: u64,
    pub first_block: u32,
    pub block_count: u32,
}

impl Rebuilds {
    /// Stores copied blocks, behind control operations if there are any.
    pub(super) fn store_copied(&mut self, context: &mut RebuildContext<'_>, now: Now, repair: RepairWrite) {
        let volume = context.volumes.load(context.storage.store(), now, repair.volume);
        if volume.is_held() {
            volume.waiting.push_back(Waiting::Repair(repair));
        } else {
            self.submit_copied(context.storage, context.volumes, context.incomplete, context.health, now, repair);
        }
    }

    /// Gives the blocks that are not fresh by now to the store, under the version the copy has by now.
    pub(in crate::core) fn submit_copied(
        &mut self,
        storage: &mut Storage,
        volumes: &mut Volumes,
        incomplete: &mut IncompleteReplicas,
        health: &Health,
        now: Now,
        repair: RepairWrite,
    ) {
        let RepairWrite { volume: id, chunk, attempt, first_block, block_count, tail, content } = repair;
        let live = self.job(chunk, attempt).is_some() && !health.is_failed();
        let Some(version) = storage.store().chunk(chunk).map(|info| info.version).filter(|_| live) else {
            return self.end_write(now, chunk, attempt);
        };
        let mut at = first_block;
        let end = first_block + block_count;
        let settled = volumes.settled_mark(storage.store(), id);
        let mut parts = 0;
        while let Some((first, count)) =
            incomplete.get(chunk).and_then(|copy| run_outside(&copy.fresh, at, end, u32::MAX / 2))
        {
            at = first + count;
            // Later client writes reach the store later, so from here on the block is as good as copied.
            let copy = incomplete.get_mut(chunk).expect("found above");
            match &content {
                Copied::Lost { .. } => copy.give_up(first),
                Copied::Data(..) | Copied::Holes => copy.take(first, count),
            }
            let volume = volumes.get_mut(id).expect("a volume under rebuild is kept");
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
            self.storing += weight(count);
            let write = CopyInFlight { volume: id, chunk, attempt, first_block: first, block_count: count };
            storage.submit(Pending::Repair(write), request);
        }
        // The job counts one write for the whole piece; now it counts the parts.
        if let Some(job) = self.job(chunk, attempt) {
            job.writes += parts;
        }
        self.end_write(now, chunk, attempt);
    }

    fn end_write(&mut self, now: Now, chunk: ChunkId, attempt: u64) {
        self.moved = true;
        if let Some(job) = self.job(chunk, attempt) {
            job.writes -= 1;
            job.progress = now.mono;
        }
    }

    pub(in crate::core) fn on_stored(
        &mut self,
        context: &mut RebuildContext<'_>,
        now: Now,
        write: CopyInFlight,
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        let CopyInFlight { chunk, attempt, first_block, block_count, .. } = write;
        self.storing -= weight(block_count);
        self.moved = true;
        match result {
            Ok(StoreReply::Written { .. }) => {
                context.incomplete.note_kept(context.storage.store(), chunk, first_block);
                self.end_write(now, chunk, attempt);
                self.advance(context, now, chunk, out);
            }
            Ok(other) => panic!("the store answers a write with {other:?}"),
            Err(error) => {
                if let Some(copy) = context.incomplete.get_mut(chunk) {
                    copy.miss(first_block, block_count);
                }
                self.recheck(chunk);
                if self.job(chunk, attempt).is_some() {
                    self.fail(context.mds, chunk, error.to_string(), out);
                }
            }
        }
    }
}
