//! `upgrade`: who runs which release, and the end of an upgrade.

mod rolling;

use crate::context::Context;
use crate::report::Report;
use anyhow::Result;
use cairn_admin::upgrade::{self, UpgradeMember, UpgradeStatus};
use cairn_command::facts::{Api, Destroys, Mark};
use cairn_types::Level;
use clap::Args;
use serde_json::json;

/// Options of `upgrade`.
#[derive(Args, Debug)]
pub struct UpgradeArgs {
    /// Enables the features of the new release. The previous release cannot be started afterwards.
    #[arg(long, add = Mark::Changes(Api::Route("POST /upgrade/finalize"), Destroys::Nothing))]
    finalize: bool,
    /// Restarts the units of one host after the other, once the new package is installed on all.
    #[arg(
        long, conflicts_with = "finalize", add = Mark::Changes(Api::Route("POST /upgrade/rolling"), Destroys::Nothing)
    )]
    rolling: bool,
    /// Shows what --rolling would restart.
    #[arg(long, requires = "rolling", add = Mark::DryRun)]
    dry_run: bool,
    /// Time limit of each restart, and of each wait for health, at most a day.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::units::seconds, requires = "rolling")]
    timeout: u64,
    /// Replaces one mount, NBD server or device server of this host with the installed executable, while it serves.
    #[arg(long, value_name = "PID", conflicts_with_all = ["finalize", "rolling", "helper"])]
    #[arg(add = Mark::Changes(Api::Lacks("it names a process of this host"), Destroys::Nothing))]
    hand_over: Option<u32>,
    /// Lets --hand-over close the NBD connections that use TLS. Their clients must reconnect.
    #[arg(long, requires = "hand_over")]
    disconnect_tls: bool,
    /// Restarts this host's units for --rolling. The unit cairn-upgrade@ runs it.
    #[arg(long, hide = true, conflicts_with_all = ["finalize", "rolling"])]
    helper: bool,
}

pub fn run(context: &Context, args: &UpgradeArgs) -> Result<Report> {
    if args.helper {
        return rolling::help(context).map(Report::from);
    } else if args.rolling {
        return rolling::run(context, args.dry_run, args.timeout.min(86_400));
    } else if let Some(pid) = args.hand_over {
        let successor = cairn_hosts::upgrade::hand_over(pid, args.disconnect_tls)?;
        let text = match successor {
            Some(successor) => format!("Process {successor} has taken over from process {pid}."),
            None => format!("Process {pid} has ended, and its supervisor starts the next."),
        };
        return Ok(Report::text(json!({"pid": successor}), text).compact());
    }
    let status = context.block_on(async |client| Ok(upgrade::status(&client).await?))?;
    if args.finalize {
        return finalize(context, &status);
    }
    Ok(Report::new(status, print))
}

fn print(status: UpgradeStatus) {
    let cluster = Level(status.level);
    let leader = Level(status.leader_level);
    println!("Cluster: {cluster}; metadata leader: {leader}\n");
    let rows = status.leader.iter().chain(&status.members).map(|UpgradeMember { kind, id, level, place }| {
        let level = level.map_or_else(|| "?".to_owned(), |level| level.to_string());
        [(*kind).to_string(), id.to_string(), level, place.clone()]
    });
    crate::table::print_table(["TYPE", "ID", "LEVEL", "WHERE"], rows);
    println!();
    if leader <= cluster {
        println!("Nothing to finalize.");
    } else if let Some(level) = status.ready_level.map(Level) {
        println!("All nodes are at {level}: `cairn upgrade --finalize` completes the upgrade.");
    } else {
        println!(
            "Upgrade to {} in progress: every node can still go back to the release of {cluster}.",
            cluster.next()
        );
    }
}

fn finalize(context: &Context, status: &UpgradeStatus) -> Result<Report> {
    let level = context.block_on(async |client| Ok(upgrade::finalize(&client, status).await?))?;

    let leader = Level(status.leader_level);
    if level < leader {
        eprintln!("The leading metadata server is at {leader}: finalize again when every process runs that release.");
    }
    eprintln!("`cairn explain unsafe-setting` names the unsafe settings that the upgrade has left.");
    Ok(Report::text(json!({"level": level.0}), format!("The cluster is now at {level}.")).compact())
}
