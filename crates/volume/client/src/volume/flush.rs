//! Flushes and settling (rules 5 and 6).
//!
//! A flush ends when every write acknowledged before it is durable on all its servers, by the marks they report. A
//! server that failed is waited for until its chunks are raised without it; one that restarted until it was sent again
//! what it may have lost.

use super::ops::{Done, Kind, Op};
use super::{Fence, State, Volume};
use crate::config::{UNREPORTED_MAX, UNSETTLED_BYTES_MAX, UNSETTLED_MAX, UNSETTLED_OWN, UNSETTLED_TOTAL_MAX};
use crate::io::Ctx;
use crate::servers::{Ask, CallFor, Owner, Packet};
use crate::timers::Timer;
use cairn_env::block::{BlockError, BlockReply};
use cairn_stdx::planted;
use cairn_types::{Duration, Sequence};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::{DataOp, DataReply, DataStatus};
use std::rc::Rc;

/// Without traffic for this long everything unsettled is flushed and settled.
const IDLE_AFTER: Duration = Duration::from_secs(1);
const AGAIN_AFTER: Duration = Duration::from_millis(250);
/// A server that flushed while writes were on their way to it is asked again so soon: throttled writes wait for it.
const AGAIN_SOON: Duration = Duration::from_millis(3);

impl Volume {
    /// A flush of our own.
    pub(super) fn add_internal_flush(&mut self, ctx: &mut Ctx<'_>, done: Done) {
        if let Some(error) = self.death() {
            let error = error.clone();
            done.finish(ctx, Err(error));
            return;
        }
        self.add_op(ctx, Kind::flush(0, 0), done, false);
        self.pump(ctx);
    }

    /// Too much is unsettled: flush, once at a time.
    pub(super) fn flush_for_room(&mut self, ctx: &mut Ctx<'_>) {
        if !self.settling {
            self.settling = true;
            self.add_op(ctx, Kind::flush(0, 0), Done::Idle, false);
        }
    }

    pub(super) fn start_flush(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let upto = self.tracker.last();
        let covered = self.tracker.all_acknowledged();
        let op = self.ops.get_mut(&id).expect("the caller holds it");
        op.kind = Kind::flush(upto, covered);
        let by_user = matches!(op.done, Done::User(_));
        if by_user && ctx.unflushed_writes.take(self.id) && !planted!("flush_vouches_for_lost_writes") {
            self.loss_told_upto = covered;
            return self.finish_op(ctx, id, Err(BlockError::LostWrites));
        }
        self.check_flush(ctx, id);
    }

    /// Asks every server that something acknowledged is not durable on; ends the flush when there is none. What is
    /// being sent again is waited for.
    fn check_flush(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Kind::Flush { waiting, upto, .. }) = self.ops.get(&id).map(|op| &op.kind) else { return };
        let (slots, revived) = self.tracker.undurable(*upto);
        let by_user = || self.ops.get(&id).is_some_and(|op| matches!(op.done, Done::User(_)));
        if slots.is_empty() || (planted!("flush_ignores_marks") && by_user()) {
            if !revived {
                self.finish_op(ctx, id, Ok(BlockReply::Done));
            }
            return;
        }
        let asked: Vec<u16> = slots.into_iter().filter(|slot| !waiting.contains(slot)).collect();
        let Some(Kind::Flush { waiting, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) else { return };
        waiting.extend(&asked);
        // One packet for all, so that their answers are compared.
        let request = self.volume_request(DataOp::Flush);
        let packet = Rc::new(Packet::data(&request, Vec::new()));
        for slot in asked {
            let owner = Owner { volume: self.key, slot, ask: Ask::Flush { op: id } };
            let server = self.server_mut(slot);
            server.told = server.told.max(request.settled.0);
            ctx.servers.send(&mut ctx.io, server.number, Rc::clone(&packet), owner);
        }
    }

