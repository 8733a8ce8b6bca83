//! `cairn upgrade --rolling`: restarts the outdated units of one host after the other.

use crate::context::Context;
use crate::report::Report;
use crate::verbs::hosts::say;
use anyhow::{Context as _, Result};
use cairn_hosts::rolling::{Restarts, Rollout};
use cairn_hosts::units::Units;
use cairn_hosts::upgrade;
use cairn_service::Handle;

/// Runs the helper of this host.
pub fn help(context: &Context) -> Result<()> {
    let units = Units::find(context.name()?).context("this host has no systemd units of Cairn")?;
    let config = context.patient().client_config(cairn_wire::mds::SessionKind::Client, "upgrade helper")?;
    crate::context::block_on_config(config, async |client| {
        let handle = Handle::attach(&client, &cairn_export::attach(&client));
        tokio::select! {
            stop = crate::verbs::nbd::stop_signal() => stop,
            helped = upgrade::help(&handle, &units, context.host()?.to_string()) => Ok(helped?),
        }
    })
}

pub fn run(context: &Context, dry_run: bool, seconds: u64) -> Result<Report> {
    context.patient().with_local(async |local| {
        let rollout = Rollout::lock(local, seconds, &say).await?;
        let hosts = rollout.plan().await?;
        if dry_run {
            eprintln!("this was a dry run; nothing was changed")
        } else {
            rollout.run(&hosts).await?
        }
        let hosts = Vec::from_iter(hosts.iter().map(Restarts::from));
        Ok(Report::json(serde_json::json!({"hosts": hosts, "done": !dry_run})))
    })
}
