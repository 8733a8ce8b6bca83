//! Resumes or discards what a recovery has stopped.

use crate::context::Context;
use crate::report::Report;
use anyhow::Result;
use cairn_admin::recovered::{self, Stopped};
use cairn_service::{Handle, Store};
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

impl From<&Selection> for recovered::Selection {
    fn from(selection: &Selection) -> Self {
        Self { ids: selection.names.clone(), all: selection.all }
    }
}

pub fn resume(context: &Context, selection: &Selection) -> Result<Report> {
    let resumed = with_store(context, async |store| recovered::resume(&store, &selection.into()).await)?;
    Ok(table(resumed, "RESUMED"))
}

pub fn discard(context: &Context, selection: &Selection) -> Result<Report> {
    let discarded = with_store(context, async |store| recovered::discard(&store, &selection.into()).await)?;
    Ok(table(discarded, "DISCARDED"))
}
