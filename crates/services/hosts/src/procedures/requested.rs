//! Does on this host what the API has asked of it, with the plans of the commands.

mod address;

pub use address::finish;

use super::plan::Plan;
use super::site::{Site, state_dir};
use super::{HostContext, inventory_of_member, joining, membership};
use crate::disk_tasks::{DiskAnswer, DiskPlan, DiskTask, HaNodeOptions, HostSteps, NewDisk, ServerTask, Worker};
use crate::disks::{Disk, Use};
use crate::drives::{self, UnusedDrive};
use crate::planner::{Options, ServerName};
use anyhow::{Result, anyhow, bail};
use cairn_client::cluster::config_dir;
use cairn_types::CsId;
use std::sync::Arc;

type Answer<'a> = &'a dyn Fn(cairn_admin::Result<DiskAnswer>);

/// Without units, a new server is created and not started.
pub fn worker(context: &dyn HostContext, has_units: bool) -> Worker {
    let context = context.patient();
    Arc::new(move |task: DiskTask, answer: Answer<'_>| {
        let context = &*context;
        let outcome = match task {
            DiskTask::List => unused(context, has_units).map(|drives| answer(Ok(DiskAnswer::Drives(drives)))),
            DiskTask::Plan(new) => add(context, has_units, &new, true, answer),
            DiskTask::Add(new) => add(context, has_units, &new, false, answer),
            DiskTask::Change(task) => change(context, &task).map(|it| answer(Ok(DiskAnswer::Changed(it)))),
            DiskTask::AddMetadataServer(new) => inventory_of_member(context)
                .and_then(|found| joining::add_metadata_server(context, &found, &new, options(None, false, has_units)))
                .map(|done| answer(Ok(done))),
            DiskTask::PlanAddress(ip) => address::plan(context, ip).map(|it| answer(Ok(DiskAnswer::Steps(it.1)))),
            DiskTask::SetAddress(ip) => address::set(context, ip, answer),
            DiskTask::JoinHa(options) => join_ha(context, options).map(|it| answer(Ok(DiskAnswer::Steps(it)))),
            DiskTask::Unknown(_) => Err(anyhow!("its release does not know this request; upgrade it")),
        };
        if let Err(error) = outcome {
            answer(Err(cairn_admin::Error::Refused(context.in_words(&error))));
        }
    })
}

fn options(size: Option<u64>, force: bool, has_units: bool) -> Options {
    Options { ip: None, size, first_port: None, state_dir: state_dir(), force, keep_data: false, has_units }
}

/// The cluster never widens what a host allows, so this takes the settings that `ha join` has written here.
fn join_ha(context: &dyn HostContext, HaNodeOptions { spare, migration_uri }: HaNodeOptions) -> Result<HostSteps> {
    let Some(settings) = cairn_ha::host::Host::new(&config_dir(), context.name()?).settings()? else {
        bail!("it does not allow HA resources; run `cairn ha join` there once");
    };
    if migration_uri.is_some() && settings.libvirt_uri.is_none() {
        bail!("it allows no libvirt domains, so it takes no `migration_uri`");
    }
    let find = async |local: &cairn_admin::Local| {
        Ok(cairn_ha::operations::find_member(&crate::store(local), &settings.node).await?)
    };
    let present = context.with_local(find)?;
    let spare = spare.or(present.as_ref().map(|member| member.spare)) == Some(true);
    let migration_uri = migration_uri.or(present.and_then(|member| member.migration_uri));
    membership::join_ha(context, &settings, spare, migration_uri)?;
    Ok(HostSteps { steps: vec![format!("join high availability as {}", settings.node)], notes: Vec::new() })
}

fn change(context: &dyn HostContext, task: &ServerTask) -> Result<serde_json::Value> {
    let cluster = context.block_on(async |client| Ok(cairn_admin::cluster::stat(&client).await?.cluster))?;
    Ok(task.run(cluster, context.say())?)
}

