//! The projects in a backup of the configuration. Their hosts must join the new cluster, so they are only named.

use crate::owned::{self, Span};
use cairn_admin::plans::{self, Terms};
use cairn_admin::projects::{self, ProjectUpdate};
use cairn_admin::{Local, Result, keys, templates, volumes};
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::projects::{KeyState, PROJECT_TAG};
use cairn_wire::mds::services::TRANSACTION_ITEMS_MAX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedProject {
    pub name: String,
    quota: Option<u64>,
    keys: Vec<String>,
    templates: Vec<String>,
    /// The ids that they had.
    pub volumes: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    terms: Option<Terms>,
    /// The keys and values of the records of its backups.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    backups: BTreeMap<String, Span>,
}

/// Adds what a recovery leaves to the operator to `manual`.
pub(super) async fn read(local: &Local, manual: &mut BTreeSet<String>) -> Result<Vec<SavedProject>> {
    let mut saved = Vec::new();
    for projects::Project { name, quota, keys, templates, directory, .. } in projects::list(local).await? {
        manual.extend(directory.map(|path| format!("{path} as the directory of project {name}")));
        let terms = Some(plans::terms(&local.cluster, &name).await?);
        let backups = crate::store(local).list::<Span>(&owned::prefix(&name)).await?;
        let backups = backups.into_iter().map(|stored| (stored.key, stored.value.open_ended())).collect();
        saved.push(SavedProject { name, quota, keys, templates, volumes: Vec::new(), terms, backups });
    }
    if saved.is_empty() {
        return Ok(saved);
    }
    let (infos, details) = volumes::list(&local.cluster).await?;
    for (info, details) in infos.iter().zip(details) {
        let Some(name) = details.tags.get(PROJECT_TAG) else { continue };
        if let Some(project) = saved.iter_mut().find(|project| project.name == *name) {
            project.volumes.push(info.volume.0);
        }
    }
    for host in projects::hosts(local).await?.iter().filter(|host| host.state == KeyState::Joined) {
        let flags: String = host.grants.iter().map(|(name, right)| format!(" --{} {name}", right.name())).collect();
        manual.insert(format!("the host {} (--role client{flags})", host.name));
    }
    Ok(saved)
}

impl SavedProject {
    /// `restored` are the new ids of its volumes. Returns the keys and templates that this cluster lacks.
    pub async fn restore(&self, local: &Local, restored: &[VolumeId]) -> Result<Vec<String>> {
        let mut absent = Vec::new();
        let mut keys = Vec::new();
        for name in &self.keys {
            match keys::find(local, name).await {
                Err(error) if error.is_not_found() => absent.push(format!("key {name}")),
                found => keys.push(found?.name),
            }
        }
        let known = templates::list(&local.cluster).await?;
        let is_known = |name: &String| known.iter().any(|template| template.name == *name);
        let (templates, unknown): (Vec<_>, Vec<_>) = self.templates.iter().cloned().partition(is_known);
        absent.extend(unknown.iter().map(|name| format!("template {name}")));
        // The volumes may have exceeded the quota, so that comes last.
        let update =
            ProjectUpdate { quota: Some(0), keys: Some(keys), templates: Some(templates), ..Default::default() };
        if projects::list(local).await?.iter().any(|project| project.name == self.name) {
            projects::update(local, &self.name, update).await?;
        } else {
            projects::create(local, &self.name, update).await?;
            self.restore_records(local).await?;
        }
        let assigned = self.assign(local, restored).await;
        projects::update(local, &self.name, ProjectUpdate { quota: self.quota, ..Default::default() }).await?;
        assigned.map(|()| absent)
    }

    async fn restore_records(&self, local: &Local) -> Result<()> {
        let store = crate::store(local);
        store.commit(Batch::new().put(plans::terms_key(&self.name), &self.terms.clone().unwrap_or_default())).await?;
        for some in Vec::from_iter(&self.backups).chunks(TRANSACTION_ITEMS_MAX) {
            store.commit(some.iter().fold(Batch::new(), |batch, (key, span)| batch.put(*key, *span))).await?;
        }
        Ok(())
    }

    /// A volume that was given a project since an earlier run stays there.
    async fn assign(&self, local: &Local, restored: &[VolumeId]) -> Result<()> {
        let details = local.cluster.details(restored).await?;
        let free = restored.iter().zip(details).filter(|(_, details)| !details.tags.contains_key(PROJECT_TAG));
        let ids = Vec::from_iter(free.map(|(volume, _)| *volume));
        projects::take_back(local, &self.name, &ids).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_project_is_read_and_written_alike() {
        let stored = r#"{"name":"acme","quota":4096,"keys":["k"],"templates":["gold"],"volumes":[7,9]}"#;
        let project: SavedProject = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&project).unwrap(), stored);
    }
}
