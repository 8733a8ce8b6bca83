//! The rule about the replication and the events of buckets. It names no object, because viewers see alerts.

use super::Condition;
use super::protection::raise;
use crate::Severity::Warning;
use crate::{Finding, View};
use cairn_objects::feeds::Backlog;

/// As Amazon's replication time control.
const LAG_SECONDS_MAX: u64 = 900;

pub(super) fn late(view: &View) -> Vec<Condition> {
    let now_ms = view.timeline.now_ns.as_millis();
    let describe = |it: &Backlog| {
        let trouble = match () {
            () if it.is_overrun => "it is so far behind that its log is full".to_owned(),
            () if it.lag_seconds(now_ms) > LAG_SECONDS_MAX => {
                format!("changes wait since {}", crate::utc(it.oldest_ms? / 1000))
            }
            () if it.refused > 0 => format!("{} could not be sent", crate::finding::count(it.refused, "object")),
            () => return None,
        };
        Some(format!("{} to {}: {trouble}", it.bucket, it.endpoint))
    };
    raise(view.protection.feeds.iter().filter_map(describe).collect(), "S3 feed", "Changes are not sent in", |list| {
        let effect = "Replicas lack these changes, or a webhook lacks their events. The gateways keep trying. Writes \
                      go on, unless the log of a webhook is full.";
        Finding::new(Warning, format!("{list}."), effect)
            .run("cairn s3 feed list", "Show the lag and the last error of each")
            .run("cairn s3 endpoint list", "Show where they go, and who may use each endpoint")
    })
}
