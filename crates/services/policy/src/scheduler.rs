//! Runs each policy when it is due, in one management instance of the cluster.

use crate::policy::list_stored;
use crate::runner::{Part, run_parts};
use crate::{PREFIX, Policy, PolicyInfo, list};
use cairn_admin::{Local, Result};
use cairn_macros::boxed;
use cairn_service::schedule::{self, Entry};
use cairn_service::{Backoff, Duty, Handle, Store};
use cairn_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;

const BACKOFF: Backoff = Backoff::fixed(Duration::from_secs(1));
/// A run may copy volumes to another tier. After so long it counts as stalled, and goes on.
const RUN_MAX: Duration = Duration::from_secs(6 * 3600);
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Schedules the policies for as long as it is polled. A cluster without policies causes it no work.
#[boxed]
pub async fn schedule(handle: Handle) {
    let duty =
        Duty::new("snapshot-schedule", "could not schedule the snapshot policies", BACKOFF).with_step_limit(RUN_MAX);
    match duty.run(|| lead(&handle, &duty)).await {}
}

/// Returns when no policy is left. A slow policy or directory does not delay the others.
async fn lead(handle: &Handle, duty: &Duty) -> Result<()> {
    let mut changes = handle.subscribe_keys(&[PREFIX]).await?;
    let store = handle.store();
    while list(&store).await?.is_empty() {
        duty.note_success("");
        changes.key_changed(PREFIX).await?;
    }
    let leadership = handle.lead("policies").await?;
    let mut changes = handle.subscribe_keys(&[PREFIX]).await?.key_changes(PREFIX);
    let start = |entry: Scheduled| async move {
        let _step = duty.begin_step();
        run(handle, entry.policy.name.clone(), entry.part).await
    };
    tokio::select! {
        () = leadership.lost() => Ok(()),
        outcome = schedule::follow(duty, &mut changes, usize::MAX, || read(&store), start) => outcome,
    }
}

async fn read(store: &Store) -> Result<Vec<Scheduled>> {
    Ok(list_stored(store).await?.into_iter().flat_map(Scheduled::parts_of).collect())
}

/// The failures for single volumes and directories are in the status of the policy, and have an alert of their own.
async fn run(handle: &Handle, name: String, part: Part) -> Result<()> {
    let policy = name.clone();
    let outcome = handle.run(async move |local: Local| run_parts(&local, &policy, Some(&part), false).await).await?;
    outcome.errors.iter().for_each(|error| tracing::warn!("policy {name}: {error}"));
    Ok(())
}

/// A part of a policy, and its last run.
#[derive(Clone)]
struct Scheduled {
    policy: Arc<Policy>,
    part: Part,
    run_at: Option<Timestamp>,
    has_failed: bool,
}

impl Scheduled {
    fn parts_of(info: PolicyInfo) -> Vec<Self> {
        let policy = Arc::new(info.policy);
        let new = |part: Part, last: Option<(Timestamp, bool)>| Self {
            policy: Arc::clone(&policy),
            part,
            run_at: last.map(|(run_at, _)| run_at),
            has_failed: last.is_some_and(|(_, has_failed)| has_failed),
        };
        let mut all =
            vec![new(Part::Volumes, info.status.map(|it| (Timestamp::from_nanos(it.run_ns), it.error.is_some())))];
        for path in &policy.directories {
            let last = info.directories.iter().find(|it| it.path == *path);
            all.push(new(
                Part::Directory(path.clone()),
                last.map(|it| (Timestamp::from_nanos(it.run_ns), it.error.is_some())),
            ));
        }
        all
    }
}

impl Entry for Scheduled {
    fn name(&self) -> String {
        match &self.part {
            Part::Volumes => format!("policy {}", self.policy.name),
            Part::Directory(path) => format!("policy {} for {path}", self.policy.name),
        }
    }

    fn is_due(&self, now: Timestamp) -> bool {
        self.run_at.is_none_or(|run_at| {
            self.policy.period_of(run_at) != self.policy.period_of(now)
                || (self.has_failed && now.abs_diff(run_at) > RETRY_AFTER)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PolicyDirectoryStatus, PolicyStatus};
    use cairn_service::schedule::Scheduler;
    use cairn_types::Instant;
    use cairn_wire::process::Now;

    #[test]
    fn a_slow_or_failing_directory_holds_up_neither_the_volumes_nor_other_directories() {
        let directories = ["/slow", "/gone", "/fine"].map(str::to_owned).into();
        let policy = Policy { name: "p".into(), every_seconds: Some(3600), directories, ..Policy::default() };
        let ran = |path: &str, error: Option<String>| PolicyDirectoryStatus { path: path.into(), run_ns: 0, error };
        let directories = vec![ran("/gone", Some("it does not exist".into())), ran("/fine", None)];
        let info = PolicyInfo { directories, ..PolicyInfo::new(policy, Some(PolicyStatus::default())) };
        let entries = Scheduled::parts_of(info);
        let mut scheduler = Scheduler::new(usize::MAX);
        let mut start = |second: u64| -> Vec<String> {
            let now = Now { mono: Instant(0), wall_ns: Timestamp::from_secs(second).as_nanos() };
            scheduler.start_due(&entries, now).into_iter().map(Scheduled::name).collect()
        };
        // No run ends.
        assert_eq!(start(1), ["policy p for /slow"]);
        assert_eq!(start(61), ["policy p for /gone"]);
        assert_eq!(start(3600), ["policy p", "policy p for /fine"]);
    }
}
