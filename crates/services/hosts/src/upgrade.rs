//! The two sides of a rolling upgrade: the records of the command, and the helper that restarts a host's units.
//!
//! The helper is a process of its own, which the package starts. The agent cannot do it: it may still be of a release
//! that knows no tasks, and it is among the units to restart.

mod attachments;
mod processes;

pub use attachments::hand_over;

use crate::tasks::{Inbox, REQUESTS, Reply, Task};
use crate::units::{Unit, Units, names};
use crate::{Error, Result, blocking, failed};
use attachments::Replaceable;
use cairn_admin::cluster::{health_word, mds_label, state_word};
use cairn_macros::boxed;
use cairn_service::{Batch, Handle, Record, Store};
use cairn_wire::mds::{ClusterStat, CsState};
use processes::Running;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// Exists while a command runs.
const LOCK: &str = "hosts/upgrade/lock";
/// Names the host that is being restarted, also after the command was interrupted.
const CURRENT: &str = "hosts/upgrade/current";
/// How long a restarted process must last.
const PROBATION: Duration = Duration::from_secs(2);
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// The host whose units are being restarted.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Restarting {
    pub host: String,
    /// The HA node that was drained for it.
    pub drained: Option<String>,
    /// The unit that is being restarted.
    pub unit: Option<String>,
}

impl Record for Restarting {}

/// Keeps other upgrades out for as long as this session lasts. False when one runs.
#[boxed]
pub async fn lock(store: &Store) -> Result<bool> {
    let holder = Restarting { host: cairn_client::cluster::host_name(), ..Restarting::default() };
    match store.commit(Batch::new().expect(LOCK, 0).put_ephemeral(LOCK, &holder)).await {
        Err(cairn_service::Error::Conflict { .. }) => Ok(false),
        outcome => Ok(outcome.map(|_| true)?),
    }
}

/// Ends the [`lock`] of this session.
pub(crate) async fn unlock(store: &Store) -> Result<()> {
    Ok(store.commit(Batch::new().delete(LOCK)).await.map(drop)?)
}

/// True while a command runs.
#[boxed]
pub async fn is_running(store: &Store) -> Result<bool> {
    Ok(store.get::<Restarting>(LOCK).await?.is_some())
}

/// The host that is being restarted, or was when the command ended early.
#[boxed]
pub async fn current(store: &Store) -> Result<Option<Restarting>> {
    Ok(store.get(CURRENT).await?.map(|it| it.value))
}

/// Records the host that is being restarted, or that none is.
pub async fn set_current(store: &Store, host: Option<&Restarting>) -> Result<()> {
    store.commit(host.map_or(Batch::new().delete(CURRENT), |host| Batch::new().put(CURRENT, host))).await?;
    Ok(())
}

/// What speaks against restarting a server now.
pub fn trouble(stat: &ClusterStat) -> Option<String> {
    let mds = stat.mds.iter().map(|it| (it.mds, mds_label(stat, it)));
    let mds =
        mds.filter(|(_, word)| !matches!(*word, "leader" | "follower")).map(|(id, word)| format!("{id} is {word}"));
    let down = stat.cs.iter().filter(|cs| !cs.state.serves() && cs.state != CsState::Dropped);
    let down = down.map(|cs| format!("{} on {} is {}", cs.cs, cs.location.host_name, state_word(cs.state)));
    let chunks = &stat.chunks;
    let weak = chunks.standby + chunks.degraded + chunks.urgent + chunks.blocked + chunks.offline;
    let is_unsure = stat.counting || matches!(health_word(stat), "unknown" | "failed");
    let others = [
        (weak > 0).then(|| format!("{weak} chunks lack replicas")),
        is_unsure.then(|| "the replicas are being counted".to_owned()),
    ];
    mds.chain(down).chain(others.into_iter().flatten()).next()
}

