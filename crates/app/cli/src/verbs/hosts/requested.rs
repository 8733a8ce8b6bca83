//! Does on this host what the API has asked about its disks, with the plans of `cairn disk`.

use super::disk::inventory_of_member;
use super::plan::Plan;
use super::site::{Site, StoreOptions};
use crate::context::{Context, block_on_config};
use crate::exit::in_words;
use anyhow::{Result, bail};
use cairn_hosts::disk_tasks::{self, DiskAnswer, DiskPlan, DiskTask, NewDisk, ServerTask, Worker};
use cairn_hosts::disks::{Disk, Use};
use cairn_hosts::drives::{self, UnusedDrive};
use cairn_hosts::units::Units;
use cairn_service::Handle;
use cairn_types::CsId;
use cairn_wire::mds::SessionKind;
use std::sync::Arc;

type Answer<'a> = &'a dyn Fn(Result<DiskAnswer, String>);

/// Runs `disk serve`.
pub fn serve(context: &Context) -> Result<()> {
    let worker = worker(context, Units::find(context.name()?).is_some());
    block_on_config(context.client_config(SessionKind::Client, "disk helper")?, async |client| {
        let handle = Handle::attach(&client, &cairn_export::attach(&client));
        tokio::select! {
            stop = crate::verbs::nbd::stop_signal() => stop,
            helped = disk_tasks::help(&handle, context.host()?.to_string(), &worker) => Ok(helped?),
        }
    })
}

/// Without units, a new server is created and not started.
pub fn worker(context: &Context, has_units: bool) -> Worker {
    let context = context.patient();
    Arc::new(move |task: DiskTask, answer: Answer<'_>| {
        let outcome = match task {
            DiskTask::List => unused(&context, has_units).map(|drives| answer(Ok(DiskAnswer::Drives(drives)))),
            DiskTask::Plan(new) => add(&context, has_units, (&new, true), answer),
            DiskTask::Add(new) => add(&context, has_units, (&new, false), answer),
            DiskTask::Change(task) => change(&context, &task).map(|it| answer(Ok(DiskAnswer::Changed(it)))),
            DiskTask::AddMetadataServer(new) => inventory_of_member(&context)
                .and_then(|found| crate::verbs::join::add_metadata_server(&context, &found, &new, has_units))
                .map(|done| answer(Ok(done))),
            DiskTask::Unknown(_) => Err(anyhow::anyhow!("its release does not know this request; upgrade it")),
        };
        if let Err(error) = outcome {
            answer(Err(in_words(&error)));
        }
    })
}

fn change(context: &Context, task: &ServerTask) -> Result<serde_json::Value> {
    let cluster = context.block_on(async |client| Ok(crate::context::stat(&client).await?.cluster))?;
    Ok(task.run(cluster, &super::say)?)
}

fn unused(context: &Context, has_units: bool) -> Result<Vec<UnusedDrive>> {
    let options = StoreOptions::requested(None, true, has_units);
    let (mut site, inventory) = (Site::new(context, &options, None)?, inventory_of_member(context)?);
    site.planner.examine(&[])?;
    let (known, free) = (site.planner.known_directories(), drives::free());
    let examine =
        |drive: UnusedDrive| Some((Disk::examine(drive.path.as_ref(), &site.planner.state_dir, &known).ok()?, drive));
    let disks: Vec<(Disk, UnusedDrive)> = free.into_iter().filter_map(examine).collect();
    context.block_on(async |client| {
        let mut unused = Vec::new();
        for (disk, drive) in disks {
            match disk.judge(&client, &inventory.stat, true).await {
                Ok(Use::Format(content)) => unused.push(UnusedDrive { content, ..drive }),
                Ok(_) | Err(cairn_hosts::Error::Refused(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(unused)
    })
}

fn add(context: &Context, has_units: bool, (new, dry_run): (&NewDisk, bool), answer: Answer<'_>) -> Result<()> {
    new.check()?;
    let options = StoreOptions::requested(new.size, new.force, has_units);
    let (mut site, inventory) = (Site::new(context, &options, None)?, inventory_of_member(context)?);
    let disk = site.planner.examine(&[new.path.clone().into()])?.remove(0);
    let state = drives::fingerprint(&disk)?;
    site.fingerprint = Some(state.clone());
    let usage = context.with_local(async |local| Ok(site.planner.judge(local, &disk, &inventory).await?))?;
    if let Use::Orphan(server, _) = usage {
        bail!(
            "{} holds the store of {}, whose directory is lost; run `cairn disk add` on the host",
            new.path,
            server.cs
        );
    }
    let mut plan = Plan::default();
    match new.replaces {
        Some(old) => site.plan_replacement(&mut plan, (&old.to_string(), disk.clone()), false, dry_run)?,
        None => site.plan_disks(&mut plan, vec![disk.clone()], new.tier.unwrap_or(0), (&inventory, &[]))?,
    }
    if disk.would_fill_root() {
        plan.note(format!("{} is on the root file system; is the disk mounted?", new.path));
    }
    let ((steps, notes), erases) = (plan.texts(), plan.erases.clone());
    if disk.is_raw && erases.is_some() {
        drives::check_free(&disk.path)?;
    }
    let fingerprint = drives::digest([state.as_bytes(), format!("{erases:?} {:?}", new.replaces).as_bytes()]);
    let drive = disk.is_raw.then(|| drives::describe(&disk.path)).flatten();
    let made = DiskPlan { steps, notes, drive, erases, fingerprint };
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
fn carry_out(context: &Context, mut plan: Plan<'_>, mut made: DiskPlan, old: Option<CsId>, answer: Answer<'_>) {
    let rest = plan.split_off_slow();
    let begun = plan.run_aside().and_then(|()| match old.filter(|_| rest.is_some()) {
        Some(old) => context.block_on(async |client| Ok(cairn_admin::servers::drain_all(&client, &[old]).await?)),
        None => Ok(Vec::new()),
    });
    match begun {
        Ok(waits_for) => made.notes.extend(waits_for),
        Err(error) => {
            let text = format!("{}; some steps may be done, and a new plan continues from there", in_words(&error));
            return answer(Ok(DiskAnswer::Interrupted(text)));
        }
    }
    answer(Ok(DiskAnswer::Plan(made)));
    if let Some(Err(error)) = rest.map(Plan::run_aside) {
        tracing::warn!("the replaced disk was not removed: {}", in_words(&error));
    }
}
