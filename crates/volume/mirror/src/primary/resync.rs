//! Brings the dirty regions up to date over a new link, and verifies the whole volume during a round.
//!
//! While a link is up, every write goes to both sides. So a range that was equal or was copied under its lock stays
//! equal, and one that differs can be copied later.

use super::{Effect, IoId, Mirror};
use crate::Standing;
use crate::pace::{PIECE_SIZE_MAX, Permit};
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult, Extent};
use cairn_env::{Buf, BufMut};
use cairn_types::Instant;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// Pieces that are copied or compared at a time.
const PIECES_MAX: usize = 4;

/// What the secondary can compare by checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Checksums {
    /// It awaits its first copy, for which comparing would only cost time.
    #[default]
    AfterFirstCopy,
    /// Everything, so a catch-up sends only what differs.
    Always,
}

/// How far a verification has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The bytes below this offset are compared and repaired.
    pub offset: u64,
    /// Bytes of the secondary that were found to differ.
    pub differing_size: u64,
    /// Bytes that were passed over, because the primary could not read them.
    pub unreadable_size: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Copy,
    /// Compares, but passes over what is a hole on both sides.
    Survey,
    Compare,
}

/// Work on a part of one region.
struct Task {
    region: u64,
    rest: Range<u64>,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Locking,
    Mapping,
    /// The piece is a hole on the primary. It ends at this offset.
    Hole(u64),
    /// The piece is read and sent. It ends at this offset.
    Data(u64),
}

/// The start of a task.
struct Piece {
    task: Task,
    phase: Phase,
    /// Its place in the link's window. Only a copy has one.
    permit: Option<Permit>,
}

#[derive(Default)]
pub(super) struct Resync {
    /// Stale regions whose catch-up has not begun, the next one last.
    queue: Vec<u64>,
    /// What remains of the regions that were begun, the next first.
    tasks: VecDeque<Task>,
    pieces: BTreeMap<IoId, Piece>,
    checksums: Checksums,
    /// Its offset is that of the next region to begin.
    verification: Option<Verified>,
    copied_size: u64,
}

impl Resync {
    pub(super) fn contains(&self, id: IoId) -> bool {
        self.pieces.contains_key(&id)
    }

    fn begun(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter().chain(self.pieces.values().map(|piece| &piece.task))
    }
}

fn joined(mut parts: Vec<Buf>) -> Buf {
    if parts.len() == 1 {
        return parts.remove(0);
    }
    let mut whole = BufMut::zeroed(parts.iter().map(|part| part.len()).sum());
    let mut at = 0;
    for part in parts {
        whole[at..at + part.len()].copy_from_slice(&part);
        at += part.len();
    }
    whole.freeze()
}

impl Mirror {
    /// The bytes of data that this mirror has copied to bring its secondary up to date.
    pub fn copied_size(&self) -> u64 {
        self.resync.copied_size
    }

    /// The bytes that the running catch-up or verification has still to copy or compare.
    pub fn remaining_size(&self) -> u64 {
        let begun: u64 = self.resync.begun().map(|task| task.rest.end - task.rest.start).sum();
        let verification = self.resync.verification.filter(|_| self.standing == Standing::Mirrored);
        let unverified = verification.map_or(0, |progress| self.size.saturating_sub(progress.offset));
        (begun + self.resync.queue.len() as u64 * self.region_size + unverified).min(self.size)
    }

    /// True while a catch-up or a verification uses the link, or waits for its turn.
    pub fn wants_turn(&self) -> bool {
        self.resync.begun().next().is_some()
    }

    /// Lets catch-ups and verifications send this many bytes per second, or any with 0. With none they wait.
    pub fn set_turn(&mut self, now: Instant, rate: Option<u64>) {
        self.pace.is_queued = rate.is_none();
        if let Some(rate) = rate {
            self.pace.throttle.set_rate(now, rate);
        }
        self.advance(now);
    }

    /// Says what the secondary of the next link can compare.
    pub fn set_checksums(&mut self, checksums: Checksums) {
        self.resync.checksums = checksums;
    }

    /// Compares the sides from an offset on, and repairs the secondary. It pauses between rounds. None ends it.
    pub fn verify(&mut self, now: Instant, from: Option<Verified>) {
        self.resync.verification = from;
        self.advance(now);
    }

    /// How far the verification has come. It is complete at the size of the volume.
    pub fn verified(&self) -> Option<Verified> {
        let begun = self.resync.begun().filter(|_| self.standing == Standing::Mirrored).map(|task| task.rest.start);
        self.resync.verification.map(|progress| Verified { offset: begun.fold(progress.offset, u64::min), ..progress })
    }

    pub(super) fn begin_resync(&mut self) {
        self.regions.values_mut().for_each(|region| region.is_stale = region.is_written);
        self.resync.queue =
            self.regions.iter().rev().filter(|region| region.1.is_stale).map(|region| *region.0).collect();
    }

