//! `cairn cluster stop` and `cairn cluster start`.

use super::{LOOK_PERIOD, host};
use crate::context::Context;
use crate::exit::{UNREACHABLE, code_of, usage};
use crate::quote::escape;
use crate::units;
use anyhow::{Result, anyhow, bail};
use cairn_admin::Local;
use cairn_bridge::{Site, manager};
use cairn_command::reachability::accepts;
use cairn_ha::maintenance::{absent, enter, pending};
use cairn_ha::model::Stage;
use cairn_hosts::inventory::{Host, Inventory};
use cairn_hosts::tasks::{self, Reply, Task};
use cairn_hosts::units::Units;
use clap::{Args, Subcommand};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// How long an agent may take to connect once the metadata servers are back.
const AGENT_SECONDS_MAX: u64 = 20;
/// How long the mirrors may take to give up their witness.
const WITNESS_SECONDS_MAX: u64 = 30;

/// How long each step may take.
#[derive(Args, Debug)]
pub struct Patience {
    /// Time limit of each step.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = units::seconds)]
    timeout: u64,
    /// Goes on to the next step when the time is over or a hook has failed.
    #[arg(short, long)]
    force: bool,
}

/// The subcommands of `cairn cluster` that stop and start it.
#[derive(Subcommand, Debug)]
pub enum PowerCommand {
    /// Stops HA resources, then clients, then servers, so that all hosts can be powered off.
    Stop {
        /// The time limits.
        #[command(flatten)]
        patience: Patience,
        /// Does not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Waits for the servers after `cluster stop`, then starts clients, then HA resources where they were.
    Start(Patience),
}

impl Patience {
    fn deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(self.timeout.min(86_400))
    }

