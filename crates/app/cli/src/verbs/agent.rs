//! `cairn agent`: the daemon of each host, and the list of background work.

use crate::context::{Context, block_on_config};
use crate::report::Report;
use anyhow::Result;
use cairn_admin::duties::{self, Duty};
use cairn_client::PATIENCE_MAX;
use cairn_command::facts::Facts;
use cairn_wire::mds::SessionKind;
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use clap::{Args, Subcommand};

/// Arguments of `agent`. Without a verb it runs the agent.
#[derive(Args, Debug)]
pub struct AgentArgs {
    #[command(subcommand)]
    verb: Option<AgentVerb>,
}

#[derive(Subcommand, Debug)]
enum AgentVerb {
    /// Lists the background work of all agents, gateways and other services, with its state and its last error.
    #[command(add = Facts::READS)]
    List,
    /// Shows one duty in each process that has it.
    #[command(add = Facts::READS)]
    Show {
        /// Its name, as in `agent list`.
        duty: String,
    },
}

/// Runs an `agent` command.
pub fn run(context: &Context, args: &AgentArgs) -> Result<Report> {
    let Some(verb) = &args.verb else { return serve(context).map(Report::from) };
    let mut all = context.with_local(async |local| Ok(duties::list(&local.cluster).await?))?;
    if let AgentVerb::Show { duty } = verb {
        all.retain(|it| it.name == *duty);
        if all.is_empty() {
            let text = format!("no running process has the duty {duty:?}; see `cairn agent list`");
            return Err(crate::exit::coded(cairn_admin::Code::NotFound, text));
        }
    }
    Ok(Report::table(all, ["HOST", "SERVICE", "DUTY", "STATE", "FAILURES", "LAST ERROR"], row))
}

fn row(duty: &Duty) -> [String; 6] {
    let Duty { host, service, name, state, failures_total, reason, last_error, .. } = duty.clone();
    let error = reason.or(last_error).unwrap_or_else(|| "-".to_owned());
    [host, service, name, state.to_owned(), failures_total.to_string(), error]
}

/// Makes all threads allocate from one heap. Otherwise each of the dozens that a backup uses keeps the megabytes that
/// it has freed to itself. Call it before they start.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "mallopt(3)")]
fn share_heap() {
    // SAFETY: it only sets a tunable of the allocator.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Runs the agent until it is stopped or revoked.
fn serve(context: &Context) -> Result<()> {
    #[cfg(target_env = "gnu")]
    share_heap();
    let mut config = context.client_config(SessionKind::Client, AGENT_PURPOSE)?;
    // As a service it may start together with the whole cluster.
    config.patience = PATIENCE_MAX;
    let for_route = context.clone();
    let for_command = context.clone();
    let agent = cairn_agent::Agent::new(cairn_agent::Options {
        cluster: context.name()?.to_owned(),
        host_id: context.host()?,
        client: config.clone(),
        route: Box::new(move || for_route.own_ip().ok()),
        command: Box::new(move || for_command.command().map_err(|error| std::io::Error::other(format!("{error:#}")))),
        disk_worker: cairn_hosts::procedures::requested::worker(context, false),
        maintenance_helper: super::hosts::maintenance::helper(context),
    });
    block_on_config(config, async |client| {
        let stop = super::nbd::catch_stop_signal()?;
        eprintln!("agent of cluster {} is running", context.name()?);
        match agent.run(&client, stop).await {
            // The exit code follows from the type of the error.
            Err(cairn_agent::RunError::Revoked(error)) => Err(error.into()),
            stopped => Ok(stopped?),
        }
    })
}
