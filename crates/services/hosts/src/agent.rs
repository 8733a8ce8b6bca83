//! What the agent does for its host: it says that it runs, provides the placed services and does [`Task`]s.

mod naming;

use crate::disk_tasks::{self, Worker};
use crate::maintenance::Helper;
use crate::services::runner::Runner;
use crate::services::{self, Kind, Report, State};
use crate::tasks::{Inbox, REQUESTS, Reply, Task};
use crate::units::{Role, Units, names};
use crate::{Result, blocking, network, power};
use cairn_admin::nodes::records::{KNOWN, KnownHost};
use cairn_client::cluster::{config_dir, host_name};
use cairn_service::{Backoff, Batch, Duty, Handle, Local, Record, Store};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The key of an [`AgentStatus`] is this prefix, the id of the host, a slash and a random name.
pub(crate) const PREFIX: &str = "hosts/agents/";
/// Time between two rounds: while nothing happens, and while a service starts.
const IDLE_PERIOD: Duration = Duration::from_secs(10);
const BUSY_PERIOD: Duration = Duration::from_millis(700);
const BACKOFF: Backoff = Backoff::fixed(Duration::from_secs(2));

/// What a running agent says of its host. It is written only when it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentStatus {
    /// The id of the host.
    pub host_id: String,
    pub name: String,
    /// Its address in the cluster's network.
    pub address: Option<IpAddr>,
    /// The agent runs under systemd, and so can start and stop units.
    pub has_units: bool,
    /// Its placed services, by kind.
    pub services: BTreeMap<String, Report>,
}

impl Record for AgentStatus {}

/// The part of an agent that looks after its host.
pub struct Agent {
    host_id: String,
    key: String,
    units: Option<Units>,
    inbox: Inbox,
    runner: Runner,
    /// Does the tasks about disks where no unit can.
    disk_worker: Option<Worker>,
    /// Stops, starts and upgrades the cluster where no unit can, and its last thread.
    maintenance: Option<(Helper, Option<std::thread::JoinHandle<()>>)>,
    /// The name and the address that all records are known to have.
    settled: Option<(String, Option<IpAddr>)>,
}

impl Agent {
    /// Call it before connecting: it begins to watch for the end of a `cluster stop`, which needs no cluster.
    pub fn new(cluster: &str, host_id: String) -> Self {
        let supervised = std::env::var(crate::supervisor::UNIT_VARIABLE);
        let unit = supervised.or_else(|_| std::fs::read_to_string("/proc/self/cgroup")).unwrap_or_default();
        let units = unit.contains(&format!("agent@{cluster}.service")).then(|| Units::find(cluster)).flatten();
        if let Some(units) = units.clone()
            && let Err(error) = std::thread::Builder::new().spawn(move || power::watch(&units))
        {
            tracing::error!("could not start a thread: {error}");
        }
        let key = format!("{PREFIX}{host_id}/{}", cairn_admin::access::new_id());
        Self {
            inbox: Inbox::new(host_id.clone()),
            host_id,
            key,
            units,
            runner: Runner::default(),
            disk_worker: None,
            maintenance: None,
            settled: None,
        }
    }

    /// Lets an agent that does not run under systemd answer the tasks about disks itself.
    #[must_use]
    pub fn with_disk_worker(self, worker: Worker) -> Self {
        Self { disk_worker: Some(worker), ..self }
    }

    /// Lets an agent that does not run under systemd be the helper for stops, starts and upgrades.
    #[must_use]
    pub fn with_maintenance_helper(self, helper: Helper) -> Self {
        Self { maintenance: Some((helper, None)), ..self }
    }

    /// Works for as long as it is polled, also through outages. `route` gives the address that leads to the cluster.
    /// `forget` ends the alerts about stopped services of a kind on this host.
    pub async fn run(
        mut self,
        local: &Local,
        route: impl Fn() -> Option<IpAddr>,
        forget: impl AsyncFn(Kind) -> Result<()>,
    ) {
        let handle = Handle::attach(&local.client, &local.cluster);
        let duty = Duty::new("host", "could not look after this host", BACKOFF).uninterruptible();
        loop {
            duty.attempt(self.follow(local, &handle, &duty, &route, &forget)).await;
        }
    }

    async fn follow(
        &mut self,
        local: &Local,
        handle: &Handle,
        duty: &Duty,
        route: &dyn Fn() -> Option<IpAddr>,
        forget: &impl AsyncFn(Kind) -> Result<()>,
    ) -> Result<!> {
        let store = handle.store();
        let mut changes = handle.subscribe_keys(&[REQUESTS, services::PREFIX, KNOWN]).await?;
        let own = [services::PREFIX, KNOWN].map(|prefix| format!("{prefix}{}", self.host_id));
        // Only this host knows that a reboot has ended its guests.
        cairn_admin::attachments::claims::of_this_host(local, &self.host_id).await?;
        loop {
            let step = async {
                let period = self.round(local, &store, route).await?;
                for kind in self.runner.take_departed() {
                    forget(kind).await?;
                }
                Ok::<_, crate::Error>(period)
            };
            let period = duty.step(step).await?;
            let changed = async {
                loop {
                    let next = changes.next().await?;
                    if next.touches(REQUESTS) || own.iter().any(|prefix| next.touches(prefix)) {
                        return Ok::<_, cairn_service::Error>(());
                    }
                }
            };
            tokio::time::timeout(period, changed).await.unwrap_or(Ok(()))?;
        }
    }

