//! Writes that fail their checksums at a chunk server.
//!
//! Frames carry no checksum of their payload. The server verifies the blocks against the checksums in the request, and
//! refuses a mismatch. If they still match in the client, a bit flipped in transit or on the server, and the write is
//! resent. A server that fails every time while others accept the write leaves the replica set. If none accepts it, the
//! write fails.
//!
//! If they do not match in the client either, its memory was corrupted after the checksums were computed. The write
//! fails and no replica is blamed. Those that accepted it are rolled back, as in [`full`](super::full). An acknowledged
//! write that is being resent is intact on the other replicas, so the one that lacks it leaves the set. If all have
//! lost it, the next flush fails.

use super::Volume;
use super::map::{RETRY_LATER, RETRY_SOON};
use super::next::Next;
use super::state::part::{Body, Delivery, Part};
use super::write::Writer;
use crate::io::Ctx;

/// How often a write is resent to a server that reports a checksum error.
const CHECKSUM_ERRORS_MAX: u8 = 3;

impl Volume {
    /// Every server has lost an acknowledged write in a power cut, and the client's copy is corrupt.
    pub(super) fn lose_write(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return };
        let index = *index;
        let sequence = write.sequence;
        ctx.log(format!(
            "a write to chunk {index} of {} that was not flushed is lost: a flush will fail",
            self.lease.id()
        ));
        // This comes first, or a flush that waits for the write would succeed once it is dropped.
        self.fail_flushes(ctx, sequence, sequence);
        self.parts.drop_resent(&mut self.chunks, &mut self.tracker, |part, _| part == id);
        self.advance(ctx);
        self.drive(ctx, index);
        self.recheck_flushes(ctx, None);
    }
}

impl Writer<'_> {
    /// Handles a server's report that the data of a write fails its checksums.
    pub(super) fn on_damaged(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16) -> Next {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get_mut(id) else { return Next::Wait };
        let index = *index;
        let is_intact = write.is_intact();
        let Some(target) = write.targets.iter_mut().find(|target| target.slot == slot) else { return Next::Wait };
        let checksum_errors = target.checksum_errors;
        let again = is_intact && checksum_errors < CHECKSUM_ERRORS_MAX;
        target.checksum_errors = checksum_errors.saturating_add(1);
        if !again {
            target.at = Delivery::Damaged;
        }
        if checksum_errors <= CHECKSUM_ERRORS_MAX {
            let what = if again {
                "sending it again"
            } else if is_intact {
                "as on every earlier attempt"
            } else {
                "it changed in the memory of this machine"
            };
            let cs = self.servers.server(slot).cs;
            ctx.log(format!("data written to chunk {index} of {} arrived damaged at {cs}: {what}", self.lease.id()));
        }
        if again {
            self.parts.retry_soon(ctx, self.lease, id, RETRY_SOON);
            Next::Wait
        } else {
            Next::CheckWrite(id)
        }
    }

    /// Decides about a write that keeps failing its checksums at `slot`, once all replicas have answered.
    pub(super) fn on_undeliverable(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16) -> Next {
        let Some(Part { index, resending, body: Body::Write(write), .. }) = self.parts.get(id) else {
            return Next::Wait;
        };
        let index = *index;
        let resending = *resending;
        let is_intact = write.is_intact();
        let is_taken = write.targets.iter().any(|target| target.at == Delivery::Ok);
        if is_taken && (is_intact || resending || !self.chunks.is_current(index, slot)) {
            self.chunks.fail_replica(ctx, self.lease, self.servers, slot, index);
            Next::Wait
        } else if self.lease.is_fencing() {
            Next::RefusedAtOpening(id)
        } else if resending && is_intact {
            self.parts.retry_soon(ctx, self.lease, id, RETRY_LATER);
            Next::Wait
        } else if resending {
            Next::LoseWrite(id)
        } else if is_taken {
            Next::RollBack(id)
        } else {
            Next::EndRefused(id)
        }
    }
}
