//! Chunks that were given up: every server of their set was removed from the cluster, which takes an operator's word
//! where it loses data (`cairn cs delete -f --lose-data`). A removed server never comes back with what it had, so
//! nobody waits for it.
//!
//! Reads of such a chunk end with an error. A write or trim has it *refilled*: replaced by a chunk in which every block
//! is lost until it is written. Where that is refused, writes fail, and a trim ends well and changes nothing, or no
//! file could be cut short. Once all of the chunk is zeroed or cut off the map has a hole in its place. A file's last
//! chunk counts as whole up to the end of the file; see [`BlockOp::ZeroRest`](cairn_env::block::BlockOp::ZeroRest).

use super::map::Entry;
use super::ops::{Done, IfLost, Kind};
use super::write::{Body, Part};
use super::{Volume, VolumeCall};
use crate::io::Ctx;
use crate::servers::Ask;
use cairn_env::block::BlockError;
use cairn_types::{BLOCK_SIZE_U64, Instant};
use cairn_wire::mds::damage::DamageRequest;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use std::collections::BTreeSet;

impl Volume {
    /// True when no server of the set can come back with its copy.
    pub(super) fn is_lost(&self, ctx: &Ctx<'_>, entry: &Entry) -> bool {
        entry.reps.iter().all(|rep| ctx.servers.is_removed(self.server(rep.slot).number))
    }

    /// A server was removed from the cluster: it may have been the last one of some chunks.
    pub(super) fn on_removed(&mut self, ctx: &mut Ctx<'_>) {
        let mut lost = Vec::new();
        for (index, chunk) in &self.chunks {
            if chunk.entry.as_ref().is_some_and(|entry| self.is_lost(ctx, entry)) {
                lost.push(*index);
            }
        }
        lost.sort_unstable();
        for index in &lost {
            self.chunk(*index).ready = false;
        }
        // Nor is anybody needed any more who was removed: the metadata servers say so when they are asked next.
        self.servers.iter_mut().for_each(|server| server.needed_since = Instant(0));
        self.drive_busy(ctx, lost);
    }

    /// A chunk is lost by the entry that we have. It may be an old one, and the chunk have moved before its server was
    /// removed: so each time somebody needs it the map is looked at first.
    pub(super) fn judge_lost(&mut self, ctx: &mut Ctx<'_>, index: u64, entry: &Entry) {
        let begun = self.fetches;
        let chunk = self.chunk(index);
        chunk.ready = false;
        let since = chunk.seems_lost_since.take();
        if chunk.active == 0 && chunk.unsettled == 0 {
            return;
        }
        // The answer to a look that was begun earlier may be as old as the entry.
        if since.is_none_or(|since| chunk.last_look <= since) {
            chunk.seems_lost_since = since.or(Some(begun));
            self.refetch(ctx, index);
            return;
        }
        self.end_lost(ctx, index, entry);
        self.leave_out(ctx, index);
    }

    /// Ends all that needs a lost chunk.
    fn end_lost(&mut self, ctx: &mut Ctx<'_>, index: u64, entry: &Entry) {
        let servers: Vec<String> = entry.reps.iter().map(|rep| self.server(rep.slot).cs.to_string()).collect();
        let why = format!("its last replica was declared lost with {}", servers.join(", "));
        if !std::mem::replace(&mut self.chunk(index).loss_logged, true) {
            ctx.log(format!("chunk {index} of {} is lost: {why}", self.id));
        }
        if let Some(writes) = self.tracker.unflushed_in(index) {
            ctx.log(format!(
                "writes to chunk {index} of {} that were not flushed are lost: a flush will fail",
                self.id
            ));
            // First, or a flush that waits for them could end well once they are forgotten.
            self.fail_flushes(ctx, writes);
        }
        self.chunk(index).waiting.clear();
        let parts: BTreeSet<u64> =
            self.parts.iter().filter(|(_, part)| part.index == index).map(|(id, _)| id).collect();
        let is_theirs = |ask: &Ask| ask.part().is_some_and(|part| parts.contains(&part));
        for server in &self.servers {
            ctx.servers.cancel(server.number, self.key, is_theirs);
        }
        self.drop_revived(|_, of| of == index);
        let may_refill = !std::mem::take(&mut self.chunk(index).is_refill_refused) && self.is_open();
        let mut writes = Vec::new();
        for part in &parts {
            if may_refill && self.begin_anew(*part) { writes.push(*part) } else { self.end_lost_part(ctx, *part, &why) }
        }
        self.tracker.drop_chunks(index, index + 1);
        if !writes.is_empty() {
            let chunk = self.chunk(index);
            chunk.waiting.append(&mut writes);
            chunk.allocating = true;
            let request = DamageRequest::Refill { volume: self.id, epoch: self.epoch, index };
            ctx.call(MdsRequest::Damage(request), self.waiter(VolumeCall::Refill { index }));
        }
        self.advance(ctx);
        self.recheck_flushes(ctx, None);
    }

