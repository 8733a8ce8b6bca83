//! The rule about background work. It raises one alert, however many duties fail.

use super::Condition;
use super::protection::raise;
use crate::Severity::Warning;
use crate::{Finding, View};
use cairn_admin::duties::Duty;
use cairn_types::Timestamp;
use std::time::Duration;

/// Counted for each duty, which the hold time of one shared alert could not do.
const FAILING_TIME_MIN: Duration = Duration::from_secs(300);

pub(super) fn failing(view: &View) -> Vec<Condition> {
    let has_lasted = |since: Timestamp| since <= view.timeline.now_ns - FAILING_TIME_MIN;
    let describe = |Duty { name, service, host, reason, .. }: &Duty| {
        format!("{name} of the {service} on {host}: {}", reason.as_deref().unwrap_or_default())
    };
    let failing = view
        .duties
        .iter()
        .filter(|duty| duty.is_failing() && duty.since_ns.map(Timestamp::from_nanos).is_some_and(has_lasted));
    raise(failing.map(describe).collect(), "background task", "There are lasting errors in", |list| {
        let effect = "This work is not done, unless another host does it. The service keeps trying.";
        Finding::new(Warning, format!("{list}."), effect)
            .run("cairn agent list", "Show the state and the last error of each duty")
    })
}
