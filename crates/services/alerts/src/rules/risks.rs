//! Rules about risks that the counts of replicas do not show.

use super::Condition;
use super::servers::{mds_condition, mds_log};
use crate::Severity::{Critical, Warning};
use crate::finding::count;
use crate::{Finding, View, utc};
use cairn_types::Timestamp;
use cairn_wire::mds::MdsInfo;
use std::time::Duration;

/// A loss of writes is an alert for this long, unless the server is removed.
const LOST_WRITES_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

pub(super) fn colocated(view: &View) -> Vec<Condition> {
    let Some(example) = &view.risks.colocated_example else { return Vec::new() };
    let chunks = count(view.risks.colocated_chunks, "chunk");
    let cause = format!(
        "Replicas of {chunks} share a failure domain, for example in {example}. A disk or a host has moved, or the \
         failure domain was widened."
    );
    let effect = "One failure can take several replicas at once. They are separated as soon as no chunk lacks a \
                  replica and another failure domain has space.";
    let finding = Finding::new(Warning, cause, effect)
        .run("cairn stat", "Follow the moves")
        .run("cairn disk create DEVICE_OR_MOUNT_POINT", "If nothing moves, add a disk in another failure domain");
    Condition::of_cluster(format!("Replicas of {chunks} share a failure domain"), finding)
}

pub(super) fn slow_chunks(view: &View) -> Vec<Condition> {
    let Some(example) = &view.risks.slow_example else { return Vec::new() };
    let chunks = count(view.risks.slow_chunks, "chunk");
    let cause = format!(
        "No server can take a fast replica of {chunks}, for example in {example}. The fast tier is full, or has too \
         few working disks."
    );
    let effect = "They have all their replicas, but are read from slower disks until the fast tier has space.";
    let finding = Finding::new(Warning, cause, effect)
        .run("cairn stat", "Check the disks of the fast tier")
        .run("cairn disk create DEVICE_OR_MOUNT_POINT", "Add a disk, and name the fast tier with --tier");
    Condition::of_cluster(format!("Fast replicas of {chunks} are missing"), finding)
}

pub(super) fn log_archive(view: &View) -> Vec<Condition> {
    if view.log_archive.lag_seconds < cairn_wire::mds::archive::LAG_MAX.as_secs_f64() {
        return Vec::new();
    }
    let cause = "No agent writes the archive of the metadata log, or the cluster has no space for its next base.";
    let effect = "After a loss of all metadata servers, the changes of this time would be lost too.";
    let finding = Finding::new(Warning, cause, effect)
        .run("cairn agent show log-archive", "See whether an agent runs, and what fails")
        .run("cairn metadata backup FILE", "Save the metadata meanwhile");
    Condition::of_cluster("The log archive is behind", finding)
}

pub(super) fn lost_writes(view: &View) -> Vec<Condition> {
    let recent_loss = |mds: &MdsInfo| {
        let (_, nanos) = view.risks.lost_writes.iter().find(|(id, _)| *id == mds.mds)?;
        let lost_at = Timestamp::from_nanos(*nanos);
        (view.timeline.now_ns.saturating_since(lost_at) < LOST_WRITES_AGE_MAX).then_some(lost_at)
    };
    let voters = || view.stat.mds.iter().filter(|mds| mds.voter);
    let is_majority = voters().filter_map(recent_loss).count() > voters().count() / 2;
    let condition = |mds: &MdsInfo| {
        let cause = format!(
            "At {}, {} reported that it had lost acknowledged writes. Unless {} on {} was restored from an older copy, \
             its disk ignores flushes.",
            utc(recent_loss(mds)?.as_secs()),
            mds.mds,
            mds.repository,
            mds.addr.ip()
        );
        let effect = "The other servers send it what it lacks. With such disks, a power failure of several metadata \
                      servers can lose committed changes.";
        let finding = mds_log(Finding::new(if is_majority { Critical } else { Warning }, cause, effect), mds)
            .run(format!("cairn mds delete {}", mds.mds.0), "If the disk is the cause, remove the server")
            .run("cairn node join --mds", "Then create a new one, on a disk that honors flushes");
        Some(mds_condition(mds, "has lost writes", finding))
    };
    view.stat.mds.iter().filter_map(condition).collect()
}
