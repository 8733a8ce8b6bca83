//! Carries out the agent's probes, each in a task of its own, so that none delays the lease.

use super::drivers::{Gateways, Job};
use super::process::Runner;
use super::{Host, HostError};
use crate::cores::change::STRAY_STOPPED;
use crate::cores::prober::{Probe, Remedy, Sighting};
use crate::model::State;
use cairn_service::{Backoff, Batch, Duty, Store};
use cairn_wire::mds::Severity;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;

type Outcome = Result<Sighting, HostError>;

/// The probes that are under way.
pub struct Probes {
    running: JoinSet<(Probe, Outcome)>,
    duty: Duty,
    /// The resources whose last probe has failed.
    failing: BTreeSet<String>,
}

impl Probes {
    pub fn new() -> Self {
        // The core sets the time of the next attempt.
        let duty = Duty::new("ha-probes", "could not probe an HA resource", Backoff::fixed(Duration::ZERO));
        Self { running: JoinSet::new(), duty, failing: BTreeSet::new() }
    }

    pub fn begin(&mut self, host: &Host, store: &Store, probe: Probe) {
        let host = host.clone();
        let store = store.clone();
        self.running.spawn_local(async move {
            let outcome = run(host, &store, &probe).await;
            (probe, outcome)
        });
    }

    /// The probes that have ended since the last call.
    pub fn take_ended(&mut self, node: &str, state: &State) -> Vec<(Probe, Outcome)> {
        let mut ended = Vec::new();
        while let Some(joined) = self.running.try_join_next() {
            let (probe, outcome) = joined.expect("a probe neither panics nor is aborted");
            let name = &probe.resource.name;
            // A node that may not run a domain needs no running libvirt. The monitor speaks for a unit that runs here.
            if let Some(error) = outcome.as_ref().err().filter(|_| probe.is_allowed && !probe.is_own) {
                self.duty.note_failure(name, error);
                self.failing.insert(name.clone());
            } else if self.failing.remove(name) {
                self.duty.note_success(name);
            }
            ended.push((probe, outcome));
        }
        // No further probe would end these failures.
        let is_probed = |name: &String| {
            let mut others = state.groups.values().filter(|it| !it.enabled || it.owner.as_deref() != Some(node));
            others.any(|group| group.wanted().any(|it| it.name == *name))
        };
        for name in self.failing.extract_if(.., |name| !is_probed(name)) {
            self.duty.note_success(&name);
        }
        ended
    }
}

async fn run(host: Host, store: &Store, probe: &Probe) -> Outcome {
    let settings = host.settings().map_err(|error| HostError::Failed(error.to_string()))?;
    let settings = settings.ok_or_else(|| HostError::NotAllowed("this host has left".to_owned()))?;
    let node = settings.node.clone();
    let resource = probe.resource.clone();
    let remedy = probe.remedy;
    let is_own = probe.is_own;
    resource.check()?;
    let work = async move |runner: Runner| {
        let job = Job { host, settings, resource, runner, trip_at: Rc::default(), gateways: Gateways::default() };
        job.probe(remedy, is_own).await
    };
    let sighting = Runner::within(Duration::from_secs(probe.resource.timeout_seconds), work).await?;
    if remedy != Remedy::None && sighting != Sighting::Running {
        let text = format!("{} ran on {node}, where it should not, and was stopped", probe.resource.name);
        tracing::warn!("{text}");
        if let Err(error) = store.commit(Batch::new().event(Severity::Warning, STRAY_STOPPED, text)).await {
            tracing::warn!("could not add that to the event log: {error}");
        }
    }
    Ok(sighting)
}
