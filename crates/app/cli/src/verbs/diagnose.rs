//! Commands for alerts and explanations.

mod alert;
pub(crate) mod channel;
#[cfg(test)]
mod tests;

use crate::context::Context;
use crate::exit;
pub(super) use crate::table::print_table;
use anyhow::Result;
use cairn_alerts::{Alerts, Explanation};
use cairn_service::Handle;
use clap::Subcommand;

/// Commands for alerts and explanations.
#[derive(Subcommand, Debug)]
pub enum DiagnoseCommand {
    /// Shows alerts, and manages their silences and delivery channels.
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Explains what is wrong, what follows from it, and which commands help.
    Explain {
        /// A server (1025, CS#1025, MDS#2), host, volume, job (job:7), alert or event code (MDS-3001). Write
        /// volume:NAME if a volume's name is ambiguous. Default: the cluster.
        thing: Option<String>,
    },
}

/// Runs one of them.
pub fn run(context: &Context, command: &DiagnoseCommand) -> Result<()> {
    match command {
        DiagnoseCommand::Alert(command) => alert::run(context, command),
        DiagnoseCommand::Explain { thing } => explain(context, thing.as_deref()),
    }
}

fn with_alerts<T>(context: &Context, work: impl AsyncFnOnce(Alerts) -> Result<T, cairn_alerts::Error>) -> Result<T> {
    context.with_cluster(async |client, cluster| {
        let alerts = Alerts::new(&Handle::attach(client, cluster)).audited(cairn_command::audit::own_event());
        Ok(work(alerts).await?)
    })
}

fn is_outage(error: &anyhow::Error) -> bool {
    exit::code_of(error) == exit::UNREACHABLE
}

/// Ends with the exit code for an unreachable cluster, after the details have gone to stdout.
fn outage_error() -> anyhow::Error {
    exit::Ended { reason: "the metadata servers do not answer".to_owned(), code: exit::UNREACHABLE }.into()
}

fn print_json(value: &impl serde::Serialize) -> Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}

fn explain(context: &Context, thing: Option<&str>) -> Result<()> {
    let print = |explanation: Explanation| {
        if context.json() {
            return print_json(&explanation);
        }
        explanation.lines().iter().for_each(|line| println!("{line}"));
        Ok(())
    };
    match with_alerts(context, async |alerts| alerts.explain(thing).await) {
        Ok(explanation) => print(explanation),
        Err(error) if is_outage(&error) => {
            print(cairn_alerts::explain_outage(context.name()?, thing, &exit::in_words(&error)))?;
            Err(outage_error())
        }
        // Event codes and rules are explained on a host that knows no cluster, too.
        Err(error) => match thing.and_then(cairn_alerts::explain_offline) {
            Some(explanation) => {
                eprintln!("note: the cluster was not consulted: {}", exit::in_words(&error));
                print(explanation)
            }
            None => Err(error),
        },
    }
}
