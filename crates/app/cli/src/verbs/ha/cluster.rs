//! `cairn cluster stop` and `cairn cluster start`.

use super::{LOOK_PERIOD, host};
use crate::context::Context;
use crate::exit::{UNREACHABLE, code_of, usage};
use crate::quote::escape;
use crate::units;
use anyhow::{Result, anyhow, bail};
use cairn_admin::Local;
use cairn_ha::maintenance::{absent, enter, pending};
use cairn_ha::model::Stage;
use clap::{Args, Subcommand};
use std::time::Duration;
use tokio::time::Instant;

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
    async fn wait(&self, step: &str, look: impl AsyncFn() -> cairn_ha::Result<Vec<String>>) -> Result<()> {
        eprintln!("{step}");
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

    async fn pass(&self, local: &Local, stage: Stage, step: &str) -> Result<()> {
        enter(local, Some(stage)).await?;
        self.wait(step, async || pending(local, stage).await).await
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
    context.with_local(async |local| {
        patience.pass(local, Stage::StopResources, "stopping the HA resources").await?;
        patience.pass(local, Stage::StopClients, "stopping the clients").await?;
        patience.pass(local, Stage::StopServers, "stopping the servers").await
    })?;
    eprintln!(
        "all hosts can be powered off; nodes with the hook `services` stop their servers in a few seconds. After \
         power-on, run `cairn cluster start`"
    );
    Ok(())
}

fn start(context: &Context, patience: &Patience) -> Result<()> {
    let (host, runtime) = (host(context)?, tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    runtime.block_on(host.run_hook("services", &["start-servers"])).map_err(|why| anyhow!(why))?;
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
        patience.wait("waiting for the chunk servers and agents", async || absent(local).await).await?;
        // Agents run a hook when its stage begins, so a second attempt must leave that stage first.
        patience.pass(local, Stage::StopResources, "checking the agents").await?;
        patience.pass(local, Stage::StartClients, "starting the clients").await?;
        enter(local, None).await?;
        eprintln!("the HA resources are starting; `cairn ha status` shows them");
        Ok(())
    })
}
