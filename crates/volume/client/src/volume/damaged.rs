//! Writes whose data arrive damaged.
//!
//! Frames carry no checksum of the blocks in them: a chunk server compares the blocks with the sums of the request and
//! refuses what does not match. Where they match here, a bit flipped on the way or over there, and the write is sent
//! again. A server that gets it damaged each time is to blame when others took it, and its copy leaves the set; when
//! nobody took it, the write fails.
//!
//! Where they do not match here either, the data changed in the memory of this machine after the sums were made, and
//! nobody can be given what was meant. The write fails, and no copy is to blame: what some replicas took before is
//! taken back as if the others had no room ([`full`](super::full)). A write that was acknowledged, and is sent again
//! to a server that lost it, is whole on the others, so the copy without it leaves. When all have lost it, a flush
//! says so.

use super::write::{At, Body, Part};
use super::{State, Volume};
use crate::io::Ctx;
use cairn_types::Duration;

const SOON: Duration = Duration::from_millis(50);
const LATER: Duration = Duration::from_secs(1);
/// So often a server may get a write damaged by accident.
const ACCIDENTS_MAX: u8 = 3;

impl Volume {
    /// A server says that the data of a write do not match their sums.
    pub(super) fn on_damaged(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16) {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get_mut(id) else { return };
        let index = *index;
        let is_whole = write.is_whole();
        let Some(target) = write.targets.iter_mut().find(|target| target.slot == slot) else { return };
        let accidents = target.accidents;
        let again = is_whole && accidents < ACCIDENTS_MAX;
        target.accidents = accidents.saturating_add(1);
        if !again {
            target.at = At::Damaged;
        }
        if accidents <= ACCIDENTS_MAX {
            let what = match is_whole {
                true if again => "sending it again",
                true => "as on every earlier attempt",
                false => "it changed in the memory of this machine",
            };
            let cs = self.server(slot).cs;
            ctx.log(format!("data written to chunk {index} of {} arrived damaged at {cs}: {what}", self.id));
        }
        if again {
            self.retry_soon(ctx, id, SOON);
        } else {
            self.check_write(ctx, id);
        }
    }

    /// Goes on with a write that the server in `slot` cannot be given, once all replicas have answered.
    pub(super) fn on_undeliverable(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16) {
        let Some(Part { index, revived, body: Body::Write(write), .. }) = self.parts.get(id) else { return };
        let index = *index;
        let revived = *revived;
        let is_whole = write.is_whole();
        let is_taken = write.targets.iter().any(|target| target.at == At::Ok);
        if is_taken && (is_whole || revived || !self.is_current(index, slot)) {
            self.fail_copy(ctx, slot, index);
        } else if self.state == State::Fencing {
            self.on_refused_at_opening(ctx, id);
        } else if revived && is_whole {
            self.retry_soon(ctx, id, LATER);
        } else if revived {
            self.lose_write(ctx, id);
        } else if is_taken {
            self.undo(ctx, id);
        } else {
            self.end_refused(ctx, id);
        }
    }

    /// Every server lost an acknowledged write with its power, and what was kept of it here is damaged.
    fn lose_write(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return };
        let index = *index;
        let sequence = write.sequence;
        ctx.log(format!("a write to chunk {index} of {} that was not flushed is lost: a flush will fail", self.id));
        // First, or a flush that waits for it could end well once it is forgotten.
        self.fail_flushes(ctx, (sequence, sequence));
        self.drop_revived(|part, _| part == id);
        self.advance(ctx);
        self.drive(ctx, index);
        self.recheck_flushes(ctx, None);
    }
}
