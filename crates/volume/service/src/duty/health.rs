//! The failures and the running steps of one duty. Time arrives as an argument.

use super::{Cause, DutyState, DutyStatus};
use cairn_types::Timestamp;
use cairn_wire::process::Now;
use std::collections::BTreeMap;
use std::time::Duration;

/// A subject that is not tried again for this long is taken to be gone, as a deleted volume is.
const SUBJECT_AGE_MAX: Duration = Duration::from_secs(180);
/// An attempt that has lasted this long has recovered, although it may only wait, as a standby does.
const RECOVERY_TIME: Duration = Duration::from_secs(60);
const SUBJECTS_MAX: usize = 4096;
/// An error that returns after a success is logged at most this often.
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(60);
const ERROR_LENGTH_MAX: usize = 500;

/// The consecutive failures of one subject.
struct Streak {
    count: u32,
    /// When the faults began. None if the last failure was no fault.
    faulty_since: Option<Timestamp>,
    latest: Now,
    error: String,
}

pub(super) struct Health {
    name: &'static str,
    pub step_time_max: Duration,
    /// When the running attempt began.
    pub attempt: Option<Now>,
    streaks: BTreeMap<String, Streak>,
    /// When each running step began, oldest first.
    steps: BTreeMap<u64, Now>,
    last_step_id: u64,
    failures_total: u64,
    last_error: Option<(String, Timestamp)>,
    last_logged: Option<(String, Now)>,
}

impl Health {
    pub fn new(name: &'static str, step_time_max: Duration) -> Self {
        Self {
            name,
            step_time_max,
            attempt: None,
            streaks: BTreeMap::new(),
            steps: BTreeMap::new(),
            last_step_id: 0,
            failures_total: 0,
            last_error: None,
            last_logged: None,
        }
    }

    pub fn begin_step(&mut self, now: Now) -> u64 {
        self.last_step_id += 1;
        self.steps.insert(self.last_step_id, now);
        self.last_step_id
    }

    pub fn end_step(&mut self, id: u64) {
        self.steps.remove(&id);
    }

    pub fn succeed(&mut self, subject: &str) {
        self.streaks.remove(subject);
    }

    /// Returns the consecutive failures of the subject, and whether this one is to be logged.
    pub fn fail(&mut self, subject: &str, cause: Cause, error: &str, now: Now) -> (u32, bool) {
        let error: String = error.chars().take(ERROR_LENGTH_MAX).collect();
        if self.streaks.len() >= SUBJECTS_MAX || self.streaks.get(subject).is_some_and(|streak| is_old(streak, now)) {
            self.forget_old_subjects(now);
        }
        let before = self.streaks.remove(subject);
        let is_recent = |(text, at): &(String, Now)| *text == error && age(*at, now) < LOG_AGAIN_AFTER;
        let can_track = subject.is_empty() || self.streaks.len() < SUBJECTS_MAX;
        let should_log = can_track
            && before.as_ref().is_none_or(|streak| streak.error != error)
            && !self.last_logged.as_ref().is_some_and(is_recent);
        if should_log {
            self.last_logged = Some((error.clone(), now));
        }
        if cause != Cause::Expected {
            self.failures_total += 1;
            self.last_error = Some((error.clone(), now.wall()));
        }
        let count = before.as_ref().map_or(0, |streak| streak.count).saturating_add(1);
        let since = before.and_then(|streak| streak.faulty_since).unwrap_or(now.wall());
        if can_track {
            let faulty_since = (cause == Cause::Fault).then_some(since);
            self.streaks.insert(subject.to_owned(), Streak { count, faulty_since, latest: now, error });
        }
        (count, should_log)
    }

    pub fn status(&mut self, now: Now) -> DutyStatus {
        self.forget_old_subjects(now);
        if self.steps.is_empty() && self.attempt.is_some_and(|begun| age(begun, now) >= RECOVERY_TIME) {
            self.succeed("");
        }
        let limit = self.step_time_max;
        let stalled = self.steps.values().next().filter(|begun| age(**begun, now) > limit);
        let worst = self.streaks.values().min_by_key(|streak| streak.faulty_since.unwrap_or(Timestamp::MAX));
        let (state, since, reason) = match (stalled, worst) {
            (Some(begun), _) => {
                let reason = format!("a step has run for more than {} s", limit.as_secs());
                (DutyState::Stalled, Some(begun.wall() + limit), Some(reason))
            }
            (None, Some(Streak { faulty_since: since @ Some(_), error, .. })) => {
                (DutyState::Failing, *since, Some(error.clone()))
            }
            (None, Some(streak)) => (DutyState::Waiting, None, Some(streak.error.clone())),
            (None, None) => (DutyState::Ok, None, None),
        };
        let (last_error, last_error_at) = self.last_error.clone().unzip();
        let name = self.name.to_owned();
        let failures_total = self.failures_total;
        DutyStatus { name, state, since_ns: since, reason, failures_total, last_error, last_error_ns: last_error_at }
    }

    fn forget_old_subjects(&mut self, now: Now) {
        self.streaks.retain(|subject, streak| subject.is_empty() || !is_old(streak, now));
    }
}

fn is_old(streak: &Streak, now: Now) -> bool {
    age(streak.latest, now) >= SUBJECT_AGE_MAX
}

fn age(then: Now, now: Now) -> Duration {
    now.mono.saturating_since(then.mono)
}