    /// Returns when the next round is due.
    async fn round(&mut self, local: &Local, store: &Store, route: &dyn Fn() -> Option<IpAddr>) -> Result<Duration> {
        let units = self.units.clone();
        let address = blocking(move || Ok(units.as_ref().and_then(configured_address))).await?.or_else(route);
        for (key, task) in self.inbox.open(store).await? {
            self.work(local, store, &key, task, address).await?;
        }
        let services = self.provide(store, address).await?;
        let is_busy = services.values().any(|report| report.state == State::Starting);
        let host_id = self.host_id.clone();
        let has_units = self.units.is_some();
        let status = AgentStatus { host_id, name: host_name(), address, has_units, services };
        let agents = store.list::<AgentStatus>(&format!("{PREFIX}{}/", self.host_id)).await?;
        if !agents.iter().any(|it| it.key == self.key && it.value == status) {
            store.commit(Batch::new().put_ephemeral(&self.key, &status)).await?;
        }
        // Clones would overwrite each other's records without end.
        let is_alone =
            agents.iter().all(|it| it.key == self.key || (&it.value.name, it.value.address) == (&status.name, address));
        if is_alone {
            self.keep_records(local, store, status.name, address).await?;
        }
        Ok(if is_busy { BUSY_PERIOD } else { IDLE_PERIOD })
    }

    async fn provide(&mut self, store: &Store, address: Option<IpAddr>) -> Result<BTreeMap<String, Report>> {
        let wishes = services::wishes(store, Some(&self.host_id)).await?;
        let Some(units) = self.units.clone() else {
            let detail = Some("the agent does not run under systemd; enable the unit cairn-agent@CLUSTER".to_owned());
            let report = |revision| Report { revision, state: State::Failed, endpoint: None, detail: detail.clone() };
            return Ok(wishes.iter().map(|wish| (wish.kind.to_string(), report(wish.revision))).collect());
        };
        let has_stopped = power::has_record(&units);
        let is_paused = (has_stopped || !wishes.is_empty()) && cairn_ha::hosts::are_clients_stopped(store).await?;
        if has_stopped && !is_paused {
            // It has missed `cluster start`.
            let units = units.clone();
            blocking(move || power::start(&units)).await?;
        }
        let mut runner = self.runner.clone();
        let (reports, runner) = blocking(move || Ok((runner.run(&units, &wishes, address, is_paused), runner))).await?;
        self.runner = runner;
        Ok(reports)
    }

    /// Follows a new name or address, and the removal of this host.
    async fn keep_records(
        &mut self,
        local: &Local,
        store: &Store,
        name: String,
        address: Option<IpAddr>,
    ) -> Result<()> {
        let key = format!("{KNOWN}{}", self.host_id);
        let stored = store.get::<KnownHost>(&key).await?;
        let (revision, known) = stored.map_or((0, KnownHost::default()), |it| (it.revision, it.value));
        let update = async |new: &KnownHost| store.commit(Batch::new().expect(&key, revision).put(&key, new)).await;
        if known.removed && !known.retired {
            let Some(units) = self.units.clone() else { return Ok(()) };
            tracing::warn!("this host was removed from the cluster; disabling its units");
            let again = units.clone();
            let agents = blocking(move || crate::removal::retire(&again)).await?;
            // Its timer may have reported them again since the removal.
            store.commit(Batch::new().delete(crate::removal::drives_key(&self.host_id))).await?;
            update(&KnownHost { retired: true, ..known }).await?;
            blocking(move || units.run(&["disable", "--now", "--no-block"], &agents)).await?;
            return std::future::pending().await;
        }
        if let Some(units) = self.units.clone().filter(|_| self.settled != Some((name.clone(), address)))
            && blocking(move || lost_address(&units)).await?.is_some()
        {
            // It may be a clone, which must not give its name and address to the original.
            return Ok(());
        }
        // An agent that starts on a retired host was started on purpose: the host is back.
        let current =
            KnownHost { address: address.or(known.address), has_units: self.units.is_some(), ..KnownHost::default() };
        if current != known && (self.settled.is_none() || !known.removed) {
            update(&current).await?;
        }
        let present = Some((name.clone(), address));
        if self.settled != present && naming::follow(local, store, &self.host_id, &name, address).await? {
            self.settled = present;
        }
        Ok(())
    }

    fn start_maintenance_helper(&mut self) -> Result<()> {
        if let Some((helper, thread)) = &mut self.maintenance
            && thread.as_ref().is_none_or(std::thread::JoinHandle::is_finished)
        {
            let helper = helper.clone();
            *thread = Some(std::thread::Builder::new().spawn(move || helper()).map_err(crate::failed)?);
        }
        Ok(())
    }

