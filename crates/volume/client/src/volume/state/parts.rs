//! The parts in progress. A part is the share of an operation that lies within one chunk.
//!
//! Each part pins its chunk in the map cache until it ends.

use super::chunk::Entry;
use super::chunk_cache::ChunkCache;
use super::lease::Lease;
use super::operations::{Done, IfLost, Kind, Ops};
use super::part::{Body, Delivery, Part, ReadPart, Target, WritePart};
use super::reconciler::Reconciler;
use super::server_slots::ServerSlots;
use super::throttle::Throttle;
use super::tracker::Tracker;
use crate::io::Ctx;
use crate::timers::Timer;
use crate::volume::map::RETRY_LATER;
use cairn_stdx::{Slab, planted};
use cairn_types::Duration;

/// How many parts [`Parts::check`] looks at.
const CHECKED_PARTS_MAX: usize = 4;

#[derive(Default)]
pub(crate) struct Parts {
    parts: Slab<Part>,
}

impl Parts {
    pub(crate) fn get(&self, id: u64) -> Option<&Part> {
        self.parts.get(id)
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Part> {
        self.parts.get_mut(id)
    }

    pub(crate) fn insert(&mut self, part: Part) -> u64 {
        self.parts.insert(part)
    }

    /// The key for a request of the lane, which becomes a part only in a fold.
    pub(crate) fn reserve(&mut self) -> u64 {
        self.parts.reserve()
    }

    pub(crate) fn fill(&mut self, id: u64, part: Part) {
        self.parts.fill(id, part);
    }

    pub(crate) fn release(&mut self, id: u64) {
        self.parts.release(id);
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<Part> {
        self.parts.remove(id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Part)> {
        self.parts.iter()
    }

    pub(crate) fn of_op(&self, op: u64) -> Vec<u64> {
        self.parts.iter().filter(|(_, part)| part.op == op).map(|(id, _)| id).collect()
    }

    pub(crate) fn explain(&self, lines: &mut Vec<String>) {
        for (id, part) in self.parts.iter() {
            let body = match &part.body {
                Body::Read(read) => {
                    format!("read at slot {:?}, attempt {}, bad {:?}", read.at, read.attempt, read.bad)
                }
                Body::Write(write) => write.explain(),
                Body::Extents { next, .. } => format!("extents from {next}"),
            };
            lines.push(format!(
                "  part {id:x} of operation {}: chunk {} block {}+{}{}, {body}",
                part.op,
                part.index,
                part.first,
                part.count,
                if part.resending { ", sent again" } else { "" }
            ));
        }
    }

    /// Queues acknowledged writes for resending under their old sequences. `lost` is a restarted server, which needs
    /// them despite its earlier answers. A server that has a write, or a later one of the same blocks, ignores it.
    /// Returns the chunks to drive.
    pub(crate) fn resend(
        &mut self,
        chunks: &mut ChunkCache,
        tracker: &mut Tracker,
        sequences: Vec<u64>,
        lost: Option<u16>,
    ) -> Vec<u64> {
        let mut indexes = Vec::new();
        for sequence in sequences {
            let Some(mut part) = tracker.resend(sequence) else { continue };
            let Body::Write(write) = &mut part.body else { unreachable!("only writes are kept") };
            write.targets.iter_mut().filter(|t| Some(t.slot) == lost).for_each(|target| target.at = Delivery::Unsent);
            write.refused_since = None;
            // Any armed timer has the old part id.
            write.timer = false;
            part.resending = true;
            part.internal = false;
            let chunk = chunks.chunk(part.index);
            chunk.active += 1;
            chunk.resending += 1;
            indexes.push(part.index);
            self.parts.insert(*part);
        }
        indexes.sort_unstable();
        indexes.dedup();
        indexes
    }

    /// Drops the resent writes that match a predicate of part id and chunk index.
    pub(crate) fn drop_resent(
        &mut self,
        chunks: &mut ChunkCache,
        tracker: &mut Tracker,
        should_drop: impl Fn(u64, u64) -> bool,
    ) {
        let should_drop = |(id, part): &(u64, &Part)| part.resending && should_drop(*id, part.index);
        let ids: Vec<u64> = self.parts.iter().filter(should_drop).map(|(id, _)| id).collect();
        for id in ids {
            let part = self.parts.remove(id).expect("just listed");
            let Body::Write(write) = &part.body else { unreachable!("only writes are kept") };
            tracker.void(write.sequence);
            let chunk = chunks.chunk(part.index);
            chunk.active -= 1;
            chunk.resending -= 1;
        }
    }

    pub(crate) fn note_answer(&mut self, id: u64, slot: u16, at: Delivery) {
        if let Some(Part { body: Body::Write(write), .. }) = self.parts.get_mut(id)
            && let Some(target) = write.targets.iter_mut().find(|target| target.slot == slot)
        {
            target.at = at;
        }
    }

    /// True when a current replica has accepted a write, or at least has the chunk. A replica that cannot read its
    /// index may only have a slow disk and be the last good one, so it is removed only if this holds.
    pub(crate) fn is_taken(&self, chunks: &ChunkCache, id: u64) -> bool {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return false };
        let is_there = |target: &Target| matches!(target.at, Delivery::Ok | Delivery::Refused | Delivery::Damaged);
        write.targets.iter().any(|target| is_there(target) && chunks.is_current(*index, target.slot))
    }

    /// True when `slot` is the only current replica with some resent write. Without it, that write would exist only in
    /// this client.
    pub(crate) fn is_sole_holder(&self, chunks: &ChunkCache, slot: u16, index: u64) -> bool {
        let is_alone = |part: &Part| {
            let Body::Write(write) = &part.body else { return false };
            let has = |target: &&Target| target.at == Delivery::Ok && chunks.is_current(index, target.slot);
            let mut holders = write.targets.iter().filter(has).map(|target| target.slot);
            holders.next() == Some(slot) && holders.next().is_none()
        };
        self.parts.iter().any(|(_, part)| part.resending && part.index == index && is_alone(part))
    }

    pub(crate) fn retry_soon(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, id: u64, after: Duration) {
        if let Some(Part { body: Body::Write(write), .. }) = self.parts.get_mut(id)
            && !write.timer
        {
            write.timer = true;
            ctx.io.timers.after(ctx.io.now, after, Timer::Part(lease.key(), id));
        }
    }

    /// A rebuilding replica does not fetch the blocks that it receives by a write. So a write to a new member must be
    /// followed by the acknowledged writes that overwrote it on the others.
    pub(crate) fn resend_overwrites(
        &mut self,
        chunks: &mut ChunkCache,
        tracker: &mut Tracker,
        index: u64,
        entry: &Entry,
    ) {
        let sequence = |part: &Part| match &part.body {
            Body::Write(write) if part.index == index && write.sequence != 0 && write.lacks_member_of(entry) => {
                Some(write.sequence)
            }
            _ => None,
        };
        let earlier: Vec<_> =
            self.parts.iter().filter_map(|(_, part)| Some((sequence(part)?, part.blocks()))).collect();
        if !earlier.is_empty() {
            self.resend(chunks, tracker, tracker.kept_over(earlier, |part| sequence(part).is_some()), None);
        }
    }

    /// Marks the writes in flight to a server as unsent, after its requests were cancelled. Returns their chunks.
    pub(crate) fn unsend(&mut self, slot: u16) -> Vec<u64> {
        let mut chunks = Vec::new();
        for id in self.parts.keys() {
            let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get_mut(id) else { continue };
            for target in write.targets.iter_mut().filter(|t| t.slot == slot && t.at == Delivery::Sent) {
                target.at = Delivery::Unsent;
                chunks.push(*index);
            }
        }
        chunks.sort_unstable();
        chunks.dedup();
        chunks
    }

    /// Discards a restarted server's answers to the writes in progress. Returns their chunks.
    pub(crate) fn forget_answers(&mut self, slot: u16) -> Vec<u64> {
        let mut chunks = Vec::new();
        for id in self.parts.keys() {
            let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get_mut(id) else { continue };
            for target in write.targets.iter_mut().filter(|t| t.slot == slot) {
                target.is_complete = false;
                if target.at == Delivery::Ok {
                    target.at = Delivery::Unsent;
                    chunks.push(*index);
                }
            }
        }
        chunks
    }

    pub(crate) fn read_part(&mut self, id: u64) -> Option<(&mut ReadPart, u64, u32, u32)> {
        match self.parts.get_mut(id) {
            Some(Part { body: Body::Read(read), index, first, count, .. }) => Some((read, *index, *first, *count)),
            _ => None,
        }
    }

    /// True for the read of a copy operation that names its source replicas.
    pub(crate) fn has_sources(&self, id: u64) -> bool {
        matches!(self.parts.get(id), Some(Part { body: Body::Read(read), .. }) if !read.sources.is_empty())
    }

    /// Discards the current attempt of a read, including answers that are still to come.
    pub(crate) fn reset_read(&mut self, id: u64) {
        if let Some((read, ..)) = self.read_part(id) {
            read.attempt += 1;
            read.at = None;
            read.data = None;
            read.confirms = 0;
        }
    }

    /// The write that this part's operation rolls back, and its first block.
    pub(crate) fn write_being_rolled_back(&self, ops: &Ops, id: u64) -> Option<(&WritePart, u32)> {
        let Done::Rollback(undone) = ops.get(&self.parts.get(id)?.op)?.done else { return None };
        let Part { first, body: Body::Write(write), .. } = self.parts.get(undone)? else { return None };
        Some((write, *first))
    }

    /// Current replicas that refused a write and have all that was ever acknowledged.
    pub(crate) fn complete_refusers(&self, chunks: &ChunkCache, id: u64) -> Vec<u16> {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return Vec::new() };
        let is_complete = |target: &&Target| {
            target.at == Delivery::Refused && target.is_complete && !planted!("take_over_needs_room")
        };
        let slots = write.targets.iter().filter(is_complete).map(|target| target.slot);
        slots.filter(|slot| chunks.is_current(*index, *slot)).collect()
    }

    /// Writes that every replica has answered and some did not take: part, chunk, targets.
    fn refused_writes(&self) -> impl Iterator<Item = (u64, u64, &[Target])> {
        self.parts.iter().filter_map(|(id, part)| match &part.body {
            Body::Write(write) if write.is_refused() => Some((id, part.index, &write.targets[..])),
            _ => None,
        })
    }

    pub(crate) fn count_refused(&self) -> usize {
        self.refused_writes().count()
    }

    pub(crate) fn refused(&self, index: u64) -> Vec<u64> {
        self.refused_writes().filter(|(_, of, _)| *of == index).map(|(id, ..)| id).collect()
    }

    /// Lets a take-over that waits for nothing else remove a replica that is full or keeps failing checksums. That
    /// replica may lack acknowledged data, so it is stale. Removing a full one may leave the chunk below its minimum,
    /// because the volume must open to be read or emptied.
    pub(crate) fn remove_full_replica(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        chunks: &mut ChunkCache,
        servers: &ServerSlots,
        reconciler: &Reconciler,
        index: u64,
    ) {
        let spare = self.replaceable(chunks, reconciler, index).filter(|_| chunks.has_spare(index));
        match spare.or_else(|| self.find_removable(chunks, reconciler, index, |at| at == Delivery::Refused, false)) {
            Some(slot) => chunks.fail_replica(ctx, lease, servers, slot, index),
            None => self.retry_refused(ctx, lease, index),
        }
    }

    /// A full current replica that may leave its set in a take-over: the rest of the chunk is copied, and others have
    /// all its data. Without a spare replica it stays until its replacement is complete.
    pub(crate) fn replaceable(&self, chunks: &ChunkCache, reconciler: &Reconciler, index: u64) -> Option<u16> {
        let is_full = |at: Delivery| matches!(at, Delivery::Refused | Delivery::Damaged);
        self.find_removable(chunks, reconciler, index, is_full, !chunks.has_spare(index))
    }

    /// A current replica that cannot read its index, once others have all its data. Until then it is retried, because
    /// its disk may only be slow.
    pub(crate) fn unreadable(&self, chunks: &ChunkCache, reconciler: &Reconciler, index: u64) -> Option<u16> {
        self.find_removable(chunks, reconciler, index, |at| at == Delivery::Unread, false)
    }

    /// A current replica whose answer matches, once the whole chunk is copied. Unless `always` is set, other replicas
    /// must have each refused write.
    fn find_removable(
        &self,
        chunks: &ChunkCache,
        reconciler: &Reconciler,
        index: u64,
        answered: impl Fn(Delivery) -> bool,
        always: bool,
    ) -> Option<u16> {
        let rests =
            |part: &Part| matches!(&part.body, Body::Write(write) if write.is_rolling_back || write.is_refused());
        if !reconciler.is_copied(index) || !self.parts.iter().all(|(_, part)| part.index != index || rests(part)) {
            return None;
        }
        let writes = || self.refused_writes().filter(|(_, of, _)| *of == index).map(|(.., targets)| targets);
        let is_meant = |slot: &u16| writes().flatten().any(|target| target.slot == *slot && answered(target.at));
        let others_have_all = |slot: &u16| {
            let has = |target: &Target| target.slot != *slot && target.at == Delivery::Ok;
            writes().all(|targets| targets.iter().any(|target| has(target) && chunks.is_current(index, target.slot)))
        };
        let entry = chunks.get(&index)?.entry.as_ref()?;
        entry.current().find(|slot| is_meant(slot) && (always || others_have_all(slot)))
    }

    pub(crate) fn retry_refused(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, index: u64) {
        // In a take-over, all retries are aligned to whole seconds. Between two rounds every write is then in the
        // refused state, which `replaceable` requires.
        let since = if lease.is_fencing() { ctx.io.now.0 % RETRY_LATER.as_nanos() as u64 } else { 0 };
        for id in self.refused(index) {
            self.retry_soon(ctx, lease, id, RETRY_LATER - Duration::from_nanos(since));
        }
    }

    /// The replicas that refused a write, and so have the old content. Empty, meaning any, if they are gone and the
    /// rollback has started.
    pub(crate) fn rollback_sources(&self, lease: &Lease, chunks: &ChunkCache, id: u64) -> Vec<u16> {
        if lease.is_fencing() {
            return self.complete_refusers(chunks, id);
        }
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return Vec::new() };
        let refused = write.targets.iter().filter(|target| target.at.is_refusal()).map(|target| target.slot);
        let mut sources: Vec<u16> = refused.collect();
        if write.is_partly_rolled_back && !sources.iter().any(|slot| chunks.is_current(*index, *slot)) {
            sources.clear();
        }
        sources
    }

