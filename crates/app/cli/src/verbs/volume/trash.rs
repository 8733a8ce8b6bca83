//! The trash: `volume delete --trash`, `volume trash`, `volume restore` and `volume purge`.

use super::show;
use crate::confirm;
use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::units::{self, format_seconds, format_time};
use anyhow::Result;
use cairn_admin::access::Scope;
use cairn_admin::trash::{self, Choice, TrashState, TrashedVolume};
use cairn_types::{Timestamp, format_size};
use cairn_wire::mds::VolumeInfo;
use serde_json::json;

/// The options of `volume delete` about the trash.
#[derive(clap::Args, Debug)]
pub struct TrashArgs {
    /// Moves it to the trash with its snapshots, from where `volume restore` brings it back. This is the
    /// default, unless the parameter gen.trash_default is 0.
    #[arg(long)]
    trash: bool,
    /// As --trash, for this time, such as 12h or 30d, in place of the parameter gen.trash_retention.
    #[arg(long, value_name = "TIME", value_parser = retention)]
    keep_for: Option<u64>,
    /// Deletes it at once.
    #[arg(long, conflicts_with_all = ["trash", "keep_for"])]
    no_trash: bool,
}

impl TrashArgs {
    pub(super) fn choice(&self) -> Choice {
        Choice { trash: (self.trash || self.no_trash).then_some(self.trash), retention_seconds: self.keep_for }
    }
}

fn retention(text: &str) -> Result<u64, String> {
    let seconds = units::retention(text).map_err(|error| error.to_string())?;
    trash::check_retention(seconds).map(|()| seconds).map_err(|error| error.to_string())
}

pub(super) fn put(context: &Context, info: &VolumeInfo, seconds: u64, args: &TrashArgs, yes: bool) -> Result<Report> {
    let name = escape(&info.name);
    let time = format_seconds(seconds);
    let size = format_size(info.size);
    let consequence = format!("deleting volume {name} destroys its data ({size}) after {time} in the trash");
    if args.trash || args.keep_for.is_some() {
        confirm::on_terminal(yes, &consequence)?;
    } else {
        confirm::require(yes, &consequence)?;
    }
    context.with_local(async |local| Ok(trash::put(local, info.volume, seconds).await?))?;
    eprintln!("volume {name} is in the trash for {time}; `cairn volume restore {}` brings it back", info.volume.0);
    let trashed = json!({"id": info.volume.0, "name": info.name, "seconds_left": seconds});
    Ok(Report::json(json!({"ok": true, "trashed": trashed})).compact())
}

pub(super) fn list(context: &Context) -> Result<Report> {
    let all =
        context.with_local(async |local| Ok(trash::describe(local, trash::list(local, &Scope::ALL).await?).await?))?;

    let row = |it: &TrashedVolume| {
        let [size, used] = [it.size, it.used].map(|bytes| format_size(bytes).to_string());
        let deleted = it.deleted_ns.map(Timestamp::from_nanos).map_or("-".to_owned(), format_time);
        [it.name.clone(), it.id.to_string(), size, used, it.snapshots.to_string(), deleted, time_left(it)]
    };
    let claims = context.with_local(async |local| Ok(trash::list_claims(local).await?))?;
    let notes = Vec::from_iter(claims.iter().map(|claim| format!("the trash also has the directory {}", claim.path)));
    Ok(Report::table(all, ["NAME", "ID", "SIZE", "USED", "SNAPSHOTS", "DELETED", "TIME LEFT"], row)
        .remarks("note", notes))
}

fn time_left(volume: &TrashedVolume) -> String {
    match (volume.state, volume.seconds_left) {
        (TrashState::Purging, _) => "none; being purged".to_owned(),
        (TrashState::Protected, _) => "unlimited; a snapshot is protected".to_owned(),
        (TrashState::Kept, None) => "unlimited".to_owned(),
        (TrashState::Kept, Some(0)) => {
            "none; waits for an agent or a management service, or for a hold to end".to_owned()
        }
        (TrashState::Kept, Some(seconds)) => format_seconds(seconds),
    }
}

pub(super) fn restore(context: &Context, name: &str, new_name: Option<String>) -> Result<Report> {
    context.with_local(async |local| {
        let entry = trash::find(local, &Scope::ALL, name).await?;
        let option = format!("a new name, as in `cairn volume restore {} NEW_NAME`", entry.info.volume.0);
        trash::restore(local, &entry, new_name, &option).await?;
        show::one(local, entry.info.volume, None).await
    })
}

/// Purges the volumes with these names, or without any the whole trash. One that fails does not stop the others.
pub(super) fn purge(context: &Context, names: &[String], yes: bool) -> Result<Report> {
    let mut entries = context.with_local(async |local| match names {
        [] => Ok(trash::list(local, &Scope::ALL).await?),
        _ => Ok(futures::future::try_join_all(names.iter().map(|it| trash::find(local, &Scope::ALL, it))).await?),
    })?;
    entries.sort_by_key(|it| it.info.volume);
    entries.dedup_by_key(|it| it.info.volume);
    let claims = if names.is_empty() {
        context.with_local(async |local| Ok(trash::list_claims(local).await?))?
    } else {
        Vec::new()
    };
    let count = entries.len() + claims.len();
    if !yes && count > 0 {
        let volumes = entries.iter().map(|it| format!("{} (id {})", it.name(), it.info.volume.0));
        confirm_purge(volumes.chain(claims.iter().map(|claim| claim.path.clone())).collect())?;
    }
    context.with_local(async |local| {
        let mut errors = Vec::new();
        for entry in &entries {
            errors.extend(trash::purge(local, entry).await.err());
        }
        for claim in &claims {
            errors.extend(trash::purge_claim(local, claim).await.err());
        }
        let Some(last) = errors.pop() else { return Ok(()) };
        errors.iter().for_each(|error| eprintln!("error: {}", escape(&error.to_string())));
        let has_purged_some = errors.len() + 1 < count;
        Err(if has_purged_some { cairn_admin::Error::Partial(last.into()) } else { last }.into())
    })?;
    let purged: Vec<_> = entries.iter().map(|it| json!({"id": it.info.volume.0, "name": it.name()})).collect();
    Ok(Report::json(json!({"ok": true, "purged": purged})).compact())
}

fn confirm_purge(names: Vec<String>) -> Result<()> {
    let items = names.into_iter().map(|name| format!("{name} with its snapshots"));
    confirm::require(false, &cairn_admin::destruction::loss("a purge", items).to_string())
}