    /// Takes a user's write or trim back to its beginning. False for any other part, and for one that drops the chunk.
    fn begin_anew(&mut self, id: u64) -> bool {
        let Some(Part { op, index, body: Body::Write(write), .. }) = self.parts.get_mut(id) else { return false };
        let Some(op) = self.ops.get(op).filter(|op| matches!(op.done, Done::User(_))) else { return false };
        let drops = matches!(op.kind, Kind::Zero { if_lost, .. } if if_lost == IfLost::Drop { index: *index });
        if drops || write.undoing {
            return false;
        }
        if write.sequence != 0 {
            self.tracker.void(write.take_sent().sequence);
        }
        self.throttled.retain(|other| *other != id);
        true
    }

    pub(super) fn on_refilled(&mut self, ctx: &mut Ctx<'_>, index: u64, result: Result<MdsReply, MdsError>) {
        if let Err(error) = &result {
            ctx.log(format!("chunk {index} of {} cannot be replaced: {error}", self.id));
        }
        let chunk = self.chunk(index);
        (chunk.allocating, chunk.is_refill_refused) = (false, result.is_err());
        self.refetch(ctx, index);
    }

    /// True while a chunk has new replicas under way, and no current one that could answer.
    pub(super) fn is_being_refilled(&self, ctx: &Ctx<'_>, entry: &Entry) -> bool {
        entry.current().all(|slot| ctx.servers.is_removed(self.server(slot).number))
    }

    /// True for the read of a partial block of a mere trim, if every replica has given the block up. One that only
    /// cannot be read now may return, and would then show what was trimmed.
    pub(super) fn may_skip_edge(&self, id: u64) -> bool {
        let Some(Part { op, body: Body::Read(read), .. }) = self.parts.get(id) else { return false };
        let is_trim = self.ops.get(op).is_some_and(|op| matches!(op.kind, Kind::Zero { if_lost: IfLost::Skip, .. }));
        is_trim && read.bad.iter().all(|(slot, _)| read.given_up.contains(slot))
    }

    fn end_lost_part(&mut self, ctx: &mut Ctx<'_>, id: u64, why: &str) {
        let Some(Part { op, index, first, count, body, .. }) = self.parts.get(id) else { return };
        let op = *op;
        let index = *index;
        let offset = (index * self.chunk_blocks + u64::from(*first)) * BLOCK_SIZE_U64;
        let if_lost = match self.ops.get(&op).map(|op| &op.kind) {
            Some(Kind::Zero { if_lost, .. }) => *if_lost,
            _ => IfLost::Fail,
        };
        match body {
            // To call it data is true enough: whoever reads them is told.
            Body::Extents { next, .. } => {
                let runs = vec![(*next, *first + *count)];
                return self.end_extents(ctx, id, runs);
            }
            // It ends with the operation that takes it back.
            Body::Write(write) if write.undoing => return,
            Body::Write(write) if write.sequence != 0 => self.tracker.void(write.sequence),
            Body::Read(_) | Body::Write(_) => {}
        }
        let result = match if_lost {
            IfLost::Skip => Ok(None),
            IfLost::Drop { index: last } if last == index => {
                self.drop_chunks(ctx, op, index, 1);
                Ok(None)
            }
            IfLost::Drop { .. } | IfLost::Fail => Err(BlockError::Damaged { offset, detail: why.to_owned() }),
        };
        self.finish_part(ctx, id, result);
    }
}
