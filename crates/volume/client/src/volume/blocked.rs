//! Keeps a write that waits for its chunk from holding up the rest of the volume.
//!
//! The settled mark is a prefix, and only so much may be unsettled behind it. So a waiting write gives its sequence up,
//! and keeps its range lock and its caller:
//!
//! - If the chunk is below its minimum, the write settles on the replicas that are left, without being acknowledged.
//!   It is made once more when there are enough.
//! - If no replica can be reached, it takes a new sequence. Some may have it under the old one. They hear no mark that
//!   would drop that from their tails until the new one is settled.

use super::Volume;
use super::write::{Body, Part};
use crate::io::Ctx;
use crate::servers::Ask;
use cairn_stdx::planted;

/// A server hears no mark above `mark` until the write `until` is settled.
#[derive(Clone, Copy)]
pub(super) struct HeldMark {
    mark: u64,
    until: u64,
}

impl Volume {
    /// Every replica has this write, but they are too few.
    pub(super) fn settle_unacknowledged(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(part) = self.parts.get_mut(id) else { return };
        let Body::Write(write) = &mut part.body else { return };
        let taken = write.take_sent();
        let sequence = taken.sequence;
        let body = Body::Write(Box::new(taken));
        self.tracker.acknowledge(sequence, Some(Box::new(Part { body, ..*part })));
        self.start_part(ctx, id);
        self.advance(ctx);
    }

    /// The settled mark for a request that goes to these servers.
    pub(super) fn mark_for(&self, slots: impl IntoIterator<Item = u16>) -> u64 {
        let is_held = |held: &HeldMark| self.tracker.settled() < held.until;
        let held = slots.into_iter().filter_map(|slot| self.server(slot).held_mark).filter(is_held);
        held.map(|held| held.mark).fold(self.mark_for_servers(), u64::min)
    }

    /// Gives new sequences to the oldest writes, as long as they have no reachable replica and hold up others.
    pub(super) fn pass_stuck_writes(&mut self, ctx: &mut Ctx<'_>) {
        if self.servers.iter().all(|server| server.needed.is_empty()) || planted!("one_chunk_blocks_its_volume") {
            return;
        }
        let Some(last) = self.tracker.last_kept() else { return };
        while let Some(id) = self.stuck_write(self.tracker.settled() + 1).filter(|_| self.tracker.settled() < last) {
            let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get_mut(id) else { return };
            let index = *index;
            let old = write.sequence;
            let sequence = self.tracker.reissue(old);
            let slots = write.renumber(self.tracker.last());
            self.chunk(index).unsettled += 1;
            let settled = self.tracker.settled();
            for slot in slots {
                let server = &mut self.servers[slot as usize];
                ctx.servers.cancel(server.number, self.key, |ask| *ask == Ask::Write { part: id });
                let mark = server.held_mark.filter(|held| settled < held.until).map_or(old - 1, |held| held.mark);
                server.held_mark = Some(HeldMark { mark, until: sequence });
            }
            self.drive(ctx, index);
            self.advance(ctx);
        }
    }

    /// The part of the write with this sequence, if it was never acknowledged and none of its servers answers.
    fn stuck_write(&self, sequence: u64) -> Option<u64> {
        let is_stuck = |(_, part): &(u64, &Part)| {
            let Body::Write(write) = &part.body else { return false };
            let is_absent = |slot: u16| !self.server(slot).needed.is_empty();
            let entry = || self.chunks.get(&part.index).and_then(|chunk| chunk.entry.as_ref());
            write.sequence == sequence
                && !(part.revived || write.undoing || write.given_back)
                && entry().is_some_and(|entry| entry.reps.iter().all(|rep| is_absent(rep.slot)))
        };
        self.parts.iter().find(is_stuck).map(|(id, _)| id)
    }
}
