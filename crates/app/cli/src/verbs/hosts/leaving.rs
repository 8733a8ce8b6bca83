//! `cairn node remove`, and the steps with which a disk leaves the cluster.

use super::plan::{Consent, DryRun, Plan};
use super::{list, poll};
use crate::context::Context;
use crate::verbs::{mds, preflight, removal, waits};
use anyhow::{Context as _, Result, bail};
use cairn_admin::servers::{self, Removal};
use cairn_ha::maintenance;
use cairn_hosts::inventory::{Host, Inventory};
use cairn_hosts::removal::{self as host_removal, HostRemoval};
use cairn_hosts::tasks::{self, Task};
use cairn_hosts::units::Units;
use cairn_hosts::{disks, store};
use cairn_types::CsId;
use cairn_wire::mds::{CsInfo, CsState};
use clap::Args;
use std::time::Duration;

/// How long the cluster may take to notice that a server has stopped.
const NOTICE_SECONDS_MAX: u64 = 20;
/// How long an agent may take to stop units.
const STOP_SECONDS_MAX: u64 = 180;
/// How long HA resources may take to move.
const EVACUATION_SECONDS_MAX: u64 = 3600;

/// Options of a removal.
#[derive(Args, Debug)]
pub struct LeaveOptions {
    /// Goes on even if a disk that is down has the only replica of some data, which is then declared lost.
    #[arg(long)]
    pub lose_data: bool,
    /// Does not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub plan: DryRun,
}

/// Options of `node remove`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Name, address or id of the host.
    host: String,
    #[command(flatten)]
    how: LeaveOptions,
}

/// Plans to drain or drop a server, and to disable its unit.
pub fn plan_removal<'a>(
    context: &'a Context,
    plan: &mut Plan<'a>,
    inventory: &Inventory,
    server: &CsInfo,
    is_working: bool,
    lose_data: bool,
) -> Result<()> {
    let (cs, host) = (server.cs, &server.location.host_name);
    if server.state == CsState::Dropped {
        return plan_disable(context, plan, inventory, server);
    }
    plan.ask(Consent::Needed);
    if is_working {
        let text = format!("move the replicas of {cs} on {host} to other disks, and remove it");
        plan.step(text, move || drain(context, &[cs]));
        return plan_disable(context, plan, inventory, server);
    }
    let lost = context.block_on(async |client| Ok(Removal::examine(&client, cs).await?))?.lost;
    check_loss(plan, &lost, lose_data)?;
    plan_disable(context, plan, inventory, server)?;
    plan.step(drop_text(server), move || drop_server(context, cs, lose_data));
    Ok(())
}

fn drop_text(server: &CsInfo) -> String {
    format!(
        "drop {} on {}, which is down; its replicas are rebuilt where there is room",
        server.cs, server.location.host_name
    )
}

fn check_loss(plan: &mut Plan<'_>, lost: &[servers::Lost], lose_data: bool) -> Result<()> {
    if !lost.is_empty() && !lose_data {
        lost.iter().for_each(|lost| eprintln!("{lost}"));
        bail!(
            "nothing was changed, because the data listed above would be lost. Bring its disks back if at all \
             possible; otherwise --lose-data declares it lost, and it stays unreadable until it is deleted"
        );
    }
    lost.iter().for_each(|lost| plan.note(format!("THIS DATA IS LOST: {lost}")));
    Ok(())
}

