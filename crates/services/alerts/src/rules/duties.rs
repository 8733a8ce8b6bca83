//! The rule about background work. It raises one alert, however many duties fail.

use super::Condition;
use super::protection::raise;
use crate::Severity::Warning;
use crate::timeline::SECOND_NS;
use crate::{Finding, View};
use cairn_admin::duties::Duty;

/// Counted for each duty, which the hold time of one shared alert could not do.
const FAILING_TIME_MIN_NS: u64 = 300 * SECOND_NS;

pub(super) fn failing(view: &View) -> Vec<Condition> {
    let has_lasted = |since_ns: u64| since_ns <= view.timeline.now_ns.saturating_sub(FAILING_TIME_MIN_NS);
    let describe = |Duty { name, service, host, reason, .. }: &Duty| {
        format!("{name} of the {service} on {host}: {}", reason.as_deref().unwrap_or_default())
    };
    let failing = view.duties.iter().filter(|duty| duty.is_failing() && duty.since_ns.is_some_and(has_lasted));
    raise(failing.map(describe).collect(), "background task", "There are lasting errors in", |list| {
        let effect = "This work is not done, unless another host does it. The service keeps trying.";
        Finding::new(Warning, format!("{list}."), effect)
            .run("cairn agent list", "Show the state and the last error of each duty")
    })
}
