//! Runs the jobs of the metadata servers' queue, and queues those that seal volumes.
//!
//! Their loops are in `cairn-layers`, which lies below the runner, so they report their rounds to a duty.

use cairn_export::Cluster;
use cairn_layers::jobs::{Observer, Round, SealPolicy, run_observed_agent, run_observed_sealer};
use cairn_service::{Backoff, Duty};
use std::time::Duration;

/// The loops keep their own pace.
const NO_PAUSE: Backoff = Backoff::fixed(Duration::ZERO);

pub(crate) async fn run(cluster: &Cluster) {
    let jobs = observer(Duty::new("jobs", "could not claim a job", NO_PAUSE));
    let sealing = observer(Duty::new("sealing", "could not look for volumes to seal", NO_PAUSE));
    tokio::select! {
        biased;
        () = run_observed_agent(cluster.clone(), jobs) => {}
        () = run_observed_sealer(cluster.clone(), SealPolicy::default(), sealing) => {}
    }
}

fn observer(duty: Duty) -> Observer {
    let mut step = None;
    Box::new(move |round| {
        drop(step.take());
        match round {
            Round::Begun => step = Some(duty.begin_step()),
            Round::Ended(None) => duty.note_success(""),
            Round::Ended(Some(error)) => drop(duty.note_failure("", error)),
        }
    })
}
