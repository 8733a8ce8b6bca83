//! Flushes and settling (rules 5 and 6).
//!
//! A flush ends when every write acknowledged before it is durable on all its servers, by the marks they report. A
//! server that failed is waited for until its chunks are raised without it; one that restarted until it was sent again
//! what it may have lost.

use super::Volume;
use super::state::operations::{Done, Kind, Op};
use super::state::server_slots::Fence;
use crate::io::Ctx;
use crate::servers::{Ask, Owner, Packet};
use crate::timers::Timer;
use cairn_env::block::{BlockError, BlockReply};
use cairn_stdx::planted;
use cairn_types::Duration;
use cairn_wire::data::{DataOp, DataReply, DataStatus};
use std::rc::Rc;

const FLUSH_RETRY_AFTER: Duration = Duration::from_millis(250);
/// The retry delay for a server that flushed while writes were in transit to it. It is short, because throttled writes
/// wait.
const FLUSH_RETRY_SOON: Duration = Duration::from_millis(3);

pub(crate) struct PendingReport {
    /// The settled mark that the report will cover.
    pub mark: u64,
    pub is_urgent: bool,
}

impl Volume {
    /// Starts a flush to settle writes, unless one is running.
    pub(super) fn flush_in_background(&mut self, ctx: &mut Ctx<'_>) {
        if self.ops.admit_background_flush() {
            self.add_op(ctx, Kind::flush(0, 0), Done::Idle, false);
        }
    }

    /// Sends the flush to each server on which an acknowledged write is not durable yet. Ends it when there is none,
    /// and no write is being resent.
    pub(super) fn check_flush(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Kind::Flush { waiting, upto, .. }) = self.ops.get(&id).map(|op| &op.kind) else { return };
        let (slots, resending) = self.tracker.undurable(*upto);
        let by_user = || self.ops.get(&id).is_some_and(|op| matches!(op.done, Done::User(_)));
        if slots.is_empty() || (planted!("flush_ignores_marks") && by_user()) {
            if !resending {
                self.finish_op(ctx, id, Ok(BlockReply::Done));
            }
            return;
        }
        let asked: Vec<u16> = slots.into_iter().filter(|slot| !waiting.contains(slot)).collect();
        let Some(Kind::Flush { waiting, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) else { return };
        waiting.extend(&asked);
        // The servers share one packet, so that their latencies are compared.
        let request = self.settlement.volume_request(&self.lease, &self.servers, &self.tracker, DataOp::Flush);
        let packet = Rc::new(Packet::data(&request, Default::default()));
        for slot in asked {
            let owner = Owner { volume: self.lease.key(), slot, ask: Ask::Flush { op: id } };
            let server = self.servers.server_mut(slot);
            server.sent_mark = server.sent_mark.max(request.settled.0);
            ctx.servers.send(&mut ctx.io, server.number, Rc::clone(&packet), owner);
        }
    }

    pub(super) fn on_flushed(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16, reply: &DataReply) {
        self.note_durable(ctx, slot, reply);
        match reply.status {
            DataStatus::Ok => {}
            DataStatus::StaleEpoch => return self.taken_over(ctx),
            DataStatus::NotFenced => {
                self.servers.server_mut(slot).fence = Fence::No;
                self.servers.ask_fence(ctx, &self.lease, slot);
            }
            DataStatus::DiskFailed => self.fail_server(ctx, slot),
            _ => {}
        }
        let Some(Kind::Flush { waiting, upto, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) else { return };
        if self.tracker.undurable(*upto).0.contains(&slot) {
            // The flush failed, or writes are still in transit. The server stays in `waiting` until the timer fires,
            // which prevents an immediate retry.
            let after = if reply.status == DataStatus::Ok { FLUSH_RETRY_SOON } else { FLUSH_RETRY_AFTER };
            ctx.io.timers.after(ctx.io.now, after, Timer::Flush(self.lease.key(), id, slot));
            return;
        }
        waiting.retain(|other| *other != slot);
        self.check_flush(ctx, id);
    }

    pub(super) fn on_flush_timer(&mut self, ctx: &mut Ctx<'_>, id: u64, slot: u16) {
        let owner = Owner { volume: self.lease.key(), slot, ask: Ask::Flush { op: id } };
        if ctx.servers.is_asked(self.servers.server(slot).number, owner) {
            // It was asked meanwhile, for another reason.
            return;
        }
        let Some(Kind::Flush { waiting, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) else { return };
        waiting.retain(|other| *other != slot);
        self.check_flush(ctx, id);
        self.pump(ctx);
    }

    /// Re-evaluates all flushes. `lost` is a server whose outstanding requests were cancelled.
    pub(super) fn recheck_flushes(&mut self, ctx: &mut Ctx<'_>, lost: Option<u16>) {
        for id in self.ops.flush_ops() {
            if let Some(Kind::Flush { waiting, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) {
                waiting.retain(|slot| Some(*slot) != lost);
            }
            self.check_flush(ctx, id);
        }
    }

    /// Reports the loss of acknowledged writes with sequences from `first` to `last`. Each running user flush that
    /// covers one fails. If none covers them all, the next flush fails too, even under a later lease.
    pub(super) fn fail_flushes(&mut self, ctx: &mut Ctx<'_>, first: u64, last: u64) {
        for id in self.ops.flush_ops() {
            let Some(Op { kind: Kind::Flush { upto, covered, .. }, done: Done::User(_), .. }) = self.ops.get(&id)
            else {
                continue;
            };
            if *upto >= first {
                self.settlement.set_loss_reported_upto(self.settlement.loss_reported_upto().max(*covered));
                self.finish_op(ctx, id, Err(BlockError::LostWrites));
            }
        }
        if self.settlement.loss_reported_upto() < last {
            ctx.unflushed_writes.lost(self.lease.id());
        }
    }

    /// The metadata servers have recorded log positions that cover all writes up to `mark`.
    pub(crate) fn on_reported(&mut self, ctx: &mut Ctx<'_>, mark: u64) {
        if !self.lease.is_open() {
            return;
        }
        self.settlement.set_reported(mark);
        if self.handles.count() == 0 {
            self.settlement.send_settled(ctx, &self.lease, &self.handles, &mut self.servers, &self.tracker);
        }
        self.pump(ctx);
    }

    /// The log report that this volume waits for, if any.
    pub(crate) fn pending_report(&self) -> Option<PendingReport> {
        let mark = self.settlement.unreported(&self.lease, &self.tracker)?;
        Some(PendingReport { mark, is_urgent: self.settlement.is_report_urgent(&self.handles, &self.tracker) })
    }
}
