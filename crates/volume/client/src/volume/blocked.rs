//! Keeps a write that waits for its chunk from blocking the rest of the volume.
//!
//! The settled mark covers a prefix of the sequences, and only a limited amount may be unsettled after it. So a waiting
//! write gives up its sequence, but keeps its range lock and its caller.
//!
//! If the chunk has fewer replicas than its minimum, the write settles on the remaining ones without being
//! acknowledged. It is repeated when there are enough.
//!
//! If no replica is reachable, the write takes a new sequence. Some may have it under the old one. They are sent no
//! mark that would drop it from their tails until the new sequence is settled.

use super::Volume;
use super::state::part::{Body, Part};
use super::state::server_slots::HeldMark;
use crate::io::Ctx;
use crate::servers::Ask;
use cairn_stdx::planted;

impl Volume {
    /// Gives new sequences to the oldest writes, as long as they have no reachable replica and hold up others.
    pub(super) fn renumber_stuck_writes(&mut self, ctx: &mut Ctx<'_>) {
        if self.servers.iter().all(|server| server.needed.is_empty()) || planted!("one_chunk_blocks_its_volume") {
            return;
        }
        self.fold();
        let Some(last) = self.tracker.last_kept() else { return };
        while let Some(id) = self
            .parts
            .stuck_write(&self.chunks, &self.servers, self.tracker.settled() + 1)
            .filter(|_| self.tracker.settled() < last)
        {
            let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get_mut(id) else { return };
            let index = *index;
            let old = write.sequence;
            let sequence = self.tracker.reissue(old);
            let slots = write.renumber(self.tracker.last());
            self.chunks.chunk(index).unsettled += 1;
            let settled = self.tracker.settled();
            for slot in slots {
                let server = self.servers.server_mut(slot);
                ctx.servers.cancel(server.number, self.lease.key(), |ask| *ask == Ask::Write { part: id });
                let mark = server.held_mark.filter(|held| settled < held.until).map_or(old - 1, |held| held.mark);
                server.held_mark = Some(HeldMark { mark, until: sequence });
            }
            self.drive(ctx, index);
            self.advance(ctx);
        }
    }
}