    /// Resets a user's write or trim to unsent. False for any other part, and for one that drops the chunk.
    pub(crate) fn reset_to_unsent(
        &mut self,
        ops: &Ops,
        tracker: &mut Tracker,
        throttle: &mut Throttle,
        id: u64,
    ) -> bool {
        let Some(Part { op, index, body: Body::Write(write), .. }) = self.parts.get_mut(id) else { return false };
        let Some(op) = ops.get(op).filter(|op| matches!(op.done, Done::User(_))) else { return false };
        let drops = matches!(op.kind, Kind::Zero { if_lost, .. } if if_lost == IfLost::Drop { index: *index });
        if drops || write.is_rolling_back {
            return false;
        }
        if write.sequence != 0 {
            tracker.void(write.take_sent().sequence);
        }
        throttle.remove(id);
        true
    }

    /// True for a trim's read of a partial block that every replica has marked as lost. A block that is only unreadable
    /// now may return, and would then show the trimmed data.
    pub(crate) fn may_skip_edge(&self, ops: &Ops, id: u64) -> bool {
        let Some(Part { op, body: Body::Read(read), .. }) = self.parts.get(id) else { return false };
        let is_trim = ops.get(op).is_some_and(|op| matches!(op.kind, Kind::Zero { if_lost: IfLost::Skip, .. }));
        is_trim && read.bad.iter().all(|(slot, _)| read.lost_on.contains(slot))
    }

