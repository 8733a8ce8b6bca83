//! Makes the replicas identical before a lease that was taken over is used (rule 8).
//!
//! A server's *tail* lists its unsettled writes. The client reads the tails, finds their chunks in the *map*, and
//! *prepares* those, which raises every replica to the current version. It then reads the tails again. For each block,
//! the highest (epoch, sequence) among the current replicas wins. Where replicas differ, it *copies* the winner to all
//! as a new write, and finally *flushes*. Only then does the settled mark move and the volume open.
//!
//! After any failure or server restart it starts over. Every step can be repeated.

use super::Volume;
use super::state::operations::{Done, Kind};
use super::state::reconciler::Phase;
use crate::io::Ctx;
use cairn_env::block::BlockError;
use cairn_wire::mds::{LIST_MAX, MdsError, MdsReply};

impl Volume {
    /// Starts over because a tail is out of date. Copies that have read their data finish first, and no new ones start.
    pub(super) fn abort_reconcile(&mut self, ctx: &mut Ctx<'_>) {
        if !self.reconciler.invalidate(ctx, &self.lease, &mut self.chunks, &self.servers) {
            return;
        }
        for op in self.ops.reading_copies() {
            for part in self.parts.of_op(op) {
                self.finish_part(ctx, part, Err(BlockError::Other("abandoned".to_owned())));
            }
        }
    }

    pub(super) fn on_reconcile_map(&mut self, ctx: &mut Ctx<'_>, result: Result<MdsReply, MdsError>) {
        if !self.reconciler.is_in(Phase::Map) {
            return;
        }
        let entries = match result {
            Ok(MdsReply::Chunks(entries)) => entries,
            other => {
                ctx.log(format!("the map of {} could not be read: {other:?}", self.lease.id()));
                self.reconciler.retry_later(ctx, &self.lease, &mut self.chunks, &self.servers);
                return;
            }
        };
        let last = entries.last().map(|entry| entry.index);
        let full = entries.len() >= LIST_MAX;
        for entry in entries {
            if self.reconciler.resolve_chunk(&entry) {
                let index = entry.index;
                self.chunks.chunk(index).active += 1;
                self.chunks.adopt_entry(ctx, &mut self.parts, &mut self.servers, &mut self.tracker, entry, false);
            }
        }
        match last.filter(|_| full) {
            Some(last) => {
                self.reconciler.read_map(ctx, &self.lease, &mut self.chunks, &mut self.servers, last + 1).run(self, ctx)
            }
            None => {
                self.reconciler.drop_unresolved();
                self.reconciler.prepare_chunks(ctx, &self.lease, &mut self.chunks, &mut self.servers).run(self, ctx);
            }
        }
    }

    /// A copy or the flush has ended.
    pub(super) fn on_reconcile_step(&mut self, ctx: &mut Ctx<'_>, ok: bool) {
        let Some(phase) = self.reconciler.end_step(ok) else { return };
        if phase == Phase::Flush {
            return self.reconciler.end_attempt(ctx, &self.lease, &mut self.chunks, &self.servers).run(self, ctx);
        }
        self.start_copies(ctx);
        if self.reconciler.end_copies(ctx, &self.lease, &mut self.chunks, &self.servers) {
            self.add_op(ctx, Kind::flush(0, 0), Done::Reconcile, true);
        }
    }

    /// Some at a time; those that wait for room are not in the way of others.
    pub(super) fn start_copies(&mut self, ctx: &mut Ctx<'_>) {
        let refused_count = self.parts.count_refused();
        while let Some(kind) = self.reconciler.next_copy(&self.lease, refused_count) {
            self.add_op(ctx, kind, Done::Reconcile, true);
        }
    }
}
