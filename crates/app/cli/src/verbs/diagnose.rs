//! Commands for alerts and explanations.

pub mod alert;
pub(crate) mod channel;
pub mod silence;
#[cfg(test)]
mod tests;

use crate::context::Context;
use crate::exit;
use crate::report::Report;
pub(super) use crate::table::print_table;
use anyhow::Result;
use cairn_alerts::{Alerts, Explanation};
use cairn_service::Handle;
use clap::Args;

/// The argument of `explain`.
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// A server (1025, CS#1025, MDS#2), host, volume, job (job:7), alert or event code (MDS-3001). Write volume:NAME if
    /// a volume's name is ambiguous. Default: the cluster.
    thing: Option<String>,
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

pub fn explain(context: &Context, args: &ExplainArgs) -> Result<Report> {
    let thing = args.thing.as_deref();
    let report = |it: Explanation| Report::new(it, |it| it.lines().iter().for_each(|line| println!("{line}")));
    match with_alerts(context, async |alerts| alerts.explain(thing).await) {
        Ok(explanation) => Ok(report(explanation)),
        Err(error) if is_outage(&error) => {
            let explanation = cairn_alerts::explain_outage(context.name()?, thing, &exit::in_words(&error));
            Ok(report(explanation).checked(Err(outage_error())))
        }
        // Event codes and rules are explained on a host that knows no cluster, too.
        Err(error) => match thing.and_then(cairn_alerts::explain_offline) {
            Some(explanation) => {
                eprintln!("note: the cluster was not consulted: {}", exit::in_words(&error));
                Ok(report(explanation))
            }
            None => Err(error),
        },
    }
}
