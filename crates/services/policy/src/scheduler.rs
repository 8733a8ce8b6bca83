//! Runs each policy when it is due, in one management instance of the cluster.

use crate::{PREFIX, PolicyInfo, list};
use cairn_admin::{Local, Result};
use cairn_env_real::clock::wall_ns;
use cairn_service::Handle;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::time::Duration;

const TICK: Duration = Duration::from_secs(1);
const RETRY_AFTER_NS: u64 = 60_000_000_000;

/// Schedules the policies for as long as it is polled. A cluster without policies causes it no work.
pub async fn schedule(handle: Handle) {
    loop {
        if let Err(error) = lead(&handle).await {
            tracing::debug!("could not schedule the snapshot policies: {error}");
            tokio::time::sleep(TICK).await;
        }
    }
}

async fn lead(handle: &Handle) -> Result<()> {
    let mut changes = handle.subscribe().await?;
    while list(&handle.store()).await?.is_empty() {
        changes.key_changed(PREFIX).await?;
    }
    let leadership = handle.lead("policies").await?;
    tokio::select! {
        () = leadership.lost() => Ok(()),
        outcome = follow(handle) => outcome,
    }
}

/// Returns when no policy is left. A slow policy does not delay the others.
async fn follow(handle: &Handle) -> Result<()> {
    let (mut changes, store) = (handle.subscribe().await?, handle.store());
    let mut policies = list(&store).await?;
    let (mut runs, mut running) = (FuturesUnordered::new(), BTreeSet::new());
    while !policies.is_empty() {
        for info in policies.iter().filter(|info| is_due(info, wall_ns())) {
            if running.insert(info.policy.name.clone()) {
                runs.push(run(handle, info.policy.name.clone()));
            }
        }
        tokio::select! {
            () = tokio::time::sleep(TICK) => continue,
            changed = changes.key_changed(PREFIX) => changed?,
            Some(name) = runs.next() => drop(running.remove(&name)),
        }
        policies = list(&store).await?;
    }
    Ok(())
}

async fn run(handle: &Handle, name: String) -> String {
    let policy = name.clone();
    match handle.run(async move |local: Local| crate::run(&local, &policy, false).await).await {
        Ok(outcome) => outcome.errors.iter().for_each(|error| tracing::warn!("policy {name}: {error}")),
        Err(error) => {
            tracing::warn!("policy {name}: {error}");
            tokio::time::sleep(TICK).await;
        }
    }
    name
}

fn is_due(PolicyInfo { policy, status, .. }: &PolicyInfo, now_ns: u64) -> bool {
    status.as_ref().is_none_or(|status| {
        policy.period_of(status.run_ns) != policy.period_of(now_ns)
            || (status.error.is_some() && now_ns.abs_diff(status.run_ns) > RETRY_AFTER_NS)
    })
}