    /// The standing is still that of the link which has ended.
    pub(super) fn abort_resync(&mut self) {
        self.resync.verification = self.verified();
        self.resync.queue = Vec::new();
        self.resync.tasks = VecDeque::new();
        // A lock that was not granted yet is released when it is.
        for (id, piece) in std::mem::take(&mut self.resync.pieces) {
            if let Some(permit) = piece.permit {
                self.pace.cancel(permit);
            }
            if piece.phase != Phase::Locking {
                self.unlock(id);
            }
        }
        self.pace.lose_link();
    }

    pub(super) fn continue_resync(&mut self, now: Instant) {
        while self.resync.pieces.len() < PIECES_MAX
            && let Some(task) = self.next_task()
        {
            let wants_permit = task.kind == Kind::Copy && !self.pace.is_queued;
            let permit = if wants_permit { self.pace.admit(now, task.rest.end - task.rest.start) } else { None };
            if self.pace.is_queued || (wants_permit && permit.is_none()) {
                self.resync.tasks.push_front(task);
                break;
            }
            let id = self.new_id();
            self.lock(id, &task.rest, false);
            self.resync.pieces.insert(id, Piece { task, phase: Phase::Locking, permit });
        }
        if self.link.is_some() && self.standing == Standing::Alone && !self.wants_turn() {
            self.begin_round(now);
        }
    }

    fn next_task(&mut self) -> Option<Task> {
        if let Some(task) = self.resync.tasks.pop_front() {
            return Some(task);
        }
        let size = self.size;
        let region_size = self.region_size;
        let checksums = self.resync.checksums;
        let from = |offset: u64, kind| {
            let region = offset / region_size;
            Task { region, rest: offset..((region + 1) * region_size).min(size), kind }
        };
        if let Some(region) = self.resync.queue.pop() {
            return Some(from(
                region * region_size,
                if checksums == Checksums::Always { Kind::Survey } else { Kind::Copy },
            ));
        }
        let may_verify = self.standing == Standing::Mirrored;
        let verification = self.resync.verification.as_mut().filter(|progress| may_verify && progress.offset < size)?;
        let task = from(verification.offset, Kind::Survey);
        verification.offset = task.rest.end;
        Some(task)
    }

    pub(super) fn copy_locked(&mut self, id: IoId) {
        let Some(piece) = self.resync.pieces.get_mut(&id) else { return self.unlock(id) };
        piece.phase = Phase::Mapping;
        let offset = piece.task.rest.start;
        let len = piece.task.rest.end - piece.task.rest.start;
        self.effects.push_back(Effect::Local(id, BlockOp::Extents { offset, len }));
    }

    pub(super) fn resync_done_locally(&mut self, now: Instant, id: IoId, result: BlockResult) {
        let has_lost_writes = matches!(result, Err(BlockError::LostWrites));
        self.ops.has_lost_writes |= has_lost_writes;
        let piece = self.resync.pieces.get(&id).map(|piece| (piece.phase, piece.task.kind, piece.task.rest.start));
        let is_verifying = self.standing == Standing::Mirrored && !has_lost_writes;
        match (result, piece) {
            // The secondary may have the only good copy, and the round is worth more than this piece.
            (Err(_), Some((Phase::Data(end), Kind::Survey | Kind::Compare, offset))) if is_verifying => {
                if let Some(progress) = &mut self.resync.verification {
                    progress.unreadable_size += end - offset;
                }
                self.end_piece(id, end, Vec::new());
            }
            (Err(error), _) if piece.is_some() || self.checkpoints.contains(id) || has_lost_writes => {
                self.drop_link(&format!("the primary could not be read or flushed: {error}"));
            }
            (Err(_), _) => {}
            (Ok(_), None) => self.checkpoint_side_done(id),
            (Ok(BlockReply::Extents(extents)), Some((Phase::Mapping, ..))) => self.piece_mapped(now, id, &extents),
            (Ok(BlockReply::Data(parts)), Some((Phase::Data(end), Kind::Copy, offset))) => {
                self.send_piece(now, id, offset..end, joined(parts.into_vec()));
            }
            (Ok(BlockReply::Data(parts)), Some((Phase::Data(_), _, offset))) => {
                self.request(now, Effect::Compare(id, offset, joined(parts.into_vec())));
            }
            (Ok(_), Some(_)) => self.drop_link("the primary gave an answer that does not fit"),
        }
    }

