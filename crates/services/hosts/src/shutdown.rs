//! The sequences of `cluster stop` and `cluster start`. [`crate::power`] is the part of each host in them.

use crate::inventory::{Host, Inventory};
use crate::tasks::{self, Reply, Task};
use crate::units::Units;
use crate::{Error, LOOK_EVERY, Result, Say, poll, power, refuse};
use cairn_admin::cluster::accepts;
use cairn_bridge::{Site, manager};
use cairn_ha::maintenance::{absent, apply_hold, enter, pending};
use cairn_ha::model::Stage;
use cairn_macros::boxed;
use cairn_service::Local;
use cairn_types::text::escape;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// The longest time limit of a step.
pub const STEP_SECONDS_MAX: u64 = 86_400;
/// How long an agent may take to connect once the metadata servers are back.
const AGENT_SECONDS_MAX: u64 = 20;
/// How long the mirrors may take to give up their witness.
const WITNESS_SECONDS_MAX: u64 = 30;
/// How long servers that were told to stop may take to end.
const END_SECONDS_MAX: u64 = 45;
/// How long a request to start the servers stays posted.
const CALL_TIME: Duration = Duration::from_secs(1);
const STOPPED: &str =
    "all hosts can be powered off; afterwards run `cairn cluster start` on a host with a metadata server";

/// One stop or start of the cluster.
pub struct Shutdown<'a> {
    /// The time limit of each step.
    pub timeout_seconds: u64,
    /// Goes on to the next step when the time is over or a hook has failed.
    pub force: bool,
    /// Receives each line of progress.
    pub say: Say<'a>,
}

/// The servers that were told to stop.
pub struct Stopping {
    /// Those that an agent stops, by name.
    servers: Vec<(String, SocketAddr)>,
    /// The other hosts with servers.
    other_hosts: Vec<String>,
}

