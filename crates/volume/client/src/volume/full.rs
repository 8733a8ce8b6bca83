//! Servers without room.
//!
//! A write that a server has no room for is held until every replica has answered. Then the metadata servers are asked
//! for another place for the copy. Is there one, the write ends in the new set. Is there none, the write waits, or
//! fails where the client was told so. A write that fails after some replicas took it is *undone* first: what a replica
//! that refused it still holds is written to all of them, zeros as holes; that needs no room where the blocks were
//! refused, since it only overwrites what is mapped there. So a failed write leaves equal copies and the old content;
//! where a block is damaged on all who refused, the new one, as nobody has the old one any more. The same is true of
//! blocks that were not given back yet when the last one who refused was lost: the others are only made equal.
//!
//! The failed write keeps its place among the unsettled ones until then: were it settled before, a holder that takes
//! over in the middle would not see that the replicas differ.

use super::ops::{Done, Kind};
use super::write::{At, Body, Part, Target};
use super::{State, Volume};
use crate::config::OnNoSpace;
use crate::io::Ctx;
use cairn_env::Buf;
use cairn_env::block::BlockError;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, Duration, Reserve};
use cairn_wire::mds::layers::LayerRequest;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};

const LATER: Duration = Duration::from_secs(1);

impl Volume {
    /// Goes on with a write that a server did not take, once all replicas have answered.
    pub(super) fn on_refused(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return };
        if !write.is_refused() {
            return;
        }
        let index = *index;
        let is_damaged = write.is_damaged();
        let is_full = write.targets.iter().any(|target| target.at == At::Refused);
        let kind = match is_damaged {
            true => At::Damaged,
            false if is_full => At::Refused,
            false => At::Unread,
        };
        let refused = || write.targets.iter().filter(|target| target.at == kind).map(|target| target.slot);
        // Copies being made first: those simply go elsewhere.
        let Some(slot) = refused().find(|slot| !self.is_current(index, *slot)).or(refused().next()) else { return };
        if self.state == State::Fencing && self.is_current(index, slot) {
            self.on_refused_at_opening(ctx, id);
        } else if kind == At::Unread {
            self.retry_soon(ctx, id, LATER);
        } else if is_damaged {
            self.on_undeliverable(ctx, id, slot);
        } else {
            self.ask_for_room(ctx, slot, index);
        }
    }

    /// The same while a volume is taken over. A current copy may leave the set as soon as there is room elsewhere, and
    /// may have something that no other copy has: so everything else is copied before.
    pub(super) fn on_refused_at_opening(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Part { index, revived, body: Body::Write(write), .. }) = self.parts.get(id) else { return };
        let index = *index;
        let revived = *revived;
        let is_damaged = write.is_damaged();
        let is_spoiled = is_damaged && !write.is_whole();
        if revived {
            // The server lost it with its power and does not take it any more. New tails say so.
            self.drop_revived(|other, _| other == id);
            self.drive(ctx, index);
            self.recheck_flushes(ctx, None);
            self.abort_reconcile(ctx);
        } else if self.is_plan_void() || is_spoiled {
            // What it left is seen in the tails when all begins anew.
            self.end_write(ctx, id, BlockError::Other("it must be planned again".to_owned()));
        } else if !self.vouching(id).is_empty() {
            // Somebody who lost nothing lacks it, so it was never acknowledged.
            self.undo(ctx, id);
        } else {
            self.start_copies(ctx);
            if let Some(slot) = self.unreadable(index) {
                return self.fail_copy(ctx, slot, index);
            }
            if is_damaged {
                return self.leave_out_full(ctx, index);
            }
            match self.replaceable(index) {
                Some(slot) => self.ask_for_room(ctx, slot, index),
                None => self.retry_refused(ctx, index),
            }
        }
    }

    /// Current replicas that refused a write and have all that was ever acknowledged.
    fn vouching(&self, id: u64) -> Vec<u16> {
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return Vec::new() };
        let vouches =
            |target: &&Target| target.at == At::Refused && target.vouches && !planted!("take_over_needs_room");
        let slots = write.targets.iter().filter(vouches).map(|target| target.slot);
        slots.filter(|slot| self.is_current(*index, *slot)).collect()
    }

    pub(super) fn is_current(&self, index: u64, slot: u16) -> bool {
        let entry = self.chunks.get(&index).and_then(|chunk| chunk.entry.as_ref());
        entry.and_then(|entry| entry.rep(slot)).is_some_and(|rep| rep.current)
    }

    /// No server takes a new chunk. Asks again if a write that may use the reserve waits for it. True if it did.
    pub(super) fn ask_for_reserve(&mut self, ctx: &mut Ctx<'_>, index: u64) -> bool {
        let may_use = |part: &Part| matches!(&part.body, Body::Write(write) if write.reserve > Reserve::None);
        let waiting = self.chunks.get(&index).map_or(&[][..], |chunk| &chunk.waiting);
        let is_wanted = waiting.iter().any(|id| self.parts.get(*id).is_some_and(may_use));
        if is_wanted {
            let request = LayerRequest::AllocateReserved { data: self.id, epoch: self.epoch, index };
            ctx.call(MdsRequest::Layer(request), self.waiter(super::VolumeCall::AllocateReserved { index }));
        }
        is_wanted
    }

    pub(super) fn on_allocated_reserved(&mut self, ctx: &mut Ctx<'_>, index: u64, result: Result<MdsReply, MdsError>) {
        // A cluster that is not upgraded yet refuses the request.
        let as_full = |error| if let MdsError::Refused(why) = error { MdsError::NoSpace(why) } else { error };
        self.end_allocation(ctx, vec![index], result.map_err(as_full));
    }

    /// Asks for another place for the copy in `slot`.
    pub(super) fn ask_for_room(&mut self, ctx: &mut Ctx<'_>, slot: u16, index: u64) {
        if self.is_current(index, slot) && self.no_room_until.is_some_and(|until| ctx.io.now < until) {
            return self.no_room(ctx, index);
        }
        let cs = self.server(slot).cs;
        let chunk = self.chunk(index);
        let Some(entry) = &chunk.entry else { return };
        let name = entry.chunk;
        if std::mem::replace(&mut chunk.room_asked, true) {
            return;
        }
        ctx.log(format!("{cs} has no free space for {name}: asking for another server"));
        let request = MdsRequest::ReplicaFull { volume: self.id, epoch: self.epoch, cs, chunk: name };
        ctx.call(request, self.waiter(super::VolumeCall::Full { index }));
    }

    /// The metadata servers decided.
    pub(super) fn on_room(&mut self, ctx: &mut Ctx<'_>, index: u64, result: Result<MdsReply, MdsError>) {
        let Some(chunk) = self.chunks.get_mut(&index) else { return };
        chunk.room_asked = false;
        let before = chunk.entry.as_ref().map(|entry| entry.version);
        match result {
            Ok(MdsReply::Chunks(entries)) => {
                entries.into_iter().for_each(|entry| self.adopt_entry(ctx, entry, false));
                if self.chunk(index).entry.as_ref().map(|entry| entry.version) == before {
                    // A copy is being made, or will be soon.
                    self.retry_refused(ctx, index);
                } else {
                    self.drive(ctx, index);
                }
            }
            Err(MdsError::NoSpace(why)) => {
                ctx.log(format!("no free space for {}: {why}", self.id));
                self.no_room_until = Some(ctx.io.now + LATER);
                self.no_room(ctx, index);
            }
            other => {
                ctx.log(format!("no other server for chunk {index} of {}: {other:?}", self.id));
                self.retry_refused(ctx, index);
            }
        }
    }

    /// Writes that every replica has answered and some did not take: part, chunk, targets.
    fn refused_writes(&self) -> impl Iterator<Item = (u64, u64, &[Target])> {
        self.parts.iter().filter_map(|(id, part)| match &part.body {
            Body::Write(write) if write.is_refused() => Some((id, part.index, &write.targets[..])),
            _ => None,
        })
    }

    pub(super) fn count_refused(&self) -> usize {
        self.refused_writes().count()
    }

    fn refused(&self, index: u64) -> Vec<u64> {
        self.refused_writes().filter(|(_, of, _)| *of == index).map(|(id, ..)| id).collect()
    }

    /// True when the minimum of copies is there without one of them.
    fn has_spare(&self, index: u64) -> bool {
        let entry = self.chunks.get(&index).and_then(|chunk| chunk.entry.as_ref());
        entry.is_some_and(|entry| entry.current().count() > entry.minimum)
    }

    /// A take-over that waits for nothing else goes on without a copy that has no room and cannot vouch for itself, or
    /// gets damaged what it lacks: it lacks what may have been acknowledged, so it is stale. For lack of room that may
    /// leave the chunk below its minimum, because the volume must open to be read or emptied.
    fn leave_out_full(&mut self, ctx: &mut Ctx<'_>, index: u64) {
        let spare = self.replaceable(index).filter(|_| self.has_spare(index));
        match spare.or_else(|| self.find_leaver(index, |at| at == At::Refused, false)) {
            Some(slot) => self.fail_copy(ctx, slot, index),
            None => self.retry_refused(ctx, index),
        }
    }

    /// A current copy without room that may leave its set in a take-over: everything else of the chunk is copied, and
    /// others have all that it has. Without a spare copy it stays until another is complete.
    fn replaceable(&self, index: u64) -> Option<u16> {
        let is_full = |at: At| matches!(at, At::Refused | At::Damaged);
        self.find_leaver(index, is_full, !self.has_spare(index))
    }

    /// A current copy whose server cannot read its index, once others have all that it has. Its disk may only have been
    /// slow for a moment, so until then it is asked again.
    fn unreadable(&self, index: u64) -> Option<u16> {
        self.find_leaver(index, |at| at == At::Unread, false)
    }

    /// A current copy that answered so, once all of the chunk is copied. `always`: also where others lack something.
    fn find_leaver(&self, index: u64, answered: impl Fn(At) -> bool, always: bool) -> Option<u16> {
        let rests = |part: &Part| matches!(&part.body, Body::Write(write) if write.undoing || write.is_refused());
        if !self.is_copied(index) || !self.parts.iter().all(|(_, part)| part.index != index || rests(part)) {
            return None;
        }
        let writes = || self.refused_writes().filter(|(_, of, _)| *of == index).map(|(.., targets)| targets);
        let is_meant = |slot: &u16| writes().flatten().any(|target| target.slot == *slot && answered(target.at));
        let others_have_all = |slot: &u16| {
            let has = |target: &Target| target.slot != *slot && target.at == At::Ok;
            writes().all(|targets| targets.iter().any(|target| has(target) && self.is_current(index, target.slot)))
        };
        let entry = self.chunks.get(&index)?.entry.as_ref()?;
        entry.current().find(|slot| is_meant(slot) && (always || others_have_all(slot)))
    }

    fn retry_refused(&mut self, ctx: &mut Ctx<'_>, index: u64) {
        // While a volume is taken over all are tried at the same whole second. Between two rounds every write is
        // refused, which is when `replaceable` can judge.
        let since = if self.state == State::Fencing { ctx.io.now.0 % LATER.as_nanos() as u64 } else { 0 };
        for id in self.refused(index) {
            self.retry_soon(ctx, id, LATER - Duration::from_nanos(since));
        }
    }

    /// Nobody has room: writes to the chunk fail or wait.
    fn no_room(&mut self, ctx: &mut Ctx<'_>, index: u64) {
        if self.state == State::Fencing {
            return self.leave_out_full(ctx, index);
        }
        if ctx.config.on_no_space == OnNoSpace::Wait {
            return self.retry_refused(ctx, index);
        }
        if self.chunk(index).create {
            // It cannot even be made; whoever waits for that has sent nothing yet.
            self.fail_waiting_writes(ctx, index, &BlockError::NoSpace);
        }
        for id in self.refused(index) {
            let Some(part) = self.parts.get_mut(id) else { continue };
            let Body::Write(write) = &mut part.body else { continue };
            if write.is_damaged() {
                // Room would not help it.
                continue;
            }
            let refused = write.targets.iter().find(|target| target.at == At::Refused).map(|target| target.slot);
            let taken = write.targets.iter().any(|target| target.at == At::Ok);
            if let Some(slot) = refused.filter(|_| part.revived && taken) {
                // It was acknowledged, so the copy without it is stale.
                self.fail_copy(ctx, slot, index);
            } else if part.internal || part.revived {
                self.retry_soon(ctx, id, LATER);
            } else if planted!("refused_write_not_taken_back")
                || write.targets.iter().all(|target| target.at == At::Refused)
            {
                // Nobody took it, so all still hold what they held.
                self.end_refused(ctx, id);
            } else {
                self.undo(ctx, id);
            }
        }
    }

    pub(super) fn end_refused(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let Some(Body::Write(write)) = self.parts.get(id).map(|part| &part.body) else { return };
        let error = write.why_refused();
        self.end_write(ctx, id, error);
        self.advance(ctx);
    }

    fn end_write(&mut self, ctx: &mut Ctx<'_>, id: u64, error: BlockError) {
        let Some(Body::Write(write)) = self.parts.get(id).map(|part| &part.body) else { return };
        let sequence = write.sequence;
        self.tracker.void(sequence);
        self.finish_part(ctx, id, Err(error));
    }

    /// Gives those who took a write back what the others still hold. The range lock of the failed write covers it.
    pub(super) fn undo(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        let chunk_blocks = self.chunk_blocks;
        let sources = self.undo_sources(id);
        let Some(part) = self.parts.get_mut(id) else { return };
        let block = part.index * chunk_blocks + u64::from(part.first);
        let count = part.count;
        let Body::Write(write) = &mut part.body else { return };
        write.undoing = true;
        let why = match write.is_damaged() {
            _ if sources.is_empty() => {
                "as far as possible: the server with the remaining old data is gone, and the other replicas are made \
                 identical"
            }
            true => "because its data is damaged",
            false => "for lack of free space",
        };
        ctx.log(format!("{}: rolling back write {} {why}", self.id, write.sequence));
        let kind = Kind::Copy { block, count, unmap: false, zeros_as_holes: true, sources };
        self.add_op(ctx, kind, Done::Undo(id), true);
    }

    /// Who holds what was there before a write: those who refused it. Nobody in particular once they are gone and some
    /// of it was given back.
    fn undo_sources(&self, id: u64) -> Vec<u16> {
        if self.state == State::Fencing {
            return self.vouching(id);
        }
        let Some(Part { index, body: Body::Write(write), .. }) = self.parts.get(id) else { return Vec::new() };
        let refused = write.targets.iter().filter(|target| target.at.is_refusal()).map(|target| target.slot);
        let mut sources: Vec<u16> = refused.collect();
        if write.given_back && !sources.iter().any(|slot| self.is_current(*index, *slot)) {
            sources.clear();
        }
        sources
    }

    /// A write was taken back, unless there is an `error`. `acted`: something was written for it.
    pub(super) fn on_undone(&mut self, ctx: &mut Ctx<'_>, id: u64, acted: bool, error: Option<BlockError>) {
        let Some(part) = self.parts.get_mut(id) else { return };
        let index = part.index;
        let Body::Write(write) = &mut part.body else { return };
        write.given_back |= acted;
        match error {
            None => self.end_refused(ctx, id),
            // Who held the old content may have lost some of it by now. All is judged anew from the tails.
            Some(_) if self.state == State::Fencing => {
                self.end_write(ctx, id, BlockError::Other("a write could not be rolled back".to_owned()));
            }
            Some(_) if !write.given_back => {
                // Who held the old content is out of reach. As nothing was taken back yet, the write may still succeed.
                write.undoing = false;
                self.chunk(index).ready = false;
                self.drive(ctx, index);
            }
            // The chunk was given up, or nobody can read it: it would be the same each time.
            Some(error @ BlockError::Damaged { .. }) => self.end_write(ctx, id, error),
            Some(_) => self.undo(ctx, id),
        }
    }
}

/// Cuts blocks into runs of zeros and runs of data: first block and the data, none for zeros.
pub(super) fn runs(first: u64, pieces: &[Buf]) -> Vec<(u64, u64, Option<Vec<Buf>>)> {
    let mut runs: Vec<(u64, u64, Option<Vec<Buf>>)> = Vec::new();
    let blocks = pieces.iter().flat_map(|piece| (0..piece.len() / BLOCK_SIZE).map(move |at| (piece, at * BLOCK_SIZE)));
    for (number, (piece, at)) in blocks.enumerate() {
        let block = piece.slice(at, BLOCK_SIZE);
        let zero = block.iter().all(|byte| *byte == 0);
        match runs.last_mut() {
            Some((_, count, None)) if zero => *count += 1,
            Some((_, count, Some(data))) if !zero => {
                *count += 1;
                data.push(block);
            }
            _ => runs.push((first + number as u64, 1, (!zero).then(|| vec![block]))),
        }
    }
    runs
}
