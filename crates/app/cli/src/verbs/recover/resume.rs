//! The steps after a recovery: resuming what it has stopped, and releasing its hold.

use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use anyhow::{Result, bail};
use cairn_admin::recovered::{self, Stopped};
use cairn_service::{Handle, Store};
use cairn_wire::mds::parameters::RECOVERY_HOLD;
use clap::Args;

/// Some of what `metadata stopped` lists.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct Selection {
    /// Ids such as `user:ann`, or kinds such as `iscsi`.
    #[arg(value_name = "ID")]
    names: Vec<String>,
    /// All that is stopped.
    #[arg(long)]
    all: bool,
}

fn with_store<T>(context: &Context, work: impl AsyncFnOnce(Store) -> cairn_admin::Result<T>) -> Result<T> {
    context.with_cluster(async |client, cluster| Ok(work(Handle::attach(client, cluster).store()).await?))
}

fn table(all: Vec<Stopped>, title: &'static str) -> Report {
    Report::table(all, [title, "DETAILS"], |it: &Stopped| [it.id.clone(), it.details.clone()])
}

pub fn list(context: &Context) -> Result<Report> {
    with_store(context, async |store| recovered::stopped(&store).await).map(|all| table(all, "STOPPED"))
}

fn change(
    context: &Context,
    selection: &Selection,
    change: impl AsyncFn(&Stopped, &Store) -> cairn_admin::Result<()>,
) -> Result<Vec<Stopped>> {
    with_store(context, async |store| {
        let all = recovered::stopped(&store).await?;
        let selected = if selection.all { all } else { recovered::select(all, &selection.names)? };
        for it in &selected {
            change(it, &store).await?;
        }
        Ok(selected)
    })
}

pub fn resume(context: &Context, selection: &Selection) -> Result<Report> {
    change(context, selection, async |it, store| it.resume(store).await).map(|all| table(all, "RESUMED"))
}

pub fn discard(context: &Context, selection: &Selection) -> Result<Report> {
    change(context, selection, async |it, store| it.discard(store).await).map(|all| table(all, "DISCARDED"))
}

/// If these parameters release the hold, lists what that deletes, and asks.
pub fn confirm_release(context: &Context, pairs: &[(String, String)], yes: bool) -> Result<()> {
    if pairs.iter().all(|(key, _)| key != RECOVERY_HOLD) {
        return Ok(());
    }
    let deletions = context.with_local(async |local| Ok(cairn_mgmt::hold::deletions(local, pairs).await?))?;
    if deletions.is_empty() {
        return Ok(());
    }
    eprintln!("Besides the chunks that nothing refers to, releasing the hold deletes:");
    deletions.iter().for_each(|line| eprintln!("  {}", escape(line)));
    match if yes { Some(true) } else { crate::confirm::ask("Release it?")? } {
        Some(true) => Ok(()),
        Some(false) => bail!("nothing was changed"),
        None => bail!("the hold stays; extend the retentions that are too short, or confirm with --yes"),
    }
}
