//! Runs users' operations: validates them, locks their range, splits them into parts, and assembles the result.
//!
//! An operation has at most two stages. *Reading* fetches the partial blocks of an unaligned write, the old data of a
//! compare-and-write, or the source of a copy. *Acting* does the rest. The range lock covers both, so they are atomic.

use super::blocks::{
    ChunkSpan, clip_extents, cover, gather, merge_edges, partial_blocks, split_at_chunks, split_zero_runs, take_blocks,
};
use super::state::operations::{Done, IfLost, Kind, Op, Stage};
use super::state::part::{Body, Part, ReadPart, WritePart};
use super::{Volume, VolumeCall};
use crate::core::Completion;
use crate::io::Ctx;
use cairn_env::block::{BlockDone, BlockError, BlockOp, BlockReply, BlockResult};
use cairn_env::{Buf, BufMut, Bufs};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Reserve};
use cairn_wire::data::DATA_BLOCKS_MAX;
use cairn_wire::mds::{LeaseMode, MdsError, MdsReply, MdsRequest};

/// The chunks that an extents query examines in one round. It ends early once it has found data.
pub(super) const EXTENT_CHUNKS: usize = 32;

impl Volume {
    /// Takes an operation of a user. True if it is in the lane.
    pub(crate) fn submit(&mut self, ctx: &mut Ctx<'_>, op: BlockOp, reserve: Reserve, done: BlockDone) -> bool {
        // Reads do not delay the idle flush.
        if !matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. }) {
            self.settlement.note_traffic(ctx.io.now);
        }
        match self.lease.validate(op) {
            Ok(mut kind) => {
                self.flush_predictor.note(&mut kind);
                let Err((kind, done)) = self.try_lane(ctx, kind, reserve, done) else { return true };
                self.queue_op(ctx, kind, reserve, Done::User(done), false);
                self.pump(ctx);
            }
            Err(answer) => ctx.done.push(Completion::Block(done, answer)),
        }
        false
    }

    /// Queues an operation behind those it overlaps.
    pub(super) fn add_op(&mut self, ctx: &mut Ctx<'_>, kind: Kind, done: Done, internal: bool) {
        // A full volume must open before anything in it can be freed, so its reconciliation may use the reserve.
        let is_opening = matches!(done, Done::Reconcile);
        let reserve = if is_opening { Reserve::Erase } else { Reserve::None };
        self.queue_op(ctx, kind, reserve, done, internal);
    }

    #[inline(never)]
    fn queue_op(&mut self, ctx: &mut Ctx<'_>, kind: Kind, reserve: Reserve, done: Done, internal: bool) {
        let lock = kind.lock(&self.lease, internal);
        if lock.as_ref().is_some_and(|(blocks, is_exclusive)| self.lane.conflicts(blocks, *is_exclusive)) {
            self.fold();
        }
        self.ops.add(Op::new(kind, reserve, ctx.io.now, done, internal), lock).run(self, ctx);
    }

    /// Begins an operation whose lock is held.
    pub(super) fn start_op(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(op) = self.ops.start(id) else { return };
        match &op.kind {
            Kind::Flush { .. } => {
                self.ops.start_flush(ctx, &self.lease, &self.tracker, &mut self.settlement, id).run(self, ctx);
                return;
            }
            Kind::Read { offset, len } => {
                let (first, end) = cover(*offset, *len);
                op.stage = Stage::Acting;
                self.add_reads(ctx, id, first, end, &[]);
            }
            Kind::Compare { offset, data, .. } => {
                let (first, end) = cover(*offset, data.len() as u64);
                self.add_reads(ctx, id, first, end, &[]);
            }
            Kind::Write { offset, data, .. } => {
                for block in partial_blocks(*offset, data.len() as u64) {
                    self.add_reads(ctx, id, block, block + 1, &[]);
                }
            }
            Kind::Zero { offset, len, .. } => {
                for block in partial_blocks(*offset, *len) {
                    self.add_reads(ctx, id, block, block + 1, &[]);
                }
            }
            Kind::Copy { unmap: true, .. } => {}
            Kind::Copy { block, count, sources, .. } => {
                let first = *block;
                let end = *block + u64::from(*count);
                let sources = sources.clone();
                self.add_reads(ctx, id, first, end, &sources);
            }
            Kind::Extents { .. } => {
                op.stage = Stage::Acting;
                self.query_extents(ctx, id);
            }
        }
        self.finish_pending(ctx, id, None);
    }

    pub(super) fn add_part(&mut self, ctx: &mut Ctx<'_>, id: u64, span: ChunkSpan, body: Body) {
        let op = self.ops.get_mut(&id).expect("parts are added to a living operation");
        op.left += 1;
        let internal = op.internal;
        let ChunkSpan { index, first, count } = span;
        self.chunks.chunk(index).active += 1;
        let part = self.parts.insert(Part { op: id, index, first, count, internal, resending: false, body });
        self.start_part(ctx, part);
    }

    fn add_reads(&mut self, ctx: &mut Ctx<'_>, id: u64, first: u64, end: u64, sources: &[u16]) {
        for span in split_at_chunks(self.lease.chunk_blocks(), first, end, DATA_BLOCKS_MAX) {
            let Some(op) = self.ops.get_mut(&id) else { return };
            let piece = op.pieces.len();
            op.pieces.push(None);
            self.add_part(ctx, id, span, Body::Read(ReadPart::new(piece, sources.to_vec())));
        }
    }

    fn add_writes(&mut self, ctx: &mut Ctx<'_>, id: u64, first: u64, mut pieces: Bufs, fua: bool) {
        let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
        assert!(bytes.is_multiple_of(BLOCK_SIZE), "whole blocks are written");
        pieces.reverse();
        for span in
            split_at_chunks(self.lease.chunk_blocks(), first, first + (bytes / BLOCK_SIZE) as u64, DATA_BLOCKS_MAX)
        {
            let Some(op) = self.ops.get(&id) else { return };
            let mut write = WritePart::data(ctx.workers, take_blocks(&mut pieces, span.count), fua);
            write.reserve = op.reserve;
            self.add_part(ctx, id, span, Body::Write(Box::new(write)));
        }
    }

    /// Unmaps whole blocks: whole chunks are dropped at the metadata servers in one call, the rest at the replicas.
    fn add_unmaps(&mut self, ctx: &mut Ctx<'_>, id: u64, first: u64, end: u64, fua: bool) {
        let whole_first = first.div_ceil(self.lease.chunk_blocks());
        let whole_end = end / self.lease.chunk_blocks();
        let mut rest = vec![(first, end)];
        if whole_first < whole_end {
            rest = vec![(first, whole_first * self.lease.chunk_blocks()), (whole_end * self.lease.chunk_blocks(), end)];
            self.drop_any_chunks(ctx, id, whole_first, whole_end - whole_first);
        }
        for (first, end) in rest {
            self.unmap_at_replicas(ctx, id, first, end, fua);
        }
    }

    /// A drop is a commit, and `mkfs` or `fstrim` discard terabytes that have no chunk. So a lookup comes first.
    fn drop_any_chunks(&mut self, ctx: &mut Ctx<'_>, op: u64, first: u64, count: u64) {
        if self.chunks.has_any(first, first + count) {
            return self.ops.drop_chunks(ctx, &self.lease, op, first, count);
        }
        self.ops.get_mut(&op).expect("the caller holds it").left += 1;
        let request = MdsRequest::ChunkMap { volume: self.lease.id(), index: first, limit: 1 };
        ctx.call(request, self.lease.waiter(VolumeCall::FindToDrop { op, first, count }));
    }

    pub(super) fn on_found_to_drop(
        &mut self,
        ctx: &mut Ctx<'_>,
        op: u64,
        first: u64,
        count: u64,
        result: Result<MdsReply, MdsError>,
    ) {
        let is_empty = matches!(result, Ok(MdsReply::Chunks(next)) if next.iter().all(|it| it.index >= first + count));
        // A lookup does not check the epoch, so a lease in doubt needs the drop.
        let is_done = is_empty && ctx.session.is_fresh(ctx.io.now);
        if !is_done && self.ops.contains_key(&op) {
            self.ops.drop_chunks(ctx, &self.lease, op, first, count);
        }
        self.finish_pending(ctx, op, None);
    }

    fn unmap_at_replicas(&mut self, ctx: &mut Ctx<'_>, id: u64, first: u64, end: u64, fua: bool) {
        for span in split_at_chunks(self.lease.chunk_blocks(), first, end, u32::MAX) {
            if !self.ops.contains_key(&id) {
                return;
            }
            self.add_part(ctx, id, span, Body::Write(Box::new(WritePart::unmap(fua))));
        }
    }

    /// Whole chunks are gone from the map.
    pub(super) fn on_dropped(
        &mut self,
        ctx: &mut Ctx<'_>,
        op: u64,
        first: u64,
        count: u64,
        result: Result<MdsReply, MdsError>,
    ) {
        match result {
            Ok(_) => {
                self.forget_chunks(ctx, first, first + count, true);
                self.advance(ctx);
                self.finish_pending(ctx, op, None);
            }
            Err(error) => self.finish_pending(ctx, op, Some(BlockError::Other(format!("drop chunks: {error}")))),
        }
    }

    pub(super) fn finish_part(&mut self, ctx: &mut Ctx<'_>, part: u64, result: Result<Option<Buf>, BlockError>) {
        let Some(part) = self.parts.remove(part) else { return };
        let chunk = self.chunks.get_mut(&part.index).expect("a part pins its chunk");
        chunk.active -= 1;
        let error = match result {
            Ok(data) => {
                if let (Body::Read(read), Some(data), Some(op)) = (&part.body, data, self.ops.get_mut(&part.op)) {
                    op.pieces[read.piece] = Some(data);
                }
                None
            }
            Err(error) => Some(error),
        };
        self.finish_pending(ctx, part.op, error);
    }

    /// Counts one part or call of an operation as finished. The last one ends the stage.
    pub(super) fn finish_pending(&mut self, ctx: &mut Ctx<'_>, id: u64, error: Option<BlockError>) {
        let Some(op) = self.ops.get_mut(&id) else { return };
        op.left -= 1;
        if op.error.is_none() {
            op.error = error;
        }
        if op.left > 0 {
            return;
        }
        if let Some(error) = op.error.take() {
            self.finish_op(ctx, id, Err(error));
        } else if op.stage == Stage::Reading {
            op.stage = Stage::Acting;
            op.left = 1;
            self.start_writes(ctx, id);
        } else {
            self.complete(ctx, id);
        }
    }

    /// Starts the writes of an operation whose reads have finished.
    fn start_writes(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let op = self.ops.get_mut(&id).expect("the caller holds it");
        let pieces = std::mem::take(&mut op.pieces);
        match &op.kind {
            Kind::Write { offset, data, fua } => {
                let offset = *offset;
                let data = data.clone();
                let fua = *fua;
                let blocks = merge_edges(offset, &data, &pieces);
                self.allocator.note_write_end((offset + data.len() as u64).div_ceil(BLOCK_SIZE_U64));
                self.add_writes(ctx, id, offset / BLOCK_SIZE_U64, blocks, fua);
            }
            Kind::Zero { offset, len, fua, if_lost } => {
                assert!(*if_lost == IfLost::Skip || pieces.iter().all(Option::is_some), "every piece was read");
                let offset = *offset;
                let len = *len;
                let fua = *fua;
                self.start_zeroing(ctx, id, offset, len, fua, &pieces);
            }
            Kind::Compare { offset, compare, data, fua } => {
                let offset = *offset;
                let data = data.clone();
                let fua = *fua;
                let mut held = gather(&pieces);
                let start = (offset % BLOCK_SIZE_U64) as usize;
                let range = start..start + data.len();
                let differs = held[range.clone()].iter().zip(compare.iter()).position(|(a, b)| a != b);
                if let Some(at) = differs {
                    self.finish_pending(ctx, id, Some(BlockError::Miscompare { offset: at as u64 }));
                    return;
                }
                held[range].copy_from_slice(&data);
                self.add_writes(ctx, id, offset / BLOCK_SIZE_U64, [Buf::copy_from(&held)].into(), fua);
            }
            Kind::Copy { block, zeros_as_holes: true, .. } => {
                let block = *block;
                let blocks: Vec<Buf> = pieces.into_iter().map(|piece| piece.expect("every piece was read")).collect();
                for (first, count, data) in split_zero_runs(block, &blocks) {
                    match data {
                        Some(data) => self.add_writes(ctx, id, first, data.into(), false),
                        None => self.unmap_at_replicas(ctx, id, first, first + count, false),
                    }
                }
            }
            &Kind::Copy { block, count, unmap: true, .. } => {
                self.unmap_at_replicas(ctx, id, block, block + u64::from(count), false);
            }
            &Kind::Copy { block, .. } => {
                let blocks = pieces.into_iter().map(|piece| piece.expect("every piece was read")).collect();
                self.add_writes(ctx, id, block, blocks, false);
            }
            Kind::Read { .. } | Kind::Extents { .. } | Kind::Flush { .. } => {
                unreachable!("these have one stage")
            }
        }
        self.finish_pending(ctx, id, None);
    }

    fn start_zeroing(&mut self, ctx: &mut Ctx<'_>, id: u64, offset: u64, len: u64, fua: bool, pieces: &[Option<Buf>]) {
        let end = offset + len;
        let whole_first = offset.div_ceil(BLOCK_SIZE_U64);
        let whole_end = end / BLOCK_SIZE_U64;
        let mut pieces = pieces.iter();
        let mut zero_edge = |block: u64| {
            // Only a trim may lack the old block, if that is lost. It then leaves the block alone.
            let held = pieces.next().expect("each edge has a piece").as_ref()?;
            let mut bytes = BufMut::copy_from(held);
            let base = block * BLOCK_SIZE_U64;
            let from = offset.saturating_sub(base).min(BLOCK_SIZE_U64) as usize;
            let to = (end - base).min(BLOCK_SIZE_U64) as usize;
            bytes[from..to].fill(0);
            Some((block, bytes.freeze()))
        };
        let mut edges = Vec::new();
        if !offset.is_multiple_of(BLOCK_SIZE_U64) {
            edges.extend(zero_edge(offset / BLOCK_SIZE_U64));
        }
        let one_block = whole_first > whole_end;
        if !end.is_multiple_of(BLOCK_SIZE_U64) && !one_block {
            edges.extend(zero_edge(end / BLOCK_SIZE_U64));
        }
        for (block, bytes) in edges {
            if bytes.iter().all(|byte| *byte == 0) {
                // Zeroing must not need free space, and a hole reads the same.
                self.add_unmaps(ctx, id, block, block + 1, fua);
            } else {
                self.add_writes(ctx, id, block, [bytes].into(), fua);
            }
        }
        if whole_first < whole_end {
            self.add_unmaps(ctx, id, whole_first, whole_end, fua);
        }
    }

    /// Builds the reply of an operation whose last stage has succeeded.
    fn complete(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let op = self.ops.get_mut(&id).expect("the caller holds it");
        let reply = match &op.kind {
            Kind::Read { offset, len } => {
                let mut skip = (*offset % BLOCK_SIZE_U64) as usize;
                let mut left = *len as usize;
                let mut data = Bufs::with_capacity(op.pieces.len());
                for piece in op.pieces.drain(..) {
                    let piece = piece.expect("every piece was read");
                    let take = (piece.len() - skip).min(left);
                    let whole = skip == 0 && take == piece.len();
                    data.push(if whole { piece } else { piece.slice(skip, take) });
                    left -= take;
                    skip = 0;
                }
                BlockReply::Data(data)
            }
            Kind::Extents { offset, len, next } => {
                let offset = *offset;
                let len = *len;
                let next = *next;
                let looked_at = (next - offset / BLOCK_SIZE_U64) / self.lease.chunk_blocks();
                let is_enough = looked_at >= EXTENT_CHUNKS as u64 && op.extents.iter().any(|run| run.data);
                if next < (offset + len).div_ceil(BLOCK_SIZE_U64) && !is_enough {
                    op.left = 1;
                    self.query_extents(ctx, id);
                    self.finish_pending(ctx, id, None);
                    return;
                }
                let len = len.min(next * BLOCK_SIZE_U64 - offset);
                BlockReply::Extents(clip_extents(std::mem::take(&mut op.extents), offset, len))
            }
            _ => BlockReply::Done,
        };
        self.finish_op(ctx, id, Ok(reply));
    }

    pub(super) fn finish_op(&mut self, ctx: &mut Ctx<'_>, id: u64, result: BlockResult) {
        let op = self.ops.remove(id);
        match &op.done {
            // A copy that found no space was rolled back everywhere, so the replicas agree in that case too.
            Done::Reconcile => self.on_reconcile_step(ctx, matches!(result, Ok(_) | Err(BlockError::NoSpace))),
            Done::Rollback(part) => {
                self.writer()
                    .on_rolled_back(*part, op.stage == Stage::Acting, result.as_ref().err().cloned())
                    .run(self, ctx);
            }
            Done::User(_) | Done::Closed(_) | Done::Idle | Done::Repair => {}
        }
        let settle = result.is_ok() && matches!(op.done, Done::Idle | Done::Closed(_));
        op.done.finish(ctx, result);
        if settle {
            self.settlement.send_settled(ctx, &self.lease, &self.handles, &mut self.servers, &self.tracker);
        }
    }

    /// Finishes a read that met a damaged replica, then rewrites its blocks from the `good` one, under the lock of an
    /// ordinary write. Holes stay holes, because a full server could not fill them.
    pub(super) fn repair(&mut self, ctx: &mut Ctx<'_>, id: u64, data: Option<Buf>, good: u16) {
        let &Part { index, first, count, .. } = self.parts.get(id).expect("the caller holds it");
        self.finish_part(ctx, id, Ok(data));
        if self.lease.mode() != LeaseMode::Exclusive || !self.ops.admit_repair() {
            return;
        }
        let block = index * self.lease.chunk_blocks() + u64::from(first);
        let kind = Kind::Copy { block, count, unmap: false, zeros_as_holes: true, sources: vec![good] };
        self.add_op(ctx, kind, Done::Repair, false);
    }
}
