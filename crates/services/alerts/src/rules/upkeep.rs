//! Rules about jobs, removals, upgrades and the delivery of alerts.

use super::Condition;
use crate::Severity::Warning;
use crate::finding::count;
use crate::{FailingChannel, Finding, Subject, View};
use cairn_types::Timestamp;
use cairn_wire::mds::jobs::{AGENT_PURPOSE, JobInfo, JobKind, JobState};
use cairn_wire::mds::{CsInfo, CsState};
use std::time::Duration;

/// A failed job whose work is no longer needed never gets a successor, so its alert ends with age.
const FAILED_JOB_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

pub(super) fn drain(view: &View) -> Vec<Condition> {
    let condition = |cs: &CsInfo| {
        let why = match (&view.stat.brake, &view.stat.stuck) {
            (Some(why), _) => format!("Automatic repair is suspended: {why}."),
            (_, Some(why)) => format!("Repair cannot proceed: {why}."),
            _ => "The other servers may lack the space or the failure domains.".to_owned(),
        };
        let cause =
            format!("{} still holds {}, and none is being copied. {why}", cs.cs, count(cs.stats.chunks, "chunk"));
        let finding = Finding::new(Warning, cause, "The server must keep running. The drain resumes by itself.")
            .run(format!("cairn cs delete {} --dry-run", cs.cs.0), "Show what must move, and whether it fits")
            .run("cairn disk create DEVICE_OR_MOUNT_POINT", "On a host with a new disk, add it")
            .run(format!("cairn cs delete {} --cancel", cs.cs.0), "Or keep the server");
        Condition::of_server(cs, "is not draining", finding)
    };
    let is_stalled =
        |cs: &&CsInfo| cs.state == CsState::Draining && cs.stats.chunks > 0 && view.stat.chunks.replicating == 0;
    view.servers().filter(is_stalled).map(condition).collect()
}

pub(super) fn agent(view: &View) -> Vec<Condition> {
    let waiting = view.jobs.iter().filter(|job| !job.state.is_final()).count() as u64;
    if waiting == 0 || view.stat.clients.iter().any(|client| client.purpose == AGENT_PURPOSE) {
        return Vec::new();
    }
    let has_nodes = !view.ha.nodes.is_empty();
    let unit = super::agent_unit(view, has_nodes);
    let place = if has_nodes { "HA node" } else { "host" };
    let finding = Finding::new(
        Warning,
        format!("No agent is connected to run {}.", count(waiting, "waiting job")),
        "Deleted snapshots keep their space, clones are not flattened, and shards are neither written nor repaired.",
    )
    .run(format!("systemctl start {unit}"), format!("On any {place}, start an agent"))
    .run("cairn agent", "Or start one without systemd");
    Condition::of_cluster("Jobs are waiting for an agent", finding)
}

pub(super) fn waiting(view: &View) -> Vec<Condition> {
    let condition = |job: &JobInfo| {
        // An attempt runs for a moment before it finds that it must wait again.
        let reason = job.error.as_ref().filter(|_| !job.state.is_final() && job.done == 0)?;
        let cause = format!("The job to {} {} waits: {reason}.", job.kind.name(), job.subject);
        let finding = Finding::new(Warning, cause, "No data is lost. It goes on by itself when it can.");
        let finding = super::data::add_space(view, finding).run(format!("cairn job cancel {}", job.id), "Or cancel it");
        let summary = format!("Job {} ({} of {}) waits", job.id, job.kind.name(), job.subject);
        Some(Condition::new(Subject::Job(job.id), summary, finding))
    };
    view.jobs.iter().filter_map(condition).collect()
}

/// True when two jobs have the same purpose, as a job and its retry do.
pub(crate) fn is_same_work(a: &JobInfo, b: &JobInfo) -> bool {
    match (a.kind, b.kind) {
        (JobKind::Merge { layer: a, .. }, JobKind::Merge { layer: b, .. }) => a == b,
        (JobKind::Seal { volume: a, .. }, JobKind::Seal { volume: b, .. }) => a == b,
        (a, b) => a == b,
    }
}

