//! Flushes both sides, to clean the regions that are idle and to begin a round.

use super::{Effect, IoId, Mirror};
use crate::Standing;
use cairn_env::block::BlockOp;
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};

/// A region stays dirty for this long after a write, so that the next write need not store the log.
const IDLE_AFTER: Duration = Duration::from_secs(10);
const CLEAN_EVERY: Duration = Duration::from_secs(2);

/// A flush of both sides.
struct Checkpoint {
    id: IoId,
    sides_left: u8,
    begins_round: bool,
}

#[derive(Default)]
pub(super) struct Checkpoints {
    running: Option<Checkpoint>,
    next_cleaning: Option<Instant>,
    is_settling: bool,
}

impl Checkpoints {
    pub(super) fn contains(&self, id: IoId) -> bool {
        self.running.as_ref().is_some_and(|running| running.id == id)
    }
}

impl Mirror {
    /// The user is done, so regions are cleaned without delay. See [`Mirror::is_settled`].
    pub fn settle(&mut self, now: Instant) {
        self.checkpoints.is_settling = true;
        self.tick(now);
    }

    pub(super) fn abort_checkpoint(&mut self) {
        self.checkpoints.running = None;
        self.regions.values_mut().for_each(|region| region.is_flushing = false);
    }

    /// Every stale region has been copied.
    pub(super) fn begin_round(&mut self, now: Instant) {
        if self.checkpoints.running.is_none() {
            assert!(self.regions.values().all(|region| !region.is_stale), "I14: a round begins with a stale region");
            self.choose_idle_regions(now);
            self.begin_checkpoint(now, true);
        }
    }

    pub(super) fn clean_idle_regions(&mut self, now: Instant) {
        let is_due = self.checkpoints.is_settling || self.checkpoints.next_cleaning.is_none_or(|at| now >= at);
        if is_due && self.link.is_some() && self.checkpoints.running.is_none() {
            self.checkpoints.next_cleaning = Some(now + CLEAN_EVERY);
            if self.choose_idle_regions(now) {
                self.begin_checkpoint(now, false);
            }
        }
    }

    /// Marks the regions that the next checkpoint cleans. Returns true if there are any.
    fn choose_idle_regions(&mut self, now: Instant) -> bool {
        let is_settling = self.checkpoints.is_settling;
        let mut is_any = false;
        for region in self.regions.values_mut() {
            let is_idle = is_settling || region.last_write.is_none_or(|at| now.saturating_since(at) >= IDLE_AFTER);
            region.is_flushing = is_idle && region.writers == 0 && !region.is_stale;
            is_any |= region.is_flushing;
        }
        is_any
    }

    fn begin_checkpoint(&mut self, now: Instant, begins_round: bool) {
        let id = self.new_id();
        let is_local = planted!("mirror_cleans_unflushed");
        self.checkpoints.running = Some(Checkpoint { id, sides_left: if is_local { 1 } else { 2 }, begins_round });
        if !is_local {
            self.send(now, id, BlockOp::Flush);
        }
        self.effects.push_back(Effect::Local(id, BlockOp::Flush));
    }

    pub(super) fn checkpoint_side_done(&mut self, id: IoId) {
        let Some(checkpoint) = self.checkpoints.running.as_mut().filter(|running| running.id == id) else { return };
        checkpoint.sides_left -= 1;
        let Some(checkpoint) = self.checkpoints.running.take_if(|running| running.sides_left == 0) else { return };
        self.regions.retain(|_, region| !region.is_flushing);
        self.needs_save = true;
        if checkpoint.begins_round {
            self.witness = self.link.as_ref().and_then(|link| link.witness.clone());
            self.round += 1;
            self.standing = Standing::Mirrored;
        }
    }
}
