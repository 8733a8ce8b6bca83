//! The parts of `cairn replication` that concern synchronous replication.

use super::replication::{confirm_split, describe_transfer};
use super::{or_dash, print_notes, with_site};
use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::units::{format_seconds, format_time};
use anyhow::{Result, anyhow};
use cairn_bridge::mirror::{self, Mirror, Switch, VerifyMirror};
use cairn_types::{Timestamp, format_size};

/// True when the volumes are mirrored. A mixture is refused.
pub(super) fn are_mirrored(context: &Context, volumes: &[String]) -> Result<bool> {
    with_site(context, async |site| {
        let mut count = 0;
        for name in volumes {
            count += usize::from(mirror::exists(site, name).await?);
        }
        if count > 0 && count < volumes.len() {
            return Err(cairn_admin::Error::Invalid("name synchronous and asynchronous replicas separately".into()));
        }
        Ok(count > 0)
    })
}

/// The named volumes, and the mirrors of the named machines. None if a machine has no mirror.
fn with_machines(context: &Context, volumes: &[String], machines: &[String]) -> Result<Option<Vec<String>>> {
    let all = with_site(context, async |site| mirror::list(site.store()).await)?;
    let mut names = volumes.to_vec();
    for machine in machines {
        let count = names.len();
        names.extend(all.iter().filter(|it| it.group.as_ref() == Some(machine)).map(|it| it.volume_id.to_string()));
        if names.len() == count {
            return Ok(None);
        }
    }
    Ok(Some(names))
}

/// True when the volumes and the machines are mirrored. A machine with asynchronous replicas stands for those.
pub(super) fn are_all_mirrored(context: &Context, volumes: &[String], machines: &[String]) -> Result<bool> {
    let replicas = with_site(context, async |site| cairn_bridge::replication::list(site.store()).await)?;
    if replicas
        .iter()
        .any(|it| it.state != "stopped" && it.group.as_ref().is_some_and(|group| machines.contains(group)))
    {
        return Ok(false);
    }
    are_mirrored(context, &with_machines(context, volumes, machines)?.unwrap_or_else(|| volumes.to_vec()))
}

/// The named volumes and the mirrors of the named machines, if all those are mirrored.
pub(super) fn named(context: &Context, volumes: &[String], machines: &[String]) -> Result<Option<Vec<String>>> {
    let are_mirrored = !machines.is_empty() && are_all_mirrored(context, &[], machines)?;
    if are_mirrored { with_machines(context, volumes, machines) } else { Ok(None) }
}

/// A switchover or a forced failover. It splits a machine only if the user agrees.
pub(super) fn switch(context: &Context, switch: Switch, machines: &[String], yes: bool) -> Result<Report> {
    let unknown = || cairn_admin::Error::NotFound("no mirrored volume has that tag vm".to_owned());
    let switch = Switch { volumes: with_machines(context, &switch.volumes, machines)?.ok_or_else(unknown)?, ..switch };
    let plan = with_site(context, async |site| switch.plan(site).await)?;
    plan.cautions().iter().for_each(|caution| eprintln!("warning: {}", escape(caution)));
    match plan.split().map(|split| split.finding()) {
        Some(left) if yes => eprintln!("warning: {}", escape(&left)),
        Some(left) => confirm_split(&left)?,
        None => {}
    }
    Ok(changed(with_site(context, async |site| plan.run(site).await)?))
}

/// Verifies a mirror, or sets the schedule for that. It fails if a part could not be compared.
pub(super) fn verify(context: &Context, name: &str, every_seconds: Option<u64>, wait: bool) -> Result<Report> {
    let waits = wait && every_seconds.is_none();
    let mirror = with_site(context, async |site| {
        let asked = mirror::verify(site, name, VerifyMirror { every_seconds }).await?;
        if waits { mirror::await_verification(site, name).await } else { Ok(asked) }
    })?;
    let check = match mirror.last_verification.as_ref().filter(|_| waits) {
        Some(mirror::MirrorVerification { error: Some(error), .. }) => Err(anyhow!("nothing was compared: {error}")),
        Some(last) if last.unreadable_bytes > 0 => Err(anyhow!(
            "{} of the primary cannot be read; see `cairn damage list`",
            format_size(last.unreadable_bytes)
        )),
        _ => Ok(()),
    };
    let row = |it: &Mirror| {
        let last = it.last_verification.as_ref().filter(|it| it.error.is_none());
        [
            it.volume.clone(),
            if it.verifying { "running" } else { "idle" }.to_owned(),
            or_dash(it.verify_every_seconds.map(format_seconds)),
            or_dash(last.map(|it| format_time(Timestamp::from_nanos(it.finished_ns)))),
            or_dash(last.map(|it| format_size(it.repaired_bytes))),
        ]
    };
    Ok(Report::row(mirror, ["MIRROR", "VERIFICATION", "EVERY", "LAST", "REPAIRED"], row).checked(check))
}

/// Mirrors without notes. Right after a change those would describe a state that passes by itself.
pub(super) fn changed(all: Vec<Mirror>) -> Report {
    Report::new(all, |all| print_table(&all))
}

fn print_table(all: &[Mirror]) {
    let row = |it: &Mirror| {
        [
            it.volume.clone(),
            it.role.to_owned(),
            it.peer.clone(),
            it.state.to_owned(),
            if it.role == "primary" { format_size(it.pending_bytes).to_string() } else { "-".to_owned() },
            if it.automatic_failover { "automatic" } else { "manual" }.to_owned(),
            or_dash(it.group.as_ref()),
        ]
    };
    crate::table::print_table(["MIRROR", "ROLE", "PEER", "STATE", "TO COPY", "FAILOVER", "VM"], all.iter().map(row));
}

pub(crate) fn print(all: &[Mirror]) {
    print_table(all);
    let note =
        |it: &Mirror| Some(format!("volume {}: {}", it.volume, it.error.as_ref().or(it.failover_obstacle.as_ref())?));
    let work = |it: &Mirror| {
        let transfer = it.transfer?;
        let what = if it.is_in_sync { "its verification" } else { "its catch-up" };
        let state = if it.queued {
            " waits for its turn on the link".to_owned()
        } else {
            format!(": {}", describe_transfer(transfer))
        };
        Some(format!("volume {}: {what}{state}", it.volume))
    };
    print_notes(all.iter().flat_map(|it| note(it).into_iter().chain(work(it))));
}
