//! `cairn network`: which hosts reach which.

use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::table::print_table;
use anyhow::{Result, bail};
use cairn_admin::network::{self, NetworkPath, NetworkReport, WaitingClient};
use cairn_command::facts::Facts;

/// What is shown of the network.
#[derive(clap::Subcommand, Debug)]
pub enum NetworkCommand {
    /// Shows which hosts reach which, the faults of the network, and the clients that wait.
    #[command(add = Facts::READS)]
    Show,
}

pub fn run(context: &Context, command: &NetworkCommand) -> Result<Report> {
    let NetworkCommand::Show = command;
    let report = context.block_on(async |client| Ok(network::report(&client).await?))?;
    if !report.is_probed {
        bail!("the servers probe the network only once the upgrade is finalized; run `cairn upgrade --finalize`");
    }
    Ok(Report::new(report, print))
}

fn print(report: NetworkReport) {
    for fault in &report.faults {
        println!("[FAULT] {}", escape(&fault.cause));
    }
    for host in report.hosts.iter().filter(|host| host.is_relayed) {
        println!("{} reaches the metadata leader through another metadata server", escape(&host.name));
    }
    if report.paths.is_empty() {
        println!("no path has been probed; servers probe only those with other IP addresses");
    } else {
        let row = |path: &NetworkPath| {
            [
                path.from.clone(),
                path.to.clone(),
                path.result.name().replace('_', " "),
                format!("{} s", path.age_seconds),
            ]
        };
        print_table(["FROM", "TO", "RESULT", "AGE"], report.paths.iter().map(row));
    }
    if report.is_truncated {
        println!("further paths have passed");
    }
    if !report.waiting.is_empty() {
        let row = |client: &WaitingClient| {
            [client.host.clone(), client.purpose.clone(), client.subject.clone(), format!("{} s", client.seconds)]
        };
        println!();
        print_table(["HOST", "CLIENT", "WAITS FOR", "SINCE"], report.waiting.iter().map(row));
    }
}