    /// Waits until `look` lists nothing.
    async fn wait(&self, look: impl AsyncFn() -> cairn_ha::Result<Vec<String>>) -> Result<()> {
        let (deadline, mut named) = (self.deadline(), String::new());
        loop {
            let left = match look().await {
                Err(cairn_ha::Error::Refused(why)) if self.force => {
                    eprintln!("warning: {}", escape(&why));
                    return Ok(());
                }
                left => escape(&left?.join(", ")).into_owned(),
            };
            match Instant::now() >= deadline {
                _ if left.is_empty() => return Ok(()),
                true if self.force => {
                    eprintln!("warning: going on without {left}");
                    return Ok(());
                }
                true => bail!("still waiting for {left}; run the command again, or with --force"),
                false if left != named => eprintln!("  waiting for {left}"),
                false => {}
            }
            named = left;
            tokio::time::sleep(LOOK_PERIOD).await;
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
        let (store, patience) = (cairn_hosts::store(local), self.deadline() - Instant::now());
        let replies = tasks::ask(&store, None, task, patience, |replies| silent(replies).is_empty()).await?;
        for Reply { name, units, .. } in &replies {
            units.iter().filter(|it| !it.is_empty()).for_each(|units| eprintln!("  on {name}: {}", units.join(" ")));
        }
        let failures = replies.iter().filter_map(|it| Some(format!("on {}, {}", it.name, it.error.as_ref()?)));
        match failures.chain(silent(&replies)).collect::<Vec<_>>().join("; ") {
            trouble if trouble.is_empty() => {}
            trouble if self.force => eprintln!("warning: {trouble}"),
            trouble => bail!("{trouble}; run the command again, or with --force"),
        }
        Ok(replies.into_iter().filter(|it| it.units.is_some()).map(|it| it.host_id).collect())
    }

    /// Keeps the witness from taking the stop for a failure.
    async fn keep_mirrors(&self, local: &Local) -> Result<()> {
        let limit = Duration::from_secs(self.timeout.min(WITNESS_SECONDS_MAX));
        let guarded = manager::pause_witness(&Site::new(local), limit).await?;
        let trouble = format!("these mirrors may fail over to the other cluster: {}", escape(&guarded.join(", ")));
        match guarded.is_empty() {
            true => {}
            false if self.force => eprintln!("warning: {trouble}"),
            false => bail!("{trouble}; see that the bridge runs, and run the command again, or with --force"),
        }
        Ok(())
    }

    async fn pass(&self, local: &Local, stage: Stage, step: &str, task: Option<Task>) -> Result<()> {
        eprintln!("{step}");
        enter(local, Some(stage)).await?;
        if let Some(task) = task {
            self.order(local, task).await?;
        }
        self.wait(async || pending(local, stage).await).await
    }
}

/// Runs one of them.
pub fn run(context: &Context, command: &PowerCommand) -> Result<()> {
    match command {
        PowerCommand::Stop { patience, yes } => stop(context, patience, *yes),
        PowerCommand::Start(patience) => start(context, patience),
    }
}

fn stop(context: &Context, patience: &Patience, yes: bool) -> Result<()> {
    let question = format!("Stop all HA resources, clients and servers of cluster {}?", context.name()?);
    match if yes { Some(true) } else { crate::confirm::ask(&question)? } {
        Some(true) => {}
        Some(false) => bail!("nothing was stopped"),
        None => return Err(usage("this stops the whole cluster; confirm it with --yes")),
    }
    let (inventory, obedient) = context.with_local(async |local| {
        patience.pass(local, Stage::StopResources, "stopping the HA resources", None).await?;
        let stopped = async {
            patience.keep_mirrors(local).await?;
            patience.pass(local, Stage::StopClients, "stopping the clients", Some(Task::StopClients)).await
        };
        if let Err(error) = stopped.await {
            // The servers go on, so their mirrors must be able to fail over.
            if let Err(why) = resume_witness(local).await {
                eprintln!("warning: the witness may be disabled until `cairn cluster start`: {why}");
            }
            return Err(error);
        }
        let inventory = Inventory::read(local).await?;
        let has_units = inventory.members().flat_map(|host| &host.agents).any(|agent| agent.has_units);
        eprintln!("stopping the servers");
        enter(local, Some(Stage::StopServers)).await?;
        // Hooks stop their metadata servers a few seconds after the stage begins, so this must not wait for them.
        let order = async { if has_units { patience.order(local, Task::StopServers).await } else { Ok(Vec::new()) } };
        let (obedient, ()) = tokio::try_join!(order, patience.wait(async || pending(local, Stage::StopServers).await))?;
        Ok((inventory, obedient))
    })?;
    let (stopping, others): (Vec<&Host>, Vec<&Host>) =
        inventory.members().filter(|host| !servers(host).is_empty()).partition(|host| obedient.contains(&host.id));
    let still_running = async || {
        let all: Vec<(String, SocketAddr)> = stopping.iter().flat_map(|host| servers(host)).collect();
        let accepted = futures::future::join_all(all.iter().map(|(_, addr)| accepts(*addr))).await;
        Ok(all.into_iter().zip(accepted).filter(|(_, accepts)| *accepts).map(|((name, _), _)| name).collect())
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(patience.wait(still_running))?;
    if !others.is_empty() {
        let names: Vec<&str> = others.iter().map(|host| host.name.as_str()).collect();
        eprintln!(
            "note: the servers on {} stop in a few seconds if the host has the hook `services`, and otherwise when it \
             is shut down",
            names.join(", ")
        );
    }
    eprintln!("all hosts can be powered off; afterwards run `cairn cluster start` on a host with a metadata server");
    Ok(())
}

async fn resume_witness(local: &Local) -> Result<()> {
    if manager::resume_witness(&Site::new(local)).await? {
        eprintln!("the witness is enabled again");
    }
    Ok(())
}

fn servers(host: &Host) -> Vec<(String, SocketAddr)> {
    let mds = host.metadata_servers.iter().map(|it| (it.mds.to_string(), it.addr));
    mds.chain(host.chunk_servers.iter().map(|it| (it.cs.to_string(), it.addr))).collect()
}

fn start(context: &Context, patience: &Patience) -> Result<()> {
    let (host, runtime) = (host(context)?, tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    let has_hook = runtime.block_on(host.run_hook("services", &["start-servers"])).map_err(|why| anyhow!(why))?;
    if let Some(units) = Units::find(context.name()?).filter(|_| !has_hook) {
        cairn_hosts::power::start_servers(&units)?.iter().for_each(|name| eprintln!("started {name}"));
    }
    eprintln!("waiting for the metadata servers");
    let deadline = patience.deadline();
    while let Err(error) = context.call(cairn_wire::mds::MdsRequest::Stat) {
        if code_of(&error) != UNREACHABLE || Instant::now() >= deadline {
            return Err(error);
        }
        runtime.block_on(async { tokio::time::sleep(LOOK_PERIOD).await });
    }
    context.with_local(async |local| {
        let store = cairn_service::Handle::attach(&local.client, &local.cluster).store();
        if cairn_ha::status::Status::read(&store).await?.stage.is_none() {
            eprintln!("the cluster is not stopped");
            return Ok(());
        }
        eprintln!("waiting for the chunk servers and agents");
        patience.wait(async || absent(local).await).await?;
        wait_for_agents(local).await?;
        // Agents run a hook when its stage begins, so a second attempt must leave that stage first.
        patience.pass(local, Stage::StopResources, "checking the agents", None).await?;
        patience.pass(local, Stage::StartClients, "starting the clients", Some(Task::Start)).await?;
        resume_witness(local).await?;
        enter(local, None).await?;
        eprintln!("the HA resources are starting; `cairn ha status` shows them");
        Ok(())
    })
}

/// Waits briefly until the agents that `cluster stop` has used are back. One that comes later does its part then.
async fn wait_for_agents(local: &Local) -> Result<()> {
    let patience = Duration::from_secs(AGENT_SECONDS_MAX);
    let known = Inventory::read(local).await?.members().filter(|host| host.has_had_units).count();
    let is_enough = |replies: &[Reply]| replies.len() >= known;
    tasks::ask(&cairn_hosts::store(local), None, Task::Report, patience, is_enough).await?;
    Ok(())
}
