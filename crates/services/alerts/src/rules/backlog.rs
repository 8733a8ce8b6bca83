//! Rules about work that piles up: the queue of jobs, and the layers of a volume.

use super::Condition;
use crate::Severity::{Critical, Warning};
use crate::{Finding, View};
use cairn_types::Timestamp;
use cairn_wire::mds::jobs::{JobInfo, JobState};
use cairn_wire::mds::layers::CHAIN_DEPTH_MAX;
use std::time::Duration;

/// A queue that is emptied between two runs of a policy has no such jobs for a while, which resets the alert's delay.
const LATE_AFTER: Duration = Duration::from_secs(600);
/// A few jobs wait behind any long job of their volume.
const LATE_JOBS_MIN: usize = 20;
const DEPTH_CRITICAL: usize = CHAIN_DEPTH_MAX * 19 / 20;

pub(super) fn queue(view: &View) -> Vec<Condition> {
    let is_late = |job: &&JobInfo| {
        let waited = view.timeline.now_ns.saturating_since(Timestamp::from_nanos(job.created_ns));
        job.state == JobState::Queued && job.error.is_none() && waited >= LATE_AFTER
    };
    if view.jobs.iter().filter(is_late).count() < LATE_JOBS_MIN {
        return Vec::new();
    }
    let unit = super::agent_unit(view, !view.ha.nodes.is_empty());
    let finding = Finding::new(
        Warning,
        format!("{LATE_JOBS_MIN} or more jobs have waited for 10 minutes or longer."),
        "Deleted snapshots keep their space, and chains of layers grow. Repairs do not wait.",
    )
    .run("cairn job list", "Show what runs and what waits")
    .run(format!("systemctl start {unit}"), "On a host without an agent, start one")
    .run("cairn policy list", "Or take fewer snapshots");
    Condition::of_cluster("The agents do not keep up with the jobs", finding)
}

pub(super) fn chains(view: &View) -> Vec<Condition> {
    let Some(depth) = view.long_chains.iter().map(|chain| chain.depth as usize).max() else { return Vec::new() };
    let names = Vec::from_iter(view.long_chains.iter().map(|chain| chain.name.as_str())).join(", ");
    let finding = Finding::new(
        if depth >= DEPTH_CRITICAL { Critical } else { Warning },
        format!("These chains come near the limit of {CHAIN_DEPTH_MAX} layers: {names}."),
        "At the limit, snapshots, clones and backups of them fail. Reads and writes go on.",
    )
    .run("cairn snapshot list", "Find snapshots to delete")
    .run("cairn job list", "Check that deleted ones are merged")
    .run("cairn volume flatten VOLUME", "Free a clone from the layers of its origin");
    Condition::of_cluster("A chain of layers is near its limit", finding)
}