/// The outdated units and processes that can be restarted or handed over, and those that only their users can restart.
fn outdated(units: &Units) -> Result<Reply> {
    let installed = installed()?;
    let mut all = units.list()?;
    all.retain(|unit| unit.is_outdated(&installed));
    let mut work = names(all.iter().filter(|unit| unit.is_restartable()));
    let replaceable = Replaceable::all(&installed, units.cluster());
    for process in &replaceable {
        if !work.contains(&process.name) {
            work.push(process.name.clone());
        }
    }
    let is_known = |process: &Running| {
        all.iter().any(|unit| process.unit.as_ref() == Some(&unit.name))
            || replaceable.iter().any(|other| other.includes(process.pid))
    };
    let mut left = names(all.iter().filter(|unit| !work.contains(&unit.name)));
    left.extend(processes::outdated(&installed, &is_known));
    Ok(Reply { units: Some(work), attachments: left, ..Reply::default() })
}

fn installed() -> Result<PathBuf> {
    let path = std::env::current_exe().map_err(failed)?;
    if path.exists() { Ok(path) } else { Err(failed("another executable was installed meanwhile")) }
}

fn restart_unit(units: &Units, name: &str) -> Result<()> {
    let explain = |error| failed(format!("{name} does not start: {} ({error})", units.failure(name)));
    units.run(&["restart"], &[name]).map_err(explain)
}

#[expect(clippy::disallowed_methods, reason = "watches a process that was just started")]
fn restart(units: &Units, name: &str) -> Result<Reply> {
    let installed = installed()?;
    if let Some(process) = Replaceable::all(&installed, units.cluster()).iter().find(|process| process.name == name) {
        let refusal = process.replace(units)?.map(|reason| format!("{name} is left running: {reason}"));
        return Ok(Reply { attachments: Vec::from_iter(refusal), ..Reply::default() });
    }
    if !name.ends_with(".service") || units.get(name)?.is_none_or(|unit| !unit.is_enabled && !unit.is_started()) {
        // The process has ended meanwhile, or an operator has disabled the unit.
        return Ok(Reply::default());
    }
    let is_due = |unit: &Unit| unit.name == name && unit.is_restartable() && unit.is_outdated(&installed);
    if units.list()?.iter().any(is_due) {
        restart_unit(units, name)?;
    }
    let pid = || Ok::<_, Error>(units.get(name)?.map_or(0, |unit| unit.pid));
    let first = pid()?;
    std::thread::sleep(PROBATION);
    if first == 0 || pid()? != first {
        return Err(failed(format!("{name} does not stay up: {}", units.failure(name))));
    }
    Ok(Reply { units: Some(vec![name.to_owned()]), ..Reply::default() })
}

/// Serves `cairn upgrade --rolling` until none runs and no unit of this host is outdated.
#[boxed]
pub async fn help(handle: &Handle, units: &Units, host_id: String) -> Result<()> {
    let store = handle.store();
    let mut inbox = Inbox::new(host_id);
    let mut changes = handle.subscribe_keys(&[REQUESTS]).await?;
    loop {
        match help_once(&store, units, &mut inbox).await {
            Ok(true) => return Ok(()),
            Ok(false) => drop(tokio::time::timeout(IDLE_PERIOD, changes.key_changed(REQUESTS)).await),
            Err(Error::Service(error)) if error.is_unavailable() => tokio::time::sleep(PROBATION).await,
            Err(error) => return Err(error),
        }
    }
}

/// True when nothing is left to do.
async fn help_once(store: &Store, units: &Units, inbox: &mut Inbox) -> Result<bool> {
    // It fails, and systemd starts the new one.
    installed()?;
    for (key, task) in inbox.open(store).await? {
        let units = units.clone();
        let outcome = match task {
            Task::ListOutdated => blocking(move || outdated(&units)).await,
            Task::Restart { unit } => blocking(move || restart(&units, &unit)).await,
            _ => continue,
        };
        inbox.answer(store, &key, outcome).await?;
    }
    let units = units.clone();
    Ok(!is_running(store).await? && blocking(move || outdated(&units)).await?.units.unwrap_or_default().is_empty())
}
