//! `cairn network`: which hosts reach which, and the second network.

use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::table::print_table;
use anyhow::Result;
use cairn_admin::network::paths::{HostInterface, SecondNetwork};
use cairn_admin::network::second::{self, SecondNetworkSetting};
use cairn_admin::network::{self, NetworkPath, NetworkReport, WaitingClient};
use cairn_command::facts::{Destroys, Facts};
use cairn_types::format_size;

/// What is done with the network.
#[derive(clap::Subcommand, Debug)]
pub enum NetworkCommand {
    /// Shows which hosts reach which, the faults of the network, and the clients that wait.
    #[command(add = Facts::READS)]
    Show,
    /// Gives the hosts a second network, while the cluster serves.
    #[command(add = Facts::changes("PUT /network/second", Destroys::Nothing))]
    Set {
        /// The two addresses of a host, or two subnets in which each host has the same number, as in
        /// 10.0.0.0/24=10.0.1.0/24. The first is the one that the servers have.
        #[arg(required = true, value_name = "FIRST=SECOND")]
        pairs: Vec<String>,
        /// Keeps the second network for rebuilds, for as long as the first one works.
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        repair: Option<bool>,
        /// Adds to the present setting instead of replacing it.
        #[arg(long)]
        add: bool,
    },
    /// Stops using the second network.
    #[command(add = Facts::changes("DELETE /network/second", Destroys::Nothing))]
    Unset,
}

pub fn run(context: &Context, command: &NetworkCommand) -> Result<Report> {
    match command {
        NetworkCommand::Show => show(context),
        NetworkCommand::Set { pairs, repair, add } => {
            let setting = SecondNetworkSetting { pairs: pairs.clone(), repair: *repair, add: *add };
            let network = context.block_on(async |client| Ok(second::set(&client, &setting).await?))?;
            let warning = unpaired_warning(&network);
            let text = "every process uses the second network within a few seconds; check it with `cairn preflight`";
            Ok(Report::json(network).remarks("warning", warning).notes([text.to_owned()]))
        }
        NetworkCommand::Unset => {
            context.block_on(async |client| Ok(second::unset(&client).await?))?;
            Ok(Report::done().notes(["all links return to the first network within a few seconds".to_owned()]))
        }
    }
}

fn show(context: &Context) -> Result<Report> {
    let report = context.block_on(async |client| Ok(network::report(&client).await?))?;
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
    if let Some(network) = &report.second {
        print_second(network);
    }
}

fn unpaired_warning(network: &SecondNetwork) -> Option<String> {
    let addresses = network.unpaired.join(", ");
    (!addresses.is_empty()).then(|| format!("the servers at {addresses} have no second address"))
}

fn print_second(network: &SecondNetwork) {
    let purpose = if network.repair { ", kept for rebuilds" } else { "" };
    println!("\nsecond network: {}{purpose}", network.pairs.join(" "));
    for line in network.lost.iter().map(|path| path.cause.clone()).chain(unpaired_warning(network)) {
        println!("[WARNING] {}", escape(&line));
    }
    let row = |interface: &HostInterface| {
        [
            interface.host.clone(),
            interface.network.to_owned(),
            interface.address.clone(),
            interface.connections.to_string(),
            format!("{}/s", format_size(interface.bytes_per_second)),
        ]
    };
    print_table(["HOST", "NETWORK", "ADDRESS", "CONNECTIONS", "TRAFFIC"], network.interfaces.iter().map(row));
}