pub(crate) fn failed_job(job: &JobInfo) -> Finding {
    let error = job.error.as_deref().unwrap_or("no error was recorded");
    let effect = match job.kind {
        JobKind::Merge { .. } => "No data is lost. The deleted snapshot keeps its space until the merge succeeds.",
        JobKind::Flatten { .. } => "No data is lost. The clone still depends on its origin.",
        JobKind::Seal { .. } => "No data is lost. It keeps its present form, and may take more space.",
        JobKind::Repair { .. } => "Its stripe groups survive fewer failures until the repair succeeds.",
        JobKind::Compact { .. } => "The pack keeps the space of its deleted files until the compaction succeeds.",
        JobKind::Reconcile { .. } => "No data is lost. Hosts that may only read cannot open the file meanwhile.",
        JobKind::Index => "Small files that were written after the metadata backup are missing until it succeeds.",
    };
    Finding::new(Warning, format!("Every attempt to {} {} failed: {error}.", job.kind.name(), job.subject), effect)
        .run(format!("cairn job retry {}", job.id), "When the cause is fixed, run it again")
}

pub(super) fn jobs(view: &View) -> Vec<Condition> {
    let is_open = |job: &&JobInfo| {
        job.state == JobState::Failed
            && view.timeline.now_ns.saturating_since(Timestamp::from_nanos(job.created_ns)) < FAILED_JOB_AGE_MAX
            && !view.jobs.iter().any(|later| later.id > job.id && is_same_work(job, later))
    };
    let condition = |job: &JobInfo| {
        let summary = format!("Job {} ({} of {}) failed", job.id, job.kind.name(), job.subject);
        Condition::new(Subject::Job(job.id), summary, failed_job(job))
    };
    view.jobs.iter().filter(is_open).map(condition).collect()
}

pub(super) fn recovery_hold(view: &View) -> Vec<Condition> {
    if !view.recovery_hold {
        return Vec::new();
    }
    let finding = Finding::new(
        Warning,
        "mds.recovery.hold is 1, as `metadata recover` sets it.",
        "The cluster does not delete or overwrite any replica on its own, so it does not reclaim their space.",
    )
    .run("cairn metadata stopped", "List the access that the recovery has stopped")
    .run("cairn config set mds.recovery.hold=0", "When you have checked the recovered data, lift the hold");
    Condition::of_cluster("The recovery hold is still set", finding)
}

pub(super) fn upgrade(view: &View) -> Vec<Condition> {
    if view.leader_level <= view.level {
        return Vec::new();
    }
    let finding = Finding::new(
        Warning,
        format!("The cluster is at {}, and its metadata leader is at {}.", view.level, view.leader_level),
        "The features of the new release are unavailable. Every node can still return to the previous release.",
    )
    .run("cairn upgrade", "Show which nodes run the previous release")
    .run("cairn upgrade --finalize", "Complete the upgrade; this cannot be undone");
    Condition::of_cluster("An upgrade is not finalized", finding)
}

pub(super) fn channels(view: &View) -> Vec<Condition> {
    let condition = |FailingChannel { name, error }: &FailingChannel| {
        let finding = Finding::new(
            Warning,
            format!("The last delivery to channel {name} failed: {error}."),
            "Alerts do not reach all its recipients. Delivery is retried, and other channels are not affected.",
        )
        .run("cairn alert channel list", "Check its settings")
        .run(
            format!("cairn alert channel test {name}"),
            "On a management host, send a test message; its delivery ends this alert",
        );
        Condition::new(Subject::Channel(name.clone()), format!("Alerts cannot be delivered to channel {name}"), finding)
    };
    view.failing_channels.iter().map(condition).collect()
}
