//! Chunks that were declared lost: every server of their replica set was removed from the cluster, which an operator
//! must confirm (`cairn cs delete -f --lose-data`). A removed server never returns with its data, so nothing waits for
//! it.
//!
//! Reads of such a chunk fail. A write or trim has it *refilled*: replaced by a chunk in which every block is lost
//! until it is written. If that is refused, writes fail, and a trim succeeds without effect, so that files can still be
//! truncated. Once the whole chunk is zeroed or truncated, it becomes a hole. A file's last chunk counts as whole up to
//! EOF; see [`BlockOp::ZeroRest`](cairn_env::block::BlockOp::ZeroRest).

use super::state::chunk::Entry;
use super::state::operations::{IfLost, Kind};
use super::state::part::{Body, Part};
use super::{Volume, VolumeCall};
use crate::io::Ctx;
use crate::servers::Ask;
use cairn_env::block::BlockError;
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::damage::DamageRequest;
use std::collections::BTreeSet;

impl Volume {
    /// Ends the parts of a lost chunk, or queues them for its refill.
    pub(super) fn end_lost(&mut self, ctx: &mut Ctx<'_>, index: u64, entry: &Entry) {
        let servers: Vec<String> = entry.reps.iter().map(|rep| self.servers.server(rep.slot).cs.to_string()).collect();
        let why = format!("its last replica was declared lost with {}", servers.join(", "));
        if !std::mem::replace(&mut self.chunks.chunk(index).loss_logged, true) {
            ctx.log(format!("chunk {index} of {} is lost: {why}", self.lease.id()));
        }
        if let Some((first, last)) = self.tracker.unflushed_in(index) {
            ctx.log(format!(
                "writes to chunk {index} of {} that were not flushed are lost: a flush will fail",
                self.lease.id()
            ));
            // This comes first, or a flush that waits for these writes would succeed once they are dropped.
            self.fail_flushes(ctx, first, last);
        }
        self.chunks.chunk(index).waiting.clear();
        let parts: BTreeSet<u64> =
            self.parts.iter().filter(|(_, part)| part.index == index).map(|(id, _)| id).collect();
        let is_theirs = |ask: &Ask| ask.part().is_some_and(|part| parts.contains(&part));
        for server in self.servers.iter() {
            ctx.servers.cancel(server.number, self.lease.key(), is_theirs);
        }
        self.parts.drop_resent(&mut self.chunks, &mut self.tracker, |_, of| of == index);
        let may_refill = !std::mem::take(&mut self.chunks.chunk(index).is_refill_refused) && self.lease.is_open();
        let mut writes = Vec::new();
        for part in &parts {
            if may_refill && self.parts.reset_to_unsent(&self.ops, &mut self.tracker, &mut self.throttle, *part) {
                writes.push(*part)
            } else {
                self.end_lost_part(ctx, *part, &why)
            }
        }
        self.tracker.drop_chunks(index, index + 1);
        if !writes.is_empty() {
            let chunk = self.chunks.chunk(index);
            chunk.waiting.append(&mut writes);
            chunk.allocating = true;
            let request = DamageRequest::Refill { volume: self.lease.id(), epoch: self.lease.epoch(), index };
            ctx.call(MdsRequest::Damage(request), self.lease.waiter(VolumeCall::Refill { index }));
        }
        self.advance(ctx);
        self.recheck_flushes(ctx, None);
        self.reconciler.skip_chunk(ctx, &self.lease, &mut self.chunks, &mut self.servers, index).run(self, ctx);
    }

    fn end_lost_part(&mut self, ctx: &mut Ctx<'_>, id: u64, why: &str) {
        let Some(Part { op, index, first, count, body, .. }) = self.parts.get(id) else { return };
        let op = *op;
        let index = *index;
        let offset = (index * self.lease.chunk_blocks() + u64::from(*first)) * BLOCK_SIZE_U64;
        let if_lost = match self.ops.get(&op).map(|op| &op.kind) {
            Some(Kind::Zero { if_lost, .. }) => *if_lost,
            _ => IfLost::Fail,
        };
        match body {
            // Reporting data is safe, because a read of it returns the error.
            Body::Extents { next, .. } => {
                let runs = vec![(*next, *first + *count)];
                return self.reader().end_extents(id, runs).run(self, ctx);
            }
            // The part ends with its rollback.
            Body::Write(write) if write.is_rolling_back => return,
            Body::Write(write) if write.sequence != 0 => self.tracker.void(write.sequence),
            Body::Read(_) | Body::Write(_) => {}
        }
        let result = match if_lost {
            IfLost::Skip => Ok(None),
            IfLost::Drop { index: last } if last == index => {
                self.ops.drop_chunks(ctx, &self.lease, op, index, 1);
                Ok(None)
            }
            IfLost::Drop { .. } | IfLost::Fail => Err(BlockError::Damaged { offset, detail: why.to_owned() }),
        };
        self.finish_part(ctx, id, result);
    }
}
