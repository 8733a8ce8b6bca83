//! Restores that a customer asks for. They read only the project's backups, and write only into the project.

use crate::{catalog, handle};
use cairn_admin::access::Scope;
use cairn_admin::jobs::{self, Job};
use cairn_admin::locks::Mark;
use cairn_admin::{Error, Local, Result, directories, plans, projects};
use cairn_backup::owned::Owner;
use cairn_backup::requests::{self, NewRestore};
use cairn_macros::boxed;
use cairn_service::Batch;
use serde::Deserialize;
use std::path::Path;
use utoipa::ToSchema;

/// A project has at most so many unfinished restores, and as many are remembered.
const RESTORES_MAX: usize = 32;

/// A backup of the project to restore. Nothing that exists is replaced.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProjectRestore {
    /// The id of the backup.
    pub backup: String,
    /// The name of the new volume or bucket. The default is the name that it had.
    pub name: Option<String>,
    /// Restores only this file or directory. It is relative to the directory of the backup.
    pub path: Option<String>,
    /// The path in the project's directory that the files get. The default is the one that they had.
    pub to: Option<String>,
}

fn prefix(project: &str) -> String {
    format!("{}restores/", projects::owned_prefix(project))
}

/// The latest restores that the project has asked for, oldest first.
#[boxed]
pub async fn list(local: &Local, project: &str) -> Result<Vec<Job>> {
    let prefix = prefix(project);
    let marks = handle(local).store().list::<Mark>(&prefix).await?;
    let mut all = Vec::new();
    for id in marks.iter().filter_map(|mark| mark.key[prefix.len()..].parse().ok()) {
        match jobs::get(&local.cluster, id).await {
            Err(error) if error.is_not_found() => {}
            job => all.push(job?),
        }
    }
    Ok(all)
}

#[boxed]
pub async fn begin(local: &Local, project: &str, wanted: ProjectRestore) -> Result<Vec<Job>> {
    let ProjectRestore { backup: id, name, path, to } = wanted;
    let found = Owner::read(local, project).await?.backups(local, false).await?;
    let Some(owned) = found.backups.into_iter().find(|it| it.backup.id == id) else {
        let why = if found.unreachable.is_empty() { "" } else { " on the targets that can be read now" };
        return Err(Error::NotFound(format!("project `{project}` has no backup `{id}`{why}")));
    };
    let scope = Scope::of_project(project);
    plans::check_room(&local.cluster, &scope).await?;
    name.iter().try_for_each(|name| scope.check_name(name))?;
    if let Some(name) = name.as_ref().filter(|name| owned.backup.kind == "bucket" && **name != owned.backup.volume) {
        let view = catalog(local).refresh().await?;
        if view.settings().await?.reserves(name) {
            return Err(Error::Forbidden(format!("`{name}` is the host of a website; choose another name")));
        }
    }
    if owned.backup.kind == "directory" {
        let top = projects::find(&local.cluster, project).await?.0.directory;
        let destination = directories::normalized(to.as_ref().unwrap_or(&owned.backup.volume))?;
        if !top.is_some_and(|top| Path::new(&destination).starts_with(top)) {
            return Err(Error::Forbidden(format!("{destination:?} is outside the directory of project `{project}`")));
        }
    }
    let known = list(local, project).await?;
    if known.iter().filter(|job| !job.is_final()).count() >= RESTORES_MAX {
        return Err(Error::Refused(format!("a project runs at most {RESTORES_MAX} restores at a time")));
    }
    let new = NewRestore { backups: vec![id], name, path, to, project: Some(project.into()), ..NewRestore::default() };
    let begun = requests::restore(local, &owned.target, &new).await?.jobs;
    let store = handle(local).store();
    let prefix = prefix(project);
    let mut marks = store.list::<Mark>(&prefix).await?;
    let excess = (marks.len() + 1).saturating_sub(RESTORES_MAX);
    marks.retain(|mark| known.iter().all(|job| job.is_final() || mark.key != format!("{prefix}{}", job.id)));
    let batch = marks.into_iter().take(excess).fold(Batch::new(), |batch, mark| batch.delete(mark.key));
    store.commit(begun.iter().fold(batch, |batch, job| batch.put(format!("{prefix}{}", job.id), &Mark {}))).await?;
    Ok(begun)
}
