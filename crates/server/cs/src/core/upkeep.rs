//! Compaction and discards: the store decides what to do, and this says when. One step runs at a time.

use super::admission::Admission;
use super::health::Health;
use super::rebuild::Rebuilds;
use super::storage::{Pending, Storage};
use super::throttle::{Throttle, default_compaction_budget};
use super::traffic::Traffic;
use cairn_store::{DiscardStep, Store, StoreError, StoreReply, StoreRequest};
use cairn_types::{Duration, Instant};
use std::ops::Range;

/// Some drives serve nothing else during a discard.
const DISCARD_PAUSE: Duration = Duration::from_millis(50);
/// Rebuilds come first. This is how often to check whether they have ended.
const REBUILD_PAUSE: Duration = Duration::from_secs(1);

/// The settings of compaction and discards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpkeepConfig {
    /// Bytes a day that compaction may move. None suits the kind of drive, and zero switches it off.
    pub compaction_budget_bytes: Option<u64>,
    /// The shell carries out [`CsServer::due_discard`](crate::CsServer::due_discard).
    pub discards: bool,
    /// The pause before the first pass, and between two. A zone stays empty for this long before it is discarded.
    pub pass_pause: Duration,
}

pub(super) struct Upkeep {
    throttle: Throttle,
    config: Option<UpkeepConfig>,
    has_journal: bool,
    compact_at: Instant,
    /// None once the device has refused.
    discard_at: Option<Instant>,
    is_compacting: bool,
    discard: Option<Range<u64>>,
}

impl Upkeep {
    pub(super) fn new(is_rotational: bool) -> Self {
        let throttle = Throttle::new(is_rotational);
        Self {
            throttle,
            config: None,
            has_journal: false,
            compact_at: Instant(0),
            discard_at: None,
            is_compacting: false,
            discard: None,
        }
    }

    fn next_compaction(&self) -> Option<Instant> {
        (self.config?.compaction_budget_bytes != Some(0)).then(|| self.compact_at.max(self.throttle.budget_at()))
    }

    /// Starts no further step.
    pub(super) fn disable(&mut self) {
        self.config = None;
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.is_compacting
    }

    pub(super) fn on_client_write(&mut self, now: Instant, bytes: u64) {
        self.throttle.written(now, bytes);
    }

    pub(super) fn on_client_answered(&mut self, now: Instant, arrived: Instant) {
        self.throttle.answered(now, arrived);
    }

    pub(super) fn check(&self) {
        let steps = u32::from(self.is_compacting) + u32::from(self.discard.is_some());
        assert_eq!(steps, u32::from(self.throttle.step_at().is_none()), "one step runs, and the throttle knows of it");
    }

    pub(super) fn wake_at(&self, admission: &Admission, health: &Health) -> Option<Instant> {
        if self.config.is_none() || !admission.is_admitted() || health.is_failed() {
            return None;
        }
        let due = [self.next_compaction(), self.discard_at].into_iter().flatten().min()?;
        Some(due.max(self.throttle.step_at()?))
    }

    /// Each turn needs this, because a hard disk paces its answers.
    pub(super) fn keep_order(&self, storage: &mut Storage, admission: &Admission, health: &Health, now: Instant) {
        // Returns go on during rebuilds, or a disk would scatter when it is needed most.
        let is_serving = admission.is_admitted() && !health.is_failed();
        let compacts = self.config.is_some_and(|config| config.compaction_budget_bytes != Some(0));
        storage.keep_order(now, compacts && is_serving);
    }

    pub(super) fn turn(
        &mut self,
        storage: &mut Storage,
        admission: &Admission,
        health: &Health,
        traffic: &Traffic,
        rebuilds: &Rebuilds,
        now: Instant,
    ) {
        self.keep_order(storage, admission, health, now);
        let is_due = self.wake_at(admission, health).is_some_and(|at| at <= now);
        let Some(config) = self.config.filter(|_| is_due) else { return };
        if self.discard_at.is_some_and(|at| self.next_compaction().is_none_or(|other| at <= other)) {
            match storage.store_mut().begin_discard() {
                DiscardStep::Range(range) => {
                    self.throttle.begin(now);
                    self.discard = Some(range);
                }
                DiscardStep::Searching => self.discard_at = Some(now + DISCARD_PAUSE),
                DiscardStep::PassEnded => self.discard_at = Some(now + config.pass_pause),
            }
        } else if traffic.repair_blocks() > 0 || rebuilds.is_running() {
            self.compact_at = now + REBUILD_PAUSE;
        } else {
            self.throttle.begin(now);
            self.is_compacting = true;
            storage.submit(Pending::Compact, StoreRequest::Compact);
        }
    }

    pub(super) fn on_compacted(&mut self, store: &Store, now: Instant, result: &Result<StoreReply, StoreError>) {
        self.is_compacting = false;
        self.throttle.end(now);
        // It fails only with the whole store.
        let Ok(StoreReply::Compacted { moved_bytes, is_idle }) = *result else { return };
        self.throttle.charge(moved_bytes, self.budget(store));
        if let Some(config) = self.config.filter(|_| is_idle) {
            self.compact_at = now + config.pass_pause;
        }
    }

    pub(super) fn has_journal(&self) -> bool {
        self.has_journal
    }

    pub(super) fn set_has_journal(&mut self, has_journal: bool) {
        self.has_journal = has_journal;
    }

    pub(super) fn configure(&mut self, storage: &mut Storage, now: Instant, config: UpkeepConfig) {
        if self.config.replace(config).is_none() {
            self.compact_at = now + config.pass_pause;
            self.discard_at = config.discards.then_some(now);
        }
        if config.compaction_budget_bytes == Some(0) {
            storage.store_mut().cancel_compaction();
        }
        // A higher budget must not wait for the pause of the lower one.
        self.throttle.charge(0, 0);
    }

    pub(super) fn budget(&self, store: &Store) -> u64 {
        let default =
            || default_compaction_budget(store.stats().size_bytes, store.options().is_rotational, self.has_journal);
        self.config.map_or(0, |config| config.compaction_budget_bytes.unwrap_or_else(default))
    }

    pub(super) fn wanted_discard(&self) -> Option<Range<u64>> {
        self.discard.clone()
    }

    pub(super) fn end_discard(&mut self, storage: &mut Storage, now: Instant, has_succeeded: bool) {
        self.discard.take().expect("a discard ends once");
        self.throttle.end(now);
        self.discard_at = has_succeeded.then(|| now + DISCARD_PAUSE);
        storage.store_mut().end_discard(has_succeeded);
    }
}

#[cfg(test)]
mod tests;