    async fn work(
        &mut self,
        local: &Local,
        store: &Store,
        key: &str,
        task: Task,
        address: Option<IpAddr>,
    ) -> Result<()> {
        let is_power = matches!(task, Task::StopClients | Task::StopServers | Task::StartServers | Task::Start);
        let units = self.units.clone().filter(|units| !is_power || !has_hook(units));
        let acted = |names: Result<Vec<String>>| names.map(|names| Reply { units: Some(names), ..Reply::default() });
        let outcome = match (task, units) {
            (Task::ListOutdated, Some(units)) => {
                let start = move || units.run(&["start", "--no-block"], &[units.named("upgrade")]);
                // The helper answers. Without it, the command says that this host did not.
                let _ = blocking(start).await;
                return Ok(());
            }
            (task @ (Task::Disk { .. } | Task::Maintenance { .. }), Some(units)) => {
                let helper = units.named(if matches!(task, Task::Disk { .. }) { "disks" } else { "maintenance" });
                match blocking(move || units.run(&["start", "--no-block"], &[helper])).await {
                    // The helper answers.
                    Ok(()) => return Ok(()),
                    Err(error) => Err(error),
                }
            }
            (Task::Disk { work }, None) => match &self.disk_worker {
                Some(worker) => disk_tasks::work(worker, work).await.0,
                None => return Ok(()),
            },
            (Task::Maintenance { .. }, None) => match self.start_maintenance_helper() {
                Ok(()) => return Ok(()),
                Err(error) => Err(error),
            },
            (Task::ListOutdated | Task::Restart { .. } | Task::Unknown, _) => return Ok(()),
            (_, None) => Ok(Reply { address, ..Reply::default() }),
            (Task::Report, Some(units)) => blocking(move || misplaced(&units)).await.map(|misplaced| Reply {
                misplaced,
                address,
                ..Reply::default()
            }),
            (Task::Disable { cs, directory }, Some(units)) => {
                acted(blocking(move || crate::disks::disable_unit(&units, cs, &directory)).await)
            }
            (Task::StopClients, Some(units)) => acted(blocking(move || power::stop_clients(&units)).await),
            (Task::StartServers, Some(units)) => acted(blocking(move || power::follow_start(&units)).await),
            (Task::Start, Some(units)) => acted(blocking(move || power::start(&units)).await),
            (Task::StopServers, Some(units)) => {
                let mds = cairn_admin::cluster::topology(&local.client).await?.0.iter().map(|it| it.addr).collect();
                let again = units.clone();
                let request = key.to_owned();
                let servers = blocking(move || power::prepare_stop(&again, &request, mds)).await;
                let names = servers.as_ref().cloned().unwrap_or_default();
                let answered = self.inbox.answer(store, key, acted(servers)).await;
                return blocking(move || power::stop_servers(&units, names)).await.and(answered);
            }
        };
        self.inbox.answer(store, key, outcome).await
    }
}

/// Records that the agent's unit of a host is enabled, so that commands for all hosts count it before it has started.
pub(crate) async fn record_enabled(local: &Local, host_id: &str, address: Option<IpAddr>) -> Result<()> {
    let enable = |known: Option<KnownHost>| {
        let known = known.unwrap_or(KnownHost { address, ..KnownHost::default() });
        Ok::<_, crate::Error>(Some(KnownHost { has_units: true, ..known }))
    };
    crate::store(local).update(&format!("{KNOWN}{host_id}"), enable).await?;
    Ok(())
}

/// True when the administrator's hook stops and starts this host's units.
pub fn has_hook(units: &Units) -> bool {
    let host = cairn_ha::host::Host::new(&config_dir(), units.cluster());
    host.settings().is_ok_and(|it| it.is_some()) && !matches!(host.hook("services"), Ok(None))
}

/// The address to which the servers of this host are set, if it has it.
pub fn configured_address(units: &Units) -> Option<IpAddr> {
    let servers = units.list().ok()?.into_iter().filter(|unit| unit.is_server()).filter_map(|unit| unit.server());
    servers.map(|(_, addr)| addr.ip()).find(|ip| !ip.is_unspecified() && network::is_own(*ip))
}

/// The servers of this host that are set to an address which it lacks.
pub fn misplaced(units: &Units) -> Result<Vec<(String, IpAddr)>> {
    let servers = units.list()?.into_iter().filter(|unit| unit.is_server()).filter_map(|unit| unit.server());
    Ok(servers.map(|(name, addr)| (name, addr.ip())).filter(|(_, ip)| !network::is_own(*ip)).collect())
}

/// The address of this host's servers, if it has that of none: it has a new address, or it is a clone.
pub fn lost_address(units: &Units) -> Result<Option<IpAddr>> {
    Ok(misplaced(units)?.first().map(|(_, ip)| *ip).filter(|_| configured_address(units).is_none()))
}

/// The agent's unit: the one for HA if the host has that.
pub fn unit_of(units: &Units) -> Result<String> {
    let listed = names(units.list()?.iter().filter(|unit| unit.role == Role::Agent));
    Ok(listed.into_iter().max().unwrap_or_else(|| units.named("agent")))
}
