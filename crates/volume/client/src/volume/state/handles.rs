//! The users of one volume: its open handles, and the callbacks that wait for it to open or to be released.

use super::lease::Lease;
use super::tracker::Tracker;
use crate::config::{OpenError, SizeRule};
use crate::core::{Completion, OpenAs, OpenDone, VolumeHandle};
use crate::io::Ctx;
use cairn_stdx::planted;
use cairn_types::Instant;

#[derive(Default)]
pub(crate) struct Handles {
    count: u32,
    /// Opens that wait for the volume to be ready.
    openers: Vec<(SizeRule, OpenDone)>,
    /// Opens that wait for this lease to be released, to request another.
    successors: Vec<(OpenAs, OpenDone)>,
    /// Since when the volume has been closed and settled.
    idle_since: Option<Instant>,
    /// The lease is released as soon as the last handle is closed and everything is settled.
    is_release_wanted: bool,
    release_callbacks: Vec<Box<dyn FnOnce()>>,
}

impl Handles {
    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    pub(crate) fn idle_since(&self) -> Option<Instant> {
        self.idle_since
    }

    pub(crate) fn is_release_wanted(&self) -> bool {
        self.is_release_wanted
    }

    pub(crate) fn open_one(&mut self) {
        self.count += 1;
    }

    pub(crate) fn close_one(&mut self) {
        self.count = self.count.saturating_sub(1);
    }

    pub(crate) fn close_all(&mut self) {
        self.count = 0;
    }

    pub(crate) fn has_openers(&self) -> bool {
        !self.openers.is_empty()
    }

    pub(crate) fn queue_opener(&mut self, rule: SizeRule, done: OpenDone) {
        self.openers.push((rule, done));
    }

    pub(crate) fn fail_openers(&mut self, ctx: &mut Ctx<'_>, error: &OpenError) {
        for (_, done) in std::mem::take(&mut self.openers) {
            ctx.done.push(Completion::Open(done, Err(error.clone())));
        }
    }

    pub(crate) fn mark_idle(&mut self, now: Instant) {
        self.idle_since.get_or_insert(now);
    }

    pub(crate) fn request_release(&mut self) {
        self.is_release_wanted = true;
    }

    pub(crate) fn call_after_release(&mut self, done: Box<dyn FnOnce()>) {
        self.release_callbacks.push(done);
    }

    pub(crate) fn open_after_release(&mut self, how: OpenAs, done: OpenDone) {
        self.successors.push((how, done));
    }

    pub(crate) fn notify_released(&mut self, completions: &mut Vec<Completion>) {
        completions.extend(self.release_callbacks.drain(..).map(Completion::Closed));
    }

    pub(crate) fn take_successors(&mut self) -> Vec<(OpenAs, OpenDone)> {
        std::mem::take(&mut self.successors)
    }

    pub(crate) fn answer_openers(&mut self, ctx: &mut Ctx<'_>, lease: &mut Lease, tracker: &mut Tracker) {
        if planted!("sequence_reused_after_reopen") && self.count == 0 && tracker.load().0 == 0 {
            tracker.reset(1);
        }
        for (rule, done) in std::mem::take(&mut self.openers) {
            self.count += 1;
            lease.set_rule(rule);
            ctx.done.push(Completion::Open(done, Ok(VolumeHandle(lease.key()))));
        }
        self.idle_since = None;
    }

    pub(crate) fn check(&self, lease: &Lease) {
        assert!(self.openers.is_empty() || !lease.is_open(), "an open waits for a volume that is ready");
        assert!(self.idle_since.is_none() || self.count == 0, "a volume with handles counts as idle");
        assert!(self.successors.is_empty() || self.is_release_wanted, "an open waits for a lease that is kept");
    }
}
