//! Stores copied blocks. They queue behind control operations, and never overwrite a client's newer write.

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
        if volume.is_blocked() {
            volume.waiting.push_back(Waiting::Repair(repair));
        } else {
            self.submit_copied(context.storage, context.volumes, context.incomplete, context.health, now, repair);
        }
    }

    /// Submits the blocks that are still not fresh, at the replica's current version.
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
            incomplete.get(chunk).and_then(|replica| run_outside(&replica.fresh, at, end, u32::MAX / 2))
        {
            at = first + count;
            // Later client writes reach the store later, so from here on the block is as good as copied.
            let replica = incomplete.get_mut(chunk).expect("found above");
            match &content {
                Copied::Lost { .. } => replica.mark_lost(first),
                Copied::Data(..) | Copied::Holes => replica.mark_fresh(first, count),
            }
            let volume = volumes.get_mut(id).expect("a volume under rebuild is kept");
            volume.writes += 1;
            // A write that is unsettled at the source stays so here, even from an ended epoch, so that the next holder
            // reconciles it. All other blocks get sequence zero, which never enters the tail.
            let (epoch, sequence) = tail.filter(|tail| *tail > settled).unwrap_or((volume.fenced, Sequence(0)));
            if epoch == volume.fenced {
                // The holder may resend this write or an earlier one. Writes of a later epoch are found in the tail
                // when that is fenced.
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
                    let checksums = checksums[skip..skip + len].into();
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
        self.has_freed_window = true;
        if let Some(job) = self.job(chunk, attempt) {
            job.writes -= 1;
            job.progress_at = now.mono;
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
        self.has_freed_window = true;
        match result {
            Ok(StoreReply::Written { .. }) => {
                context.incomplete.note_kept(context.storage.store(), chunk, first_block);
                self.end_write(now, chunk, attempt);
                self.advance(context, now, chunk, out);
            }
            Ok(other) => panic!("the store answers a write with {other:?}"),
            Err(error) => {
                if let Some(replica) = context.incomplete.get_mut(chunk) {
                    replica.mark_stale(first_block, block_count);
                }
                self.recheck(chunk);
                if self.job(chunk, attempt).is_some() {
                    self.fail(context.mds, chunk, error.to_string(), out);
                }
            }
        }
    }
}
