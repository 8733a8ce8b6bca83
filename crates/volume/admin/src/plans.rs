//! The plan of a project: its terms, its defaults, and the limits of its tokens. Design: `docs/design/projects.md`.

use crate::access::Scope;
use crate::billing::Item;
use crate::projects::{self, Right};
use crate::{Error, Local, Result, table, templates};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_types::VolumeId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::catalog::{VolumeChange, VolumeDetails};
use cairn_wire::mds::plans::{self, Present, SELECTING, STORED, TERMS};
pub use cairn_wire::mds::plans::{Stored, Terms};
use cairn_wire::mds::projects::{PROJECT_TAG, Project};
use std::collections::BTreeMap;

pub fn terms_key(project: &str) -> String {
    format!("{TERMS}{project}")
}

pub fn stored_key(project: &str) -> String {
    format!("{STORED}{project}")
}

#[boxed]
pub async fn terms(cluster: &Cluster, project: &str) -> Result<Terms> {
    Ok(table::get(cluster, terms_key(project)).await?.unwrap_or_default())
}

/// The names under which the projects with terms are billed.
pub(crate) async fn accounts(cluster: &Cluster) -> Result<BTreeMap<String, String>> {
    let account = |(key, terms): (String, Terms)| {
        let name = &key[TERMS.len()..];
        (name.to_owned(), Item::account_of(name, &terms.id))
    };
    Ok(table::list(cluster, TERMS).await?.into_iter().map(account).collect())
}

pub(crate) fn named_project(change: &VolumeChange) -> Option<String> {
    change.tags.iter().rfind(|(key, _)| key == PROJECT_TAG)?.1.clone()
}

/// The project that a new volume joins by its tag, if that has a plan.
async fn binding(cluster: &Cluster, name: Option<String>) -> Result<Option<Project>> {
    let Some(name) = name else { return Ok(None) };
    let project = projects::find(cluster, &name).await?.0;
    Ok((!terms(cluster, &name).await?.own_settings).then_some(project))
}

/// The project of a new volume: the one that its tag names, or the only one that this client host manages.
pub(crate) async fn project_of_new(local: &Local, change: &VolumeChange) -> Result<Option<String>> {
    match named_project(change) {
        None => {
            Ok(projects::own(local, Right::Manage).await?.filter(|all| all.len() == 1).and_then(|mut all| all.pop()))
        }
        named => Ok(named),
    }
}

/// Gives a new volume the default template of its project.
#[boxed]
pub(crate) async fn apply_defaults(local: &Local, change: &mut VolumeChange) -> Result<()> {
    let project = binding(&local.cluster, project_of_new(local, change).await?).await?;
    change.template = change.template.take().or(project.and_then(|project| project.templates.into_iter().next()));
    Ok(())
}

/// A clone in a project keeps the template of its origin if the project lists that, and otherwise gets the default.
#[boxed]
pub(crate) async fn apply_to_clone(cluster: &Cluster, origin: VolumeId, change: &mut VolumeChange) -> Result<()> {
    let name = named_project(change).filter(|_| change.template.is_none());
    let Some(Project { templates, .. }) = binding(cluster, name).await? else { return Ok(()) };
    let theirs = cluster.details(&[origin]).await?.remove(0).template;
    change.template = theirs.filter(|name| templates.contains(name)).or(templates.into_iter().next());
    Ok(())
}

/// Holds a limited caller to its plan. A new volume, which is `None`, gets the first template of the caller.
#[boxed]
pub async fn admit(
    cluster: &Cluster,
    scope: &Scope,
    volume: Option<VolumeId>,
    change: &mut VolumeChange,
) -> Result<()> {
    if volume.is_none() {
        check_room(cluster, scope).await?;
    }
    let is_free = match scope.project() {
        Some(name) => terms(cluster, name).await?.own_settings,
        None => !scope.is_limited(),
    };
    if is_free {
        return Ok(());
    }
    let details = match volume {
        Some(volume) => cluster.details(&[volume]).await?.remove(0),
        None => {
            change.template = change.template.take().or_else(|| scope.default_template().map(str::to_owned));
            VolumeDetails { tags: scope.pair().cloned().into_iter().collect(), ..VolumeDetails::default() }
        }
    };
    let mut present = Present { limits: details.limits, tags: details.tags, ..Present::default() };
    if let Some(name) = &change.template {
        let all = BTreeMap::from_iter(cluster.templates().await?);
        present.template = all.get(name).copied().unwrap_or_default();
        present.former = details.template.and_then(|name| all.get(&name).copied()).unwrap_or_default();
    }
    if plans::has_free_tags(change) {
        present.selectors = selectors(cluster).await?;
    }
    plans::check(change, &present).map_err(Error::Forbidden)
}

async fn selectors(cluster: &Cluster) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for prefix in SELECTING {
        found.extend(table::all(cluster, prefix).await?.iter().flat_map(|entry| plans::selectors(&entry.value)));
    }
    Ok(found)
}

/// Holds a volume that returns from a backup to the present plan of a project. It removes the tags that the project
/// could not set, and returns the template that applies.
#[boxed]
pub async fn conform(
    cluster: &Cluster,
    project: &str,
    former: Option<&String>,
    tags: &mut BTreeMap<String, String>,
) -> Result<Option<templates::Definition>> {
    let Some(Project { templates: listed, .. }) = binding(cluster, Some(project.to_owned())).await? else {
        return Ok(None);
    };
    let present = Present { selectors: selectors(cluster).await?, ..Present::default() };
    tags.retain(|key, value| {
        let tags = vec![(key.clone(), Some(value.clone()))];
        plans::check(&VolumeChange { tags, ..VolumeChange::default() }, &present).is_ok()
    });
    let Some(name) = former.filter(|name| listed.contains(name)).or(listed.first()) else { return Ok(None) };
    templates::get(cluster, name).await.map(Some)
}

/// Refuses a caller whose project stores all of its quota.
#[boxed]
pub async fn check_room(cluster: &Cluster, scope: &Scope) -> Result<()> {
    let Some(name) = scope.project() else { return Ok(()) };
    let stored = table::get::<Stored>(cluster, stored_key(name)).await?.unwrap_or_default();
    stored.refusal(name, stored.quota).map_or(Ok(()), |why| Err(MdsError::NoSpace(why).into()))
}
