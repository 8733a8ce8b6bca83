//! Rules about backups. Each raises one alert, however many volumes, directories and buckets are affected.

use super::Condition;
use super::protection::raise;
use crate::Severity::Warning;
use crate::{Finding, View};

pub(super) fn overdue(view: &View) -> Vec<Condition> {
    let late = view.protection.backups.deadlines.iter().filter(|(late_at, _)| view.timeline.now_ns >= *late_at);
    raise(late.map(|(_, text)| text.clone()).collect(), "backup", "The time has passed for", |list| {
        let effect = "A restore would lose more than the schedule promises. Waiting jobs continue by themselves.";
        Finding::new(Warning, format!("{list}."), effect)
            .run("cairn job list --unfinished", "Show the progress of each job, and why it waits")
            .run("cairn backup list", "Try the target from this host")
    })
}

pub(super) fn failed(view: &View) -> Vec<Condition> {
    let failed = view.protection.backups.failures.iter().filter(|(until, _)| view.timeline.now_ns < *until);
    raise(failed.map(|(_, text)| text.clone()).collect(), "backup job", "There are errors in", |list| {
        let effect = "These may have no recent backup that can be restored. The alert ends when the same kind \
                      of job succeeds for them, or after 7 days unless their newest backup is damaged.";
        Finding::new(Warning, format!("{list}."), effect)
            .run(
                "cairn backup create VOLUME",
                "Make a new backup, or use --directory or --bucket. After a failed verification it is a full one",
            )
            .run("cairn backup verify VOLUME", "Read the newest backup back. It also takes a path or bucket/NAME")
    })
}
