//! Extents queries: which ranges of a volume hold data, and which are holes.

use super::blocks::split_at_chunks;
use super::next::Next;
use super::ops::EXTENT_CHUNKS;
use super::read::Reader;
use super::state::operations::{Kind, Op};
use super::state::part::{Body, Part};
use super::state::server_slots::Fence;
use super::{Volume, VolumeCall};
use crate::config::MAP_RUN;
use crate::io::Ctx;
use crate::servers::CallFor;
use cairn_env::block::Extent;
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::DataStatus;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};

impl Volume {
    /// Continues an extents query. If the next chunk is not cached, it first looks up the next allocated chunks,
    /// because a hole may span the whole volume.
    pub(super) fn query_extents(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Kind::Extents { next, .. }) = self.ops.get(&id).map(|op| &op.kind) else { return };
        let index = *next / self.lease.chunk_blocks();
        if self.chunks.is_known(index) {
            return self.ask_for_extents(ctx, id);
        }
        self.ops.get_mut(&id).expect("just seen").left += 1;
        let request = MdsRequest::ChunkMap { volume: self.lease.id(), index, limit: MAP_RUN as u32 };
        ctx.call(request, self.lease.waiter(VolumeCall::Locate { op: id, index }));
    }

    /// Handles the lookup of the next allocated chunks. The range before the first is a hole.
    pub(super) fn on_located(&mut self, ctx: &mut Ctx<'_>, id: u64, index: u64, result: Result<MdsReply, MdsError>) {
        let Some(Op { kind: Kind::Extents { offset, len, next }, extents, .. }) = self.ops.get_mut(&id) else { return };
        let mut is_hole = false;
        if let Ok(MdsReply::Chunks(entries)) = result {
            let end = (*offset + *len).div_ceil(BLOCK_SIZE_U64);
            let data =
                entries.first().map_or(end, |first| first.index.saturating_mul(self.lease.chunk_blocks()).min(end));
            is_hole = entries.first().is_none_or(|first| first.index > index);
            if is_hole {
                let offset = *next * BLOCK_SIZE_U64;
                let len = (data - *next) * BLOCK_SIZE_U64;
                extents.push(Extent { offset, len, data: false });
                *next = data;
            }
            let indexes = entries.iter().map(|entry| entry.index).collect();
            entries.into_iter().for_each(|entry| {
                self.chunks.adopt_entry(ctx, &mut self.parts, &mut self.servers, &mut self.tracker, entry, false)
            });
            self.drive_busy(ctx, indexes);
        }
        if !is_hole {
            self.ask_for_extents(ctx, id);
        }
        self.finish_pending(ctx, id, None);
    }

    /// Requests the extents of the next chunk, and of the cached ones that follow it.
    fn ask_for_extents(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Kind::Extents { offset, len, next }) = self.ops.get(&id).map(|op| &op.kind) else { return };
        let first = *next;
        let end = (*offset + *len).div_ceil(BLOCK_SIZE_U64);
        let spans = split_at_chunks(self.lease.chunk_blocks(), first, end, u32::MAX).take(EXTENT_CHUNKS).enumerate();
        let spans: Vec<_> = spans
            .take_while(|(nth, span)| *nth == 0 || self.chunks.is_known(span.index))
            .map(|(_, span)| span)
            .collect();
        if let Some(Kind::Extents { next, .. }) = self.ops.get_mut(&id).map(|op| &mut op.kind) {
            *next += spans.iter().map(|span| u64::from(span.count)).sum::<u64>();
        }
        for span in spans {
            if !self.ops.contains_key(&id) {
                return;
            }
            self.add_part(ctx, id, span, Body::Extents { next: span.first, tried: Vec::new() });
        }
    }
}