fn unused(context: &dyn HostContext, has_units: bool) -> Result<Vec<UnusedDrive>> {
    let options = options(None, true, has_units);
    let mut site = Site::new(context, options)?;
    let inventory = inventory_of_member(context)?;
    site.planner.examine(&[])?;
    let known = site.planner.known_directories();
    let free = drives::free();
    let examine =
        |drive: UnusedDrive| Some((Disk::examine(drive.path.as_ref(), &site.planner.state_dir, &known).ok()?, drive));
    let disks: Vec<(Disk, UnusedDrive)> = free.into_iter().filter_map(examine).collect();
    context.block_on(async |client| {
        let mut unused = Vec::new();
        for (disk, drive) in disks {
            match disk.judge(&client, &inventory.stat, true).await {
                Ok(Use::Format(content)) => unused.push(UnusedDrive { content, ..drive }),
                Ok(_) | Err(crate::Error::Refused(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(unused)
    })
}

fn add(context: &dyn HostContext, has_units: bool, new: &NewDisk, dry_run: bool, answer: Answer<'_>) -> Result<()> {
    new.check()?;
    let options = options(new.size, new.force, has_units);
    let mut site = Site::new(context, options)?;
    let inventory = inventory_of_member(context)?;
    let disk = site.planner.examine(&[new.path.clone().into()])?.remove(0);
    let state = drives::fingerprint(&disk)?;
    site.fingerprint = Some(state.clone());
    let usage = context.with_local(async |local| Ok(site.planner.judge(local, &disk, &inventory).await?))?;
    if let Use::Orphan(server, _) = usage {
        bail!(
            "{} holds the store of {}, whose directory is lost; run `cairn disk create` on the host",
            new.path,
            server.cs
        );
    }
    let mut plan = Plan::default();
    match new.replaces {
        Some(old) => site.plan_replacement(
            &mut plan,
            ServerName { word: &old.to_string(), id: Some(old) },
            disk.clone(),
            false,
            dry_run,
        )?,
        None => site.plan_disks(&mut plan, vec![disk.clone()], new.tier.unwrap_or(0), &inventory, &[])?,
    }
    if disk.would_fill_root() {
        plan.note(format!("{} is on the root file system; is the disk mounted?", new.path));
    }
    let (steps, notes) = plan.texts();
    let erases = plan.erases.clone();
    if disk.is_raw && erases.is_some() {
        drives::check_free(&disk.path)?;
    }
    let fingerprint = drives::digest([state.as_bytes(), format!("{erases:?} {:?}", new.replaces).as_bytes()]);
    let drive = disk.is_raw.then(|| drives::describe(&disk.path)).flatten();
    let made = DiskPlan { steps, notes, drive, erases, fingerprint, start_command: plan.start_command.clone() };
    if dry_run {
        answer(Ok(DiskAnswer::Plan(made)));
        return Ok(());
    }
    if new.fingerprint.as_ref() != Some(&made.fingerprint) {
        return Err(drives::changed(&disk).into());
    }
    if let Some(what) = made.erases.as_ref().filter(|_| new.confirm.as_ref() != Some(&new.path)) {
        bail!("this erases {what}; repeat the path in `confirm`");
    }
    carry_out(context, plan, made, new.replaces.map(CsId), answer);
    Ok(())
}

/// Answers once the new server is in service and the drain of `old` has begun, because that may take hours.
fn carry_out(context: &dyn HostContext, mut plan: Plan<'_>, mut made: DiskPlan, old: Option<CsId>, answer: Answer<'_>) {
    let rest = plan.split_off_slow();
    let begun = plan.run_aside(context).and_then(|()| match old.filter(|_| rest.is_some()) {
        Some(old) => context.block_on(async |client| Ok(cairn_admin::servers::drain_all(&client, &[old]).await?)),
        None => Ok(Vec::new()),
    });
    match begun {
        Ok(waits_for) => made.notes.extend(waits_for),
        Err(error) => {
            let text =
                format!("{}; some steps may be done, and a new plan continues from there", context.in_words(&error));
            return answer(Ok(DiskAnswer::Interrupted(text)));
        }
    }
    answer(Ok(DiskAnswer::Plan(made)));
    if let Some(Err(error)) = rest.map(|rest| rest.run_aside(context)) {
        tracing::warn!("the replaced disk was not removed: {}", context.in_words(&error));
    }
}
