//! Copies the dirty regions over a new link, begins a round when that is done, and cleans regions that are idle.

use super::{Effect, IoId, Mirror};
use crate::Standing;
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult};
use cairn_env::{Buf, BufMut};
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};
use std::collections::BTreeMap;
use std::ops::Range;

/// Regions that are copied at a time, and the most bytes of each that are in flight.
const COPIES_MAX: usize = 4;
const PIECE_SIZE_MAX: u64 = 512 << 10;
/// A region stays dirty for this long after a write, so that the next write need not store the log.
const IDLE_AFTER: Duration = Duration::from_secs(10);
const CLEAN_EVERY: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Locking,
    Mapping,
    /// With the end of the piece.
    Copying(u64),
}

/// The next piece of a region.
struct Piece {
    region: u64,
    rest: Range<u64>,
    phase: Phase,
}

/// A flush of both sides.
struct Checkpoint {
    id: IoId,
    sides_left: u8,
    begins_round: bool,
}

#[derive(Default)]
pub(super) struct Resync {
    /// Stale regions whose copy has not begun, the next one last.
    queue: Vec<u64>,
    pieces: BTreeMap<IoId, Piece>,
    checkpoint: Option<Checkpoint>,
    next_cleaning: Option<Instant>,
    is_settling: bool,
    copied_size: u64,
}

impl Resync {
    pub(super) fn contains(&self, id: IoId) -> bool {
        self.pieces.contains_key(&id) || self.checkpoint.as_ref().is_some_and(|it| it.id == id)
    }
}