/// Plans to disable the unit of a server, here or through the agent of its host.
pub fn plan_disable<'a>(
    context: &'a Context,
    plan: &mut Plan<'a>,
    inventory: &Inventory,
    server: &CsInfo,
) -> Result<()> {
    let (cs, directory) = (server.cs.0, std::path::PathBuf::from(&server.repository));
    let (name, host, id) = (Units::of_directory("csd", &directory), &server.location.host_name, server.location.host);
    let has_agent = inventory.get(&id.to_string()).is_some_and(|it| it.agents.iter().any(|agent| agent.has_units));
    let is_reused =
        |it: &CsInfo| it.state != CsState::Dropped && it.cs != server.cs && it.repository == server.repository;
    if inventory.stat.cs.iter().any(|it| it.location.host == id && is_reused(it)) {
        return Ok(());
    }
    match Units::find(context.name()?).filter(|_| context.host().is_ok_and(|own| own == id)) {
        Some(units) if units.list()?.iter().all(|unit| unit.name != name) => {}
        Some(units) => {
            let text = format!("stop and disable {name}");
            plan.step(text, move || Ok(disks::disable_unit(&units, cs, &directory).map(drop)?));
        }
        None if has_agent => plan.step(format!("stop and disable {name} on {host}"), move || {
            let (task, patience) = (Task::Disable { cs, directory }, Duration::from_secs(STOP_SECONDS_MAX));
            let id = id.to_string();
            let replies = context.with_local(async |local| {
                Ok(tasks::ask(&store(local), Some(&id), task, patience, |all| !all.is_empty()).await?)
            })?;
            replies.first().context("its agent does not answer")?.error.iter().try_for_each(|why| bail!("{why}"))
        }),
        None => plan.note(format!("no agent with units runs on {host}; if {} still runs there, stop it", server.cs)),
    }
    Ok(())
}

/// Drains servers together, and waits until they are empty.
fn drain(context: &Context, all: &[CsId]) -> Result<()> {
    let waits_for = context.block_on(async |client| Ok(servers::drain_all(&client, all).await?))?;
    waits_for.iter().for_each(|line| eprintln!("{line}"));
    all.iter().try_for_each(|cs| waits::until_drained(context, *cs, false))
}

/// Drops a server that has stopped, once the cluster has noticed that.
pub fn drop_server(context: &Context, cs: CsId, lose_data: bool) -> Result<()> {
    let state = context.block_on(async |client| {
        poll(NOTICE_SECONDS_MAX, async || Ok(Some(servers::find(&client, cs).await?.state).filter(|it| !it.serves())))
            .await
    })?;
    match state.with_context(|| format!("{cs} still runs; stop it first"))? {
        CsState::Dropped => Ok(()),
        _ => removal::drop_server(context, cs, lose_data),
    }
}

/// The hosts, once the cluster has noticed which servers of this one have just died.
fn settled_inventory(context: &Context, word: &str) -> Result<Inventory> {
    context.with_local(async |local| {
        let is_settled = async || {
            let inventory = Inventory::read(local).await?;
            let serving = inventory.find(word)?.chunk_servers.iter().filter(|cs| cs.state.serves());
            let accepted = futures::future::join_all(serving.map(|cs| preflight::accepts(cs.addr))).await;
            Ok(accepted.iter().all(|accepts| *accepts).then_some(()))
        };
        poll(NOTICE_SECONDS_MAX, is_settled).await?;
        Ok(Inventory::read(local).await?)
    })
}

