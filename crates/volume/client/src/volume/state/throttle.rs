//! Holds writes back while too many are unsettled, because the client keeps the data of those in memory.

use super::tracker::Tracker;
use crate::config::{UNSETTLED_BYTES_MAX, UNSETTLED_MAX, UNSETTLED_OWN, UNSETTLED_TOTAL_MAX};
use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

pub(crate) struct Throttle {
    /// Unsettled bytes of all volumes of the client.
    budget: Rc<Cell<u64>>,
    /// This volume's share of `budget`.
    budgeted: u64,
    /// The parts that wait, oldest first.
    throttled: VecDeque<u64>,
}

impl Throttle {
    pub(crate) fn new(budget: Rc<Cell<u64>>) -> Self {
        Self { budget, budgeted: 0, throttled: VecDeque::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.throttled.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.throttled.is_empty()
    }

    pub(crate) fn hold(&mut self, part: u64) {
        self.throttled.push_back(part);
    }

    pub(crate) fn remove(&mut self, part: u64) {
        self.throttled.retain(|other| *other != part);
    }

    pub(crate) fn clear(&mut self) {
        self.throttled.clear();
    }

    /// Takes the oldest waiting part, if the limits allow another write.
    pub(crate) fn admit_next(&mut self, tracker: &Tracker) -> Option<u64> {
        if self.throttled.is_empty() || !self.has_capacity(tracker) {
            return None;
        }
        self.throttled.pop_front()
    }

    /// True when more writes may be taken.
    pub(crate) fn has_capacity(&self, tracker: &Tracker) -> bool {
        let (count, bytes) = tracker.load();
        // Volumes that cannot settle must not hold up those that can.
        let shared = self.budget.get() < UNSETTLED_TOTAL_MAX || bytes < UNSETTLED_OWN;
        count < UNSETTLED_MAX && bytes < UNSETTLED_BYTES_MAX && shared
    }

    /// True when half of a limit is reached, so that a flush should start.
    pub(crate) fn is_filling(&self, tracker: &Tracker) -> bool {
        let (count, bytes) = tracker.load();
        count >= UNSETTLED_MAX / 2 || bytes >= UNSETTLED_BYTES_MAX / 2 || self.budget.get() >= UNSETTLED_TOTAL_MAX / 2
    }

    /// Brings the sum over all volumes up to date.
    pub(crate) fn update_budget(&mut self, tracker: &Tracker) {
        let bytes = tracker.load().1;
        self.budget.set(self.budget.get() - self.budgeted + bytes);
        self.budgeted = bytes;
    }

    pub(crate) fn check(&self, tracker: &Tracker) {
        assert_eq!(self.budgeted, tracker.load().1, "the volume's share of the budget is out of date");
        assert!(self.budgeted <= self.budget.get(), "one volume has more unsettled bytes than the whole client");
    }
}