    fn piece_mapped(&mut self, now: Instant, id: IoId, extents: &[Extent]) {
        let piece = self.resync.pieces.get_mut(&id).expect("the caller has seen it");
        let Range { start: offset, end } = piece.task.rest.clone();
        let kind = piece.task.kind;
        let is_leading_hole = |extent: &&Extent| !extent.data && extent.offset == offset && kind != Kind::Compare;
        let hole = extents.first().filter(is_leading_hole).map_or(0, |extent| extent.len.min(end - offset));
        let len = piece.permit.as_ref().map_or(PIECE_SIZE_MAX, |permit| permit.size).min(end - offset).max(hole);
        piece.phase = if len == hole { Phase::Hole(offset + len) } else { Phase::Data(offset + len) };
        // The rest of the region does not wait for this piece's answer.
        if len != hole && offset + len < end && self.pace.has_long_round_trip() {
            piece.task.rest.end = offset + len;
            self.resync.tasks.push_front(Task { region: piece.task.region, rest: offset + len..end, kind });
        }
        match (len == hole, kind) {
            (true, Kind::Copy) => self.send(now, id, BlockOp::Discard { offset, len }),
            (true, _) => self.send(now, id, BlockOp::Extents { offset, len }),
            (false, _) => self.effects.push_back(Effect::Local(id, BlockOp::Read { offset, len: len as u32 })),
        }
    }

    fn send_piece(&mut self, now: Instant, id: IoId, bytes: Range<u64>, data: Buf) {
        let offset = bytes.start;
        let len = bytes.end - bytes.start;
        if data.iter().all(|byte| *byte == 0) {
            self.resync.pieces.get_mut(&id).expect("the caller has seen it").phase = Phase::Hole(bytes.end);
            return self.send(now, id, BlockOp::Discard { offset, len });
        }
        self.resync.copied_size += len;
        self.pace.throttle.charge(now, len);
        self.send(now, id, BlockOp::Write { offset, data, fua: false });
    }

    pub(super) fn resync_done_remotely(&mut self, now: Instant, id: IoId, reply: BlockReply) {
        let Some(piece) = self.resync.pieces.get_mut(&id) else { return self.checkpoint_side_done(id) };
        let offset = piece.task.rest.start;
        match (piece.task.kind, piece.phase, reply) {
            (Kind::Copy, Phase::Hole(end), _) => self.end_piece(id, end, Vec::new()),
            (Kind::Copy, Phase::Data(end), _) => {
                if let Some(permit) = piece.permit.take() {
                    self.pace.answered(now, permit);
                }
                self.end_piece(id, end, Vec::new());
            }
            // What the secondary has allocated there may still be zeros.
            (_, Phase::Hole(end), BlockReply::Extents(all)) => {
                self.piece_compared(id, offset..end, &all, Kind::Compare)
            }
            (_, Phase::Data(end), BlockReply::Extents(all)) => self.piece_compared(id, offset..end, &all, Kind::Copy),
            _ => self.drop_link("the secondary gave an answer that does not fit"),
        }
    }

    /// The extents with data get a task of the kind `next`. They may cover only a start of the piece.
    fn piece_compared(&mut self, id: IoId, bytes: Range<u64>, extents: &[Extent], next: Kind) {
        let region = self.resync.pieces[&id].task.region;
        let mut end = bytes.start;
        let mut found = Vec::<Task>::new();
        for extent in extents {
            if extent.offset != end || extent.len == 0 || end == bytes.end {
                break;
            }
            end = end.saturating_add(extent.len).min(bytes.end);
            // Only a few pieces are under way, so small ones would leave a distant link idle.
            match found.last_mut().filter(|last| extent.data && last.rest.end == extent.offset) {
                Some(last) => last.rest.end = end,
                None => found.extend(extent.data.then_some(Task { region, rest: extent.offset..end, kind: next })),
            }
        }
        if end == bytes.start {
            return self.drop_link("the secondary gave an answer that does not fit");
        }
        if next == Kind::Copy && !found.is_empty() && self.standing == Standing::Mirrored {
            let size: u64 = found.iter().map(|task| task.rest.end - task.rest.start).sum();
            if let Some(progress) = &mut self.resync.verification {
                progress.differing_size += size;
            }
            // The log keeps the region until its repair is flushed, and no switchover happens before that.
            let region = self.regions.entry(region).or_default();
            region.is_written = true;
            region.is_stale = true;
            region.is_flushing = false;
            self.needs_save = true;
        }
        self.end_piece(id, end, found);
    }

    /// A piece is done up to `end`, and has found further work below that.
    fn end_piece(&mut self, id: IoId, end: u64, found: Vec<Task>) {
        let Piece { task, permit, .. } = self.resync.pieces.remove(&id).expect("the caller has seen it");
        if let Some(permit) = permit {
            self.pace.cancel(permit);
        }
        self.unlock(id);
        let region = task.region;
        let rest = Task { rest: end..task.rest.end, ..task };
        for task in found.into_iter().chain([rest]).filter(|task| !task.rest.is_empty()).rev() {
            self.resync.tasks.push_front(task);
        }
        if self.resync.begun().all(|task| task.region != region)
            && let Some(region) = self.regions.get_mut(&region)
        {
            region.is_stale = false;
        }
    }
}
