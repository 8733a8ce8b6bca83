//! Opens a volume by fencing its servers, and ends it by a release or by the loss of its lease.

use super::Volume;
use super::state::lease::State;
use super::state::liveness::LivenessProbe;
use super::state::operations::{Done, Kind};
use super::state::parts::Parts;
use super::state::server_slots::Fence;
use crate::config::{OpenError, SizeRule};
use crate::core::{Completion, Notice, OpenDone, VolumeHandle};
use crate::io::Ctx;
use crate::servers::{Ask, CallFor};
use crate::session::Waiter;
use cairn_env::block::BlockError;
use cairn_stdx::planted;
use cairn_types::Instant;
use cairn_wire::cs::{CsError, CsReply};
use cairn_wire::mds::damage::DamageRequest;
use cairn_wire::mds::{LeaseGrant, LeaseMode, MdsRequest};

impl Volume {
    /// Queues an open until the volume is ready, or answers it at once.
    pub(crate) fn add_opener(&mut self, ctx: &mut Ctx<'_>, rule: SizeRule, done: OpenDone) {
        self.handles.queue_opener(rule, done);
        if self.lease.is_open() {
            self.handles.answer_openers(ctx, &mut self.lease, &mut self.tracker);
        }
    }

    /// The lease is granted: fence every server of the volume before anything else (rule 1).
    pub(crate) fn begin(&mut self, ctx: &mut Ctx<'_>, grant: LeaseGrant) {
        if let Err(error) = self.lease.accept(&grant) {
            self.handles.fail_openers(ctx, &OpenError::Mds(error));
            return self.die(ctx, BlockError::Closed);
        }
        let is_empty = grant.servers.is_empty() && grant.clean;
        self.chunks.set_complete(is_empty);
        self.servers.choose_fence_shortcuts(&self.lease, is_empty);
        self.settlement.begin_opening(&mut self.tracker, ctx.io.now);
        for (cs, boot) in grant.servers.iter().zip(grant.boots) {
            let number = ctx.servers.number(*cs);
            ctx.servers.expect_boot(&mut ctx.io, number, boot);
        }
        for cs in grant.servers {
            let slot = self.servers.slot_of(ctx, cs);
            self.servers.ask_fence(ctx, &self.lease, slot);
        }
        self.check_fenced(ctx);
    }

    pub(super) fn on_fenced(&mut self, ctx: &mut Ctx<'_>, slot: u16, result: Result<CsReply, CsError>) {
        match result {
            Ok(CsReply::Fenced { boot, tail, .. }) => {
                let opening = self.lease.is_fencing();
                let server = self.servers.server_mut(slot);
                let restarted = server.boot != 0 && server.boot != boot;
                server.fence = Fence::Yes;
                server.boot = boot;
                server.is_excluded = false;
                server.needed.clear();
                if opening {
                    server.tail = tail;
                }
                if restarted {
                    self.on_restarted(ctx, slot);
                }
                let server = self.servers.server_mut(slot);
                for index in std::mem::take(&mut server.chunks) {
                    self.drive(ctx, index);
                }
                self.skip_servers_found_down(ctx);
                self.check_fenced(ctx);
            }
            Err(CsError::StaleEpoch { .. }) => self.taken_over(ctx),
            Err(CsError::DiskFailed(_)) => {
                self.servers.server_mut(slot).fence = Fence::No;
                self.fail_server(ctx, slot);
            }
            other => {
                let cs = self.servers.server(slot).cs;
                ctx.log(format!("{cs} does not fence {}: {other:?}", self.lease.id()));
                self.servers.server_mut(slot).fence = Fence::No;
                self.fail_server(ctx, slot);
            }
        }
    }

    /// Continues the opening once every server is fenced or out of the replica sets. An unfenced server that must stay
    /// in a set would still accept an earlier holder's writes, so the lease must then be clean (I6).
    pub(super) fn check_fenced(&mut self, ctx: &mut Ctx<'_>) {
        if !self.lease.is_fencing() || self.reconciler.is_running() {
            return;
        }
        if !self.servers.fence_all(ctx, &self.lease) {
            return;
        }
        let may_differ = self.reconciler.may_differ() || self.servers.iter().any(|server| server.tail > 0);
        if may_differ && self.lease.mode() == LeaseMode::Exclusive {
            self.reconciler.begin_reconcile(ctx, &self.lease, &mut self.chunks, &mut self.servers).run(self, ctx);
        } else {
            self.finish_open(ctx);
        }
    }

    pub(super) fn finish_open(&mut self, ctx: &mut Ctx<'_>) {
        self.lease.mark_open();
        if ctx
            .unflushed_writes
            .check_survival(self.lease.id(), |written| self.servers.has_surviving_replica(&self.chunks, written))
        {
            ctx.log(format!(
                "unflushed writes to {} under an earlier lease may be lost: no server is known to have kept them; \
                 the next flush will fail",
                self.lease.id()
            ));
        }
        if !self.lease.is_clean() && self.lease.mode() == LeaseMode::Exclusive {
            let request = DamageRequest::Reconciled { volume: self.lease.id(), epoch: self.lease.epoch() };
            ctx.call(MdsRequest::Damage(request), Waiter::Nobody);
        }
        self.settlement.end_opening(&mut self.tracker);
        self.advance(ctx);
        self.handles.answer_openers(ctx, &mut self.lease, &mut self.tracker);
        for op in self.ops.resume() {
            self.start_op(ctx, op);
        }
        self.pump(ctx);
    }