    /// Lets a write settle that all replicas have, although they are fewer than the minimum. The part becomes unsent
    /// again.
    pub(crate) fn settle_unacknowledged(&mut self, tracker: &mut Tracker, id: u64) {
        let Some(part) = self.parts.get_mut(id) else { return };
        let Body::Write(write) = &mut part.body else { return };
        let taken = write.take_sent();
        let sequence = taken.sequence;
        let body = Body::Write(Box::new(taken));
        tracker.acknowledge(sequence, Some(Box::new(Part { body, ..*part })));
    }

    /// The part of the write with this sequence, if it was never acknowledged and none of its servers answers.
    pub(crate) fn stuck_write(&self, chunks: &ChunkCache, servers: &ServerSlots, sequence: u64) -> Option<u64> {
        let is_stuck = |(_, part): &(u64, &Part)| {
            let Body::Write(write) = &part.body else { return false };
            let is_absent = |slot: u16| !servers.server(slot).needed.is_empty();
            let entry = || chunks.get(&part.index).and_then(|chunk| chunk.entry.as_ref());
            write.sequence == sequence
                && !(part.resending || write.is_rolling_back || write.is_partly_rolled_back)
                && entry().is_some_and(|entry| entry.reps.iter().all(|rep| is_absent(rep.slot)))
        };
        self.parts.iter().find(is_stuck).map(|(id, _)| id)
    }

    /// The reads of a chunk that wait for an answer, each with the slot that it went to.
    pub(crate) fn reads_in_flight(&self, index: u64) -> Vec<(u64, u16)> {
        let waits = |part: &Part| match &part.body {
            Body::Read(read) if part.index == index => read.at,
            _ => None,
        };
        self.parts.iter().filter_map(|(id, part)| waits(part).map(|slot| (id, slot))).collect()
    }

    pub(crate) fn check(&self, lease: &Lease, chunks: &ChunkCache) {
        for (id, part) in self.parts.iter().take(self.parts.len().min(CHECKED_PARTS_MAX)) {
            assert!(part.count > 0, "part {id:x} is empty");
            assert!(u64::from(part.blocks().end) <= lease.chunk_blocks(), "part {id:x} extends past its chunk");
            let is_pinned = chunks.get(&part.index).is_some_and(|chunk| chunk.active > 0);
            assert!(is_pinned, "part {id:x} does not pin chunk {}", part.index);
        }
    }
}
