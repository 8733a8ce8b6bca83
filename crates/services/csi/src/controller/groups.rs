//! The GroupController service: snapshots of several block volumes at one instant.
//!
//! A record lists the volumes before one cut takes all snapshots, and stays until those are deleted.
//!
//! Backup tools keep only the ids of the members. Kubernetes neither restores nor deletes an imported snapshot that
//! names an unknown group, so `ListSnapshots` names none, and a member can be deleted alone.

use super::snapshots::of_block_volume;
use super::{Controller, parameters};
use crate::error::if_found;
use crate::names::{self, GROUP_SNAPSHOT_PREFIX, required};
use crate::proto::{
    CreateVolumeGroupSnapshotRequest, Snapshot, VolumeGroupSnapshot, VolumeGroupSnapshotRequest,
    VolumeGroupSnapshotResponse,
};
use crate::{Error, Result, publication};
use cairn_admin::access::Scope;
use cairn_admin::snapshots;
use cairn_service::{Batch, Record};
use cairn_wire::mds::layers::CUT_MEMBERS_MAX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tonic::Code;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Group {
    /// The id of each volume, and whether a node could write to it.
    pub(super) volumes: BTreeMap<String, bool>,
}

impl Record for Group {}

fn key(id: &str) -> String {
    format!("csi/group-snapshot/{id}")
}

fn sources(ids: &[String]) -> Result<BTreeSet<String>> {
    if ids.is_empty() {
        return Err(Error::invalid("the source volume ids are missing"));
    }
    if ids.len() > CUT_MEMBERS_MAX {
        return Err(Error::refused(format!("a group snapshot has at most {CUT_MEMBERS_MAX} volumes")));
    }
    let mut volumes = BTreeSet::new();
    for id in ids {
        if names::directory(required("a source volume id", id)?).is_some() {
            return Err(Error::refused(format!("volume {id} is a directory, and a group has only block volumes")));
        }
        if !volumes.insert(id.clone()) {
            return Err(Error::invalid(format!("volume {id} is named twice")));
        }
    }
    Ok(volumes)
}

/// The volumes of the snapshots that a request lists. They must be those of the record, while there is one.
fn listed_volumes(request: &VolumeGroupSnapshotRequest, group: Option<&Group>) -> Result<BTreeSet<String>> {
    let id = &request.group_snapshot_id;
    let mismatch = || Error::invalid(format!("the snapshot ids are not those of the group snapshot {id}"));
    let mut volumes = BTreeSet::new();
    for snapshot in &request.snapshot_ids {
        volumes.insert(snapshot.strip_suffix(&format!("@{id}")).ok_or_else(mismatch)?.to_owned());
    }
    if group.is_some_and(|group| !group.volumes.keys().eq(&volumes)) {
        return Err(mismatch());
    }
    Ok(volumes)
}

fn response(id: &str, volumes: &BTreeSet<String>, snapshots: Vec<Snapshot>) -> Result<VolumeGroupSnapshotResponse> {
    if snapshots.len() < volumes.len() {
        let text = format!("only {} of the {} snapshots of the group {id} exist", snapshots.len(), volumes.len());
        return Err(Error::new(Code::NotFound, text));
    }
    let group = VolumeGroupSnapshot {
        group_snapshot_id: id.to_owned(),
        creation_time: snapshots.first().and_then(|snapshot| snapshot.creation_time.clone()),
        ready_to_use: true,
        snapshots,
    };
    Ok(VolumeGroupSnapshotResponse { group_snapshot: Some(group) })
}

impl Controller {
    pub(super) async fn group(&self, id: &str) -> Result<Option<Group>> {
        if !id.starts_with(GROUP_SNAPSHOT_PREFIX) {
            return Ok(None);
        }
        Ok(self.store.get::<Group>(&key(id)).await?.map(|stored| stored.value))
    }

    pub(super) async fn create_group_snapshot(
        &self,
        request: CreateVolumeGroupSnapshotRequest,
    ) -> Result<VolumeGroupSnapshotResponse> {
        let name = required("the name", &request.name)?;
        let id = format!("{GROUP_SNAPSHOT_PREFIX}{}", names::digest(&[name]));
        let volumes = sources(&request.source_volume_ids)?;
        parameters::check_of_snapshot(&request.parameters)?;
        let _claim = self.busy.claim("snapshot", &id)?;
        let stored = self.store.get::<Group>(&key(&id)).await?;
        if stored.as_ref().is_some_and(|stored| !stored.value.volumes.keys().eq(&volumes)) {
            return Err(Error::new(Code::AlreadyExists, format!("group snapshot {name} exists with other volumes")));
        }
        // A missing member is never taken later, because it would be of another instant.
        if self.members(&id, &volumes).await?.is_empty() {
            self.cut_group(&id, &volumes, stored.map_or(0, |stored| stored.revision)).await?;
        }
        response(&id, &volumes, self.members(&id, &volumes).await?)
    }