    /// Closes one handle and flushes. `done` is called after the flush, before the writes are settled.
    pub(crate) fn close(&mut self, ctx: &mut Ctx<'_>, done: Box<dyn FnOnce()>) {
        self.handles.close_one();
        if planted!("release_before_drain") && self.handles.is_release_wanted() {
            ctx.done.push(Completion::Closed(done));
            return;
        }
        let done = Done::Closed(done);
        if let Some(error) = self.lease.death() {
            let error = error.clone();
            done.finish(ctx, Err(error));
            return;
        }
        self.add_op(ctx, Kind::flush(0, 0), done, false);
        self.pump(ctx);
    }

    /// True when the volume is closed and settled, so that its lease can be released. Starts its idle time.
    pub(crate) fn check_idle(&mut self, now: Instant) -> bool {
        if self.handles.count() > 0 || !self.lease.is_open() || self.handles.has_openers() {
            return false;
        }
        if planted!("release_before_drain") && self.handles.is_release_wanted() {
            return true;
        }
        if !self.is_settled() || self.reconciler.is_running() {
            return false;
        }
        self.handles.mark_idle(now);
        true
    }

    /// The count and bytes of the unflushed writes, and the count of users' unanswered operations.
    pub(crate) fn left(&self) -> ((u64, u64), usize) {
        (self.tracker.unflushed(), self.ops.user_count() + self.lane.len())
    }

    /// Starts to release the lease. Nothing is sent for this volume afterwards.
    pub(crate) fn begin_release(&mut self, ctx: &mut Ctx<'_>) {
        self.lease.mark_releasing();
        if planted!("release_before_drain") {
            self.fail_everything(ctx, &BlockError::Closed);
        }
        assert!(self.ops.is_empty(), "a lease is given back only at rest");
        if self.lease.mode() == LeaseMode::Shared {
            for server in self.servers.iter().filter(|server| server.fence == Fence::Asked) {
                ctx.servers.cancel(server.number, self.lease.key(), |ask| *ask == Ask::Call(CallFor::Fence));
            }
        }
    }

    /// Ends a volume that has not opened yet. A clean lease is released, so the next holder has nothing to reconcile.
    /// Any other lease expires with the session, and the volume stays unclean.
    pub(crate) fn abort_opening(&mut self, ctx: &mut Ctx<'_>) {
        if self.lease.is_fencing() && self.lease.is_clean() && !self.reconciler.may_differ() {
            let leases = vec![(self.lease.id(), self.lease.epoch())];
            ctx.call(MdsRequest::LeaseRelease { leases }, Waiter::Nobody);
        }
        self.die(ctx, BlockError::Closed);
    }

    /// A server knows a later epoch than ours.
    pub(super) fn taken_over(&mut self, ctx: &mut Ctx<'_>) {
        if self.lease.death().is_none() {
            ctx.log(format!(
                "the lease of {} was revoked or taken over by another client ({})",
                self.lease.id(),
                self.lease.epoch()
            ));
            self.die(ctx, BlockError::Fenced);
        }
    }

    /// The lease is lost, or the volume closed by force: everything under way fails with `error`.
    pub(crate) fn die(&mut self, ctx: &mut Ctx<'_>, error: BlockError) {
        if self.lease.death().is_some() {
            return;
        }
        self.fold();
        let was = self.lease.mark_dead(error.clone());
        if error == BlockError::Fenced && !matches!(was, State::Acquiring { .. }) {
            // Before the volume opens, only the reconciliation writes, and it copies existing data.
            if was != State::Fencing {
                let process = |slot| (self.servers.server(slot).cs, self.servers.server(slot).boot);
                ctx.unflushed_writes.add(self.lease.id(), self.tracker.at_risk(process));
            }
            ctx.done.push(Completion::Notice(Notice::Fenced(VolumeHandle(self.lease.key()))));
        }
        self.handles.fail_openers(ctx, &OpenError::Fenced(self.lease.id()));
        self.fail_everything(ctx, &error);
        self.handles.notify_released(ctx.done);
    }

    fn fail_everything(&mut self, ctx: &mut Ctx<'_>, error: &BlockError) {
        for server in self.servers.iter() {
            ctx.servers.cancel(server.number, self.lease.key(), |_| true);
        }
        self.ops.fail_all(ctx, error);
        self.parts = Parts::default();
        self.chunks.clear();
        self.throttle.clear();
        self.reconciler.cancel();
        self.probe = LivenessProbe::default();
        self.tracker.reset(self.tracker.last() + 1);
        self.throttle.update_budget(&self.tracker);
        self.settlement.forget_unanswered();
    }
}