    /// A server answered a flush.
    pub(super) fn on_flushed(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, reply: &DataReply) {
        self.note_durable(ctx, slot, reply);
        match reply.status {
            DataStatus::Ok => {}
            DataStatus::StaleEpoch => return self.taken_over(ctx),
            DataStatus::NotFenced => {
                self.server_mut(slot).fence = Fence::No;
                self.ask_fence(ctx, slot);
            }
            DataStatus::DiskFailed => self.fail_server(ctx, slot),
            _ => {}
        }
        let Some(Kind::Flush { waiting, upto, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) else { return };
        if self.tracker.undurable(*upto).0.contains(&slot) {
            // It could not, or what it lacks is still on the way to it: it stays among those waited for until the
            // timer, so that nothing else asks it at once.
            let after = if reply.status == DataStatus::Ok { AGAIN_SOON } else { AGAIN_AFTER };
            ctx.io.timers.after(ctx.io.now, after, Timer::Flush(self.key, id, slot));
            return;
        }
        waiting.retain(|other| *other != slot);
        self.check_flush(ctx, id);
    }

    /// Time to ask one server again.
    pub(crate) fn on_flush_timer(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16) {
        let owner = Owner { volume: self.key, slot, ask: Ask::Flush { op: id } };
        if ctx.servers.is_asked(self.server(slot).number, owner) {
            // It was asked meanwhile, for another reason.
            return;
        }
        let Some(Kind::Flush { waiting, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) else { return };
        waiting.retain(|other| *other != slot);
        self.check_flush(ctx, id);
        self.pump(ctx);
    }

    fn flush_ops(&self) -> Vec<u64> {
        let mut ids: Vec<u64> =
            self.ops.iter().filter(|(_, op)| matches!(op.kind, Kind::Flush { .. })).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Something changed that flushes wait for. With `lost`, what was asked of that server was thrown away.
    pub(super) fn recheck_flushes(&mut self, ctx: &mut Ctx<'_>, lost: Option<u16>) {
        for id in self.flush_ops() {
            if let Some(Kind::Flush { waiting, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) {
                waiting.retain(|slot| Some(*slot) != lost);
            }
            self.check_flush(ctx, id);
        }
    }

    /// Acknowledged writes are gone, the first and the last of them with these numbers. Every flush under way that
    /// covers one says so. Where none covered them all the next to begin does, also under another lease.
    pub(super) fn fail_flushes(&mut self, ctx: &mut Ctx<'_>, (first, last): (u64, u64)) {
        for id in self.flush_ops() {
            let Some(Op { kind: Kind::Flush { upto, covered, .. }, done: Done::User(_), .. }) = self.ops.get(&id)
            else {
                continue;
            };
            if *upto >= first {
                self.loss_told_upto = self.loss_told_upto.max(*covered);
                self.finish_op(ctx, id, Err(BlockError::LostWrites));
            }
        }
        if self.loss_told_upto < last {
            ctx.unflushed_writes.lost(self.id);
        }
    }

    // How much may be unsettled.

    /// True when more writes may be taken.
    pub(super) fn has_room(&self) -> bool {
        let (count, bytes) = self.tracker.load();
        // Volumes that cannot settle must not hold up those that can.
        let shared = self.budget.get() < UNSETTLED_TOTAL_MAX || bytes < UNSETTLED_OWN;
        count < UNSETTLED_MAX && bytes < UNSETTLED_BYTES_MAX && shared
    }

    /// True when it is time to settle.
    pub(super) fn is_filling(&self) -> bool {
        let (count, bytes) = self.tracker.load();
        count >= UNSETTLED_MAX / 2 || bytes >= UNSETTLED_BYTES_MAX / 2 || self.budget.get() >= UNSETTLED_TOTAL_MAX / 2
    }

    /// Brings the sum over all volumes up to date.
    pub(super) fn tell_load(&mut self) {
        let bytes = self.tracker.load().1;
        self.budget.set(self.budget.get() - self.budgeted + bytes);
        self.budgeted = bytes;
    }

    /// Upkeep of a volume without traffic.
    pub(super) fn settle_if_idle(&mut self, ctx: &mut Ctx<'_>) {
        if self.state != State::Open {
            return;
        }
        let idle = ctx.io.now.saturating_since(self.last_traffic) >= IDLE_AFTER;
        if self.tracker.load().0 == 0 {
            if idle || self.servers.iter().any(|server| server.doubts) {
                self.send_settled(ctx);
            }
        } else if idle {
            self.flush_for_room(ctx);
        }
    }

    // What the servers are told.

    /// The settled mark for the servers: writes up to it leave their tails.
    pub(super) fn mark_for_servers(&self) -> u64 {
        let settled = self.tracker.settled();
        if planted!("settled_before_witnessed") {
            return settled;
        }
        self.reported.clamp(settled.saturating_sub(UNREPORTED_MAX), settled)
    }

    /// The settled mark, while writes up to it are not all reported.
    pub(crate) fn unreported(&self) -> Option<u64> {
        Some(self.tracker.settled()).filter(|settled| *settled > self.reported && self.state == State::Open)
    }

    /// True when being reported cannot wait: the lease is to go back, or writes come so fast that tails grow long.
    pub(crate) fn is_in_a_hurry(&self) -> bool {
        (self.release_wanted && self.refs == 0) || self.tracker.settled() >= self.reported + UNREPORTED_MAX / 4
    }

    /// The metadata servers have heard of logs that hold all writes up to `mark`.
    pub(crate) fn on_reported(&mut self, ctx: &mut Ctx<'_>, mark: u64) {
        if self.state != State::Open {
            return;
        }
        self.reported = mark;
        if self.refs == 0 {
            self.send_settled(ctx);
        }
        self.pump(ctx);
    }

    /// True when a server holds a tail that could be dropped.
    pub(super) fn has_marks_to_tell(&self) -> bool {
        self.all_slots().any(|slot| self.mark_to_tell(slot))
    }

    fn mark_to_tell(&self, slot: u16) -> bool {
        let server = self.server(slot);
        let mark = self.mark_for_servers();
        let held = self.tracker.sent_to(slot).max(if server.tail > 0 { self.opening_sequence } else { 0 });
        let news = mark > server.told && server.told < held;
        server.fence == Fence::Yes && !server.excused && (news || (server.doubts && held > 0))
    }

    /// Tells the settled mark to every server that holds a tail. It says as well that nothing acknowledged is missing
    /// there, so it is told only while nothing is unsettled; requests carry it otherwise.
    pub(super) fn send_settled(&mut self, ctx: &mut Ctx<'_>) {
        // Those of a closed volume are told once, when all is reported.
        if self.tracker.load().0 > 0 || (self.refs == 0 && self.unreported().is_some()) {
            return;
        }
        let mark = self.mark_for_servers();
        for slot in self.all_slots() {
            if self.mark_to_tell(slot) {
                let server = self.server_mut(slot);
                (server.told, server.doubts) = (mark, false);
                self.settles_unanswered += 1;
                let request = CsRequest::Settle { volume: self.id, epoch: self.epoch, settled: Sequence(mark) };
                self.cs_call(ctx, slot, &request, CallFor::Settle);
            }
        }
    }

    pub(super) fn on_settled(&mut self, ctx: &mut Ctx<'_>, result: Result<CsReply, CsError>) {
        self.settles_unanswered = self.settles_unanswered.saturating_sub(1);
        if let Err(CsError::StaleEpoch { .. }) = result {
            self.taken_over(ctx);
        }
    }
}
