//! Turns conditions into alerts, with hold times against flapping. Pure: time is an argument.

use crate::records::Settings;
use crate::rules::is_masked;
use crate::{Alert, Condition, View};
use std::collections::BTreeMap;
use std::time::Duration;

/// An alert ends or changes its severity after the hold time of its rule, but after this time at the latest.
const SETTLE_MAX: Duration = Duration::from_secs(30);
/// The text of an alert is rewritten at most this often.
const REWRITE_PERIOD: Duration = Duration::from_secs(10);

/// One moment on two clocks.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// On a monotonic clock.
    pub elapsed: Duration,
    /// The wall-clock time in seconds since 1970.
    pub wall: u64,
}

/// A change of the active alerts.
#[derive(Debug)]
pub enum Transition {
    /// It is new, or has another severity.
    Raised(Alert),
    /// Only its text has changed.
    Rewritten(Alert),
    /// Its cause has ended.
    Resolved(Alert),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Difference {
    Appeared,
    Severity,
    Text,
    Ended,
}

struct Pending {
    difference: Difference,
    since: Moment,
    due: Duration,
}

/// The active alerts, and the differences from the last evaluation that have not lasted long enough.
pub struct Tracker {
    active: BTreeMap<String, Alert>,
    pending: BTreeMap<String, Pending>,
}

impl Tracker {
    pub fn new(active: BTreeMap<String, Alert>) -> Self {
        Self { active, pending: BTreeMap::new() }
    }

    pub fn active(&self) -> &BTreeMap<String, Alert> {
        &self.active
    }

    /// When the next pending difference takes effect, if it lasts.
    pub fn next_due(&self) -> Option<Duration> {
        self.pending.values().map(|pending| pending.due).min()
    }

    /// Takes in one evaluation. An alert that the view can neither confirm nor refute stays as it is.
    pub fn step(&mut self, now: Moment, view: &View, settings: &Settings) -> Vec<Transition> {
        let mut all: BTreeMap<String, Option<Condition>> = BTreeMap::new();
        all.extend(self.active.values().filter(|it| !is_masked(view, it)).map(|alert| (alert.id.clone(), None)));
        all.extend(crate::evaluate(view).into_iter().map(|condition| (condition.id(), Some(condition))));
        let before = std::mem::take(&mut self.pending);
        let mut transitions = Vec::new();
        for (id, condition) in all {
            let old = self.active.get(&id);
            let (difference, rule) = match (old, &condition) {
                (None, Some(new)) => (Difference::Appeared, new.rule),
                (Some(old), None) => (Difference::Ended, old.rule.as_str()),
                (Some(old), Some(new)) if old.severity != new.finding.severity => (Difference::Severity, new.rule),
                (Some(old), Some(new)) if (&old.summary, &old.explanation) != (&new.summary, &new.finding) => {
                    (Difference::Text, new.rule)
                }
                _ => continue,
            };
            let hold = Duration::from_secs(settings.hold_seconds(rule));
            let wait = match difference {
                Difference::Appeared => hold,
                Difference::Severity | Difference::Ended => hold.min(SETTLE_MAX),
                Difference::Text => REWRITE_PERIOD,
            };
            let since = before.get(&id).filter(|it| it.difference == difference).map_or(now, |it| it.since);
            let due = since.elapsed.saturating_add(wait);
            if now.elapsed < due {
                self.pending.insert(id, Pending { difference, since, due });
                continue;
            }
            let Some(condition) = condition else {
                transitions.extend(self.active.remove(&id).map(Transition::Resolved));
                continue;
            };
            let is_rewrite = difference == Difference::Text;
            let changed = old.filter(|_| is_rewrite).map_or(now.wall, |old| old.changed);
            let alert = condition.into_alert(old.map_or(since.wall, |old| old.since), changed);
            self.active.insert(id, alert.clone());
            transitions.push(if is_rewrite { Transition::Rewritten(alert) } else { Transition::Raised(alert) });
        }
        transitions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::view;
    use cairn_wire::mds::CsState::{self, Active, Inactive, Offline};

    fn moment(second: u64) -> Moment {
        Moment { elapsed: Duration::from_secs(second), wall: 1000 + second }
    }

    /// Evaluates once a second for 200 seconds while a server goes through `states`, and lists the transitions.
    fn run(states: &[(u64, CsState)]) -> Vec<String> {
        let mut tracker = Tracker::new(BTreeMap::new());
        let mut view = view();
        let mut seen = Vec::new();
        for second in 0..200 {
            view.timeline.now_ns += Duration::from_secs(1);
            states.iter().filter(|(at, _)| *at == second).for_each(|(_, state)| view.stat.cs[0].state = *state);
            for transition in tracker.step(moment(second), &view, &Settings::default()) {
                seen.push(match transition {
                    Transition::Raised(it) => format!("{second}: {} since {}", it.severity.label(), it.since),
                    Transition::Rewritten(_) => format!("{second}: rewritten"),
                    Transition::Resolved(_) => format!("{second}: OK"),
                });
            }
        }
        seen
    }

    #[test]
    fn a_condition_shorter_than_its_hold_time_raises_nothing() {
        assert_eq!(run(&[(0, Inactive), (29, Active), (30, Inactive), (59, Active)]), [""; 0]);
    }

    #[test]
    fn an_alert_is_raised_once_and_survives_a_short_recovery() {
        let states = [(5, Inactive), (40, Active), (60, Inactive), (100, Active)];
        assert_eq!(run(&states), ["35: WARNING since 1005", "130: OK"]);
    }

    #[test]
    fn an_escalation_keeps_the_start_time() {
        assert_eq!(run(&[(0, Inactive), (50, Offline)]), ["30: WARNING since 1000", "80: CRITICAL since 1000"]);
    }

    #[test]
    fn a_new_leader_without_figures_keeps_the_alerts_that_need_them() {
        let slow = Alert { id: "disk-slow:1025".into(), rule: "disk-slow".into(), ..crate::fixtures::down_alert(1025) };
        let mut tracker = Tracker::new(BTreeMap::from([(slow.id.clone(), slow)]));
        let disks = view().stat.cs.iter().map(|cs| (cs.cs, crate::Latency::default())).collect();
        let figures = crate::Figures { disks, ..Default::default() };
        let mut step = |second, has_figures: bool| {
            let view = View { figures: has_figures.then(|| figures.clone()), ..view() };
            tracker.step(moment(second), &view, &Settings::default())
        };
        assert!(step(0, false).is_empty() && step(100, false).is_empty() && step(101, true).is_empty());
        assert!(matches!(step(131, true)[..], [Transition::Resolved(_)]));
    }
}