impl Shutdown<'_> {
    /// True when an earlier stop has reached its last step, and the metadata servers have ended, so that no cluster is
    /// left to ask. It waits for those that are about to end.
    #[boxed]
    pub async fn has_stopped(&self, units: &Units) -> Result<bool> {
        let mds = power::stopped_metadata_servers(units);
        let is_ending = power::is_stopped(units);
        if mds.is_empty() {
            return Ok(false);
        }
        let have_ended = async || {
            let accepted = futures::future::join_all(mds.iter().copied().map(accepts)).await;
            Ok::<_, Error>((!accepted.contains(&true)).then_some(()))
        };
        let seconds = if is_ending { END_SECONDS_MAX.min(self.timeout_seconds) } else { 0 };
        let has_stopped = poll(seconds, have_ended).await?.is_some();
        if has_stopped {
            (self.say)(&format!("the cluster is stopped already: {STOPPED}"));
        }
        Ok(has_stopped)
    }

    /// Stops the HA resources and the clients, and tells the servers to stop. The cluster ends some seconds later.
    #[boxed]
    pub async fn stop(&self, local: &Local) -> Result<Stopping> {
        self.pass(local, Stage::StopResources, "stopping the HA resources", None).await?;
        let stopped = async {
            self.keep_mirrors(local).await?;
            self.pass(local, Stage::StopClients, "stopping the clients", Some(Task::StopClients)).await
        };
        if let Err(error) = stopped.await {
            // The servers go on, so their mirrors must be able to fail over.
            if let Err(why) = self.resume_witness(local).await {
                (self.say)(&format!("warning: the witness may be disabled until `cairn cluster start`: {why}"));
            }
            return Err(error);
        }
        let inventory = Inventory::read(local).await?;
        let has_units = inventory.members().flat_map(|host| &host.agents).any(|agent| agent.has_units);
        (self.say)("stopping the servers");
        enter(local, Some(Stage::StopServers)).await?;
        // Hooks stop their metadata servers a few seconds after the stage begins, so this must not wait for them.
        let order = async { if has_units { self.order(local, Task::StopServers).await } else { Ok(Vec::new()) } };
        let (obedient, ()) = futures::try_join!(order, self.wait(async || pending(local, Stage::StopServers).await))?;
        let (stopping, others): (Vec<&Host>, Vec<&Host>) =
            inventory.members().filter(|host| !servers(host).is_empty()).partition(|host| obedient.contains(&host.id));
        Ok(Stopping {
            servers: stopping.into_iter().flat_map(servers).collect(),
            other_hosts: others.into_iter().map(|host| host.name.clone()).collect(),
        })
    }

    /// Waits until the servers have stopped. It needs no cluster.
    pub async fn await_servers(&self, Stopping { servers, other_hosts }: Stopping) -> Result<()> {
        let still_running = async || {
            let accepted = futures::future::join_all(servers.iter().map(|(_, addr)| accepts(*addr))).await;
            Ok(servers.iter().zip(accepted).filter(|(_, accepts)| *accepts).map(|(it, _)| it.0.clone()).collect())
        };
        self.wait(still_running).await?;
        if !other_hosts.is_empty() {
            (self.say)(&format!(
                "note: the servers on {} stop in a few seconds if the host has the hook `services`, and otherwise when \
                 it is shut down",
                other_hosts.join(", ")
            ));
        }
        (self.say)(STOPPED);
        Ok(())
    }

    /// Once the metadata servers run, waits for the other servers, and starts the clients and the HA resources.
    #[boxed]
    pub async fn start(&self, local: &Local) -> Result<()> {
        if !is_stopped(local).await? {
            (self.say)("the cluster is not stopped");
            // An earlier start may have been interrupted in its last step.
            return apply_hold(local).await;
        }
        (self.say)("waiting for the chunk servers and agents");
        self.wait(async || call_absent(local).await).await?;
        wait_for_agents(local).await?;
        // Agents run a hook when its stage begins, so a second attempt must leave that stage first.
        self.pass(local, Stage::StopResources, "checking the agents", None).await?;
        self.pass(local, Stage::StartClients, "starting the clients", Some(Task::Start)).await?;
        self.resume_witness(local).await?;
        enter(local, None).await?;
        (self.say)("the HA resources are starting; `cairn ha status` shows them");
        Ok(())
    }

    /// When a step that begins now is late.
    pub fn deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(self.timeout_seconds.min(STEP_SECONDS_MAX))
    }

    /// Waits until `look` lists nothing.
    async fn wait(&self, look: impl AsyncFn() -> Result<Vec<String>>) -> Result<()> {
        let deadline = self.deadline();
        let mut named = String::new();
        loop {
            let left = match look().await {
                Err(Error::Refused(why)) if self.force => {
                    (self.say)(&format!("warning: {}", escape(&why)));
                    return Ok(());
                }
                left => escape(&left?.join(", ")).into_owned(),
            };
            if left.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                if self.force {
                    (self.say)(&format!("warning: going on without {left}"));
                    return Ok(());
                }
                return refuse(format!("still waiting for {left}; run the command again, or with --force"));
            }
            if left != named {
                (self.say)(&format!("  waiting for {left}"));
            }
            named = left;
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Gives a task to the agents that have units, and returns the ids of the hosts that have done it.
    async fn order(&self, local: &Local, task: Task) -> Result<Vec<String>> {
        let inventory = Inventory::read(local).await?;
        let hosts: Vec<&Host> =
            inventory.members().filter(|it| it.agents.iter().any(|agent| agent.has_units)).collect();
        let silent = |replies: &[Reply]| -> Vec<String> {
            let silent = hosts.iter().filter(|host| replies.iter().all(|it| it.host_id != host.id));
            silent.map(|host| format!("the agent of {} does not answer", host.name)).collect()
        };
        let store = crate::store(local);
        let patience = self.deadline() - Instant::now();
        let replies = tasks::ask(&store, None, task, patience, |replies| silent(replies).is_empty()).await?;
        for Reply { name, units, .. } in &replies {
            if let Some(units) = units.as_ref().filter(|it| !it.is_empty()) {
                (self.say)(&format!("  on {name}: {}", units.join(" ")));
            }
        }
        let failures = replies.iter().filter_map(|it| Some(format!("on {}, {}", it.name, it.error.as_ref()?)));
        match failures.chain(silent(&replies)).collect::<Vec<_>>().join("; ") {
            trouble if trouble.is_empty() => {}
            trouble if self.force => (self.say)(&format!("warning: {trouble}")),
            trouble => return refuse(format!("{trouble}; run the command again, or with --force")),
        }
        Ok(replies.into_iter().filter(|it| it.units.is_some()).map(|it| it.host_id).collect())
    }

    /// Keeps the witness from taking the stop for a failure.
    async fn keep_mirrors(&self, local: &Local) -> Result<()> {
        let limit = Duration::from_secs(self.timeout_seconds.min(WITNESS_SECONDS_MAX));
        let guarded = manager::pause_witness(&Site::new(local), limit).await?;
        let trouble = format!("these mirrors may fail over to the other cluster: {}", escape(&guarded.join(", ")));
        if !guarded.is_empty() {
            if !self.force {
                return refuse(format!(
                    "{trouble}; see that the bridge runs, and run the command again, or with --force"
                ));
            }
            (self.say)(&format!("warning: {trouble}"));
        }
        Ok(())
    }

    async fn resume_witness(&self, local: &Local) -> Result<()> {
        if manager::resume_witness(&Site::new(local)).await? {
            (self.say)("the witness is enabled again");
        }
        Ok(())
    }

    async fn pass(&self, local: &Local, stage: Stage, step: &str, task: Option<Task>) -> Result<()> {
        (self.say)(step);
        enter(local, Some(stage)).await?;
        if let Some(task) = task {
            self.order(local, task).await?;
        }
        self.wait(async || pending(local, stage).await).await
    }
}

/// True from the first step of a stop until the last step of a start.
#[boxed]
pub async fn is_stopped(local: &Local) -> Result<bool> {
    Ok(cairn_ha::status::Status::read(&crate::store(local)).await?.stage.is_some())
}

fn servers(host: &Host) -> Vec<(String, SocketAddr)> {
    let mds = host.metadata_servers.iter().map(|it| (it.mds.to_string(), it.addr));
    mds.chain(host.chunk_servers.iter().map(|it| (it.cs.to_string(), it.addr))).collect()
}

/// Lists what is still down. Its host may have missed the return of the metadata servers, so the agents are told.
async fn call_absent(local: &Local) -> Result<Vec<String>> {
    if absent(local).await?.is_empty() {
        return Ok(Vec::new());
    }
    let replies = tasks::ask(&crate::store(local), None, Task::StartServers, CALL_TIME, |_| false).await?;
    let failures = replies.iter().filter_map(|it| Some(format!("{} ({})", it.name, it.error.as_ref()?)));
    Ok(absent(local).await?.into_iter().chain(failures).collect())
}

/// Waits briefly until the agents that `cluster stop` has used are back. One that comes later does its part then.
async fn wait_for_agents(local: &Local) -> Result<()> {
    let patience = Duration::from_secs(AGENT_SECONDS_MAX);
    let known = Inventory::read(local).await?.members().filter(|host| host.has_had_units).count();
    let is_enough = |replies: &[Reply]| replies.len() >= known;
    tasks::ask(&crate::store(local), None, Task::Report, patience, is_enough).await?;
    Ok(())
}