    /// `revision` is that of the record which an interrupted call has left, or 0.
    async fn cut_group(&self, id: &str, volumes: &BTreeSet<String>, revision: u64) -> Result<()> {
        let mut group = Group::default();
        for volume in volumes {
            self.volume(volume).await?;
            group.volumes.insert(volume.clone(), publication::has_writer(&self.store, volume).await?);
        }
        self.store.commit(Batch::new().expect(key(id), revision).put(key(id), &group)).await?;
        let handles = Vec::from_iter(group.volumes.into_keys());
        match snapshots::create(&self.local.cluster, &Scope::ALL, &handles, id).await.map_err(Error::from) {
            Ok(_) => tracing::info!("took the group snapshot {id} of {}", handles.join(", ")),
            // Another controller was faster.
            Err(error) if error.code() == Code::AlreadyExists => {}
            Err(error) => {
                // After a final error nobody would delete the record.
                if !error.may_pass() && self.members(id, volumes).await?.is_empty() {
                    self.store.commit(Batch::new().delete(key(id))).await?;
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// The snapshots of a group that exist. It finishes those of an interrupted cut.
    async fn members(&self, id: &str, volumes: &BTreeSet<String>) -> Result<Vec<Snapshot>> {
        let mut members = Vec::new();
        for volume in volumes {
            if let Some(info) = if_found(self.snapshot(&format!("{volume}@{id}")).await)? {
                snapshots::finish(&self.local.cluster, &info).await?;
                let group_snapshot_id = id.to_owned();
                members.push(Snapshot { ready_to_use: true, group_snapshot_id, ..of_block_volume(volume, &info) });
            }
        }
        Ok(members)
    }

    pub(super) async fn get_group_snapshot(
        &self,
        request: VolumeGroupSnapshotRequest,
    ) -> Result<VolumeGroupSnapshotResponse> {
        let id = required("the group snapshot id", &request.group_snapshot_id)?;
        let missing = || Error::new(Code::NotFound, format!("group snapshot {id} does not exist"));
        let volumes = listed_volumes(&request, Some(&self.group(id).await?.ok_or_else(missing)?))?;
        response(id, &volumes, self.members(id, &volumes).await?)
    }

    /// Each call looks for other members after it has deleted its own, so one of them deletes the record.
    pub(super) async fn delete_member(&self, id: &str, volume: &str) -> Result<()> {
        let _claim = self.busy.claim("snapshot", &format!("{volume}@{id}"))?;
        self.remove_snapshot(volume, id).await?;
        if let Some(group) = self.group(id).await?
            && self.members(id, &group.volumes.into_keys().collect()).await?.is_empty()
        {
            self.store.commit(Batch::new().delete(key(id))).await?;
        }
        self.delete_if_retired(volume).await
    }

    pub(super) async fn delete_group_snapshot(&self, request: VolumeGroupSnapshotRequest) -> Result<()> {
        let id = required("the group snapshot id", &request.group_snapshot_id)?;
        if !id.starts_with(GROUP_SNAPSHOT_PREFIX) {
            return Ok(());
        }
        let _claim = self.busy.claim("snapshot", id)?;
        let group = self.group(id).await?;
        let volumes = listed_volumes(&request, group.as_ref())?;
        for volume in &volumes {
            self.remove_snapshot(volume, id).await?;
        }
        // It goes before the volumes, through which it belongs to a project.
        if group.is_some() {
            self.store.commit(Batch::new().delete(key(id))).await?;
        }
        for volume in &volumes {
            self.delete_if_retired(volume).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_must_list_the_snapshots_of_the_stored_group() {
        let group: Group = serde_json::from_str(r#"{"volumes":{"a":true,"b":false}}"#).unwrap();
        for (ids, is_accepted) in [("b@g a@g", true), ("a@g", false), ("a@g b@other", false), ("a@g b@g c@g", false)] {
            let snapshot_ids = ids.split(' ').map(str::to_owned).collect();
            let request = VolumeGroupSnapshotRequest { group_snapshot_id: "g".into(), snapshot_ids };
            assert_eq!(listed_volumes(&request, Some(&group)).is_ok(), is_accepted, "{ids}");
        }
    }
}
