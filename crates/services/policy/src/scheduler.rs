//! Runs each policy when it is due, in one management instance of the cluster.

use crate::{PREFIX, PolicyInfo, list};
use cairn_admin::{Local, Result};
use cairn_service::schedule::{self, Entry};
use cairn_service::{Backoff, Duty, Handle};
use std::time::Duration;

const BACKOFF: Backoff = Backoff::fixed(Duration::from_secs(1));
/// A run may copy volumes to another tier. After so long it counts as stalled, and goes on.
const RUN_MAX: Duration = Duration::from_secs(6 * 3600);
const RETRY_AFTER_NS: u64 = 60_000_000_000;

/// Schedules the policies for as long as it is polled. A cluster without policies causes it no work.
pub async fn schedule(handle: Handle) {
    let duty =
        Duty::new("snapshot-schedule", "could not schedule the snapshot policies", BACKOFF).with_step_limit(RUN_MAX);
    match duty.run(|| lead(&handle, &duty)).await {}
}

/// Returns when no policy is left. A slow policy does not delay the others.
async fn lead(handle: &Handle, duty: &Duty) -> Result<()> {
    let (mut changes, store) = (handle.subscribe_keys(&[PREFIX]).await?, handle.store());
    while list(&store).await?.is_empty() {
        duty.note_success("");
        changes.key_changed(PREFIX).await?;
    }
    let leadership = handle.lead("policies").await?;
    let mut changes = handle.subscribe_keys(&[PREFIX]).await?.key_changes(PREFIX);
    let start = |info: PolicyInfo| async move {
        let _step = duty.begin_step();
        run(handle, info.policy.name).await
    };
    tokio::select! {
        () = leadership.lost() => Ok(()),
        outcome = schedule::follow(duty, &mut changes, usize::MAX, || list(&store), start) => outcome,
    }
}

/// The failures for single volumes are in the status of the policy, and have an alert of their own.
async fn run(handle: &Handle, name: String) -> Result<()> {
    let policy = name.clone();
    let outcome = handle.run(async move |local: Local| crate::run(&local, &policy, false).await).await?;
    outcome.errors.iter().for_each(|error| tracing::warn!("policy {name}: {error}"));
    Ok(())
}

impl Entry for PolicyInfo {
    fn name(&self) -> String {
        format!("policy {}", self.policy.name)
    }

    fn is_due(&self, now_ns: u64) -> bool {
        self.status.as_ref().is_none_or(|status| {
            self.policy.period_of(status.run_ns) != self.policy.period_of(now_ns)
                || (status.error.is_some() && now_ns.abs_diff(status.run_ns) > RETRY_AFTER_NS)
        })
    }
}