/// Runs `node remove`.
pub fn remove_host(context: &Context, RemoveArgs { host, how }: &RemoveArgs) -> Result<()> {
    let inventory = settled_inventory(context, host)?;
    let (host, mut plan) = (inventory.find(host)?, Plan::default());
    let found = context.with_local(async |local| Ok(HostRemoval::examine(local, &inventory, host).await?))?;
    let name = &host.name;
    check_loss(&mut plan, &found.lost, how.lose_data)?;
    if let Some(node) = &host.ha_node {
        let text = format!("move the HA resources off {name}, and take it out of high availability");
        plan.step(text, move || leave_ha(context, node));
    }
    for server in host.chunk_servers.iter().filter(|cs| found.dropped.contains(&cs.cs)) {
        plan.step(drop_text(server), move || drop_server(context, server.cs, how.lose_data));
    }
    if !found.drained.is_empty() {
        let text = format!("move the replicas of {} to other hosts, and remove them", list(&found.drained));
        plan.step(text, move || drain(context, &found.drained));
    }
    for server in &host.metadata_servers {
        plan.step(format!("remove {} at {}", server.mds, server.addr), move || mds::remove_id(context, server.mds));
    }
    plan_retirement(context, &mut plan, host)?;
    // A reinstalled host may have the name of a removed one.
    if !host.is_removed || inventory.members().all(|member| member.name != *name) {
        plan.step(format!("end any alerts about the gateways of {name}"), || {
            context.with_local(async |local| {
                let alerts = cairn_alerts::Alerts::new(&cairn_service::Handle::attach(&local.client, &local.cluster));
                Ok(alerts.forget_stopped(name, None).await?)
            })
        });
    }
    let left = inventory.stat.mds.len() - host.metadata_servers.len();
    if !host.metadata_servers.is_empty() && left % 2 == 0 {
        plan.note(format!("{left} metadata servers are left; add one with `cairn node join --mds` on a host without"));
    }
    for client in inventory.stat.clients.iter().filter(|it| it.host_name == *name) {
        if ["mount", "nbd", "vhost", "device"].iter().any(|kind| client.purpose.starts_with(kind)) {
            plan.note(format!("`{}` on {name} is left running", client.purpose));
        }
    }
    plan.note(match host.is_removed {
        true => format!("{name} is removed already"),
        false => format!("the key of {name} stays valid; `cairn node expel` locks it out"),
    });
    if !host.is_removed {
        plan.ask(Consent::Needed);
    }
    plan.run(context, how.plan.dry_run, how.yes)
}

/// Moves the resources off a node that is alive, and removes it.
pub fn leave_ha(context: &Context, node: &str) -> Result<()> {
    context.with_local(async |local| {
        let store = store(local);
        maintenance::drain(local, node, 0, true).await?;
        let is_empty = async || Ok(maintenance::evacuation(&store, node).await?.is_empty().then_some(()));
        poll(EVACUATION_SECONDS_MAX, is_empty).await?;
        Ok(cairn_ha::operations::leave(&store, node).await?)
    })
}

fn plan_retirement<'a>(context: &'a Context, plan: &mut Plan<'a>, host: &'a Host) -> Result<()> {
    let name = &host.name;
    if !host.is_removed && !host.id.is_empty() {
        plan.step(format!("take its services off {name}, and record that it is removed"), || {
            context.with_local(async |local| Ok(host_removal::record(&store(local), host, None).await?))
        });
    }
    let is_own = context.host()?.to_string() == host.id;
    if host.agents.iter().any(|agent| agent.has_units) {
        plan.step(format!("wait until the agent of {name} has stopped and disabled the units there"), move || {
            let is_done = context.with_local(async |local| {
                let store = store(local);
                let look = async || {
                    let is_gone = Inventory::read(local).await?.get(&host.id).is_none_or(|it| it.agents.is_empty());
                    Ok(is_gone.then_some(host_removal::is_retired(&store, &host.id).await?))
                };
                poll(STOP_SECONDS_MAX, look).await
            })?;
            match is_done {
                Some(true) => {}
                Some(false) => eprintln!("  the agent has gone; it disables the units when it runs again"),
                None => bail!("the agent of {name} does not end; see `journalctl -u 'cairn-*agent@*'` there"),
            }
            Ok(())
        });
    } else if let Some(units) = Units::find(context.name()?).filter(|_| is_own) {
        if units.list()?.iter().any(|unit| unit.role != cairn_hosts::units::Role::Attachment) {
            let text = "stop and disable the units of this host";
            plan.step(text, move || Ok(units.disable(&host_removal::retire(&units)?)?));
        }
    } else if !host.is_removed {
        plan.note(format!("no agent with units runs on {name}; if one starts there, it disables the host's units"));
    }
    Ok(())
}
