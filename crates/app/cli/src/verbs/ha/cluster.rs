//! `cairn cluster stop` and `cairn cluster start`.

use super::{LOOK_PERIOD, host};
use crate::context::Context;
use crate::exit::{UNREACHABLE, code_of};
use crate::units;
use crate::verbs::hosts::say;
use anyhow::Result;
use cairn_command::facts::{Destroys, Facts};
use cairn_hosts::power;
use cairn_hosts::shutdown::Shutdown;
use cairn_hosts::units::Units;
use clap::{Args, Subcommand};
use std::time::Duration;
use tokio::time::Instant;

/// How long the other hosts may take to follow a start before it is signalled again. It doubles each time, so that a
/// metadata server that is slow to start gets its time.
const FOLLOW_TIME: Duration = Duration::from_secs(15);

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
    #[command(add = Facts::changes("POST /cluster/stop", Destroys::Nothing).ending_cluster())]
    Stop {
        /// The time limits.
        #[command(flatten)]
        patience: Patience,
        /// Does not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Waits for the servers after `cluster stop`, then starts clients, then HA resources where they were.
    #[command(add = Facts::changes("POST /cluster/start", Destroys::Nothing))]
    Start(Patience),
    /// Stops, starts and upgrades the cluster for the API. The unit cairn-maintenance@ runs it.
    #[command(hide = true, add = Facts::READS)]
    Serve,
}

impl Patience {
    fn sequence(&self) -> Shutdown<'static> {
        Shutdown { timeout_seconds: self.timeout, force: self.force, say: &say }
    }
}

/// Runs one of them.
pub fn run(context: &Context, command: &PowerCommand) -> Result<()> {
    match command {
        PowerCommand::Stop { patience, yes } => stop(context, patience, *yes),
        PowerCommand::Start(patience) => start(context, patience),
        PowerCommand::Serve => crate::verbs::hosts::maintenance::serve(context),
    }
}

fn stop(context: &Context, patience: &Patience, yes: bool) -> Result<()> {
    let consequence = format!("this stops all HA resources, clients and servers of cluster {}", context.name()?);
    crate::confirm::require(yes, &consequence).map_err(crate::confirm::as_usage)?;
    let sequence = patience.sequence();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Some(units) = Units::find(context.name()?)
        && runtime.block_on(sequence.has_stopped(&units))?
    {
        return Ok(());
    }
    let stopping = context.with_local(async |local| Ok(sequence.stop(local).await?))?;
    Ok(runtime.block_on(sequence.await_servers(stopping))?)
}

fn start(context: &Context, patience: &Patience) -> Result<()> {
    let host = host(context)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let has_hook = runtime.block_on(host.run_hook("services", &["start-servers"]))?;
    let units = Units::find(context.name()?).filter(|_| !has_hook);
    if let Some(units) = &units {
        power::signal_start(units)?.iter().for_each(|name| eprintln!("started {name}"));
    }
    eprintln!("waiting for the metadata servers");
    let deadline = patience.sequence().deadline();
    let mut signalled = Instant::now();
    let mut follow_time = FOLLOW_TIME;
    while let Err(error) = context.call(cairn_wire::mds::MdsRequest::Stat) {
        if code_of(&error) != UNREACHABLE || Instant::now() >= deadline {
            return Err(error);
        }
        if let Some(units) = units.as_ref().filter(|_| signalled.elapsed() >= follow_time) {
            for name in power::signal_again(units)? {
                eprintln!("restarted {name}, because the other hosts have not started their servers");
                signalled = Instant::now();
                follow_time *= 2;
            }
        }
        runtime.block_on(async { tokio::time::sleep(LOOK_PERIOD).await });
    }
    context.with_local(async |local| Ok(patience.sequence().start(local).await?))
}
