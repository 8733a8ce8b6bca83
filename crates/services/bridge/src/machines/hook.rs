//! The hook `failover`, through which platforms other than HA stop and start their machines.

use super::survey::{Place, Survey};
use crate::peers;
use crate::site::Site;
use cairn_admin::{Error, Result};
use cairn_ha::host::Host;
use cairn_service::{Batch, Record, Store};
use cairn_wire::mds::Severity;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const NAME: &str = "failover";
const PREFIX: &str = "machines/told/";
const CALLS_AT_ONCE_MAX: usize = 8;
const BATCH_ITEMS_MAX: usize = 128;

/// The first argument of the hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub(super) enum Step {
    Start,
    Stop,
    Standby,
}

impl Record for Step {}

pub(super) async fn told(store: &Store) -> Result<BTreeMap<u64, Step>> {
    let all = store.list::<Step>(PREFIX).await?;
    Ok(all.into_iter().filter_map(|it| Some((it.key[PREFIX.len()..].parse().ok()?, it.value))).collect())
}

pub(super) async fn note(site: &Site, volumes: &[u64], step: Option<Step>) -> Result<()> {
    for part in volumes.chunks(BATCH_ITEMS_MAX) {
        let write = |batch: Batch, key: String| match &step {
            Some(step) => batch.put(key, step),
            None => batch.delete(key),
        };
        site.store.commit(part.iter().map(|id| format!("{PREFIX}{id}")).fold(Batch::new(), write)).await?;
    }
    Ok(())
}

/// Trusted volumes by their tag `vm`. One without the tag is a machine of its own name. Volumes that belong in
/// different clusters are listed apart, because each cluster chooses its own names.
pub(super) fn by_machine(survey: &Survey, is_meant: impl Fn(u64) -> bool) -> Vec<(&str, Vec<u64>)> {
    let mut machines: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for (id, volume) in survey.volumes.iter().filter(|(id, it)| it.is_trusted && is_meant(**id)) {
        machines.entry((volume.machine.as_deref().unwrap_or(&volume.name), &volume.home)).or_default().push(*id);
    }
    machines.into_iter().map(|((name, _), volumes)| (name, volumes)).collect()
}

/// Returns whether the hook is installed.
pub(super) async fn call(
    site: &Site,
    host: &Host,
    survey: &Survey,
    step: Step,
    machine: &str,
    volumes: &[u64],
) -> Result<bool> {
    let step = format!("{step:?}").to_lowercase();
    run(site, host, survey, NAME, &[step.as_str(), machine], volumes).await
}

/// Runs a hook with these words, and the names of the volumes after them.
pub(super) async fn run(
    site: &Site,
    host: &Host,
    survey: &Survey,
    name: &str,
    words: &[&str],
    volumes: &[u64],
) -> Result<bool> {
    let known = peers::all(&site.store).await?;
    let volumes = Vec::from_iter(volumes.iter().map(|id| &survey.volumes[id]));
    let names = |fingerprints: BTreeSet<&String>| {
        Vec::from_iter(fingerprints.into_iter().map(|it| peers::name_of(&known, it))).join(" ")
    };
    let variables = [
        ("CAIRN_HOME_PEER", names(volumes.iter().flat_map(|it| &it.home).collect())),
        ("CAIRN_PEERS", names(volumes.iter().flat_map(|it| &it.peers).collect())),
    ];
    let args = Vec::from_iter(words.iter().copied().chain(volumes.iter().map(|it| it.name.as_str())));
    host.run_hook_with(name, &args, &variables).await.map_err(|error| Error::Refused(error.to_string()))
}

/// Calls the hook at least once for each change of sides, until it succeeds.
#[derive(Default)]
pub(super) struct Hook {
    /// The calls whose failure has been logged.
    failing: BTreeSet<(Step, String)>,
}

impl Hook {
    pub(super) async fn step(&mut self, site: &Site, host: &Host, survey: &Survey) -> Result<()> {
        let gone = Vec::from_iter(survey.told.keys().copied().filter(|id| !survey.volumes.contains_key(id)));
        note(site, &gone, None).await?;
        let mut calls = Vec::new();
        for (step, places) in
            [(Step::Standby, &[Place::Superseded, Place::Away][..]), (Step::Start, &[Place::Here][..])]
        {
            let is_there = |id: u64| places.contains(&survey.volumes[&id].place);
            // The beginning of a replication is no failover.
            let is_new =
                |id: &u64| is_there(*id) && !survey.told.contains_key(id) && !survey.volumes[id].peers.is_empty();
            note(site, &Vec::from_iter(survey.volumes.keys().copied().filter(is_new)), Some(step)).await?;
            let changed = by_machine(survey, |id| is_there(id) && survey.told.get(&id).is_some_and(|it| *it != step));
            calls.extend(changed.into_iter().map(|(machine, volumes)| (step, machine, volumes)));
        }
        let calls = futures::stream::iter(calls).map(|(step, machine, volumes)| async move {
            let outcome = match call(site, host, survey, step, machine, &volumes).await {
                Ok(_) => note(site, &volumes, Some(step)).await,
                Err(error) => Err(error),
            };
            outcome.err().map(|error| ((step, machine.to_owned()), error))
        });
        let failures: Vec<_> = calls.buffer_unordered(CALLS_AT_ONCE_MAX).collect().await;
        let logged = std::mem::take(&mut self.failing);
        for (call, error) in failures.into_iter().flatten() {
            if !logged.contains(&call) {
                let text: String = error.to_string().chars().take(1000).collect();
                site.store.commit(Batch::new().event(Severity::Warning, "HAM-2004", text)).await?;
            }
            self.failing.insert(call);
        }
        Ok(())
    }
}