impl Reader<'_> {
    pub(super) fn start_extents(&mut self, ctx: &mut Ctx<'_>, id: u64) -> Next {
        let Some(Part { body: Body::Extents { next, tried }, index, first, count, .. }) = self.parts.get(id) else {
            return Next::Wait;
        };
        let index = *index;
        let next = *next;
        let end = *first + *count;
        let tried = tried.clone();
        if !ctx.session.is_fresh(ctx.io.now) {
            // The lease may have expired. Reporting data is always safe, because reads of it verify the epoch.
            return self.end_extents(id, vec![(next, end)]);
        }
        let Some(entry) = self.chunks[&index].entry.clone() else {
            return self.end_extents(id, Vec::new());
        };
        let Some(slot) = self.servers.choose(ctx, &entry, &tried, &[], false) else {
            if entry.current().next().is_none() {
                self.retry_read(ctx, id);
                return Next::Wait;
            }
            // If no replica has the chunk, it is a hole. If they cannot tell, reporting data is safe.
            let nothing = tried.iter().all(|(_, status)| *status == DataStatus::NoSuchChunk);
            if nothing && !self.chunks.was_never_created(index) {
                if let Some(Part { body: Body::Extents { tried, .. }, .. }) = self.parts.get_mut(id) {
                    tried.clear();
                }
                return Next::StartPart(id);
            }
            let runs = if nothing { Vec::new() } else { vec![(next, end)] };
            return self.end_extents(id, runs);
        };
        if self.servers.lacks_fence(slot) {
            return self.wait_for_all_fences(index, id);
        }
        let request = CsRequest::Extents {
            chunk: entry.chunk,
            volume: self.lease.id(),
            epoch: self.lease.epoch(),
            version: entry.version,
            first_block: next,
            block_count: end - next,
        };
        self.servers.cs_call(ctx, self.lease, slot, &request, CallFor::Extents { part: id });
        Next::Wait
    }

    pub(super) fn on_extents(
        &mut self,
        ctx: &mut Ctx<'_>,
        id: u64,
        slot: u16,
        result: Result<CsReply, CsError>,
    ) -> Next {
        let Some(Part { body: Body::Extents { next, tried }, index, first, count, .. }) = self.parts.get_mut(id) else {
            return Next::Wait;
        };
        let index = *index;
        let end = *first + *count;
        let base = index * self.lease.chunk_blocks();
        match result {
            Ok(CsReply::Ranges { .. }) if !ctx.session.is_fresh(ctx.io.now) => {
                let all = vec![(*next, end)];
                self.end_extents(id, all)
            }
            Ok(CsReply::Ranges { ranges, next: more }) => {
                let mut runs = Vec::with_capacity(ranges.len());
                for range in ranges.iter().filter(|range| range.mapped && range.first_block < end) {
                    let run_end = range.first_block.saturating_add(range.block_count).min(end);
                    runs.push((range.first_block, run_end));
                }
                match more.filter(|more| *more > *next && *more < end) {
                    Some(more) => {
                        let from = std::mem::replace(next, more);
                        let op = self.parts.get(id).expect("just seen").op;
                        self.ops.push_extents(op, base, from, more, &runs);
                        Next::StartPart(id)
                    }
                    None => self.end_extents(id, runs),
                }
            }
            Err(CsError::StaleEpoch { .. }) => Next::TakenOver,
            Err(error) => {
                let entry = self.chunks[&index].entry.as_ref();
                let version = entry.map(|entry| entry.version);
                let since = entry.and_then(|entry| Some(entry.rep(slot)?.since));
                match error {
                    CsError::VersionMismatch { current, .. } if Some(current) < since => {
                        tried.push((slot, DataStatus::VersionMismatch));
                    }
                    // The replicas of an idle chunk are raised to its version only when it is next used.
                    CsError::VersionMismatch { current, .. } if Some(current) < version => {
                        let chunk = self.chunks.chunk(index);
                        chunk.raise = true;
                        chunk.ready = false;
                    }
                    CsError::VersionMismatch { .. } => {
                        let chunk = self.chunks.chunk(index);
                        chunk.fetch = true;
                        chunk.ready = false;
                    }
                    CsError::NotFenced(_) => {
                        self.servers.server_mut(slot).fence = Fence::No;
                        self.chunks.chunk(index).ready = false;
                    }
                    CsError::NoSuchChunk(_) => tried.push((slot, DataStatus::NoSuchChunk)),
                    _ => tried.push((slot, DataStatus::DiskFailed)),
                }
                Next::StartPart(id)
            }
            Ok(_) => {
                tried.push((slot, DataStatus::BadRequest));
                Next::StartPart(id)
            }
        }
    }

    pub(super) fn end_extents(&mut self, id: u64, runs: Vec<(u32, u32)>) -> Next {
        let Some(Part { body: Body::Extents { next, .. }, op, index, first, count, .. }) = self.parts.get(id) else {
            return Next::Wait;
        };
        let op = *op;
        let from = *next;
        let end = *first + *count;
        let base = *index * self.lease.chunk_blocks();
        self.ops.push_extents(op, base, from, end, &runs);
        Next::FinishPart(id, Ok(None))
    }
}