fn joined(mut parts: Vec<Buf>) -> Buf {
    if parts.len() == 1 {
        return parts.remove(0);
    }
    let (mut whole, mut at) = (BufMut::zeroed(parts.iter().map(|part| part.len()).sum()), 0);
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

    /// The user is done, so regions are cleaned without delay. See [`Mirror::is_settled`].
    pub fn settle(&mut self, now: Instant) {
        self.resync.is_settling = true;
        self.tick(now);
    }

    pub(super) fn begin_resync(&mut self) {
        self.regions.values_mut().for_each(|region| region.is_stale = region.is_written);
        self.resync.queue = self.regions.iter().rev().filter(|it| it.1.is_stale).map(|it| *it.0).collect();
    }

    pub(super) fn abort_resync(&mut self) {
        (self.resync.queue, self.resync.checkpoint) = (Vec::new(), None);
        self.regions.values_mut().for_each(|region| region.is_flushing = false);
        // A lock that was not granted yet is released when it is.
        for (id, piece) in std::mem::take(&mut self.resync.pieces) {
            if piece.phase != Phase::Locking {
                self.unlock(id);
            }
        }
    }

    pub(super) fn continue_resync(&mut self, now: Instant) {
        while self.resync.pieces.len() < COPIES_MAX {
            let Some(region) = self.resync.queue.pop() else { break };
            self.next_piece(region, region * self.region_size..((region + 1) * self.region_size).min(self.size));
        }
        let is_copied = self.resync.pieces.is_empty() && self.resync.checkpoint.is_none();
        if self.link.is_some() && self.standing == Standing::Alone && is_copied {
            self.choose_idle_regions(now);
            self.begin_checkpoint(now, true);
        }
    }

    fn next_piece(&mut self, region: u64, rest: Range<u64>) {
        let id = self.new_id();
        self.lock(id, &rest, false);
        self.resync.pieces.insert(id, Piece { region, rest, phase: Phase::Locking });
    }

    pub(super) fn copy_locked(&mut self, id: IoId) {
        let Some(piece) = self.resync.pieces.get_mut(&id) else { return self.unlock(id) };
        piece.phase = Phase::Mapping;
        let (offset, len) = (piece.rest.start, piece.rest.end - piece.rest.start);
        self.effects.push_back(Effect::Local(id, BlockOp::Extents { offset, len }));
    }

    pub(super) fn resync_done_locally(&mut self, now: Instant, id: IoId, result: BlockResult) {
        self.ops.has_lost_writes |= matches!(result, Err(BlockError::LostWrites));
        let reply = match result {
            Ok(reply) => reply,
            Err(error) if self.resync.contains(id) || error == BlockError::LostWrites => {
                return self.drop_link(&format!("the primary could not be read or flushed: {error}"));
            }
            Err(_) => return,
        };
        let Some(piece) = self.resync.pieces.get_mut(&id) else { return self.checkpoint_side_done(id) };
        let Range { start: offset, end } = piece.rest;
        match (piece.phase, reply) {
            (Phase::Copying(piece_end), BlockReply::Data(parts)) => {
                let (data, len) = (joined(parts), piece_end - offset);
                if data.iter().all(|byte| *byte == 0) {
                    return self.send(now, id, BlockOp::Discard { offset, len });
                }
                self.resync.copied_size += len;
                self.send(now, id, BlockOp::Write { offset, data, fua: false });
            }
            (Phase::Mapping, BlockReply::Extents(extents)) => {
                let is_leading_hole = |it: &&cairn_env::block::Extent| !it.data && it.offset == offset;
                let hole = extents.first().filter(is_leading_hole).map_or(0, |it| it.len.min(end - offset));
                let len = PIECE_SIZE_MAX.min(end - offset).max(hole);
                piece.phase = Phase::Copying(offset + len);
                if len == hole {
                    return self.send(now, id, BlockOp::Discard { offset, len });
                }
                self.effects.push_back(Effect::Local(id, BlockOp::Read { offset, len: len as u32 }));
            }
            _ => self.drop_link("the primary gave an answer that does not fit"),
        }
    }

    pub(super) fn resync_done_remotely(&mut self, id: IoId) {
        let Some(piece) = self.resync.pieces.remove(&id) else { return self.checkpoint_side_done(id) };
        self.unlock(id);
        match piece.phase {
            Phase::Copying(end) if end < piece.rest.end => self.next_piece(piece.region, end..piece.rest.end),
            _ => self.regions.get_mut(&piece.region).expect("a stale region stays dirty").is_stale = false,
        }
    }

    pub(super) fn clean_idle_regions(&mut self, now: Instant) {
        let is_due = self.resync.is_settling || self.resync.next_cleaning.is_none_or(|at| now >= at);
        if is_due && self.link.is_some() && self.resync.checkpoint.is_none() {
            self.resync.next_cleaning = Some(now + CLEAN_EVERY);
            if self.choose_idle_regions(now) {
                self.begin_checkpoint(now, false);
            }
        }
    }

    /// Marks the regions that the next checkpoint cleans. Returns true if there are any.
    fn choose_idle_regions(&mut self, now: Instant) -> bool {
        let (is_settling, mut is_any) = (self.resync.is_settling, false);
        for region in self.regions.values_mut() {
            let is_idle = is_settling || region.last_write.is_none_or(|at| now.saturating_since(at) >= IDLE_AFTER);
            region.is_flushing = is_idle && region.writers == 0 && !region.is_stale;
            is_any |= region.is_flushing;
        }
        is_any
    }

    fn begin_checkpoint(&mut self, now: Instant, begins_round: bool) {
        let (id, is_local) = (self.new_id(), planted!("mirror_cleans_unflushed"));
        self.resync.checkpoint = Some(Checkpoint { id, sides_left: if is_local { 1 } else { 2 }, begins_round });
        if !is_local {
            self.send(now, id, BlockOp::Flush);
        }
        self.effects.push_back(Effect::Local(id, BlockOp::Flush));
    }

    fn checkpoint_side_done(&mut self, id: IoId) {
        let Some(checkpoint) = self.resync.checkpoint.as_mut().filter(|it| it.id == id) else { return };
        checkpoint.sides_left -= 1;
        let Some(checkpoint) = self.resync.checkpoint.take_if(|it| it.sides_left == 0) else { return };
        self.regions.retain(|_, region| !region.is_flushing);
        self.needs_save = true;
        if checkpoint.begins_round {
            self.witness = self.link.as_ref().and_then(|link| link.witness.clone());
            (self.round, self.standing) = (self.round + 1, Standing::Mirrored);
        }
    }
}
